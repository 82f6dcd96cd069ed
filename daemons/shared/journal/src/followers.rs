//! Registers consumers with the journal.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;

use crate::consumer::Consumer;
use crate::cursors::{Cursors, cursor};
use crate::following::{Following, Scope, Terms};
use crate::journal::Journal;
use crate::limits::KEPT_EVERY;
use crate::seek;

/// All journal consumers of one process. Their cursors are saved together. Clones share the state.
#[derive(Clone)]
pub struct Followers {
    pub(crate) journal: Arc<dyn Journal>,
    pub(crate) cursors: Cursors,
}

impl std::fmt::Debug for Followers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Followers").field("cursors", &self.cursors).finish_non_exhaustive()
    }
}

/// A registered consumer, with its start position in every group.
#[derive(Debug)]
pub struct Registered {
    pub(crate) followers: Followers,
    pub(crate) name: Arc<str>,
    /// Start index of each group, by group number.
    pub(crate) starts: Vec<u64>,
    /// End index of each group. `None`: the feeds have no end.
    pub(crate) ends: Option<Vec<u64>>,
}

impl Followers {
    /// Creates an empty set of consumers. Cursors are saved periodically until `stop`, and once more when the feeds of a consumer have ended.
    #[must_use]
    pub fn new(journal: Arc<dyn Journal>, tasks: &TaskTracker, stop: &CancellationToken) -> Self {
        let cursors = Cursors::default();
        tasks.spawn(cursors.clone().keep_saving(Arc::clone(&journal), stop.clone()));
        Self { journal, cursors }
    }

    /// Registers a consumer for every group. It starts at its saved cursor, or else at the newest entry.
    /// From now on the journal keeps the entries that this consumer has not taken.
    ///
    /// # Errors
    /// Cursors could not be loaded or saved. The caller should retry.
    pub async fn register(&self, name: &str) -> Result<Registered, CallError> {
        let loaded = self.journal.load(name).await?;
        let (starts, fresh) = starts(name, &loaded);
        if !fresh.is_empty() {
            self.journal.save(fresh).await?;
        }
        Ok(self.registered(name, starts, None))
    }

    /// Registers a consumer for a replay. It gets the messages stored between `time_ms` and now, and then ends.
    /// Also returns the actual start time, which is later than `time_ms` if the journal no longer has the older messages. Unit: ms since 1970.
    ///
    /// # Errors
    /// [`CallError`]. Then the consumer is not registered.
    pub async fn register_since(&self, name: &str, time_ms: i64) -> Result<(Registered, i64), CallError> {
        self.remove(name).await?;
        let ends = self.journal.load(name).await?.applied;
        let mut starts = Vec::with_capacity(ends.len());
        let mut oldest_ms = None;
        let mut older = false;
        for (group, &end) in (0_u32..).zip(&ends) {
            let start = seek::older_than(&*self.journal, group, 0, end, time_ms).await?;
            if start == 0 {
                let first = self.journal.read(seek::bare(group, 0, 1)).await?.entries.first().map(|entry| entry.timestamp * 1_000);
                oldest_ms = oldest_ms.into_iter().chain(first).min();
            }
            older |= start > 0;
            starts.push(start);
        }
        self.journal.save((0..).zip(&starts).map(|(group, start)| cursor(name, group, *start)).collect()).await?;
        let from_ms = if older { time_ms } else { oldest_ms.map_or(time_ms, |oldest| oldest.max(time_ms)) };
        Ok((self.registered(name, starts, Some(ends)), from_ms))
    }

    /// Returns the replay that was registered by [`Self::register_since`], if a previous run of the process did not finish it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn unfinished(&self, name: &str) -> Result<Option<Registered>, CallError> {
        let loaded = self.journal.load(name).await?;
        let (starts, _) = starts(name, &loaded);
        Ok((!loaded.cursors.is_empty()).then(|| self.registered(name, starts, Some(loaded.applied))))
    }

    fn registered(&self, name: &str, starts: Vec<u64>, ends: Option<Vec<u64>>) -> Registered {
        Registered { followers: self.clone(), name: name.into(), starts, ends }
    }

    /// Removes a consumer whose feeds have ended, so that the journal keeps nothing for it. Returns the number of its cursors.
    ///
    /// # Errors
    /// Cursors could not be loaded or removed. The caller should retry.
    pub async fn remove(&self, name: &str) -> Result<usize, CallError> {
        let _paused = self.cursors.pause().await;
        self.cursors.forget(name);
        let loaded = self.journal.load(name).await?;
        let gone: Vec<_> = loaded.cursors.into_iter().map(|cursor| pb::Cursor { remove: true, ..cursor }).collect();
        let count = gone.len();
        if count > 0 {
            self.journal.save(gone).await?;
        }
        Ok(count)
    }

    /// Keeps the journal entries of the last `time`, even if every consumer has read them. Runs until `stop`.
    pub async fn keep(&self, name: &str, time: Duration, stop: &CancellationToken) {
        let mut tick = interval(KEPT_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            if let Err(err) = self.cut(name, time).await {
                tracing::debug!(%err, "expired journal entries were not released");
            }
        }
    }

    async fn cut(&self, name: &str, time: Duration) -> Result<(), CallError> {
        let registered = self.register(name).await?;
        let applied = self.journal.load(name).await?.applied;
        let time = if self.journal.disk_is_short() { Duration::ZERO } else { time };
        let oldest_ms = self.journal.now_ms().saturating_sub(i64::try_from(time.as_millis()).unwrap_or(i64::MAX));
        let mut moved = Vec::new();
        for ((group, start), end) in (0_u32..).zip(registered.starts).zip(applied) {
            let index = seek::older_than(&*self.journal, group, start, end, oldest_ms).await?;
            if index > start {
                moved.push(cursor(name, group, index));
            }
        }
        if moved.is_empty() { Ok(()) } else { self.journal.save(moved).await }
    }
}

/// Returns the start index of each group: its cursor, or else its newest index. Also returns new cursors for the groups that had none.
fn starts(name: &str, loaded: &pb::LoadCursorsReply) -> (Vec<u64>, Vec<pb::Cursor>) {
    let mut fresh = Vec::new();
    let starts = (0_u32..).zip(&loaded.applied).map(|(group, &applied)| match loaded.cursors.iter().find(|c| c.group == group) {
        Some(cursor) => cursor.index,
        None => {
            fresh.push(cursor(name, group, applied));
            applied
        }
    });
    (starts.collect(), fresh)
}

impl Registered {
    /// Start index of each group, by group number.
    pub fn starts(&self) -> &[u64] {
        &self.starts
    }

    /// Runs a feed for each group until `scope.stop`. Messages that are not taken by then stay in the journal for the next run of the process.
    pub fn start(self, consumer: Arc<dyn Consumer>, terms: Terms, scope: &Scope) -> Following {
        Following::start(self, consumer, terms, scope)
    }
}
