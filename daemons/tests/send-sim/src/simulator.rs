//! Runs one seed: starts the processes, injects the faults, and waits until all work is done.

use std::collections::BTreeMap;

use wk_types::Pool;

use crate::channel_worker::ChannelProcess;
use crate::checks::{ClientHistory, History};
use crate::client::Client;
use crate::cluster::{Cluster, Log, LogState};
use crate::faults::{self, FAULT_PERIOD_MS, Fault, PlannedFault};
use crate::gateway::Gateway;
use crate::links::LinkPacket;
use crate::network::{CLUSTER, Instance, Network, Packet, Pid, Process, SUPERVISOR, Table};
use crate::user_worker::UserProcess;

const TICK_MS: u64 = 100;
/// All work must be done this long after the last fault.
const RECOVERY_MS_MAX: u64 = 45_000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) seed: u64,
    pub(crate) has_hook: bool,
    /// The cluster is below feature level 10. It keeps its channel worker, because only that knows the refusals.
    pub(crate) has_old_log: bool,
    /// Rate limit of each user; 0: none.
    messages_per_second: u32,
}

impl Settings {
    pub(crate) fn channel_ids(&self) -> [String; 2] {
        ["a", "b"].map(|prefix| format!("{prefix}{}", self.seed))
    }
}

/// Prints the seed of a run that panics, for example on a broken invariant.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("WK_SIM_SEEDS={}: the run has panicked", self.0);
        }
    }
}

pub(crate) struct Simulator<'a> {
    settings: Settings,
    is_traced: bool,
    network: Network,
    cluster: Cluster<'a>,
    clients: [Client; 2],
    processes: BTreeMap<Pid, Box<dyn Process>>,
    last_pid: Pid,
    table: Table,
    injects_stale_index: bool,
}

impl<'a> Simulator<'a> {
    pub(crate) fn new(seed: u64, log: &'a mut Log, is_traced: bool) -> Self {
        let mut network = Network::new(seed);
        let settings = Settings {
            seed,
            has_hook: network.chance(50),
            has_old_log: seed % 10 == 9,
            messages_per_second: network.choose(&[0, 0, 0, 2]),
        };
        Self {
            settings,
            is_traced,
            network,
            cluster: Cluster::new(log),
            clients: [3, 4].map(|pid| Client::new(pid, settings)),
            processes: BTreeMap::new(),
            last_pid: 4,
            table: Table::default(),
            injects_stale_index: false,
        }
    }

    /// Makes the channel indexes of a worker stale while its first append is in flight.
    pub(crate) fn with_stale_index(self) -> Self {
        Self { injects_stale_index: true, ..self }
    }

    pub(crate) fn run(mut self) -> History {
        let _seed_reporter = SeedReporter(self.settings.seed);
        self.start_gateway(0);
        self.start_gateway(1);
        self.start_worker(Pool::User);
        self.start_worker(Pool::Channel);
        let faults = faults::plan(&mut self.network);
        let steps =
            faults.iter().flat_map(|planned| [planned.period_ms.start, planned.period_ms.end].map(|at| (at, planned)));
        let mut steps: Vec<_> = steps.collect();
        steps.sort_by_key(|(at_ms, _)| *at_ms);
        for (at_ms, planned) in steps {
            self.run_until(at_ms);
            self.trace(format_args!("{planned:?}"));
            if at_ms == planned.period_ms.start { self.begin_fault(planned) } else { self.end_fault(planned.fault) }
        }
        self.run_until(FAULT_PERIOD_MS.end.max(self.network.now_ms));
        let has_recovered = self.run_until_idle();
        let recovered_ms = self.network.now_ms;
        self.clients.iter_mut().for_each(|client| client.send_refused_again(&mut self.network));
        let is_idle = has_recovered && self.run_until_idle();
        let log = self.settings.channel_ids().map(|id| self.cluster.log.read(id)).concat();
        let clients = self.clients.map(|client| {
            let stored = log.iter().filter(|(uid, ..)| *uid == client.uid);
            let stored = stored.map(|(_, client_seq, seq)| (*client_seq as usize - 1, *seq)).collect();
            ClientHistory { attempts: client.attempts, stored, closed_count: client.closed_count }
        });
        History { faults, clients, recovered_ms, is_idle }
    }

    /// Returns false if work is left after [`RECOVERY_MS_MAX`].
    fn run_until_idle(&mut self) -> bool {
        let mut idle_s = 0;
        (0..RECOVERY_MS_MAX / 1_000).any(|_| {
            self.run_until(self.network.now_ms + 1_000);
            let is_idle = self.clients.iter().all(Client::is_idle)
                && self.current_pids().iter().all(|pid| self.processes[pid].pending_count() == 0);
            idle_s = if is_idle { idle_s + 1 } else { 0 };
            idle_s == 2
        })
    }

    fn run_until(&mut self, end_ms: u64) {
        while self.network.now_ms < end_ms {
            let tick_ms = (self.network.now_ms + 1).next_multiple_of(TICK_MS);
            while let Some((from, to, packet)) = self.network.next_packet(tick_ms.min(end_ms)) {
                self.deliver(from, to, packet);
            }
            if self.network.now_ms == tick_ms {
                self.tick();
            }
        }
    }

    fn deliver(&mut self, from: Pid, to: Pid, packet: Packet) {
        self.trace(format_args!("{from} -> {to}: {packet:?}"));
        if self.injects_stale_index && matches!(packet, Packet::Append(..)) {
            self.injects_stale_index = false;
            self.deliver(from, from, Packet::InjectStaleIndexes);
        }
        if to == CLUSTER {
            self.cluster.on_packet(from, packet, &mut self.network);
        } else if let Some(process) = self.processes.get_mut(&to) {
            process.on_packet(from, packet, &mut self.network);
            process.flush(&mut self.network);
        } else if let Some(client) = self.clients.iter_mut().find(|client| client.pid == to) {
            client.on_packet(&packet, &mut self.network);
        }
    }

    fn tick(&mut self) {
        let network = &mut self.network;
        self.cluster.commit(network);
        for process in self.processes.values_mut() {
            process.tick(network);
            process.flush(network);
        }
        for client in &mut self.clients {
            client.keep_connected(self.table.gateways, network);
            while FAULT_PERIOD_MS.contains(&network.now_ms) && network.chance(25) {
                if network.chance(20) { client.send_refused_again(network) } else { client.send_new(network) }
            }
        }
    }

    fn begin_fault(&mut self, planned: &PlannedFault) {
        let duration_ms = planned.period_ms.end - planned.period_ms.start;
        let pids = [self.current_pids(), vec![CLUSTER]].concat();
        match planned.fault {
            Fault::Crash(Pool::Channel) | Fault::Failover(Pool::Channel) if self.settings.has_old_log => {}
            Fault::Crash(pool) => {
                let Some(pid) = self.instance(pool).pid.take() else { return };
                self.processes.remove(&pid);
                self.publish_table();
            }
            Fault::Failover(pool) => {
                if let Some(former) = self.instance(pool).pid {
                    for other in pids.into_iter().chain([SUPERVISOR]) {
                        let (from, to) = self.network.choose(&[(former, other), (other, former)]);
                        let delay_ms = self.network.random(0..duration_ms);
                        self.network.stall(from, to, delay_ms);
                    }
                }
                // The failure is detected only after a while, in which the former owner gets more items.
                let detection_ms = self.network.random(0..duration_ms.min(500));
                self.current_pids().into_iter().for_each(|pid| _ = self.network.stall(SUPERVISOR, pid, detection_ms));
                self.instance(pool).slot += 1;
                self.start_worker(pool);
            }
            Fault::GatewayCrash(slot) => self.start_gateway(slot),
            Fault::Stall => {
                let from = self.network.choose(&pids);
                for _ in 0..2 {
                    let to = self.network.choose(&pids);
                    self.network.stall(from, to, duration_ms);
                }
            }
            Fault::ResetStreams => {
                self.current_pids().into_iter().for_each(|pid| self.deliver(pid, pid, Packet::Link(LinkPacket::Reset)));
            }
            Fault::Log(state) => self.set_log_state(state),
            Fault::Mute(client) => {
                self.cluster.muted.insert(self.clients[client].uid.clone());
                self.invalidate(Pool::User);
            }
            Fault::RemoveMember(client) => {
                self.cluster.non_members.insert(self.clients[client].uid.clone());
                self.invalidate(Pool::Channel);
            }
            Fault::Reconnect(client) => self.clients[client].disconnect(&mut self.network),
        }
    }

    fn end_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Crash(pool) if self.instance(pool).pid.is_none() => self.start_worker(pool),
            Fault::Log(_) => self.set_log_state(LogState::Healthy),
            Fault::Mute(client) => {
                self.cluster.muted.remove(&self.clients[client].uid);
                self.invalidate(Pool::User);
            }
            Fault::RemoveMember(client) => {
                self.cluster.non_members.remove(&self.clients[client].uid);
                self.invalidate(Pool::Channel);
            }
            _ => {}
        }
    }

    fn set_log_state(&mut self, state: LogState) {
        self.cluster.log.reload();
        self.cluster.state = state;
        self.table.is_shard_stopped = state == LogState::Stopped;
        self.publish_table();
    }

    fn invalidate(&mut self, pool: Pool) {
        if let Some(pid) = self.instance(pool).pid {
            self.network.send(CLUSTER, pid, Packet::Invalidate);
        }
    }

    fn instance(&mut self, pool: Pool) -> &mut Instance {
        if pool == Pool::User { &mut self.table.user_worker } else { &mut self.table.channel_worker }
    }

    /// The processes in the node table.
    fn current_pids(&self) -> Vec<Pid> {
        let Table { gateways, user_worker, channel_worker, .. } = self.table;
        gateways.into_iter().chain(user_worker.pid).chain(channel_worker.pid).collect()
    }

    fn start_gateway(&mut self, slot: u16) {
        self.last_pid += 1;
        let previous = std::mem::replace(&mut self.table.gateways[usize::from(slot)], self.last_pid);
        self.processes.remove(&previous);
        self.processes.insert(self.last_pid, Box::new(Gateway::new(self.last_pid, slot)));
        self.publish_table();
    }

    fn start_worker(&mut self, pool: Pool) {
        self.last_pid += 1;
        let pid = self.last_pid;
        let slot = self.instance(pool).slot;
        self.instance(pool).pid = Some(pid);
        let process: Box<dyn Process> = match pool {
            Pool::User => Box::new(UserProcess::new(pid, slot, self.settings.messages_per_second)),
            _ => Box::new(ChannelProcess::new(pid, slot, self.settings, &mut self.network)),
        };
        self.processes.insert(pid, process);
        self.publish_table();
    }

    fn publish_table(&mut self) {
        self.processes.keys().for_each(|pid| self.network.send(SUPERVISOR, *pid, Packet::Table(self.table)));
    }

    fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{} {event}", self.network.now_ms);
        }
    }
}
