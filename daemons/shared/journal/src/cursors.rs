//! Cursors that have moved and are not saved yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::LogRateLimiter;

use crate::journal::Journal;
use crate::limits::CURSOR_SAVE_INTERVAL;

static FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(10));

/// Special bucket number for a cursor that applies to a whole group.
const ALL_BUCKETS: u32 = 0xffff;

/// Creates the cursor of a consumer in a group.
pub(crate) fn group_cursor(consumer: &str, group: u32, index: u64) -> pb::Cursor {
    pb::Cursor { consumer: consumer.into(), group, bucket: ALL_BUCKETS, index, remove: false }
}

/// Maps consumer and group to an index.
type Positions = BTreeMap<(Arc<str>, u32), u64>;

/// Cursors that have moved since the last save. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnsavedCursors {
    unsaved: Arc<Mutex<Positions>>,
    /// Held while positions are being saved.
    save_lock: Arc<tokio::sync::Mutex<()>>,
}

impl UnsavedCursors {
    /// Records that the consumer has accepted everything of the group up to `index`.
    pub(crate) fn advance(&self, consumer: &Arc<str>, group: u32, index: u64) {
        self.unsaved.lock().insert((Arc::clone(consumer), group), index);
    }

    /// Drops the unsaved cursors of a consumer that was removed.
    pub(crate) fn discard(&self, consumer: &str) {
        self.unsaved.lock().retain(|(name, _), _| &**name != consumer);
    }

    /// Waits until a save in progress has ended, because it could restore removed cursors. No new save begins until the
    /// guard is dropped.
    pub(crate) async fn pause_saving(&self) -> MutexGuard<'_, ()> {
        self.save_lock.lock().await
    }

    /// Saves the cursors that have moved. After a failure they are kept for the next save.
    pub(crate) async fn save(&self, journal: &dyn Journal) {
        let _guard = self.save_lock.lock().await;
        let unsaved = std::mem::take(&mut *self.unsaved.lock());
        if unsaved.is_empty() {
            return;
        }
        let cursors = unsaved.iter().map(|((consumer, group), index)| group_cursor(consumer, *group, *index));
        if let Err(err) = journal.save_cursors(cursors.collect()).await {
            if let Some(suppressed) = FAILURE_LOG.check() {
                tracing::warn!(%err, suppressed, "cursors of the journal were not saved");
            }
            let mut current = self.unsaved.lock();
            for (key, index) in unsaved {
                // If a cursor has moved again meanwhile, the newer index stays.
                current.entry(key).or_insert(index);
            }
        }
    }

    /// Saves every [`CURSOR_SAVE_INTERVAL`] until `stop`.
    pub(crate) async fn save_periodically(self, journal: Arc<dyn Journal>, stop: CancellationToken) {
        let mut tick = interval(CURSOR_SAVE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            self.save(&*journal).await;
        }
    }
}
