//! Model of the tasks of a cluster daemon. Like the real ones, they run at intervals and after changes, call the
//! controllers, and carry out their actions.

mod observation;
mod tunnels;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use wk_cluster_control::lease::{Renewal, ServingProof, is_gateway_served, renewal};
use wk_cluster_control::limits::{FAILOVER_POLL_INTERVAL, RESTART_GRACE};
use wk_cluster_control::remote_processes::RemoteProcesses;
use wk_cluster_control::{
    Action, Decision, FailoverController, Health, HealthMonitor, MembershipController, Observation, PlacementController,
};
use wk_cluster_peer::fence::is_fenced;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, RECONCILE_INTERVAL};
use wk_cluster_peer::{PeerTracker, ProcessDirectory};
use wk_cluster_state::cluster::members::MemberChange;
use wk_cluster_state::group::NODE_GROUP;
use wk_lifecycle::NodeLease;
use wk_proto::peer::v1::State;
use wk_raft::GroupId;
use wk_topology::shard_map::MapChange;
use wk_types::{Incarnation, NodeId};

use crate::raft::{LEASE, Payload};
use crate::scenario::Phase;
use crate::simulator::{MS, Simulator, Time, micros};

use observation::OwnState;

const RAFT_LEASE: Duration = Duration::from_micros(LEASE);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Heartbeats,
    SendState,
    PublishTable,
    RenewLease,
    Failover,
    Placement,
    Membership,
}

const TASKS: [Task; 7] = [
    Task::Heartbeats,
    Task::SendState,
    Task::PublishTable,
    Task::RenewLease,
    Task::Failover,
    Task::Placement,
    Task::Membership,
];

/// An entry that a controller has proposed. Its next round waits for it.
struct Proposal {
    task: Task,
    group: GroupId,
    index: usize,
    deadline: Time,
}

pub(crate) struct ClusterDaemon {
    incarnation: Incarnation,
    started_at: Time,
    tracker: PeerTracker,
    /// Nodes whose tunnels are being probed, and when a process has last dialled each.
    failed_dials: BTreeMap<NodeId, Time>,
    pub(crate) processes: ProcessDirectory,
    local_changes: watch::Receiver<()>,
    own_state: OwnState,
    monitor: HealthMonitor,
    pub(crate) health: Arc<Health>,
    failover: FailoverController,
    placement: PlacementController,
    membership: MembershipController,
    /// Next run of each task.
    due: BTreeMap<Task, Time>,
    proposals: Vec<Proposal>,
    /// Serving term in which this process has led the node group.
    confirmed_term: Option<u64>,
    has_published_table: bool,
    is_stopping: bool,
    /// The local gateway, if it may take clients.
    pub(crate) served_gateway: Option<Incarnation>,
}

impl Simulator {
    pub(crate) fn start_cluster_daemon(&mut self, id: NodeId) {
        let now = self.now;
        let incarnation = self.rng.next_u64();
        let processes = ProcessDirectory::default();
        let mut tracker = PeerTracker::new(incarnation, RAFT_LEASE);
        self.other_nodes(id).into_iter().for_each(|other| tracker.add(self.instant(), other));
        self.node_mut(id).daemon = Some(ClusterDaemon {
            incarnation,
            started_at: now,
            tracker,
            failed_dials: BTreeMap::new(),
            local_changes: processes.subscribe_local(),
            own_state: OwnState::new(&processes),
            processes,
            monitor: HealthMonitor::default(),
            health: Arc::default(),
            failover: FailoverController::default(),
            placement: PlacementController::new(self.instant(), self.scenario.planner_delays()),
            membership: MembershipController::default(),
            due: BTreeMap::new(),
            proposals: Vec::new(),
            confirmed_term: None,
            has_published_table: false,
            is_stopping: false,
            served_gateway: None,
        });
        self.node_mut(id).replicas.values_mut().for_each(|replica| replica.start(now));
        self.wake(id, &TASKS);
    }

    pub(crate) fn stop_cluster_daemon(&mut self, id: NodeId) {
        let now = self.now;
        let node = self.node_mut(id);
        if node.daemon.take().is_some() {
            node.replicas.values_mut().for_each(|replica| replica.stop(now));
            self.other_nodes(id).into_iter().for_each(|other| self.disconnect(id, other));
        }
    }

    /// Announces that the cluster daemon stops after `delay`.
    pub(crate) fn announce_restart(&mut self, id: NodeId, delay: Time) {
        let now = self.now;
        let node = self.node_mut(id);
        let Some(daemon) = node.daemon.as_mut().filter(|_| node.deferred_events.is_none()) else { return };
        daemon.tracker.announce_absence(RESTART_GRACE);
        daemon.is_stopping = true;
        if node.lease.serving_node == id.0 && node.lease.expires_at_ms > now / MS {
            node.lease.expires_at_ms = (now + micros(RESTART_GRACE)) / MS;
        }
        self.wake(id, &[Task::SendState]);
        self.schedule_in_daemon(id, delay, move |sim| sim.stop_cluster_daemon(id));
    }

    fn daemon(&self, id: NodeId) -> &ClusterDaemon {
        self.nodes[&id].daemon.as_ref().expect("tasks and connections end with their daemon")
    }

    fn daemon_mut(&mut self, id: NodeId) -> &mut ClusterDaemon {
        self.node_mut(id).daemon.as_mut().expect("tasks and connections end with their daemon")
    }

    /// Schedules an event that is dropped if the cluster daemon ends first.
    pub(crate) fn schedule_in_daemon(&mut self, id: NodeId, delay: Time, event: impl FnOnce(&mut Self) + 'static) {
        let incarnation = self.daemon(id).incarnation;
        self.schedule(id, delay, move |sim| {
            if sim.nodes[&id].daemon.as_ref().is_some_and(|daemon| daemon.incarnation == incarnation) {
                event(sim);
            }
        });
    }

    pub(crate) fn fences(&self, id: NodeId, other: NodeId) -> bool {
        id != other && is_fenced(&self.nodes[&id].members, other, self.daemon(id).tracker.last_state(other))
    }

    pub(crate) fn on_members_changed(&mut self, id: NodeId, change: &MemberChange) {
        if let MemberChange::ShardMap { change: MapChange::Down { node, .. }, .. } = change {
            self.close_streams(id, *node);
            self.close_streams(*node, id);
        }
        self.wake(
            id,
            &[Task::SendState, Task::PublishTable, Task::RenewLease, Task::Failover, Task::Placement, Task::Membership],
        );
    }

    pub(crate) fn check_local_change(&mut self, id: NodeId) {
        if self.daemon_mut(id).local_changes.borrow_and_update().has_changed() {
            self.wake(id, &[Task::SendState, Task::Placement]);
        }
    }

    fn wake(&mut self, id: NodeId, tasks: &[Task]) {
        for task in tasks {
            let delay = MS + self.local_delay();
            self.run_within(id, *task, delay);
        }
    }

    fn run_within(&mut self, id: NodeId, task: Task, delay: Time) {
        let time = self.now + delay;
        let due = self.daemon_mut(id).due.entry(task).or_insert(Time::MAX);
        if time < *due {
            *due = time;
            self.schedule_in_daemon(id, delay, move |sim| {
                if sim.daemon(id).due.get(&task) == Some(&time) {
                    sim.daemon_mut(id).due.remove(&task);
                    sim.run_task(id, task, time);
                }
            });
        }
    }

    fn run_task(&mut self, id: NodeId, task: Task, due_at: Time) {
        let mut interval = PEER_STATE_INTERVAL;
        match task {
            Task::Heartbeats => {
                let now = self.instant();
                let delay = Duration::from_micros(self.now - due_at);
                self.daemon_mut(id).tracker.record_timer_delay(now, delay);
                _ = self
                    .with_replicas(id, |replicas, io| replicas.values_mut().for_each(|replica| replica.replicate(io)))
            }
            Task::SendState => self.send_state(id),
            // After the first table, only changes matter.
            Task::PublishTable if self.publish_cluster_table(id) => return,
            Task::PublishTable => {}
            Task::RenewLease if self.daemon(id).is_stopping => return,
            Task::RenewLease => self.renew_lease(id),
            Task::Failover | Task::Placement | Task::Membership => interval = self.run_controller(id, task),
        }
        // The clock of each machine ticks at other moments.
        let phase = (self.now + self.daemon(id).incarnation % micros(interval)) % micros(interval);
        self.run_within(id, task, micros(interval) - phase);
    }

    fn send_state(&mut self, id: NodeId) {
        let now = self.instant();
        let members = self.nodes[&id].members.clone();
        self.daemon_mut(id).tracker.record_evictions(&members);
        let local_state = State::clone(&self.local_state(id));
        let mut message = self.daemon_mut(id).tracker.next_message(now, local_state);
        let mut receivers = Vec::new();
        for other in self.other_nodes(id) {
            self.daemon(id).tracker.add_relayed_states(id, other, &mut message);
            receivers.push((other, std::mem::take(&mut message.relayed_states)));
        }
        let message = Arc::new(message);
        for (other, relayed_states) in receivers {
            let mut state = Arc::clone(&message);
            if !relayed_states.is_empty() {
                Arc::make_mut(&mut state).relayed_states = relayed_states;
            }
            let receive = move |sim: &mut Self| {
                let now = sim.instant();
                let unix_ms = sim.unix_ms();
                if sim.daemon_mut(other).tracker.record_message(now, other, unix_ms, id, state) {
                    sim.wake(other, &[Task::PublishTable, Task::Placement]);
                }
            };
            self.send(id, other, Box::new(receive));
        }
    }

    /// Returns false while a new daemon waits for the states of the other nodes, and for the entries that they have.
    fn publish_cluster_table(&mut self, id: NodeId) -> bool {
        let node = &self.nodes[&id];
        let remote = RemoteProcesses::build(&node.members, id, Path::new(""), |other| self.peer_status(id, other));
        let is_ahead = |other: &NodeId| {
            let state = self.daemon(id).tracker.last_state(*other);
            state.is_some_and(|state| state.applied[0] > node.replicas[&NODE_GROUP].applied as u64)
        };
        let has_waited = self.daemon(id).has_published_table || node.members.is_down(id);
        if !has_waited && (remote.unreported_nodes > 0 || self.nodes.keys().any(is_ahead)) {
            return false;
        }
        self.daemon_mut(id).has_published_table = true;
        self.daemon(id).processes.set_remote_gateways(remote.gateways());
        if self.nodes[&id].cluster_table.as_ref() != Some(&remote.table) {
            self.node_mut(id).cluster_table = Some(remote.table);
            self.publish_tables(id);
        }
        true
    }

    fn renew_lease(&mut self, id: NodeId) {
        let seen = self.observe(id, false);
        let node = &self.nodes[&id];
        let members = &seen.members;
        let node_group = &node.replicas[&NODE_GROUP];
        let proof = if !seen.is_serving() {
            ServingProof::None
        } else if node_group.lease_read_index(self.now).is_some() {
            ServingProof::Current
        } else if self.daemon(id).confirmed_term == Some(members.serving_term()) {
            ServingProof::Earlier
        } else {
            ServingProof::None
        };
        let uptime = Duration::from_micros(self.now - self.daemon(id).started_at);
        let raft_voters = node_group.observe(self.now).status.voters;
        let expires_at_ms = match renewal(&seen, proof, &raft_voters, uptime) {
            Renewal::Extend(duration) => (self.now + micros(duration)) / MS,
            Renewal::Unlimited => u64::MAX,
            Renewal::Keep => node.lease.expires_at_ms,
            Renewal::Revoke(_) => 0,
            Renewal::Unconfirmed => return,
        };
        let lease = NodeLease {
            serving_node: members.serving_node().unwrap_or(id).0,
            serving_term: members.serving_term(),
            expires_at_ms,
            session_losses: members.get(id).map_or(0, |member| member.session_losses),
            is_distributed: true,
            ..NodeLease::default()
        };
        let daemon = self.daemon_mut(id);
        daemon.confirmed_term = (proof != ServingProof::None).then_some(lease.serving_term);
        daemon.served_gateway =
            daemon.processes.gateway_incarnation().filter(|gateway| is_gateway_served(&seen, *gateway));
        daemon.processes.record_lease(&lease, id);
        self.node_mut(id).lease = lease;
        self.check_local_change(id);
    }

    /// Runs one round, unless the previous one still waits. Returns the interval until the next one.
    fn run_controller(&mut self, id: NodeId, task: Task) -> Duration {
        if self.awaits_proposal(id, task) {
            return FAILOVER_POLL_INTERVAL;
        }
        let mut seen = self.observe(id, true);
        let Decision { actions, is_urgent } = match task {
            Task::Failover => {
                seen.health = self.check_health(&seen);
                let probed = self.daemon_mut(id).failover.groups_to_probe(&seen);
                for group in seen.groups.iter_mut().filter(|group| probed.contains(&group.id())) {
                    group.leader_silence = Some(self.nodes[&id].replicas[&group.id()].leader_silence(self.now));
                }
                self.daemon_mut(id).failover.step(&seen)
            }
            Task::Placement => self.daemon_mut(id).placement.step(&seen),
            _ => {
                self.open_and_delete_replicas(&seen);
                Decision { actions: self.daemon_mut(id).membership.step(&seen), is_urgent: false }
            }
        };
        actions.into_iter().for_each(|action| self.execute(id, task, action, seen.proposal_timeout()));
        match task {
            Task::Membership => RECONCILE_INTERVAL,
            _ if is_urgent => FAILOVER_POLL_INTERVAL,
            _ => PEER_STATE_INTERVAL,
        }
    }

    fn check_health(&mut self, seen: &Observation) -> Arc<Health> {
        let daemon = self.daemon_mut(seen.local_id);
        let health = Arc::new(daemon.monitor.step(seen));
        let previous = std::mem::replace(&mut daemon.health, health.clone());
        if seen.is_serving() && (previous.outages != health.outages || previous.stalled_nodes != health.stalled_nodes) {
            let outages: Vec<_> =
                (0..).zip(&health.outages).filter_map(|(n, outage)| Some((n, outage.as_ref()?))).collect();
            self.log_event(format!(
                "status of node {}: {outages:?}, stalled: {:?}",
                seen.local_id, health.stalled_nodes
            ));
        }
        health
    }

    fn awaits_proposal(&self, id: NodeId, task: Task) -> bool {
        self.daemon(id).proposals.iter().filter(|proposal| proposal.task == task).any(|proposal| {
            self.now < proposal.deadline && self.nodes[&id].replicas[&proposal.group].applied < proposal.index
        })
    }

    fn execute(&mut self, id: NodeId, task: Task, action: Action, proposal_timeout: Duration) {
        let now = self.now;
        let deadline = self.now + micros(action.timeout(proposal_timeout));
        let (group, index) = match action {
            Action::Campaign(group) => {
                self.enter_phase(Phase::Election);
                self.with_replica(id, group, |replica, io| replica.campaign(io));
                return;
            }
            Action::TransferLeader(group, target) => {
                self.with_replica(id, group, |replica, io| replica.transfer_leader(io, target));
                return;
            }
            Action::ChangeMembership(group, step) => {
                (group, self.with_replica(id, group, |replica, io| replica.change_membership(io, step)))
            }
            Action::Propose(change) | Action::StepDown(change, _) => {
                let payload = Payload::Change(change.into());
                (NODE_GROUP, self.with_replica(id, NODE_GROUP, |replica, io| replica.propose(io, payload)))
            }
        };
        let proposals = &mut self.daemon_mut(id).proposals;
        proposals.retain(|proposal| now < proposal.deadline);
        proposals.extend(index.flatten().map(|index| Proposal { task, group, index, deadline }));
    }

    fn open_and_delete_replicas(&mut self, seen: &Observation) {
        let id = seen.local_id;
        let now = self.now;
        let view = seen.replica_view();
        for (group, replica) in &mut self.node_mut(id).replicas {
            if seen.members.keeps(id, *group) {
                replica.is_open = true;
            } else if replica.is_open
                && view
                    .members_of(*group)
                    .is_some_and(|proof| !proof.contains(id) && replica.membership_index() as u64 <= proof.index)
            {
                replica.stop(now);
                replica.is_open = false;
            }
        }
    }
}
