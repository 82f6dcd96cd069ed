use std::sync::Arc;

use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_proto::peer::v1::{Progress, TunnelFault};
use wk_topology::shard_map::MapChange;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A monitor that has seen all shards work.
struct Cluster {
    seen: Observation,
    monitor: HealthMonitor,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self { seen: Observation::for_test(), monitor: HealthMonitor::default() };
        assert_eq!(cluster.run(2 * SECOND), Health { outages: vec![None; 3], ..Health::default() });
        cluster
    }

    fn run(&mut self, duration: Duration) -> Health {
        let end = self.seen.now + duration;
        loop {
            self.seen.now += PEER_STATE_INTERVAL;
            let health = self.monitor.step(&self.seen);
            if self.seen.now >= end {
                return health;
            }
        }
    }

    fn progress(&mut self, id: u16) -> &mut Progress {
        self.seen.state_mut(id).progress.as_mut().unwrap()
    }

    fn lose_leases(&mut self, id: u16) -> Vec<u64> {
        std::mem::take(&mut self.progress(id).leader_indexes)
    }
}

fn outage(cause: OutageCause, node: u16) -> Option<Outage> {
    Some(Outage::at(cause, NodeId(node)))
}

#[test]
fn owner_without_leases_is_reported_and_then_blamed() {
    let mut cluster = Cluster::new();
    let leases = cluster.lose_leases(3);
    assert_eq!(cluster.run(2 * SECOND).outages, [None, None, None], "an election may take this long");
    let health = cluster.run(SECOND);
    assert_eq!(health, Health { outages: vec![None, None, outage(OutageCause::NoCommits, 3)], ..Health::default() });
    assert_eq!(cluster.run(3 * SECOND).stalled_nodes, [NodeId(3)].into());
    cluster.progress(3).leader_indexes = leases;
    assert_eq!(cluster.run(SECOND), Health { outages: vec![None; 3], ..Health::default() });
}

#[test]
fn owner_is_not_blamed_for_an_election_on_disks_that_are_all_slow() {
    let mut cluster = Cluster::new();
    for id in 1..=3 {
        cluster.progress(id).sync_ms = 400;
    }
    cluster.lose_leases(3);
    assert_eq!(cluster.run(9 * SECOND).stalled_nodes, BTreeSet::new());
    assert_eq!(cluster.run(SECOND).stalled_nodes, [NodeId(3)].into());
}

#[test]
fn shard_is_stopped_until_it_is_first_seen_to_work() {
    let mut cluster = Cluster { seen: Observation::for_test(), monitor: HealthMonitor::default() };
    cluster.lose_leases(3);
    assert_eq!(cluster.run(Duration::ZERO).outages, [None, None, outage(OutageCause::NoCommits, 3)]);
}

#[test]
fn busy_group_works_only_while_it_applies_entries() {
    let mut cluster = Cluster::new();
    let group = channel_group_id(1).0 as usize;
    cluster.progress(2).leader_indexes[group] = 1_000;
    for _ in 0..10 {
        cluster.seen.state_mut(2).applied[group] += 1;
        assert_eq!(cluster.run(SECOND).outages[1], None);
    }
    assert_eq!(cluster.run(4 * SECOND).outages[1], outage(OutageCause::NoCommits, 2));
}

#[test]
fn replica_lags_when_it_is_seconds_behind() {
    let lagging_nodes = |speed_of_third: u64| {
        let mut cluster = Cluster::new();
        let mut lagging = BTreeSet::new();
        for second in 1..=15 {
            cluster.seen.state_mut(1).applied[2] = 100_000 + second * 10_000;
            cluster.seen.state_mut(2).applied[2] = 100_000 + second * 10_000;
            cluster.seen.state_mut(3).applied[2] = 80_000 + second * speed_of_third;
            lagging.extend(cluster.run(SECOND).lagging_nodes);
        }
        Vec::from_iter(lagging)
    };
    assert_eq!(lagging_nodes(10_000), []);
    assert_eq!(lagging_nodes(0), [NodeId(3)]);
}

#[test]
fn leader_that_applies_nothing_is_blamed_although_the_quorum_needs_it() {
    let stalled_nodes = |entries_of_follower: u64| {
        let mut cluster = Cluster::new();
        let group = channel_group_id(2).0 as usize;
        cluster.seen.peer_mut(2).silence = Some(9 * SECOND);
        cluster.progress(3).leader_indexes[group] = 1_000;
        cluster.seen.state_mut(1).applied[group] += entries_of_follower;
        Vec::from_iter(cluster.run(10 * SECOND).stalled_nodes)
    };
    assert_eq!(stalled_nodes(0), []);
    assert_eq!(stalled_nodes(5), [NodeId(3)]);
}

#[test]
fn slow_links_exempt_a_leader_only_if_the_others_have_them_too() {
    let stalled_nodes = |slow_ids: &[u16]| {
        let mut cluster = Cluster::new();
        cluster.lose_leases(3);
        for id in slow_ids {
            let state = cluster.seen.state_mut(*id);
            state.high_latency.clone_from(&state.responsive);
            state.round_trips_ms = state.responsive.iter().map(|other| (*other, 900)).collect();
        }
        Vec::from_iter(cluster.run(10 * SECOND).stalled_nodes)
    };
    assert_eq!(stalled_nodes(&[3]), [NodeId(3)]);
    assert_eq!(stalled_nodes(&[1, 2, 3]), []);
}

#[test]
fn short_success_does_not_hide_an_outage() {
    let mut cluster = Cluster::new();
    let leases = cluster.lose_leases(3);
    cluster.run(10 * SECOND);
    cluster.progress(3).leader_indexes = leases;
    let health = cluster.run(PEER_STATE_INTERVAL);
    assert_eq!((health.outages[2].clone(), health.stalled_nodes.len()), (outage(OutageCause::NoCommits, 3), 1));
}

#[test]
fn shared_fault_is_named_but_blamed_on_no_node() {
    let mut cluster = Cluster::new();
    for id in 1..=3 {
        cluster.lose_leases(id);
        let state = cluster.seen.state_mut(id);
        state.high_latency.clone_from(&state.responsive);
        state.round_trips_ms = state.responsive.iter().map(|other| (*other, 900)).collect();
    }
    let outages = [1, 2, 3].map(|id| outage(OutageCause::SlowNetwork, id)).into();
    assert_eq!(cluster.run(20 * SECOND), Health { outages, stopped_serving_term: Some(0), ..Health::default() });
}

#[test]
fn owner_is_not_blamed_while_it_restarts_or_the_others_are_unhealthy() {
    let faults: [fn(&mut Cluster); 4] = [
        |cluster| cluster.seen.state_mut(3).back_within_ms = 15_000,
        |cluster| cluster.seen.state_mut(3).starting = true,
        |cluster| cluster.seen.peer_mut(2).silence = Some(9 * SECOND),
        |cluster| cluster.progress(2).sync_ms = 900,
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        let mut cluster = Cluster::new();
        cluster.lose_leases(3);
        fault(&mut cluster);
        let health = cluster.run(20 * SECOND);
        assert!(health.outages[2].is_some(), "fault {index}");
        assert_eq!(health.stalled_nodes, BTreeSet::new(), "fault {index}");
    }
}

#[test]
fn stopped_node_group_stops_the_shards_only_if_leases_end() {
    let mut cluster = Cluster::new();
    cluster.progress(1).leader_indexes[0] = 0;
    let health = cluster.run(12 * SECOND);
    assert_eq!(health.outages, [None, None, None], "the nodes keep their leases");
    assert_eq!(health.stalled_nodes, [NodeId(1)].into());
    cluster.seen.state_mut(1).silent = vec![2, 3];
    assert_eq!(cluster.run(7 * SECOND).outages, [None, None, None]);
    assert_eq!(cluster.run(5 * SECOND).outages, vec![outage(OutageCause::NoCommits, 1); 3]);
}

#[test]
fn pauses_of_a_node_that_commits_in_bursts_add_up() {
    let stalls = |pause_s: u32, work_s: u32| {
        let mut cluster = Cluster::new();
        let mut has_stalled = false;
        for _ in 0..10 {
            let leases = cluster.lose_leases(3);
            has_stalled |= cluster.run(pause_s * SECOND).stalled_nodes.contains(&NodeId(3));
            cluster.progress(3).leader_indexes = leases;
            cluster.run(work_s * SECOND);
        }
        has_stalled
    };
    assert!(stalls(2, 2));
    assert!(!stalls(2, 5));
}

#[test]
fn late_responses_stall_a_node_only_if_they_are_frequent() {
    let stalls = |interval: Duration| {
        let mut cluster = Cluster::new();
        let mut has_stalled = false;
        for _ in 0..10 {
            for (others, duration) in [([&[2][..], &[1]], Duration::ZERO), ([&[2, 3], &[1, 3]], interval)] {
                cluster.seen.state_mut(1).responsive = others[0].to_vec();
                cluster.seen.state_mut(2).responsive = others[1].to_vec();
                has_stalled |= cluster.run(duration).stalled_nodes.contains(&NodeId(3));
            }
        }
        has_stalled
    };
    assert!(stalls(SECOND));
    assert!(!stalls(6 * SECOND));
}

#[test]
fn cpu_shortage_names_the_cause_and_exempts_no_node() {
    let mut cluster = Cluster::new();
    cluster.seen.state_mut(3).cpu_delay_ms = 300;
    cluster.lose_leases(3);
    let health = cluster.run(STALL_TIMEOUT);
    assert_eq!(health.outages[2], outage(OutageCause::CpuShortage, 3));
    assert_eq!(health.stalled_nodes, [NodeId(3)].into());
}

#[test]
fn node_that_responds_late_stalls_only_while_a_majority_is_fast() {
    let stalled_nodes = |change: fn(&mut Observation)| {
        let mut cluster = Cluster::new();
        cluster.seen.state_mut(1).responsive = vec![2];
        cluster.seen.state_mut(2).responsive = vec![1];
        change(&mut cluster.seen);
        Vec::from_iter(cluster.run(STALL_TIMEOUT).stalled_nodes)
    };
    assert_eq!(stalled_nodes(|_| {}), [NodeId(3)]);
    assert_eq!(stalled_nodes(|seen| seen.state_mut(2).responsive = vec![1, 3]), []);
    assert_eq!(stalled_nodes(|seen| seen.state_mut(2).cpu_delay_ms = 300), []);
    assert_eq!(stalled_nodes(|seen| seen.state_mut(3).back_within_ms = 15_000), []);
    let slow_network = |seen: &mut Observation| {
        seen.state_mut(1).round_trips_ms = [(2, 600)].into();
        seen.state_mut(2).round_trips_ms = [(1, 600)].into();
    };
    assert_eq!(stalled_nodes(slow_network), []);
}

#[test]
fn lost_quorum_and_full_disk_are_reported_at_once() {
    let mut cluster = Cluster::new();
    cluster.progress(1).refuses_writes = true;
    cluster.seen.state_mut(1).cannot_store = "the disk is full".into();
    assert_eq!(cluster.run(Duration::ZERO).outages[0], outage(OutageCause::CannotStore, 1));
    [2, 3].into_iter().for_each(|id| cluster.seen.peer_mut(id).silence = Some(9 * SECOND));
    let no_quorum = Outage { cause: OutageCause::NoQuorum, nodes: vec![NodeId(2), NodeId(3)] };
    assert_eq!(cluster.run(Duration::ZERO).outages[1], Some(no_quorum));
}

#[test]
fn owner_without_workers_stops_its_shards() {
    let mut cluster = Cluster::new();
    cluster.seen.state_mut(2).table = None;
    let outages = vec![None, outage(OutageCause::NoWorkers, 2), None];
    assert_eq!(cluster.run(10 * SECOND), Health { outages, ..Health::default() });
}

#[test]
fn link_that_does_not_open_stops_the_shards_of_both_ends() {
    let mut cluster = Cluster::new();
    let fault = |node, stops_messages| TunnelFault { node, error: None, stops_messages };
    let between = |nodes: [u16; 2]| Some(Outage { cause: OutageCause::NoConnection, nodes: nodes.map(NodeId).into() });
    cluster.seen.state_mut(2).tunnel_faults = vec![fault(3, false)];
    assert_eq!(cluster.run(10 * SECOND).outages, [None, None, None], "the open links still work");
    cluster.seen.state_mut(2).tunnel_faults = vec![fault(3, true)];
    assert_eq!(cluster.run(Duration::ZERO).outages, [None, between([2, 3]), between([2, 3])]);
}

#[test]
fn node_that_is_down_judges_an_unreachable_owner_by_its_relayed_state() {
    let mut cluster = Cluster::new();
    let relayed = cluster.seen.state_mut(2).clone();
    cluster.seen.state_mut(3).relayed_states = [(2, relayed)].into();
    cluster.seen.peer_mut(3).since_message = Some(Duration::ZERO);
    cluster.seen.peer_mut(2).silence = Some(9 * SECOND);
    assert_eq!(cluster.run(4 * SECOND).outages[1], outage(OutageCause::HomeDown, 2), "its own clients are affected");
    let change = MapChange::Down { node: NodeId(1), successors: [3, 2, 3].map(NodeId).into() };
    assert!(Arc::make_mut(&mut cluster.seen.members).change_map_for_test(change));
    assert_eq!(cluster.run(2 * SECOND).outages[1], None);
    cluster.seen.state_mut(3).relayed_states.clear();
    assert_eq!(cluster.run(4 * SECOND).outages[1], outage(OutageCause::HomeDown, 2));
}
