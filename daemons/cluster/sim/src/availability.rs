//! Checks the availability rule: while a fault lasts, every shard with a healthy, connected majority stores messages
//! again within 15 s, and so does the backend API. The status names every shard that does not. Such a shard also
//! delivers its messages, and its users can log in on every healthy node that is up ([`waits`]).
//!
//! Which services have such a majority follows from the injected faults, not from what the nodes believe. Nodes that
//! work must all reach each other, so the rule is about a *core*: a largest set of healthy nodes that all reach each
//! other, and that has a majority of the node group. A shard counts if a healthy, connected majority of its voters has
//! a node in the core. If there are several cores, that must hold for each. A core also needs its tunnels, but a
//! majority of voters does not.
//!
//! Some link faults force a choice between shards. So the healthy nodes that the cluster keeps up take the place of the
//! cores, if they all reach each other and cover at least as many shards.
//!
//! While links are faulty, a new voter of the node group changes the cores. So the 15 s begin again, and the run is
//! extended. In any other case, only a shard that had no healthy majority before gets 15 s.
//!
//! With [`slow_disks`] on all nodes, the time is 30 s. [`slow_nodes`] may stall the others again when they return.

mod slow_disks;
mod slow_nodes;
mod waits;

use std::collections::{BTreeMap, BTreeSet};

use wk_cluster_control::limits::RESTART_GRACE;
use wk_cluster_state::group::{NODE_GROUP, channel_group_id, shard_of_group, slot_group_id};
use wk_raft::GroupId;
use wk_types::NodeId;

use crate::outcome::{Service, Violation};
use crate::scenario::{Fault, WARM_UP};
use crate::simulator::{MS, SECOND, SHARDS, Simulator, Time, micros};

use slow_nodes::SlowNodes;
use waits::Waits;

/// Counted from the last start or end of a fault.
const RECOVERY_TIMEOUT: Time = 15 * SECOND;
/// Replaces [`RECOVERY_TIMEOUT`] while all disks are slow.
const SLOW_DISKS_RECOVERY_TIMEOUT: Time = 30 * SECOND;
/// A run with a slow node lasts at least this long, so that the node can return after an eviction.
const SLOW_NODE_PERIOD: Time = 45 * SECOND;
/// Time after [`RECOVERY_TIMEOUT`] for which a run checks that the progress continues.
const OBSERVATION_PERIOD: Time = 8 * SECOND;
/// Longest pause after the recovery. It is the deadline of a SEND.
const PAUSE_MAX: Time = 5 * SECOND;
/// Maximum number of role changes after the recovery.
const LATE_ROLE_CHANGES_MAX: u32 = 3;
/// Two nodes with a longer round trip do not count as connected.
const ROUND_TRIP_MAX: Time = 300 * MS;
const PROBE_INTERVAL: Time = 500 * MS;

#[derive(Debug, Default)]
pub(crate) struct Availability {
    /// Start of the [`RECOVERY_TIMEOUT`].
    changed_at: Time,
    last_progress: BTreeMap<Service, Time>,
    /// Time since which the status of a node has named a shard.
    reported_since: BTreeMap<(NodeId, u16), Time>,
    /// Number of role changes before the deadline.
    timely_role_changes: u32,
    /// Number of times that the voters of the node group were replaced.
    vote_moves: u16,
    /// Deadlines of the services that had no healthy majority when a vote moved, or that move on slow disks.
    later_deadlines: BTreeMap<Service, Time>,
    /// The latest of them that a service has needed.
    extended_deadline: Time,
    has_slow_disks: bool,
    slow_nodes: SlowNodes,
    pub(crate) waits: Waits,
}

impl Availability {
    pub(crate) fn on_fault_change(&mut self, now: Time, fault: Fault) {
        let grace = if matches!(fault, Fault::AnnouncedRestart(_)) { micros(RESTART_GRACE) } else { 0 };
        self.changed_at = self.changed_at.max(now + grace);
        self.has_slow_disks |= matches!(fault, Fault::SlowDisks(_));
        self.slow_nodes.on_fault_change();
        if fault.slow_node().is_some() {
            self.extended_deadline = self.extended_deadline.max(now + SLOW_NODE_PERIOD);
        }
    }

    fn deadline(&self) -> Time {
        self.changed_at + if self.has_slow_disks { SLOW_DISKS_RECOVERY_TIMEOUT } else { RECOVERY_TIMEOUT }
    }

    /// Time until which a node may stay down without a fault.
    pub(crate) fn latest_return(&self) -> Time {
        self.slow_nodes.latest_return()
    }

    /// Time until which the run checks the rule.
    pub(crate) fn end(&self) -> Time {
        self.deadline().max(self.extended_deadline) + OBSERVATION_PERIOD
    }

    /// Whether a service may still be stopped, because it has a later deadline. That extends the run.
    fn grants_more_time(&mut self, now: Time, service: Service) -> bool {
        let deadline = self.later_deadlines.get(&service).filter(|deadline| now + PROBE_INTERVAL <= **deadline);
        let Some(deadline) = deadline else { return false };
        self.extended_deadline = self.extended_deadline.max(*deadline);
        // Until now, the status was right to name the shard.
        self.reported_since.retain(|(_, shard), _| Service::Shard(*shard) != service);
        true
    }

    pub(crate) fn record_progress(&mut self, now: Time, service: Service) {
        self.last_progress.insert(service, now);
    }

    fn pause(&self, now: Time, service: Service) -> Time {
        now.saturating_sub(self.last_progress.get(&service).map_or(WARM_UP, |at| WARM_UP.max(*at)))
    }
}

fn groups_of(shard: u16) -> [GroupId; 2] {
    [slot_group_id(shard), channel_group_id(shard)]
}

/// The service whose majority another one needs.
fn base_service(service: Service) -> Service {
    match service {
        Service::Delivery(shard) | Service::Login(shard) => Service::Shard(shard),
        Service::Shard(_) | Service::BackendApi => service,
    }
}

fn services() -> impl Iterator<Item = Service> {
    (0..SHARDS).map(Service::Shard).chain([Service::BackendApi])
}

impl Simulator {
    /// Probes all services and checks the rule, for as long as the load runs.
    pub(crate) fn watch_availability(&mut self) {
        if !self.has_load {
            return;
        }
        (0..SHARDS).for_each(|shard| self.probe(shard, self.now / PROBE_INTERVAL));
        self.probe_backend_api();
        self.record_planned_moves();
        let pauses = services().map(|service| self.availability.pause(self.now, service));
        self.outcome.longest_pause = pauses.fold(self.outcome.longest_pause, Time::max);
        let late = self.late_services();
        // The last check before the deadline counts, so that a late recovery cannot fall between two checks.
        if self.now + PROBE_INTERVAL > self.availability.deadline() {
            self.check_rule(&late);
            self.check_drains();
            self.check_status();
        } else {
            self.availability.timely_role_changes = self.outcome.role_changes;
            if self.is_stall_over() {
                self.check_rule(&late);
            }
        }
        self.schedule(None, PROBE_INTERVAL, Self::watch_availability);
    }

    pub(crate) fn probe_backend_api(&mut self) {
        if self.committed.members.serving_node().is_some_and(|id| self.serves_backends(id)) {
            self.availability.record_progress(self.now, Service::BackendApi);
        }
    }

    pub(crate) fn record_eviction(&mut self, id: NodeId) {
        self.record_eviction_of_slow_node(id);
        self.check_eviction_with_slow_disks(id);
    }

    pub(crate) fn record_vote_move(&mut self) {
        self.availability.vote_moves += 1;
        if self.availability.vote_moves > self.scenario.nodes {
            self.record_violation(Violation::Flapping);
        }
        let covered = self.covered_services();
        for service in services().filter(|service| !covered.contains(service)) {
            self.availability.later_deadlines.insert(service, self.now + RECOVERY_TIMEOUT);
        }
        if let Some(fault) = self.active_faults.iter().find(|fault| fault.is_link_fault()) {
            self.availability.on_fault_change(self.now, *fault);
            self.availability.reported_since.clear();
        }
    }

    /// `late`: deliveries and logins that have waited for too long.
    fn check_rule(&mut self, late: &BTreeSet<Service>) {
        let mut services = self.covered_services();
        if !self.active_faults.is_empty() {
            self.outcome.rule_checks += services.len() as u64;
        }
        if self.outcome.role_changes > self.availability.timely_role_changes + LATE_ROLE_CHANGES_MAX {
            self.record_violation(Violation::Flapping);
        }
        if self.availability.slow_nodes.may_stall(self.now) {
            return;
        }
        let late: Vec<Service> = late.iter().copied().filter(|late| services.contains(&base_service(*late))).collect();
        services.retain(|service| self.availability.pause(self.now, *service) > PAUSE_MAX);
        services.extend(late);
        services.retain(|service| !self.availability.grants_more_time(self.now, base_service(*service)));
        if !services.is_empty() {
            self.log_event(format!("{:?}", self.committed.map()));
            self.record_violation(Violation::Unavailable(services));
        }
    }

    /// Call it before the members of a group change. If its shard has had no healthy majority until now, the status was
    /// right to name it.
    pub(crate) fn record_group_change(&mut self, group: GroupId) {
        if let Some(shard) = shard_of_group(group)
            && !self.availability.reported_since.is_empty()
            && !self.covered_services().contains(&Service::Shard(shard))
        {
            self.availability.reported_since.retain(|(_, reported), _| *reported != shard);
        }
    }

    /// Checks the status of each healthy node that is up. Other nodes may not see that a shard works.
    fn check_status(&mut self) {
        // The rule assumes a healthy majority of the node group. If that needs a slow disk, its commits come and go.
        if self.active_faults.iter().any(|fault| matches!(fault, Fault::SlowDisk(..)))
            && self.covered_services().is_empty()
        {
            return;
        }
        for id in self.healthy_nodes().filter(|id| !self.committed.members.is_down(*id)).collect::<Vec<_>>() {
            let Some(health) = self.nodes[&id].daemon.as_ref().map(|daemon| daemon.health.clone()) else { continue };
            for (shard, outage) in (0..).zip(&health.outages) {
                let pause = self.availability.pause(self.now, Service::Shard(shard));
                let reported_at = (id, shard);
                if outage.is_none() {
                    self.availability.reported_since.remove(&reported_at);
                    // A probe needs a login, so it stores nothing while the workers wait for a slow node.
                    if pause > OBSERVATION_PERIOD && !self.availability.slow_nodes.may_stall(self.now) {
                        self.record_violation(Violation::HiddenOutage(id, shard));
                    }
                    continue;
                }
                let since = *self.availability.reported_since.entry(reported_at).or_insert(self.now);
                let is_covered = || self.covered_services().contains(&Service::Shard(shard));
                if self.now - since > PAUSE_MAX + pause && is_covered() {
                    self.log_event(format!("{outage:?}"));
                    self.record_violation(Violation::FalseOutage(id, shard));
                }
            }
        }
    }

    fn is_majority(&self, set: &[NodeId], group: GroupId) -> bool {
        self.committed.membership(group).is_quorum(|id| set.contains(&id))
    }

    /// Services that have a healthy, connected majority.
    fn covered_services(&self) -> Vec<Service> {
        let sets = self.connected_sets();
        let meshes = || sets.iter().filter(|set| self.has_all_tunnels(set));
        let mut cores: Vec<&Vec<NodeId>> = meshes().filter(|set| self.is_majority(set, NODE_GROUP)).collect();
        let Some(size) = cores.iter().map(|core| core.len()).max() else { return Vec::new() };
        cores.retain(|core| core.len() == size);
        let is_covered = |core: &[NodeId], service: &Service| {
            let Service::Shard(shard) = *service else { return true };
            let groups = groups_of(shard);
            let votes = |id: &NodeId| groups.iter().all(|group| self.committed.membership(*group).is_voter(*id));
            let majorities = sets.iter().filter(|set| groups.iter().all(|group| self.is_majority(set, *group)));
            majorities.flatten().any(|id| core.contains(id) && votes(id))
        };
        let common: Vec<Service> =
            services().filter(|service| cores.iter().all(|core| is_covered(core, service))).collect();
        let is_up_set = |set: &&Vec<NodeId>| {
            self.healthy_nodes().filter(|id| !self.committed.members.is_down(*id)).eq(set.iter().copied())
        };
        let chosen =
            meshes().find(is_up_set).map(|up| services().filter(|service| is_covered(up, service)).collect::<Vec<_>>());
        chosen.filter(|chosen| chosen.len() >= common.len()).unwrap_or(common)
    }

    fn has_all_tunnels(&self, set: &[NodeId]) -> bool {
        set.iter().all(|from| set.iter().all(|to| !self.has_fault(Fault::BrokenTunnels(*from, *to))))
    }

    fn healthy_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes
            .keys()
            .copied()
            .filter(|id| self.active_faults.iter().all(|fault| fault.unhealthy_node() != Some(*id)))
    }

    /// All sets of healthy nodes that reach each other.
    fn connected_sets(&self) -> Vec<Vec<NodeId>> {
        let mut sets = vec![Vec::new()];
        for id in self.healthy_nodes() {
            let mut neighbours = self.other_nodes(id);
            neighbours
                .retain(|other| self.can_connect(id, *other) && self.added_round_trip(id, *other) <= ROUND_TRIP_MAX);
            let extensible = sets.iter().filter(|set| set.iter().all(|other| neighbours.contains(other)));
            let extended: Vec<Vec<NodeId>> = extensible.map(|set| [set, &[id][..]].concat()).collect();
            sets.extend(extended);
        }
        sets
    }
}
