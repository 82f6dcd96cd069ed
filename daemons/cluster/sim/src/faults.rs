//! Starts and ends the faults of a scenario. Faults may overlap, so the state of each node and path is derived from all
//! active ones.

use wk_cluster_state::cluster::members::MemberChange;
use wk_cluster_state::group::NODE_GROUP;
use wk_topology::shard_map::MapChange;
use wk_types::{Daemon, NodeId};

use crate::raft::Payload;
use crate::scenario::{Fault, Phase, SecondIncident, TimedFault, WARM_UP};
use crate::simulator::{MS, Simulator, Time};

/// Time between the announcement of a restart and the end of the process.
const ANNOUNCEMENT_LEAD: Time = 300 * MS;
/// Time for which a node with scarce CPU runs between two pauses.
const CPU_SLICE: Time = 20 * MS;

impl Simulator {
    /// Returns the last time at which a fault starts or ends.
    pub(crate) fn schedule_faults(&mut self) -> Time {
        let mut last_change = WARM_UP;
        for TimedFault { fault, start, duration } in self.scenario.faults.clone() {
            self.schedule_fault(fault, start, duration);
            last_change = last_change.max(start + duration.unwrap_or(0));
        }
        last_change
    }

    fn schedule_fault(&mut self, fault: Fault, mut delay: Time, duration: Option<Time>) {
        if let Fault::AnnouncedRestart(id) = fault {
            delay = delay.max(ANNOUNCEMENT_LEAD);
            self.schedule(None, delay - ANNOUNCEMENT_LEAD, move |sim| sim.announce_restart(id, ANNOUNCEMENT_LEAD));
        }
        self.schedule(None, delay.saturating_sub(50 * MS), Self::client_burst);
        self.schedule(None, delay, move |sim| sim.set_fault(fault, true));
        if let Some(duration) = duration {
            self.schedule(None, delay + duration, move |sim| sim.set_fault(fault, false));
        }
    }

    /// Starts the second incident, if it waits for this phase.
    pub(crate) fn enter_phase(&mut self, phase: Phase) {
        if !self.has_load || self.now < WARM_UP {
            return;
        }
        let incident = self.pending_incident.take_if(|incident| incident.phase == phase);
        let Some(SecondIncident { faults, delay, duration, .. }) = incident else { return };
        self.log_event(format!("second incident in the phase {phase:?}"));
        for fault in faults {
            // The run must not end before the fault begins.
            self.availability.on_fault_change(self.now, fault);
            self.schedule_fault(fault, delay, duration);
        }
    }

    /// Enters the phase that begins with a committed change.
    pub(crate) fn enter_phase_of(&mut self, change: &MapChange) {
        let is_failover = !self.committed.map().down.is_empty();
        let phase = match change {
            MapChange::Down { .. } => Phase::FailoverHold,
            MapChange::Drain if is_failover => Phase::FailoverDrain,
            MapChange::Switch if is_failover => Phase::FailoverSwitch,
            MapChange::Up(_) => Phase::Return,
            _ if is_failover || self.outcome.evictions == 0 => return,
            MapChange::Hold(_) => Phase::MoveBackHold,
            MapChange::Drain => Phase::MoveBackDrain,
            MapChange::Switch => Phase::MoveBackSwitch,
            _ => return,
        };
        self.enter_phase(phase);
    }

    pub(crate) fn end_all_faults(&mut self) {
        self.active_faults.clone().into_iter().for_each(|fault| self.set_fault(fault, false));
    }

    pub(crate) fn has_fault(&self, fault: Fault) -> bool {
        self.active_faults.contains(&fault)
    }

    /// Time that faults add to a round trip between two nodes.
    pub(crate) fn added_round_trip(&self, one: NodeId, other: NodeId) -> Time {
        let delays = self.active_faults.iter().filter_map(|fault| match *fault {
            Fault::SlowLink(from, to, delay) if [(from, to), (to, from)].contains(&(one, other)) => Some(delay),
            _ => None,
        });
        delays.max().unwrap_or(0)
    }

    fn set_fault(&mut self, fault: Fault, is_active: bool) {
        self.log_event(format!("{} {fault:?}", if is_active { "start of" } else { "end of" }));
        self.availability.on_fault_change(self.now, fault);
        if is_active {
            self.active_faults.push(fault);
            self.enter_phase(Phase::Silence);
        } else if let Some(index) = self.active_faults.iter().position(|active| *active == fault) {
            self.active_faults.remove(index);
        }
        match fault {
            Fault::BrokenLink(one, other) | Fault::SlowLink(one, other, _) => {
                for (from, to) in [(one, other), (other, one)] {
                    self.set_path(
                        from,
                        to,
                        self.has_fault(Fault::BrokenLink(from, to)),
                        self.added_round_trip(from, to) / 2,
                    );
                }
            }
            Fault::ScarceCpu(id, pause_max) | Fault::Starved(id, pause_max) => self.throttle(fault, id, pause_max),
            // They affect the next attempts to connect.
            Fault::SlowHandshakes(..) | Fault::SlowSnapshots(..) => {}
            Fault::SlowDisks(_) => {
                for id in self.scenario.node_ids() {
                    self.update_node(id);
                }
            }
            Fault::BrokenTunnels(from, to) => self.close_streams(from, to),
            // The next message of each group lets it apply its entries.
            Fault::StuckApply(_) => {}
            Fault::Drain(node) => self.run_command(&MemberChange::Drain { node, drained: is_active }),
            Fault::ChangeReplicationFactor => {
                let is_limited = (self.scenario.replication_factor == 0) == is_active;
                self.run_command(&MemberChange::SetReplicationFactor(if is_limited { 3 } else { 0 }));
            }
            Fault::Crash(id)
            | Fault::Hang(id)
            | Fault::DeadDaemon(id, _)
            | Fault::AnnouncedRestart(id)
            | Fault::SlowDisk(id, _) => self.update_node(id),
        }
    }

    /// Pauses a node again and again, until the fault ends.
    fn throttle(&mut self, fault: Fault, id: NodeId, pause_max: Time) {
        if !self.has_fault(fault) {
            return;
        }
        let mut pause = 0;
        if matches!(fault, Fault::ScarceCpu(..)) || !self.committed.members.is_down(id) {
            self.node_mut(id).deferred_events.get_or_insert_default();
            pause = self.rng.in_range(pause_max / 4..pause_max);
            self.schedule(None, pause, move |sim| {
                sim.update_node(id);
                // The regular probes would miss the short time in which the node runs.
                sim.probe_backend_api();
            });
        }
        self.schedule(None, pause + CPU_SLICE, move |sim| sim.throttle(fault, id, pause_max));
    }

    /// Proposes the command of an operator once. It fails if the node group has no leader.
    fn run_command(&mut self, change: &MemberChange) {
        for id in self.scenario.node_ids() {
            let payload = Payload::Change(change.clone().into());
            self.schedule(id, 0, move |sim| {
                _ = sim.with_replica(id, NODE_GROUP, |replica, io| replica.propose(io, payload))
            });
        }
    }

    fn update_node(&mut self, id: NodeId) {
        let sync_times = self.active_faults.iter().filter_map(|fault| match *fault {
            Fault::SlowDisk(node, sync_time) if node == id => Some(sync_time),
            Fault::SlowDisks(sync_time) => Some(sync_time),
            _ => None,
        });
        let now = self.now;
        let sync_time = sync_times.max();
        self.node_mut(id).disk.set_sync_time(now, sync_time);
        match (self.nodes[&id].is_running, self.has_fault(Fault::Crash(id))) {
            (true, true) => self.crash(id),
            (false, false) => self.boot(id),
            _ => {}
        }
        if self.has_fault(Fault::Hang(id)) {
            self.node_mut(id).deferred_events.get_or_insert_default();
        } else {
            self.node_mut(id).deferred_events.take().into_iter().flatten().for_each(|event| event(self));
        }
        self.schedule(id, 0, move |sim| sim.supervise(id));
    }

    /// Whether a fault keeps a daemon from running.
    pub(crate) fn is_dead(&self, id: NodeId, daemon: Daemon) -> bool {
        self.has_fault(Fault::DeadDaemon(id, daemon))
            || (daemon == Daemon::Cluster && self.has_fault(Fault::AnnouncedRestart(id)))
    }
}
