//! State that all tasks of a storm test share: the clock, the phase, and the records. *Sources* (clients and backends) record what they send and
//! receive. The *sink* records the webhooks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::plan::Plan;
use crate::record::{Answer, Got, Notified, Sent, Source};

/// Phase of a storm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Sources send and receive.
    Send,
    /// Sources only receive, and wait for outstanding answers.
    Drain,
    /// Sources end.
    Stop,
}

/// State that all tasks of a storm share.
#[derive(Debug)]
pub(crate) struct Field {
    pub plan: Plan,
    began: Instant,
    phase: AtomicU8,
    /// Records by source number. The source's task writes them, and the test reads them.
    sources: Vec<Mutex<Source>>,
    sink: Mutex<Vec<Notified>>,
    /// Time at which the newest acknowledged message of each source was sent. Unit: µs of the run, 0: none yet.
    fresh: Vec<AtomicU64>,
    /// Number of answers. Wakes tasks that wait for progress.
    answers: watch::Sender<u64>,
}

impl Field {
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        let count = plan.sources();
        Arc::new(Self {
            plan,
            began: Instant::now(),
            phase: AtomicU8::new(Phase::Send as u8),
            sources: (0..count).map(|_| Mutex::default()).collect(),
            sink: Mutex::default(),
            fresh: (0..count).map(|_| AtomicU64::new(0)).collect(),
            answers: watch::Sender::new(0),
        })
    }

    /// µs since the run began.
    pub(crate) fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    pub(crate) fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Send,
            1 => Phase::Drain,
            _ => Phase::Stop,
        }
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Records a message before it is sent. Returns its number.
    pub(crate) fn sending(&self, source: usize, channel: usize) -> u32 {
        let at_us = self.now_us();
        let mut record = self.sources[source].lock();
        record.sent.push(Sent { channel, at_us, answers: Vec::new() });
        u32::try_from(record.sent.len() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the channel of a recorded message.
    pub(crate) fn channel_of(&self, source: usize, number: u32) -> usize {
        let sent = &self.sources[source].lock().sent;
        usize::try_from(number).ok().and_then(|number| sent.get(number)).map_or(0, |sent| sent.channel)
    }

    /// Records an answer to a message. `None`: it matches no message.
    pub(crate) fn answered(&self, source: usize, number: Option<u32>, reason: u8, id: i64, seq: u64) {
        let at_us = self.now_us();
        let mut record = self.sources[source].lock();
        let sent = number.and_then(|n| record.sent.get_mut(usize::try_from(n).ok()?));
        let Some(sent) = sent else {
            record.strange_answers += 1;
            return;
        };
        let answer = Answer { reason, id, seq, at_us };
        sent.answers.push(answer);
        if answer.success() {
            self.fresh[source].fetch_max(sent.at_us, Ordering::Relaxed);
        }
        drop(record);
        self.answers.send_modify(|n| *n += 1);
    }

    pub(crate) fn got(&self, source: usize, got: Got) {
        self.sources[source].lock().got.push(got);
    }

    pub(crate) fn ended(&self, source: usize, why: String) {
        self.sources[source].lock().ended = Some(why);
    }

    /// Records that a source had no connection from `from_us` until now.
    pub(crate) fn back(&self, source: usize, from_us: u64) {
        self.sources[source].lock().away.push((from_us, self.now_us()));
    }

    /// Records the node to which a source is connected.
    pub(crate) fn at(&self, source: usize, node: usize) {
        self.sources[source].lock().node = node;
    }

    /// Returns the node of each source, and its number of reconnects.
    pub(crate) fn stands_at(&self) -> Vec<(usize, usize)> {
        self.sources.iter().map(|source| source.lock()).map(|source| (source.node, source.away.len())).collect()
    }

    /// Returns the number of sources with an acknowledgement for a message that they sent after `since_us`.
    pub(crate) fn fresh(&self, since_us: u64) -> usize {
        self.fresh.iter().filter(|sent_us| sent_us.load(Ordering::Relaxed) > since_us).count()
    }

    /// Describes the unanswered messages of a source and its last disconnect, for the output of failing storms.
    pub(crate) fn stands(&self, source: usize) -> String {
        let (now_us, record) = (self.now_us(), self.sources[source].lock());
        let ago = |us: &u64| Duration::from_micros(now_us.saturating_sub(*us));
        let open = record.sent.iter().enumerate().filter(|(_, sent)| sent.answers.is_empty());
        let open: Vec<String> = open
            .map(|(at, sent)| format!("{source}/{at} to {:?} {:.1?} ago", self.plan.channels[sent.channel], ago(&sent.at_us)))
            .collect();
        let away = record.away.last().map(|(from, to)| (ago(from), ago(to)));
        format!("source {source} waits for the answer to {open:?}; last disconnect (start, end): {away:.1?} ago")
    }

    /// Returns the number of reconnects of all sources.
    pub(crate) fn returns(&self) -> usize {
        self.sources.iter().map(|source| source.lock().away.len()).sum()
    }

    pub(crate) fn notified(&self, notified: impl IntoIterator<Item = Notified>) {
        self.sink.lock().extend(notified);
    }

    /// Returns a copy of all records.
    pub(crate) fn records(&self) -> (Vec<Source>, Vec<Notified>) {
        (self.sources.iter().map(|s| s.lock().clone()).collect(), self.sink.lock().clone())
    }

    /// Returns the number of records of any kind. It grows as long as messages or answers arrive.
    pub(crate) fn volume(&self) -> u64 {
        let sources: u64 = self.sources.iter().map(|s| s.lock().got.len() as u64).sum();
        sources + self.sink.lock().len() as u64 + *self.answers.borrow()
    }

    /// Waits until every source that still sends has an acknowledgement for a message that it sent after `since_us`.
    ///
    /// # Errors
    /// Returns the sources that have no such acknowledgement within `limit`.
    pub(crate) async fn flowing(&self, since_us: u64, limit: Duration) -> Result<(), Vec<usize>> {
        let behind = || -> Vec<usize> {
            (0..self.fresh.len())
                .filter(|&s| !self.plan.conns.get(s).is_some_and(|c| c.stuck))
                .filter(|&s| self.fresh[s].load(Ordering::Relaxed) <= since_us && self.sources[s].lock().ended.is_none())
                .collect()
        };
        self.progress(limit, || behind().is_empty()).await.then_some(()).ok_or_else(behind)
    }

    /// Waits until every send is answered or its source has ended. Returns false if some sends are still unanswered after `limit`.
    pub(crate) async fn all_answered(&self, limit: Duration) -> bool {
        let open = |s: &Mutex<Source>| {
            let record = s.lock();
            record.ended.is_none() && record.sent.iter().rev().take(64).any(|m| m.answers.is_empty())
        };
        self.progress(limit, || !self.sources.iter().any(open)).await
    }

    /// Checks a condition after each answer until it is true.
    async fn progress(&self, limit: Duration, ready: impl Fn() -> bool) -> bool {
        let mut answers = self.answers.subscribe();
        let wait = async {
            while !ready() {
                answers.borrow_and_update();
                // Also check without answers, because a source may end.
                drop(tokio::time::timeout(Duration::from_millis(100), answers.changed()).await);
            }
        };
        tokio::time::timeout(limit, wait).await.is_ok()
    }
}
