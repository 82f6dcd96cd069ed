//! State that all tasks of a load share: the clock, the phase, and the records. *Sources* (clients and backends)
//! record what they send and receive. The *sink* records the webhooks.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use wk_os::clock::micros;

use crate::load::plan::LoadPlan;
use crate::load::records::{
    AckedMessage, Delivery, MessageKey, SendResponse, SentMessage, SourceRecord, WebhookRecord,
};

/// A subscriber that lags by more acknowledgements than this misses the oldest ones.
const ACK_BACKLOG_MAX: usize = 256;

/// Phase of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Sources send and receive.
    Send,
    /// Sources only receive, and wait for outstanding answers.
    Drain,
    /// Sources end.
    Stop,
}

/// State that all tasks of a load share.
#[derive(Debug)]
pub struct Recorder {
    /// The participants.
    pub plan: LoadPlan,
    started_at: Instant,
    phase: AtomicU8,
    /// While it is set, clients reconnect to the node on which they began.
    is_rebalancing: AtomicBool,
    /// Records by source number. The source's task writes them, and the test reads them.
    sources: Vec<Mutex<SourceRecord>>,
    webhooks: Mutex<Vec<WebhookRecord>>,
    /// Time at which the newest acknowledged message of each source was sent. Unit: µs of the run, 0: none yet.
    last_acked_us: Vec<AtomicU64>,
    /// Number of answers. Wakes tasks that wait for progress.
    response_count: watch::Sender<u64>,
    acks: broadcast::Sender<AckedMessage>,
    /// Number of successful answers.
    acked_count: AtomicU64,
}

impl Recorder {
    /// Creates a recorder without records. The clock of the run starts now.
    pub fn new(plan: LoadPlan) -> Arc<Self> {
        let count = plan.source_count();
        Arc::new(Self {
            plan,
            started_at: Instant::now(),
            phase: AtomicU8::new(Phase::Send as u8),
            is_rebalancing: AtomicBool::new(false),
            sources: (0..count).map(|_| Mutex::default()).collect(),
            webhooks: Mutex::default(),
            last_acked_us: (0..count).map(|_| AtomicU64::new(0)).collect(),
            response_count: watch::Sender::new(0),
            acks: broadcast::Sender::new(ACK_BACKLOG_MAX),
            acked_count: AtomicU64::new(0),
        })
    }

    /// µs since the run began.
    pub fn now_us(&self) -> u64 {
        micros(self.started_at.elapsed())
    }

    /// The current phase.
    pub fn phase(&self) -> Phase {
        match self.phase.load(Ordering::Relaxed) {
            0 => Phase::Send,
            1 => Phase::Drain,
            _ => Phase::Stop,
        }
    }

    /// Tells the sources to enter a phase.
    pub fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    pub(super) fn is_rebalancing(&self) -> bool {
        self.is_rebalancing.load(Ordering::Relaxed)
    }

    /// Spreads the clients evenly over the first `node_count` nodes again, and waits until they get acknowledgements.
    ///
    /// # Errors
    /// That did not happen within `timeout`.
    pub async fn rebalance_clients(&self, node_count: usize, timeout: Duration) -> anyhow::Result<()> {
        let misplaced = || -> Vec<usize> {
            let clients = 0..self.plan.conns.len();
            clients.filter(|source| self.sources[*source].lock().node != source % node_count).collect()
        };
        self.is_rebalancing.store(true, Ordering::Relaxed);
        let is_balanced = self.wait_progress(timeout, || misplaced().is_empty()).await;
        self.is_rebalancing.store(false, Ordering::Relaxed);
        anyhow::ensure!(is_balanced, "clients {:?} cannot return to their nodes", misplaced());
        let acks = self.wait_acks_since(self.now_us(), timeout).await;
        acks.map_err(|sources| anyhow::anyhow!("sources {sources:?} get no acknowledgement"))
    }

    /// Records a message before it is sent. Returns its index.
    pub(super) fn record_send(&self, source: usize, channel: usize) -> u32 {
        let at_us = self.now_us();
        let mut record = self.sources[source].lock();
        record.sent.push(SentMessage { channel, at_us, responses: Vec::new() });
        u32::try_from(record.sent.len() - 1).unwrap_or(u32::MAX)
    }

    /// Returns the channel of a recorded message.
    pub(super) fn sent_channel(&self, source: usize, message_index: u32) -> usize {
        let sent = &self.sources[source].lock().sent;
        usize::try_from(message_index)
            .ok()
            .and_then(|message_index| sent.get(message_index))
            .map_or(0, |sent| sent.channel)
    }

    /// Records an answer to a message. `None`: it matches no message.
    pub(super) fn record_response(&self, source: usize, message_index: Option<u32>, reason: u8, id: i64, seq: u64) {
        let at_us = self.now_us();
        let mut record = self.sources[source].lock();
        let node = record.node;
        let sent = message_index.and_then(|n| record.sent.get_mut(usize::try_from(n).ok()?));
        let Some(sent) = sent else {
            record.unmatched_responses += 1;
            return;
        };
        let response = SendResponse { reason, id, seq, at_us };
        sent.responses.push(response);
        if response.is_success() {
            self.acked_count.fetch_add(1, Ordering::Relaxed);
            self.last_acked_us[source].fetch_max(sent.at_us, Ordering::Relaxed);
        }
        if response.is_success() && seq != 0 {
            // An error means that there is no subscriber.
            self.acks.send(AckedMessage { node, channel: sent.channel, id, seq }).ok();
        }
        drop(record);
        self.response_count.send_modify(|n| *n += 1);
    }

    /// Subscribes to the acknowledgements that connections get from now on.
    pub fn subscribe_acks(&self) -> broadcast::Receiver<AckedMessage> {
        self.acks.subscribe()
    }

    pub(super) fn record_delivery(
        &self,
        source: usize,
        key: Option<MessageKey>,
        channel: Option<usize>,
        (id, seq): (i64, u64),
    ) {
        let at_us = self.now_us();
        self.sources[source].lock().deliveries.push(Delivery { key, channel, id, seq, at_us });
    }

    pub(super) fn record_end(&self, source: usize, reason: String) {
        self.sources[source].lock().end_reason = Some(reason);
    }

    /// Records that a source had no connection from `from_us` until now.
    pub(super) fn record_reconnect(&self, source: usize, from_us: u64) {
        self.sources[source].lock().outages.push((from_us, self.now_us()));
    }

    pub(super) fn record_timeout(&self, source: usize) {
        self.sources[source].lock().timeouts += 1;
    }

    /// Records the node to which a source is connected.
    pub(super) fn record_node(&self, source: usize, node: usize) {
        self.sources[source].lock().node = node;
    }

    /// Returns the node of each source, and the number of its connections that the server or the network has ended.
    pub fn nodes_and_reconnects(&self) -> Vec<(usize, usize)> {
        let sources = self.sources.iter().map(|source| source.lock());
        sources.map(|source| (source.node, source.outages.len().saturating_sub(source.timeouts))).collect()
    }

    /// Returns the number of sources with an acknowledgement for a message that they sent after `since_us`.
    pub fn count_acked_since(&self, since_us: u64) -> usize {
        self.last_acked_us.iter().filter(|sent_us| sent_us.load(Ordering::Relaxed) > since_us).count()
    }

    /// Describes the unanswered messages of a source and its last disconnect, for the output of failing tests.
    pub fn describe_source(&self, source: usize) -> String {
        let now_us = self.now_us();
        let record = self.sources[source].lock();
        let ago = |us: &u64| Duration::from_micros(now_us.saturating_sub(*us));
        let pending = record.sent.iter().enumerate().filter(|(_, sent)| sent.responses.is_empty());
        let pending: Vec<String> = pending
            .map(|(index, sent)| {
                format!("{source}/{index} to {:?} {:.1?} ago", self.plan.channels[sent.channel], ago(&sent.at_us))
            })
            .collect();
        let last_outage = record.outages.last().map(|(from, to)| (ago(from), ago(to)));
        format!(
            "source {source} waits for the answer to {pending:?}; last disconnect (start, end): {last_outage:.1?} ago"
        )
    }

    pub(super) fn acked_count(&self) -> u64 {
        self.acked_count.load(Ordering::Relaxed)
    }

    /// Whether each channel has an acknowledged message that was sent after `since_us`.
    pub(super) fn has_acks_in_all_channels(&self, since_us: u64) -> bool {
        let mut channels = HashSet::new();
        for source in &self.sources {
            let record = source.lock();
            let recent = record.sent.iter().rev().take_while(|sent| sent.at_us > since_us);
            channels.extend(recent.filter(|sent| sent.ack().is_some()).map(|sent| sent.channel));
        }
        channels.len() == self.plan.channels.len()
    }

    /// Returns the reason of each source that has ended.
    pub(super) fn end_reasons(&self) -> Vec<String> {
        self.sources.iter().filter_map(|source| source.lock().end_reason.clone()).collect()
    }

    /// Returns the number of reconnects of all sources.
    pub fn reconnect_count(&self) -> usize {
        self.sources.iter().map(|source| source.lock().outages.len()).sum()
    }

    /// Records messages that the sink has received.
    pub fn record_webhooks(&self, webhooks: impl IntoIterator<Item = WebhookRecord>) {
        self.webhooks.lock().extend(webhooks);
    }

    /// Number of messages that the sink has received, with duplicates.
    pub fn webhook_count(&self) -> usize {
        self.webhooks.lock().len()
    }

    /// Returns a copy of all records.
    pub fn records(&self) -> (Vec<SourceRecord>, Vec<WebhookRecord>) {
        (self.sources.iter().map(|s| s.lock().clone()).collect(), self.webhooks.lock().clone())
    }

    /// Returns the number of records of any kind. It grows as long as messages or answers arrive.
    pub fn record_count(&self) -> u64 {
        let delivery_count: u64 = self.sources.iter().map(|s| s.lock().deliveries.len() as u64).sum();
        delivery_count + self.webhooks.lock().len() as u64 + *self.response_count.borrow()
    }

    /// Waits until every source that still sends has an acknowledgement for a message that it sent after `since_us`.
    ///
    /// # Errors
    /// Returns the sources that have no such acknowledgement within `timeout`.
    pub async fn wait_acks_since(&self, since_us: u64, timeout: Duration) -> Result<(), Vec<usize>> {
        let lagging = || -> Vec<usize> {
            (0..self.last_acked_us.len())
                .filter(|&s| !self.plan.conns.get(s).is_some_and(|c| c.is_stuck))
                .filter(|&s| {
                    self.last_acked_us[s].load(Ordering::Relaxed) <= since_us
                        && self.sources[s].lock().end_reason.is_none()
                })
                .collect()
        };
        self.wait_progress(timeout, || lagging().is_empty()).await.then_some(()).ok_or_else(lagging)
    }

    /// Waits until every send is answered or its source has ended. Returns false if some sends are still unanswered
    /// after `timeout`.
    pub(super) async fn wait_all_responses(&self, timeout: Duration) -> bool {
        let has_pending = |s: &Mutex<SourceRecord>| {
            let record = s.lock();
            record.end_reason.is_none() && record.sent.iter().rev().take(64).any(|m| m.responses.is_empty())
        };
        self.wait_progress(timeout, || !self.sources.iter().any(has_pending)).await
    }

    /// Checks a condition after each answer until it is true.
    pub(super) async fn wait_progress(&self, timeout: Duration, condition: impl Fn() -> bool) -> bool {
        let mut responses = self.response_count.subscribe();
        let wait = async {
            while !condition() {
                responses.borrow_and_update();
                // Also check without answers, because a source may end.
                drop(tokio::time::timeout(Duration::from_millis(100), responses.changed()).await);
            }
        };
        tokio::time::timeout(timeout, wait).await.is_ok()
    }
}
