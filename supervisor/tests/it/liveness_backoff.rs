//! Tests of restarts and liveness checks with configured values, with real processes.

use nix::sys::signal::Signal;
use wk_proto::supervisor::v1::Snapshot;

use crate::harness::{FAULTS_DIR, NodeBuilder, edit_config};

/// Faster liveness checks. With the defaults, unanswered pings would end the health connection first (after 15 s), and
/// the reported reason would be a lost connection.
const FAST_LIVENESS: &str = "liveness: {period: 1500ms, timeout: 1s, failures: 2}";

fn pids(status: &Snapshot) -> Vec<(String, u32, u32)> {
    status.instances.iter().map(|i| (i.name.clone(), i.pid, i.restarts)).collect()
}

/// The executor of a daemon is blocked, and no other daemon reports it, so only liveness checks can find it. A reload
/// changes their settings without restarting anything.
#[tokio::test]
async fn fault_12_reloaded_liveness_checks_detect_hang() {
    let node = NodeBuilder::new("").with_fault("worker.user@0", "hang-on-usr1 once").spawn();
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    edit_config(
        &node,
        "manager:\n",
        &format!("supervisor:\n  daemons:\n    worker.user:\n      {FAST_LIVENESS}\nmanager:\n"),
    );
    let output = node.wkctl_ok(&["reload"]).await;
    assert!(output.contains("3 keys apply at once"), "{output}");
    assert!(!output.contains("pending restart"), "{output}");
    assert_eq!(pids(&node.status().await), pids(&before), "{}", node.output());
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_for_restart("worker.user@0", 1).await;
    node.wait_for_output("hang: liveness checks unanswered, ended by signal 6 (ABRT)").await;
    let after = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(after.instances.iter().map(|i| i.restarts).sum::<u32>(), 1, "{}", node.output());
}

/// The kernel does not tell a supervisor when a process that it has adopted is stopped, so liveness checks have to find
/// it.
#[tokio::test]
async fn fault_20_liveness_checks_detect_sigstopped_daemon() {
    let mut node =
        NodeBuilder::new(&format!("supervisor:\n  daemons:\n    worker.channel: {{{FAST_LIVENESS}}}")).spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.kill_and_respawn_supervisor().await;
    node.wait_for_status("adopted", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    node.signal("worker.channel@0", Signal::SIGSTOP).await;
    let restarted = node.wait_for_restart("worker.channel@0", 1).await;
    assert_eq!((restarted.generation, restarted.restarts), (2, 1), "{}", node.output());
    node.wait_for_output("hang: stopped,").await;
}

#[tokio::test]
async fn fault_15_crash_loop_uses_configured_backoff() {
    let builder =
        NodeBuilder::new("supervisor:\n  daemons:\n    api:\n      backoff: {base: 10ms, cap: 20ms, jitter: 0}");
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.set_fault("api@0", "crash=1");
    node.signal("api@0", Signal::SIGKILL).await;
    // The node's rate limit allows 11 restarts without a delay. With the default backoff they would take about 80 s,
    // longer than the test waits.
    node.wait_for_instance("api@0", "restarted", |i| i.restarts >= 11 && i.crash_loop).await;
    let why: serde_json::Value = serde_json::from_str(&node.wkctl_ok(&["why", "api", "-o", "json"]).await).unwrap();
    assert_eq!(
        (&why["backoff_ms"], &why["backoff_jitter"]),
        (&serde_json::json!([20, 20, 20, 20, 20, 20]), &serde_json::json!(0.0))
    );
    let text = node.wkctl_ok(&["why", "api"]).await;
    assert!(text.contains("next delays   20 ms, 20 ms, 20 ms"), "{text}");
    assert!(text.contains("… (±0 %, reset after 60 s of being ready)"), "{text}");
    std::fs::remove_file(node.dir().join(FAULTS_DIR).join("api@0")).unwrap();
    node.wkctl_ok(&["restart", "api"]).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}
