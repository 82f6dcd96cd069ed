//! Tests of policies of single daemons, with real processes.

use std::time::Duration;

use nix::sys::signal::Signal;
use wk_proto::node::v1::State;

use crate::harness::{FAULTS_DIR, NodeBuilder};

/// With `orphans: kill`, the kernel sends the daemon SIGTERM when its supervisor dies. The next supervisor waits until
/// it has exited before starting a new process, and counts no crash.
#[tokio::test]
async fn fault_41_orphan_policy_kill_ends_daemon_with_supervisor() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    worker.user: {orphans: kill}")
        .with_fault("worker.user@0", "drain=1500");
    let mut node = builder.spawn();
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.kill_and_respawn_supervisor().await;
    let restarted = node.wait_for_restart("worker.user@0", 1).await;
    assert_eq!((restarted.generation, restarted.restarts, restarted.adopted), (2, 0, false), "{}", node.output());
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    for old in before.instances.iter().filter(|instance| instance.name != "worker.user@0") {
        let current = status.instances.iter().find(|instance| instance.name == old.name).unwrap();
        assert_eq!((current.pid, current.adopted, current.restarts), (old.pid, true, 0), "{}", old.name);
    }
    let events: Vec<_> = node
        .daemon_events()
        .into_iter()
        .filter(|(instance, _, _)| instance == "worker.user@0")
        .map(|(_, generation, event)| (generation, event))
        .collect();
    let position = |generation: &str, word: &str| {
        events
            .iter()
            .position(|(event_generation, event)| event_generation == generation && event.starts_with(word))
            .unwrap()
    };
    assert!(position("1", "term") < position("1", "end"), "{events:?}");
    assert!(position("1", "end") < position("2", "spawn"), "{events:?}");
    assert_eq!(
        events.iter().filter(|(_, event)| event == "term").count(),
        1,
        "a second signal would cut the drain short: {events:?}"
    );
}

#[tokio::test]
async fn fault_11_unready_daemon_is_restarted_by_policy() {
    let builder = NodeBuilder::new("supervisor:\n  daemons:\n    api: {unreadyRestart: 300ms}")
        .with_fault("api@0", "unready-after=200 once");
    let node = builder.spawn();
    let restarted = node.wait_for_restart("api@0", 1).await;
    assert_eq!((restarted.generation, restarted.restarts), (2, 1), "{}", node.output());
    node.wait_for_output("unreadyRestart").await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn fault_11_unready_daemon_is_not_restarted_by_default() {
    let node = NodeBuilder::new("").with_fault("api@0", "unready-after=200").spawn();
    node.wait_for_instance("api@0", "degraded", |i| i.state() == State::Degraded).await;
    let changed = node.wait_for_instance("api@0", "restarted", |i| i.generation > 1);
    assert!(tokio::time::timeout(Duration::from_secs(1), changed).await.is_err());
}

#[tokio::test]
async fn escalate_after_exits_with_101_on_crash_loop() {
    let mut node = NodeBuilder::new("supervisor:\n  daemons:\n    api: {escalateAfter: 200ms}").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.set_fault("api@0", "crash=1");
    node.signal("api@0", Signal::SIGKILL).await;
    assert_eq!(node.wait_for_exit().await.code(), Some(101), "{}", node.output());
    node.wait_for_output("supervisor.daemons.api.escalateAfter").await;
    assert!(node.processes().is_empty(), "{:?}", node.processes());
    assert!(!node.runtime_dir().join("state").exists(), "{:?}", node.processes());
    let events = std::fs::read_to_string(node.dir().join("logs/events.jsonl")).unwrap();
    let crash_loop_events: Vec<&str> = events.lines().filter(|l| l.contains(r#""kind":"crash-loop""#)).collect();
    assert_eq!(crash_loop_events.len(), 2, "{crash_loop_events:#?}");
    assert!(crash_loop_events[0].contains("5 crashes within 60 s"), "{crash_loop_events:#?}");
    assert!(crash_loop_events[1].contains("the node ends"), "{crash_loop_events:#?}");
    // The next supervisor starts the whole node again.
    std::fs::remove_file(node.dir().join(FAULTS_DIR).join("api@0")).unwrap();
    node.spawn_supervisor();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn max_restarts_and_never_stay_failed_until_restart() {
    let builder =
        NodeBuilder::new("supervisor:\n  daemons:\n    api: {maxRestarts: 2}\n    plugin-host: {restart: never}");
    let node = builder.with_fault("api@0", "exit-on-usr1=3").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal("plugin-host@0", Signal::SIGKILL).await;
    let host = node.wait_for_instance("plugin-host@0", "given up", |i| i.state() == State::Failed).await;
    assert_eq!(host.generation, 1, "{}", node.output());
    for generation in 1..=3 {
        node.wait_for_instance("api@0", "up", |i| i.generation == generation && i.state() == State::Ready).await;
        node.signal("api@0", Signal::SIGUSR1).await;
    }
    let api = node.wait_for_instance("api@0", "given up", |i| i.state() == State::Failed).await;
    assert_eq!(api.generation, 3, "{}", api.why);
    assert!(api.why.contains("exit 3; not restarted"), "{}", api.why);
    node.wkctl_ok(&["restart", "api", "plugin-host"]).await;
    node.signal("api@0", Signal::SIGUSR1).await;
    node.wait_for_restart("api@0", 4).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}
