//! A hub keeps the sessions and unanswered SENDs of one reactor. It turns events from connections into items (messages on a link) for workers, and
//! items from workers into commands for the reactor. It has no thread of its own: the reactor calls it. It uses no sockets and never blocks.
//! [`crate::hubs`] manages all hubs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use wk_link::item::{self, Body, Encoder, Receipt};
use wk_link::sender::{Poisoned, Ticket};
use wk_link::{Keep, Kind};
use wk_telemetry::trace::{self, Step};
use wk_types::{Bucket, ConnId, Place, Pool, Reason};

use crate::config::Settings;
use crate::exchange::{At, CloseReason, Command, Event, Heard, Login, Posted, SendEvent, Shared};
use crate::inflight::{Entry, InFlight};
use crate::metrics::Metrics;
use crate::session::{Registry, Session, State};
use crate::uplink::Uplink;

mod clients;
mod handover;
mod subscriptions;

pub use handover::Left;

/// Parts from which hubs are built.
#[derive(Debug, Clone)]
pub struct Parts {
    pub settings: Arc<Settings>,
    /// State shared with the reactors.
    pub shared: Arc<Shared>,
    pub metrics: Metrics,
}

/// Item that tells a worker about a session.
pub type Told = (Kind, Bucket, Bytes);

/// The hub of a reactor.
pub struct Hub {
    settings: Arc<Settings>,
    shared: Arc<Shared>,
    metrics: Metrics,
    uplink: Option<Arc<dyn Uplink>>,
    sessions: Registry,
    in_flight: InFlight,
    /// Commands for the reactor.
    commands: Vec<Command>,
    encoder: Encoder,
    /// Allocates the frames for clients. It is separate from `encoder`, because frames are freed soon, and items are kept until workers acknowledge
    /// them.
    frames: Encoder,
    scratch: Vec<u8>,
    /// RECVACKs collected since the last [`Hub::finish`], each with the push worker to send it to and the bucket of the uid.
    receipts: Vec<(Option<Place>, Bucket, Receipt)>,
    /// Answers to SUBs, by token. They wait until the push worker has received the subscription.
    subs: HashMap<u64, (At, Bytes)>,
    /// Items were given to the links, so the links must be flushed.
    pushed: bool,
    /// Number of SENDs in flight that this hub has currently added to the gauge, which all hubs share.
    counted: i64,
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub").field("sessions", &self.sessions.len()).field("in_flight", &self.in_flight.open()).finish_non_exhaustive()
    }
}

impl Hub {
    /// Creates a hub without links. They must be attached before the first event.
    pub fn new(parts: Parts) -> Self {
        let Parts { settings, shared, metrics } = parts;
        Self {
            settings,
            shared,
            metrics,
            uplink: None,
            sessions: Registry::default(),
            in_flight: InFlight::default(),
            commands: Vec::new(),
            encoder: Encoder::default(),
            frames: Encoder::default(),
            scratch: Vec::new(),
            receipts: Vec::new(),
            subs: HashMap::new(),
            pushed: false,
            counted: 0,
        }
    }

    /// Attaches the links to the workers.
    pub fn attach_uplink(&mut self, uplink: Arc<dyn Uplink>) {
        self.uplink = Some(uplink);
    }

    /// Handles an event of the reactor.
    pub fn on_event(&mut self, event: Event) {
        match event {
            Event::Login(login) => self.on_login(*login),
            Event::Send(send) => self.on_send(send),
            Event::Sub(sub) => self.on_sub(*sub),
            Event::Recvack(bucket, receipt) => {
                let owner = self.uplink.as_ref().and_then(|uplink| uplink.push_owner(bucket));
                self.receipts.push((owner, bucket, receipt));
            }
            Event::Closed(at, _) => self.on_closed(at.conn),
            // These concern the reactor, not its connections.
            Event::AcceptStopped(_) | Event::Drained(_) | Event::Failed(..) => {}
        }
    }

    /// Handles an entry of the mailbox. A message from a worker is turned into commands. A command is passed to the reactor unchanged.
    pub fn on_posted(&mut self, posted: Posted) {
        match posted {
            Posted::Heard(heard) => self.on_heard(heard),
            Posted::Command(command) => self.commands.push(command),
        }
    }

    fn on_heard(&mut self, heard: Heard) {
        match heard {
            Heard::Item(from, kind, body) => self.on_item(from, kind, &body),
            Heard::Frame(frame, conns) => self.on_frame(&frame, &conns),
            Heard::AnySendack(body) => match item::Sendack::decode(&body) {
                Ok(ack) if self.in_flight.knows(ack.message_id) => self.on_sendack(&ack),
                _ => {}
            },
            Heard::Received(token) => self.on_received(token),
            Heard::Settled(id) => self.in_flight.done(id),
        }
    }

    /// Handles an item of the worker at `from`.
    pub fn on_item(&mut self, from: Place, kind: Kind, body: &Bytes) {
        let result = match kind {
            Kind::Connack => item::Connack::decode(body).map(|x| self.on_connack(from, &x)),
            Kind::Kick => item::Kick::decode(body).map(|x| self.on_kick(from, &x)),
            Kind::Sendack => item::Sendack::decode(body).map(|x| self.on_sendack(&x)),
            Kind::LongSendack => item::LongSendack::decode(body).map(|x| self.on_sendack(&x.ack)),
            // UNTIL 0.4: only push workers of an earlier release send this kind.
            Kind::RecvOut => item::RecvOut::decode(body).map(|x| self.on_recv_out(&x, body)),
            other => {
                self.metrics.item_errors.inc();
                return tracing::error!(kind = ?other, "item is not for a gateway");
            }
        };
        if let Err(err) = result {
            self.metrics.item_errors.inc();
            tracing::error!(?kind, %err, "item of a worker cannot be read");
        }
    }

    /// Handles the confirmation that a push worker has received an item. `token` identifies a session or a SUB, which can now be answered.
    pub fn on_received(&mut self, token: u64) {
        if !self.answer_sub(token) {
            self.open(ConnId(token));
        }
    }

    /// Refuses an item that is in quarantine because two workers crashed on it. Does nothing if the item belongs to another hub.
    pub fn on_poison(&mut self, item: &Poisoned) {
        match item.kind {
            Kind::Send => self.answer_self(item.token.cast_signed()),
            Kind::Connect => {
                if let Ok(connect) = item::Connect::decode(&item.body) {
                    self.close(connect.conn, CloseReason::Refused);
                }
            }
            Kind::SessionUp => self.close(ConnId(item.token), CloseReason::Refused),
            // The SUB gets no answer. The client either repeats it, or gets no messages from that channel.
            Kind::Subscribe | Kind::Unsubscribe => drop(self.subs.remove(&item.token)),
            _ => {}
        }
    }

    /// Encodes the sessions in these buckets as items for the workers of `pool`. The first list has the sessions with unanswered SENDs, the second
    /// list has all others.
    #[must_use]
    pub fn sessions_of(&mut self, pool: Pool, buckets: &dyn Fn(Bucket) -> bool) -> [Vec<Told>; 2] {
        let waiting: HashSet<ConnId> = self.in_flight.conns().collect();
        let mut told = [Vec::new(), Vec::new()];
        for s in self.sessions.values().filter(|s| s.is_authenticated() && buckets(s.bucket)) {
            let [first, then] = &mut told;
            let items = if waiting.contains(&s.at.conn) { first } else { then };
            items.push((Kind::SessionUp, s.bucket, self.encoder.encode(&s.item())));
            for channel_id in s.channels.iter().filter(|_| pool == Pool::Push).flat_map(|channels| channels.iter()) {
                let body = self.encoder.encode(&item::Subscription { conn: s.at.conn, channel_id });
                items.push((Kind::Subscribe, s.bucket, body));
            }
        }
        told
    }

    /// Answers SENDs whose deadline has passed.
    pub fn expire(&mut self, now_ms: u64) {
        while let Some((id, overdue)) = self.in_flight.expire(now_ms) {
            self.metrics.sends_late.inc();
            trace::answer(Step::Answered, id, Reason::SYSTEM_ERROR);
            self.write_sendack(overdue, id, 0, Reason::SYSTEM_ERROR);
        }
    }

    /// Next time when [`Hub::expire`] has something to do. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.in_flight.next_due_ms()
    }

    /// Ends a round of the hub. Moves the commands for the reactor into `commands`, which must be empty. Returns true if the links must be flushed.
    pub fn finish(&mut self, commands: &mut Vec<Command>) -> bool {
        debug_assert!(commands.is_empty(), "what came before has been taken");
        self.tell_receipts();
        if !self.commands.is_empty() {
            std::mem::swap(commands, &mut self.commands);
        }
        let open = i64::try_from(self.in_flight.open()).unwrap_or(i64::MAX);
        if open != self.counted {
            self.metrics.in_flight.add(open - std::mem::replace(&mut self.counted, open));
        }
        std::mem::take(&mut self.pushed)
    }

    /// Number of unanswered SENDs.
    pub fn sends_open(&self) -> u64 {
        self.in_flight.open()
    }

    /// Number of unanswered SENDs and CONNECTs.
    pub fn open_work(&self) -> u64 {
        let logins = self.sessions.values().filter(|s| matches!(s.state, State::Waiting { .. } | State::Registering { .. })).count();
        self.in_flight.open() + logins as u64
    }

    /// Number of sessions, including those whose login is not complete.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Session of an authenticated connection.
    pub fn session(&self, conn: ConnId) -> Option<&Session> {
        self.sessions.get(&conn).filter(|session| session.is_authenticated())
    }

    fn on_login(&mut self, mut login: Login) {
        self.shared.newcomer_left();
        let connect = &login.connect;
        let body = self.encoder.encode(&item::Connect {
            conn: login.at.conn,
            accepted_ms: login.accepted_ms,
            version: login.version.get(),
            json: login.json,
            device_flag: connect.device_flag,
            client_timestamp_ms: connect.client_timestamp,
            device_id: &connect.device_id,
            uid: &connect.uid,
            token: &connect.token,
            client_key: &connect.client_key,
            peer: &login.peer,
        });
        let bucket = login.bucket;
        self.sessions.insert(login.at.conn, Session::of(&mut login));
        self.tell_user(bucket, Kind::Connect, body, 0);
    }

    fn on_send(&mut self, send: SendEvent) {
        trace::note(Step::Accepted, send.message_id);
        let token = send.message_id.cast_unsigned();
        let ticket = self.tell_user(send.bucket, Kind::Send, send.sent.body.clone(), token);
        self.in_flight.insert(send.message_id, Entry { sent: send.sent, ticket, answered: false }, send.accepted_ms);
    }

    fn on_closed(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.remove(&conn) else { return };
        // Send pending RECVACKs first. Otherwise the push worker would treat the acknowledged messages as not delivered.
        self.tell_receipts();
        if session.is_authenticated() {
            self.metrics.sessions.dec();
            let body = self.encoder.encode(&item::Closed { conn, uid: &session.uid, device_flag: session.device_flag });
            self.tell_push(session.bucket, Kind::SessionDown, body, 0);
        }
        if matches!(session.state, State::Refused) {
            // The user worker refused the login, so it has no state to remove.
            return;
        }
        let body = self.encoder.encode(&item::Closed { conn, uid: &session.uid, device_flag: session.device_flag });
        self.tell_user(session.bucket, Kind::Closed, body, 0);
    }

    /// Sends the collected RECVACKs, with one item for each push worker.
    fn tell_receipts(&mut self) {
        let mut receipts = std::mem::take(&mut self.receipts);
        receipts.sort_unstable_by_key(|(owner, ..)| *owner);
        for of_one in receipts.chunk_by(|a, b| a.0 == b.0) {
            match of_one {
                [(Some(_), bucket, _), ..] => {
                    self.scratch.clear();
                    of_one.iter().for_each(|(.., receipt)| self.scratch.extend_from_slice(receipt.to_bytes().as_flattened()));
                    let body = self.encoder.copy(&self.scratch);
                    self.tell_push(*bucket, Kind::Receipts, body, 0);
                }
                // UNTIL 0.4: remove this loop. It sends RECVACKs one by one, for push workers of an earlier release. It also runs if the bucket has
                // no push worker, but then no worker needs the RECVACKs.
                _ => {
                    for (_, bucket, Receipt { conn, message_id, message_seq }) in of_one {
                        let ack = item::Recvack { conn: *conn, message_id: *message_id, message_seq: *message_seq, flags: 0, uid: "" };
                        let body = self.encoder.encode(&ack);
                        self.tell_push(*bucket, Kind::Recvack, body, 0);
                    }
                }
            }
        }
        receipts.clear();
        self.receipts = receipts;
    }

    fn tell_user(&mut self, bucket: Bucket, kind: Kind, body: Bytes, token: u64) -> Option<Ticket> {
        self.pushed = true;
        self.uplink.as_ref().and_then(|uplink| uplink.user(bucket, kind, body, Keep::UntilSettled, token))
    }

    fn tell_push(&mut self, bucket: Bucket, kind: Kind, body: Bytes, token: u64) {
        self.pushed = true;
        if let Some(uplink) = &self.uplink {
            // If the item has a token, the answer to the client waits until the worker confirms that it has received the item.
            let keep = if token == 0 { Keep::UntilReceived } else { Keep::UntilConfirmed };
            uplink.push(bucket, kind, body, keep, token);
        }
    }
}

#[cfg(test)]
mod tests;
