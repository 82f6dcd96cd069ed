//! Tracks the newest message id stored on this node, which is needed when this node takes over as the serving node. The state machines report the ids
//! of the entries that they apply. Rows stored before this process started are read once, in the background.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use wk_store::{DataDb, StoreError};
use wk_types::MessageId;

use super::lost;
use crate::node::GroupPlace;

/// Newest message id of all channel groups. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Newest {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Newest id in all applied entries and all rows read so far. 0: none.
    id: AtomicI64,
    /// Groups whose rows must still be read. A group is added again when a snapshot replaces its rows.
    unread: Mutex<VecDeque<GroupPlace>>,
    /// Held while the rows of a group are read.
    reading: Mutex<()>,
}

impl Newest {
    /// Adds a group with rows that this process has not applied itself, because the group was just opened or replaced by a snapshot.
    pub fn found(&self, place: GroupPlace) {
        self.shared.unread.lock().push_back(place);
    }

    /// Records that messages were stored. `id` is the largest of their ids.
    pub fn stored(&self, id: MessageId) {
        self.shared.id.fetch_max(id, Ordering::Relaxed);
    }

    /// Whether some rows must still be read.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        !self.shared.unread.lock().is_empty()
    }

    /// Reads the rows of one group. Returns false if no group was left. Blocking.
    ///
    /// # Errors
    /// [`StoreError`]. The group stays in the queue.
    pub fn read_next(&self, db: &DataDb) -> Result<bool, StoreError> {
        let _turn = self.shared.reading.lock();
        let Some(place) = self.shared.unread.lock().front().copied() else { return Ok(false) };
        self.stored(lost::newest(db, place.buckets())?);
        self.shared.unread.lock().pop_front();
        Ok(true)
    }

    /// Newest id. 0: there are no messages. Reads all remaining rows first. Blocking.
    pub fn get(&self, db: &DataDb) -> Result<MessageId, StoreError> {
        while self.read_next(db)? {}
        Ok(self.shared.id.load(Ordering::Relaxed))
    }
}
