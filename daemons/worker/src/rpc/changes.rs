//! Counts changes of rows that are in progress at this owner. A bucket moves only when it has none, so that the next owner reads the final rows.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;
use wk_proto::cluster::v1::Code;
use wk_rpc::status::with_code;
use wk_rpc::{Table, TableWatch};
use wk_types::{Bucket, Daemon, InstanceName};

use super::check_owner;

/// Changes in progress, by bucket. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Changes {
    open: Arc<Mutex<HashMap<Bucket, u32>>>,
}

/// Change in progress. Dropped when the change is over.
#[derive(Debug)]
pub struct Change {
    changes: Changes,
    bucket: Bucket,
}

impl Changes {
    /// Begins a change of rows of `bucket`.
    ///
    /// # Errors
    /// Another worker owns the bucket, or soon will. The caller finds the new owner in a later node table.
    pub fn begin(&self, table: &TableWatch, me: InstanceName, bucket: Bucket) -> Result<Change, Status> {
        // Count before checking the owner, so that a move waits for every change that has begun.
        *self.open.lock().entry(bucket).or_default() += 1;
        let change = Change { changes: self.clone(), bucket };
        check_owner(table, me, bucket)?;
        if table.get().moves(me.daemon, bucket) {
            return Err(with_code(Code::NotReady, "the key is moving to another owner"));
        }
        Ok(change)
    }

    /// True when no change is in progress in the buckets that move in the pool of `daemon`.
    #[must_use]
    pub fn has_let_go(&self, table: &Table, daemon: Daemon) -> bool {
        !table.is_moving(daemon) || !self.open.lock().keys().any(|bucket| table.moves(daemon, *bucket))
    }
}

impl Drop for Change {
    fn drop(&mut self) {
        let mut open = self.changes.open.lock();
        if let Some(count) = open.get_mut(&self.bucket) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.bucket);
            }
        }
    }
}
