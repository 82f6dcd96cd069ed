//! Tests of crashes, hangs and leftover processes.

use nix::sys::signal::Signal;
use wk_proto::node::v1::State;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_proto::node::v1::{StallReport, WatchRequest};

use crate::node::{FAULTS, Node, Plan};

/// Catalogue row 4.
#[tokio::test]
async fn restarts_a_killed_daemon_at_once_and_keeps_the_others() {
    // The backoff is one hour, so the test times out unless the first restart is immediate.
    let node = Plan::new("supervisor:\n  daemons:\n    gateway:\n      backoff: {base: 1h, cap: 1h}").spawn();
    let before = node.wait("ready", |s| s.overall == "ready").await;
    let gateway = node.instance("gateway@0").await;
    node.signal("gateway@0", Signal::SIGKILL).await;
    let back = node.wait_back("gateway@0", gateway.generation).await;
    assert_eq!(back.restarts, 1);
    node.wait("ready", |s| s.overall == "ready").await;
    let again = back.generation.to_string();
    node.seen("admitted again", |events| events.iter().position(|(i, g, w)| i == "gateway@0" && *g == again && w == "admit")).await;
    for old in before.instances.iter().filter(|i| i.name != "gateway@0") {
        assert_eq!(node.instance(&old.name).await.pid, old.pid, "{} was disturbed", old.name);
    }
}

/// Catalogue row 15: the pauses grow, the reason is shown, `crash_loop` is set, and the restarts continue.
#[tokio::test]
async fn backs_off_from_a_crash_loop_and_says_why() {
    let node = Node::start().await;
    node.fault("worker.user@0", "crash=1");
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let flagged = node.wait_instance("worker.user@0", "in a crash loop", |i| i.crash_loop && i.state() == State::Backoff).await;
    assert!(flagged.why.contains("exit 1; next try in") && flagged.why.contains("crash loop"), "{}", flagged.why);
    // The instance leaves the state `backoff` for each restart, so repeat the command until it shows the pause.
    let (code, out) = node.wkctl_says(&["status"], &["backoff", "exit 1"]).await;
    assert_eq!(code, Some(1), "{out}");
    std::fs::remove_file(node.dir().join(FAULTS).join("worker.user@0")).unwrap();
    node.must_wkctl(&["restart", "worker.user"]).await;
    node.wait("ready", |s| s.overall == "ready").await;
}

/// Catalogue rows 12 and 20: SIGCHLD reports the stopped process, which is then probed and replaced. The reported reason proves that the
/// probe found it, and not a later liveness check.
#[tokio::test]
async fn replaces_a_stopped_daemon_that_answers_no_probe() {
    let node = Node::start().await;
    let old = node.instance("worker.channel@0").await;
    node.signal("worker.channel@0", Signal::SIGSTOP).await;
    let back = node.wait_back("worker.channel@0", old.generation).await;
    assert_ne!(back.pid, old.pid);
    node.said("hang: stopped, no answer to a probe, ended by signal 6 (ABRT)").await;
}

/// A stall report about a healthy daemon only causes a probe. A report about an earlier process is ignored.
#[tokio::test]
async fn a_stall_report_probes_and_spares_the_living() {
    let node = Node::start().await;
    let channel = wk_rpc::dial(node.runtime().join("node.sock")).await.unwrap();
    let mut client = NodeTableClient::new(channel);
    let mut tables = client.watch(WatchRequest { instance: "test".into() }).await.unwrap().into_inner();
    let table = tables.message().await.unwrap().unwrap();
    assert!(table.epoch == 1 && table.node_id == 1001);
    let api = table.instances.iter().find(|i| i.name == "api@0").unwrap();
    assert!(std::path::Path::new(&api.link_socket).exists() && std::path::Path::new(&api.health_socket).exists());
    for incarnation in [api.incarnation, 7] {
        let report = StallReport { reporter: "test".into(), instance: "api@0".into(), incarnation, stalled_ms: 2000 };
        client.report_stall(report).await.unwrap();
    }
    node.must_wkctl(&["restart", "worker.user"]).await;
    assert_eq!(node.instance("api@0").await.generation, 1);
}

/// Catalogue row 24: processes that a daemon left in its process group are killed.
#[tokio::test]
async fn kills_the_group_of_a_dead_daemon() {
    let plan = Plan::new("").fault("worker.push@0", "grandchild once");
    let node = plan.spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    let grandchild =
        node.seen("a grandchild", |events| events.iter().find_map(|(_, _, w)| w.strip_prefix("grandchild ")?.parse::<u32>().ok())).await;
    let old = node.instance("worker.push@0").await;
    node.signal("worker.push@0", Signal::SIGKILL).await;
    node.wait_back("worker.push@0", old.generation).await;
    node.wait_gone(grandchild).await;
    node.wait("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn why_and_the_log_name_the_sender_of_a_signal() {
    let node = Node::start().await;
    node.must_wkctl(&["signal", "worker.user", "KILL"]).await;
    node.wait_back("worker.user@0", 1).await;
    let sender = format!("signal 9 (KILL) sent by uid {} pid ", rustix::process::geteuid().as_raw());
    let why = node.must_wkctl(&["why", "worker.user"]).await;
    assert!(why.lines().any(|line| line.contains(&sender) && line.contains(" wkctl;")), "{why}");
    node.said(&format!("worker.user@0 {sender}")).await;
}
