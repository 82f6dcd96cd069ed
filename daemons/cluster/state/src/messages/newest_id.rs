//! Tracks the newest message id stored on this node, which is needed when a failover makes this node the serving node.
//! The state machines report the ids of the entries that they apply. Rows stored before this process started are read
//! once, in the background.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use wk_store::{Cf, DataDb, Direction, StoreError, keys};
use wk_types::{Bucket, MessageId};

use super::rows::ChannelRow;
use crate::group::GroupPlacement;

/// Newest message id of all channel groups. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct NewestIdTracker {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Newest id in all applied entries and all rows read so far. 0: none.
    id: AtomicI64,
    /// Groups whose rows must still be read. A group is added again when a snapshot replaces its rows.
    unscanned: Mutex<VecDeque<GroupPlacement>>,
    /// Held while the rows of a group are read.
    scan_lock: Mutex<()>,
}

impl NewestIdTracker {
    /// Adds a group with rows that this process has not applied itself, because the group was just opened or replaced
    /// by a snapshot.
    pub fn queue_scan(&self, placement: GroupPlacement) {
        self.shared.unscanned.lock().push_back(placement);
    }

    /// Records that messages were stored. `id` is the largest of their ids.
    pub fn record(&self, id: MessageId) {
        self.shared.id.fetch_max(id, Ordering::Relaxed);
    }

    /// Whether some rows must still be read.
    #[must_use]
    pub fn has_unscanned(&self) -> bool {
        !self.shared.unscanned.lock().is_empty()
    }

    /// Reads the rows of one group. Returns false if no group was left. Blocking.
    ///
    /// # Errors
    /// [`StoreError`]. The group stays in the queue.
    pub fn scan_next(&self, db: &DataDb) -> Result<bool, StoreError> {
        let _guard = self.shared.scan_lock.lock();
        let Some(placement) = self.shared.unscanned.lock().front().copied() else { return Ok(false) };
        self.record(scan_newest_id(db, placement.buckets())?);
        self.shared.unscanned.lock().pop_front();
        Ok(true)
    }

    /// Newest id. 0: there are no messages. Reads all remaining rows first. Blocking.
    pub fn get(&self, db: &DataDb) -> Result<MessageId, StoreError> {
        while self.scan_next(db)? {}
        Ok(self.shared.id.load(Ordering::Relaxed))
    }
}

/// Largest message id in these buckets. 0: there are no messages. Reads the row of every channel.
pub fn scan_newest_id(db: &DataDb, buckets: impl Iterator<Item = Bucket>) -> Result<MessageId, StoreError> {
    let mut newest_id = 0;
    let mut result = Ok(());
    for bucket in buckets {
        let prefix = bucket.index().to_be_bytes();
        db.scan(Cf::Chan, &prefix, &keys::prefix_end(&prefix), Direction::Forward, |_, value| {
            match ChannelRow::decode(value) {
                Ok(row) => newest_id = row.last_message_id.max(newest_id),
                Err(error) => result = Err(error),
            }
            result.is_ok()
        })?;
    }
    result.map(|()| newest_id)
}
