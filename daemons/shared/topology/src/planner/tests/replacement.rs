//! Tests of the planner with `cluster.replaceAfter`.

use super::*;

const REPLACE_AFTER: Duration = Duration::from_secs(600);

impl Cluster {
    /// Creates a cluster with three replicas. `zones` has a letter for each node.
    fn with_replacement(zones: &str) -> Self {
        let mut cluster = Self::with_replication_factor(zones.len().try_into().unwrap(), 3);
        cluster.planner = Planner::new(Delays { replace_after: Some(REPLACE_AFTER), ..DELAYS });
        for (node, zone) in cluster.nodes.iter_mut().zip(zones.chars()) {
            node.zone = zone.to_string().into();
        }
        cluster.copy_data();
        cluster
    }

    fn lose(&mut self, ids: &[u16], time: Duration) -> &mut Self {
        ids.iter().for_each(|id| self.node(*id).is_lost = true);
        self.settle().wait(time).settle()
    }
}

#[test]
fn replicas_leave_after_the_delay_and_return_with_the_node() {
    let mut cluster = Cluster::with_replacement("aaaaa");
    let before = cluster.replicas();
    assert_eq!(cluster.lose(&[5], REPLACE_AFTER / 2).replicas(), before);
    cluster.node(5).is_lost = false;
    assert_eq!(cluster.settle().lose(&[5], REPLACE_AFTER / 2).replicas(), before, "the delay has begun again");
    assert_eq!(cluster.wait(REPLACE_AFTER / 2).settle().replica_counts()[4], 0);
    assert_eq!(cluster.copy_data().replica_counts(), [12, 12, 12, 12, 0]);
    cluster.node(5).is_lost = false;
    cluster.copy_data().assert_even(3);
}

#[test]
fn new_node_gets_its_share_while_a_replaced_one_is_a_member() {
    let mut cluster = Cluster::with_replacement("abcd");
    assert_eq!(cluster.lose(&[4], REPLACE_AFTER).copy_data().replica_counts(), [16, 16, 16, 0]);
    cluster.nodes.push(healthy(NodeId(5)));
    assert_eq!(cluster.copy_data().replica_counts(), [12, 12, 12, 0, 12]);
}

#[test]
fn replicas_stay_in_their_zone() {
    let mut cluster = Cluster::with_replacement("aabbcc");
    assert_eq!(cluster.lose(&[6], REPLACE_AFTER).copy_data().replica_counts(), [8, 8, 8, 8, 16, 0]);
    assert_eq!(cluster.lose(&[5], REPLACE_AFTER).copy_data().replica_counts(), [8, 8, 8, 8, 16, 0]);
}

#[test]
fn replica_that_does_not_fit_goes_only_to_another_node_of_its_zone() {
    let mut cluster = Cluster::with_replacement("aabbcc");
    cluster.lose(&[6], REPLACE_AFTER).node(5).refuses_replicas = true;
    assert_eq!(cluster.settle().replica_counts()[..4], [8, 8, 8, 8]);
    cluster.nodes.push(NodeReport { zone: "c".into(), ..healthy(NodeId(7)) });
    assert_eq!(cluster.settle().replica_counts(), [8, 8, 8, 8, 8, 0, 8]);
}

#[test]
fn full_node_gets_no_replica() {
    let mut cluster = Cluster::with_replacement("aaaa");
    cluster.node(3).refuses_replicas = true;
    assert_eq!(cluster.lose(&[4], REPLACE_AFTER).copy_data().replica_counts(), [16, 16, 12, 4]);
}

#[test]
fn node_copies_no_more_replicas_at_once_than_fit() {
    let mut cluster = Cluster::with_replacement("aaaa");
    cluster.node(3).replica_capacity = 1;
    assert_eq!(cluster.lose(&[4], REPLACE_AFTER).replica_counts(), [16, 16, 13, 3]);
    assert_eq!(cluster.copy_data().replica_counts(), [16, 16, 16, 0]);
}

#[test]
fn balancing_after_a_replacement_spares_a_node_with_little_space() {
    let mut cluster = Cluster::with_replacement("aaaaaa");
    cluster.node(5).replica_capacity = 0;
    assert_eq!(cluster.lose(&[6], REPLACE_AFTER).copy_data().replica_counts(), [10, 10, 10, 10, 8, 0]);
}

#[test]
fn shard_without_a_quorum_keeps_its_replicas() {
    let mut cluster = Cluster::with_replacement("aaaaa");
    let with_dead = |cluster: &Cluster, count: usize| {
        let mut rows = cluster.replicas();
        rows.retain(|row| row.iter().filter(|id| id.0 >= 4).count() >= count);
        rows
    };
    let without_quorum = with_dead(&cluster, 2);
    assert!(!without_quorum.is_empty());
    assert_eq!(with_dead(cluster.lose(&[4, 5], REPLACE_AFTER), 1), without_quorum);
}
