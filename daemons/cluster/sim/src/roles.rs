//! Minimal models of gateways, user workers and channel workers. They do only what is needed to check the delivery
//! guarantees.

use std::collections::{BTreeMap, VecDeque};

use wk_link::gateways::{GatewayIncarnation, GatewayTracker, SessionFilter};
use wk_link::item::Kind;
use wk_link::outbox::Position;
use wk_link::routes::ResponseValidity;
use wk_rpc::Table;
use wk_types::{Bucket, ConnId, Daemon, NodeId, Pool, ProcessAddr};

use crate::message_log::{LogWrite, Write};
use crate::outcome::Violation;
use crate::process::{Effect, ItemBody, PeerId, Pid, ProcessIo, bucket_for};
use crate::scenario::Protection;
use crate::simulator::{MS, SHARDS, Simulator, Time};

pub(crate) const USER: Daemon = Daemon::Worker(Pool::User);
pub(crate) const CHANNEL: Daemon = Daemon::Worker(Pool::Channel);

/// A write without a response is retried after this time.
const WRITE_TIMEOUT: u64 = 100 * MS;
/// Maximum number of messages of one client without a response.
const SENDS_IN_FLIGHT_MAX: usize = 8;

pub(crate) enum Role {
    Gateway(Gateway),
    UserWorker(UserWorker),
    ChannelWorker(ChannelWorker),
}

impl Role {
    pub(crate) fn new(pid: Pid) -> Self {
        match pid.daemon {
            Daemon::Gateway => Self::Gateway(Gateway::default()),
            USER => Self::UserWorker(UserWorker::default()),
            _ => Self::ChannelWorker(ChannelWorker::default()),
        }
    }

    pub(crate) fn apply_table(&mut self, io: &mut ProcessIo, previous: &Table) {
        match self {
            Self::Gateway(_) => {}
            Self::UserWorker(user) => user.apply_table(io, previous),
            Self::ChannelWorker(channel) => channel.apply_table(io),
        }
    }

    /// False while a worker has work left in the second step of a move.
    pub(crate) fn has_drained(&self, table: &Table) -> bool {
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
    pub(crate) fn on_new_sender(&mut self, (addr, daemon, incarnation): PeerId) {
        if let Self::UserWorker(user) = self
            && let Daemon::Gateway = daemon
        {
            let filter = user.gateways.on_new_incarnation(GatewayIncarnation { addr, incarnation });
            user.remove_stale(filter);
        }
    }

    /// Number of logins and messages without a response.
    pub(crate) fn pending_requests(&self) -> usize {
        let Self::Gateway(gateway) = self else { return 0 };
        gateway.clients.values().map(|client| client.in_flight.len() + usize::from(client.session.key == 0)).sum()
    }

    /// Handles an item at a worker.
    pub(crate) fn on_item(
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
    pub(crate) fn on_gateway_item(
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
pub(crate) struct Gateway {
    clients: BTreeMap<ConnId, Client>,
    /// True when the clients of this gateway have missed a message.
    pub(crate) missed_message: bool,
}

#[derive(Default)]
struct Client {
    session: ItemBody,
    /// Messages without a response, and their locations.
    in_flight: BTreeMap<u64, Option<(ProcessAddr, Position)>>,
}

impl Gateway {
    /// Returns the connections that are logged in.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = ItemBody> {
        self.clients.values().map(|client| client.session).filter(|body| body.key > 0)
    }

    pub(crate) fn login(&mut self, io: &mut ProcessIo, conn: ConnId, uid: u64) {
        let session = ItemBody { conn, uid, ..ItemBody::default() };
        self.clients.insert(conn, Client { session, ..Client::default() });
        io.send_to_owner(USER, session.user_bucket(), Kind::Connect, session, 0);
    }

    /// Closes a connection, unless it waits for a response.
    pub(crate) fn logout(&mut self, io: &mut ProcessIo, conn: ConnId) {
        if let Some(Client { session, .. }) = self.clients.get(&conn).filter(|client| client.in_flight.is_empty()) {
            io.send_to_owner(USER, session.user_bucket(), Kind::Closed, *session, 0);
            self.clients.remove(&conn);
        }
    }

    pub(crate) fn send(&mut self, io: &mut ProcessIo, conn: ConnId, id: u64) {
        if let Some(client) = self.clients.get_mut(&conn).filter(|client| client.in_flight.len() < SENDS_IN_FLIGHT_MAX)
        {
            let body = ItemBody { id, ..client.session };
            client.in_flight.insert(id, io.send_to_owner(USER, body.user_bucket(), Kind::Send, body, 0));
        }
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
                io.effects.push(Effect::Acked(body));
            }
            return;
        }
        if client.session.key > 0 {
            return;
        }
        client.session.key = body.key;
        io.effects.push(Effect::LoggedIn(body.conn));
        if io.routes(USER).response_validity(from, body.user_bucket()) != ResponseValidity::Valid
            && disabled != Some(Protection::LoginForwarding)
        {
            io.send_to_owner(USER, body.user_bucket(), Kind::SessionUp, body, 0);
        }
    }
}

/// Connections of users.
#[derive(Default)]
pub(crate) struct UserWorker {
    pub(crate) gateways: GatewayTracker,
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
pub(crate) struct ChannelWorker {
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
    waiting: Vec<(u64, ItemBody)>,
    appending: Vec<(u64, ItemBody)>,
    /// Messages that have not reached their receivers, each after the index of its entry.
    undelivered: Vec<(usize, u64)>,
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
        for bucket in (0..SHARDS.into()).map(bucket_for) {
            let is_owned = io.table.owner(CHANNEL, bucket).is_some_and(ProcessAddr::is_local);
            let state = self.buckets.entry(bucket).or_default();
            match (std::mem::replace(&mut state.is_owned, is_owned), is_owned) {
                (false, true) => self.write(io, bucket, LogWrite::TakeOver),
                (true, false) => {
                    let BucketState { waiting, appending, .. } = std::mem::take(state);
                    self.writes.retain(|_, (other, _)| *other != bucket);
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
        self.buckets.entry(body.channel_bucket()).or_default().waiting.push((token, body));
        self.advance(io, body.channel_bucket());
    }

    fn advance(&mut self, io: &mut ProcessIo, bucket: Bucket) {
        let Some(state) = self.buckets.get_mut(&bucket).filter(|state| state.is_open) else { return };
        if !state.undelivered.is_empty() && !std::mem::replace(&mut state.fan_out_scheduled, true) {
            io.effects.push(Effect::FanOut(bucket));
        }
        let should_save = state.undelivered.is_empty() && state.cursor > state.saved_cursor;
        let cursor = LogWrite::Cursor(state.cursor);
        if state.appending.is_empty() && !state.waiting.is_empty() {
            state.appending = std::mem::take(&mut state.waiting);
            let batch = state.appending.iter().map(|(_, body)| *body).collect();
            self.write(io, bucket, LogWrite::Append(batch));
        }
        if should_save && !self.writes.values().any(|(other, write)| *other == bucket && *write == cursor) {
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

    /// Handles the response to a write. `journal` has its new messages, or for a takeover all after the cursor.
    pub(crate) fn on_written(&mut self, io: &mut ProcessIo, write_id: u64, index: usize, journal: Vec<(usize, u64)>) {
        let Some((bucket, log_write)) = self.writes.remove(&write_id) else { return };
        let Some(state) = self.buckets.get_mut(&bucket) else { return };
        match log_write {
            LogWrite::TakeOver => {
                state.is_open = true;

                state.undelivered = journal;
                state.cursor = state.undelivered.first().map_or(index, |(first, _)| *first);
            }
            LogWrite::Cursor(cursor) => state.saved_cursor = state.saved_cursor.max(cursor),
            LogWrite::Append(_) => {
                state.undelivered.extend(journal);
                for (token, body) in std::mem::take(&mut state.appending) {
                    io.send_to_gateway(Kind::Sendack, body, token).into_iter().for_each(|token| io.settle(token));
                }
            }
        }
        self.advance(io, bucket);
    }
}

impl Simulator {
    pub(crate) fn apply_effect(&mut self, pid: Pid, effect: Effect) {
        match effect {
            Effect::Write(write_id) => self.write_with_retry(pid, write_id, 0),
            Effect::LoggedIn(conn) => {
                self.availability.waits.end_login(conn);
                self.send_message(pid, conn);
            }
            Effect::Acked(body) => self.on_acked(pid, body),
            Effect::Delivered(id) => {
                self.availability.waits.end_delivery(id);
                self.delivered.insert(id);
            }
            Effect::FanOut(bucket) => {
                let delay =
                    if self.rng.chance(20) { self.rng.in_range(20..90) * MS } else { self.rng.in_range(200..4_000) };
                self.schedule(pid.node, delay, move |sim| sim.fan_out(pid, bucket));
            }
            Effect::Refused(conn, reason) => {
                // A refusal is an error only if both nodes are up and the client is still connected.
                let is_connected = |gateway: &mut Gateway| gateway.clients.contains_key(&conn);
                if !self.committed.members.is_down(pid.node)
                    && !self.committed.members.is_down(conn.node())
                    && self.gateway(conn.node()).is_some_and(is_connected)
                {
                    self.record_violation(Violation::CannotSend(format!("{conn}: {reason}")));
                }
            }
        }
    }

    pub(crate) fn gateway(&mut self, node: NodeId) -> Option<&mut Gateway> {
        let node = self.node_mut(node);
        if let Role::Gateway(gateway) = &mut node.processes.get_mut(&Daemon::Gateway)?.role {
            Some(gateway)
        } else {
            None
        }
    }

    pub(crate) fn with_channel_worker(&mut self, pid: Pid, action: impl FnOnce(&mut ChannelWorker, &mut ProcessIo)) {
        if let Some(process) = self.process(pid)
            && let Role::ChannelWorker(channel_worker) = &mut process.role
        {
            action(channel_worker, &mut process.io);
            self.flush(pid);
        }
    }

    /// Sends messages to the clients of all gateways. It waits for the push worker, and for gateways that cannot be
    /// reached, until their sessions are dropped.
    fn fan_out(&mut self, pid: Pid, bucket: Bucket) {
        let Some(gateways) = self.process(pid).map(|process| process.gateways()) else { return };
        if gateways.keys().any(|node| !self.has_tunnel(pid.node, *node)) || !self.can_push(pid.node, bucket) {
            return self.schedule(pid.node, 100 * MS, move |sim| sim.fan_out(pid, bucket));
        }
        // A former owner cannot save its cursor, so the next one delivers these messages again.
        let is_owner = self.log.is_owner(pid, bucket);
        for pid in self.pids(Daemon::Gateway) {
            if is_owner
                && gateways.get(&pid.node) != Some(&pid.incarnation)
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
            if let Some((bucket, log_write)) = channel.writes.get(&write_id).cloned() {
                sim.write_log(Write { pid, id: write_id, bucket, content: log_write });
                sim.write_with_retry(pid, write_id, WRITE_TIMEOUT);
            }
        });
    }
}
