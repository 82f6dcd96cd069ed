//! Runs the units of `systemd/wukongim.target` without systemd: the test passes sockets, waits for READY and restarts daemons that have died.

use nix::sys::signal::Signal;
use wk_rpc::RowState;
use wk_testkit::client::{Client, Login};
use wk_testkit::native::Native;
use wk_types::{Daemon, InstanceName, Pool};

use crate::load::{Load, check};
use crate::scale::owners;

const PAIRS: usize = 8;

/// File that tells the next process of an instance that the previous one was killed from outside.
fn note_of(node: &Native, name: InstanceName) -> std::path::PathBuf {
    node.runtime().join("ends").join(name.to_string())
}

fn named(text: &str) -> InstanceName {
    text.parse().expect("a name of an instance")
}

/// Two people chat. After a stop in the order of the units, no process is left.
#[tokio::test]
async fn two_people_chat_and_a_stop_leaves_nothing() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    node.row_ready(named("plugin-host@0")).await?;
    let epoch = node.wait_table("that clients are admitted", |t| t.admitted.then_some(t.epoch)).await?;
    assert_eq!(epoch, 1);
    let mut ann = Client::connect(node.tcp()?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp()?, &Login::new("ben")).await?;
    let seq = ann.send("ben", 1, "n1", b"hello").await?;
    assert!(ann.ack(seq).await?.reason.is_success(), "{}", node.story());
    assert_eq!(ben.message().await?.payload, b"hello");
    assert_eq!(node.api()?.history("ben", "ann", 1).await?.len(), 1);
    drop((ann, ben));
    for daemon in Daemon::ALL.into_iter().rev() {
        let name = InstanceName { daemon, slot: 0 };
        let code = node.end(name, Signal::SIGTERM).await?;
        assert_eq!(code, Some(0), "{name}\n{}", node.story());
    }
    assert!(node.leftovers()?.is_empty());
    let left: Vec<_> = ["h", "s"].iter().flat_map(|d| std::fs::read_dir(node.runtime().join(d)).into_iter().flatten()).collect();
    assert!(left.is_empty() && !node.runtime().join("node.sock").exists() && !node.runtime().join("node.table").exists(), "{left:?}");
    Ok(())
}

/// Each daemon is killed under load and restarted like systemd does. Clients stay connected, and no acknowledged message is lost.
#[tokio::test]
async fn acknowledged_messages_survive_the_death_of_each_daemon() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let load = Load::start(node.tcp()?, PAIRS);
    for name in ["worker.channel@0", "worker.user@0", "worker.push@0", "cluster@0", "plugin-host@0"] {
        load.reach(load.count() + 50).await.map_err(|e| e.context(format!("before {name}\n{}", node.story())))?;
        let before = node.row_ready(named(name)).await?;
        node.kill_and_restart(named(name)).await?;
        let after = node.row(named(name), "back", |row| row.state == RowState::Ready && row.incarnation != before.incarnation).await?;
        assert!(after.generation > before.generation, "{name}: {before:?} {after:?}");
    }
    load.reach(load.count() + 100).await.map_err(|e| e.context(node.story()))?;
    let acked = load.finish().await?;
    check(&node.api()?, PAIRS, &acked).await.map_err(|e| e.context(node.story()))
}

/// An additional worker process takes over some buckets when it joins, and returns them when it leaves. Both happen under load.
#[tokio::test]
async fn a_further_worker_takes_a_share_and_gives_it_back() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let load = Load::start(node.tcp()?, PAIRS);
    load.reach(50).await?;
    let (further, pool) = (named("worker.push@1"), Daemon::Worker(Pool::Push));
    let first = node.wait_table("its epoch", |t| Some(t.epoch).filter(|e| *e > 0)).await?;
    node.spawn(further)?;
    node.ready(further).await?;
    let table = node.wait_table("that two share", |t| (owners(t, pool)[0] == [0, 1]).then_some(t.epoch)).await?;
    assert!(table > first);
    load.reach(load.count() + 100).await.map_err(|e| e.context(node.story()))?;
    assert_eq!(node.end(further, Signal::SIGTERM).await?, Some(0), "{}", node.story());
    node.wait_table("that one is left", |t| (owners(t, pool)[0] == [0] && t.epoch > table).then_some(())).await?;
    load.reach(load.count() + 100).await.map_err(|e| e.context(node.story()))?;
    let acked = load.finish().await?;
    check(&node.api()?, PAIRS, &acked).await.map_err(|e| e.context(node.story()))
}

/// The command that `wk-quiesce.service` runs before a stop: all sent messages are answered, then connections close, and nothing is lost.
#[tokio::test]
async fn a_quiesce_answers_what_was_sent_and_closes_the_connections() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let load = Load::start(node.tcp()?, PAIRS);
    load.reach(200).await?;
    let mut command = tokio::process::Command::new(wk_testkit::node::bin_dir()?.join("wkctl"));
    let output = command.arg("--runtime").arg(node.runtime()).arg("quiesce").output().await?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.starts_with("quiesced: lost 0 "), "{text}{output:?}\n{}", node.story());
    let acked = load.closed().await?;
    for daemon in Daemon::ALL.into_iter().rev() {
        node.end(InstanceName { daemon, slot: 0 }, Signal::SIGTERM).await?;
    }
    for daemon in Daemon::ALL {
        node.spawn(InstanceName { daemon, slot: 0 })?;
        node.ready(InstanceName { daemon, slot: 0 }).await?;
    }
    check(&node.api()?, PAIRS, &acked).await.map_err(|e| e.context(node.story()))
}

/// A worker that hangs (SIGSTOP) is detected by its neighbours, killed by the process that hosts the node table, and restarted by systemd.
#[tokio::test]
async fn a_hung_worker_is_found_and_killed() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let load = Load::start(node.tcp()?, PAIRS);
    load.reach(50).await?;
    let name = named("worker.channel@0");
    node.stop(name)?;
    node.ended(name).await.map_err(|e| e.context(node.story()))?;
    assert!(!note_of(&node, name).exists(), "a hang does not count as a kill from outside");
    node.spawn(name)?;
    node.ready(name).await?;
    load.reach(load.count() + 100).await.map_err(|e| e.context(node.story()))?;
    let acked = load.finish().await?;
    check(&node.api()?, PAIRS, &acked).await.map_err(|e| e.context(node.story()))
}

/// `ExecStopPost=` of a worker writes a file for its next process, which removes it.
#[tokio::test]
async fn a_kill_from_outside_is_told_to_the_next_life_and_only_to_it() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let name = named("worker.user@0");
    for (signal, code, told) in [(Signal::SIGKILL, None, true), (Signal::SIGTERM, Some(0), false), (Signal::SIGABRT, None, false)] {
        assert_eq!(node.end(name, signal).await?, code, "{}", node.story());
        assert_eq!(note_of(&node, name).exists(), told, "{signal}");
        node.spawn(name)?;
        node.ready(name).await?;
        assert!(!note_of(&node, name).exists(), "{signal}");
    }
    Ok(())
}
