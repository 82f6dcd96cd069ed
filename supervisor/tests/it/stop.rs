//! Tests of a stop: quiesce, reverse order, deadlines, leftovers.

use nix::sys::signal::Signal;

use crate::node::{Node, Plan};

const REVERSE: [&str; 6] = ["plugin-host@0", "worker.push@0", "worker.channel@0", "api@0", "gateway@0", "cluster@0"];

#[tokio::test]
async fn stops_in_reverse_stays_resident_and_starts_again() {
    let mut node = Node::start().await;
    let table = node.must_wkctl(&["stop"]).await;
    assert!(table.contains("clean 7 · forced 0 · gone 0 · lost 0"), "{table}");
    for pair in REVERSE.windows(2) {
        assert!(node.at(pair[0], "end").await < node.at(pair[1], "term").await, "{pair:?}: {:?}", node.events());
    }
    assert!(node.at("gateway@0", "quiesce").await < node.at("plugin-host@0", "term").await);
    assert!(node.leftovers().is_empty(), "{:?}", node.leftovers());
    let status = node.status().await;
    assert_eq!((status.overall.as_str(), status.addresses.len(), status.admitted), ("down", 0, false));
    assert_eq!(node.wkctl(&["status"]).await.status.code(), Some(3));
    let started = node.must_wkctl(&["start"]).await;
    assert!(started.contains("total ready"), "{started}");
    assert_eq!(node.wkctl(&["status"]).await.status.code(), Some(0));
    node.must_wkctl(&["stop", "--supervisor"]).await;
    assert_eq!(node.exit().await.code(), Some(0));
    let output = node.wkctl(&["start"]).await;
    assert_eq!(output.status.code(), Some(69));
    assert!(String::from_utf8_lossy(&output.stderr).contains("scripts/up"), "{output:?}");
}

/// Catalogue row 57.
#[tokio::test]
async fn row_57_sigterm_drains_and_ends_with_zero() {
    let mut node = Node::start().await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.exit().await.code(), Some(0), "{}", node.out());
    node.said("clean 7").await;
    assert!(node.leftovers().is_empty());
}

/// Catalogue rows 21 and 58: a second signal shortens the deadlines, but the order stays.
#[tokio::test]
async fn row_58_a_second_signal_shortens_the_deadline_of_who_ignores_the_first() {
    // This deadline is longer than the test waits.
    let plan = Plan::new("supervisor:\n  daemons:\n    worker.user: {stopTimeout: 10m}").fault("worker.user@0", "ignore-term");
    let mut node = plan.spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGINT);
    node.wait_instance("worker.user@0", "draining", |i| i.why.contains("SIGTERM")).await;
    node.signal_supervisor(Signal::SIGINT);
    assert_eq!(node.exit().await.code(), Some(0), "{}", node.out());
    node.said("clean 6 · forced 1").await;
    assert!(node.leftovers().is_empty());
}

/// Five daemons ignore SIGTERM. After a second signal, each would still take one second to stop. The third signal kills them at once.
#[tokio::test]
async fn row_58_a_third_signal_kills() {
    let deaf = ["cluster@0", "gateway@0", "api@0", "worker.user@0", "plugin-host@0"];
    let mut node = deaf.iter().fold(Plan::new(""), |plan, name| plan.fault(name, "ignore-term")).spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    // Signals of the same kind are not queued, so wait until each one was handled.
    for said in ["stopping: signal again for deadlines of 1 s", "stopping fast: signal again to kill"] {
        node.signal_supervisor(Signal::SIGTERM);
        node.said(said).await;
    }
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.exit().await.code(), Some(0), "{}", node.out());
    assert!(node.events().iter().all(|(i, _, w)| i != "cluster@0" || w != "term"), "the last one is not even asked: {:?}", node.events());
    node.said("killing").await;
    node.said("forced").await;
    assert!(node.leftovers().is_empty());
}

/// SIGTERM is followed by SIGCONT, so that a stopped daemon can drain.
#[tokio::test]
async fn row_20_a_stopped_daemon_is_woken_to_drain() {
    let node = Node::start().await;
    node.signal("worker.push@0", Signal::SIGSTOP).await;
    node.must_wkctl(&["stop", "worker.push", "--force-alone"]).await;
    node.at("worker.push@0", "end").await;
    assert!(!node.out().contains("hang"), "{}", node.out());
}

/// Unfinished work is reported as lost, and the stop continues.
#[tokio::test]
async fn counts_what_is_lost() {
    let plan = Plan::new("").fault("worker.channel@0", "unsettled=3");
    let node = plan.spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    let table = node.must_wkctl(&["stop", "--fast"]).await;
    assert!(table.contains("lost 3"), "{table}");
}

/// Catalogue row 62: a stop cancels a start, and leaves no process.
#[tokio::test]
async fn row_62_a_stop_cancels_a_start() {
    let plan = Plan::new("").fault("cluster@0", "never-ready");
    let mut node = plan.spawn();
    node.wait_instance("cluster@0", "starting", |i| i.pid != 0).await;
    node.must_wkctl(&["stop"]).await;
    assert_eq!(node.status().await.overall, "down");
    assert!(node.leftovers().is_empty(), "{:?}", node.leftovers());
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.exit().await.code(), Some(0));
}

#[tokio::test]
async fn a_new_supervisor_replaces_one_that_is_down() {
    let mut node = Node::start().await;
    let first = crate::node::command(node.dir()).arg("--replace").output().await.unwrap();
    assert_eq!(first.status.code(), Some(75), "{first:?}");
    node.must_wkctl(&["stop"]).await;
    let old = node.status().await.supervisor_pid;
    let mut second = crate::node::command(node.dir()).arg("--replace").spawn().unwrap();
    assert_eq!(node.exit().await.code(), Some(0));
    node.wait("ready", |s| s.overall == "ready" && s.supervisor_pid != old).await;
    node.must_wkctl(&["stop", "--supervisor"]).await;
    assert_eq!(second.wait().await.unwrap().code(), Some(0));
    node.spawn_supervisor();
    node.wait("ready", |s| s.overall == "ready").await;
}
