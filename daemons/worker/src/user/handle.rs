//! Decisions of the user pool: no I/O, no clocks. Resulting actions go to an [`Out`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use smallvec::SmallVec;
use wk_link::item::{self, Body as _};
use wk_link::record::Message;
use wk_link::{Delivery, Kind};
use wk_proto::cluster::v1 as pb;
use wk_proto::worker::v1::LogoutCause;
use wk_types::limits::SEND_DEADLINE;
use wk_types::visitors::may_write;
use wk_types::{Bucket, ConnId, Daemon, DeviceFlag, MessageId, MessageSeq, Reason};
use wk_wire::Flags;

use super::cache::{Presence, Rows, Session, Want, session};
use super::floods::Floods;
use super::login::Rules;
use super::logouts::Logouts;
use super::lookup::Asked;
use super::past::Past;
use super::refused::Refused;
use super::send;
use crate::clock::millis;
use crate::gateways::{Gateways, Void};
use crate::lookups::{Lookups, Stored};
use crate::origin::{Now, Origin, Sender};

/// Carries out decisions.
pub trait Out {
    /// Settles an item whose outcome would survive a crash of this process.
    fn settle(&mut self, origin: Origin);
    /// Sends a CONNACK to the gateway of the connection. `done` is settled when the gateway has received it.
    fn connack(&mut self, x: &item::Connack<'_>, done: Origin);
    /// Notifies the backend that a connection was opened or closed. `done` is settled only when the backend has this notice, or when it is stored.
    /// Everything else that `done` waits for must be finished too.
    fn presence(&mut self, change: Change<'_>, done: Option<Origin>, now: Now);
    /// Notes a connection that a gateway reports. The connection may be new here. Its end will be reported to the backend, too.
    fn known(&mut self, session: &Session);
    /// Forgets a connection that another worker owns now.
    fn forget(&mut self, conn: ConnId);
    /// Sends a kick to the gateway of the connection.
    fn kick(&mut self, x: &item::Kick<'_>);
    /// Sends a SENDACK to the gateway of the connection. `done` is settled when the gateway has received it.
    fn sendack(&mut self, conn: ConnId, ack: &item::Sendack, done: Origin);
    /// Sends a message to the owner of the channel, with the device if a plugin wants to know it. `done` is settled when the owner has settled
    /// the message.
    fn channel_send(&mut self, bucket: Bucket, x: &item::ChannelSend<'_>, device: Option<item::Device<'_>>, done: Origin);
    /// Sends queries to the cluster in one request. The answers come back with the number `load`.
    fn lookup(&mut self, load: usize, queries: Vec<pb::Query>);
}

/// A connection of a user was opened or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a> {
    pub conn: ConnId,
    pub uid: &'a Arc<str>,
    /// Device class.
    pub flag: DeviceFlag,
    /// True if the connection was opened, false if it was closed.
    pub online: bool,
    /// Number of the user's connections with this device class, and of all connections, after the change.
    pub left: (u32, u32),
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
    pub floods: u64,
    /// Unreadable items: a bug of another daemon.
    pub broken: u64,
}

/// Item to handle, now or later.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) origin: Origin,
    pub(super) sender: Sender,
    pub(super) kind: Kind,
    pub(super) body: Bytes,
    pub(super) stored: Stored,
    /// The item was sent before, so it may have been handled before a restart.
    pub(super) replay: bool,
}

/// Decoded item of one uid.
pub(super) enum Item<'a> {
    Connect(item::Connect<'a>),
    Send(item::Send<'a>),
    Closed(item::Closed<'a>),
}

impl<'a> Item<'a> {
    pub(super) fn read(kind: Kind, body: &'a [u8]) -> Option<Self> {
        match kind {
            Kind::Connect => item::Connect::decode(body).map(Self::Connect),
            Kind::Send => item::Send::decode(body).map(Self::Send),
            _ => item::Closed::decode(body).map(Self::Closed),
        }
        .ok()
    }

    fn uid(&self) -> &'a str {
        match self {
            Self::Connect(c) => c.uid,
            Self::Send(s) => s.uid,
            Self::Closed(c) => c.uid,
        }
    }
}

/// Items of one uid that wait for rows, in order.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) works: VecDeque<Work>,
    pub(super) asked: SmallVec<[Want; 2]>,
}

/// Result of trying one item.
pub(super) enum Step {
    Done,
    Need(Want),
    Wait,
}

/// State of a user worker.
#[derive(Debug, Default)]
pub struct Users {
    pub(super) rules: Rules,
    pub(super) gateways: Gateways,
    pub(super) presence: Presence,
    pub(super) past: Past,
    pub(super) rows: Rows,
    pub(super) queues: HashMap<Box<str>, Queue>,
    /// Items that wait until sessions are reported: a CONNECT waits for the sessions of all gateways, a SEND for those of its own gateway.
    pub(super) parked: VecDeque<Work>,
    pub(super) lookups: Lookups<Asked>,
    plain: Vec<u8>,
    pub(super) floods: Floods,
    pub(super) refused: Refused,
    pub(super) logouts: Logouts,
    /// Plugins want to see messages, and the devices of their senders.
    tells_devices: bool,
    pub(super) counts: Counts,
}

impl Users {
    /// A worker without sessions yet.
    pub fn new(rules: Rules) -> Self {
        Self { floods: Floods::new(rules.messages_per_second), rules, ..Self::default() }
    }

    pub fn presence(&self) -> &Presence {
        &self.presence
    }

    /// True when the sessions of every live gateway are known.
    pub fn complete(&self) -> bool {
        self.gateways.complete()
    }

    /// Refused logins, for operators.
    pub fn refused(&self) -> &Refused {
        &self.refused
    }

    /// Sessions that the server has ended, for operators.
    pub fn logouts(&self) -> &Logouts {
        &self.logouts
    }

    /// Number of waiting items, for metrics.
    pub fn waiting(&self) -> usize {
        self.parked.len() + self.queues.values().map(|q| q.works.len()).sum::<usize>()
    }

    /// Totals since the start.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Number of cached rows, for metrics.
    pub fn rows_len(&self) -> usize {
        self.rows.len()
    }

    /// Applies a new node table. `share_changed`: owners in this pool have changed, so cached rows may belong to another worker.
    pub fn table(&mut self, table: &wk_rpc::Table, share_changed: bool, now: Now, out: &mut impl Out) {
        for void in self.gateways.table(table) {
            self.ended(void, now, out);
        }
        if share_changed {
            self.rows.clear();
        }
        self.unpark(now, out);
    }

    /// Handles the first contact with a new incarnation of a sender.
    pub fn met(&mut self, sender: Sender, now: Now, out: &mut impl Out) {
        if sender.daemon == Daemon::Gateway {
            let void = self.gateways.met(sender.life());
            self.ended(void, now, out);
        }
    }

    /// Ends the connections of a gateway process that has ended.
    fn ended(&mut self, void: Void, now: Now, out: &mut impl Out) {
        for session in self.presence.void(void) {
            if !session.kicked {
                self.logouts.note(&session, LogoutCause::Gateway, now.unix_ms);
            }
            self.tell(&session, false, None, now, out);
        }
    }

    /// Reports that a connection was opened or closed. [`Presence`] must be updated before this call.
    pub(super) fn tell(&self, session: &Session, online: bool, done: Option<Origin>, now: Now, out: &mut impl Out) {
        let (uid, flag) = (&session.uid, session.flag);
        let count = |all: bool| u32::try_from(self.presence.of(uid).filter(|s| all || s.flag == flag).count()).unwrap_or(u32::MAX);
        out.presence(Change { conn: session.conn, uid, flag, online, left: (count(false), count(true)) }, done, now);
    }

    /// Handles one received item.
    pub fn deliver(&mut self, sender: Sender, d: Delivery, now: Now, out: &mut impl Out) {
        let origin = Origin::new(sender.id, d.position);
        match d.kind {
            Kind::SnapshotBegin => {
                // The gateway reports all its sessions again right after this.
                let void = self.gateways.begin(sender.life());
                self.presence.void(void);
            }
            Kind::SessionUp => {
                match item::Session::decode(&d.body).map(|s| session(&s, sender.life())) {
                    Ok(session) => {
                        out.known(&session);
                        self.presence.insert(session);
                    }
                    Err(_) => self.counts.broken += 1,
                }
                out.settle(origin);
            }
            Kind::SnapshotEnd => {
                self.gateways.end(sender.life());
                self.unpark(now, out);
            }
            Kind::SendHook => {
                match item::SendHook::decode(&d.body) {
                    Ok(x) => self.tells_devices = x.wanted,
                    Err(_) => self.counts.broken += 1,
                }
                out.settle(origin);
            }
            Kind::Connect | Kind::Send | Kind::Closed => {
                self.admit(Work { origin, sender, kind: d.kind, body: d.body, stored: Stored::New, replay: d.replay }, now, out);
            }
            _ => {
                self.counts.broken += 1;
                out.settle(origin);
            }
        }
    }

    /// Handles an item, or queues it if others of its uid are waiting.
    pub(super) fn admit(&mut self, mut work: Work, now: Now, out: &mut impl Out) {
        let body = work.body.clone();
        let Some(item) = Item::read(work.kind, &body) else {
            self.counts.broken += 1;
            out.settle(work.origin);
            return;
        };
        let uid = item.uid();
        if let Item::Closed(c) = &item
            && self.unpark_closed(c.conn, work.origin, out)
        {
            return;
        }
        // Query once: an item that was parked has its answer already.
        if let Item::Send(s) = &item
            && work.replay
            && work.stored == Stored::New
            && !Flags::from_byte(s.flags).no_persist()
        {
            work.stored = Stored::Asked;
            self.ask_stored(s, work.origin);
        }
        if let Some(queue) = self.queues.get_mut(uid) {
            queue.works.push_back(work);
            return;
        }
        // The usual case: nothing is missing, and nothing is allocated.
        let asked = match self.step(&work, &item, now, out) {
            Step::Done => return,
            Step::Wait => SmallVec::new(),
            Step::Need(want) => {
                self.ask(uid, want);
                SmallVec::from_slice(&[want])
            }
        };
        self.queues.insert(uid.into(), Queue { works: VecDeque::from([work]), asked });
    }

    /// Handles the queued items of a uid in order, until one has to wait.
    pub(super) fn run(&mut self, uid: &str, mut queue: Queue, now: Now, out: &mut impl Out) {
        while let Some(work) = queue.works.pop_front() {
            // INVARIANT: queued items were readable before.
            let Some(item) = Item::read(work.kind, &work.body) else { continue };
            match self.step(&work, &item, now, out) {
                Step::Done => continue,
                Step::Need(want) => {
                    if !queue.asked.contains(&want) {
                        queue.asked.push(want);
                        self.ask(uid, want);
                    }
                }
                Step::Wait => {}
            }
            queue.works.push_front(work);
            break;
        }
        if !queue.works.is_empty() || !queue.asked.is_empty() {
            self.queues.insert(uid.into(), queue);
        }
    }

    /// Handles one item. `item` is the decoded body of `work`.
    pub(super) fn step(&mut self, work: &Work, item: &Item<'_>, now: Now, out: &mut impl Out) -> Step {
        match item {
            Item::Connect(c) => self.connect(work, c, now, out),
            Item::Send(s) => self.send(work, s, now, out),
            Item::Closed(c) => {
                let gone = self.presence.remove(c.conn);
                let unseen = || self.past.ends(c.conn, work.replay).then(|| Session::gone(c, work.sender.life()));
                if let Some(session) = gone.or_else(unseen) {
                    self.tell(&session, false, Some(work.origin), now, out);
                }
                out.settle(work.origin);
                Step::Done
            }
        }
    }

    /// Drops cached rows of a uid after a change.
    pub fn changed(&mut self, uid: &str, flags: &[DeviceFlag]) {
        self.rows.changed(uid, flags.iter().copied());
    }

    /// Drops all cached rows, because rows of any user may have changed.
    pub fn forget(&mut self) {
        self.rows.clear();
    }

    fn send(&mut self, work: &Work, s: &item::Send<'_>, now: Now, out: &mut impl Out) -> Step {
        match work.stored {
            Stored::Asked => return Step::Wait,
            Stored::Yes(id, seq) => {
                sendack(s, Reason::SUCCESS, (id, seq), work.origin, out);
                return Step::Done;
            }
            Stored::New | Stored::No => {}
        }
        let Some(session) = self.presence.get(s.conn) else {
            if self.gateways.knows(work.sender.place) {
                return self.refuse_send(work, s, Reason::SYSTEM_ERROR, out);
            }
            self.park(work, out);
            return Step::Done;
        };
        let deadline = s.accepted_ms.saturating_add(millis(SEND_DEADLINE));
        if now.mono_ms >= deadline {
            return self.refuse_send(work, s, Reason::SYSTEM_ERROR, out);
        }
        let Some(info) = self.rows.info(s.uid, now.unix_ms) else { return Step::Need(Want::Info) };
        // Replayed messages were counted when they first came.
        if self.floods.is_on() && !work.replay && !self.floods.take(s.uid, s.accepted_ms) {
            self.counts.floods += 1;
            return self.refuse_send(work, s, Reason::RATE_LIMIT, out);
        }
        if !session.proven && self.rules.visitors.has(s.uid) && !may_write(s.uid, s.channel_type, s.channel_id) {
            return self.refuse_send(work, s, Reason::NOT_ALLOW_SEND, out);
        }
        let opened = send::open(s, session.keys.as_ref(), info, &mut self.plain);
        if let Err(reason) = opened {
            return self.refuse_send(work, s, reason, out);
        }
        let (channel_id, named) = send::channel(s);
        let bucket = Bucket::of(wk_types::channel::base_id(&channel_id));
        self.counts.sends += 1;
        self.counts.send_bytes += u64::try_from(self.plain.len()).unwrap_or(0);
        let message = Message {
            message_id: s.message_id,
            flags: s.flags,
            setting: s.setting,
            expire: s.expire,
            // JSON clients send no `client_seq`. Use 1 for them, because 0 marks messages of the HTTP API.
            client_seq: s.client_seq.max(1),
            from_uid: s.uid,
            client_msg_no: s.client_msg_no,
            topic: s.topic,
            stream_no: s.stream_no,
            payload: &self.plain,
        };
        let x = item::ChannelSend {
            conn: s.conn,
            accepted_ms: s.accepted_ms,
            system_device: false,
            channel_type: s.channel_type,
            channel_id: &channel_id,
            named,
            receivers: item::Receivers::NONE,
            message,
        };
        let device = || item::Device { flag: session.flag, level: session.level, id: &session.device_id };
        out.channel_send(bucket, &x, self.tells_devices.then(device), work.origin);
        Step::Done
    }

    pub(super) fn refuse_send(&mut self, work: &Work, s: &item::Send<'_>, reason: Reason, out: &mut impl Out) -> Step {
        self.counts.refused_sends += 1;
        sendack(s, reason, (s.message_id, 0), work.origin, out);
        Step::Done
    }

    /// Refuses a SEND that crashed two channel workers.
    pub fn poisoned(&mut self, body: &[u8], origin: Option<Origin>, out: &mut impl Out) {
        let (Ok(x), Some(origin)) = (item::ChannelSend::decode(body), origin) else { return };
        self.counts.refused_sends += 1;
        let message_id = x.message.message_id;
        let ack = item::Sendack { message_id, stored_id: message_id, message_seq: 0, reason: Reason::SYSTEM_ERROR };
        out.sendack(x.conn, &ack, origin);
    }
}

fn sendack(s: &item::Send<'_>, reason: Reason, stored: (MessageId, MessageSeq), done: Origin, out: &mut impl Out) {
    let ack = item::Sendack { message_id: s.message_id, stored_id: stored.0, message_seq: stored.1, reason };
    out.sendack(s.conn, &ack, done);
}

#[cfg(test)]
mod tests;
