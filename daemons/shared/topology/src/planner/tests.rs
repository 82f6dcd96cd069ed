use proptest::prelude::*;
use wk_types::Pool;

use super::*;
use crate::assignment::MOVE_RETRY_DELAY;

mod replacement;
mod replication_factor;
mod slow_nodes;

const SHARDS: usize = 16;
const MS: Duration = Duration::from_millis(1);
const DELAYS: Delays = Delays { stable_after: STABLE_AFTER, replace_after: None };

/// A planner on node 1 with its map. At first node 1 serves and has all shards, and all nodes vote in all shards.
struct Cluster {
    map: ShardMap,
    planner: Planner,
    now: Duration,
    serving_node: NodeId,
    nodes: Vec<NodeReport>,
    commit_time: Duration,
    voters: Vec<Vec<NodeId>>,
}

impl Cluster {
    fn new(node_count: u16) -> Self {
        let ids: Vec<NodeId> = (1..=node_count).map(NodeId).collect();
        Self {
            map: ShardMap::new(NodeId(1), SHARDS),
            planner: Planner::new(DELAYS),
            now: Duration::ZERO,
            serving_node: NodeId(1),
            nodes: ids.iter().copied().map(healthy).collect(),
            commit_time: Duration::ZERO,
            voters: vec![ids; SHARDS],
        }
    }

    /// Creates a cluster whose shards are spread evenly.
    fn spread(node_count: u16) -> Self {
        let mut cluster = Self::new(node_count);
        cluster.settle().wait(STABLE_AFTER).settle();
        cluster
    }

    fn node(&mut self, id: u16) -> &mut NodeReport {
        self.nodes.iter_mut().find(|node| node.id == NodeId(id)).expect("a member")
    }

    /// Applies the next change to the map. No node has applied the new map yet.
    fn step(&mut self) -> Option<MapChange> {
        let Self { now, serving_node, .. } = *self;
        let view = ClusterView {
            now,
            local_node: NodeId(1),
            serving_node,
            nodes: &self.nodes,
            commit_time: self.commit_time,
            voters: &self.voters,
        };
        let epoch = self.map.epoch;
        let (change, blame) = self.planner.next_change(&self.map, &view)?;
        assert!(self.map.apply(epoch, &change));
        if let Some(Blame { node, cause }) = blame {
            self.node(node.0).cause = Some(cause);
        }
        self.nodes.iter_mut().for_each(|node| node.has_applied_map = false);
        Some(change)
    }

    /// Like [`Self::step`], for a change that must mark a node as down. Returns that node.
    fn step_down(&mut self) -> u16 {
        match self.step() {
            Some(MapChange::Down { node, .. }) => node.0,
            other => panic!("no node is marked as down: {other:?}"),
        }
    }

    fn all_apply(&mut self) -> &mut Self {
        self.nodes.iter_mut().for_each(|node| node.has_applied_map = !node.is_lost);
        self
    }

    fn wait(&mut self, time: Duration) -> &mut Self {
        self.now += time;
        self
    }

    /// Applies changes until none is due. No time passes.
    fn settle(&mut self) -> &mut Self {
        assert!((0..60).any(|_| self.all_apply().step().is_none()), "the changes do not end: {:?}", self.map);
        self
    }

    /// Drains a node, and goes on until the first pool holds its items.
    fn begin_drain(&mut self, id: u16) -> &mut Self {
        self.node(id).fitness = Fitness::Drained;
        assert!(matches!(self.step(), Some(MapChange::Plan(_))));
        assert_eq!(self.all_apply().step(), Some(MapChange::Hold(Pool::User)));
        self
    }

    fn counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| self.map.owned_shard_count(node.id)).collect()
    }
}

fn healthy(id: NodeId) -> NodeReport {
    NodeReport { id, has_restarted: true, has_applied_map: true, replica_capacity: SHARDS, ..NodeReport::default() }
}

#[test]
fn pools_move_in_turn_and_each_step_waits_for_all_nodes() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.step(), None, "the other nodes have not been fit for long enough");
    assert!(matches!(cluster.wait(STABLE_AFTER).step(), Some(MapChange::Plan(_))));
    for pool in [Pool::User, Pool::Push, Pool::Channel] {
        for change in [MapChange::Hold(pool), MapChange::Drain, MapChange::Switch] {
            cluster.all_apply().node(3).has_applied_map = false;
            assert_eq!(cluster.step(), None);
            assert_eq!(cluster.all_apply().step(), Some(change));
        }
        assert_eq!(cluster.map.preferred_leaders() == cluster.map.targets, pool == Pool::Channel);
    }
    assert_eq!(cluster.all_apply().step(), None);
    assert_eq!(cluster.counts(), [5, 6, 5], "the serving node gets the smaller number");
}

#[test]
fn shard_without_a_quorum_stays_while_the_others_move() {
    let mut cluster = Cluster::spread(5);
    let shard = cluster.map.targets.iter().position(|owner| *owner == NodeId(2)).unwrap();
    cluster.voters[shard] = [2, 4, 5].map(NodeId).into();
    [4, 5].into_iter().for_each(|id| cluster.node(id).is_lost = true);
    cluster.settle().node(2).fitness = Fitness::Drained;
    assert_eq!((cluster.settle().counts()[1], cluster.map.targets[shard]), (1, NodeId(2)));
}

#[test]
fn change_of_the_serving_node_moves_nothing() {
    let mut cluster = Cluster::spread(3);
    cluster.serving_node = NodeId(2);
    assert_eq!(cluster.step(), None);
}

#[test]
fn slow_move_is_cancelled_and_retried_with_backoff() {
    let mut cluster = Cluster::spread(3);
    cluster.begin_drain(2);
    for pause in [MOVE_RETRY_DELAY, MOVE_RETRY_DELAY * 2] {
        assert_eq!(cluster.wait(MOVE_TIMEOUT.saturating_sub(MS)).step(), None);
        assert_eq!(cluster.wait(MS).step(), Some(MapChange::Cancel));
        assert_eq!(cluster.all_apply().wait(pause.saturating_sub(MS)).step(), None);
        assert_eq!(cluster.wait(MS).step(), Some(MapChange::Hold(Pool::User)));
    }
    assert_eq!(cluster.settle().counts(), [8, 0, 8]);
}

#[test]
fn move_gets_more_time_on_a_slow_network() {
    let mut cluster = Cluster { commit_time: 300 * MS, ..Cluster::spread(3) };
    assert_eq!(cluster.begin_drain(2).wait(MOVE_TIMEOUT + 1_799 * MS).step(), None);
    assert_eq!(cluster.wait(MS).step(), Some(MapChange::Cancel));
}

#[test]
fn drain_that_cannot_finish_becomes_a_failover() {
    let mut cluster = Cluster::spread(3);
    cluster.begin_drain(2);
    for count in 1..CANCELLED_MOVES_MAX {
        assert_eq!(cluster.wait(MOVE_TIMEOUT).step(), Some(MapChange::Cancel));
        assert_eq!(
            cluster.all_apply().wait(MOVE_RETRY_BACKOFF.delay_after(count)).step(),
            Some(MapChange::Hold(Pool::User))
        );
    }
    assert_eq!(cluster.wait(MOVE_TIMEOUT).step(), Some(MapChange::Cancel));
    assert_eq!(cluster.step_down(), 2);
    assert_eq!(cluster.settle().counts(), [8, 0, 8]);
}

#[test]
fn rebalancing_that_cannot_finish_evicts_nobody() {
    let mut cluster = Cluster::new(3);
    assert!(matches!(cluster.settle().wait(STABLE_AFTER).step(), Some(MapChange::Plan(_))));
    for _ in 0..2 * CANCELLED_MOVES_MAX {
        assert_eq!(cluster.all_apply().wait(STABLE_AFTER).step(), Some(MapChange::Hold(Pool::User)));
        assert_eq!(cluster.wait(MOVE_TIMEOUT).step(), Some(MapChange::Cancel));
    }
}

#[test]
fn scaling_and_a_new_planner_cancel_a_planned_move() {
    let mut cluster = Cluster::spread(3);
    cluster.begin_drain(2).node(3).is_scaling = true;
    assert_eq!(cluster.all_apply().step(), Some(MapChange::Cancel));
    assert_eq!(cluster.all_apply().wait(MOVE_RETRY_DELAY).step(), None);
    cluster.node(3).is_scaling = false;
    assert_eq!(cluster.step(), Some(MapChange::Hold(Pool::User)));
    cluster.planner = Planner::new(DELAYS);
    assert_eq!(cluster.all_apply().step(), Some(MapChange::Cancel));
}

#[test]
fn move_waits_until_the_targets_vote() {
    let mut cluster = Cluster::new(4);
    cluster.voters.iter_mut().for_each(|voters| voters.truncate(3));
    assert_eq!(cluster.settle().wait(STABLE_AFTER).settle().counts(), [SHARDS, 0, 0, 0]);
    cluster.voters.iter_mut().zip(&cluster.map.targets).for_each(|(voters, target)| voters.push(*target));
    assert_eq!(cluster.settle().counts(), [4; 4]);
}

#[test]
fn failover_replaces_a_planned_move_and_is_never_cancelled() {
    let mut cluster = Cluster::spread(3);
    let owners = cluster.map.targets.clone();
    cluster.begin_drain(2).node(3).is_lost = true;
    assert_eq!(cluster.step_down(), 3);
    let expected: Vec<NodeId> = owners.iter().map(|owner| if owner.0 == 3 { NodeId(1) } else { *owner }).collect();
    assert!(cluster.map.pools.iter().all(|pool| !pool.draining && pool.nodes == owners && pool.next_nodes == expected));
    assert_eq!(cluster.map.preferred_leaders(), expected, "the leaders do not wait for the move");
    cluster.planner = Planner::new(DELAYS);
    cluster.node(2).is_scaling = true;
    for change in [MapChange::Drain, MapChange::Switch] {
        assert_eq!(cluster.wait(MOVE_TIMEOUT * 9).step(), None);
        assert_eq!(cluster.all_apply().step(), Some(change));
    }
}

#[test]
fn second_failure_keeps_the_successors_that_are_up() {
    let mut cluster = Cluster::spread(5);
    cluster.node(5).is_lost = true;
    assert_eq!(cluster.step_down(), 5);
    let before = cluster.map.preferred_leaders();
    cluster.node(3).is_lost = true;
    assert_eq!(cluster.step_down(), 3);
    assert!(before.iter().zip(cluster.map.preferred_leaders()).all(|(old, new)| (*old == new) == (old.0 != 3)));
    assert_eq!(cluster.settle().counts(), [5, 6, 0, 5, 0]);
}

#[test]
fn shard_without_a_successor_waits_for_a_voter() {
    let mut cluster = Cluster::spread(3);
    let shard = cluster.map.targets.iter().position(|owner| owner.0 == 3).expect("it has shards");
    cluster.voters[shard] = vec![NodeId(3)];
    cluster.node(3).is_lost = true;
    assert_eq!(cluster.settle().map.owned_shard_count(NodeId(3)), 1);
    cluster.voters[shard].push(NodeId(2));
    assert_eq!(cluster.step_down(), 3);
    assert_eq!(cluster.settle().counts(), [8, 8, 0]);
}

#[test]
fn node_is_up_after_its_restart_and_gets_shards_when_it_is_stable() {
    let mut cluster = Cluster::spread(3);
    cluster.node(3).is_lost = true;
    assert_eq!(cluster.settle().counts(), [8, 8, 0]);
    *cluster.node(3) = NodeReport { has_restarted: false, fitness: Fitness::NoWorkers, ..healthy(NodeId(3)) };
    assert_eq!(cluster.step(), None);
    cluster.node(3).has_restarted = true;
    cluster.node(2).faulty_links = vec![NodeId(3)];
    assert_eq!(cluster.step(), None);
    cluster.node(2).faulty_links.clear();
    assert_eq!(cluster.step(), Some(MapChange::Up(NodeId(3))));
    for fitness in [Fitness::Fit, Fitness::Unavailable, Fitness::Fit] {
        cluster.node(3).fitness = fitness;
        assert_eq!(cluster.settle().wait(STABLE_AFTER.saturating_sub(MS)).settle().counts(), [8, 8, 0]);
    }
    assert_eq!(cluster.wait(MS).settle().counts(), [5, 6, 5]);
}

#[test]
fn node_with_other_settings_gets_shards_only_as_the_last_choice() {
    let mut cluster = Cluster::new(3);
    cluster.node(2).has_other_settings = true;
    cluster.node(1).fitness = Fitness::Drained;
    assert_eq!(cluster.settle().counts(), [0, 0, SHARDS]);
    cluster.node(3).fitness = Fitness::Drained;
    assert_eq!(cluster.settle().counts(), [0, SHARDS, 0]);
    cluster.node(3).fitness = Fitness::Fit;
    assert_eq!(cluster.settle().wait(STABLE_AFTER).settle().counts(), [0, SHARDS, 0], "the shards stay on their node");
}

#[test]
fn nothing_moves_while_all_nodes_stop() {
    let mut cluster = Cluster::spread(3);
    cluster.nodes.iter_mut().for_each(|node| node.fitness = Fitness::NoWorkers);
    cluster.node(2).fitness = Fitness::Unavailable;
    assert_eq!(cluster.settle().wait(STABLE_AFTER).step(), None);
}

#[test]
fn broken_node_is_evicted_if_its_shards_cannot_leave() {
    let mut cluster = Cluster::spread(3);
    cluster.node(3).fitness = Fitness::CannotStore;
    assert!(matches!(cluster.step(), Some(MapChange::Plan(_))));
    assert_eq!(cluster.wait(EVICT_AFTER.saturating_sub(MS)).step(), None);
    assert_eq!(cluster.wait(MS).step_down(), 3);
}

#[test]
fn broken_node_without_shards_is_evicted_only_if_it_blocks_the_moves() {
    let mut cluster = Cluster::spread(5);
    cluster.node(3).fitness = Fitness::CannotStore;
    assert_eq!(cluster.settle().wait(EVICT_AFTER).step(), None);
    cluster.node(5).is_lost = true;
    assert_eq!(cluster.step_down(), 5);
    cluster.all_apply().node(3).has_applied_map = false;
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.wait(EVICT_AFTER).step_down(), 3);
    assert_eq!(cluster.all_apply().step(), Some(MapChange::Drain));
}

#[test]
fn starting_process_does_not_get_a_broken_node_evicted() {
    let mut cluster = Cluster::spread(3);
    cluster.node(3).fitness = Fitness::NoWorkers;
    assert_eq!(cluster.settle().wait(STABLE_AFTER).step(), None);
    cluster.node(3).has_applied_map = false;
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.all_apply().wait(EVICT_AFTER).step(), None);
}

#[test]
fn any_node_that_never_applies_the_map_is_evicted() {
    let mut cluster = Cluster::spread(5);
    cluster.node(3).has_applied_map = false;
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.wait(EVICT_AFTER).step(), None);
    assert_eq!(cluster.wait(APPLY_TIMEOUT).step_down(), 3);
}

#[test]
fn lasting_link_fault_marks_one_node_as_down() {
    let cases: [(&[(u16, u16)], u16); 4] =
        [(&[(2, 3), (3, 2)], 3), (&[(3, 2)], 2), (&[(2, 3), (2, 4)], 2), (&[(2, 1)], 2)];
    for (reports, expected) in cases {
        let mut cluster = Cluster::spread(5);
        reports.iter().for_each(|(reporter, peer)| cluster.node(*reporter).faulty_links.push(NodeId(*peer)));
        assert_eq!(cluster.step(), None);
        assert_eq!(cluster.wait(LINK_FAULT_AFTER).step_down(), expected, "{reports:?}");
        assert_eq!(cluster.settle().wait(STABLE_AFTER).settle().map.down, [NodeId(expected)].into());
    }
}

#[test]
fn link_fault_never_costs_a_majority() {
    let mut cluster = Cluster::spread(3);
    cluster.node(3).is_lost = true;
    cluster.settle().node(2).faulty_links = vec![NodeId(1)];
    assert_eq!(cluster.settle().wait(LINK_FAULT_AFTER).step(), None);
}

#[test]
fn slow_links_to_all_nodes_mark_only_one_as_down() {
    let mut cluster = Cluster::spread(3);
    cluster.node(1).faulty_links = vec![NodeId(2), NodeId(3)];
    assert_eq!(cluster.settle().wait(LINK_FAULT_AFTER).settle().wait(LINK_FAULT_AFTER).settle().map.down.len(), 1);
}

#[test]
fn link_fault_spares_the_only_node_that_can_host_a_shard() {
    let mut cluster = Cluster::spread(5);
    cluster.voters[0] = [3, 4, 5].map(NodeId).into();
    [4, 5].into_iter().for_each(|id| cluster.node(id).cannot_host = true);
    cluster.node(2).faulty_links = vec![NodeId(3)];
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.wait(LINK_FAULT_AFTER).step_down(), 2);
}

#[test]
fn broken_node_keeps_a_shard_that_no_other_node_can_take() {
    let mut cluster = Cluster::spread(3);
    cluster.voters = cluster.map.targets.iter().map(|owner| vec![*owner]).collect();
    cluster.node(3).fitness = Fitness::NoWorkers;
    assert_eq!(cluster.settle().wait(STABLE_AFTER).step(), None);
}

#[test]
fn failover_to_a_broken_node_is_withdrawn_when_another_one_returns() {
    let mut cluster = Cluster::spread(3);
    cluster.nodes.iter_mut().for_each(|node| node.fitness = Fitness::NoWorkers);
    cluster.node(3).is_lost = true;
    assert_eq!(cluster.step_down(), 3);
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.wait(MOVE_TIMEOUT).step(), None);
    cluster.node(3).is_lost = false;
    assert_eq!(cluster.step_down(), 3);
    assert_eq!(cluster.all_apply().step(), Some(MapChange::Up(NodeId(3))));
}

#[test]
fn map_refuses_late_and_malformed_changes() {
    let mut map = ShardMap::new(NodeId(1), SHARDS);
    let before = map.clone();
    assert!(!map.apply(map.epoch - 1, &MapChange::Hold(Pool::User)));
    assert!(!map.apply(map.epoch, &MapChange::Plan(vec![NodeId(2)])));
    assert!(!map.apply(map.epoch, &MapChange::Down { node: NodeId(1), successors: Vec::new() }));
    assert_eq!(map, before);
}

/// Checks one change: planned moves take one pool, and an owner changes only after all nodes that are up have drained.
fn check_change(before: &ShardMap, nodes: &[NodeReport], after: &ShardMap) {
    let is_applied = nodes.iter().all(|node| node.has_applied_map || before.is_down(node.id));
    let may_withdraw = !is_applied
        && after.down == before.down
        && nodes.iter().any(|node| !before.is_down(node.id) && node.fitness == Fitness::NoWorkers)
        && nodes.iter().any(|node| before.is_down(node.id) && node.has_restarted && !node.is_lost);
    let mut planned_moves = 0;
    for (old, new) in before.pools.iter().zip(&after.pools) {
        assert!(new.nodes == old.nodes || (is_applied && old.draining && new.nodes == old.next_nodes));
        assert!(!new.draining || (is_applied && new.next_nodes == old.next_nodes) || new == old);
        let moves = || new.nodes.iter().zip(&new.next_nodes).filter(|(owner, next)| owner != next);
        assert!(moves().all(|(_, next)| !after.is_down(*next)));
        planned_moves += usize::from(moves().any(|(owner, _)| !after.is_down(*owner)));
        // The shards of a node that is down move, unless their failover was withdrawn, now or earlier.
        for (shard, owner) in new.nodes.iter().enumerate().filter(|(_, owner)| after.is_down(**owner)) {
            let was_withdrawn = old.next_nodes.is_empty() && after.down.is_subset(&before.down);
            assert!(new.next_nodes.get(shard).map_or(may_withdraw || was_withdrawn, |next| next != owner));
        }
    }
    assert!(planned_moves <= 1);
    assert!(!after.is_down(NodeId(1)));
}

proptest! {
    #[test]
    fn balance_is_even_and_moves_only_the_surplus(
        owners in prop::collection::vec((1u16..6).prop_map(NodeId), 1..40),
        receivers in prop::collection::btree_set((1u16..8).prop_map(NodeId), 1..6),
    ) {
        let receivers = Vec::from_iter(receivers);
        let balance = |owners: &[NodeId], serving_node| {
            Balancer { receivers: &receivers, serving_node, pinned: &[], may_host: &|_, _| true }.balance(owners)
        };
        let next = balance(&owners, NodeId(1));
        let count = |owners: &[NodeId], id: &NodeId| owners.iter().filter(|owner| *owner == id).count();
        let even = owners.len() / receivers.len()..=owners.len().div_ceil(receivers.len());
        prop_assert!(next.iter().all(|owner| receivers.contains(owner)));
        prop_assert!(receivers.iter().all(|id| even.contains(&count(&next, id))));
        let kept = owners.iter().zip(&next).filter(|(old, new)| old == new).count();
        prop_assert_eq!(kept, receivers.iter().map(|id| count(&owners, id).min(count(&next, id))).sum::<usize>());
        prop_assert_eq!(&balance(&next, NodeId(2)), &next);
    }

    #[test]
    fn any_faults_end_with_an_even_spread(
        node_count in 2u16..8,
        events in prop::collection::vec((0u16..8, 0u8..24, 0u32..12), 1..150),
    ) {
        use Fitness::{CannotStore, Drained, Fit, NoWorkers, SlowDisk, Unavailable, WrongClock};
        let mut cluster = Cluster::spread(node_count);
        for (node, event, time) in events {
            let id = node % node_count + 1;
            match event {
                0 => cluster.node(id).is_lost ^= id != 1,
                1 => cluster.node(id).has_restarted ^= true,
                2 => cluster.node(id).is_scaling ^= true,
                3 => cluster.node(id).has_other_settings ^= true,
                4 => cluster.node(id).faulty_links = vec![NodeId(id % node_count + 1)],
                5 | 6 => {
                    let choices = [Fit, WrongClock, Drained, SlowDisk, CannotStore, Unavailable, NoWorkers];
                    cluster.node(id).fitness = choices[time as usize % choices.len()];
                }
                7 => cluster.planner = Planner::new(DELAYS),
                8 => cluster.serving_node = NodeId(id),
                9 => cluster.now += STABLE_AFTER,
                10..13 => *cluster.node(id) = healthy(NodeId(id)),
                13 => cluster.node(id).is_stalled ^= true,
                _ => _ = cluster.all_apply(),
            }
            let before = cluster.map.clone();
            let nodes = cluster.nodes.clone();
            cluster.wait(MS * (1 << time)).step();
            check_change(&before, &nodes, &cluster.map);
        }
        // Nodes that are lost stay lost, and all others recover. They vote, so that every shard has a quorum.
        let alive = cluster.nodes.iter().filter(|node| !node.is_lost).map(|node| node.id);
        cluster.voters = vec![alive.collect(); SHARDS];
        cluster.nodes.iter_mut().for_each(|node| *node = NodeReport { is_lost: node.is_lost, ..healthy(node.id) });
        cluster.settle().wait(RETURN_BACKOFF.delay_after(u32::MAX)).settle().wait(STABLE_AFTER).settle();
        let alive = cluster.nodes.iter().filter(|node| !node.is_lost).count();
        for (node, count) in cluster.nodes.iter().zip(cluster.counts()) {
            let expected = if node.is_lost { 0..=0 } else { SHARDS / alive..=SHARDS.div_ceil(alive) };
            prop_assert!(expected.contains(&count), "{:?}", cluster.map);
            prop_assert_eq!(cluster.map.is_down(node.id), node.is_lost);
        }
        prop_assert!(cluster.map.pools.iter().all(|pool| pool.nodes == cluster.map.targets));
    }
}
