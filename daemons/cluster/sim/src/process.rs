//! Model of a process: the ends of its links, as in `LinkSet` and `LinkServer`, without sockets and tasks.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use wk_link::Attempt;
use wk_link::inbox::{AckUrgency, Acks, Inbox};
use wk_link::item::Kind;
use wk_link::item_header::put_item;
use wk_link::outbox::{Batch, Completion, Outbox, Outgoing, Position, Restart, RetainUntil};
use wk_link::receiver::is_current_sender;
use wk_link::routes::{Routes, WaitingItem};
use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_rpc::{InstanceRow, Table};
use wk_types::{Bucket, ConnId, Daemon, Incarnation, NodeId, Pool, ProcessAddr};

use crate::roles::{Role, USER};
use crate::scenario::Protection;
use crate::simulator::{MS, SHARDS, Simulator};

/// Identifies one run of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pid {
    pub(crate) node: NodeId,
    pub(crate) daemon: Daemon,
    pub(crate) incarnation: Incarnation,
}

/// Body of every item.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ItemBody {
    pub(crate) conn: ConnId,
    /// Message id.
    pub(crate) id: u64,
    /// Key of the connection.
    pub(crate) key: u64,
    pub(crate) uid: u64,
}

impl ItemBody {
    fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        [self.conn.0, self.id, self.key, self.uid].into_iter().for_each(|field| out.put_u64_le(field));
        out.freeze()
    }

    fn decode(mut bytes: Bytes) -> Self {
        let mut field = || bytes.get_u64_le();
        Self { conn: ConnId(field()), id: field(), key: field(), uid: field() }
    }

    pub(crate) fn user_bucket(self) -> Bucket {
        bucket_for(self.uid)
    }

    /// Returns the channel to which this user sends.
    pub(crate) fn channel_bucket(self) -> Bucket {
        bucket_for(self.uid / u64::from(SHARDS))
    }
}

/// Returns the bucket of a shard, modulo their number. Each shard has one bucket in use, whose index is its number.
pub(crate) fn bucket_for(shard: u64) -> Bucket {
    u16::try_from(shard % u64::from(SHARDS)).ok().and_then(Bucket::from_index).unwrap_or_default()
}

/// A sender, as its receivers see it.
pub(crate) type PeerId = (ProcessAddr, Daemon, Incarnation);

/// Effect that a process requests from the simulated world, outside the links.
pub(crate) enum Effect {
    /// Send the write with this id to the log.
    Write(u64),
    /// The message is stored, and its client knows it.
    Acked(ItemBody),
    /// The client has received its CONNACK.
    LoggedIn(ConnId),
    /// The message has reached its receivers.
    Delivered(u64),
    /// A message of a client is refused.
    Refused(ConnId, &'static str),
    /// Send the next message of this bucket to its receivers.
    FanOut(Bucket),
}

/// Links to one kind of daemon.
#[derive(Default)]
struct Links {
    routes: Routes<WaitingItem>,
    /// Without [`Protection::ReplayOrder`]: items that were taken back, and are sent after the newer ones.
    replays: Vec<WaitingItem>,
    senders: BTreeMap<ProcessAddr, SenderEnd>,
}

#[derive(Default)]
struct SenderEnd {
    outbox: Outbox,
    /// Run of the receiver that was last connected.
    receiver_incarnation: Incarnation,
    /// Current stream; 0: none.
    stream: u64,
}

struct ReceiverEnd {
    from: Pid,
    inbox: Inbox,
    stream: u64,
    /// True when the preamble has arrived.
    has_preamble: bool,
}

/// Links and table of a process, for its role.
pub(crate) struct ProcessIo {
    pub(crate) table: Table,
    links: BTreeMap<Daemon, Links>,
    receivers: BTreeMap<PeerId, ReceiverEnd>,
    /// Unsettled items by token.
    unsettled: BTreeMap<u64, (PeerId, Position)>,
    last_token: u64,
    pub(crate) effects: Vec<Effect>,
}

pub(crate) struct Process {
    pub(crate) pid: Pid,
    /// Newest table, which the process may not have read yet.
    latest_table: Table,
    pub(crate) io: ProcessIo,
    pub(crate) role: Role,
    /// Epoch of the newest map for which the process has done its part of a move.
    pub(crate) acked_epoch: u64,
    redial_scheduled: bool,
}

impl ProcessIo {
    /// Sends an item to the owner of a bucket. Returns its location, unless it waits for an owner.
    pub(crate) fn send_to_owner(
        &mut self,
        target: Daemon,
        bucket: Bucket,
        kind: Kind,
        body: ItemBody,
        token: u64,
    ) -> Option<(ProcessAddr, Position)> {
        let item = Outgoing { bucket, kind, body: body.encode(), retain_until: RetainUntil::Settled };
        let completion = if token == 0 { Completion::Ignore } else { Completion::Token(token) };
        let links = self.links.get_mut(&target)?;
        match links.routes.active_owner(bucket) {
            Some(owner) => {
                Some((owner, links.senders.get_mut(&owner)?.outbox.push_routed(item, completion, Attempt::First)))
            }
            None => {
                links.routes.push_waiting(bucket, (item, completion, Attempt::First));
                None
            }
        }
    }

    /// Sends an item to the gateway of a connection. Returns the token if the gateway is already gone, so that the
    /// caller settles it at once.
    pub(crate) fn send_to_gateway(&mut self, kind: Kind, body: ItemBody, token: u64) -> Option<u64> {
        let addr = body.conn.gateway_addr(self.table.cluster_node_id());
        let item =
            Outgoing { bucket: Bucket::default(), kind, body: body.encode(), retain_until: RetainUntil::Received };
        if !self.table.is_expected(Daemon::Gateway, addr) {
            return Some(token);
        }
        self.links
            .get_mut(&Daemon::Gateway)?
            .senders
            .entry(addr)
            .or_default()
            .outbox
            .push(item, Completion::Token(token));
        None
    }

    pub(crate) fn routes(&self, target: Daemon) -> &Routes<WaitingItem> {
        &self.links[&target].routes
    }

    /// Settles an item at its sender, because its response has arrived over another link.
    pub(crate) fn settle_at_sender(&mut self, target: Daemon, (addr, position): (ProcessAddr, Position)) {
        if let Some(sender) = self.links.get_mut(&target).and_then(|links| links.senders.get_mut(&addr)) {
            sender.outbox.settle(position);
        }
    }

    pub(crate) fn settle(&mut self, token: u64) {
        if let Some((peer, position)) = self.unsettled.remove(&token)
            && let Some(receiver) = self.receivers.get_mut(&peer)
        {
            receiver.inbox.settle(position);
        }
    }

    fn apply_table(&mut self, disabled: Option<Protection>) -> Vec<u64> {
        let table = &self.table;
        let mut lost = Vec::new();
        for (target, links) in &mut self.links {
            for addr in table.addrs(*target) {
                links.senders.entry(addr).or_default();
            }
            for (_, sender) in links.senders.iter_mut().filter(|(addr, _)| !table.is_expected_active(*target, **addr)) {
                if disabled == Some(Protection::ReplayOrder) {
                    links.replays.extend(sender.outbox.take_routed());
                }
                lost.extend(
                    links
                        .routes
                        .reclaim_from(&mut sender.outbox)
                        .into_iter()
                        .filter_map(|(_, completion)| completion_token(&completion)),
                );
            }
            if *target == Daemon::Gateway {
                continue;
            }
            for (owner, (item, completion, attempt)) in links.routes.apply_table(table, *target) {
                if let Some(sender) = links.senders.get_mut(&owner) {
                    sender.outbox.push_routed(item, completion, attempt);
                }
            }
            for (item, completion, attempt) in std::mem::take(&mut links.replays) {
                match links.routes.active_owner(item.bucket).and_then(|owner| links.senders.get_mut(&owner)) {
                    Some(sender) => _ = sender.outbox.push_routed(item, completion, attempt),
                    None => links.replays.push((item, completion, attempt)),
                }
            }
        }
        lost
    }
}

fn completion_token(completion: &Completion) -> Option<u64> {
    if let Completion::Token(token) = completion { Some(*token) } else { None }
}

impl Process {
    pub(crate) fn new(pid: Pid) -> Self {
        let targets: &[Daemon] = match pid.daemon {
            Daemon::Gateway => &[Daemon::Worker(Pool::User)],
            Daemon::Worker(Pool::User) => &[Daemon::Worker(Pool::Channel), Daemon::Gateway],
            _ => &[Daemon::Gateway],
        };
        let links = |target: &Daemon| (*target, Links::default());
        let io = ProcessIo {
            table: Table::default(),
            links: targets.iter().map(links).collect(),
            receivers: BTreeMap::new(),
            unsettled: BTreeMap::new(),
            last_token: 0,
            effects: Vec::new(),
        };
        Self { pid, latest_table: Table::default(), io, role: Role::new(pid), acked_epoch: 0, redial_scheduled: false }
    }

    /// Returns true when the table has changed.
    pub(crate) fn publish(&mut self, local_table: pb::Table, cluster: cluster::ClusterTable) -> bool {
        let table = Table::merged(local_table, cluster, &self.latest_table);
        let changed = table != self.latest_table;
        self.latest_table = table;
        changed
    }

    /// Returns the gateways to which messages must be delivered.
    pub(crate) fn gateways(&self) -> BTreeMap<NodeId, Incarnation> {
        let node = |addr: ProcessAddr| if addr.is_local() { self.pid.node } else { addr.node() };
        self.latest_table
            .rows_on_all_nodes(Daemon::Gateway)
            .filter(|(_, row)| row.is_dialable())
            .map(|(addr, row)| (node(addr), row.incarnation))
            .collect()
    }

    /// Number of items that wait for an owner, and of clients that wait for a response.
    pub(crate) fn waiting_count(&self) -> usize {
        self.io.links.values().map(|links| links.routes.waiting_count()).sum::<usize>() + self.role.pending_requests()
    }

    /// Acknowledges the current table if no item of a moving bucket is left. Returns true if it was new.
    fn try_ack_table(&mut self) -> bool {
        let is_settled = |links: &Links| {
            links.senders.values().all(|sender| !sender.outbox.has_pending_in(links.routes.migrating()))
        };
        let epoch = self.io.table.source_epochs().cluster;
        let can_ack = epoch > self.acked_epoch
            && self.io.links.iter().all(|(target, links)| *target == Daemon::Gateway || is_settled(links))
            && self.role.has_drained(&self.io.table);
        if can_ack {
            self.acked_epoch = epoch;
        }
        can_ack
    }

    /// In the second step of a move, a gateway sends its sessions to their next owners.
    fn transfer_sessions(&mut self) {
        let Role::Gateway(gateway) = &self.role else { return };
        let ProcessIo { table, links, .. } = &mut self.io;
        for body in gateway.sessions() {
            let bucket = body.user_bucket();
            let next_owner = table.next_owner(USER, bucket).filter(|_| table.is_bucket_draining(USER, bucket));
            if let Some(sender) = next_owner.and_then(|addr| links.get_mut(&USER)?.senders.get_mut(&addr)) {
                let item = Outgoing {
                    bucket,
                    kind: Kind::SessionUp,
                    body: body.encode(),
                    retain_until: RetainUntil::Received,
                };
                sender.outbox.push(item, Completion::Ignore);
            }
        }
    }

    /// Preamble for a user worker: the connections of the buckets that it owns, or gets in the next step.
    fn preamble(&self, to: ProcessAddr) -> Option<Bytes> {
        let Role::Gateway(gateway) = &self.role else { return None };
        let table = &self.io.table;
        let is_wanted = |bucket: Bucket| {
            table.owner(USER, bucket) == Some(to)
                || (table.is_bucket_draining(USER, bucket) && table.next_owner(USER, bucket) == Some(to))
        };
        let mut out = BytesMut::new();
        let mut put =
            |kind: Kind, body: ItemBody| put_item(&mut out, kind as u8, 0, body.user_bucket(), &body.encode());
        put(Kind::SnapshotBegin, ItemBody::default());
        gateway.sessions().filter(|body| is_wanted(body.user_bucket())).for_each(|body| put(Kind::SessionUp, body));
        put(Kind::SnapshotEnd, ItemBody::default());
        Some(out.freeze())
    }

    fn settle_all(&mut self, tokens: impl IntoIterator<Item = u64>) {
        tokens.into_iter().for_each(|token| self.io.settle(token));
    }
}

impl Simulator {
    /// A process reads its newest table.
    pub(crate) fn apply_table(&mut self, pid: Pid) {
        let disabled = self.scenario.disabled;
        let Some(process) = self.process(pid).filter(|process| process.io.table != process.latest_table) else {
            return;
        };
        let previous = std::mem::replace(&mut process.io.table, process.latest_table.clone());
        let lost = process.io.apply_table(disabled);
        process.settle_all(lost);
        let mut gone = Vec::new();
        if pid.daemon != Daemon::Gateway {
            // Remove senders that are not in the table, as the `LinkServer` of a worker does.
            let ProcessIo { table, receivers, .. } = &mut process.io;
            receivers.retain(|(addr, daemon, incarnation), receiver| {
                let is_current = is_current_sender(table, *addr, *daemon, *incarnation);
                if !is_current {
                    gone.push((receiver.from, receiver.stream));
                }
                is_current
            });
        }
        process.role.apply_table(&mut process.io, &previous);
        if disabled != Some(Protection::SessionTransfer) {
            process.transfer_sessions();
        }
        for (from, stream) in gone {
            self.send_to_process(pid, from, Box::new(move |sim| sim.on_stream_closed(from, pid.daemon, stream)));
        }
        self.dial(pid);
        self.flush(pid);
    }

    /// Opens the missing streams, now or soon.
    fn dial(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        let mut missing = Vec::new();
        for (target, links) in &process.io.links {
            for (addr, sender) in &links.senders {
                let row = process.io.table.row(*target, *addr).filter(|row: &&InstanceRow| row.is_dialable());
                if let Some(row) =
                    row.filter(|row| sender.stream == 0 || sender.receiver_incarnation != row.incarnation)
                {
                    let node = if addr.is_local() { pid.node } else { addr.node() };
                    missing.push((*addr, Pid { node, daemon: *target, incarnation: row.incarnation }));
                }
            }
        }
        let failed = missing.into_iter().filter(|(addr, to)| !self.connect(pid, *addr, *to)).count();
        let Some(process) = self.process(pid) else { return };
        if failed > 0 && !std::mem::replace(&mut process.redial_scheduled, true) {
            self.schedule(pid.node, 100 * MS, move |sim| {
                if let Some(process) = sim.process(pid) {
                    process.redial_scheduled = false;
                    sim.dial(pid);
                    sim.flush(pid);
                }
            });
        }
    }

    /// Connects both ends.
    fn connect(&mut self, pid: Pid, addr: ProcessAddr, to: Pid) -> bool {
        self.check_tunnel(pid.node, to.node);
        if !self.has_tunnel(pid.node, to.node) || self.process(to).is_none() || !self.opens_link(pid, to) {
            return false;
        }
        let self_peer: PeerId = (addr_seen_by(pid.node, to.node), pid.daemon, pid.incarnation);
        // Refuse senders that are not in the table, as the `LinkServer` of a worker does.
        if to.daemon != Daemon::Gateway
            && self.process(to).is_none_or(|to| !is_current_sender(&to.io.table, self_peer.0, self_peer.1, self_peer.2))
        {
            return false;
        }
        let stream = self.next_id();
        let Some(process) = self.process(pid) else { return false };
        let Some(sender) = process.io.links.get_mut(&to.daemon).and_then(|links| links.senders.get_mut(&addr)) else {
            return false;
        };
        let restart = if sender.receiver_incarnation == to.incarnation {
            Restart::NotRestarted
        } else {
            Restart::AfterUnrelatedExit
        };
        let first = sender.outbox.first_position();
        (sender.receiver_incarnation, sender.stream) = (to.incarnation, stream);
        let Some(receiver) = self.process(to) else { return false };
        let is_first_stream = !receiver.io.receivers.contains_key(&self_peer);
        receiver.io.receivers.retain(|peer, _| *peer == self_peer || (peer.0, peer.1) != (self_peer.0, self_peer.1));
        let receiver_end = receiver.io.receivers.entry(self_peer).or_insert_with(|| ReceiverEnd {
            from: pid,
            inbox: Inbox::default(),
            stream,
            has_preamble: false,
        });
        receiver_end.stream = stream;
        receiver_end.inbox.on_hello(first);
        let received = receiver_end.inbox.received();
        let has_preamble = receiver_end.has_preamble;
        if is_first_stream {
            receiver.role.on_new_sender(self_peer);
        }
        let Some(process) = self.process(pid) else { return false };
        if let Some(sender) = process.io.links.get_mut(&to.daemon).and_then(|links| links.senders.get_mut(&addr)) {
            sender.outbox.on_stream_open(received, restart);
        }
        if !has_preamble && let Some(items) = process.preamble(addr) {
            self.send_to_process(
                pid,
                to,
                Box::new(move |sim| {
                    sim.on_batch(to, self_peer, stream, Batch { first: 0, count: 0, items, wants_ack: false })
                }),
            );
        }
        true
    }

    /// Ends the streams between two nodes.
    pub(crate) fn close_streams(&mut self, node: NodeId, peer_node: NodeId) {
        let is_on_peer_node = |addr: &ProcessAddr| addr.node() == peer_node;
        let mut pids = Vec::new();
        for process in self.node_mut(node).processes.values_mut() {
            let senders = process.io.links.values_mut().flat_map(|links| links.senders.iter_mut());
            senders.filter(|(addr, _)| is_on_peer_node(addr)).for_each(|(_, sender)| sender.stream = 0);
            pids.push(process.pid);
        }
        for pid in pids {
            self.schedule(node, 10 * MS, move |sim| {
                sim.dial(pid);
                sim.flush(pid);
            });
        }
    }

    /// Handles a stream that the receiver closed because the sender is not in its table.
    fn on_stream_closed(&mut self, pid: Pid, target: Daemon, stream: u64) {
        let Some(process) = self.process(pid) else { return };
        let senders = process.io.links.get_mut(&target).into_iter().flat_map(|links| links.senders.values_mut());
        senders.filter(|sender| sender.stream == stream).for_each(|sender| sender.stream = 0);
        self.dial(pid);
        self.flush(pid);
    }

    /// Sends items as far as possible, applies the results, and acknowledges the table when that is due.
    pub(crate) fn flush(&mut self, pid: Pid) {
        let Some(process) = self.process(pid) else { return };
        let mut batches = Vec::new();
        let mut pending_acks = Vec::new();
        for (target, links) in &mut process.io.links {
            for (addr, sender) in links.senders.iter_mut().filter(|(_, sender)| sender.stream > 0) {
                let node = if addr.is_local() { pid.node } else { addr.node() };
                while let Some(batch) = sender.outbox.next_batch() {
                    batches.push((
                        Pid { node, daemon: *target, incarnation: sender.receiver_incarnation },
                        sender.stream,
                        batch,
                    ));
                }
            }
        }
        for receiver in
            process.io.receivers.values_mut().filter(|receiver| receiver.inbox.ack_urgency() != AckUrgency::Idle)
        {
            pending_acks.extend(receiver.inbox.take_acks().map(|acks| (receiver.from, receiver.stream, acks)));
        }
        let effects = std::mem::take(&mut process.io.effects);
        if process.try_ack_table() {
            self.report_epochs(pid.node);
        }
        for (to, stream, batch) in batches {
            let from: PeerId = (addr_seen_by(pid.node, to.node), pid.daemon, pid.incarnation);
            self.send_to_process(pid, to, Box::new(move |sim| sim.on_batch(to, from, stream, batch)));
        }
        for (to, stream, acks) in pending_acks {
            let from = addr_seen_by(pid.node, to.node);
            self.send_to_process(pid, to, Box::new(move |sim| sim.on_acks(to, pid.daemon, from, stream, &acks)));
        }
        effects.into_iter().for_each(|effect| self.apply_effect(pid, effect));
    }

    fn on_batch(&mut self, pid: Pid, from: PeerId, stream: u64, batch: Batch) {
        let Some(process) = self.process(pid) else { return };
        let Some(receiver) = process.io.receivers.get_mut(&from).filter(|receiver| receiver.stream == stream) else {
            return;
        };
        receiver.has_preamble |= batch.first == 0;
        let items = receiver.inbox.on_batch(batch.first, &batch.items, batch.wants_ack).expect("own bytes");
        let mut received = Vec::new();
        for item in items {
            let io = &mut process.io;
            io.last_token += 1;
            let token = io.last_token;
            let body = ItemBody::decode(item.body);
            if item.position > 0 {
                io.unsettled.insert(token, (from, item.position));
            }
            if pid.daemon == Daemon::Gateway {
                io.settle(token);
                received.push((item.kind, body));
            } else {
                process.role.on_item(io, from, token, item.kind, body);
            }
        }
        if !received.is_empty() {
            // The reactor of the process reads the items a moment later.
            let process_items = move |sim: &mut Self| {
                let disabled = sim.scenario.disabled;
                let Some(process) = sim.process(pid) else { return };
                received.into_iter().for_each(|(kind, body)| {
                    process.role.on_gateway_item(&mut process.io, from.0, kind, body, disabled)
                });
                sim.flush(pid);
            };
            self.deliver_local(pid, pid, Box::new(process_items));
        }
        self.flush(pid);
    }

    fn on_acks(&mut self, pid: Pid, target: Daemon, addr: ProcessAddr, stream: u64, acks: &Acks) {
        let Some(process) = self.process(pid) else { return };
        let sender = process
            .io
            .links
            .get_mut(&target)
            .and_then(|links| links.senders.get_mut(&addr))
            .filter(|sender| sender.stream == stream);
        let Some(sender) = sender else { return };
        let mut done = Vec::new();
        sender.outbox.on_acks(acks, &mut done);
        process.settle_all(done.iter().filter_map(completion_token));
        self.flush(pid);
    }
}

/// Returns an address of one node, as another node sees it.
fn addr_seen_by(node: NodeId, viewer: NodeId) -> ProcessAddr {
    if node == viewer { ProcessAddr::local(0) } else { ProcessAddr::new(node, 0) }
}
