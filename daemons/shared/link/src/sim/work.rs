//! Minimal models of gateways, user workers and channel workers. They do only what is needed to check the delivery guarantees.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use wk_types::{Bucket, ConnId, Daemon, NodeId, Place, Pool};

use super::Protection;
use super::log::Write;
use super::process::{Ask, CHANNELS, Io, Peer, Pid, Say, channel};
use super::world::{Broken, LOAD, MS, World};
use crate::gateways::{Gateways, Life, Void};
use crate::item::Kind;
use crate::ring::Position;
use crate::routes::Word;

const USER: Daemon = Daemon::Worker(Pool::User);
const CHANNEL: Daemon = Daemon::Worker(Pool::Channel);

/// A write without an answer is retried after this time.
const ANSWER_WITHIN: u64 = 300 * MS;

pub(super) enum Role {
    Gateway(Gateway),
    User(User),
    Channel(Channel),
}

impl Role {
    pub(super) fn new(pid: Pid) -> Self {
        match pid.daemon {
            Daemon::Gateway => Self::Gateway(Gateway::default()),
            USER => Self::User(User::default()),
            _ => Self::Channel(Channel::default()),
        }
    }

    pub(super) fn take_table(&mut self, io: &mut Io) {
        match self {
            Self::Gateway(_) => {}
            Self::User(user) => user.take_table(io),
            Self::Channel(channel) => channel.take_table(io),
        }
    }

    /// Handles the first connection of a sender.
    pub(super) fn met(&mut self, (place, daemon, incarnation): Peer) {
        if let (Self::User(user), Daemon::Gateway) = (self, daemon) {
            let void = user.gateways.met(Life { place, incarnation });
            user.void(void);
        }
    }

    /// Number of logins and messages without an answer.
    pub(super) fn unanswered(&self) -> usize {
        let Self::Gateway(gateway) = self else { return 0 };
        gateway.clients.values().map(|client| client.sent.len() + usize::from(client.say.key == 0)).sum()
    }

    /// Handles an item at a worker.
    pub(super) fn take(&mut self, io: &mut Io, (place, _, incarnation): Peer, token: u64, kind: Kind, say: Say) {
        match self {
            Self::Gateway(_) => {}
            Self::User(user) => user.take(io, &Work { from: Life { place, incarnation }, token, kind, say }),
            Self::Channel(channel) => channel.take(io, token, say),
        }
    }

    /// Handles an item at a gateway.
    pub(super) fn hear(&mut self, io: &mut Io, from: Place, kind: Kind, say: Say, without: Option<Protection>) {
        if let Self::Gateway(gateway) = self {
            gateway.hear(io, from, kind, say, without);
        }
    }
}

/// Clients of a gateway.
#[derive(Default)]
pub(super) struct Gateway {
    clients: BTreeMap<ConnId, Client>,
    /// True when the clients of this gateway have missed a message.
    pub(super) missed: bool,
}

#[derive(Default)]
struct Client {
    say: Say,
    /// Messages without an answer, and their locations.
    sent: BTreeMap<u64, Option<(Place, Position)>>,
}

impl Gateway {
    /// Returns the connections that are logged in.
    pub(super) fn sessions(&self) -> impl Iterator<Item = Say> {
        self.clients.values().map(|client| client.say).filter(|say| say.key > 0)
    }

    fn hear(&mut self, io: &mut Io, from: Place, kind: Kind, say: Say, without: Option<Protection>) {
        let Some(client) = self.clients.get_mut(&say.conn) else { return };
        if kind == Kind::Sendack {
            if let Some(place) = client.sent.remove(&say.id) {
                place.into_iter().for_each(|place| io.settle_at(USER, place));
                io.asks.push(Ask::Acked(say.id));
            }
            return;
        }
        if client.say.key > 0 {
            return;
        }
        client.say.key = say.key;
        if io.routes(USER).word(from, say.user()) != Word::Good && without != Some(Protection::Heard) {
            io.tell_owner(USER, say.user(), Kind::SessionUp, say, 0);
        }
    }
}

/// Connections of users.
#[derive(Default)]
pub(super) struct User {
    gateways: Gateways,
    sessions: BTreeMap<ConnId, (Life, Say)>,
    parked: VecDeque<Work>,
}

struct Work {
    from: Life,
    token: u64,
    kind: Kind,
    say: Say,
}

impl User {
    fn void(&mut self, void: Void) {
        self.sessions.retain(|_, (life, _)| !void.hits(*life));
    }

    fn take_table(&mut self, io: &mut Io) {
        for void in self.gateways.table(&io.table) {
            self.void(void);
        }
        self.unpark(io);
    }

    fn unpark(&mut self, io: &mut Io) {
        std::mem::take(&mut self.parked).into_iter().for_each(|work| self.take(io, &work));
    }

    fn take(&mut self, io: &mut Io, work: &Work) {
        let Work { from, token, kind, say } = *work;
        match kind {
            Kind::SnapshotBegin => {
                let void = self.gateways.begin(from);
                self.void(void);
            }
            Kind::SnapshotEnd => {
                self.gateways.end(from);
                self.unpark(io);
            }
            Kind::SessionUp => {
                self.sessions.insert(say.conn, (from, say));
                io.settle(token);
            }
            Kind::Closed => {
                self.sessions.remove(&say.conn);
                let parked = self.parked.iter().position(|work| work.say.conn == say.conn).and_then(|at| self.parked.remove(at));
                parked.into_iter().for_each(|work| io.settle(work.token));
                io.settle(token);
            }
            Kind::Connect if self.sessions.contains_key(&say.conn) => io.settle(token),
            Kind::Connect if !self.gateways.complete() => self.parked.push_back(Work { from, token, kind, say }),
            Kind::Connect => {
                // No other worker can choose the same key.
                let say = Say { key: token << 20 | u64::from(io.table.node_id.0), ..say };
                self.sessions.insert(say.conn, (from, say));
                io.tell_gateway(Kind::Connack, say, token).into_iter().for_each(|token| io.settle(token));
            }
            _ => match self.sessions.get(&say.conn) {
                Some((_, session)) if session.key == say.key => drop(io.tell_owner(CHANNEL, say.channel(), Kind::ChannelSend, say, token)),
                None if !self.gateways.knows(from.place) => self.parked.push_back(Work { from, token, kind, say }),
                known => {
                    io.asks.push(Ask::Refused(say.conn, if known.is_some() { "other keys" } else { "not known" }));
                    io.settle(token);
                }
            },
        }
    }
}

/// Channels of a worker.
#[derive(Default)]
pub(super) struct Channel {
    buckets: BTreeMap<Bucket, Owned>,
    /// Writes without an answer.
    writes: BTreeMap<u64, (Bucket, Write)>,
    last_write: u64,
}

#[derive(Default)]
struct Owned {
    /// True when this worker has completed the takeover of the bucket.
    is_open: bool,
    /// Log entry with which this worker took over the bucket.
    since: usize,
    waiting: VecDeque<(u64, Say)>,
    appending: Option<(u64, Say)>,
    /// Entries that have not reached their receivers.
    todo: BTreeMap<usize, u64>,
    distributing: bool,
    /// All messages before the log entry `cursor` have been delivered. `saved` is the last value of `cursor` that was written to the log.
    cursor: usize,
    saved: usize,
}

impl Channel {
    fn take_table(&mut self, io: &mut Io) {
        if self.last_write == 0 {
            for bucket in (0..CHANNELS).map(channel).collect::<BTreeSet<_>>() {
                self.buckets.entry(bucket).or_default();
                self.write(io, bucket, Write::TakeOver);
            }
        }
    }

    fn write(&mut self, io: &mut Io, bucket: Bucket, write: Write) {
        self.last_write += 1;
        self.writes.insert(self.last_write, (bucket, write));
        io.asks.push(Ask::Write(self.last_write, bucket, write));
    }

    fn take(&mut self, io: &mut Io, token: u64, say: Say) {
        self.buckets.entry(say.channel()).or_default().waiting.push_back((token, say));
        self.go_on(io, say.channel());
    }

    fn go_on(&mut self, io: &mut Io, bucket: Bucket) {
        let Some(owned) = self.buckets.get_mut(&bucket).filter(|owned| owned.is_open) else { return };
        if !owned.todo.is_empty() && !std::mem::replace(&mut owned.distributing, true) {
            io.asks.push(Ask::Distribute(bucket));
        }
        let saves = owned.todo.is_empty() && owned.cursor > owned.saved;
        let cursor = Write::Cursor(owned.cursor);
        if owned.appending.is_none()
            && let Some((token, say)) = owned.waiting.pop_front()
        {
            owned.appending = Some((token, say));
            self.write(io, bucket, Write::Append { conn: say.conn.0, id: say.id });
        }
        if saves && !self.writes.values().any(|write| *write == (bucket, cursor)) {
            self.write(io, bucket, cursor);
        }
    }

    /// Sends the waiting messages to their receivers.
    fn distribute(&mut self, io: &mut Io, bucket: Bucket) {
        let Some(owned) = self.buckets.get_mut(&bucket) else { return };
        owned.distributing = false;
        if owned.is_open {
            for (index, id) in std::mem::take(&mut owned.todo) {
                owned.cursor = index + 1;
                io.asks.push(Ask::Delivered(id));
            }
        }
        self.go_on(io, bucket);
    }

    /// Handles the answer to a write. `journal` has the messages of the bucket after its cursor, in the copy of this node.
    fn written(&mut self, io: &mut Io, number: u64, index: usize, journal: Vec<(usize, u64)>) {
        let Some((bucket, write)) = self.writes.remove(&number) else { return };
        let Some(owned) = self.buckets.get_mut(&bucket) else { return };
        match write {
            Write::TakeOver => {
                owned.is_open = true;
                owned.since = index;
                owned.todo = journal.into_iter().collect();
                owned.cursor = owned.todo.first_key_value().map_or(index, |(first, _)| *first);
            }
            Write::Cursor(cursor) => owned.saved = owned.saved.max(cursor),
            Write::Append { id, .. } => {
                if index > owned.since {
                    owned.todo.insert(index, id);
                }
                if let Some((token, say)) = owned.appending.take() {
                    io.tell_gateway(Kind::Sendack, say, token).into_iter().for_each(|token| io.settle(token));
                }
            }
        }
        self.go_on(io, bucket);
    }
}

impl World {
    pub(super) fn ask(&mut self, pid: Pid, ask: Ask) {
        match ask {
            Ask::Write(number, bucket, write) => self.ask_log(pid, number, bucket, write),
            Ask::Acked(id) => drop(self.acked.insert(id)),
            Ask::Delivered(id) => drop(self.delivered.insert(id)),
            Ask::Distribute(bucket) => {
                let takes = if self.rng.percent(20) { self.rng.within(20..90) * MS } else { self.rng.within(200..4_000) };
                self.at(pid.node, takes, move |w| w.distribute(pid, bucket));
            }
            Ask::Refused(conn, why) => {
                // A refusal is an error only if it comes from the current home node and the client is still connected.
                let is_here = |gateway: &mut Gateway| gateway.clients.contains_key(&conn);
                if self.control.home() == pid.node && self.gateway(conn.node().0).is_some_and(is_here) {
                    self.broke(Broken::Deaf(format!("{conn}: {why}")));
                }
            }
        }
    }

    pub(super) fn gateway(&mut self, node: u16) -> Option<&mut Gateway> {
        let node = self.nodes.get_mut(&node).filter(|node| node.running)?;
        if let Role::Gateway(gateway) = &mut node.processes.get_mut(&Daemon::Gateway)?.role { Some(gateway) } else { None }
    }

    fn channel(&mut self, pid: Pid, act: impl FnOnce(&mut Channel, &mut Io)) {
        if let Some(process) = self.process(pid)
            && let Role::Channel(channel) = &mut process.role
        {
            act(channel, &mut process.io);
            self.flush(pid);
        }
    }

    /// Sends messages to the clients of all gateways. It waits for gateways that cannot be reached, until their clients are given up.
    fn distribute(&mut self, pid: Pid, bucket: Bucket) {
        let Some(gateways) = self.process(pid).map(|process| process.gateways()) else { return };
        if gateways.keys().any(|node| self.is_cut(pid.node, *node)) {
            return self.at(pid.node, 20 * MS, move |w| w.distribute(pid, bucket));
        }
        for pid in self.pids(Daemon::Gateway) {
            if gateways.get(&pid.node) != Some(&pid.life)
                && let Some(gateway) = self.gateway(pid.node)
            {
                let has_clients = gateway.sessions().next().is_some();
                gateway.missed |= has_clients;
            }
        }
        self.channel(pid, |channel, io| channel.distribute(io, bucket));
    }

    fn ask_log(&mut self, pid: Pid, number: u64, bucket: Bucket, write: Write) {
        let Some(Role::Channel(channel)) = self.process(pid).map(|process| &process.role) else { return };
        if !channel.writes.contains_key(&number) {
            return;
        }
        let takes = self.local();
        self.at(pid.node, takes, move |w| w.write(pid, number, bucket, write));
        self.at(pid.node, ANSWER_WITHIN, move |w| w.ask_log(pid, number, bucket, write));
    }

    pub(super) fn written(&mut self, pid: Pid, number: u64, index: usize) {
        let copy = self.nodes.get(&pid.node).map_or(0, |node| node.copy);
        let Some(Role::Channel(channel)) = self.process(pid).map(|process| &process.role) else { return };
        let Some((bucket, write)) = channel.writes.get(&number).copied() else { return };
        let journal = if write == Write::TakeOver { self.log.journal(bucket, copy) } else { Vec::new() };
        self.channel(pid, |channel, io| channel.written(io, number, index, journal));
    }

    /// Clients of a node connect, disconnect and send.
    pub(super) fn client_turn(&mut self, node: u16) {
        let chance = self.rng.draw() % 100;
        let pid = self.nodes.get(&node).and_then(|node| node.processes.get(&Daemon::Gateway)).map(|process| process.pid);
        if let Some(pid) = pid.filter(|_| self.now < LOAD) {
            match chance {
                0..8 => self.login(pid),
                8..12 => self.logout(pid),
                _ => self.send_some(pid),
            }
            self.flush(pid);
            let pause = self.rng.within(3..40) * MS;
            self.at(node, pause, move |w| w.client_turn(node));
        } else if self.now < LOAD {
            self.at(node, 50 * MS, move |w| w.client_turn(node));
        }
    }

    /// Makes many clients log in and send at once, as they do when the home node changes.
    pub(super) fn rush(&mut self) {
        for pid in self.pids(Daemon::Gateway) {
            for turn in 0..24 {
                let after = self.rng.within(0..100) * MS;
                self.at(pid.node, after, move |w| {
                    if turn % 3 == 0 {
                        w.login(pid);
                    }
                    w.send_some(pid);
                    w.flush(pid);
                });
            }
        }
    }

    fn login(&mut self, pid: Pid) {
        let (counter, uid) = (self.number(), self.rng.draw() % 24);
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let say = Say { conn: ConnId::new(NodeId(pid.node), 0, counter), uid, ..Say::default() };
        gateway.clients.insert(say.conn, Client { say, ..Client::default() });
        process.io.tell_owner(USER, say.user(), Kind::Connect, say, 0);
    }

    fn logout(&mut self, pid: Pid) {
        let chance = self.rng.draw();
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let rests = |client: &&Client| client.say.key > 0 && client.sent.is_empty();
        let count = gateway.clients.values().filter(rests).count().max(1);
        let say = gateway.clients.values().filter(rests).nth(usize::try_from(chance).unwrap_or(0) % count).map(|client| client.say);
        if let Some(say) = say {
            gateway.clients.remove(&say.conn);
            process.io.tell_owner(USER, say.user(), Kind::Closed, say, 0);
        }
    }

    fn send_some(&mut self, pid: Pid) {
        let (chance, count) = (self.rng.draw(), self.rng.within(1..5));
        let ids: Vec<u64> = (0..count).map(|_| self.number()).collect();
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let may = |client: &&mut Client| client.say.key > 0 && client.sent.len() < 48;
        let of = gateway.clients.values_mut().filter(may).count().max(1);
        let Some(client) = gateway.clients.values_mut().filter(may).nth(usize::try_from(chance).unwrap_or(0) % of) else { return };
        for id in ids {
            let say = Say { id, ..client.say };
            let place = process.io.tell_owner(USER, say.user(), Kind::Send, say, 0);
            client.sent.insert(id, place);
        }
    }
}
