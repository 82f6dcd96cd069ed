//! Nodes that keep the others waiting.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    /// Marks node 3 as down for a fault, which then ends.
    fn evict_third(&mut self, fault: impl Fn(&mut Self)) -> Option<Cause> {
        fault(self);
        self.settle().wait(LINK_FAULT_AFTER).settle();
        assert_eq!(self.map.down, [NodeId(3)].into());
        for node in &mut self.nodes {
            *node = NodeReport { cause: node.cause, is_voter: node.is_voter, ..healthy(node.id) };
        }
        self.node(3).cause
    }

    /// Lets the nodes return and get their shards. Returns the number of seconds for which one has stayed down.
    fn seconds_until_return(&mut self) -> u32 {
        let mut seconds = 0;
        while !self.settle().map.down.is_empty() {
            self.wait(SECOND);
            seconds += 1;
        }
        self.wait(STABLE_AFTER).settle();
        seconds
    }
}

fn three_voters() -> Cluster {
    let mut cluster = Cluster::spread(3);
    for node in &mut cluster.nodes {
        node.is_voter = true;
    }
    cluster
}

fn keep_workers_waiting(cluster: &mut Cluster) {
    cluster.node(1).faulty_tunnels = vec![NodeId(3)];
    cluster.node(2).faulty_tunnels = vec![NodeId(3)];
}

#[test]
fn delay_of_the_return_doubles_up_to_30_minutes_and_is_forgotten_after_as_long() {
    let mut cluster = three_voters();
    for delay_s in [10, 20, 40, 80, 160, 320, 640, 1_280, 1_800, 1_800] {
        assert_eq!(cluster.evict_third(keep_workers_waiting), Some(Cause::Unresponsive));
        cluster.planner.reset_timers();
        assert_eq!(cluster.seconds_until_return(), delay_s);
        assert_eq!(cluster.counts(), [5, 6, 5]);
    }
    cluster.wait(1_800 * SECOND).evict_third(keep_workers_waiting);
    assert_eq!(cluster.seconds_until_return(), 10);
}

#[test]
fn all_kinds_of_slowness_share_one_delay() {
    let mut cluster = three_voters();
    cluster.evict_third(keep_workers_waiting);
    cluster.seconds_until_return();
    assert_eq!(cluster.evict_third(|cluster| cluster.node(3).is_stalled = true), Some(Cause::Stalled));
    assert_eq!(cluster.seconds_until_return(), 19, "it was marked as down a second ago");
    assert_eq!(cluster.wait(69 * SECOND).settle().counts(), [8, 8, 0]);
    assert_eq!(cluster.wait(SECOND).settle().counts(), [5, 6, 5]);
    let cause = cluster.evict_third(|cluster| {
        cluster.node(3).is_lost = true;
        cluster.node(3).lacks_cpu = true;
    });
    assert_eq!(cause, Some(Cause::Silent));
    assert_eq!(cluster.seconds_until_return(), 39);
}

#[test]
fn node_returns_at_once_after_a_lost_network_or_a_restart() {
    let mut cluster = three_voters();
    cluster.evict_third(keep_workers_waiting);
    cluster.node(3).incarnation += 1;
    assert_eq!(cluster.seconds_until_return(), 0);
    assert_eq!(cluster.evict_third(|cluster| cluster.node(3).is_lost = true), Some(Cause::Silent));
    assert_eq!(cluster.seconds_until_return(), 0);
    let cause = cluster.evict_third(|cluster| cluster.node(2).faulty_links = vec![NodeId(3)]);
    assert_eq!(cause, Some(Cause::FaultyLink));
    assert_eq!(cluster.seconds_until_return(), 0);
}

#[test]
fn starved_node_goes_down_for_its_own_report() {
    three_voters().evict_third(|cluster| {
        cluster.node(3).lacks_cpu = true;
        cluster.node(3).faulty_tunnels = vec![NodeId(2)];
    });
}

#[test]
fn node_whose_new_worker_has_waited_for_a_gateway_stays_up() {
    let mut cluster = three_voters();
    cluster.node(2).fitness = Fitness::NoWorkers;
    assert!(matches!(cluster.step(), Some(MapChange::Plan(_))));
    cluster.node(2).faulty_tunnels = vec![NodeId(3)];
    cluster.wait(EVICT_AFTER).step();
    assert_eq!(cluster.wait(LINK_FAULT_AFTER).step_down(), 3);
    assert_eq!(cluster.wait(SECOND).step(), None);
}

#[test]
fn stalled_node_without_shards_goes_down_when_a_failover_waits_for_it() {
    let mut cluster = Cluster::new(5);
    cluster.settle().wait(EVICT_AFTER).node(3).is_stalled = true;
    assert_eq!(cluster.step(), None);
    cluster.node(3).has_applied_map = false;
    assert_eq!(cluster.step(), None);
    assert_eq!(cluster.wait(EVICT_AFTER).step_down(), 3);
}

#[test]
fn slow_disk_loses_its_shards_and_stays_up() {
    let mut cluster = three_voters();
    cluster.node(3).fitness = Fitness::SlowDisk;
    assert_eq!(cluster.settle().counts(), [8, 8, 0]);
    assert_eq!(cluster.node(3).cause, Some(Cause::SlowDisk));
    assert!(cluster.map.down.is_empty());
}

#[test]
fn starved_node_stays_down_unless_no_other_can_work() {
    let mut cluster = Cluster::spread(3);
    cluster.node(3).is_lost = true;
    cluster.settle();
    *cluster.node(3) = NodeReport { lacks_cpu: true, has_restarted: true, ..healthy(NodeId(3)) };
    assert_eq!(cluster.settle().wait(STABLE_AFTER).all_apply().step(), None);
    [1, 2].into_iter().for_each(|id| cluster.node(id).fitness = Fitness::NoWorkers);
    assert_eq!(cluster.step(), Some(MapChange::Up(NodeId(3))));
}
