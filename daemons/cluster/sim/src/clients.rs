//! The load: clients that log in, send and log out at random, and probes that show whether a shard works.

use wk_types::{ConnId, Daemon, NodeId};

use crate::outcome::Service;
use crate::outcome::Violation;
use crate::process::{ItemBody, Pid, Process, ProcessIo};
use crate::roles::{Gateway, Role};
use crate::scenario::Protection;
use crate::simulator::{MS, SHARDS, Simulator};

/// There is one user for each pair of a user's shard and a channel's shard. Probes have the uids above.
const USERS: u64 = (SHARDS * SHARDS) as u64;

impl Simulator {
    /// Lets the clients of a node act now and then, for as long as the load runs.
    pub(crate) fn run_clients(&mut self, node: NodeId) {
        if self.has_load {
            self.client_step(node);
            let delay = self.rng.in_range(10..200) * MS * u64::from(self.scenario.nodes);
            self.schedule(node, delay, move |sim| sim.run_clients(node));
        }
    }

    /// Makes many clients act at once, so that a fault or a move meets them.
    pub(crate) fn client_burst(&mut self) {
        if !self.has_load || std::mem::replace(&mut self.last_burst_at, self.now) == self.now {
            return;
        }
        for _ in 0..40 {
            let Some(node) = self.rng.choose(&self.scenario.node_ids()) else { return };
            let delay = self.rng.in_range(0..100 * MS);
            self.schedule(node, delay, move |sim| sim.client_step(node));
        }
    }

    /// Logs a client in that needs only one shard, sends one message, and logs out. Each round uses another gateway.
    pub(crate) fn probe(&mut self, shard: u16, round: u64) {
        let mut gateways = self.pids(Daemon::Gateway);
        gateways.retain(|pid| self.admits_clients(*pid) && !self.committed.members.is_down(pid.node));
        let turn = usize::try_from(round + u64::from(shard)).unwrap_or(0);
        if let Some(pid) = gateways.into_iter().cycle().nth(turn) {
            self.schedule(pid.node, 0, move |sim| sim.login(pid, USERS + u64::from(shard * SHARDS + shard)));
        }
    }

    pub(crate) fn on_acked(&mut self, pid: Pid, body: ItemBody) {
        self.acked.insert(body.id);
        if !self.delivered.contains(&body.id) {
            self.availability.waits.begin_delivery(self.now, body);
        }
        if !self.log.contains(body.id) {
            self.record_violation(Violation::Lost(body.id));
        }
        if body.uid >= USERS {
            self.availability.record_progress(self.now, Service::Shard(body.channel_bucket().index()));
            self.with_gateway(pid, |gateway, io| gateway.logout(io, body.conn));
        }
        if let Some(reader) = self.rng.choose(&self.scenario.node_ids()) {
            self.read_message(reader, body.id);
        }
    }

    fn client_step(&mut self, node: NodeId) {
        let Some(Process { pid, role: Role::Gateway(gateway), .. }) = self.nodes[&node].processes.get(&Daemon::Gateway)
        else {
            return;
        };
        let conns: Vec<ConnId> = gateway.sessions().filter(|body| body.uid < USERS).map(|body| body.conn).collect();
        let pid = *pid;
        let uid = self.rng.in_range(0..USERS);
        match (self.rng.choose(&conns), self.rng.in_range(0..10)) {
            (None, _) | (_, 0..3) => self.login(pid, uid),
            (Some(conn), 3..5) => self.with_gateway(pid, |gateway, io| gateway.logout(io, conn)),
            (Some(conn), _) => (0..self.rng.in_range(1..4)).for_each(|_| self.send_message(pid, conn)),
        }
    }

    pub(crate) fn admits_clients(&self, gateway: Pid) -> bool {
        let served_gateway = self.nodes[&gateway.node].daemon.as_ref().and_then(|daemon| daemon.served_gateway);
        served_gateway == Some(gateway.incarnation) || self.scenario.disabled == Some(Protection::ClientAdmission)
    }

    fn login(&mut self, pid: Pid, uid: u64) {
        if self.admits_clients(pid) {
            let conn = ConnId::new(pid.node, 0, self.next_id());
            self.availability.waits.begin_login(self.now, pid, ItemBody { conn, uid, ..ItemBody::default() });
            self.with_gateway(pid, |gateway, io| gateway.login(io, conn, uid));
        }
    }

    pub(crate) fn send_message(&mut self, pid: Pid, conn: ConnId) {
        let id = self.next_id();
        self.with_gateway(pid, |gateway, io| gateway.send(io, conn, id));
    }

    fn with_gateway(&mut self, pid: Pid, call: impl FnOnce(&mut Gateway, &mut ProcessIo)) {
        if let Some(Process { role: Role::Gateway(gateway), io, .. }) = self.process(pid) {
            call(gateway, io);
            self.flush(pid);
        }
    }
}
