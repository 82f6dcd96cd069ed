//! Tests of crashes, hangs and leftover processes.

use nix::sys::signal::Signal;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;
use wk_proto::node::v1::State;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_proto::node::v1::{StallReport, WatchRequest};

use crate::harness::{FAULTS_DIR, NodeBuilder, TestNode};

/// Catalogue row 4.
#[tokio::test]
async fn restarts_only_the_killed_daemon_immediately() {
    // The backoff is one hour, so the test times out unless the first restart is immediate.
    let node = NodeBuilder::new("supervisor:\n  daemons:\n    gateway:\n      backoff: {base: 1h, cap: 1h}").spawn();
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    let gateway = node.instance("gateway@0").await;
    node.signal("gateway@0", Signal::SIGKILL).await;
    let restarted = node.wait_for_restart("gateway@0", gateway.generation).await;
    assert_eq!(restarted.restarts, 1);
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let new_generation = restarted.generation.to_string();
    node.wait_for_daemon_events("admitted again", |events| {
        events.iter().position(|(instance, generation, event)| {
            instance == "gateway@0" && *generation == new_generation && event == "admit"
        })
    })
    .await;
    for old in before.instances.iter().filter(|instance| instance.name != "gateway@0") {
        assert_eq!(node.instance(&old.name).await.pid, old.pid, "{} was disturbed", old.name);
    }
}

/// Catalogue row 15: the backoff grows, the reason is shown, `crash_loop` is set, and the restarts continue.
#[tokio::test]
async fn crash_loop_backs_off_and_shows_reason() {
    let node = TestNode::start().await;
    node.set_fault("worker.user@0", "crash=1");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let looping = node
        .wait_for_instance("worker.user@0", "in a crash loop", |i| i.crash_loop && i.state() == State::Backoff)
        .await;
    assert!(looping.why.contains("exit 1; next try in"), "{}", looping.why);
    assert!(looping.why.contains("crash loop"), "{}", looping.why);
    // The instance leaves the state `backoff` for each restart, so repeat the command until it shows the backoff.
    let (code, out) = node.wkctl_until_contains(&["status"], &["backoff", "exit 1"]).await;
    assert_eq!(code, Some(1), "{out}");
    std::fs::remove_file(node.dir().join(FAULTS_DIR).join("worker.user@0")).unwrap();
    node.wkctl_ok(&["restart", "worker.user"]).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

/// Catalogue rows 12 and 20: SIGCHLD reports the stopped process, which is then probed and replaced. The reported
/// reason proves that the probe found it, and not a later liveness check.
#[tokio::test]
async fn replaces_sigstopped_daemon_after_failed_probe() {
    let node = TestNode::start().await;
    let old = node.instance("worker.channel@0").await;
    node.signal("worker.channel@0", Signal::SIGSTOP).await;
    let restarted = node.wait_for_restart("worker.channel@0", old.generation).await;
    assert_ne!(restarted.pid, old.pid);
    node.wait_for_output("hang: stopped, no answer to a probe, ended by signal 6 (ABRT)").await;
}

/// A stall report about a healthy daemon only causes a probe. A report about an earlier process is ignored.
#[tokio::test]
async fn stall_report_does_not_restart_healthy_daemon() {
    let node = TestNode::start().await;
    let channel = wk_rpc::dial(node.runtime_dir().join("node.sock")).await.unwrap();
    let mut client = NodeTableClient::new(channel);
    let mut tables = client.watch(WatchRequest { instance: "test".into() }).await.unwrap().into_inner();
    let table = tables.message().await.unwrap().unwrap();
    assert_eq!(table.epoch, 1);
    assert_eq!(table.node_id, 1001);
    let api = table.instances.iter().find(|i| i.name == "api@0").unwrap();
    assert!(std::path::Path::new(&api.link_socket).exists());
    assert!(std::path::Path::new(&api.health_socket).exists());
    for incarnation in [api.incarnation, 7] {
        let report = StallReport { reporter: "test".into(), instance: "api@0".into(), incarnation, stalled_ms: 2000 };
        client.report_stall(report).await.unwrap();
    }
    node.wkctl_ok(&["restart", "worker.user"]).await;
    assert_eq!(node.instance("api@0").await.generation, 1);
}

/// Catalogue row 24: processes that a daemon left in its process group are killed.
#[tokio::test]
async fn kills_process_group_of_dead_daemon() {
    let builder = NodeBuilder::new("").with_fault("worker.push@0", "grandchild once");
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let grandchild = node
        .wait_for_daemon_events("a grandchild", |events| {
            events.iter().find_map(|(_, _, event)| event.strip_prefix("grandchild ")?.parse::<u32>().ok())
        })
        .await;
    let old = node.instance("worker.push@0").await;
    node.signal("worker.push@0", Signal::SIGKILL).await;
    node.wait_for_restart("worker.push@0", old.generation).await;
    node.wait_for_pid_exit(grandchild).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn why_and_log_show_signal_sender() {
    let node = TestNode::start().await;
    node.wkctl_ok(&["signal", "worker.user", "KILL"]).await;
    node.wait_for_restart("worker.user@0", 1).await;
    let sender = format!("signal 9 (KILL) sent by uid {} pid ", rustix::process::geteuid().as_raw());
    let why_output = node.wkctl_ok(&["why", "worker.user"]).await;
    assert!(why_output.lines().any(|line| line.contains(&sender) && line.contains(" wkctl;")), "{why_output}");
    node.wait_for_output(&format!("worker.user@0 {sender}")).await;
}

#[tokio::test]
async fn crash_report_outlives_restart_reexec_and_stop() {
    let mut node = NodeBuilder::new("").with_fault("api@0", "log=last_words once").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let old = node.instance("api@0").await;
    let pid = Pid::from_raw(old.pid.try_into().unwrap());
    prlimit(pid, Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
    node.signal("api@0", Signal::SIGABRT).await;
    node.wait_for_restart("api@0", old.generation).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert!(node.wkctl_ok(&["why"]).await.contains("`wkctl why api@0`"));
    // Planned ends do not replace the report.
    node.wkctl_ok(&["restart", "api"]).await;
    node.wkctl_ok(&["reexec"]).await;
    let text = node.wkctl_ok(&["why", "api"]).await;
    assert!(text.contains("before the crash:\n  | last words"), "{text}");
    // A handler gets the core whatever the limit is.
    if !std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap().starts_with(['|', '@']) {
        assert!(text.contains("core dump     none: the limit for core files is 0"), "{text}");
    }
    let running: Value = serde_json::from_str(&node.wkctl_ok(&["why", "api", "-o", "json"]).await).unwrap();
    assert_eq!(running["last_crash"]["pid"], old.pid);
    node.signal_supervisor(Signal::SIGTERM);
    node.wait_for_exit().await;
    let stopped: Value = serde_json::from_str(&node.wkctl_ok(&["why", "api", "-o", "json"]).await).unwrap();
    assert_eq!(stopped["last_crash"], running["last_crash"]);
}
