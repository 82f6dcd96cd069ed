//! Registers consumers with the journal.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_os::clock::millis_i64;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;

use crate::consumer::Consumer;
use crate::cursors::{UnsavedCursors, group_cursor};
use crate::journal::{Journal, no_quorum, require_all_groups};
use crate::limits::RETENTION_INTERVAL;
use crate::seek;
use crate::subscription::{ConsumerConfig, Subscription, TaskScope};

/// All journal consumers of one process. Their cursors are saved together. Clones share the state.
#[derive(Clone)]
pub struct ConsumerRegistry {
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) cursors: UnsavedCursors,
}

impl std::fmt::Debug for ConsumerRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConsumerRegistry").field("cursors", &self.cursors).finish_non_exhaustive()
    }
}

/// A registered consumer, with its start position in every group.
#[derive(Debug)]
pub struct Registration {
    pub(crate) consumers: ConsumerRegistry,
    pub(crate) name: Arc<str>,
    /// Start index of each group, by group number.
    pub(crate) start_indexes: Vec<u64>,
    /// End index of each group. `None`: the feeds have no end.
    pub(crate) end_indexes: Option<Vec<u64>>,
    /// Groups that had no quorum. Their feeds find their indexes later.
    pub(crate) stopped_groups: Vec<u32>,
}

impl ConsumerRegistry {
    /// Creates an empty set of consumers. Cursors are saved periodically until `stop`, and once more when the feeds of
    /// a consumer have ended.
    #[must_use]
    pub fn new(journal: Arc<dyn Journal>, tasks: &TaskTracker, stop: &CancellationToken) -> Self {
        let cursors = UnsavedCursors::default();
        tasks.spawn(cursors.clone().save_periodically(Arc::clone(&journal), stop.clone()));
        Self { journal, cursors }
    }

    /// Registers a consumer for every group. It starts at its saved cursor, or else at the newest entry.
    /// From now on the journal keeps the entries that this consumer has not accepted.
    ///
    /// # Errors
    /// Cursors could not be loaded or saved. The caller should retry.
    pub async fn register(&self, name: &str) -> Result<Registration, CallError> {
        let loaded = self.journal.load_cursors(name).await?;
        let (starts, new_cursors) = resolve_starts(name, &loaded);
        if !new_cursors.is_empty() {
            self.journal.save_cursors(new_cursors).await?;
        }
        Ok(Registration { stopped_groups: loaded.stopped_groups, ..self.registration(name, starts, None) })
    }

    /// Registers a consumer for a replay. It gets the messages stored between `time_ms` and now, and then ends. Also
    /// returns the actual start time, which is later than `time_ms` if the journal no longer has the older messages.
    /// Unit: ms since 1970.
    ///
    /// # Errors
    /// [`CallError`]. Then the consumer is not registered.
    pub async fn register_since(&self, name: &str, time_ms: i64) -> Result<(Registration, i64), CallError> {
        self.remove(name).await?;
        let ends = require_all_groups(self.journal.load_cursors(name).await?)?.applied;
        let mut starts = Vec::with_capacity(ends.len());
        let mut oldest_ms = None;
        let mut has_older = false;
        for (group, &end) in (0_u32..).zip(&ends) {
            let start = seek::last_older_than(&*self.journal, group, 0, end, time_ms).await?;
            if start == 0 {
                let first_ms = self
                    .journal
                    .read(seek::metadata_request(group, 0, 1))
                    .await?
                    .entries
                    .first()
                    .map(|entry| entry.timestamp * 1_000);
                oldest_ms = oldest_ms.into_iter().chain(first_ms).min();
            }
            has_older |= start > 0;
            starts.push(start);
        }
        self.journal
            .save_cursors((0..).zip(&starts).map(|(group, start)| group_cursor(name, group, *start)).collect())
            .await?;
        let from_ms = if has_older { time_ms } else { oldest_ms.map_or(time_ms, |oldest| oldest.max(time_ms)) };
        Ok((self.registration(name, starts, Some(ends)), from_ms))
    }

    /// Returns the replay that was registered by [`Self::register_since`], if a previous run of the process did not
    /// finish it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn unfinished_replay(&self, name: &str) -> Result<Option<Registration>, CallError> {
        let loaded = self.journal.load_cursors(name).await?;
        let (starts, _) = resolve_starts(name, &loaded);
        let pb::LoadCursorsReply { cursors, applied, stopped_groups } = loaded;
        let registration = Registration { stopped_groups, ..self.registration(name, starts, Some(applied)) };
        Ok(if cursors.is_empty() { None } else { Some(registration) })
    }

    fn registration(&self, name: &str, start_indexes: Vec<u64>, end_indexes: Option<Vec<u64>>) -> Registration {
        Registration {
            consumers: self.clone(),
            name: name.into(),
            start_indexes,
            end_indexes,
            stopped_groups: Vec::new(),
        }
    }

    /// Removes a consumer whose feeds have ended, so that the journal keeps nothing for it. Returns the number of its
    /// cursors.
    ///
    /// # Errors
    /// Cursors could not be loaded or removed. The caller should retry.
    pub async fn remove(&self, name: &str) -> Result<usize, CallError> {
        let (count, is_complete) = self.remove_where_possible(name).await?;
        if is_complete { Ok(count) } else { Err(no_quorum()) }
    }

    /// Like [`Self::remove`], but leaves out the groups without a quorum. Also returns whether there were none.
    ///
    /// # Errors
    /// See [`Self::remove`].
    pub async fn remove_where_possible(&self, name: &str) -> Result<(usize, bool), CallError> {
        let _guard = self.cursors.pause_saving().await;
        self.cursors.discard(name);
        let loaded = self.journal.load_cursors(name).await?;
        let removals: Vec<_> = loaded.cursors.into_iter().map(|cursor| pb::Cursor { remove: true, ..cursor }).collect();
        let count = removals.len();
        if count > 0 {
            self.journal.save_cursors(removals).await?;
        }
        Ok((count, loaded.stopped_groups.is_empty()))
    }

    /// Keeps the journal entries of the last `retention`, even if every consumer has read them. Runs until `stop`.
    pub async fn retain_for(&self, name: &str, retention: Duration, stop: &CancellationToken) {
        let mut tick = interval(RETENTION_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            if let Err(err) = self.release_expired(name, retention).await {
                tracing::debug!(%err, "expired journal entries were not released");
            }
        }
    }

    async fn release_expired(&self, name: &str, retention: Duration) -> Result<(), CallError> {
        let registration = self.register(name).await?;
        let applied = self.journal.load_cursors(name).await?.applied;
        let retention = if self.journal.is_disk_low() { Duration::ZERO } else { retention };
        let cutoff_ms = self.journal.now_ms().saturating_sub(millis_i64(retention));
        let mut advanced = Vec::new();
        for ((group, start), end) in (0_u32..).zip(registration.start_indexes).zip(applied) {
            let index = seek::last_older_than(&*self.journal, group, start, end, cutoff_ms).await?;
            if index > start {
                advanced.push(group_cursor(name, group, index));
            }
        }
        if advanced.is_empty() { Ok(()) } else { self.journal.save_cursors(advanced).await }
    }
}

/// Returns the start index of each group: its cursor, or else its newest index. Also returns new cursors for the groups
/// that had none.
fn resolve_starts(name: &str, loaded: &pb::LoadCursorsReply) -> (Vec<u64>, Vec<pb::Cursor>) {
    let mut new_cursors = Vec::new();
    let starts = (0_u32..).zip(&loaded.applied).map(|(group, &applied)| {
        match loaded.cursors.iter().find(|c| c.group == group) {
            Some(cursor) => cursor.index,
            None if loaded.stopped_groups.contains(&group) => 0,
            None => {
                new_cursors.push(group_cursor(name, group, applied));
                applied
            }
        }
    });
    (starts.collect(), new_cursors)
}

impl Registration {
    /// Start index of each group, by group number.
    pub fn start_indexes(&self) -> &[u64] {
        &self.start_indexes
    }

    /// Runs a feed for each group until `scope.stop`. Messages that are not accepted by then stay in the journal for
    /// the next run of the process.
    pub fn start(self, consumer: Arc<dyn Consumer>, config: ConsumerConfig, scope: &TaskScope) -> Subscription {
        Subscription::start(self, consumer, config, scope)
    }
}
