//! Flushes the state database without blocking the runtime.

use tokio::task::spawn_blocking;
use wk_store::{DataDb, StoreError};

/// Writes the memtables to files, on a thread for blocking work.
pub async fn blocking_flush(db: &DataDb) -> Result<(), StoreError> {
    let db = db.clone();
    spawn_blocking(move || db.flush()).await.unwrap_or(Err(StoreError::Stopped))
}
