//! Cursors that have moved and are not saved yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use wk_proto::cluster::v1 as pb;

use crate::journal::Journal;
use crate::limits::SAVE_EVERY;

/// Special bucket number for a cursor that applies to a whole group.
const WHOLE_GROUP: u32 = 0xffff;

/// Creates the cursor of a consumer in a group.
pub(crate) fn cursor(consumer: &str, group: u32, index: u64) -> pb::Cursor {
    pb::Cursor { consumer: consumer.into(), group, bucket: WHOLE_GROUP, index, remove: false }
}

/// Maps consumer and group to an index.
type Positions = BTreeMap<(Arc<str>, u32), u64>;

/// Cursors that have moved since the last save. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Cursors {
    moved: Arc<Mutex<Positions>>,
    /// Held while positions are being saved.
    saving: Arc<tokio::sync::Mutex<()>>,
}

impl Cursors {
    /// Records that the consumer has taken everything of the group up to `index`.
    pub(crate) fn moved(&self, consumer: &Arc<str>, group: u32, index: u64) {
        self.moved.lock().insert((Arc::clone(consumer), group), index);
    }

    /// Drops the unsaved cursors of a consumer that was removed.
    pub(crate) fn forget(&self, consumer: &str) {
        self.moved.lock().retain(|(name, _), _| &**name != consumer);
    }

    /// Waits until a save in progress has ended, because it could restore removed cursors. No new save begins until the guard is dropped.
    pub(crate) async fn pause(&self) -> MutexGuard<'_, ()> {
        self.saving.lock().await
    }

    /// Saves the cursors that have moved. After a failure they are kept for the next save.
    pub(crate) async fn save(&self, journal: &dyn Journal) {
        let _saving = self.saving.lock().await;
        let moved = std::mem::take(&mut *self.moved.lock());
        if moved.is_empty() {
            return;
        }
        let cursors = moved.iter().map(|((consumer, group), index)| cursor(consumer, *group, *index));
        if let Err(err) = journal.save(cursors.collect()).await {
            tracing::warn!(%err, "cursors of the journal were not saved");
            let mut now = self.moved.lock();
            for (key, index) in moved {
                // If a cursor has moved again meanwhile, the newer index stays.
                now.entry(key).or_insert(index);
            }
        }
    }

    /// Saves every [`SAVE_EVERY`] until `stop`.
    pub(crate) async fn keep_saving(self, journal: Arc<dyn Journal>, stop: CancellationToken) {
        let mut tick = interval(SAVE_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            self.save(&*journal).await;
        }
    }
}
