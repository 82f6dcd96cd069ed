//! A running consumer with its feeds. A *feed* is the task that sends the messages of one group to the consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_rpc::CallError;
use wk_telemetry::{IntCounter, IntGauge};

use crate::consumer::{Consumer, Failure};
use crate::cursors::cursor;
use crate::feed::Feed;
use crate::followers::{Followers, Registered};
use crate::journal::Journal;
use crate::limits::{COUNT_TIME, STOP_GRACE};
use crate::queue::Batch;
use crate::seek;
use crate::suspect::Requests;

/// Tasks of the feeds, and the token that stops them.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// Tracks the tasks, which are joined at the end.
    pub tasks: TaskTracker,
    /// Stops the tasks.
    pub stop: CancellationToken,
}

/// Settings of a consumer.
#[derive(Debug, Clone)]
pub struct Terms {
    /// Batch sizes and intervals.
    pub pace: Pace,
    /// Rules for messages that the consumer does not take.
    pub patience: Patience,
    /// Metrics of the feeds.
    pub meters: Meters,
}

/// Batch sizes and intervals of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// Maximum number of messages in a batch, at least 1.
    pub messages: usize,
    /// Maximum size of their bodies. A single message may be larger. Unit: bytes.
    pub bytes: usize,
    /// Maximum time for which an incomplete batch waits for more messages.
    pub interval: Duration,
}

/// Rules for giving up on messages that the consumer does not accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Patience {
    /// A single message becomes a dead letter after this many refusals, if the consumer accepts other messages in between. 0: never.
    pub refusals: u32,
    /// While the consumer accepts nothing, messages older than this are skipped.
    pub keep_for: Duration,
    /// Endpoint under which dead letters are stored.
    pub endpoint: String,
    /// Name of the event in dead letters.
    pub event: String,
}

/// Metrics of the feeds of a consumer.
#[derive(Debug, Clone)]
pub struct Meters {
    /// Number of messages that were read and not taken yet.
    pub pending: IntGauge,
    /// Number of entries that could not be read.
    pub unreadable: IntCounter,
}

/// Messages that wait for a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lag {
    /// Number of messages. A very long backlog is counted only in part.
    pub messages: u64,
    /// Time at which the oldest one was stored; 0: there is none. Unit: s since 1970.
    pub oldest_s: i64,
}

/// Position of one group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Place {
    /// The journal has been read up to this index.
    pub(crate) after: u64,
    /// Number of messages that were read and not taken yet, and the time of the oldest one.
    pub(crate) waiting: u64,
    pub(crate) oldest_s: i64,
    /// Number of messages that were taken, and the time of the last one.
    pub(crate) taken: u64,
    pub(crate) last_s: i64,
}

/// Result of a request. A failure includes request numbers that show whether other requests have succeeded.
pub(crate) type Outcome = Result<(), (Failure, Requests)>;

/// State that all feeds of a consumer share.
pub(crate) struct Parts {
    pub(crate) followers: Followers,
    pub(crate) name: Arc<str>,
    pub(crate) consumer: Arc<dyn Consumer>,
    pub(crate) terms: Terms,
    places: Vec<Mutex<Place>>,
    /// Requests are numbered across all lanes. `begun` is the newest number, and `taken` has the newest successful number of each lane.
    begun: AtomicU64,
    taken: [AtomicU64; 256],
}

impl Parts {
    pub(crate) fn journal(&self) -> &dyn Journal {
        &*self.followers.journal
    }

    /// Returns the newest index of a group.
    pub(crate) async fn applied(&self, group: u32) -> Result<u64, CallError> {
        let applied = self.journal().load(&self.name).await?.applied;
        Ok(usize::try_from(group).ok().and_then(|group| applied.get(group).copied()).unwrap_or(0))
    }

    /// Sends a batch to the consumer. `None`: the process stopped first.
    pub(crate) async fn offer(&self, batch: &Batch<'_>, stop: &CancellationToken) -> Option<Outcome> {
        // Cancel-safe: the next run of the process sends an abandoned batch again.
        tokio::select! {
            taken = self.send(batch) => Some(taken),
            () = async { stop.cancelled().await; sleep(STOP_GRACE).await } => None,
        }
    }

    async fn send(&self, batch: &Batch<'_>) -> Outcome {
        let newest = &self.taken[usize::from(batch.lane())];
        let (number, taken) = (self.begun.fetch_add(1, Ordering::Relaxed) + 1, newest.load(Ordering::Relaxed));
        match self.consumer.take(batch).await {
            Ok(()) => {
                newest.fetch_max(number, Ordering::Relaxed);
                Ok(())
            }
            Err(failure) => Err((failure, Requests { begun: self.begun.load(Ordering::Relaxed), taken })),
        }
    }

    pub(crate) fn tell(&self, group: u32, place: Place) {
        if let Some(told) = usize::try_from(group).ok().and_then(|group| self.places.get(group)) {
            *told.lock() = place;
        }
    }

    fn places(&self) -> impl Iterator<Item = (u32, Place)> {
        (0..).zip(self.places.iter().map(|place| *place.lock()))
    }
}

/// A consumer whose feeds are running.
pub struct Following {
    parts: Arc<Parts>,
    scope: Scope,
    running: tokio::sync::Mutex<Running>,
}

/// Feeds that were started together.
struct Running {
    feeds: TaskTracker,
    stop: CancellationToken,
}

impl std::fmt::Debug for Following {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Following").field("name", &self.parts.name).finish_non_exhaustive()
    }
}

impl Following {
    /// Runs a feed for each group until `scope.stop`. Messages that are not taken by then stay in the journal for the next run of the process.
    pub(crate) fn start(registered: Registered, consumer: Arc<dyn Consumer>, terms: Terms, scope: &Scope) -> Self {
        let Registered { followers, name, starts, ends } = registered;
        let places = starts.iter().map(|_| Mutex::default()).collect();
        let taken = std::array::from_fn(|_| AtomicU64::new(0));
        let parts = Arc::new(Parts { followers, name, consumer, terms, places, begun: AtomicU64::new(0), taken });
        let running = run(&parts, &starts, ends.as_deref(), scope);
        Self { parts, scope: scope.clone(), running: running.into() }
    }

    /// Returns the time of the oldest message that was read and not taken yet; 0: there is none. Unit: s since 1970.
    pub fn oldest_s(&self) -> i64 {
        self.parts.places().map(|(_, place)| place.oldest_s).filter(|oldest| *oldest > 0).min().unwrap_or(0)
    }

    /// Returns the number of messages taken since the start, and the time of the last one; 0: none. Unit: s since 1970.
    pub fn taken(&self) -> (u64, i64) {
        let places = self.parts.places().map(|(_, place)| (place.taken, place.last_s));
        places.fold((0, 0), |(taken, last), (more, later)| (taken + more, last.max(later)))
    }

    /// True when all feeds have ended.
    pub fn is_done(&self) -> bool {
        self.running.try_lock().is_ok_and(|running| running.feeds.is_empty())
    }

    /// Counts the waiting messages, including those that were not read yet.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn lag(&self) -> Result<Lag, CallError> {
        let (journal, until) = (self.parts.journal(), Instant::now() + COUNT_TIME);
        let applied = journal.load(&self.parts.name).await?.applied;
        let mut lag = Lag::default();
        for ((group, place), applied) in self.parts.places().zip(applied) {
            let unread = seek::count(journal, &*self.parts.consumer, group, place.after, applied, until).await?;
            lag.messages += place.waiting + unread.messages;
            let oldest = if place.oldest_s > 0 { place.oldest_s } else { unread.first_s };
            if oldest > 0 && (lag.oldest_s == 0 || oldest < lag.oldest_s) {
                lag.oldest_s = oldest;
            }
        }
        Ok(lag)
    }

    /// Skips all waiting messages and continues with new ones. Returns what was skipped.
    ///
    /// # Errors
    /// [`CallError`]. Then nothing was skipped.
    pub async fn skip(&self) -> Result<Lag, CallError> {
        let mut running = self.running.lock().await;
        let lag = self.lag().await?;
        let name = &self.parts.name;
        let applied = self.parts.journal().load(name).await?.applied;
        // Saved cursors never decrease, so a late save by the old feeds has no effect.
        self.parts.journal().save((0..).zip(&applied).map(|(group, index)| cursor(name, group, *index)).collect()).await?;
        running.stop.cancel();
        running.feeds.wait().await;
        self.parts.followers.cursors.forget(name);
        *running = run(&self.parts, &applied, None, &self.scope);
        Ok(lag)
    }

    /// Ends the feeds and removes their cursors, so that the journal keeps nothing for this consumer.
    ///
    /// # Errors
    /// The cursors could not be removed. The feeds have ended in any case.
    pub async fn end(&self) -> Result<(), CallError> {
        let running = self.running.lock().await;
        running.stop.cancel();
        running.feeds.wait().await;
        self.parts.followers.remove(&self.parts.name).await.map(drop)
    }
}

/// Starts a feed for each group, from its start index up to its end index, if it has one.
fn run(parts: &Arc<Parts>, starts: &[u64], ends: Option<&[u64]>, scope: &Scope) -> Running {
    let (feeds, stop) = (TaskTracker::new(), scope.stop.child_token());
    for (group, after) in (0_u32..).zip(starts) {
        let upto = ends.map(|ends| usize::try_from(group).ok().and_then(|group| ends.get(group).copied()).unwrap_or(0));
        feeds.spawn(Feed::new(Arc::clone(parts), group, *after, upto, stop.clone()).run());
    }
    feeds.close();
    let has_end = ends.is_some();
    let parts = Arc::clone(parts);
    let ending = feeds.clone();
    let ended = stop.clone();
    scope.tasks.spawn(async move {
        ending.wait().await;
        parts.followers.cursors.save(parts.journal()).await;
        if has_end && !ended.is_cancelled() {
            tracing::info!(consumer = &*parts.name, "everything was sent again");
            if let Err(err) = parts.followers.remove(&parts.name).await {
                tracing::warn!(consumer = &*parts.name, %err, "cursors of a finished replay were not removed: retrying at the next start");
            }
        }
    });
    Running { feeds, stop }
}
