//! Groups on several threads.

use std::process::Command;

use crate::state_machine::THREADS_ENV;

/// Tests that involve several threads: callers, groups, the log writer, and other nodes.
const CROSS_THREAD_TESTS: [&str; 4] = [
    "cluster::three_nodes_elect_replicate_and_survive_leader_loss",
    "single_node::proposals_complete_in_order_up_to_in_flight_limit",
    "single_node::proposes_and_reads_back_after_a_restart",
    "single_node::purges_only_flushed_entries_and_restarts_from_there",
];

#[test]
fn cross_thread_tests_pass_on_three_threads() {
    let output =
        Command::new(std::env::current_exe().unwrap()).args(CROSS_THREAD_TESTS).env(THREADS_ENV, "3").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains("4 passed"), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
}
