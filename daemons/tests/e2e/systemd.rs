//! Runs the units of `systemd/wukongim.target` without systemd: the test passes sockets, waits for READY and restarts
//! daemons that have died.

use nix::sys::signal::Signal;
use wk_rpc::RowState;
use wk_testkit::client::{Client, Login};
use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::systemd::SystemdNode;
use wk_types::{Daemon, InstanceName, Pool};

use crate::scale::bucket_owners;

const PAIRS: usize = 8;

/// File that tells the next process of an instance that the previous one was killed from outside.
fn kill_marker(node: &SystemdNode, name: InstanceName) -> std::path::PathBuf {
    node.runtime_dir().join("ends").join(name.to_string())
}

fn instance_name(text: &str) -> InstanceName {
    text.parse().expect("a name of an instance")
}

/// Two users chat. After a stop in the order of the units, no process is left.
#[tokio::test]
async fn users_chat_and_stop_leaves_no_process_or_socket() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    node.wait_ready_in_table(instance_name("plugin-host@0")).await?;
    let epoch = node.wait_node_table("that clients are admitted", |t| t.accepts_clients.then_some(t.epoch)).await?;
    assert_eq!(epoch, 1);
    let mut ann = Client::connect(node.tcp_addr()?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp_addr()?, &Login::new("ben")).await?;
    let seq = ann.send("ben", 1, "n1", b"hello").await?;
    assert!(ann.wait_ack(seq).await?.reason.is_success(), "{}", node.log_tail());
    assert_eq!(ben.next_message().await?.payload, b"hello");
    assert_eq!(node.api()?.history("ben", "ann", 1).await?.len(), 1);
    drop((ann, ben));
    for daemon in Daemon::ALL.into_iter().rev() {
        let name = InstanceName { daemon, slot: 0 };
        let code = node.signal_and_wait(name, Signal::SIGTERM).await?;
        assert_eq!(code, Some(0), "{name}\n{}", node.log_tail());
    }
    assert!(node.running_pids()?.is_empty());
    let leftover_files: Vec<_> =
        ["h", "s"].iter().flat_map(|d| std::fs::read_dir(node.runtime_dir().join(d)).into_iter().flatten()).collect();
    assert!(leftover_files.is_empty(), "{leftover_files:?}");
    assert!(!node.runtime_dir().join("node.sock").exists(), "{leftover_files:?}");
    assert!(!node.runtime_dir().join("node.table").exists(), "{leftover_files:?}");
    Ok(())
}

/// Each daemon is killed under load and restarted like systemd does. Clients stay connected, and no acknowledged
/// message is lost.
#[tokio::test]
async fn acked_messages_survive_kill_of_each_daemon() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::pairs(PAIRS), node.api()?, node.tcp_addr()?).await?;
    for name in ["worker.channel@0", "worker.user@0", "worker.push@0", "cluster@0", "plugin-host@0"] {
        load.wait_more_acks(50).await.map_err(|e| e.context(format!("before {name}\n{}", node.log_tail())))?;
        let before = node.wait_ready_in_table(instance_name(name)).await?;
        node.kill_and_restart(instance_name(name)).await?;
        let after = node
            .wait_instance(instance_name(name), "back", |row| {
                row.state == RowState::Ready && row.incarnation != before.incarnation
            })
            .await?;
        assert!(after.generation > before.generation, "{name}: {before:?} {after:?}");
    }
    load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    let recording = load.finish().await;
    recording.check_history(&node.api()?).await.map_err(|e| e.context(node.log_tail()))
}

/// An additional worker process takes over some buckets when it joins, and returns them when it leaves. Both happen
/// under load.
#[tokio::test]
async fn extra_worker_takes_and_returns_buckets() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::pairs(PAIRS), node.api()?, node.tcp_addr()?).await?;
    load.wait_more_acks(50).await?;
    let extra_worker = instance_name("worker.push@1");
    let pool = Daemon::Worker(Pool::Push);
    let first_epoch = node.wait_node_table("its epoch", |t| Some(t.epoch).filter(|e| *e > 0)).await?;
    node.spawn(extra_worker)?;
    node.wait_ready(extra_worker).await?;
    let shared_epoch =
        node.wait_node_table("that two share", |t| (bucket_owners(t, pool)[0] == [0, 1]).then_some(t.epoch)).await?;
    assert!(shared_epoch > first_epoch);
    load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    assert_eq!(node.signal_and_wait(extra_worker, Signal::SIGTERM).await?, Some(0), "{}", node.log_tail());
    node.wait_node_table("that one is left", |t| {
        (bucket_owners(t, pool)[0] == [0] && t.epoch > shared_epoch).then_some(())
    })
    .await?;
    load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    let recording = load.finish().await;
    recording.check_history(&node.api()?).await.map_err(|e| e.context(node.log_tail()))
}

/// The command that `wk-quiesce.service` runs before a stop: all sent messages are answered, then connections close,
/// and nothing is lost.
#[tokio::test]
async fn quiesce_acks_pending_sends_and_closes_connections() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::pairs(PAIRS), node.api()?, node.tcp_addr()?).await?;
    load.wait_more_acks(200).await?;
    let mut command = tokio::process::Command::new(wk_testkit::node::bin_dir()?.join("wkctl"));
    let output = command.arg("--runtime").arg(node.runtime_dir()).arg("quiesce").output().await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.starts_with("quiesced: lost 0 "), "{text}{output:?}\n{}", node.log_tail());
    let recording = load.wait_closed().await?;
    for daemon in Daemon::ALL.into_iter().rev() {
        node.signal_and_wait(InstanceName { daemon, slot: 0 }, Signal::SIGTERM).await?;
    }
    for daemon in Daemon::ALL {
        node.spawn(InstanceName { daemon, slot: 0 })?;
        node.wait_ready(InstanceName { daemon, slot: 0 }).await?;
    }
    recording.check_history(&node.api()?).await.map_err(|e| e.context(node.log_tail()))
}

/// A worker that hangs (SIGSTOP) is detected by its peers, killed by the process that hosts the node table, and
/// restarted by systemd.
#[tokio::test]
async fn hung_worker_is_detected_and_killed() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::pairs(PAIRS), node.api()?, node.tcp_addr()?).await?;
    load.wait_more_acks(50).await?;
    let name = instance_name("worker.channel@0");
    node.freeze(name)?;
    node.wait_exit(name).await.map_err(|e| e.context(node.log_tail()))?;
    assert!(!kill_marker(&node, name).exists(), "a hang does not count as a kill from outside");
    node.spawn(name)?;
    node.wait_ready(name).await?;
    load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    let recording = load.finish().await;
    recording.check_history(&node.api()?).await.map_err(|e| e.context(node.log_tail()))
}

/// `ExecStopPost=` of a worker writes a file for its next process, which removes it.
#[tokio::test]
async fn external_kill_is_reported_to_next_incarnation_only() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let name = instance_name("worker.user@0");
    for (signal, code, has_marker) in
        [(Signal::SIGKILL, None, true), (Signal::SIGTERM, Some(0), false), (Signal::SIGABRT, None, false)]
    {
        assert_eq!(node.signal_and_wait(name, signal).await?, code, "{}", node.log_tail());
        assert_eq!(kill_marker(&node, name).exists(), has_marker, "{signal}");
        node.spawn(name)?;
        node.wait_ready(name).await?;
        assert!(!kill_marker(&node, name).exists(), "{signal}");
    }
    Ok(())
}
