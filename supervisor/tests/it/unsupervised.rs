//! Tests of `wkctl` for daemons whose supervisor was killed.

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::{NodeBuilder, TestNode, signal_instance};

#[tokio::test]
async fn status_and_why_name_the_daemons() {
    let mut node = TestNode::start().await;
    node.wkctl_ok(&["stop", "plugin-host"]).await;
    let gateway = node.instance("gateway@0").await;
    node.kill_supervisor().await;
    let status: Value = serde_json::from_str(&node.wkctl_expect_code(&["status", "-o", "json"], 69).await).unwrap();
    assert_eq!(status["overall"], "unsupervised");
    assert_eq!(status["instances"].as_array().unwrap().len(), 6);
    assert_eq!(status["instances"][1]["pid"], gateway.pid);
    let why = node.wkctl_ok(&["why", "plugin-host"]).await;
    assert!(why.starts_with("plugin-host does not run, because no supervisor runs"), "{why}");
    assert!(node.wkctl_ok(&["events", "plugin-host"]).await.contains("down"));
    node.wkctl_expect_code(&["stop", "api"], 69).await;
    node.wkctl_ok(&["stop", "--dry-run"]).await;
    assert_eq!(node.processes().len(), 6);
}

#[tokio::test]
async fn stop_quiesces_and_then_ends_the_daemons_in_reverse_order() {
    let mut node = TestNode::start().await;
    node.kill_supervisor().await;
    assert!(node.wkctl_ok(&["stop"]).await.contains("lost 0"));
    assert_eq!(node.processes().len(), 0);
    let mut positions = vec![node.wait_for_daemon_event("gateway@0", "quiesce").await];
    for name in ["plugin-host", "worker.push", "worker.channel", "worker.user", "api", "gateway", "cluster"] {
        positions.push(node.wait_for_daemon_event(&format!("{name}@0"), "term").await);
    }
    assert!(positions.is_sorted(), "{:?}", node.daemon_events());
    assert!(!node.runtime_dir().join("config").exists(), "it holds secrets");
    node.wkctl_expect_code(&["stop"], 69).await;
}

#[tokio::test]
async fn stop_kills_a_daemon_that_ignores_it() {
    let mut node = NodeBuilder::new("").with_fault("api@0", "ignore-term").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.kill_supervisor().await;
    node.wkctl_ok(&["stop", "--fast"]).await;
    assert_eq!(node.processes().len(), 0);
}

#[tokio::test]
async fn why_names_a_missing_daemon() {
    let mut node = TestNode::start().await;
    node.wkctl_ok(&["stop", "api", "--force-alone"]).await;
    node.kill_supervisor().await;
    let why = node.wkctl_ok(&["why"]).await;
    assert!(why.contains("api is missing"), "{why}");
}

#[tokio::test]
async fn second_stop_waits_for_the_first() {
    let mut node = NodeBuilder::new("").with_fault("api@0", "ignore-term").spawn();
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.kill_supervisor().await;
    node.wkctl_expect_code(&["stop", "--timeout", "1ms"], 9).await;
    node.wkctl_until_contains(&["why"], &["a stop is in progress"]).await;
    node.wkctl_expect_code(&["start"], 75).await;
    node.wkctl_expect_code(&["stop", "--timeout", "200ms"], 9).await;
    signal_instance(&status, "api@0", Signal::SIGKILL);
    node.wait_until("all have ended", || node.processes().is_empty()).await;
}
