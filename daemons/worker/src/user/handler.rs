//! Decisions of the user pool: no I/O, no clocks. Resulting actions go to an [`Output`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use smallvec::SmallVec;
use wk_link::item::{self, Body as _};
use wk_link::routes::BucketSet;
use wk_link::{Attempt, Delivery, Kind, SendRefusal, ShrinkTimer};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::LogoutCause;
use wk_telemetry::{Damaged, OkOrReport as _, report_broken_invariant};
use wk_types::{Bucket, ConnId, Daemon, DeviceFlag, Incarnation, MessageId, Reason};

use super::cache::{Presence, RowCache, RowKind, Session, parse_session};
use super::login::Rules;
use super::logouts::LogoutLog;
use super::lookup::QueryContext;
use super::parking::ParkedKick;
use super::rate_limit::RateLimiter;
use super::recovery::Recovery;
use super::refused_logins::RefusedLogins;
use crate::gateways::{GatewayTracker, SessionFilter};
use crate::lookups::{DedupState, Lookups};
use crate::types::{Now, SenderInfo, SettleToken};

/// Carries out decisions.
pub trait Output {
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, settle_token: SettleToken);
    /// Sends a CONNACK to the gateway of the connection. `settle_token` is settled when the gateway has received it.
    fn send_connack(&mut self, connack: &item::Connack<'_>, settle_token: SettleToken);
    /// Notifies the backend that a connection was opened or closed. `settle_token` is settled only when the backend has
    /// this notice, or when it is stored. Everything else that `settle_token` waits for must be finished too.
    fn report_presence(&mut self, change: PresenceChange<'_>, settle_token: Option<SettleToken>, now: Now);
    /// Tracks a connection that a gateway reports. The connection may be new here. Its end will be reported to the
    /// backend, too.
    fn track_conn(&mut self, session: &Session);
    /// Forgets a connection that another worker owns now.
    fn forget_conn(&mut self, conn: ConnId);
    /// Sends a kick to the gateway of the connection.
    fn send_kick(&mut self, kick: &item::Kick<'_>);
    /// Sends a SENDACK to the gateway of the connection. `settle_token` is settled when the gateway has received it.
    fn send_sendack(&mut self, conn: ConnId, ack: &item::Sendack, settle_token: SettleToken);
    /// Sends a message to the owner of the channel, with the device if a plugin wants to know it. `settle_token` is
    /// settled when the owner has settled the message.
    fn forward_to_channel(
        &mut self,
        bucket: Bucket,
        send: &item::ChannelSend<'_>,
        device: Option<item::Device<'_>>,
        settle_token: SettleToken,
        attempt: Attempt,
    );
    /// Asks the owner of the channel to refuse a message, unless it is stored.
    fn forward_refusal(
        &mut self,
        bucket: Bucket,
        refused: &item::RefusedSend<'_>,
        settle_token: SettleToken,
        attempt: Attempt,
    );
    /// Settles a SEND with a refusal.
    fn refuse(&mut self, conn: ConnId, message_id: MessageId, refusal: SendRefusal, settle_token: SettleToken);
    /// Records that this worker has refused a message.
    fn trace_refused(&mut self, _message_id: MessageId, _reason: Reason) {}
    /// Sends queries to the cluster in one request. The responses come back with `request_id`.
    fn send_lookup(&mut self, request_id: usize, queries: Vec<pb::Query>);
}

/// A connection of a user was opened or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PresenceChange<'a> {
    pub conn: ConnId,
    pub uid: &'a Arc<str>,
    /// Device class.
    pub device_flag: DeviceFlag,
    /// True if the connection was opened, false if it was closed.
    pub online: bool,
    /// Number of the user's connections with this device class, and of all connections, after the change.
    pub conn_counts: (u32, u32),
}

/// Counters for metrics.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// CONNECTs answered with success.
    pub logins: u64,
    /// CONNECTs refused.
    pub refused_logins: u64,
    /// Connections kicked.
    pub kicks: u64,
    /// SENDs passed on to channel workers.
    pub sends: u64,
    /// Payload bytes of these SENDs.
    pub send_bytes: u64,
    /// SENDs refused by this pool.
    pub refused_sends: u64,
    /// Refused SENDs that exceeded the rate limit.
    pub rate_limited: u64,
    /// Unreadable items: a bug of another daemon.
    pub malformed: u64,
}

impl Counts {
    /// Counts and reports an item that cannot be decoded.
    fn record_malformed(&mut self, what: &str, err: &wk_link::codec::DecodeError) {
        self.malformed += 1;
        Damaged::LinkItem.report(what, err);
    }
}

/// Item to handle, now or later.
#[derive(Debug)]
pub(super) struct WorkItem {
    pub(super) settle_token: SettleToken,
    pub(super) sender: SenderInfo,
    pub(super) kind: Kind,
    pub(super) body: Bytes,
    pub(super) dedup: DedupState,
    pub(super) attempt: Attempt,
}

/// Decoded item of one uid.
pub(super) enum DecodedItem<'a> {
    Connect(item::Connect<'a>),
    Send(item::Send<'a>),
    Closed(item::ConnClosed<'a>),
}

impl<'a> DecodedItem<'a> {
    pub(super) fn decode(kind: Kind, body: &'a [u8]) -> Option<Self> {
        match kind {
            Kind::Connect => item::Connect::decode(body).map(Self::Connect),
            Kind::Send => item::Send::decode(body).map(Self::Send),
            _ => item::ConnClosed::decode(body).map(Self::Closed),
        }
        .ok_or_report(Damaged::LinkItem, "item of a connection")
    }

    fn uid(&self) -> &'a str {
        match self {
            Self::Connect(c) => c.uid,
            Self::Send(send) => send.uid,
            Self::Closed(c) => c.uid,
        }
    }
}

/// Items of one uid that wait for rows, in order.
#[derive(Debug, Default)]
pub(super) struct UserQueue {
    pub(super) items: VecDeque<WorkItem>,
    pub(super) pending_rows: SmallVec<RowKind, 2>,
}

/// Result of trying one item.
pub(super) enum HandleOutcome {
    Done,
    NeedsRow(RowKind),
    Wait,
}

/// State of a user worker.
#[derive(Debug, Default)]
pub struct UserWorker {
    pub(super) rules: Rules,
    pub(super) gateways: GatewayTracker,
    pub(super) presence: Presence,
    pub(super) recovery: Recovery,
    pub(super) row_cache: RowCache,
    pub(super) queues: HashMap<Box<str>, UserQueue>,
    /// Items that wait until sessions are reported: a CONNECT waits for the sessions of all gateways, a SEND for those
    /// of its own gateway.
    pub(super) parked: VecDeque<WorkItem>,
    pub(super) parked_kicks: Vec<ParkedKick>,
    pub(super) lookups: Lookups<QueryContext>,
    pub(super) plaintext: Vec<u8>,
    pub(super) shrink_timer: ShrinkTimer,
    pub(super) rate_limiter: RateLimiter,
    pub(super) refused_logins: RefusedLogins,
    pub(super) logouts: LogoutLog,
    /// Plugin host whose plugins want to see messages, and the devices of their senders.
    pub(super) send_hook_host: Option<Incarnation>,
    /// Buckets of shards without a quorum.
    pub(super) stopped: BucketSet,
    /// State of the clocks at the last lookup.
    pub(super) clock: wk_rpc::ClusterClock,
    /// Time of that lookup. Unit: ms since 1970.
    pub(super) clock_read_at_ms: i64,
    pub(super) counts: Counts,
}

impl UserWorker {
    /// A worker without sessions yet.
    pub fn new(rules: Rules) -> Self {
        Self { rate_limiter: RateLimiter::new(rules.messages_per_second), rules, ..Self::default() }
    }

    pub fn set_clock(&mut self, clock: wk_rpc::ClusterClock, now: Now) {
        (self.clock, self.clock_read_at_ms) = (clock, now.unix_ms);
    }

    pub fn presence(&self) -> &Presence {
        &self.presence
    }

    /// True when the sessions of every live gateway are known.
    pub fn knows_all_sessions(&self) -> bool {
        self.gateways.has_all_snapshots()
    }

    /// Refused logins, for operators.
    pub fn refused_logins(&self) -> &RefusedLogins {
        &self.refused_logins
    }

    /// Sessions that the server has ended, for operators.
    pub fn logouts(&self) -> &LogoutLog {
        &self.logouts
    }

    /// Number of waiting items, for metrics.
    pub fn waiting_count(&self) -> usize {
        self.parked.len() + self.queues.values().map(|queue| queue.items.len()).sum::<usize>()
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of cached rows, for metrics.
    pub fn cached_row_count(&self) -> usize {
        self.row_cache.len()
    }

    /// Applies a new node table. `owners_changed`: owners in this pool have changed, so cached rows may belong to
    /// another worker.
    pub fn on_table(&mut self, table: &wk_rpc::Table, owners_changed: bool, now: Now, output: &mut impl Output) {
        for filter in self.gateways.apply_table(table) {
            self.end_stale_sessions(filter, now, output);
        }
        self.stopped = BucketSet::from_fn(|bucket| table.is_stopped(bucket));
        if owners_changed {
            self.row_cache.clear();
        }
        self.unpark(now, output);
    }

    /// Handles the first contact with a new incarnation of a sender.
    pub fn on_new_sender(&mut self, sender: SenderInfo, now: Now, output: &mut impl Output) {
        if sender.daemon == Daemon::Gateway {
            let filter = self.gateways.on_new_incarnation(sender.gateway_incarnation());
            self.end_stale_sessions(filter, now, output);
        }
    }

    /// Ends the connections of a gateway process that has ended.
    fn end_stale_sessions(&mut self, filter: SessionFilter, now: Now, output: &mut impl Output) {
        for session in self.presence.remove_stale(filter) {
            if !session.kicked {
                self.logouts.record(&session, LogoutCause::Gateway, now.unix_ms);
            }
            self.report_presence(&session, false, None, now, output);
        }
    }

    /// Reports that a connection was opened or closed. [`Presence`] must be updated before this call.
    pub(super) fn report_presence(
        &self,
        session: &Session,
        online: bool,
        settle_token: Option<SettleToken>,
        now: Now,
        output: &mut impl Output,
    ) {
        let uid = &session.uid;
        let device_flag = session.device_flag;
        let conn_counts = self.presence.conn_counts(uid, device_flag);
        output.report_presence(
            PresenceChange { conn: session.conn, uid, device_flag, online, conn_counts },
            settle_token,
            now,
        );
    }

    /// Handles one received item.
    pub fn on_item(&mut self, sender: SenderInfo, delivery: Delivery, now: Now, output: &mut impl Output) {
        let settle_token = SettleToken::new(sender.id, delivery.position);
        match delivery.kind {
            Kind::SnapshotBegin => {
                // The gateway reports all its sessions again right after this.
                let filter = self.gateways.begin_snapshot(sender.gateway_incarnation());
                self.presence.remove_stale(filter);
            }
            Kind::SessionUp => {
                match item::Session::decode(&delivery.body)
                    .map(|reported| parse_session(&reported, sender.gateway_incarnation()))
                {
                    Ok(session) => {
                        output.track_conn(&session);
                        self.presence.insert(session);
                    }
                    Err(err) => self.counts.record_malformed("new session", &err),
                }
                output.settle(settle_token);
            }
            Kind::SnapshotEnd => {
                self.gateways.end_snapshot(sender.gateway_incarnation());
                self.unpark(now, output);
            }
            Kind::SendHook => {
                match item::SendHook::decode(&delivery.body) {
                    Ok(hook) if hook.enabled => self.send_hook_host = Some(sender.incarnation),
                    // A new host has no plugins at first. Meanwhile messages may wait for them at the channel workers.
                    Ok(_) => self.send_hook_host = self.send_hook_host.filter(|host| *host != sender.incarnation),
                    Err(err) => self.counts.record_malformed("state of the hook", &err),
                }
                output.settle(settle_token);
            }
            Kind::Connect | Kind::Send | Kind::Closed => {
                self.handle_or_enqueue(
                    WorkItem {
                        settle_token,
                        sender,
                        kind: delivery.kind,
                        body: delivery.body,
                        dedup: DedupState::NotNeeded,
                        attempt: delivery.attempt,
                    },
                    now,
                    output,
                );
            }
            _ => {
                self.counts.malformed += 1;
                output.settle(settle_token);
            }
        }
    }

    /// Handles an item, or queues it if others of its uid are waiting.
    pub(super) fn handle_or_enqueue(&mut self, mut work_item: WorkItem, now: Now, output: &mut impl Output) {
        let body = work_item.body.clone();
        let Some(decoded_item) = DecodedItem::decode(work_item.kind, &body) else {
            self.counts.malformed += 1;
            output.settle(work_item.settle_token);
            return;
        };
        let uid = decoded_item.uid();
        if let DecodedItem::Closed(closed) = &decoded_item
            && self.cancel_parked_connect(closed.conn, work_item.settle_token, output)
        {
            return;
        }
        // Query once: an item that was parked has its response already.
        if let DecodedItem::Send(send) = &decoded_item
            && work_item.send_attempt(send).is_replay()
            && work_item.dedup == DedupState::NotNeeded
        {
            work_item.dedup = DedupState::Pending;
            self.query_duplicate(send, work_item.settle_token);
        }
        if let Some(user_queue) = self.queues.get_mut(uid) {
            user_queue.items.push_back(work_item);
            return;
        }
        // The usual case: nothing is missing, and nothing is allocated.
        let pending_rows = match self.try_handle(&work_item, &decoded_item, now, output) {
            HandleOutcome::Done => return,
            HandleOutcome::Wait => SmallVec::new(),
            HandleOutcome::NeedsRow(kind) => {
                self.query_row(uid, kind);
                SmallVec::from([kind])
            }
        };
        self.queues.insert(uid.into(), UserQueue { items: VecDeque::from([work_item]), pending_rows });
    }

    /// Handles the queued items of a uid in order, until one has to wait.
    pub(super) fn run_queue(&mut self, uid: &str, mut user_queue: UserQueue, now: Now, output: &mut impl Output) {
        while let Some(work) = user_queue.items.pop_front() {
            let Some(decoded_item) = DecodedItem::decode(work.kind, &work.body) else {
                report_broken_invariant("a queued item can be decoded");
                continue;
            };
            match self.try_handle(&work, &decoded_item, now, output) {
                HandleOutcome::Done => continue,
                HandleOutcome::NeedsRow(kind) => {
                    if !user_queue.pending_rows.contains(&kind) {
                        user_queue.pending_rows.push(kind);
                        self.query_row(uid, kind);
                    }
                }
                HandleOutcome::Wait => {}
            }
            user_queue.items.push_front(work);
            break;
        }
        if !user_queue.items.is_empty() || !user_queue.pending_rows.is_empty() {
            self.queues.insert(uid.into(), user_queue);
        }
    }

    /// Handles one item, unless it has to wait.
    pub(super) fn try_handle(
        &mut self,
        work_item: &WorkItem,
        decoded_item: &DecodedItem<'_>,
        now: Now,
        output: &mut impl Output,
    ) -> HandleOutcome {
        match decoded_item {
            DecodedItem::Connect(c) => self.handle_connect(work_item, c, now, output),
            DecodedItem::Send(send) => self.handle_send(work_item, send, now, output),
            DecodedItem::Closed(c) => {
                let mut removed = self.presence.remove(c.conn);
                let was_maybe_reported = work_item.attempt.is_replay() || self.recovery.is_inherited(c.uid, now);
                if removed.is_none() && self.recovery.should_report_close(c.conn, was_maybe_reported) {
                    removed = Some(Session::from_closed(c, work_item.sender.gateway_incarnation()));
                }
                if let Some(session) = removed {
                    self.report_presence(&session, false, Some(work_item.settle_token), now, output);
                }
                output.settle(work_item.settle_token);
                HandleOutcome::Done
            }
        }
    }

    /// Drops cached rows of a uid after a change.
    pub fn invalidate(&mut self, uid: &str, flags: &[DeviceFlag]) {
        self.row_cache.invalidate(uid, flags.iter().copied());
    }

    /// Drops all cached rows, because rows of any user may have changed.
    pub fn invalidate_all(&mut self) {
        self.row_cache.clear();
    }
}

#[cfg(test)]
mod tests;
