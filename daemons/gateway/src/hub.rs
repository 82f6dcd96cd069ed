//! A hub keeps the sessions and unanswered SENDs of one reactor. It turns events from connections into items (messages
//! on a link) for workers, and items from workers into commands for the reactor. It has no thread of its own: the
//! reactor calls it. It uses no sockets and never blocks. [`crate::hubs`] manages all hubs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use wk_link::item::{self, Body, Encoder, Receipt};
use wk_link::sender::PoisonedItem;
use wk_link::{Attempt, Kind, RetainUntil, ShrinkTimer};
use wk_os::clock::millis;
use wk_telemetry::Damaged;
use wk_telemetry::trace::{self, Step};
use wk_types::limits::{SEND_DEADLINE, SEND_OUTCOME_DEADLINE};
use wk_types::{Bucket, ConnId, Pool, ProcessAddr, Reason};
use wk_wire::crypto::SessionKeys;
use wk_wire::encode::RecvSealer;

use crate::config::Settings;
use crate::inflight::InFlightSends;
use crate::limits::CLOSED_LOOP_GAP_MS_MAX;
use crate::login_admission::LoginAdmission;
use crate::messages::{CloseReason, ConnLocation, Event, SendEvent, SharedState, WorkerMessage};
use crate::metrics::{GaugeShare, Metrics};
use crate::reactor::{Command, MailboxMessage};
use crate::session::{LoginState, Session, SessionMap};
use crate::tokens::{PushToken, SendToken, SubId};
use crate::uplink::Uplink;

mod client_output;
mod handover;
mod logins;
mod subscriptions;

pub use handover::HubHandover;

/// Dependencies of every hub.
#[derive(Debug, Clone)]
pub struct HubDeps {
    pub settings: Arc<Settings>,
    /// State shared with the reactors.
    pub shared: Arc<SharedState>,
    pub metrics: Metrics,
}

/// Item that tells a worker about a session.
pub type SessionItem = (Kind, Bucket, Bytes);

/// The hub of a reactor.
pub struct Hub {
    settings: Arc<Settings>,
    shared: Arc<SharedState>,
    metrics: Metrics,
    uplink: Option<Arc<dyn Uplink>>,
    sessions: SessionMap,
    logins: LoginAdmission,
    in_flight: InFlightSends,
    /// Commands for the reactor.
    commands: Vec<Command>,
    encoder: Encoder,
    /// Allocates the frames for clients. It is separate from `encoder`, because frames are freed soon, and items are
    /// kept until workers acknowledge them.
    frame_encoder: Encoder,
    scratch: Vec<u8>,
    sealer: RecvSealer,
    /// Receivers of the current frame that have keys.
    sealed_receivers: Vec<(ConnLocation, SessionKeys)>,
    /// RECVACKs collected since the last [`Hub::finish_round`], each with the push worker to send it to and the bucket
    /// of the uid.
    pending_recvacks: Vec<(Option<ProcessAddr>, Bucket, Receipt)>,
    /// Responses to SUBs. They wait until the push worker has received the subscription.
    pending_subacks: HashMap<SubId, (ConnLocation, Bytes)>,
    /// Items were given to the links, so the links must be flushed.
    needs_flush: bool,
    /// A SEND of this round must not wait for a batch, see [`CLOSED_LOOP_GAP_MS_MAX`].
    has_urgent_send: bool,
    shrink_timer: ShrinkTimer,
    /// Start of this round. Unit: monotonic ms.
    now_ms: u64,
    in_flight_gauge: GaugeShare,
    queued_logins_gauge: GaugeShare,
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub")
            .field("sessions", &self.sessions.len())
            .field("in_flight", &self.in_flight.pending_count())
            .finish_non_exhaustive()
    }
}

impl Hub {
    /// Creates one of `hub_count` hubs, without links. They must be attached before the first event.
    pub fn new(deps: HubDeps, hub_count: usize) -> Self {
        let HubDeps { settings, shared, metrics } = deps;
        Self {
            in_flight_gauge: GaugeShare::new(&metrics.in_flight),
            queued_logins_gauge: GaugeShare::new(&metrics.logins_queued),
            settings,
            shared,
            metrics,
            uplink: None,
            sessions: SessionMap::default(),
            logins: LoginAdmission::new(hub_count),
            in_flight: InFlightSends::default(),
            commands: Vec::new(),
            encoder: Encoder::default(),
            frame_encoder: Encoder::default(),
            scratch: Vec::new(),
            sealer: RecvSealer::default(),
            sealed_receivers: Vec::new(),
            pending_recvacks: Vec::new(),
            pending_subacks: HashMap::new(),
            needs_flush: false,
            has_urgent_send: false,
            shrink_timer: ShrinkTimer::default(),
            now_ms: 0,
        }
    }

    /// Attaches the links to the workers.
    pub fn attach_uplink(&mut self, uplink: Arc<dyn Uplink>) {
        self.uplink = Some(uplink);
    }

    pub fn begin_round(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Handles an event of the reactor.
    pub fn on_event(&mut self, event: Event) {
        match event {
            Event::Login(login) => self.on_login(*login),
            Event::Send(send) => self.on_send(send),
            Event::Sub(sub) => self.on_sub(*sub),
            Event::Recvack(bucket, receipt) => {
                let owner = self.uplink.as_ref().and_then(|uplink| uplink.push_owner(bucket));
                self.pending_recvacks.push((owner, bucket, receipt));
            }
            Event::Closed(location, _) => self.on_closed(location.conn),
            Event::Frozen => self.close_queued_logins(),
            // These concern the reactor, not its connections.
            Event::AcceptStopped(_) | Event::Drained(_) | Event::Failed(..) => {}
        }
    }

    /// Handles an entry of the mailbox. A message from a worker is turned into commands. A command is passed to the
    /// reactor unchanged.
    pub fn on_mailbox_message(&mut self, message: MailboxMessage) {
        match message {
            MailboxMessage::Worker(message) => self.on_worker_message(message),
            MailboxMessage::Command(command) => self.commands.push(command),
        }
    }

    fn on_worker_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Item(from, kind, body) => self.on_item(from, kind, &body),
            WorkerMessage::Frame(frame, conns) => self.on_frame(&frame, &conns),
            WorkerMessage::UnroutedSendack(body) => match item::Sendack::decode(&body) {
                Ok(ack) if self.in_flight.contains(ack.message_id) => self.on_sendack(&ack),
                Ok(_) => {}
                Err(err) => Damaged::LinkItem.report("SENDACK", err),
            },
            WorkerMessage::SendRefused(ack) if self.in_flight.contains(ack.message_id) => self.on_sendack(&ack),
            WorkerMessage::SendRefused(_) => {}
            WorkerMessage::ItemReceived(token) => self.on_item_received(token),
            WorkerMessage::SendSettled(id) => self.in_flight.mark_settled(id),
        }
    }

    /// Handles an item of the worker at `from`.
    pub fn on_item(&mut self, from: ProcessAddr, kind: Kind, body: &Bytes) {
        let result = match kind {
            Kind::Connack => item::Connack::decode(body).map(|decoded| self.on_connack(from, &decoded)),
            Kind::Kick => item::Kick::decode(body).map(|decoded| self.on_kick(from, &decoded)),
            Kind::Sendack => item::Sendack::decode(body).map(|decoded| self.on_sendack(&decoded)),
            other => {
                self.metrics.item_errors.inc();
                return tracing::error!(kind = ?other, "item is not for a gateway");
            }
        };
        if let Err(err) = result {
            self.metrics.item_errors.inc();
            Damaged::LinkItem.increment();
            tracing::error!(?kind, %err, "item of a worker cannot be read");
        }
    }

    /// Handles the confirmation that a push worker has received a session or a SUB, which can now be answered.
    pub fn on_item_received(&mut self, token: PushToken) {
        match token {
            PushToken::Session(conn) => {
                self.open_session(conn);
            }
            PushToken::Sub(sub) => self.complete_sub(sub),
        }
    }

    /// Refuses an item that is in quarantine because two workers crashed on it. Does nothing if the item belongs to
    /// another hub.
    pub fn on_poison(&mut self, item: &PoisonedItem) {
        match item.kind {
            Kind::Send => self.fail_send(SendToken::from_raw(item.token).0),
            Kind::Connect => {
                if let Ok(connect) = item::Connect::decode(&item.body) {
                    self.close(connect.conn, CloseReason::Refused);
                }
            }
            Kind::SessionUp | Kind::Subscribe | Kind::Unsubscribe => {
                match PushToken::from_raw(item.token, self.shared.last_sub_id()) {
                    Some(PushToken::Session(conn)) => self.close(conn, CloseReason::Refused),
                    Some(PushToken::Sub(sub)) => self.abandon_sub(sub),
                    None => {}
                }
            }
            _ => {}
        }
    }

    /// Encodes the sessions in these buckets as items for the workers of `pool`. The first list has the sessions with
    /// unanswered SENDs, the second list has all others.
    #[must_use]
    pub fn session_items(&mut self, pool: Pool, includes: &dyn Fn(Bucket) -> bool) -> [Vec<SessionItem>; 2] {
        let with_pending_sends: HashSet<ConnId> = self.in_flight.conns().collect();
        let mut lists = [Vec::new(), Vec::new()];
        for session in self.sessions.values().filter(|session| session.is_authenticated() && includes(session.bucket)) {
            let [urgent, others] = &mut lists;
            let items = if with_pending_sends.contains(&session.location.conn) { urgent } else { others };
            items.push((Kind::SessionUp, session.bucket, self.encoder.encode(&session.to_item())));
            if pool == Pool::Push
                && let Some(channels) = &session.subscribed_channels
            {
                for channel_id in channels.iter() {
                    let body = self.encoder.encode(&item::Subscription { conn: session.location.conn, channel_id });
                    items.push((Kind::Subscribe, session.bucket, body));
                }
            }
        }
        lists
    }

    /// Gives up SENDs that no worker has answered in time. Reason 15 means that a message is not stored. So if it may
    /// be stored, the connection is closed instead, and the client repeats the SEND with the same `client_msg_no`.
    pub fn expire(&mut self, now_ms: u64) {
        self.write_held_sendacks(now_ms);
        while let Some((id, overdue)) = self.in_flight.expire(now_ms.saturating_sub(outcome_wait_ms())) {
            self.metrics.sends_expired.inc();
            if overdue.flags.no_persist() {
                trace::record_response(Step::Responded, id, Reason::SYSTEM_ERROR);
                self.write_sendack(overdue, id, 0, Reason::SYSTEM_ERROR);
            } else {
                self.close(overdue.location.conn, CloseReason::SendTimeout);
            }
            self.write_held_sendacks(now_ms);
        }
    }

    /// Next time when the hub needs a round, even without an event. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.next_expiry_ms().into_iter().chain(self.logins.next_due_ms()).min()
    }

    /// Next time when [`Hub::expire`] has something to do.
    fn next_expiry_ms(&self) -> Option<u64> {
        let expiry_ms = self.in_flight.next_due_ms()? + outcome_wait_ms();
        Some(self.in_flight.next_release_ms().map_or(expiry_ms, |release_ms| release_ms.min(expiry_ms)))
    }

    /// Ends a round of the hub. Moves the commands for the reactor into `commands`, which must be empty. Returns true
    /// if the links must be flushed.
    pub fn finish_round(&mut self, commands: &mut Vec<Command>) -> bool {
        debug_assert!(commands.is_empty(), "the previous commands must be drained");
        if std::mem::take(&mut self.has_urgent_send)
            && let Some(uplink) = &self.uplink
        {
            uplink.expedite_sends();
        }
        self.flush_recvacks();
        self.admit_logins();
        self.report_queued_logins();
        if !self.commands.is_empty() {
            std::mem::swap(commands, &mut self.commands);
        }
        self.in_flight_gauge.set(self.in_flight.pending_count());
        if self.shrink_timer.poll(self.now_ms) {
            self.commands.shrink_to_fit();
            self.pending_recvacks.shrink_to_fit();
            self.scratch = Vec::new();
        }
        std::mem::take(&mut self.needs_flush)
    }

    /// Number of unanswered SENDs.
    pub fn pending_sends(&self) -> u64 {
        self.in_flight.pending_count()
    }

    /// Number of unanswered SENDs and CONNECTs.
    pub fn pending_requests(&self) -> u64 {
        let is_logging_in = |session: &&Session| !matches!(session.state, LoginState::Open | LoginState::Refused);
        self.in_flight.pending_count() + self.sessions.values().filter(is_logging_in).count() as u64
    }

    /// Number of sessions, including those whose login is not complete.
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Session of an authenticated connection.
    pub fn session(&self, conn: ConnId) -> Option<&Session> {
        self.sessions.get(&conn).filter(|session| session.is_authenticated())
    }

    fn on_send(&mut self, send: SendEvent) {
        trace::record(Step::Accepted, send.message_id);
        let last_sendack_ms =
            self.sessions.get(&send.pending.location.conn).and_then(|session| session.last_sendack_ms);
        self.has_urgent_send |= last_sendack_ms.is_some_and(|at_ms| send.accepted_ms <= at_ms + CLOSED_LOOP_GAP_MS_MAX);
        // SDKs repeat their unanswered SENDs right after the CONNACK, without waiting for a response.
        let attempt = if last_sendack_ms.is_none() { Attempt::PossibleRetry } else { Attempt::First };
        let body = send.pending.body.clone();
        let token = SendToken(send.message_id).to_raw();
        let ticket = self
            .uplink
            .as_ref()
            .and_then(|uplink| uplink.send_to_user_worker(send.bucket, Kind::Send, body, attempt, token));
        self.needs_flush = true;
        self.in_flight.insert(send.message_id, send.pending, ticket, send.accepted_ms);
    }

    fn on_closed(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.remove(&conn) else { return };
        // Send pending RECVACKs first. Otherwise the push worker would treat the acknowledged messages as not
        // delivered.
        self.flush_recvacks();
        if session.is_authenticated() {
            self.metrics.sessions.dec();
            let body =
                self.encoder.encode(&item::ConnClosed { conn, uid: &session.uid, device_flag: session.device_flag });
            self.send_to_push_worker(session.bucket, Kind::SessionDown, body, None);
        }
        // In these states the user worker has nothing to remove.
        match session.state {
            LoginState::Queued { .. } => return self.logins.cancel(conn, session.bucket),
            LoginState::Refused => return,
            LoginState::Authenticating { .. } | LoginState::Registering { .. } | LoginState::Open => {}
        }
        let body = self.encoder.encode(&item::ConnClosed { conn, uid: &session.uid, device_flag: session.device_flag });
        self.send_to_user_worker(session.bucket, Kind::Closed, body);
    }

    /// Sends the collected RECVACKs, with one item for each push worker. A bucket without a known owner gets an item
    /// of its own, which waits in the link.
    fn flush_recvacks(&mut self) {
        let mut receipts = std::mem::take(&mut self.pending_recvacks);
        receipts.sort_unstable_by_key(recvack_destination);
        for group in receipts.chunk_by(|a, b| recvack_destination(a) == recvack_destination(b)) {
            let Some((_, bucket, _)) = group.first() else { continue };
            self.scratch.clear();
            for (.., receipt) in group {
                self.scratch.extend_from_slice(receipt.to_bytes().as_flattened());
            }
            let body = self.encoder.copy(&self.scratch);
            self.send_to_push_worker(*bucket, Kind::Receipts, body, None);
        }
        receipts.clear();
        self.pending_recvacks = receipts;
    }

    fn send_to_user_worker(&mut self, bucket: Bucket, kind: Kind, body: Bytes) {
        self.needs_flush = true;
        if let Some(uplink) = &self.uplink {
            uplink.send_to_user_worker(bucket, kind, body, Attempt::First, 0);
        }
    }

    fn send_to_push_worker(&mut self, bucket: Bucket, kind: Kind, body: Bytes, token: Option<PushToken>) {
        self.needs_flush = true;
        if let Some(uplink) = &self.uplink {
            // If the item has a token, the response to the client waits until the worker confirms that it has received
            // the item.
            let (retain_until, raw) = match token {
                Some(token) => (RetainUntil::Confirmed, token.to_raw()),
                None => (RetainUntil::Received, 0),
            };
            uplink.send_to_push_worker(bucket, kind, body, retain_until, raw);
        }
    }
}

/// The push worker of a RECVACK, or the index of its bucket while that has no known owner.
fn recvack_destination((owner, bucket, _): &(Option<ProcessAddr>, Bucket, Receipt)) -> Result<ProcessAddr, u16> {
    owner.ok_or(bucket.index())
}

/// Time for which a SEND may stay unanswered after its deadline.
fn outcome_wait_ms() -> u64 {
    millis(SEND_OUTCOME_DEADLINE.saturating_sub(SEND_DEADLINE))
}

#[cfg(test)]
mod tests;
