//! Chosen faults.

use std::time::Duration;

use wk_cluster_sim::{Fault, MS, Outcome, SECOND, Scenario, run};
use wk_types::{Daemon, NodeId, Pool};

const SERVING: NodeId = NodeId(1);
const FOLLOWER: NodeId = NodeId(3);
const CHANNEL_WORKER: Daemon = Daemon::Worker(Pool::Channel);
const ALL_LINKS: &[(u16, u16)] = &[(1, 2), (1, 3), (2, 3)];

fn lasting(nodes: u16, faults: impl IntoIterator<Item = Fault>) -> Scenario {
    Scenario::new(0, nodes).with(faults, SECOND, None)
}

fn broken_links(links: &[(u16, u16)]) -> impl Iterator<Item = Fault> {
    let directions = links.iter().flat_map(|(one, other)| [(*one, *other), (*other, *one)]);
    directions.map(|(from, to)| Fault::BrokenLink(NodeId(from), NodeId(to)))
}

fn broken_tunnels(links: &[(u16, u16)]) -> impl Iterator<Item = Fault> {
    links.iter().map(|(from, to)| Fault::BrokenTunnels(NodeId(*from), NodeId(*to)))
}

/// Runs a scenario with three seeds, and so with different replicas and delays. No run may violate a guarantee.
fn outcomes(scenario: &Scenario) -> [Outcome; 3] {
    [0, 1, 2].map(|seed| {
        let outcome = run(&Scenario { seed, ..scenario.clone() });
        assert_eq!(outcome.violation, None, "{}", outcome.events.join("\n"));
        outcome
    })
}

/// A delay on each of these links.
fn slow_links(links: &[(u16, u16)], round_trip_ms: u64) -> impl Iterator<Item = Fault> {
    links.iter().map(move |(one, other)| Fault::SlowLink(NodeId(*one), NodeId(*other), round_trip_ms * MS))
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
fn nine_nodes_survive_the_loss_of_three_voters_in_turn() {
    let scenario = Scenario { replication_factor: 0, ..lasting(9, [Fault::Crash(NodeId(2)), Fault::Crash(FOLLOWER)]) };
    assert_recovers(&scenario.with([Fault::Crash(SERVING)], 30 * SECOND, None), 5, 4);
}

#[test]
fn three_replicas_survive_a_second_loss_only_if_the_first_node_is_replaced() {
    let scenario = lasting(4, [Fault::Crash(FOLLOWER)]).with([Fault::Crash(SERVING)], 30 * SECOND, None);
    assert!(run(&scenario).longest_pause > 15 * SECOND);
    assert_recovers(&Scenario { replace_after: Some(Duration::from_secs(10)), ..scenario }, 5, 3);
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
fn drained_node_serves_if_the_best_mesh_has_no_other_voter() {
    let drained = lasting(4, [2, 3].map(|id| Fault::Drain(NodeId(id))));
    assert_recovers(&drained.with(broken_links(&[(1, 2), (1, 4)]), 4 * SECOND, None), 7, 2);
}

#[test]
fn node_whose_tunnels_fail_is_the_only_one_evicted() {
    assert_recovers(&lasting(3, broken_tunnels(&[(1, 3), (2, 3)])), 10, 1);
    assert_recovers(&lasting(3, broken_tunnels(&[(3, 1), (3, 2)])), 10, 1);
    assert_recovers(&lasting(3, broken_tunnels(&[(2, 1), (3, 1)])), 10, 2);
}

#[test]
fn tunnel_fault_that_is_short_or_that_all_nodes_share_changes_no_roles() {
    assert_recovers(&Scenario::new(0, 3).with(broken_tunnels(&[(1, 3), (2, 3)]), SECOND, Some(4 * SECOND)), 6, 0);
    assert_recovers(&Scenario::new(0, 3).with(broken_tunnels(ALL_LINKS), SECOND, Some(20 * SECOND)), 25, 0);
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
        &Scenario { replication_factor: 0, ..lasting(5, faults) }.with(broken_links(&[(1, 3)]), 5 * SECOND, None),
        8,
        5,
    );
}

#[test]
fn leader_without_a_majority_releases_its_last_follower() {
    let faults = broken_links(&[(1, 4), (1, 5)]).chain([Fault::Crash(FOLLOWER)]);
    assert_recovers(&Scenario { replication_factor: 0, ..lasting(5, faults) }, 6, 3);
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
        assert_eq!(outcome.rule_checks, 0);
    }
}

#[test]
fn slow_disk_hands_its_work_over_without_an_eviction() {
    assert_recovers(&lasting(3, [Fault::SlowDisk(FOLLOWER, SECOND)]), 4, 0);
    assert_recovers(&lasting(3, [Fault::SlowDisk(SERVING, SECOND)]), 4, 1);
}

#[test]
fn slow_disk_that_a_quorum_needs_keeps_its_work() {
    let crashes = lasting(5, [4, 5].map(|id| Fault::Crash(NodeId(id))));
    assert_recovers(
        &Scenario { replication_factor: 0, ..crashes }.with([Fault::SlowDisk(FOLLOWER, 600 * MS)], 6 * SECOND, None),
        4,
        2,
    );
}

#[test]
fn node_that_restarts_with_a_slow_disk_gets_no_shards() {
    for node in [FOLLOWER, SERVING] {
        let scenario = lasting(3, [Fault::SlowDisk(node, SECOND)]).with([Fault::Crash(node)], SECOND, Some(4 * SECOND));
        assert_recovers(&Scenario { stable_after: Duration::from_secs(1), ..scenario }, 4, 2);
    }
}

#[test]
fn node_whose_groups_commit_nothing_is_evicted() {
    for node in [FOLLOWER, SERVING] {
        assert_recovers(&lasting(3, [Fault::StuckApply(node)]), 11, 2);
    }
}

#[test]
fn round_trips_of_300_ms_allow_failovers_and_drains() {
    let slow = || lasting(3, slow_links(ALL_LINKS, 300));
    assert_recovers(&slow(), 3, 0);
    assert_recovers(&slow().with([Fault::Drain(SERVING)], 4 * SECOND, None), 5, 1);
    assert_recovers(&slow().with([Fault::Crash(SERVING)], 4 * SECOND, None), 9, 2);
}

#[test]
fn node_with_long_round_trips_is_the_only_one_evicted() {
    assert_recovers(&lasting(3, slow_links(&[(1, 3), (2, 3)], 1_000)), 10, 1);
    assert_recovers(&lasting(3, slow_links(&[(1, 2), (1, 3)], 1_000)), 12, 2);
}

#[test]
fn slow_links_that_are_reported_one_by_one_evict_only_their_common_node() {
    let scenario = lasting(3, slow_links(&[(1, 3)], 600)).with(slow_links(&[(1, 2)], 600), 3 * SECOND, None);
    assert_recovers(&scenario, 12, 2);
}

#[test]
fn delay_that_all_nodes_share_changes_no_roles() {
    let during = |faults: Vec<Fault>| Scenario::new(0, 3).with(faults, SECOND, Some(20 * SECOND));
    for round_trip_ms in [450, 1_000] {
        assert_recovers(&during(slow_links(ALL_LINKS, round_trip_ms).collect()), 25, 0);
    }
    for sync_time in [600 * MS, SECOND] {
        // The serving node is the first one to be slow, and the last one to recover.
        let slow = |id| Fault::SlowDisk(NodeId(id), sync_time);
        assert_recovers(&during([2, 3].map(slow).into()).with([slow(1)], 0, Some(22 * SECOND)), 25, 0);
    }
}

/// The first node that cannot store gives its roles away at once, because it cannot know that the others will follow.
#[test]
fn disks_that_all_become_too_slow_evict_nobody() {
    let faults = [1, 2, 3].map(|id| Fault::SlowDisk(NodeId(id), 2 * SECOND));
    for outcome in outcomes(&Scenario::new(0, 3).with(faults, SECOND, Some(20 * SECOND))) {
        assert!(outcome.role_changes <= 1, "{}", outcome.events.join("\n"));
        assert_eq!(outcome.evictions, 0, "{}", outcome.events.join("\n"));
    }
}

#[test]
fn failover_drain_and_cold_start_end_with_slow_disks_on_all_nodes() {
    let slow = || lasting(3, [Fault::SlowDisks(700 * MS)]);
    assert_recovers(&slow().with([Fault::Crash(SERVING)], 4 * SECOND, None), 30, 2);
    assert_recovers(&slow().with([Fault::Drain(SERVING)], 4 * SECOND, None), 30, 1);
    outcomes(&slow().with([1, 2, 3].map(|id| Fault::Crash(NodeId(id))), 4 * SECOND, Some(SECOND)));
}

/// A follower is marked as down, and returns with these faults.
fn returns_with(faults: impl IntoIterator<Item = Fault>) -> Scenario {
    Scenario::new(0, 3).with([Fault::Crash(FOLLOWER)], 0, Some(5 * SECOND)).with(faults, 5 * SECOND, None)
}

#[test]
fn starved_node_whose_links_do_not_open_is_evicted_again() {
    let faults = [Fault::Starved(FOLLOWER, 600 * MS), Fault::SlowHandshakes(FOLLOWER, 3_600 * SECOND)];
    for outcome in outcomes(&returns_with(faults)) {
        assert!(outcome.evictions >= 2, "{}", outcome.events.join("\n"));
    }
}

#[test]
fn node_whose_gateway_sends_no_sessions_is_evicted_after_each_return() {
    for outcome in outcomes(&returns_with([Fault::SlowSnapshots(FOLLOWER, 3_600 * SECOND)])) {
        assert!(outcome.evictions >= 3, "{}", outcome.events.join("\n"));
    }
}

#[test]
fn node_whose_sessions_are_a_little_late_stays_up() {
    assert_recovers(&returns_with([Fault::SlowSnapshots(FOLLOWER, 3 * SECOND)]), 5, 1);
}

fn scarce_cpu(nodes: impl IntoIterator<Item = u16>, pause_ms: u64) -> impl Iterator<Item = Fault> {
    nodes.into_iter().map(move |id| Fault::ScarceCpu(NodeId(id), pause_ms * MS))
}

/// Asserts that the gateways of these nodes restart once, and no others.
fn assert_restarts(scenario: &Scenario, nodes: &[NodeId], role_changes: u32) {
    for outcome in outcomes(scenario) {
        let events = outcome.events.join("\n");
        assert_eq!(outcome.gateway_restarts, nodes, "{events}");
        assert!(outcome.role_changes <= role_changes, "{events}");
    }
}

#[test]
fn shared_cpu_shortage_restarts_and_moves_nothing() {
    for (nodes, starved, pause_ms) in [(3, 3, 900), (3, 3, 1_500), (3, 2, 1_200), (5, 5, 1_500)] {
        assert_restarts(&lasting(nodes, scarce_cpu(1..=starved, pause_ms)), &[], 0);
    }
}

#[test]
fn only_node_without_cpu_is_marked_as_down_once() {
    assert_restarts(&lasting(3, scarce_cpu([3], 3_000)), &[FOLLOWER], 1);
    assert_restarts(&lasting(3, scarce_cpu([1], 3_000)), &[SERVING], 2);
}

#[test]
fn node_that_is_cut_off_in_a_cpu_shortage_disconnects_its_clients() {
    let scenario = lasting(3, scarce_cpu(1..=3, 600)).with(broken_links(&[(1, 2), (1, 3)]), 5 * SECOND, None);
    assert_restarts(&scenario, &[SERVING], 2);
}
