//! Tests that a new supervisor takes over the running processes of one that died.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_config::Env;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_proto::node::v1::{State, Table, WatchRequest};
use wk_proto::supervisor::v1::Snapshot;

use crate::harness::{NodeBuilder, TestNode};

/// Time limit for a new supervisor to start, confirm all daemons and accept commands. The machine may be busy, so only
/// the fastest round must meet the limit, and the measured start time of the whole node is added to the limit.
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(1);

fn pids(status: &Snapshot) -> BTreeMap<String, (u32, u64)> {
    status.instances.iter().map(|i| (i.name.clone(), (i.pid, i.generation))).collect()
}

async fn node_table(node: &TestNode) -> Table {
    let channel = wk_rpc::dial(node.runtime_dir().join("node.sock")).await.unwrap();
    let mut tables =
        NodeTableClient::new(channel).watch(WatchRequest { instance: "test".into() }).await.unwrap().into_inner();
    tables.message().await.unwrap().unwrap()
}

fn send_signal(pid: u32, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
}

/// Checks that each process still runs with its old pid, and that there are no others.
async fn assert_adopted(node: &TestNode, before: &Snapshot) -> Snapshot {
    let status = node
        .wait_for_status("ready again", |s| s.overall == "ready" && s.supervisor_pid != before.supervisor_pid)
        .await;
    assert_eq!(pids(&status), pids(before), "{}", node.output());
    assert!(status.instances.iter().all(|i| i.adopted), "{status:?}");
    let expected: Vec<u32> = status.instances.iter().map(|i| i.pid).collect();
    let running: Vec<u32> = node.processes().into_keys().collect();
    assert!(running.iter().all(|pid| expected.contains(pid)), "{running:?} but wanted {expected:?}");
    assert_eq!(running.len(), expected.len(), "{running:?} but wanted {expected:?}");
    status
}

/// `WK_ADOPT_ROUNDS`: number of rounds, 10 by default.
#[tokio::test]
async fn fault_40_one_process_per_instance_after_each_supervisor_kill() {
    let rounds: u32 = Env::from_process().get("WK_ADOPT_ROUNDS").map_or(10, |n| n.parse().unwrap());
    let started_at = Instant::now();
    let mut node = TestNode::start().await;
    let start_time = started_at.elapsed();
    let before = node.status().await;
    let table = node_table(&node).await;
    let mut durations = Vec::new();
    for _ in 0..rounds {
        let started_at = Instant::now();
        node.kill_and_respawn_supervisor().await;
        let status = node.wait_for_status("ready again", |s| s.overall == "ready" && pids(s) == pids(&before)).await;
        durations.push(started_at.elapsed());
        assert!(status.admitted, "{status:?}");
        assert!(status.addresses == before.addresses, "{status:?}");
        assert!(status.instances.iter().all(|i| i.restarts == 0), "{status:?}");
    }
    let status = assert_adopted(&node, &Snapshot { supervisor_pid: 0, ..before.clone() }).await;
    assert_eq!(status.epoch, before.epoch);
    assert_eq!(node_table(&node).await, table, "the daemons see no change");
    durations.sort();
    println!(
        "{rounds} rounds, in control after {:?} (median), {:?} (slowest)",
        durations[durations.len() / 2],
        durations[durations.len() - 1]
    );
    assert!(durations[0] < TAKEOVER_TIME_MAX + start_time, "{durations:?} after a start of {start_time:?}");
    assert_eq!(node.daemon_events().iter().filter(|(_, _, event)| event.starts_with("spawn")).count(), 7);
}

/// A new supervisor also drains processes that it did not start.
#[tokio::test]
async fn successor_drains_adopted_processes() {
    let mut node = TestNode::start().await;
    node.kill_and_respawn_supervisor().await;
    node.wait_for_status("ready again", |s| s.overall == "ready" && s.instances.iter().all(|i| i.adopted)).await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    node.wait_for_output("clean 7 · forced 0 · gone 0 · lost 0").await;
    assert!(node.processes().is_empty());
    assert!(!node.runtime_dir().join("state").exists(), "nothing is left to adopt");
}

#[tokio::test]
async fn desired_state_and_restart_counts_survive_takeover() {
    let mut node = TestNode::start().await;
    let old = node.instance("worker.user@0").await.generation;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_restart("worker.user@0", old).await;
    node.wkctl_ok(&["scale", "worker.channel=2"]).await;
    node.wkctl_ok(&["stop", "plugin-host"]).await;
    let before = node.status().await;
    node.kill_and_respawn_supervisor().await;
    let status =
        node.wait_for_status("back", |s| s.supervisor_pid != before.supervisor_pid && s.overall == "ready").await;
    assert_eq!(pids(&status), pids(&before));
    assert_eq!((status.epoch, status.admitted, status.timing.is_some()), (before.epoch, true, true));
    let instance_named = |name: &str| status.instances.iter().find(|i| i.name == name).unwrap();
    assert_eq!((instance_named("worker.user@0").restarts, instance_named("plugin-host@0").state()), (1, State::Down));
    assert_eq!(instance_named("worker.channel@1").state(), State::Ready);
    node.wkctl_ok(&["scale", "worker.channel=1"]).await;
    node.wkctl_ok(&["start", "plugin-host"]).await;
}

/// A daemon reports a fallback mechanism only in its reply to `Activate`, so a new supervisor has to activate it again.
#[tokio::test]
async fn fallback_mechanism_is_shown_after_takeover() {
    let mut node = NodeBuilder::new("").with_fault("gateway@0", "second-best=forbidden").spawn();
    for round in 0..2 {
        node.wait_for_status("ready", |s| s.overall == "ready").await;
        let gateway = node.wait_for_instance("gateway@0", "says it", |i| !i.means.is_empty()).await;
        assert_eq!(
            (gateway.means.as_str(), gateway.means_why.as_str(), gateway.adopted),
            ("less", "forbidden", round > 0)
        );
        let table = node.wkctl_ok(&["status"]).await;
        assert!(table.contains("uses less: forbidden"), "{table}");
        assert_eq!(node.instance("api@0").await.means, "", "it has no choice");
        if round == 0 {
            node.kill_and_respawn_supervisor().await;
        }
    }
}

/// A process that is missing from the process registry is found by its marker.
#[tokio::test]
async fn fault_46_adopts_all_despite_corrupt_state_file() {
    let mut node = TestNode::start().await;
    let before = node.status().await;
    let state_file = node.runtime_dir().join("state");
    for damage in ["", "deadbeef {}", "{\"version\":1}"] {
        node.kill_supervisor().await;
        std::fs::write(&state_file, damage).unwrap();
        node.spawn_supervisor();
        assert_adopted(&node, &before).await;
    }
    node.kill_supervisor().await;
    let text = std::fs::read_to_string(&state_file).unwrap();
    std::fs::write(&state_file, text.get(..text.len() * 2 / 3).unwrap()).unwrap();
    node.spawn_supervisor();
    assert_adopted(&node, &before).await;
}

/// The supervisor was killed after the fork and before the process was recorded. The process is missing from the
/// process registry.
#[tokio::test]
async fn fault_42_adopts_unrecorded_process() {
    let mut node = TestNode::start().await;
    let before = node.status().await;
    node.kill_supervisor().await;
    let state_file = node.runtime_dir().join("state");
    let text = std::fs::read_to_string(&state_file).unwrap();
    let is_other_line = |l: &&str| !(l.contains("\"Instance\"") && l.contains("worker.push@0"));
    let remaining: Vec<&str> = text.lines().filter(is_other_line).collect();
    assert!(remaining.len() < text.lines().count(), "{text}");
    std::fs::write(&state_file, remaining.join("\n") + "\n").unwrap();
    node.spawn_supervisor();
    assert_adopted(&node, &before).await;
}

#[tokio::test]
async fn fault_43_death_without_supervisor_counts_as_crash() {
    let mut node = TestNode::start().await;
    let before = node.status().await;
    let gateway = node.instance("gateway@0").await;
    node.kill_supervisor().await;
    send_signal(gateway.pid, Signal::SIGKILL);
    node.wait_for_pid_exit(gateway.pid).await;
    node.spawn_supervisor();
    let restarted = node.wait_for_restart("gateway@0", gateway.generation).await;
    assert_eq!((restarted.restarts, restarted.adopted), (1, false));
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    for (name, old) in pids(&before).into_iter().filter(|(n, _)| n != "gateway@0") {
        assert_eq!(pids(&status)[&name], old, "{name} was disturbed");
    }
}

#[tokio::test]
async fn fault_44_reports_exit_code_of_adopted_daemon() {
    let builder = NodeBuilder::new("").with_fault("worker.user@0", "exit-on-usr1=42 once");
    let mut node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.kill_and_respawn_supervisor().await;
    let adopted = node.wait_for_instance("worker.user@0", "adopted", |i| i.adopted && i.state() == State::Ready).await;
    send_signal(adopted.pid, Signal::SIGUSR1);
    node.wait_for_restart("worker.user@0", adopted.generation).await;
    node.wait_for_output("worker.user@0 exit 42;").await;
    let gateway = node.wait_for_instance("gateway@0", "adopted", |i| i.adopted).await;
    send_signal(gateway.pid, Signal::SIGKILL);
    node.wait_for_restart("gateway@0", gateway.generation).await;
    node.wait_for_output("gateway@0 signal 9").await;
}

/// The new supervisor finds a stopped daemon at once, and not only at the next liveness check.
#[tokio::test]
async fn takeover_replaces_sigstopped_daemon() {
    let mut node = TestNode::start().await;
    let old = node.instance("worker.channel@0").await;
    node.kill_supervisor().await;
    send_signal(old.pid, Signal::SIGSTOP);
    node.spawn_supervisor();
    let restarted = node.wait_for_restart("worker.channel@0", old.generation).await;
    assert_ne!(restarted.pid, old.pid);
    node.wait_for_pid_exit(old.pid).await;
    node.wait_for_output("hang: stopped, no answer to a probe").await;
}

/// Processes that a dead daemon had started are ended.
#[tokio::test]
async fn takeover_kills_grandchildren_of_dead_daemon() {
    let builder = NodeBuilder::new("").with_fault("worker.push@0", "grandchild once");
    let mut node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let grandchild = node
        .wait_for_daemon_events("a grandchild", |events| {
            events.iter().find_map(|(_, _, event)| event.strip_prefix("grandchild ")?.parse::<u32>().ok())
        })
        .await;
    node.kill_and_respawn_supervisor().await;
    let push_worker =
        node.wait_for_instance("worker.push@0", "adopted", |i| i.adopted && i.state() == State::Ready).await;
    assert!(node.processes().contains_key(&grandchild), "its daemon lives");
    node.kill_supervisor().await;
    send_signal(push_worker.pid, Signal::SIGKILL);
    node.wait_for_pid_exit(push_worker.pid).await;
    node.spawn_supervisor();
    node.wait_for_restart("worker.push@0", push_worker.generation).await;
    node.wait_for_pid_exit(grandchild).await;
}

/// Generation numbers of a slot always increase, even if the slot was removed or the supervisor was replaced in
/// between.
#[tokio::test]
async fn generation_increases_when_slot_is_recreated() {
    let mut node = NodeBuilder::new("").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    for generation in 1..4 {
        node.wkctl_ok(&["scale", "worker.push=2"]).await;
        assert_eq!(node.instance("worker.push@1").await.generation, generation);
        node.wkctl_ok(&["scale", "worker.push=1"]).await;
        if generation == 2 {
            // A new supervisor that finds no live process starts with an empty state.
            node.wkctl_ok(&["stop"]).await;
        }
        node.kill_and_respawn_supervisor().await;
        node.wait_for_status("an answer", |_| true).await;
        node.wkctl_ok(&["start"]).await;
    }
}

/// The new supervisor finishes an interrupted stop, because quiesced daemons no longer serve clients.
#[tokio::test]
async fn successor_finishes_interrupted_stop() {
    let builder = NodeBuilder::new("").with_fault("plugin-host@0", "drain=1500");
    let mut node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGTERM);
    node.wait_for_daemon_event("plugin-host@0", "term").await;
    node.kill_and_respawn_supervisor().await;
    node.wait_for_status("down", |s| s.overall == "down").await;
    assert!(node.processes().is_empty(), "{:?}", node.processes());
}

/// No client is refused: the port stays open while there is no supervisor, and the next one passes on the same socket.
#[tokio::test]
async fn public_listeners_outlive_the_supervisor() {
    let mut node = TestNode::start().await;
    let before = node.status().await;
    let tcp: std::net::SocketAddr = before.addresses.iter().find_map(|a| a.strip_prefix("tcp ")?.parse().ok()).unwrap();
    let connect = || std::net::TcpStream::connect(tcp).expect("nobody is refused");
    let mut conns = vec![connect()];
    node.kill_supervisor().await;
    conns.push(connect());
    node.spawn_supervisor();
    let status = node
        .wait_for_status("ready again", |s| s.overall == "ready" && s.supervisor_pid != before.supervisor_pid)
        .await;
    conns.push(connect());
    assert_eq!(status.addresses, before.addresses);
    let gateway = node.instance("gateway@0").await;
    send_signal(gateway.pid, Signal::SIGKILL);
    node.wait_for_pid_exit(gateway.pid).await;
    conns.push(connect());
    node.wait_for_restart("gateway@0", gateway.generation).await;
    assert_eq!(node.status().await.addresses, before.addresses);
    conns.push(connect());
}
