//! Tests of a stop: quiesce, reverse order, deadlines, leftovers.

use nix::sys::signal::Signal;

use crate::harness::{NodeBuilder, TestNode};

const STOP_ORDER: [&str; 6] = ["plugin-host@0", "worker.push@0", "worker.channel@0", "api@0", "gateway@0", "cluster@0"];

#[tokio::test]
async fn stops_in_reverse_order_and_can_start_again() {
    let mut node = TestNode::start().await;
    let table = node.wkctl_ok(&["stop"]).await;
    assert!(table.contains("clean 7 · forced 0 · gone 0 · lost 0"), "{table}");
    for pair in STOP_ORDER.windows(2) {
        assert!(
            node.wait_for_daemon_event(pair[0], "end").await < node.wait_for_daemon_event(pair[1], "term").await,
            "{pair:?}: {:?}",
            node.daemon_events()
        );
    }
    assert!(
        node.wait_for_daemon_event("gateway@0", "quiesce").await
            < node.wait_for_daemon_event("plugin-host@0", "term").await
    );
    assert!(node.processes().is_empty(), "{:?}", node.processes());
    let status = node.status().await;
    assert_eq!((status.overall.as_str(), status.addresses.len(), status.admitted), ("down", 0, false));
    let stopped = node.wkctl_expect_code(&["status"], 3).await;
    assert!(!stopped.contains("Problems may be missing"), "{stopped}");
    let started = node.wkctl_ok(&["start"]).await;
    assert!(started.contains("total ready"), "{started}");
    assert_eq!(node.wkctl(&["status"]).await.status.code(), Some(0));
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    assert_eq!(node.wait_for_exit().await.code(), Some(0));
    // The record of this start is in another folder than the one that this `wkctl` reads.
    let output = node.wkctl(&["start"]).await;
    assert_eq!(output.status.code(), Some(69));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--config or --data"), "{output:?}");
}

/// Catalogue row 57.
#[tokio::test]
async fn fault_57_sigterm_drains_and_exits_with_zero() {
    let mut node = TestNode::start().await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    node.wait_for_output("clean 7").await;
    assert!(node.processes().is_empty());
}

/// Catalogue rows 21 and 58: a second signal shortens the deadlines, but the order stays.
#[tokio::test]
async fn fault_58_second_signal_shortens_stop_deadlines() {
    // This deadline is longer than the test waits.
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    worker.user: {stopTimeout: 10m}")
        .with_fault("worker.user@0", "ignore-term");
    let mut node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGINT);
    node.wait_for_instance("worker.user@0", "draining", |i| i.why.contains("SIGTERM")).await;
    node.signal_supervisor(Signal::SIGINT);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    node.wait_for_output("clean 6 · forced 1").await;
    assert!(node.processes().is_empty());
}

/// Five daemons ignore SIGTERM. After a second signal, each would still take one second to stop. The third signal kills
/// them at once.
#[tokio::test]
async fn fault_58_third_signal_kills() {
    let ignore_sigterm = ["cluster@0", "gateway@0", "api@0", "worker.user@0", "plugin-host@0"];
    let mut node = ignore_sigterm
        .iter()
        .fold(NodeBuilder::new(""), |builder, name| builder.with_fault(name, "ignore-term"))
        .spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    // Signals of the same kind are not queued, so wait until each one was handled.
    for expected in ["stopping: signal again for deadlines of 1 s", "stopping fast: signal again to kill"] {
        node.signal_supervisor(Signal::SIGTERM);
        node.wait_for_output(expected).await;
    }
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    assert!(
        node.daemon_events().iter().all(|(instance, _, event)| instance != "cluster@0" || event != "term"),
        "the last one is not even asked: {:?}",
        node.daemon_events()
    );
    node.wait_for_output("killing").await;
    node.wait_for_output("forced").await;
    assert!(node.processes().is_empty());
}

/// SIGTERM is followed by SIGCONT, so that a stopped daemon can drain.
#[tokio::test]
async fn fault_20_sigstopped_daemon_is_continued_to_drain() {
    let node = TestNode::start().await;
    node.signal("worker.push@0", Signal::SIGSTOP).await;
    node.wkctl_ok(&["stop", "worker.push", "--force-alone"]).await;
    node.wait_for_daemon_event("worker.push@0", "end").await;
    assert!(!node.output().contains("hang"), "{}", node.output());
}

/// Unfinished work is reported as lost, and the stop continues.
#[tokio::test]
async fn stop_reports_unfinished_work_as_lost() {
    let builder = NodeBuilder::new("").with_fault("worker.channel@0", "unsettled=3");
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let table = node.wkctl_ok(&["stop", "--fast"]).await;
    assert!(table.contains("lost 3"), "{table}");
}

/// Catalogue row 62: a stop cancels a start, and leaves no process.
#[tokio::test]
async fn fault_62_stop_cancels_start() {
    let builder = NodeBuilder::new("").with_fault("cluster@0", "never-ready");
    let mut node = builder.spawn();
    node.wait_for_instance("cluster@0", "starting", |i| i.pid != 0).await;
    node.wkctl_ok(&["stop"]).await;
    assert_eq!(node.status().await.overall, "down");
    assert!(node.processes().is_empty(), "{:?}", node.processes());
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn replace_flag_takes_over_only_a_stopped_node() {
    let mut node = TestNode::start().await;
    let first = crate::harness::supervisor_command(node.dir()).arg("--replace").output().await.unwrap();
    assert_eq!(first.status.code(), Some(75), "{first:?}");
    node.wkctl_ok(&["stop"]).await;
    let old = node.status().await.supervisor_pid;
    let mut second = crate::harness::supervisor_command(node.dir()).arg("--replace").spawn().unwrap();
    assert_eq!(node.wait_for_exit().await.code(), Some(0));
    node.wait_for_status("ready", |s| s.overall == "ready" && s.supervisor_pid != old).await;
    node.wkctl_ok(&["stop", "--supervisor"]).await;
    assert_eq!(second.wait().await.unwrap().code(), Some(0));
    node.spawn_supervisor();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}
