//! Tests rolling restarts that add temporary slots (`--surge`), with real processes.

use nix::sys::signal::Signal;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1 as pb;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;

use crate::harness::{NodeBuilder, TestNode};

const ROLL_ARGS: [&str; 6] = ["roll", "worker.channel", "--surge", "1", "--min-ready", "100ms"];

/// Generations of the channel pool, by slot.
fn channel_generations(status: &pb::Snapshot) -> Vec<u64> {
    status.instances.iter().filter(|i| i.name.starts_with("worker.channel@")).map(|i| i.generation).collect()
}

/// Starts a node with two slots in the channel pool.
async fn start_with_two_slots() -> TestNode {
    let node = TestNode::start().await;
    node.wkctl_ok(&["scale", "worker.channel=2"]).await;
    node
}

#[tokio::test]
async fn surge_roll_keeps_capacity_and_removes_extra_slot() {
    let node = start_with_two_slots().await;
    let plan = node.wkctl_ok(&[&ROLL_ARGS[..], &["--dry-run"]].concat()).await;
    assert!(plan.contains("add worker.channel@2"), "{plan}");
    assert!(plan.contains("drain worker.channel@2"), "{plan}");
    assert_eq!(channel_generations(&node.status().await), [1, 1], "a dry run changes nothing");
    let text = node.wkctl_ok(&ROLL_ARGS).await;
    let order = [
        "adds worker.channel@2 for the duration",
        "worker.channel@2   verified, takes its buckets",
        "proved (1 of 2)",
        "proved (2 of 2)",
    ];
    let positions: Vec<Option<usize>> = order.iter().map(|part| text.find(part)).collect();
    assert!(positions.iter().all(Option::is_some), "{positions:?}\n{text}");
    assert!(positions.is_sorted(), "{positions:?}\n{text}");
    assert!(text.ends_with("rolled 2\n"), "{text}");
    let status = node.status().await;
    assert_eq!((channel_generations(&status), status.overall.as_str()), (vec![2, 2], "ready"));
    assert_eq!(status.overrides.iter().map(|o| o.slots).collect::<Vec<_>>(), [2], "as before");
    for (name, part) in [("gateway", "gateway cannot run twice"), ("cluster", "cluster cannot run twice")] {
        let output = node.wkctl(&["roll", name, "--surge", "1"]).await;
        assert_eq!(output.status.code(), Some(64));
        assert!(String::from_utf8_lossy(&output.stderr).contains(part), "{output:?}");
    }
}

#[tokio::test]
async fn failed_surge_slot_aborts_roll_before_replacing() {
    let node = start_with_two_slots().await;
    node.set_fault("worker.channel@2", "exit=3 log=bad_version");
    let output = node.wkctl(&ROLL_ARGS).await;
    let err = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(8), "{output:?}");
    assert!(err.contains("worker.channel@2 failed: exit 3"), "{err}");
    assert!(err.contains("the added worker.channel@2 is removed"), "{err}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("| bad version"), "{output:?}");
    let status = node.wait_for_status("as before", |s| channel_generations(s).len() == 2).await;
    assert_eq!(channel_generations(&status), [1, 1]);
    node.set_fault("worker.channel@2", "");
    let resume_command =
        err.split("to continue: wkctl ").nth(1).and_then(|rest| rest.split(';').next()).expect("a command to go on");
    let text = node.wkctl_ok(&resume_command.split(' ').chain(["--min-ready", "100ms"]).collect::<Vec<_>>()).await;
    assert!(text.ends_with("rolled 2\n"), "{text}");
}

#[tokio::test]
async fn surge_slot_is_removed_after_takeover() {
    let mut node = start_with_two_slots().await;
    let channel = wk_rpc::dial(node.runtime_dir().join("control.sock")).await.unwrap();
    let request =
        pb::OpRequest { names: vec!["worker.channel".into()], surge: 1, min_ready_ms: 600_000, ..Default::default() };
    let roll = SupervisorClient::new(channel).roll(request).await.unwrap();
    node.wait_for_instance("worker.channel@2", "added", |i| i.state() == State::Ready).await;
    let before = node.instance("worker.channel@0").await.pid;
    node.kill_and_respawn_supervisor().await;
    drop(roll);
    let status = node.wait_for_status("as before", |s| s.overall == "ready" && channel_generations(s).len() == 2).await;
    assert_eq!((channel_generations(&status), status.overrides[0].slots), (vec![1, 1], 2));
    assert_eq!(node.instance("worker.channel@0").await.pid, before, "nobody else was touched");
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    assert!(node.processes().is_empty());
}

#[tokio::test]
async fn gateway_keeps_running_when_reexec_fails() {
    let node = NodeBuilder::new("").with_fault("gateway@0", "second-best=slow reexec=the_program_has_no_legs").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let before = node.wait_for_instance("gateway@0", "has said what it can", |i| !i.means.is_empty()).await;
    for (command, code) in [("roll", 8), ("restart", 5)] {
        let output = node.wkctl(&[command, "gateway"]).await;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(err.contains("gateway@0 failed: the program has no legs"), "{err}");
    }
    let after = node.instance("gateway@0").await;
    assert_eq!((after.pid, after.state()), (before.pid, State::Ready));
    node.wkctl_ok(&["restart", "gateway", "--fast"]).await;
    assert_ne!(node.instance("gateway@0").await.pid, before.pid, "a new process was asked for");
}
