//! Chosen faults.

use wk_cluster_sim::{Fault, MS, Outcome, SECOND, Scenario, Service, run};
use wk_types::{Daemon, NodeId, Pool};

const SERVING: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(3);
const CHANNEL_WORKER: Daemon = Daemon::Worker(Pool::Channel);

fn lasting(nodes: u16, faults: impl IntoIterator<Item = Fault>) -> Scenario {
    Scenario::new(0, nodes).with(faults, SECOND, None)
}

fn broken_links(links: &[(u16, u16)]) -> impl Iterator<Item = Fault> {
    let directions = links.iter().flat_map(|(one, other)| [(*one, *other), (*other, *one)]);
    directions.map(|(from, to)| Fault::BrokenLink(NodeId(from), NodeId(to)))
}

/// Runs a scenario with three seeds, and so with different replicas and delays. No run may violate safety.
fn outcomes(scenario: &Scenario) -> [Outcome; 3] {
    [0, 1, 2].map(|seed| {
        let outcome = run(&Scenario { seed, ..scenario.clone() });
        assert_eq!(outcome.violation, None, "{}", outcome.events.join("\n"));
        outcome
    })
}

fn stalled_services(scenario: &Scenario) -> Vec<Service> {
    outcomes(scenario).into_iter().filter_map(|outcome| outcome.stall).flat_map(|stall| stall.services).collect()
}

/// Asserts that no service pauses for longer than `pause_s`, and that roles change at most `role_changes` times.
fn assert_recovers(scenario: &Scenario, pause_s: u64, role_changes: u32) {
    for outcome in outcomes(scenario) {
        let events = outcome.events.join("\n");
        assert!(outcome.longest_pause <= pause_s * SECOND, "pause of {} ms\n{events}", outcome.longest_pause / MS);
        assert!(outcome.role_changes <= role_changes, "{} role changes\n{events}", outcome.role_changes);
    }
}

#[test]
fn crashed_node_is_replaced_within_three_seconds() {
    assert_recovers(&lasting(3, [Fault::Crash(FOLLOWER)]), 3, 1);
    assert_recovers(&lasting(9, [Fault::Crash(SERVING)]), 3, 2);
}

#[test]
fn drain_evicts_nobody() {
    assert_recovers(&lasting(5, [Fault::Drain(SERVING)]), 1, 1);
}

#[test]
fn follower_without_a_worker_is_evicted() {
    assert_recovers(&lasting(3, [Fault::DeadDaemon(FOLLOWER, CHANNEL_WORKER)]), 10, 1);
}

#[test]
fn serving_node_without_a_daemon_is_replaced_as_fast_as_a_follower() {
    for daemon in [Daemon::Gateway, Daemon::Api].into_iter().chain(Pool::ALL.map(Daemon::Worker)) {
        assert_recovers(&lasting(3, [Fault::DeadDaemon(SERVING, daemon)]), 10, 2);
    }
}

#[test]
fn serving_node_without_two_links_is_the_only_one_evicted() {
    assert_recovers(&lasting(5, broken_links(&[(1, 4), (1, 5)])), 5, 2);
}

#[test]
fn serving_node_that_loses_its_links_one_by_one_is_replaced() {
    assert_recovers(&lasting(5, broken_links(&[(1, 4)])).with(broken_links(&[(1, 5)]), 4 * SECOND, None), 7, 4);
}

#[test]
fn broken_node_is_evicted_while_another_one_is_dead() {
    assert_recovers(&lasting(5, [Fault::Crash(NodeId(4)), Fault::DeadDaemon(FOLLOWER, CHANNEL_WORKER)]), 10, 2);
}

#[test]
fn evicted_node_replicates_the_log_that_only_it_has() {
    // Each shard needs all three nodes that are left, and node 3 keeps appending until it learns of its eviction.
    let faults = [4, 5].map(|id| Fault::Crash(NodeId(id)));
    assert_recovers(
        &Scenario { copies: 0, ..lasting(5, faults) }.with(broken_links(&[(1, 3)]), 5 * SECOND, None),
        8,
        5,
    );
}

#[test]
fn leader_without_a_majority_releases_its_last_follower() {
    let faults = broken_links(&[(1, 4), (1, 5)]).chain([Fault::Crash(FOLLOWER)]);
    assert_recovers(&Scenario { copies: 0, ..lasting(5, faults) }, 6, 3);
}

#[test]
fn fault_that_all_nodes_share_changes_no_roles() {
    for daemon in [Daemon::Api, CHANNEL_WORKER] {
        // The serving node is the last one to recover.
        let dead = |id| Fault::DeadDaemon(NodeId(id), daemon);
        let scenario =
            Scenario::new(0, 3).with([2, 3].map(dead), 0, Some(20 * SECOND)).with([dead(1)], 0, Some(23 * SECOND));
        assert_recovers(&scenario, 25, 0);
    }
}

#[test]
fn node_that_returns_does_not_move_the_serving_role() {
    assert_recovers(&Scenario::new(0, 5).with([4, 5].map(|id| Fault::Crash(NodeId(id))), 0, Some(6 * SECOND)), 11, 2);
}

#[test]
fn short_restarts_change_no_roles() {
    for daemon in [Daemon::Gateway, Daemon::Api, CHANNEL_WORKER] {
        assert_recovers(
            &Scenario::new(0, 3).with([Fault::DeadDaemon(SERVING, daemon)], SECOND, Some(5 * SECOND)),
            7,
            0,
        );
    }
    assert_recovers(&Scenario::new(0, 5).with([Fault::AnnouncedRestart(SERVING)], SECOND, Some(9 * SECOND)), 13, 0);
}

#[test]
fn rule_does_not_apply_without_a_majority_of_the_node_group() {
    for outcome in outcomes(&lasting(3, [Fault::Crash(SERVING), Fault::Crash(FOLLOWER)])) {
        assert!(outcome.longest_pause > 20 * SECOND);
        assert_eq!((outcome.rule_checks, outcome.stall), (0, None));
    }
}

/// When this test fails, narrow or remove its `KnownGap`.
#[test]
fn known_gap_slow_disk_gets_shards_that_it_cannot_lead() {
    let scenario =
        lasting(3, [Fault::SlowDisk(FOLLOWER, SECOND)]).with([Fault::Crash(FOLLOWER)], SECOND, Some(4 * SECOND));
    assert_ne!(stalled_services(&Scenario { stable_after: std::time::Duration::from_secs(1), ..scenario }), []);
}

/// When this test fails, narrow or remove its `KnownGap`.
#[test]
fn known_gap_long_round_trips_stop_the_cluster() {
    let with_round_trip = |ms| {
        lasting(3, [(1, 2), (1, 3), (2, 3)].map(|(one, other)| Fault::SlowLink(NodeId(one), NodeId(other), ms * MS)))
    };
    assert_recovers(&with_round_trip(150), 2, 0);
    assert_eq!(stalled_services(&with_round_trip(280)).len(), 3 * 7, "all shards and the api, in each run");
}
