//! Counts changes of rows that are in progress at this owner. A bucket moves only when it has none, so that the next
//! owner reads the final rows.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;
use wk_proto::cluster::v1::Code;
use wk_rpc::status::with_code;
use wk_rpc::{NodeTableWatch, Table};
use wk_types::{Bucket, Daemon, InstanceName};

use super::check_owner;

/// Changes in progress, by bucket. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ChangeTracker {
    in_progress: Arc<Mutex<HashMap<Bucket, u32>>>,
}

/// Change in progress. Dropped when the change is over.
#[derive(Debug)]
pub struct ChangeGuard {
    tracker: ChangeTracker,
    bucket: Bucket,
}

impl ChangeTracker {
    /// Begins a change of rows of `bucket`.
    ///
    /// # Errors
    /// Another worker owns the bucket, or soon will. The caller finds the new owner in a later node table.
    pub fn begin(&self, table: &NodeTableWatch, instance: InstanceName, bucket: Bucket) -> Result<ChangeGuard, Status> {
        // Count before checking the owner, so that a move waits for every change that has begun.
        *self.in_progress.lock().entry(bucket).or_default() += 1;
        let guard = ChangeGuard { tracker: self.clone(), bucket };
        check_owner(table, instance, bucket)?;
        if table.get().is_bucket_moving(instance.daemon, bucket) {
            return Err(with_code(Code::NotReady, "the key is moving to another owner"));
        }
        Ok(guard)
    }

    /// True when no change is in progress in the buckets that move in the pool of `daemon`.
    #[must_use]
    pub fn can_move_buckets(&self, table: &Table, daemon: Daemon) -> bool {
        !table.is_moving(daemon)
            || !self.in_progress.lock().keys().any(|bucket| table.is_bucket_moving(daemon, *bucket))
    }
}

impl Drop for ChangeGuard {
    fn drop(&mut self) {
        let mut in_progress = self.tracker.in_progress.lock();
        if let Some(count) = in_progress.get_mut(&self.bucket) {
            *count -= 1;
            if *count == 0 {
                in_progress.remove(&self.bucket);
            }
        }
    }
}
