//! Tests of the planner with a limited replication factor.

use super::*;

impl Cluster {
    pub(super) fn with_replication_factor(node_count: u16, replication_factor: u8) -> Self {
        let mut cluster = Self::spread(node_count);
        cluster.map.replication.get_or_insert_default().factor = replication_factor;
        cluster.copy_data();
        cluster
    }

    pub(super) fn replicas(&self) -> Vec<Vec<NodeId>> {
        self.map.replication.clone().unwrap_or_default().nodes
    }

    /// Lets the voters follow the plan until nothing changes any more. Owners must always have the data.
    pub(super) fn copy_data(&mut self) -> &mut Self {
        for _ in 0..40 {
            let before = self.map.clone();
            self.settle().wait(STABLE_AFTER).settle();
            assert!(
                self.map.preferred_leaders().iter().zip(&self.voters).all(|(owner, voters)| voters.contains(owner))
            );
            let voters =
                |shard| self.nodes.iter().map(|node| node.id).filter(|id| self.map.keeps(shard, *id)).collect();
            let voters: Vec<Vec<NodeId>> = (0..SHARDS).map(voters).collect();
            if std::mem::replace(&mut self.voters, voters) == self.voters && self.map == before {
                return self;
            }
        }
        panic!("the replicas keep moving: {:?}", self.map);
    }

    pub(super) fn replica_counts(&self) -> Vec<usize> {
        let replicas = self.replicas();
        self.nodes.iter().map(|node| replicas.iter().filter(|nodes| nodes.contains(&node.id)).count()).collect()
    }

    pub(super) fn assert_even(&self, replication_factor: usize) {
        let is_even = |counts: Vec<usize>| counts.iter().max() <= counts.iter().min().map(|min| min + 1).as_ref();
        assert!(self.replicas().iter().all(|nodes| nodes.len() == replication_factor), "{:?}", self.map);
        assert!(is_even(self.replica_counts()), "{:?}", self.map);
        assert!(is_even(self.counts()), "{:?}", self.map);
    }
}

#[test]
fn replicas_and_owners_are_even_for_any_size() {
    for (replication_factor, node_count) in [3, 5]
        .into_iter()
        .flat_map(|replication_factor| (replication_factor..=16).map(move |count| (replication_factor, count)))
    {
        let owners = Cluster::spread(node_count.into()).map.targets;
        let cluster = Cluster::with_replication_factor(node_count.into(), replication_factor);
        cluster.assert_even(replication_factor.into());
        assert_eq!(cluster.map.targets, owners, "no owner has to change");
    }
}

#[test]
fn replicas_are_spread_over_zones_from_the_start_or_one_at_a_time() {
    for (zones, replication_factor, neighbours_max) in
        [("aabbcc", 3, 0), ("aaabbbccc", 3, 0), ("aaaabc", 3, 0), ("aaabbbccc", 5, 1), ("aabb", 3, 1)]
    {
        for is_set_later in [false, true] {
            let count = u16::try_from(zones.len()).unwrap();
            let mut cluster = if is_set_later {
                Cluster::with_replication_factor(count, replication_factor)
            } else {
                Cluster::spread(count)
            };
            for (node, zone) in cluster.nodes.iter_mut().zip(zones.chars()) {
                node.zone = zone.to_string().into();
            }
            cluster.map.replication.get_or_insert_default().factor = replication_factor;
            let before = cluster.replicas();
            let after = cluster.settle().replicas();
            assert!(before.iter().zip(&after).all(|(old, new)| new.iter().filter(|id| !old.contains(id)).count() <= 1));
            let table = cluster.copy_data().replicas();
            let zones: crate::zones::Zones = cluster.nodes.iter().map(|node| (node.id, &*node.zone)).collect();
            let is_spread = |row: &Vec<NodeId>| row.iter().all(|id| zones.neighbours(*id, row) <= neighbours_max);
            assert!(
                table.iter().all(|row| row.len() == usize::from(replication_factor) && is_spread(row)),
                "{zones:?}: {table:?}"
            );
        }
    }
}

#[test]
fn cluster_grows_and_shrinks_with_one_replica_of_a_shard_at_a_time() {
    let mut cluster = Cluster::with_replication_factor(3, 3);
    cluster.nodes.extend((4..=9).map(NodeId).map(healthy));
    let before = cluster.replicas();
    assert_eq!(cluster.settle().replicas(), before, "the new nodes have not been fit for long enough");
    let after = cluster.wait(STABLE_AFTER).settle().replicas();
    assert!(before.iter().zip(&after).all(|(old, new)| new.iter().filter(|id| !old.contains(id)).count() == 1));
    cluster.copy_data().assert_even(3);
    for id in (4..=9).rev() {
        cluster.node(id).fitness = Fitness::Drained;
        cluster.map.replication.get_or_insert_default().retiring = [NodeId(id)].into();
        cluster.copy_data();
        assert_eq!((cluster.counts().pop(), cluster.replica_counts().pop()), (Some(0), Some(0)));
        cluster.nodes.pop();
        cluster.copy_data().assert_even(3);
    }
    cluster.map.replication.get_or_insert_default().retiring = [NodeId(3)].into();
    assert!(cluster.settle().replicas().is_empty(), "two nodes are too few for three replicas");
}

#[test]
fn by_default_a_lost_node_is_replaced_only_when_it_is_removed() {
    let mut cluster = Cluster::with_replication_factor(5, 3);
    let before = cluster.replicas();
    cluster.node(5).is_lost = true;
    assert_eq!(cluster.copy_data().replicas(), before);
    assert_eq!(cluster.counts(), [4, 4, 4, 4, 0]);
    cluster.nodes.pop();
    cluster.map.down.clear();
    cluster.copy_data().assert_even(3);
}

#[test]
fn replica_that_does_not_fit_on_its_node_is_planned_again() {
    let mut cluster = Cluster::with_replication_factor(5, 3);
    let before = cluster.replicas();
    cluster.nodes.push(healthy(NodeId(6)));
    assert_ne!(cluster.settle().wait(STABLE_AFTER).settle().replicas(), before);
    cluster.node(6).refuses_replicas = true;
    assert_eq!(cluster.settle().replicas(), before, "the nodes that have the data keep them");

    // Node 6 is chosen to replace a removed node, and turns out to be full again.
    cluster.node(6).refuses_replicas = false;
    cluster.nodes.retain(|node| node.id != NodeId(5));
    cluster.voters.iter_mut().for_each(|voters| voters.retain(|id| *id != NodeId(5)));
    assert_ne!(cluster.settle().replica_counts().pop(), Some(0));
    cluster.node(6).refuses_replicas = true;
    assert_eq!(cluster.copy_data().replica_counts(), [12, 12, 12, 12, 0]);

    cluster.node(6).refuses_replicas = false;
    cluster.copy_data().assert_even(3);
    let before = cluster.replicas();
    cluster.node(6).refuses_replicas = true;
    assert_eq!(cluster.copy_data().replicas(), before, "a full node keeps the replicas that it has");
}

#[test]
fn drained_node_keeps_its_replicas_and_its_shards_go_to_nodes_with_the_data() {
    let mut cluster = Cluster::with_replication_factor(9, 3);
    let before = cluster.replicas();
    // A rolling upgrade does not wait until the previous nodes count as stable.
    for id in 1..=9 {
        cluster.node(id).fitness = Fitness::Drained;
        assert_eq!(cluster.settle().map.owned_shard_count(NodeId(id)), 0);
        assert!(cluster.map.targets.iter().zip(&before).all(|(owner, nodes)| nodes.contains(owner)));
        cluster.node(id).fitness = Fitness::Fit;
    }
    assert_eq!(cluster.copy_data().replicas(), before);
    cluster.assert_even(3);
}

#[test]
fn replication_factor_can_be_changed_again() {
    let mut cluster = Cluster::with_replication_factor(7, 3);
    for replication_factor in [5, 3] {
        cluster.map.replication.get_or_insert_default().factor = replication_factor;
        cluster.copy_data().assert_even(replication_factor.into());
    }
    cluster.map.replication.get_or_insert_default().factor = 0;
    assert!(cluster.copy_data().replicas().is_empty());
}
