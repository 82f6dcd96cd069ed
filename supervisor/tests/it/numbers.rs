//! Tests of restarts and liveness checks with configured values, with real processes.

use nix::sys::signal::Signal;
use wk_proto::supervisor::v1::Snapshot;

use crate::node::{FAULTS, Plan, edit};

/// Faster liveness checks. With the defaults, unanswered pings would end the health connection first (after 15 s), and the reported reason
/// would be a lost connection.
const QUICK: &str = "liveness: {period: 1500ms, timeout: 1s, failures: 2}";

fn pids(status: &Snapshot) -> Vec<(String, u32, u32)> {
    status.instances.iter().map(|i| (i.name.clone(), i.pid, i.restarts)).collect()
}

/// The executor of a daemon is blocked, and no other daemon reports it, so only liveness checks can find it. A reload changes their
/// settings without restarting anything.
#[tokio::test]
async fn row_12_liveness_checks_follow_a_reload_and_find_a_hang() {
    let node = Plan::new("").fault("worker.user@0", "hang-on-usr1 once").spawn();
    let before = node.wait("ready", |s| s.overall == "ready").await;
    edit(&node, "manager:\n", &format!("supervisor:\n  daemons:\n    worker.user:\n      {QUICK}\nmanager:\n"));
    let said = node.must_wkctl(&["reload"]).await;
    assert!(said.contains("3 keys hold at once") && !said.contains("pending restart"), "{said}");
    assert_eq!(pids(&node.status().await), pids(&before), "{}", node.out());
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_back("worker.user@0", 1).await;
    node.said("hang: liveness checks unanswered, ended by signal 6 (ABRT)").await;
    let others = node.wait("ready", |s| s.overall == "ready").await;
    assert_eq!(others.instances.iter().map(|i| i.restarts).sum::<u32>(), 1, "{}", node.out());
}

/// The kernel does not tell a supervisor when a process that it has adopted is stopped, so liveness checks have to find it.
#[tokio::test]
async fn row_20_a_stopped_daemon_is_found_by_the_checks_of_its_policy() {
    let mut node = Plan::new(&format!("supervisor:\n  daemons:\n    worker.channel: {{{QUICK}}}")).spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    node.replace_killed_supervisor().await;
    node.wait("adopted", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    node.signal("worker.channel@0", Signal::SIGSTOP).await;
    let back = node.wait_back("worker.channel@0", 1).await;
    assert_eq!((back.generation, back.restarts), (2, 1), "{}", node.out());
    node.said("hang: stopped,").await;
}

#[tokio::test]
async fn row_15_a_crash_loop_has_the_pauses_of_its_policy() {
    let plan = Plan::new("supervisor:\n  daemons:\n    api:\n      backoff: {base: 10ms, cap: 20ms, jitter: 0}");
    let node = plan.spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    node.fault("api@0", "crash=1");
    node.signal("api@0", Signal::SIGKILL).await;
    // The node's rate limit allows 11 restarts without a delay. With the default pauses they would take about 80 s, longer than the test waits.
    node.wait_instance("api@0", "restarted", |i| i.restarts >= 11 && i.crash_loop).await;
    let why: serde_json::Value = serde_json::from_str(&node.must_wkctl(&["why", "api", "-o", "json"]).await).unwrap();
    assert_eq!((&why["backoff_ms"], &why["backoff_jitter"]), (&serde_json::json!([20, 20, 20, 20, 20, 20]), &serde_json::json!(0.0)));
    let text = node.must_wkctl(&["why", "api"]).await;
    assert!(text.contains("next pauses   20 ms, 20 ms, 20 ms") && text.contains("… (±0 %, forgotten after 60 s of ready)"), "{text}");
    std::fs::remove_file(node.dir().join(FAULTS).join("api@0")).unwrap();
    node.must_wkctl(&["restart", "api"]).await;
    node.wait("ready", |s| s.overall == "ready").await;
}
