//! Locks for the rows of users.

use tokio::sync::{Mutex, MutexGuard};
use wk_types::Bucket;

/// Number of locks. Users are spread over them by bucket.
const LOCK_STRIPES: usize = 64;

static ROW_LOCKS: [Mutex<()>; LOCK_STRIPES] = [const { Mutex::const_new(()) }; LOCK_STRIPES];

/// Locks the row of a user for a read-modify-write. Ban and mute share a row, so parallel changes would overwrite each
/// other.
pub async fn lock_row(uid: &str) -> MutexGuard<'static, ()> {
    ROW_LOCKS[usize::from(Bucket::for_key(uid).index()) % LOCK_STRIPES].lock().await
}
