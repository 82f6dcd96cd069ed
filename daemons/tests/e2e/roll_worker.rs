//! `wkctl roll worker` under load: replaces every worker of every pool. No client is disconnected, and no message is
//! lost, duplicated or out of order. The first worker that fails ends the command. Nothing is stopped for a program
//! that cannot read the data.

use std::collections::BTreeMap;
use std::future::Future;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context as _, ensure};
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{Snapshot, StatusRequest};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::node::{Node, NodeOptions, bin_dir};

/// Programs that the supervisor starts.
pub(crate) const BINARIES: [&str; 5] = ["wk-cluster", "wk-gateway", "wk-api", "wk-worker", "wk-plugin-host"];
pub(crate) const WORKER_POOLS: [&str; 3] = ["worker.user", "worker.channel", "worker.push"];
/// Passes the trial before a roll, and fails as a daemon.
const FAILING_SCRIPT: &str = concat!(
    "#!/bin/sh\ncase $1 in --version) echo wk-worker ",
    env!("CARGO_PKG_VERSION"),
    ";; --check-config) ;; *) exit 3;; esac\n"
);

fn two_workers_per_pool() -> NodeOptions {
    NodeOptions { extra_yaml: "workers:\n  user: 2\n  channel: 2\n  push: 2".into() }
}

/// Returns the generation of each worker.
fn worker_generations(snapshot: &Snapshot) -> BTreeMap<String, u64> {
    snapshot
        .instances
        .iter()
        .filter(|i| i.name.starts_with("worker."))
        .map(|i| (i.name.clone(), i.generation))
        .collect()
}

/// Returns the number of ready slots in the pool with the fewest.
fn min_ready_slots(snapshot: &Snapshot) -> usize {
    let ready_count = |pool: &str| {
        snapshot.instances.iter().filter(|i| i.name.starts_with(pool) && i.state() == State::Ready).count()
    };
    WORKER_POOLS.map(ready_count).into_iter().min().unwrap_or(0)
}

/// Runs `work`, and returns the smallest number of ready slots in a pool during it.
async fn track_min_ready<T>(node: &Node, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<(T, usize)> {
    let channel = wk_rpc::dial(node.runtime_dir().join("control.sock")).await?;
    let mut snapshots = SupervisorClient::new(channel).watch_status(StatusRequest::default()).await?.into_inner();
    let mut lowest = usize::MAX;
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            result = &mut work => return Ok((result?, lowest)),
            snapshot = snapshots.message() =>
                lowest = lowest.min(min_ready_slots(&snapshot?.context("the supervisor ended")?)),
        }
    }
}

#[tokio::test]
async fn roll_replaces_every_worker_without_client_impact() -> anyhow::Result<()> {
    let node = Node::start(&two_workers_per_pool()).await?;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        for (surge, expected_min) in [(&[][..], 1), (&["--surge", "1"][..], 2)] {
            let before = worker_generations(&node.status().await?);
            let args = [&["roll", "worker", "--min-ready", "300ms"][..], surge].concat();
            let (text, lowest) = track_min_ready(&node, node.wkctl_ok(&args)).await?;
            ensure!(text.contains("rolled 6"), "{text}");
            // The watcher may miss some states, so the real number can be lower.
            ensure!(lowest >= expected_min, "{lowest} slots were left during {args:?}\n{text}");
            let expected: BTreeMap<String, u64> =
                before.into_iter().map(|(name, generation)| (name, generation + 1)).collect();
            node.wait_status(&format!("rolled once: {expected:?}"), |s| worker_generations(s) == expected).await?;
            load.wait_more_acks(200).await.with_context(|| format!("after {args:?}"))?;
        }
        load.check_undisturbed(Duplicates::Forbidden).await
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

/// Replaces a program, like a package manager does.
fn install_program(dir: &Path, name: &str, write: impl FnOnce(&Path) -> std::io::Result<()>) -> anyhow::Result<()> {
    let temp_path = dir.join("new");
    let path = dir.join(name);
    write(&temp_path)?;
    Ok(std::fs::rename(temp_path, path)?)
}

/// Starts a node with its programs in a separate folder.
async fn start_with_own_bin_dir(options: &NodeOptions) -> anyhow::Result<(Node, tempfile::TempDir)> {
    let dir = tempfile::tempdir()?;
    let real_bin_dir = bin_dir()?;
    for name in BINARIES {
        symlink(real_bin_dir.join(name), dir.path().join(name))?;
    }
    Ok((Node::start_with_env(options, &[("WK_BIN_DIR", &dir.path().to_string_lossy())]).await?, dir))
}

/// A downgrade to release 0.1 is refused, because that release cannot read data of a newer feature level.
#[tokio::test]
async fn incompatible_downgrade_is_refused_before_any_stop() -> anyhow::Result<()> {
    let (node, dir) = start_with_own_bin_dir(&NodeOptions::default()).await?;
    let before = node.status().await?;
    install_program(dir.path(), "wk-cluster", |temp_path| {
        std::fs::write(temp_path, "#!/bin/sh\n[ \"$1\" = --version ] && echo wk-cluster 0.1.0 || exit 64\n")?;
        std::fs::set_permissions(temp_path, std::fs::Permissions::from_mode(0o755))
    })?;
    for args in [&["roll"][..], &["roll", "--dry-run"], &["roll", "cluster"], &["restart", "cluster"], &["reexec"]] {
        let output = node.wkctl(args).await?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(64) && stderr.contains("it knows features up to 3, and the data use"),
            "{args:?}: {output:?}"
        );
    }
    let instance_pids = |s: &Snapshot| s.instances.iter().map(|i| (i.name.clone(), i.pid)).collect::<Vec<_>>();
    ensure!(instance_pids(&before) == instance_pids(&node.status().await?), "{}", node.log_tail());
    // Other daemons can still be rolled. So can the cluster daemon, after the old program is back.
    node.wkctl_ok(&["roll", "api", "--min-ready", "10ms"]).await?;
    let real_path = bin_dir()?.join("wk-cluster");
    install_program(dir.path(), "wk-cluster", |temp_path| std::fs::copy(real_path, temp_path).map(drop))?;
    node.wkctl_ok(&["roll", "cluster", "--min-ready", "10ms"]).await.map(drop)
}

#[tokio::test]
async fn roll_aborts_at_first_failed_worker_and_can_resume() -> anyhow::Result<()> {
    let (node, dir) = start_with_own_bin_dir(&two_workers_per_pool()).await?;
    let real_bin_dir = bin_dir()?;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        let before = worker_generations(&node.status().await?);
        install_program(dir.path(), "wk-worker", |temp_path| {
            std::fs::write(temp_path, FAILING_SCRIPT)?;
            std::fs::set_permissions(temp_path, std::fs::Permissions::from_mode(0o755))
        })?;
        // With an additional slot, the bad version is found before any worker is replaced.
        let output = node.wkctl(&["roll", "worker", "--surge", "1", "--min-ready", "300ms"]).await?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.code() == Some(8) && stderr.contains("worker.user@2 failed: exit 3"), "{output:?}");
        node.wait_status("without the added one", |s| worker_generations(s) == before).await?;
        load.wait_more_acks(200).await?;
        // Without an additional slot, only the first worker is replaced, and it gets its previous program back.
        let output = node.wkctl(&["roll", "worker", "--min-ready", "300ms"]).await?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.code() == Some(8) && stderr.contains("worker.user@0 failed: exit 3"), "{output:?}");
        ensure!(stderr.contains("ready with the previous program: worker.user@0 worker.user@1"), "{output:?}");
        load.wait_more_acks(200).await?;
        install_program(dir.path(), "wk-worker", |temp_path| symlink(real_bin_dir.join("wk-worker"), temp_path))?;
        let other_generations = |s: &Snapshot| {
            worker_generations(s).into_iter().filter(|(name, _)| name != "worker.user@0").collect::<BTreeMap<_, _>>()
        };
        let expected: BTreeMap<String, u64> =
            before.iter().filter(|(name, _)| *name != "worker.user@0").map(|(n, g)| (n.clone(), *g)).collect();
        ensure!(
            other_generations(&node.status().await?) == expected,
            "the others stayed: {:?}",
            worker_generations(&node.status().await?)
        );
        // The error message contains the command that repeats the roll.
        let command = stderr.split("to try again: wkctl ").nth(1).context("no command to go on")?;
        let args: Vec<&str> = command.split_whitespace().chain(["--min-ready", "300ms"]).collect();
        let text = node.wkctl_ok(&args).await?;
        ensure!(text.contains("rolled 6"), "{text}");
        load.wait_more_acks(200).await?;
        load.check_undisturbed(Duplicates::Forbidden).await
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}
