//! `wkctl roll worker` under load: replaces every worker of every pool. No client is disconnected, and no message is lost, duplicated or out of
//! order. The first worker that fails ends the command. Nothing is stopped for a program that cannot read the data.

use std::collections::BTreeMap;
use std::future::Future;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context as _, ensure};
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{Snapshot, StatusRequest};
use wk_testkit::node::{Node, Options, bin_dir};

use crate::talk::{Load, POOLS, judge};

const BINARIES: [&str; 5] = ["wk-cluster", "wk-gateway", "wk-api", "wk-worker", "wk-plugin-host"];
const BAD: &str = "#!/bin/sh\nexit 3\n";

fn two_each() -> Options {
    Options { extra: "workers:\n  user: 2\n  channel: 2\n  push: 2".into() }
}

/// Returns the generation of each worker.
fn workers(snapshot: &Snapshot) -> BTreeMap<String, u64> {
    snapshot.instances.iter().filter(|i| i.name.starts_with("worker.")).map(|i| (i.name.clone(), i.generation)).collect()
}

/// Returns the number of ready slots in the pool with the fewest.
fn fewest(snapshot: &Snapshot) -> usize {
    let ready = |pool: &str| snapshot.instances.iter().filter(|i| i.name.starts_with(pool) && i.state() == State::Ready).count();
    POOLS.map(ready).into_iter().min().unwrap_or(0)
}

/// Runs `work`, and returns the smallest number of ready slots in a pool during it.
async fn watched<T>(node: &Node, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<(T, usize)> {
    let channel = wk_rpc::dial(node.runtime().join("control.sock")).await?;
    let mut snapshots = SupervisorClient::new(channel).watch_status(StatusRequest::default()).await?.into_inner();
    let (mut lowest, mut work) = (usize::MAX, std::pin::pin!(work));
    loop {
        tokio::select! {
            done = &mut work => return Ok((done?, lowest)),
            snapshot = snapshots.message() => lowest = lowest.min(fewest(&snapshot?.context("the supervisor ended")?)),
        }
    }
}

#[tokio::test]
async fn every_worker_is_replaced_and_no_client_notices() -> anyhow::Result<()> {
    let node = Node::start(&two_each()).await?;
    let mut load = Load::start(&node).await?;
    let run = async {
        load.flow(200).await?;
        for (surge, left) in [(&[][..], 1), (&["--surge", "1"][..], 2)] {
            let before = workers(&node.status().await?);
            let args = [&["roll", "worker", "--min-ready", "300ms"][..], surge].concat();
            let (text, lowest) = watched(&node, node.must_wkctl(&args)).await?;
            ensure!(text.contains("rolled 6"), "{text}");
            // The watcher may miss some states, so the real number can be lower.
            ensure!(lowest >= left, "{lowest} slots were left during {args:?}\n{text}");
            let expected: BTreeMap<String, u64> = before.into_iter().map(|(name, generation)| (name, generation + 1)).collect();
            node.wait_status(&format!("rolled once: {expected:?}"), |s| workers(s) == expected).await?;
            load.flow(200).await.with_context(|| format!("after {args:?}"))?;
        }
        judge(&load.finish().await?, true)
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}

/// Replaces a program, like a package manager does.
fn install(dir: &Path, name: &str, put: impl FnOnce(&Path) -> std::io::Result<()>) -> anyhow::Result<()> {
    let (new, path) = (dir.join("new"), dir.join(name));
    put(&new)?;
    Ok(std::fs::rename(new, path)?)
}

/// Starts a node with its programs in a separate folder.
async fn own_programs(options: &Options) -> anyhow::Result<(Node, tempfile::TempDir)> {
    let (dir, real) = (tempfile::tempdir()?, bin_dir()?);
    for name in BINARIES {
        symlink(real.join(name), dir.path().join(name))?;
    }
    Ok((Node::start_with_env(options, &[("WK_BIN_DIR", &dir.path().to_string_lossy())]).await?, dir))
}

/// A downgrade to release 0.1 is refused, because that release cannot read data of a newer feature level.
#[tokio::test]
async fn nothing_is_ended_for_a_program_that_cannot_read_the_data() -> anyhow::Result<()> {
    let (node, dir) = own_programs(&Options::default()).await?;
    let before = node.status().await?;
    install(dir.path(), "wk-cluster", |new| {
        std::fs::write(new, "#!/bin/sh\n[ \"$1\" = --version ] && echo wk-cluster 0.1.0 || exit 64\n")?;
        std::fs::set_permissions(new, std::fs::Permissions::from_mode(0o755))
    })?;
    for args in [&["roll"][..], &["roll", "--dry-run"], &["roll", "cluster"], &["restart", "cluster"], &["reexec"]] {
        let output = node.wkctl(args).await?;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.code() == Some(64) && err.contains("it knows features up to 3, and the data use"), "{args:?}: {output:?}");
    }
    let alike = |s: &Snapshot| s.instances.iter().map(|i| (i.name.clone(), i.pid)).collect::<Vec<_>>();
    ensure!(alike(&before) == alike(&node.status().await?), "{}", node.story());
    // Other daemons can still be rolled. So can the cluster daemon, after the old program is back.
    node.must_wkctl(&["roll", "api", "--min-ready", "10ms"]).await?;
    let real = bin_dir()?.join("wk-cluster");
    install(dir.path(), "wk-cluster", |new| std::fs::copy(real, new).map(drop))?;
    node.must_wkctl(&["roll", "cluster", "--min-ready", "10ms"]).await.map(drop)
}

#[tokio::test]
async fn the_first_bad_worker_ends_the_roll_and_messages_go_on() -> anyhow::Result<()> {
    let (node, dir) = own_programs(&two_each()).await?;
    let programs = bin_dir()?;
    let mut load = Load::start(&node).await?;
    let run = async {
        load.flow(200).await?;
        let before = workers(&node.status().await?);
        install(dir.path(), "wk-worker", |new| {
            std::fs::write(new, BAD)?;
            std::fs::set_permissions(new, std::fs::Permissions::from_mode(0o755))
        })?;
        // With an additional slot, the bad version is found before any worker is replaced.
        let output = node.wkctl(&["roll", "worker", "--surge", "1", "--min-ready", "300ms"]).await?;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.code() == Some(8) && err.contains("worker.user@2 failed: exit 3"), "{output:?}");
        node.wait_status("without the added one", |s| workers(s) == before).await?;
        load.flow(200).await?;
        // Without an additional slot, only the first worker is down.
        let output = node.wkctl(&["roll", "worker", "--min-ready", "300ms"]).await?;
        let err = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.code() == Some(8) && err.contains("worker.user@0 failed: exit 3"), "{output:?}");
        install(dir.path(), "wk-worker", |new| symlink(programs.join("wk-worker"), new))?;
        let others = |s: &Snapshot| workers(s).into_iter().filter(|(name, _)| name != "worker.user@0").collect::<BTreeMap<_, _>>();
        let kept: BTreeMap<String, u64> =
            before.iter().filter(|(name, _)| *name != "worker.user@0").map(|(n, g)| (n.clone(), *g)).collect();
        ensure!(others(&node.status().await?) == kept, "the others stayed: {:?}", workers(&node.status().await?));
        // The error message contains the command that resumes the roll.
        let command = err.split("to go on: wkctl ").nth(1).context("no command to go on")?;
        let args: Vec<&str> = command.split_whitespace().chain(["--min-ready", "300ms"]).collect();
        let text = node.must_wkctl(&args).await?;
        ensure!(text.contains("rolled 6"), "{text}");
        load.flow(200).await?;
        judge(&load.finish().await?, true)
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}
