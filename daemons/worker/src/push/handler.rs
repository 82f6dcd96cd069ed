//! Decisions of the push pool: no I/O, no clocks. Resulting actions go to an [`Output`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;
use slab::Slab;
use wk_link::item::{self, Body as _};
use wk_link::routes::BucketSet;
use wk_link::{DecodeError, Delivery, Kind, ShrinkTimer};
use wk_telemetry::{Damaged, report_broken_invariant};
use wk_types::{Bucket, ConnId, Daemon, DeviceLevel, MessageId, ProcessAddr};

use super::backlog::{Backlog, DeferredItem};
use super::command_acks::CommandAcks;
use super::frames::{FrameBatch, FrameTarget};
use super::job_id::JobId;
use super::missed::MissedMessages;
use super::retry::RetryPolicy;
use super::sessions::{Conn, Sessions};
use crate::gateways::{GatewayTracker, SessionFilter};
use crate::limits::{RETURNED_ITEMS_MAX, YIELD_AFTER_BYTES};
use crate::plugin_host::PluginHostState;
use crate::types::{Now, PeerId, SenderInfo, SettleToken};
use resend::Resends;

mod fan_out;
mod offline;
mod resend;

/// Carries out decisions.
pub trait Output {
    /// Records that a message was sent to this number of connections.
    fn trace_sent(&mut self, _message_id: MessageId, _connections: u64) {}
    /// Records that a client has acknowledged a message.
    fn trace_received(&mut self, _message_id: MessageId) {}
    /// Records the item that is being handled, so that a crash can be traced to it. Ends with [`Output::end_item`].
    fn begin_item(&mut self, settle_token: SettleToken);
    /// Records that no item is being handled.
    fn end_item(&mut self);
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, settle_token: SettleToken);
    /// Settles an item that is not begun, with a refusal. Its channel worker sends it again.
    fn return_item(&mut self, settle_token: SettleToken);
    /// Sends a frame to connections of one gateway. `job` waits until the gateway has received it.
    fn send_frame(&mut self, targets: &[FrameTarget], frame: &[u8], job: Option<JobId>);
    /// Sends a frame again that a client has not acknowledged.
    fn resend(&mut self, target: FrameTarget, frame: &[u8]) {
        self.send_frame(&[target], frame, None);
    }
    /// True when the backend wants to know which users were offline.
    fn wants_offline_notices(&self) -> bool;
    /// Tells the backend which receivers were offline. `job` waits until the backend has the notice, or until it
    /// is stored.
    fn notify_offline(&mut self, notice: &item::OfflineNotice<'_>, job: Option<JobId>, now: Now);
    /// Sends a message to the plugins of these receivers. Returns false if the link to the plugin host is full; then
    /// its plugins do not get the message.
    fn send_to_plugins(&mut self, notice: &item::OfflineNotice<'_>) -> bool;
    /// Gateways that cannot take more at the moment.
    fn full_gateways(&self) -> Vec<ProcessAddr>;
}

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Delivers handled.
    pub delivers: u64,
    /// RECVs sent.
    pub recvs: u64,
    /// Bytes of these RECVs.
    pub recv_bytes: u64,
    /// EVENTs sent.
    pub events: u64,
    /// RECVACKs received.
    pub recvacks: u64,
    /// RECVACKs that matched none of the unacknowledged messages.
    pub unmatched_acks: u64,
    /// Frames sent again.
    pub resends: u64,
    /// Frames given up without RECVACK.
    pub abandoned: u64,
    /// RECVs not sent because the connection has got the message before.
    pub duplicates: u64,
    /// RECVs not sent because the message does not fit the protocol version of the connection.
    pub unsendable: u64,
    /// Receivers without a connection.
    pub offline: u64,
    /// Messages that had no RECVACK when a user's last connection of level master ended, or when its app was suspended.
    pub missed: u64,
    /// Receivers who are connected, but have no active connection of level master.
    pub online_slave: u64,
    /// Receivers with a connection of level master.
    pub online_master: u64,
    /// Unreadable items: a bug of another daemon.
    pub malformed: u64,
    /// Messages that plugins of their receivers did not get.
    pub plugin_drops: u64,
}

impl Counts {
    /// Counts and reports an item that cannot be decoded.
    pub(super) fn record_malformed(&mut self, what: &str, err: &DecodeError) {
        self.malformed += 1;
        Damaged::LinkItem.report(what, err);
    }
}

/// A Deliver, an event or the notice of an edit that is not begun.
#[derive(Debug)]
struct QueuedItem {
    settle_token: SettleToken,
    kind: Kind,
    /// Bucket of the channel.
    bucket: Bucket,
    body: Bytes,
}

/// A Deliver in progress.
#[derive(Debug)]
struct DeliveryJob {
    settle_token: SettleToken,
    /// Items that the gateways have not received yet, plus one while the Deliver is being handled.
    pending: u32,
}

/// State of a push worker.
#[derive(Debug, Default)]
pub struct PushWorker {
    policy: RetryPolicy,
    pub(super) gateways: GatewayTracker,
    pub(super) sessions: Sessions,
    /// Delivers and events of streams that wait for sessions or for link capacity, in order. The send windows of the
    /// channel workers bound the queue.
    queue: VecDeque<QueuedItem>,
    /// Items that wait for a gateway of another node whose link is full.
    pub(super) backlog: Backlog,
    jobs: Slab<DeliveryJob>,
    /// Connections with frames that wait for a RECVACK.
    unacked_conns: Vec<ConnId>,
    next_scan_ms: u64,
    /// Frames that are due for a resend.
    resends: Resends,
    /// Time of the next search for suspended apps. Unit: monotonic ms.
    next_suspend_scan_ms: u64,
    /// Commands that users have confirmed.
    pub(super) command_acks: CommandAcks,
    /// Messages missed by users who may come back soon.
    missed: MissedMessages,
    shrink_timer: ShrinkTimer,
    yielded: bool,
    /// Users that are bound to a plugin, such as bots. The plugin gets their messages.
    plugin_uids: HashSet<Box<str>>,
    /// Whether the plugin host has reported these users.
    plugin_host: PluginHostState,
    /// Frames of the current item.
    pub(super) frames: FrameBatch,
    pub(super) counts: Counts,
}

impl PushWorker {
    /// Creates a worker without sessions. The first scan for resends is at `first_scan_ms`.
    pub fn new(policy: RetryPolicy, first_scan_ms: u64) -> Self {
        Self { policy, next_scan_ms: first_scan_ms, ..Self::default() }
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of Delivers and events that wait for sessions or for link capacity.
    pub fn waiting_count(&self) -> usize {
        self.queue.len() + self.backlog.item_count()
    }

    /// True when no Deliver waits and no RECV is in flight.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.jobs.is_empty()
    }

    /// Number of frames that wait for a RECVACK. This is an estimate, because only listed connections are counted.
    pub fn unacked_count(&self) -> usize {
        self.unacked_conns.iter().filter_map(|id| self.sessions.get(*id)).map(|conn| conn.unacked.len()).sum()
    }

    /// True when the sessions of every live gateway are known.
    pub fn knows_all_sessions(&self) -> bool {
        self.gateways.has_all_snapshots()
    }

    /// Applies a new node table.
    pub fn on_table(&mut self, table: &wk_rpc::Table) {
        for filter in self.gateways.apply_table(table) {
            self.end_stale_conns(filter);
        }
    }

    /// Drops the sessions of receivers that other workers own, or will own after this process.
    pub fn retain_owned(&mut self, is_owned: impl Fn(&str) -> bool) {
        for conn in self.sessions.remove_unowned(is_owned) {
            self.on_conn_released(conn);
        }
    }

    /// Handles the first contact with a new incarnation of a sender.
    pub fn on_new_sender(&mut self, sender: SenderInfo) {
        if sender.daemon == Daemon::Gateway {
            let filter = self.gateways.on_new_incarnation(sender.gateway_incarnation());
            self.end_stale_conns(filter);
        }
    }

    /// Ends the connections of a gateway process that has exited.
    fn end_stale_conns(&mut self, filter: SessionFilter) {
        for conn in self.sessions.remove_stale(filter) {
            self.on_conn_closed(conn);
        }
    }

    /// Handles one received item.
    pub fn on_item(&mut self, sender: SenderInfo, delivery: Delivery, output: &mut impl Output) {
        let settle_token = SettleToken::new(sender.id, delivery.position);
        match delivery.kind {
            Kind::Deliver | Kind::EventOut | Kind::EditNotice => {
                let Delivery { kind, bucket, body, .. } = delivery;
                self.queue.push_back(QueuedItem { settle_token, kind, bucket, body });
                return;
            }
            Kind::Recall => match BucketSet::from_bytes(&delivery.body) {
                Some(staying) => self.return_queued(sender.id, &staying, output),
                None => self.counts.record_malformed("recall", &DecodeError::OutOfRange("buckets")),
            },
            Kind::SnapshotBegin => {
                // The gateway reports all its sessions again right after this.
                let filter = self.gateways.begin_snapshot(sender.gateway_incarnation());
                self.sessions.remove_stale(filter);
            }
            Kind::SnapshotEnd => self.gateways.end_snapshot(sender.gateway_incarnation()),
            Kind::SessionUp => match item::Session::decode(&delivery.body) {
                Ok(session) => {
                    if session.device_level == DeviceLevel::MASTER {
                        self.missed.cancel(session.uid);
                    }
                    self.sessions.insert(Conn::new(&session, sender.gateway_incarnation()));
                }
                Err(err) => self.counts.record_malformed("new session", &err),
            },
            Kind::SessionDown => match item::ConnClosed::decode(&delivery.body) {
                Ok(closed) => {
                    if let Some(conn) = self.sessions.remove(closed.conn) {
                        self.on_conn_closed(conn);
                    }
                }
                Err(err) => self.counts.record_malformed("closed session", &err),
            },
            Kind::Subscribe | Kind::Unsubscribe => match item::Subscription::decode(&delivery.body) {
                Ok(subscription) if delivery.kind == Kind::Subscribe => {
                    self.sessions.subscribe(subscription.conn, subscription.channel_id)
                }
                Ok(subscription) => self.sessions.unsubscribe(subscription.conn, subscription.channel_id),
                Err(err) => self.counts.record_malformed("subscription", &err),
            },
            Kind::Receipts => {
                for receipt in item::Receipt::decode_all(&delivery.body) {
                    output.trace_received(self.handle_recvack(receipt));
                }
            }
            Kind::Bound => match item::UserBindings::decode(&delivery.body) {
                Ok(bindings) => self.update_plugin_uids(&bindings),
                Err(err) => self.counts.record_malformed("bindings of users", &err),
            },
            _ => self.counts.malformed += 1,
        }
        output.settle(settle_token);
    }

    /// Returns the queued items of a channel worker, in order, except those of the `staying` buckets.
    fn return_queued(&mut self, sender: PeerId, staying: &BucketSet, output: &mut impl Output) {
        let is_recalled = |item: &QueuedItem| item.settle_token.peer() == sender && !staying.contains(item.bucket);
        let mut excess = self.queue.iter().filter(|item| is_recalled(item)).count().saturating_sub(RETURNED_ITEMS_MAX);
        for item in std::mem::take(&mut self.queue) {
            if !is_recalled(&item) {
                self.queue.push_back(item);
            } else if excess > 0 {
                excess -= 1;
                self.queue.push_back(item);
            } else {
                output.return_item(item.settle_token);
            }
        }
    }

    /// Records whether a plugin host runs. If one runs when this worker starts, Delivers wait until the host has
    /// reported the users that are bound to plugins.
    pub fn set_plugin_host_running(&mut self, is_running: bool, now: Now) {
        self.plugin_host.on_table(is_running, now);
    }

    fn update_plugin_uids(&mut self, bindings: &item::UserBindings<'_>) {
        self.plugin_host = PluginHostState::Ready;
        if bindings.reset {
            self.plugin_uids.clear();
        }
        self.plugin_uids.extend(bindings.uids.iter().map(Box::from));
    }

    /// Handles a RECVACK and returns the id of its message. Clients fill in a RECVACK in different ways. So it is
    /// matched against the messages sent to this connection, which also shows whether it confirms a command.
    fn handle_recvack(&mut self, ack: item::Receipt) -> MessageId {
        self.counts.recvacks += 1;
        let key = (ack.message_id, ack.message_seq);
        let Some(conn) = self.sessions.get_mut(ack.conn) else {
            return ack.message_id;
        };
        if std::mem::take(&mut conn.suspended) {
            self.missed.cancel(&conn.uid);
        }
        if let Some(command) = conn.sent_commands.confirm(key) {
            self.command_acks.add(&conn.uid, command);
        }
        let Some(id) = conn.unacked.ack(key) else {
            self.counts.unmatched_acks += u64::from(!conn.unacked.is_empty());
            return ack.message_id;
        };
        if conn.device_level == DeviceLevel::MASTER {
            let uid = Arc::clone(&conn.uid);
            let devices = self.sessions.user_conns(&uid);
            if devices.len() > 1 {
                for index in devices {
                    if let Some(device) = self.sessions.conn_mut(index) {
                        device.unacked.clear_reportable(id);
                    }
                }
            }
        }
        id
    }

    /// Handles Delivers while sessions are known and the gateways of this node have capacity, [`YIELD_AFTER_BYTES`] at
    /// a time. Clients of other nodes whose links are full get them later.
    pub fn process_queue(&mut self, now: Now, output: &mut impl Output) {
        self.yielded = false;
        if self.waiting_count() == 0 || !self.gateways.has_all_snapshots() || self.plugin_host.is_waiting(now) {
            return;
        }
        let bytes_before = self.counts.recv_bytes;
        loop {
            let full_gateways = output.full_gateways();
            // If the link to one gateway of this node is full, all clients wait. Inside a node, a full link is not
            // normal, so nothing is buffered for it.
            if full_gateways.iter().any(|gateway| gateway.is_local()) {
                return;
            }
            if self.counts.recv_bytes - bytes_before >= YIELD_AFTER_BYTES {
                self.yielded = true;
                return;
            }
            // Alternate between deferred items and new ones, so that neither holds up the other.
            let deferred = self.backlog.pop_ready(&full_gateways);
            if let Some(item) = &deferred {
                self.send_deferred(item, now, output);
            }
            self.backlog.set_blocked(full_gateways);
            let next = if self.backlog.is_full() { None } else { self.queue.pop_front() };
            let Some(QueuedItem { settle_token, kind, body, .. }) = next else {
                if deferred.is_some() {
                    continue;
                }
                return;
            };
            output.begin_item(settle_token);
            match kind {
                Kind::EventOut => self.handle_event(settle_token, &body, output),
                Kind::EditNotice => self.handle_edit(settle_token, &body, output),
                _ => self.fan_out(settle_token, &body, now, output),
            }
            output.end_item();
        }
    }

    /// True when the last [`PushWorker::process_queue`] stopped before its work was done.
    pub fn has_yielded(&self) -> bool {
        self.yielded
    }

    /// Sends a deferred item whose gateway has capacity again.
    fn send_deferred(&mut self, deferred_item: &DeferredItem, now: Now, output: &mut impl Output) {
        let Some(settle_token) = self.jobs.get(deferred_item.job.0).map(|job| job.settle_token) else {
            return report_broken_invariant("a deferred item has a job");
        };
        output.begin_item(settle_token);
        match deferred_item.kind {
            Kind::EventOut => self.send_deferred_event(deferred_item, output),
            _ => self.fan_out_deferred(deferred_item, now, output),
        }
        self.decrement_pending(deferred_item.job, output);
        output.end_item();
    }

    /// Queues the current item for the gateways that are blocked.
    fn defer_item(&mut self, job: JobId, kind: Kind, body: &[u8]) {
        let queued = self.backlog.enqueue(job, kind, body);
        self.add_pending(job, queued);
    }

    /// Settles an event at once, or, if some gateways were blocked, when it has been sent to all of them.
    pub(super) fn settle_event(&mut self, settle_token: SettleToken, body: &[u8], output: &mut impl Output) {
        if self.backlog.has_deferred() {
            let job = JobId(self.jobs.insert(DeliveryJob { settle_token, pending: 0 }));
            self.defer_item(job, Kind::EventOut, body);
        } else {
            output.settle(settle_token);
        }
    }

    fn add_pending(&mut self, job: JobId, count: u32) {
        match self.jobs.get_mut(job.0) {
            Some(job) => job.pending += count,
            None => report_broken_invariant("a job exists while its items are sent"),
        }
    }

    /// Handles tokens of items that gateways have received.
    pub fn on_settled(&mut self, tokens: &[u64], output: &mut impl Output) {
        for token in tokens {
            if let Some(job) = JobId::from_token(*token) {
                self.decrement_pending(job, output);
            }
        }
    }

    fn decrement_pending(&mut self, JobId(index): JobId, output: &mut impl Output) {
        let Some(job) = self.jobs.get_mut(index) else {
            return report_broken_invariant("a job exists until all its items are settled");
        };
        job.pending = job.pending.saturating_sub(1);
        if job.pending == 0 {
            output.settle(job.settle_token);
            self.jobs.remove(index);
        }
    }

    /// Runs with each tick: reports missed messages, finds frames that are due for a resend, and frees memory.
    pub fn tick(&mut self, now: Now, jitter_ms: u64, output: &mut impl Output) {
        self.detect_suspended(now);
        self.report_missed(now, output);
        if now.mono_ms >= self.next_scan_ms && self.resends.is_empty() {
            self.next_scan_ms = now.mono_ms.saturating_add(self.policy.scan_interval_ms).saturating_add(jitter_ms);
            self.find_resends(now);
        }
        if self.shrink_timer.poll(now.mono_ms) {
            self.shrink();
        }
    }

    /// Frees the memory that a burst has left.
    fn shrink(&mut self) {
        self.sessions.shrink();
        self.queue.shrink_to(2 * self.queue.len());
        self.jobs.shrink_to_fit();
        self.resends.shrink();
        self.missed.shrink();
    }
}

#[cfg(test)]
mod tests;
