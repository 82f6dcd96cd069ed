//! Random faults, and tests of the simulation itself.

use std::ops::Range;

use wk_cluster_sim::{Fault, MS, Protection, SECOND, Scenario, Summary, Violation, run, run_seeds};
use wk_types::{Daemon, NodeId};

/// Maximum number of runs until a missing protection must be detected.
const DETECTION_RUNS_MAX: u64 = 30;

/// `flag`: option of the program `wk-cluster-sim` that repeats a seed with this kind of scenario.
fn assert_safe_and_available(seeds: Range<u64>, scenario: fn(u64) -> Scenario, flag: &str) {
    let mut summary = Summary::default();
    run_seeds(seeds, scenario, |seed, outcome| summary.add(seed, &outcome));
    assert!(summary.failures.is_empty(), "{flag}\n{summary}");
    assert!(summary.checked_runs > summary.runs / 2, "the rule hardly ever applied\n{summary}");
}

#[test]
fn fixed_seeds_are_safe_and_available() {
    assert_safe_and_available(0..10, Scenario::random, "");
}

#[test]
fn fixed_seeds_with_tunnel_faults_are_safe_and_available() {
    assert_safe_and_available(0..6, Scenario::random_with_tunnel_faults, "--tunnels");
}

#[test]
fn fixed_seeds_with_a_replacement_are_safe_and_available() {
    assert_safe_and_available(0..6, Scenario::random_with_replacement, "--replacement");
}

#[test]
fn fixed_seeds_with_slowness_are_safe_and_available() {
    assert_safe_and_available(0..6, Scenario::random_with_slowness, "--slow");
}

/// `scripts/test` runs these as the part `seeds`.
mod further_seeds {
    use super::*;

    #[test]
    fn fixed_seeds_are_safe_and_available() {
        assert_safe_and_available(10..300, Scenario::random, "");
    }

    #[test]
    fn fixed_seeds_with_tunnel_faults_are_safe_and_available() {
        assert_safe_and_available(6..40, Scenario::random_with_tunnel_faults, "--tunnels");
    }

    #[test]
    fn fixed_seeds_with_a_replacement_are_safe_and_available() {
        assert_safe_and_available(6..30, Scenario::random_with_replacement, "--replacement");
    }

    #[test]
    fn fixed_seeds_with_slowness_are_safe_and_available() {
        assert_safe_and_available(6..36, Scenario::random_with_slowness, "--slow");
    }

    /// Rare cases beyond the fixed seeds. A change of the random scenarios or of the model may make them ordinary ones.
    #[test]
    fn rare_cases_recover() {
        let cases = [
            (1_055, "a new voter gives two more nodes a majority"),
            (2_407, "a failover to a broken node"),
            (2_522, "a shard works again while its follower still reports a stuck disk"),
            (3_361, "a leader that is down has a slow link to the owner"),
            (3_508, "the node group is idle after a late commit"),
            (3_618, "the serving node has no majority, and the reporting node has one"),
            (4_127, "the serving node restarts, and cannot begin its term"),
            (4_389, "the node with most links has a slow disk"),
            (4_522, "a failover to a broken serving node"),
            (4_840, "a node that is up needs the vote of one that is down"),
            (5_259, "the longest log is on a former voter"),
            (6_345, "the only voter of the best mesh that the serving node reaches is drained"),
            (7_097, "a slow disk cannot win an election, and delays the shards of other nodes"),
            (7_519, "a shard that waits for a stuck disk is idle for a moment"),
            (7_809, "the best mesh leaves out the serving node"),
            (9_186, "a leader without a majority has only old states of its successor"),
            (9_368, "new voters give a majority to a shard whose owner is stuck"),
            (9_537, "the serving node returns without a majority"),
        ];
        for (seed, case) in cases {
            assert_eq!(run(&Scenario::random(seed)).violation, None, "{case}");
        }
    }

    #[test]
    fn rare_cases_with_tunnel_faults_or_a_replacement_recover() {
        let cases = [
            (Scenario::random_with_tunnel_faults(289), "an owner waits for a node with more faulty tunnels"),
            (Scenario::random_with_tunnel_faults(382), "a node that stalls returns, because a shard needs it"),
            (Scenario::random_with_replacement(160), "the successor sees its term before its monitor does"),
            (Scenario::random_with_replacement(255), "new voters give a majority to a shard that the status names"),
            (Scenario::random_with_replacement(469), "most of the planned voters have just been cut off"),
            (Scenario::random_with_replacement(558), "the leader does not reach its only fast follower"),
            (Scenario::random_with_replacement(1_385), "the planned voters need a node with a stuck disk"),
            (Scenario::random_with_replacement(1_259), "a quorum needs a disk whose syncs take 2 s"),
            (Scenario::random_with_replacement(1_286), "a node has waited for one that was just marked as down"),
            (Scenario::random_with_replacement(1_627), "a node returns, and applies nothing"),
            (Scenario::random_with_replacement(2_413), "a node starts while a shard has no leader"),
            (Scenario::random_with_replacement(2_844), "a quorum needs a leader that applies nothing"),
        ];
        for (scenario, case) in cases {
            assert_eq!(run(&scenario).violation, None, "{case}");
        }
    }
}

#[test]
fn seed_always_gives_the_same_run() {
    // The runs are on different threads, so their hash maps have different orders.
    run_seeds(0..8, Scenario::random, |seed, outcome| assert_eq!(outcome, run(&Scenario::random(seed)), "seed {seed}"));
    assert_ne!(run(&Scenario::new(0, 3)).trace_hash, run(&Scenario::new(1, 3)).trace_hash);
}

/// Asserts that a scenario causes the expected violation without the protection, and that the same run passes with it.
fn assert_detected(disabled: Protection, scenario: &Scenario, is_expected: fn(&Violation) -> bool) {
    let scenario = |seed| Scenario { seed, ..scenario.clone() };
    let violation = |seed: &u64| run(&Scenario { disabled: Some(disabled), ..scenario(*seed) }).violation;
    let seed = (0..DETECTION_RUNS_MAX).find(|seed| violation(seed).as_ref().is_some_and(is_expected));
    assert_eq!(seed.map(|seed| run(&scenario(seed)).violation), Some(None), "{disabled:?}");
}

const DRAIN: Fault = Fault::Drain(NodeId(2));
const CRASH: Fault = Fault::Crash(NodeId(2));

fn three_nodes(fault: Fault) -> Scenario {
    Scenario::new(0, 3).with([fault], 0, Some(4 * SECOND))
}

fn broken_link(from: u16, to: u16) -> Fault {
    Fault::BrokenLink(NodeId(from), NodeId(to))
}

#[test]
fn missing_login_forwarding_is_detected() {
    assert_detected(Protection::LoginForwarding, &three_nodes(DRAIN), |violation| {
        matches!(violation, Violation::CannotSend(..))
    });
}

#[test]
fn missing_session_transfer_is_detected() {
    assert_detected(Protection::SessionTransfer, &three_nodes(DRAIN), |violation| {
        matches!(violation, Violation::CannotSend(..))
    });
}

#[test]
fn missing_gateway_restart_is_detected() {
    assert_detected(Protection::GatewayRestart, &three_nodes(broken_link(1, 3)), |violation| {
        matches!(violation, Violation::Missed(..))
    });
}

#[test]
fn missing_client_admission_is_detected() {
    // Node 3 learns late of the next gateway of node 2.
    let scenario = three_nodes(Fault::DeadDaemon(NodeId(2), Daemon::Gateway)).with(
        [broken_link(2, 3)],
        3_900 * MS,
        Some(1_200 * MS),
    );
    assert_detected(Protection::ClientAdmission, &scenario, |violation| matches!(violation, Violation::Missed(..)));
}

#[test]
fn missing_replay_order_is_detected() {
    assert_detected(Protection::ReplayOrder, &three_nodes(CRASH), |violation| {
        matches!(violation, Violation::Reordered(..))
    });
}

#[test]
fn missing_log_fence_is_detected() {
    // Node 5 does not learn that it is marked as down. It campaigns in its former shard when the next owner crashes.
    let scenario = Scenario { replication_factor: 0, relays_members: false, ..Scenario::new(0, 5) }
        .with([broken_link(1, 5)], 0, None)
        .with([CRASH], 4_500 * MS, None)
        .with([2, 3, 4].map(|id| broken_link(id, 5)), 0, Some(3 * SECOND));
    assert_detected(Protection::LogFence, &scenario, |violation| matches!(violation, Violation::TwoOwners(..)));
}

#[test]
fn node_out_of_reach_blocks_a_shard_unless_it_gets_the_members() {
    // With the broken links of this seed, a shard needs a voter that the serving node does not reach.
    let violation = |relays_members| run(&Scenario { relays_members, ..Scenario::random(270) }).violation;
    assert!(matches!(violation(false), Some(Violation::Unavailable(_))));
    assert_eq!(violation(true), None);
}

#[test]
fn missing_barrier_is_detected() {
    assert_detected(Protection::Barrier, &three_nodes(DRAIN), |violation| {
        matches!(violation, Violation::StaleRead(..))
    });
}
