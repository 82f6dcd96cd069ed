//! Model of a process: the ends of its links, as in `LinkSet` and `LinkServer`, without sockets and tasks.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_rpc::{Row, Table};
use wk_types::{Bucket, ConnId, Daemon, Incarnation, NodeId, Place, Pool};

use super::log::Write;
use super::work::Role;
use super::world::{MS, World};
use crate::heads::put_item;
use crate::inbox::{Inbox, Owes, Report};
use crate::item::Kind;
use crate::receiver::counts;
use crate::ring::{Batch, Keep, Meets, Outgoing, Position, Ring, Then};
use crate::routes::{Routes, Waiting};

/// Identifies one run of a process. `life` is its incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pid {
    pub(super) node: u16,
    pub(super) daemon: Daemon,
    pub(super) life: Incarnation,
}

/// Body of every item.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Say {
    pub(super) conn: ConnId,
    /// Message id.
    pub(super) id: u64,
    /// Key of the connection.
    pub(super) key: u64,
    pub(super) uid: u64,
}

impl Say {
    fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        [self.conn.0, self.id, self.key, self.uid].into_iter().for_each(|field| out.put_u64_le(field));
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Self {
        let mut field = || bytes.get_u64_le();
        Self { conn: ConnId(field()), id: field(), key: field(), uid: field() }
    }

    pub(super) fn user(self) -> Bucket {
        Bucket::of(&format!("u{}", self.uid))
    }

    /// Returns the channel to which this user sends.
    pub(super) fn channel(self) -> Bucket {
        channel(self.uid)
    }
}

/// Number of channels.
pub(super) const CHANNELS: u64 = 10;

pub(super) fn channel(number: u64) -> Bucket {
    Bucket::of(&format!("c{}", number % CHANNELS))
}

/// A sender, as its receivers see it.
pub(super) type Peer = (Place, Daemon, Incarnation);

/// Effect that a process requests from the simulated world, outside the links.
pub(super) enum Ask {
    Write(u64, Bucket, Write),
    /// The message is stored, and its client knows it.
    Acked(u64),
    /// The message has reached its receivers.
    Delivered(u64),
    /// A message of a client is refused.
    Refused(ConnId, &'static str),
    /// Send the next message of this bucket to its receivers.
    Distribute(Bucket),
}

/// Links to one kind of daemon.
struct Links {
    routes: Routes<Waiting>,
    ends: BTreeMap<Place, End>,
}

#[derive(Default)]
struct End {
    ring: Ring,
    /// Run of the receiver that was last connected.
    met: Incarnation,
    /// Current stream; 0: none.
    stream: u64,
}

struct Input {
    from: Pid,
    inbox: Inbox,
    stream: u64,
    /// True when the preamble has arrived.
    greeted: bool,
}

/// Links and table of a process, for its role.
pub(super) struct Io {
    pub(super) table: Table,
    links: BTreeMap<Daemon, Links>,
    inputs: BTreeMap<Peer, Input>,
    /// Unsettled items by token.
    open: BTreeMap<u64, (Peer, Position)>,
    last_token: u64,
    pub(super) asks: Vec<Ask>,
}

pub(super) struct Process {
    pub(super) pid: Pid,
    /// Newest table, which the process may not have read yet.
    latest: Table,
    pub(super) io: Io,
    pub(super) role: Role,
    dials: bool,
}

impl Io {
    /// Sends an item to the owner of a bucket. Returns its location, unless it waits for an owner.
    pub(super) fn tell_owner(&mut self, target: Daemon, bucket: Bucket, kind: Kind, say: Say, token: u64) -> Option<(Place, Position)> {
        let item = Outgoing { bucket, kind, body: say.encode(), keep: Keep::UntilSettled };
        let then = if token == 0 { Then::Silence } else { Then::Token(token) };
        let links = self.links.get_mut(&target)?;
        match links.routes.open_owner(bucket) {
            Some(owner) => Some((owner, links.ends.get_mut(&owner)?.ring.push_routed(item, then, false))),
            None => {
                links.routes.wait(bucket, (item, then, false));
                None
            }
        }
    }

    /// Sends an item to the gateway of a connection. Returns the token if the gateway is already gone, so that the caller settles it at once.
    pub(super) fn tell_gateway(&mut self, kind: Kind, say: Say, token: u64) -> Option<u64> {
        let place = say.conn.place(self.table.among());
        let item = Outgoing { bucket: Bucket::default(), kind, body: say.encode(), keep: Keep::UntilReceived };
        if !self.table.expects(Daemon::Gateway, place) {
            return Some(token);
        }
        self.links.get_mut(&Daemon::Gateway)?.ends.entry(place).or_default().ring.push(item, Then::Token(token));
        None
    }

    pub(super) fn routes(&self, target: Daemon) -> &Routes<Waiting> {
        &self.links[&target].routes
    }

    /// Settles an item at its sender, because its answer has arrived over another link.
    pub(super) fn settle_at(&mut self, target: Daemon, (place, position): (Place, Position)) {
        if let Some(end) = self.links.get_mut(&target).and_then(|links| links.ends.get_mut(&place)) {
            end.ring.settle(position);
        }
    }

    pub(super) fn settle(&mut self, token: u64) {
        if let Some((peer, position)) = self.open.remove(&token)
            && let Some(input) = self.inputs.get_mut(&peer)
        {
            input.inbox.settle(position);
        }
    }

    fn take_table(&mut self) -> Vec<u64> {
        let (table, mut lost) = (&self.table, Vec::new());
        for (target, links) in &mut self.links {
            for place in table.places(*target) {
                links.ends.entry(place).or_default();
            }
            for (_, end) in links.ends.iter_mut().filter(|(place, _)| !table.relies_on(*target, **place)) {
                lost.extend(links.routes.inherit(&mut end.ring).into_iter().filter_map(|(_, then)| token(&then)));
            }
            for (owner, (item, then, seen)) in links.routes.take(table, *target) {
                if let Some(end) = links.ends.get_mut(&owner) {
                    end.ring.push_routed(item, then, seen);
                }
            }
        }
        lost
    }
}

fn token(then: &Then) -> Option<u64> {
    if let Then::Token(token) = then { Some(*token) } else { None }
}

impl Process {
    pub(super) fn new(pid: Pid) -> Self {
        let targets: &[Daemon] = match pid.daemon {
            Daemon::Gateway => &[Daemon::Worker(Pool::User)],
            Daemon::Worker(Pool::User) => &[Daemon::Worker(Pool::Channel), Daemon::Gateway],
            _ => &[Daemon::Gateway],
        };
        let links = |target: &Daemon| (*target, Links { routes: Routes::default(), ends: BTreeMap::new() });
        let io = Io {
            table: Table::default(),
            links: targets.iter().map(links).collect(),
            inputs: BTreeMap::new(),
            open: BTreeMap::new(),
            last_token: 0,
            asks: Vec::new(),
        };
        Self { pid, latest: Table::default(), io, role: Role::new(pid), dials: false }
    }

    /// Returns true when the table has changed.
    pub(super) fn publish(&mut self, own: pb::Table, cluster: cluster::ClusterTable) -> bool {
        let table = Table::merged(own, cluster, &self.latest);
        let changes = table != self.latest;
        self.latest = table;
        changes
    }

    /// Returns the gateways to which messages must be delivered.
    pub(super) fn gateways(&self) -> BTreeMap<u16, Incarnation> {
        let node = |place: Place| if place.is_here() { self.pid.node } else { place.node().0 };
        self.latest.everywhere(Daemon::Gateway).map(|(place, row)| (node(place), row.incarnation)).collect()
    }

    /// Number of items that wait for an owner, and of clients that wait for an answer.
    pub(super) fn waiting(&self) -> usize {
        self.io.links.values().map(|links| links.routes.waiting()).sum::<usize>() + self.role.unanswered()
    }

    /// Preamble for a user worker: all connections.
    fn greeting(&self) -> Option<Bytes> {
        let Role::Gateway(gateway) = &self.role else { return None };
        let mut out = BytesMut::new();
        let mut put = |kind: Kind, say: Say| put_item(&mut out, kind as u8, 0, say.user(), &say.encode());
        put(Kind::SnapshotBegin, Say::default());
        gateway.sessions().for_each(|say| put(Kind::SessionUp, say));
        put(Kind::SnapshotEnd, Say::default());
        Some(out.freeze())
    }

    fn done(&mut self, tokens: impl IntoIterator<Item = u64>) {
        tokens.into_iter().for_each(|token| self.io.settle(token));
    }
}

impl World {
    /// A process reads its newest table.
    pub(super) fn take_table(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        process.io.table = process.latest.clone();
        let lost = process.io.take_table();
        process.done(lost);
        let mut gone = Vec::new();
        if pid.daemon != Daemon::Gateway {
            // Remove senders that are not in the table, as the `LinkServer` of a worker does.
            let Io { table, inputs, .. } = &mut process.io;
            let left = inputs.extract_if(.., |(place, daemon, life), _| !counts(table, *place, *daemon, *life));
            gone.extend(left.map(|(_, input)| (input.from, input.stream)));
        }
        process.role.take_table(&mut process.io);
        for (from, stream) in gone {
            self.carry(pid, from, Box::new(move |w| w.lose_stream(from, pid.daemon, stream)));
        }
        self.dial(pid);
        self.flush(pid);
    }

    /// Opens the missing streams, now or soon.
    fn dial(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        let mut missing = Vec::new();
        for (target, links) in &process.io.links {
            for (place, end) in &links.ends {
                let row = process.io.table.row(*target, *place).filter(|row: &&Row| row.dialable());
                if let Some(row) = row.filter(|row| end.stream == 0 || end.met != row.incarnation) {
                    let node = if place.is_here() { pid.node } else { place.node().0 };
                    missing.push((*place, Pid { node, daemon: *target, life: row.incarnation }));
                }
            }
        }
        let failed = missing.into_iter().filter(|(place, to)| !self.connect(pid, *place, *to)).count();
        let Some(process) = self.process(pid) else { return };
        if failed > 0 && !std::mem::replace(&mut process.dials, true) {
            self.at(pid.node, 20 * MS, move |w| {
                if let Some(process) = w.process(pid) {
                    process.dials = false;
                    w.dial(pid);
                    w.flush(pid);
                }
            });
        }
    }

    /// Connects both ends.
    fn connect(&mut self, pid: Pid, place: Place, to: Pid) -> bool {
        if self.is_cut(pid.node, to.node) || self.process(to).is_none() {
            return false;
        }
        let me: Peer = (seen(pid.node, to.node), pid.daemon, pid.life);
        // Refuse senders that are not in the table, as the `LinkServer` of a worker does.
        if to.daemon != Daemon::Gateway && self.process(to).is_none_or(|to| !counts(&to.io.table, me.0, me.1, me.2)) {
            return false;
        }
        let stream = self.number();
        let Some(process) = self.process(pid) else { return false };
        let Some(end) = process.io.links.get_mut(&to.daemon).and_then(|links| links.ends.get_mut(&place)) else { return false };
        let (meets, first) = (if end.met == to.life { Meets::Same } else { Meets::Blameless }, end.ring.first());
        (end.met, end.stream) = (to.life, stream);
        let Some(receiver) = self.process(to) else { return false };
        let fresh = !receiver.io.inputs.contains_key(&me);
        receiver.io.inputs.retain(|peer, _| *peer == me || (peer.0, peer.1) != (me.0, me.1));
        let input = receiver.io.inputs.entry(me).or_insert_with(|| Input { from: pid, inbox: Inbox::default(), stream, greeted: false });
        input.stream = stream;
        input.inbox.on_hello(first);
        let (received, greeted) = (input.inbox.received(), input.greeted);
        if fresh {
            receiver.role.met(me);
        }
        let Some(process) = self.process(pid) else { return false };
        if let Some(end) = process.io.links.get_mut(&to.daemon).and_then(|links| links.ends.get_mut(&place)) {
            end.ring.on_stream(received, meets);
        }
        if !greeted && let Some(items) = process.greeting() {
            self.carry(pid, to, Box::new(move |w| w.take_batch(to, me, stream, Batch { first: 0, count: 0, items, ask: false })));
        }
        true
    }

    /// Ends the streams between two nodes.
    pub(super) fn lose_streams(&mut self, node: u16, gone: u16) {
        let Some(node_of) = self.nodes.get_mut(&node).filter(|node| node.running) else { return };
        let place_is_gone = |place: &Place| place.node() == NodeId(gone);
        let mut pids = Vec::new();
        for process in node_of.processes.values_mut() {
            let ends = process.io.links.values_mut().flat_map(|links| links.ends.iter_mut());
            ends.filter(|(place, _)| place_is_gone(place)).for_each(|(_, end)| end.stream = 0);
            pids.push(process.pid);
        }
        for pid in pids {
            self.at(node, 10 * MS, move |w| {
                w.dial(pid);
                w.flush(pid);
            });
        }
    }

    /// Handles a stream that the receiver closed because the sender is not in its table.
    fn lose_stream(&mut self, pid: Pid, target: Daemon, stream: u64) {
        let Some(process) = self.process(pid) else { return };
        let ends = process.io.links.get_mut(&target).into_iter().flat_map(|links| links.ends.values_mut());
        ends.filter(|end| end.stream == stream).for_each(|end| end.stream = 0);
        self.dial(pid);
        self.flush(pid);
    }

    /// Sends items as far as possible, and applies the results.
    pub(super) fn flush(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        let (mut batches, mut reports) = (Vec::new(), Vec::new());
        for (target, links) in &mut process.io.links {
            for (place, end) in links.ends.iter_mut().filter(|(_, end)| end.stream > 0) {
                let node = if place.is_here() { pid.node } else { place.node().0 };
                while let Some(batch) = end.ring.next_batch() {
                    batches.push((Pid { node, daemon: *target, life: end.met }, end.stream, batch));
                }
            }
        }
        for input in process.io.inputs.values_mut().filter(|input| input.inbox.owes() != Owes::Nothing) {
            reports.extend(input.inbox.take_report().map(|report| (input.from, input.stream, report)));
        }
        let asks = std::mem::take(&mut process.io.asks);
        for (to, stream, batch) in batches {
            let me: Peer = (seen(pid.node, to.node), pid.daemon, pid.life);
            self.carry(pid, to, Box::new(move |w| w.take_batch(to, me, stream, batch)));
        }
        for (to, stream, report) in reports {
            let me = seen(pid.node, to.node);
            self.carry(pid, to, Box::new(move |w| w.take_report(to, pid.daemon, me, stream, &report)));
        }
        asks.into_iter().for_each(|ask| self.ask(pid, ask));
    }

    fn take_batch(&mut self, pid: Pid, from: Peer, stream: u64, batch: Batch) {
        let Some(process) = self.process(pid) else { return };
        let Some(input) = process.io.inputs.get_mut(&from).filter(|input| input.stream == stream) else { return };
        input.greeted |= batch.first == 0;
        let items = input.inbox.on_batch(batch.first, &batch.items, batch.ask).expect("own bytes");
        let mut heard = Vec::new();
        for item in items {
            let io = &mut process.io;
            io.last_token += 1;
            let (token, say) = (io.last_token, Say::decode(item.body));
            if item.position > 0 {
                io.open.insert(token, (from, item.position));
            }
            if pid.daemon == Daemon::Gateway {
                io.settle(token);
                heard.push((item.kind, say));
            } else {
                process.role.take(io, from, token, item.kind, say);
            }
        }
        if !heard.is_empty() {
            // The reactor of the process reads the items a moment later.
            let look = move |w: &mut Self| {
                let without = w.without;
                let Some(process) = w.process(pid) else { return };
                heard.into_iter().for_each(|(kind, say)| process.role.hear(&mut process.io, from.0, kind, say, without));
                w.flush(pid);
            };
            self.read(pid, pid, Box::new(look));
        }
        self.flush(pid);
    }

    fn take_report(&mut self, pid: Pid, target: Daemon, place: Place, stream: u64, report: &Report) {
        let Some(process) = self.process(pid) else { return };
        let end = process.io.links.get_mut(&target).and_then(|links| links.ends.get_mut(&place)).filter(|end| end.stream == stream);
        let Some(end) = end else { return };
        let mut done = Vec::new();
        end.ring.on_report(report, &mut done);
        process.done(done.iter().filter_map(token));
        self.flush(pid);
    }
}

/// Returns a place of one node, as another node sees it.
fn seen(node: u16, by: u16) -> Place {
    if node == by { Place::here(0) } else { Place::new(NodeId(node), 0) }
}
