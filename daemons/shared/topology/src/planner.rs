//! Decides the next change of the [`ShardMap`]. It runs on the leader of the node group, and has no I/O and no clock.
//!
//! The fittest nodes get equal numbers of shards. Each step of a move begins when all nodes that are up have applied
//! the previous one. If the number of replicas is limited, the nodes also get equal numbers of replicas, and an owner
//! is always one of the nodes that have the data.
//!
//! Nodes that are [`Fitness::Unavailable`] or have [`Fitness::NoWorkers`] never get shards. While the node group
//! commits nothing through no fault of the serving node, the timers that mark nodes as down do not run. A link is
//! faulty if its nodes do not hear each other, or if its round trips or deliveries are too slow.
//!
//! A node that keeps the others waiting while a majority works is marked as down, whatever makes it slow. It returns
//! after [`RETURN_BACKOFF`].

use std::collections::BTreeMap;
use std::time::Duration;

use wk_types::{Incarnation, NodeId, Pool};

use crate::assignment::{MOVE_RETRY_BACKOFF, MOVE_TIMEOUT};
use crate::shard_map::{MapChange, ShardMap};
pub use cause::{Blame, Cause};
pub use mesh::{best_mesh, has_any_fault};
use mesh::{can_lead, exclusion_cause, keeps_majorities};
use owners::Balancer;
use replicas::ReplicaPlanner;
pub use returns::RETURN_BACKOFF;
use returns::ReturnDelays;

mod cause;
mod mesh;
mod owners;
mod replicas;
mod returns;
#[cfg(test)]
mod tests;

/// Time for which a node without shards must be fit before it gets some. Otherwise a node that fails repeatedly would
/// cause a pause each time.
pub const STABLE_AFTER: Duration = Duration::from_secs(30);
/// A broken node that still has shards after this time is marked as down, because it cannot complete a planned move.
/// So is a broken or stalled one that has not applied the map in this time, because every move would wait for it.
pub const EVICT_AFTER: Duration = Duration::from_secs(5);
/// Any other node is marked as down if it has not applied the map in this time. A restart of a process takes less.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a fault between two other nodes must last before one of them is marked as down. If a node has died,
/// the planner notices that itself within this time.
pub const LINK_FAULT_AFTER: Duration = Duration::from_secs(1);
/// A planned move gets the time of this many commits on top of [`MOVE_TIMEOUT`]. Each of its first two steps needs two,
/// and so do the messages in flight.
const MOVE_COMMITS: u32 = 6;
/// When this many planned moves in a row were cancelled, the shards that have to leave a node fail over instead.
const CANCELLED_MOVES_MAX: u32 = 4;

/// Whether a node should have shards, the best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// Nothing is wrong.
    #[default]
    Fit,
    /// Its clock differs from all others, so its messages would have wrong times.
    WrongClock,
    /// An operator has drained it.
    Drained,
    /// Its disk is much slower than most others, so it may not win elections.
    SlowDisk,
    /// Its disk is full or hangs.
    CannotStore,
    /// It is stopping, or its replicas are not in sync.
    Unavailable,
    /// One of its pools has no worker that is ready.
    NoWorkers,
}

/// What the leader of the node group knows about a member.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The member.
    pub id: NodeId,
    /// Identifies the process of its cluster daemon.
    pub incarnation: Incarnation,
    /// Why it has lost its work, if that is known.
    pub cause: Option<Cause>,
    /// The planner has not heard from it for too long.
    pub is_lost: bool,
    /// Another node still hears it. So the rest of this report is current, even if it is lost.
    pub is_relayed: bool,
    /// It votes in the node group.
    pub is_voter: bool,
    /// The planner's node could hand the serving role to it now.
    pub can_serve: bool,
    /// It does not reach a majority of the node group, so its daemons get no lease.
    pub lacks_majority: bool,
    /// It has kept a healthy majority waiting for too long, for its commits or its responses.
    pub is_stalled: bool,
    /// It gets much less CPU than a majority. So it gets no more shards, and is not marked as up unless it is needed.
    pub lacks_cpu: bool,
    /// It lacks a worker or cannot store. Unlike `fitness`, this also tells something about a node that is down.
    pub cannot_host: bool,
    /// None of its processes is older than the last time when it was marked as down.
    pub has_restarted: bool,
    /// All its processes have applied the current map.
    pub has_applied_map: bool,
    /// Buckets move between its own slots. Planned moves between nodes wait for that.
    pub is_scaling: bool,
    /// Its settings differ from those of the serving node, so it gets no more shards than it has.
    pub has_other_settings: bool,
    /// Its disk has no space for further replicas, although it may have some for new messages.
    pub refuses_replicas: bool,
    /// Estimated number of further replicas for which its disk has space.
    pub replica_capacity: usize,
    /// Its failure domain. Empty: it has none.
    pub zone: Box<str>,
    /// Whether it should have shards.
    pub fitness: Fitness,
    /// Nodes that it does not hear, or to which its network is too slow.
    pub faulty_links: Vec<NodeId>,
    /// Nodes that answer it late. These links may be about to count as faulty.
    pub suspect_links: Vec<NodeId>,
    /// Nodes whose processes keep its own waiting, although raft works.
    pub faulty_tunnels: Vec<NodeId>,
}

/// The cluster as the leader of the node group sees it.
#[derive(Debug, Clone, Copy)]
pub struct ClusterView<'a> {
    /// Monotonic time.
    pub now: Duration,
    /// The node on which the planner runs. It never marks itself as down: see [`Planner::would_evict_local_node`].
    pub local_node: NodeId,
    /// It has other work too, so it gets the smaller number of shards when they have to move anyway.
    pub serving_node: NodeId,
    /// All members.
    pub nodes: &'a [NodeReport],
    /// Longest round trip to a node that responds, plus the time in which a majority completes a synced write.
    pub commit_time: Duration,
    /// For each shard, the nodes that vote in both of its groups, ascending. Only these can lead them.
    pub voters: &'a [Vec<NodeId>],
}

/// Delays of the planner that can be configured.
#[derive(Debug, Clone, Copy)]
pub struct Delays {
    /// See [`STABLE_AFTER`].
    pub stable_after: Duration,
    /// Time for which a node must be down before other nodes get its replicas. `None`: it keeps them.
    pub replace_after: Option<Duration>,
}

/// State of the planner. A new leader cancels a planned move that it finds.
#[derive(Debug)]
pub struct Planner {
    delays: Delays,
    /// Epoch of the map before the last planned move, and the time at which that move is cancelled.
    last_move: Option<(u64, Duration)>,
    /// No move begins before this time.
    paused_until: Duration,
    /// Number of planned moves in a row that were cancelled.
    cancelled_moves: u32,
    returns: ReturnDelays,
    /// Fitness of each node that is up, and the time since which it has had it without a stall.
    fitness: BTreeMap<NodeId, (Fitness, Duration)>,
    /// Time since which any node has been able to take over shards.
    usable_since: Option<Duration>,
    /// Time since which two other nodes have had a fault between them.
    link_fault_since: Option<Duration>,
    /// Nodes that are up and have not applied the map, and the time since which that has been so.
    unapplied_since: BTreeMap<NodeId, Duration>,
    /// Time at which each node that is down was first seen so.
    down_since: BTreeMap<NodeId, Duration>,
}

impl Planner {
    /// Creates a planner.
    pub fn new(delays: Delays) -> Self {
        Self {
            delays,
            last_move: None,
            paused_until: Duration::ZERO,
            cancelled_moves: 0,
            returns: ReturnDelays::default(),
            fitness: BTreeMap::new(),
            usable_since: None,
            link_fault_since: None,
            unapplied_since: BTreeMap::new(),
            down_since: BTreeMap::new(),
        }
    }

    /// Starts all timers again, apart from the delays of slow nodes.
    pub fn reset_timers(&mut self) {
        *self = Self { returns: std::mem::take(&mut self.returns), ..Self::new(self.delays) };
    }

    /// Keeps the timers running while another node leads the node group. [`ClusterView::voters`] is not used.
    pub fn follow(&mut self, map: &ShardMap, view: &ClusterView<'_>) {
        self.observe(map, view);
        (self.last_move, self.paused_until, self.link_fault_since) = (None, Duration::ZERO, None);
        self.cancelled_moves = 0;
    }

    /// Whether any other node in the state of this one would be marked as down. This node should then hand the node
    /// group to another one.
    pub fn would_evict_local_node(&mut self, map: &ShardMap, view: &ClusterView<'_>) -> bool {
        let up = self.observe(map, view);
        up.iter().any(|node| node.id == view.local_node && self.eviction_cause(map, view, node).is_some())
    }

    /// Returns the change that is due for this map, and the fault that it responds to. Call it again after each change,
    /// and regularly.
    pub fn next_change(&mut self, map: &ShardMap, view: &ClusterView<'_>) -> Option<(MapChange, Option<Blame>)> {
        let up = self.observe(map, view);
        let mesh = best_mesh(map, view);
        if let Some(blame @ Blame { node, .. }) = self.failed_node(map, view, &up, &mesh) {
            return Some((MapChange::Down { node, successors: successors(map, view, node) }, Some(blame)));
        }
        let change = self.next_step(map, view, &up, &mesh)?;
        let blame = match &change {
            MapChange::Plan(targets) => unfit_owner(map, &up, targets),
            _ => None,
        };
        Some((change, blame))
    }

    /// Continues a move, marks a node as up, or plans the next move.
    fn next_step(
        &mut self,
        map: &ShardMap,
        view: &ClusterView<'_>,
        up: &[&NodeReport],
        mesh: &[NodeId],
    ) -> Option<MapChange> {
        let is_applied = up.iter().all(|node| node.has_applied_map);
        let is_scaling = up.iter().any(|node| node.is_scaling);
        let has_orphans = map.down.iter().any(|node| map.owned_shard_count(*node) > 0);
        let is_needed = has_orphans || self.usable_since.is_none();
        let mut recovered = view
            .nodes
            .iter()
            .filter(|node| map.is_down(node.id) && mesh.contains(&node.id) && has_recovered(node, up))
            .filter(|node| is_needed || !(node.lacks_cpu || self.returns.is_delayed(view.now, node)));
        if let Some(pool) = map.pools.iter().find(|pool| !pool.next_nodes.is_empty()) {
            let is_failover = pool.nodes.iter().zip(&pool.next_nodes).any(|(old, new)| old != new && map.is_down(*old));
            let deadline = self.last_move.filter(|(epoch, _)| map.epoch <= epoch + 2).map(|(_, deadline)| deadline);
            if !is_failover && (is_scaling || deadline.is_none_or(|deadline| deadline <= view.now)) {
                if self.last_move.take().is_some() {
                    self.cancelled_moves += u32::from(!is_scaling);
                    self.paused_until = view.now + MOVE_RETRY_BACKOFF.delay_after(self.cancelled_moves);
                }
                return Some(MapChange::Cancel);
            }
            // No node is marked as up during a move. So a failover that waits for a broken successor is withdrawn for a
            // node that could take its place: without successors, nothing moves.
            if self.waits_for_broken_successor(map, view, up)
                && let Some(node) = recovered.next()
            {
                return Some(MapChange::Down { node: node.id, successors: vec![node.id; map.targets.len()] });
            }
            if !is_applied {
                return None;
            }
            if pool.draining {
                self.cancelled_moves = 0;
            }
            return Some(if pool.draining { MapChange::Switch } else { MapChange::Drain });
        }
        if !is_applied {
            return None;
        }
        if let Some(node) = recovered.next() {
            return Some(MapChange::Up(node.id));
        }
        if let Some(node) = map.down.iter().copied().find(|node| map.owned_shard_count(*node) > 0) {
            // A planned move cannot drain a node that is down.
            let change = MapChange::Down { node, successors: successors(map, view, node) };
            let mut changed = map.clone();
            changed.apply(map.epoch, &change);
            if changed.pools != map.pools {
                return Some(change);
            }
        }
        let next_move = if is_scaling { None } else { self.rebalance(map, view, up) };
        next_move.or_else(|| self.place_replicas(map, view, up))
    }

    /// Updates the timers. Returns the nodes that are up.
    fn observe<'a>(&mut self, map: &ShardMap, view: &ClusterView<'a>) -> Vec<&'a NodeReport> {
        let up: Vec<&NodeReport> = view.nodes.iter().filter(|node| !map.is_down(node.id)).collect();
        self.fitness.retain(|id, (fitness, _)| {
            up.iter().any(|node| node.id == *id && node.fitness == *fitness && !node.is_stalled)
        });
        for node in &up {
            self.fitness.entry(node.id).or_insert((node.fitness, view.now));
        }
        for node in view.nodes {
            self.returns.observe(view.now, node, map.is_down(node.id));
        }
        let previous = std::mem::take(&mut self.unapplied_since);
        for node in up.iter().filter(|node| !node.has_applied_map) {
            self.unapplied_since.insert(node.id, previous.get(&node.id).copied().unwrap_or(view.now));
        }
        self.down_since = map.down.iter().map(|id| (*id, *self.down_since.get(id).unwrap_or(&view.now))).collect();
        if up.iter().any(|node| is_usable(map, node)) {
            self.usable_since.get_or_insert(view.now);
        } else {
            self.usable_since = None;
        }
        up
    }

    fn waits_for_broken_successor(&self, map: &ShardMap, view: &ClusterView<'_>, up: &[&NodeReport]) -> bool {
        let is_broken = |id: NodeId| up.iter().any(|node| node.id == id && node.fitness == Fitness::NoWorkers);
        let mut moves = map.pools.iter().flat_map(|pool| pool.nodes.iter().zip(&pool.next_nodes));
        self.unapplied_since.values().any(|since| *since + MOVE_TIMEOUT <= view.now)
            && moves.any(|(owner, next)| map.is_down(*owner) && is_broken(*next))
    }

    /// Returns new nodes for the replicas, if their number is limited.
    fn place_replicas(&self, map: &ShardMap, view: &ClusterView<'_>, up: &[&NodeReport]) -> Option<MapChange> {
        let replication = map.replication.as_ref()?;
        // The first plan copies nothing, because every node has all data.
        let is_full = |node: &&&NodeReport| node.refuses_replicas && !replication.nodes.is_empty();
        let can_store = |node: &&&NodeReport| {
            node.fitness <= Fitness::Drained && !is_full(node) && !replication.retiring.contains(&node.id)
        };
        let receivers: Vec<NodeId> = up.iter().filter(can_store).map(|node| node.id).collect();
        let is_settled = replication.nodes == view.voters && !view.voters.iter().flatten().any(|id| map.is_down(*id));
        let is_stable = |id: &NodeId| is_settled && self.fitness_age(*id, view.now) >= self.delays.stable_after;
        let planner = ReplicaPlanner {
            replication,
            owners: &map.targets,
            members: &view.nodes.iter().map(|node| node.id).collect::<Vec<_>>(),
            zones: &view.nodes.iter().map(|node| (node.id, &*node.zone)).collect(),
            voters: view.voters,
            full: &up.iter().filter(is_full).map(|node| node.id).collect::<Vec<_>>(),
            // The first plan gives them no replicas anyway.
            dead: &if replication.nodes.is_empty() { Vec::new() } else { self.dead_nodes(view.now) },
            capacities: &view.nodes.iter().map(|node| (node.id, node.replica_capacity)).collect(),
            has_quorum: &|shard| view.voters.get(shard).is_some_and(|ids| !ids.is_empty() && !lacks_quorum(view, ids)),
            receivers: &receivers,
            balanced: &receivers.iter().copied().filter(is_stable).collect::<Vec<_>>(),
        };
        Some(planner.plan()).filter(|nodes| *nodes != replication.nodes).map(MapChange::Replicas)
    }

    /// Nodes that have been down for [`Delays::replace_after`].
    fn dead_nodes(&self, now: Duration) -> Vec<NodeId> {
        let Some(delay) = self.delays.replace_after else { return Vec::new() };
        self.down_since.iter().filter(|(_, since)| **since + delay <= now).map(|(id, _)| *id).collect()
    }

    /// Time for which a node has had its current fitness.
    fn fitness_age(&self, node: NodeId, now: Duration) -> Duration {
        self.fitness.get(&node).map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }

    /// Returns a node that has to be marked as down.
    fn failed_node(
        &mut self,
        map: &ShardMap,
        view: &ClusterView<'_>,
        up: &[&NodeReport],
        mesh: &[NodeId],
    ) -> Option<Blame> {
        let others = || up.iter().filter(|node| node.id != view.local_node);
        // The next serving node reaches the nodes of its mesh, and will soon run the planner.
        let has_handed_over = !mesh.contains(&view.local_node) && mesh.contains(&view.serving_node);
        if let Some(lost) = others().find(|node| node.is_lost && !(has_handed_over && mesh.contains(&node.id))) {
            return Some(Blame { node: lost.id, cause: Cause::Silent });
        }
        let isolated = others().find(|node| !mesh.contains(&node.id));
        self.link_fault_since = isolated.map(|_| self.link_fault_since.unwrap_or(view.now));
        let Some(node) = isolated else {
            return others()
                .find_map(|node| Some(Blame { node: node.id, cause: self.eviction_cause(map, view, node)? }));
        };
        if self.link_fault_since.is_none_or(|since| view.now < since + LINK_FAULT_AFTER) {
            return None;
        }
        let cause = exclusion_cause(view, node, mesh);
        if cause == Cause::Unresponsive {
            // Workers that have waited for this node are not ready, and get time to recover.
            self.usable_since = self.usable_since.map(|_| view.now);
        }
        Some(Blame { node: node.id, cause })
    }

    /// Why a node that is reachable has to be marked as down. `None`: it holds up no shards and no moves.
    fn eviction_cause(&self, map: &ShardMap, view: &ClusterView<'_>, node: &NodeReport) -> Option<Cause> {
        // After a fault that all nodes have shared, those that recover a little later are not evicted.
        if self.usable_since.is_none_or(|since| view.now < since + EVICT_AFTER) {
            return None;
        }
        let is_overdue = |limit| self.unapplied_since.get(&node.id).is_some_and(|at| *at + limit <= view.now);
        let is_broken = matches!(node.fitness, Fitness::CannotStore | Fitness::NoWorkers)
            && (node.is_stalled || self.fitness_age(node.id, view.now) >= EVICT_AFTER);
        let cannot_drain = self.cancelled_moves >= CANCELLED_MOVES_MAX
            && node.fitness != Fitness::Fit
            && map.targets.iter().enumerate().any(|(shard, target)| *target != node.id && map.is_owner(node.id, shard));
        // A node that is only late may be waiting for another one, so every shard keeps a majority of its voters up.
        let is_late = |limit| is_overdue(limit) && keeps_majorities(map, view, node.id);
        if is_broken && (is_overdue(EVICT_AFTER) || blocks_shards(map, view, node.id)) {
            Cause::from_fitness(node.fitness)
        } else if node.is_stalled && (is_late(EVICT_AFTER) || blocks_shards(map, view, node.id)) {
            Some(Cause::Stalled)
        } else if cannot_drain && blocks_shards(map, view, node.id) {
            Some(Cause::MovesCancelled)
        } else if is_late(APPLY_TIMEOUT) {
            Some(Cause::MapNotApplied)
        } else {
            None
        }
    }

    /// Returns the next step towards equal numbers of shards.
    fn rebalance(&mut self, map: &ShardMap, view: &ClusterView<'_>, up: &[&NodeReport]) -> Option<MapChange> {
        let best_fitness = up.iter().map(|node| node.fitness).min().filter(|best| *best < Fitness::Unavailable)?;
        let fittest: Vec<&NodeReport> = up.iter().copied().filter(|node| node.fitness == best_fitness).collect();
        let least = fittest.iter().map(|node| self.drawbacks(map, view, node)).min()?;
        let receivers: Vec<NodeId> =
            fittest.iter().filter(|node| self.drawbacks(map, view, node) == least).map(|node| node.id).collect();
        let pinned: Vec<NodeId> = fittest.iter().map(|node| node.id).filter(|id| !receivers.contains(id)).collect();
        let balancer = Balancer {
            receivers: &receivers,
            serving_node: view.serving_node,
            pinned: &pinned,
            may_host: &|shard, id| may_host(map, view, shard, id),
        };
        let mut targets = balancer.balance(&map.targets);
        // If none of the receivers has the data of a shard, it goes to the fittest node that has them.
        for (shard, target) in targets.iter_mut().enumerate() {
            let hosts =
                up.iter().filter(|node| node.fitness < Fitness::Unavailable && may_host(map, view, shard, node.id));
            *target = hosts.min_by_key(|node| (node.fitness, node.id != *target)).map_or(*target, |node| node.id);
        }
        postpone_balancing(map, up, best_fitness, &mut targets);
        if targets != map.targets {
            (self.paused_until, self.cancelled_moves) = (view.now, 0);
            return Some(MapChange::Plan(targets));
        }
        // The channel pool moves last. Messages wait until its new owners lead their groups and have read the journal,
        // and another move would compete with that.
        let unmoved = map.pools().filter(|(_, owners)| owners.nodes != targets).map(|(pool, _)| pool);
        let pool = unmoved.min_by_key(|pool| *pool == Pool::Channel)?;
        let are_voters = targets.iter().zip(view.voters).all(|(target, voters)| voters.contains(target));
        if !are_voters || view.now < self.paused_until {
            return None;
        }
        self.last_move = Some((map.epoch, view.now + MOVE_TIMEOUT + view.commit_time * MOVE_COMMITS));
        Some(MapChange::Hold(pool))
    }

    /// A node with other settings or too little CPU, or one that has only just become fit or has stalled, gets shards
    /// only if there is no better one.
    fn drawbacks(&self, map: &ShardMap, view: &ClusterView<'_>, node: &NodeReport) -> (bool, bool, bool) {
        let is_new =
            map.owned_shard_count(node.id) == 0 && self.fitness_age(node.id, view.now) < self.delays.stable_after;
        (node.has_other_settings, node.lacks_cpu, is_new || self.returns.has_just_stalled(view.now, node))
    }
}

/// Leaves the other shards where they are while some have to leave a faulty node. Such a move may time out repeatedly,
/// and all its shards wait each time.
fn postpone_balancing(map: &ShardMap, up: &[&NodeReport], best_fitness: Fitness, targets: &mut [NodeId]) {
    let mut is_leaving = Vec::new();
    for (shard, target) in targets.iter().enumerate() {
        let mut owners = up.iter().filter(|node| node.id != *target && map.is_owner(node.id, shard));
        is_leaving.push(owners.any(|node| node.fitness > best_fitness.max(Fitness::Drained)));
    }
    if !is_leaving.contains(&true) {
        return;
    }
    for ((target, previous), is_leaving) in targets.iter_mut().zip(&map.targets).zip(is_leaving) {
        if !is_leaving && up.iter().any(|node| node.id == *previous && node.fitness == best_fitness) {
            *target = *previous;
        }
    }
}

/// A node that loses all its shards in a plan because of a fault.
fn unfit_owner(map: &ShardMap, up: &[&NodeReport], targets: &[NodeId]) -> Option<Blame> {
    let mut owners = up.iter().filter(|node| map.owned_shard_count(node.id) > 0 && !targets.contains(&node.id));
    owners.find_map(|node| Some(Blame { node: node.id, cause: Cause::from_fitness(node.fitness)? }))
}

/// Whether a node owns a shard that another node could take over.
fn blocks_shards(map: &ShardMap, view: &ClusterView<'_>, id: NodeId) -> bool {
    view.voters.iter().enumerate().any(|(shard, voters)| {
        map.is_owner(id, shard)
            && view.nodes.iter().any(|other| other.id != id && is_usable(map, other) && voters.contains(&other.id))
    })
}

/// Whether a node can be the owner of a shard.
fn may_host(map: &ShardMap, view: &ClusterView<'_>, shard: usize, id: NodeId) -> bool {
    let is_target = map.targets.get(shard) == Some(&id);
    // The move of a shard without a quorum could not finish, and would be cancelled together with all others.
    if view.voters.get(shard).is_some_and(|voters| lacks_quorum(view, voters)) {
        return is_target;
    }
    let has_data = is_target || view.voters.get(shard).is_some_and(|voters| voters.contains(&id));
    map.planned_replicas(shard).is_none_or(|nodes| nodes.contains(&id) && has_data)
}

/// Whether a node could take over shards.
fn is_usable(map: &ShardMap, node: &NodeReport) -> bool {
    !map.is_down(node.id) && !node.is_lost && !node.is_stalled && node.fitness < Fitness::CannotStore
}

fn lacks_quorum(view: &ClusterView<'_>, voters: &[NodeId]) -> bool {
    let remaining = view.nodes.iter().filter(|node| !node.is_lost && voters.contains(&node.id)).count();
    !voters.is_empty() && remaining <= voters.len() / 2
}

/// Whether a node that is down can be marked as up. Its workers need not be ready: they wait for the other nodes.
fn has_recovered(node: &NodeReport, up: &[&NodeReport]) -> bool {
    !node.is_lost && node.has_restarted && !up.iter().any(|other| has_any_fault(node, other))
}

/// Returns an owner for each shard that is neither `failed` nor down: its preferred leader, or else the fittest voter
/// with the fewest shards. A shard without such a voter stays on a node that is down.
fn successors(map: &ShardMap, view: &ClusterView<'_>, failed: NodeId) -> Vec<NodeId> {
    let is_alive = |node: &&NodeReport| node.id != failed && !map.is_down(node.id) && !node.is_lost;
    let alive: Vec<&NodeReport> = view.nodes.iter().filter(is_alive).collect();
    let mut owners = map.preferred_leaders();
    for (shard, voters) in view.voters.iter().enumerate() {
        let load = |id: NodeId| owners.iter().filter(|owner| **owner == id).count();
        let candidates = alive.iter().filter(|node| voters.contains(&node.id));
        let best = candidates.min_by_key(|node| {
            (
                !can_lead(view, node, voters),
                node.is_stalled,
                node.fitness,
                !map.keeps(shard, node.id),
                load(node.id),
                node.id == view.serving_node,
            )
        });
        let orphan = owners.get_mut(shard).filter(|owner| **owner == failed || map.is_down(**owner));
        if let Some(owner) = orphan
            && let Some(best) = best
        {
            *owner = best.id;
        }
    }
    owners
}
