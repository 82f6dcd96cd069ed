//! Minimal models of gateways, user workers and channel workers. They do only what is needed to check the delivery
//! guarantees.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use wk_rpc::Table;
use wk_types::{Bucket, ConnId, Daemon, NodeId, Pool, ProcessAddr};

use super::Protection;
use super::message_log::LogWrite;
use super::process::{CHANNELS, Effect, ItemBody, PeerId, Pid, ProcessIo, channel_bucket_for};
use super::simulator::{LOAD_DURATION, MS, Simulator, Time, Violation};
use crate::gateways::{GatewayIncarnation, GatewayTracker, SessionFilter};
use crate::item::Kind;
use crate::outbox::Position;
use crate::routes::ResponseValidity;

pub(super) const USER: Daemon = Daemon::Worker(Pool::User);
const CHANNEL: Daemon = Daemon::Worker(Pool::Channel);

/// A write without a response is retried after this time.
const WRITE_TIMEOUT: u64 = 100 * MS;

pub(super) enum Role {
    Gateway(Gateway),
    UserWorker(UserWorker),
    ChannelWorker(ChannelWorker),
}

impl Role {
    pub(super) fn new(pid: Pid) -> Self {
        match pid.daemon {
            Daemon::Gateway => Self::Gateway(Gateway::default()),
            USER => Self::UserWorker(UserWorker::default()),
            _ => Self::ChannelWorker(ChannelWorker::default()),
        }
    }

    pub(super) fn apply_table(&mut self, io: &mut ProcessIo, previous: &Table) {
        match self {
            Self::Gateway(_) => {}
            Self::UserWorker(user) => user.apply_table(io, previous),
            Self::ChannelWorker(channel) => channel.apply_table(io),
        }
    }

    /// False while a worker has work left in the second step of a move.
    pub(super) fn has_drained(&self, table: &Table) -> bool {
        match self {
            Self::Gateway(_) => true,
            Self::UserWorker(user) => !table.is_pool_draining(USER) || user.gateways.has_all_snapshots(),
            Self::ChannelWorker(channel) => channel.buckets.iter().all(|(bucket, state)| {
                !table.is_bucket_draining(CHANNEL, *bucket)
                    || (state.is_idle() && channel.writes.values().all(|(other, _)| other != bucket))
            }),
        }
    }

    /// Handles the first connection of a sender.
    pub(super) fn on_new_sender(&mut self, (addr, daemon, incarnation): PeerId) {
        if let (Self::UserWorker(user), Daemon::Gateway) = (self, daemon) {
            let filter = user.gateways.on_new_incarnation(GatewayIncarnation { addr, incarnation });
            user.remove_stale(filter);
        }
    }

    /// Number of logins and messages without a response.
    pub(super) fn pending_requests(&self) -> usize {
        let Self::Gateway(gateway) = self else { return 0 };
        gateway.clients.values().map(|client| client.in_flight.len() + usize::from(client.session.key == 0)).sum()
    }

    /// Handles an item at a worker.
    pub(super) fn on_item(
        &mut self,
        io: &mut ProcessIo,
        (addr, _, incarnation): PeerId,
        token: u64,
        kind: Kind,
        body: ItemBody,
    ) {
        match self {
            Self::Gateway(_) => {}
            Self::UserWorker(user) => {
                user.on_item(io, &UserItem { from: GatewayIncarnation { addr, incarnation }, token, kind, body })
            }
            Self::ChannelWorker(channel) => channel.on_item(io, token, body),
        }
    }

    /// Handles an item at a gateway.
    pub(super) fn on_gateway_item(
        &mut self,
        io: &mut ProcessIo,
        from: ProcessAddr,
        kind: Kind,
        body: ItemBody,
        disabled: Option<Protection>,
    ) {
        if let Self::Gateway(gateway) = self {
            gateway.on_gateway_item(io, from, kind, body, disabled);
        }
    }
}

/// Clients of a gateway.
#[derive(Default)]
pub(super) struct Gateway {
    clients: BTreeMap<ConnId, Client>,
    /// True when the clients of this gateway have missed a message.
    pub(super) missed_message: bool,
}

#[derive(Default)]
struct Client {
    session: ItemBody,
    /// Messages without a response, and their locations.
    in_flight: BTreeMap<u64, Option<(ProcessAddr, Position)>>,
}

impl Gateway {
    /// Returns the connections that are logged in.
    pub(super) fn sessions(&self) -> impl Iterator<Item = ItemBody> {
        self.clients.values().map(|client| client.session).filter(|body| body.key > 0)
    }

    fn on_gateway_item(
        &mut self,
        io: &mut ProcessIo,
        from: ProcessAddr,
        kind: Kind,
        body: ItemBody,
        disabled: Option<Protection>,
    ) {
        let Some(client) = self.clients.get_mut(&body.conn) else { return };
        if kind == Kind::Sendack {
            if let Some(ticket) = client.in_flight.remove(&body.id) {
                ticket.into_iter().for_each(|ticket| io.settle_at_sender(USER, ticket));
                io.effects.push(Effect::Acked(body.id));
            }
            return;
        }
        if client.session.key > 0 {
            return;
        }
        client.session.key = body.key;
        if io.routes(USER).response_validity(from, body.user_bucket()) != ResponseValidity::Valid
            && disabled != Some(Protection::LoginForwarding)
        {
            io.send_to_owner(USER, body.user_bucket(), Kind::SessionUp, body, 0);
        }
    }
}

/// Connections of users.
#[derive(Default)]
pub(super) struct UserWorker {
    gateways: GatewayTracker,
    sessions: BTreeMap<ConnId, (GatewayIncarnation, ItemBody)>,
    parked: VecDeque<UserItem>,
}

struct UserItem {
    from: GatewayIncarnation,
    token: u64,
    kind: Kind,
    body: ItemBody,
}

impl UserWorker {
    fn remove_stale(&mut self, filter: SessionFilter) {
        self.sessions.retain(|_, (gateway, _)| !filter.matches(*gateway));
    }

    fn apply_table(&mut self, io: &mut ProcessIo, previous: &Table) {
        let table = &io.table;
        for filter in self.gateways.apply_table(table) {
            self.remove_stale(filter);
        }
        if !table.is_moving(USER) && previous.is_moving(USER) {
            self.sessions
                .retain(|_, (_, body)| table.owner(USER, body.user_bucket()).is_none_or(ProcessAddr::is_local));
        }
        self.unpark(io);
    }

    fn unpark(&mut self, io: &mut ProcessIo) {
        std::mem::take(&mut self.parked).into_iter().for_each(|item| self.on_item(io, &item));
    }

    fn on_item(&mut self, io: &mut ProcessIo, item: &UserItem) {
        let UserItem { from, token, kind, body } = *item;
        match kind {
            Kind::SnapshotBegin => {
                let filter = self.gateways.begin_snapshot(from);
                self.remove_stale(filter);
            }
            Kind::SnapshotEnd => {
                self.gateways.end_snapshot(from);
                self.unpark(io);
            }
            Kind::SessionUp => {
                self.sessions.insert(body.conn, (from, body));
                io.settle(token);
            }
            Kind::Closed => {
                self.sessions.remove(&body.conn);
                let parked = self
                    .parked
                    .iter()
                    .position(|item| item.body.conn == body.conn)
                    .and_then(|index| self.parked.remove(index));
                parked.into_iter().for_each(|item| io.settle(item.token));
                io.settle(token);
            }
            Kind::Connect if self.sessions.contains_key(&body.conn) => io.settle(token),
            Kind::Connect if !self.gateways.has_all_snapshots() => {
                self.parked.push_back(UserItem { from, token, kind, body })
            }
            Kind::Connect => {
                // No other worker can choose the same key.
                let body = ItemBody { key: token << 20 | u64::from(io.table.node_id.0), ..body };
                self.sessions.insert(body.conn, (from, body));
                io.send_to_gateway(Kind::Connack, body, token).into_iter().for_each(|token| io.settle(token));
            }
            _ => match self.sessions.get(&body.conn) {
                Some((_, session)) if session.key == body.key => {
                    io.send_to_owner(CHANNEL, body.channel_bucket(), Kind::ChannelSend, body, token);
                }
                None if !self.gateways.has_snapshot(from.addr) => {
                    self.parked.push_back(UserItem { from, token, kind, body })
                }
                session => {
                    io.effects
                        .push(Effect::Refused(body.conn, if session.is_some() { "other keys" } else { "not known" }));
                    io.settle(token);
                }
            },
        }
    }
}

/// Channels of a worker.
#[derive(Default)]
pub(super) struct ChannelWorker {
    buckets: BTreeMap<Bucket, BucketState>,
    /// Writes without a response.
    writes: BTreeMap<u64, (Bucket, LogWrite)>,
    last_write_id: u64,
}

#[derive(Default)]
struct BucketState {
    /// True when the table names this worker as the owner.
    is_owned: bool,
    /// True when this worker has completed the takeover of the bucket.
    is_open: bool,
    /// Log entry with which this worker took over the bucket.
    takeover_index: usize,
    waiting: VecDeque<(u64, ItemBody)>,
    appending: Option<(u64, ItemBody)>,
    /// Entries that have not reached their receivers.
    undelivered: BTreeMap<usize, u64>,
    fan_out_scheduled: bool,
    /// All messages before the log entry `cursor` have been delivered. `saved_cursor` is the last value of `cursor`
    /// that was written to the log.
    cursor: usize,
    saved_cursor: usize,
}

impl BucketState {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.undelivered.is_empty() && self.cursor <= self.saved_cursor
    }
}

impl ChannelWorker {
    fn apply_table(&mut self, io: &mut ProcessIo) {
        for bucket in (0..CHANNELS).map(channel_bucket_for).collect::<BTreeSet<_>>() {
            let is_owned = io.table.owner(CHANNEL, bucket).is_some_and(ProcessAddr::is_local);
            let state = self.buckets.entry(bucket).or_default();
            match (std::mem::replace(&mut state.is_owned, is_owned), is_owned) {
                (false, true) => self.write(io, bucket, LogWrite::TakeOver),
                (true, false) => {
                    let BucketState { waiting, appending, .. } = std::mem::take(state);
                    let stranded = waiting.into_iter().chain(appending);
                    io.effects.extend(stranded.map(|(_, body)| Effect::Refused(body.conn, "bucket has moved")));
                }
                _ => {}
            }
        }
    }

    fn write(&mut self, io: &mut ProcessIo, bucket: Bucket, log_write: LogWrite) {
        self.last_write_id += 1;
        self.writes.insert(self.last_write_id, (bucket, log_write));
        io.effects.push(Effect::Write(self.last_write_id));
    }

    fn on_item(&mut self, io: &mut ProcessIo, token: u64, body: ItemBody) {
        self.buckets.entry(body.channel_bucket()).or_default().waiting.push_back((token, body));
        self.advance(io, body.channel_bucket());
    }

    fn advance(&mut self, io: &mut ProcessIo, bucket: Bucket) {
        let Some(state) = self.buckets.get_mut(&bucket).filter(|state| state.is_open) else { return };
        if !state.undelivered.is_empty() && !std::mem::replace(&mut state.fan_out_scheduled, true) {
            io.effects.push(Effect::FanOut(bucket));
        }
        let should_save = state.undelivered.is_empty() && state.cursor > state.saved_cursor;
        let cursor = LogWrite::Cursor(state.cursor);
        if state.appending.is_none()
            && let Some((token, body)) = state.waiting.pop_front()
        {
            state.appending = Some((token, body));
            self.write(io, bucket, LogWrite::Append { conn: body.conn.0, id: body.id });
        }
        if should_save && !self.writes.values().any(|log_write| *log_write == (bucket, cursor)) {
            self.write(io, bucket, cursor);
        }
    }

    /// Sends the waiting messages to their receivers.
    fn fan_out(&mut self, io: &mut ProcessIo, bucket: Bucket) {
        let Some(state) = self.buckets.get_mut(&bucket) else { return };
        state.fan_out_scheduled = false;
        if state.is_open {
            for (index, id) in std::mem::take(&mut state.undelivered) {
                state.cursor = index + 1;
                io.effects.push(Effect::Delivered(id));
            }
        }
        self.advance(io, bucket);
    }

    /// Handles the response to a write. `journal` has the messages of the bucket after its cursor, in the replica of
    /// this node.
    fn on_written(&mut self, io: &mut ProcessIo, write_id: u64, index: usize, journal: Vec<(usize, u64)>) {
        let Some((bucket, log_write)) = self.writes.remove(&write_id) else { return };
        let Some(state) = self.buckets.get_mut(&bucket) else { return };
        match log_write {
            LogWrite::TakeOver => {
                state.is_open = true;
                state.takeover_index = index;
                state.undelivered = journal.into_iter().collect();
                state.cursor = state.undelivered.first_key_value().map_or(index, |(first, _)| *first);
            }
            LogWrite::Cursor(cursor) => state.saved_cursor = state.saved_cursor.max(cursor),
            LogWrite::Append { id, .. } => {
                if index > state.takeover_index {
                    state.undelivered.insert(index, id);
                }
                if let Some((token, body)) = state.appending.take() {
                    io.send_to_gateway(Kind::Sendack, body, token).into_iter().for_each(|token| io.settle(token));
                }
            }
        }
        self.advance(io, bucket);
    }
}

impl Simulator {
    pub(super) fn apply_effect(&mut self, pid: Pid, effect: Effect) {
        match effect {
            Effect::Write(write_id) => self.write_with_retry(pid, write_id, 0),
            Effect::Acked(id) => {
                self.acked.insert(id);
                if self.rng.chance(10)
                    && let Some(reader) = self.rng.choose(&self.other_nodes(0))
                {
                    self.read_message(reader, id);
                }
            }
            Effect::Delivered(id) => drop(self.delivered.insert(id)),
            Effect::FanOut(bucket) => {
                let delay =
                    if self.rng.chance(20) { self.rng.in_range(20..90) * MS } else { self.rng.in_range(200..4_000) };
                self.schedule(pid.node, delay, move |sim| sim.fan_out(pid, bucket));
            }
            Effect::Refused(conn, reason) => {
                // A refusal is an error only if both nodes are up and the client is still connected.
                let is_connected = |gateway: &mut Gateway| gateway.clients.contains_key(&conn);
                if !self.control_group.is_down(pid.node)
                    && !self.control_group.is_down(conn.node().0)
                    && self.gateway(conn.node().0).is_some_and(is_connected)
                {
                    self.record_violation(Violation::CannotSend(format!("{conn}: {reason}")));
                }
            }
        }
    }

    pub(super) fn gateway(&mut self, node: u16) -> Option<&mut Gateway> {
        let node = self.nodes.get_mut(&node).filter(|node| node.running)?;
        if let Role::Gateway(gateway) = &mut node.processes.get_mut(&Daemon::Gateway)?.role {
            Some(gateway)
        } else {
            None
        }
    }

    fn with_channel_worker(&mut self, pid: Pid, action: impl FnOnce(&mut ChannelWorker, &mut ProcessIo)) {
        if let Some(process) = self.process(pid)
            && let Role::ChannelWorker(channel_worker) = &mut process.role
        {
            action(channel_worker, &mut process.io);
            self.flush(pid);
        }
    }

    /// Sends messages to the clients of all gateways. It waits for gateways that cannot be reached, until their
    /// sessions are dropped.
    fn fan_out(&mut self, pid: Pid, bucket: Bucket) {
        let Some(gateways) = self.process(pid).map(|process| process.gateways()) else { return };
        if gateways.keys().any(|node| !self.has_tunnel(pid.node, *node)) {
            return self.schedule(pid.node, 20 * MS, move |sim| sim.fan_out(pid, bucket));
        }
        for pid in self.pids(Daemon::Gateway) {
            if gateways.get(&pid.node) != Some(&pid.incarnation)
                && let Some(gateway) = self.gateway(pid.node)
            {
                let has_clients = gateway.sessions().next().is_some();
                gateway.missed_message |= has_clients;
            }
        }
        self.with_channel_worker(pid, |channel, io| channel.fan_out(io, bucket));
    }

    /// Tries a write until it has a response.
    fn write_with_retry(&mut self, pid: Pid, write_id: u64, delay: Time) {
        let delay = delay + self.local_delay();
        self.schedule(pid.node, delay, move |sim| {
            let Some(Role::ChannelWorker(channel)) = sim.process(pid).map(|process| &process.role) else { return };
            if let Some((bucket, log_write)) = channel.writes.get(&write_id).copied() {
                sim.write_log(pid, write_id, bucket, log_write);
                sim.write_with_retry(pid, write_id, WRITE_TIMEOUT);
            }
        });
    }

    pub(super) fn on_written(&mut self, pid: Pid, write_id: u64, index: usize) {
        let applied_entries = self.nodes.get(&pid.node).map_or(0, |node| node.applied_entries);
        let Some(Role::ChannelWorker(channel)) = self.process(pid).map(|process| &process.role) else { return };
        let Some((bucket, log_write)) = channel.writes.get(&write_id).copied() else { return };
        let journal =
            if log_write == LogWrite::TakeOver { self.log.journal(bucket, applied_entries) } else { Vec::new() };
        self.with_channel_worker(pid, |channel, io| channel.on_written(io, write_id, index, journal));
    }

    /// Clients of a node connect, disconnect and send.
    pub(super) fn run_clients(&mut self, node: u16) {
        let random = self.rng.next_u64() % 100;
        let pid =
            self.nodes.get(&node).and_then(|node| node.processes.get(&Daemon::Gateway)).map(|process| process.pid);
        if let Some(pid) = pid.filter(|_| self.now < LOAD_DURATION) {
            match random {
                0..8 => self.login(pid),
                8..12 => self.logout(pid),
                _ => self.send_messages(pid),
            }
            self.flush(pid);
            let delay = self.rng.in_range(3..40) * MS;
            self.schedule(node, delay, move |sim| sim.run_clients(node));
        } else if self.now < LOAD_DURATION {
            self.schedule(node, 50 * MS, move |sim| sim.run_clients(node));
        }
    }

    /// Makes many clients log in and send at once, so that a move meets them.
    pub(super) fn client_burst(&mut self) {
        for node in self.other_nodes(0) {
            for round in 0..24 {
                let delay = self.rng.in_range(0..100) * MS;
                self.schedule(node, delay, move |sim| {
                    let Some(pid) = sim.nodes[&node].processes.get(&Daemon::Gateway).map(|process| process.pid) else {
                        return;
                    };
                    if round % 3 == 0 {
                        sim.login(pid);
                    }
                    sim.send_messages(pid);
                    sim.flush(pid);
                });
            }
        }
    }

    fn login(&mut self, pid: Pid) {
        if !self.admits_clients(pid) {
            return;
        }
        let (counter, uid) = (self.next_id(), self.rng.next_u64() % 24);
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let body = ItemBody { conn: ConnId::new(NodeId(pid.node), 0, counter), uid, ..ItemBody::default() };
        gateway.clients.insert(body.conn, Client { session: body, ..Client::default() });
        process.io.send_to_owner(USER, body.user_bucket(), Kind::Connect, body, 0);
    }

    fn logout(&mut self, pid: Pid) {
        let random = self.rng.next_u64();
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let is_idle = |client: &&Client| client.session.key > 0 && client.in_flight.is_empty();
        let count = gateway.clients.values().filter(is_idle).count().max(1);
        let body = gateway
            .clients
            .values()
            .filter(is_idle)
            .nth(usize::try_from(random).unwrap_or(0) % count)
            .map(|client| client.session);
        if let Some(body) = body {
            gateway.clients.remove(&body.conn);
            process.io.send_to_owner(USER, body.user_bucket(), Kind::Closed, body, 0);
        }
    }

    fn send_messages(&mut self, pid: Pid) {
        let (random, count) = (self.rng.next_u64(), self.rng.in_range(1..5));
        let ids: Vec<u64> = (0..count).map(|_| self.next_id()).collect();
        let Some(process) = self.process(pid) else { return };
        let Role::Gateway(gateway) = &mut process.role else { return };
        let can_send = |client: &&mut Client| client.session.key > 0 && client.in_flight.len() < 48;
        let candidates = gateway.clients.values_mut().filter(can_send).count().max(1);
        let Some(client) =
            gateway.clients.values_mut().filter(can_send).nth(usize::try_from(random).unwrap_or(0) % candidates)
        else {
            return;
        };
        for id in ids {
            let body = ItemBody { id, ..client.session };
            let ticket = process.io.send_to_owner(USER, body.user_bucket(), Kind::Send, body, 0);
            client.in_flight.insert(id, ticket);
        }
    }
}
