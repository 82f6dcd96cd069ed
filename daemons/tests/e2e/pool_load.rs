//! The load of worker pools, as the real kernel reports it.

use std::fs;
use std::path::PathBuf;

use anyhow::Context;
use serde_json::Value;
use tokio::task::JoinSet;
use wk_testkit::client::{Client, Login};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::manager::ManagerSession;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::{skip, wait_until};

/// A control group that gives one process 1 % of a CPU.
struct Quota {
    dir: PathBuf,
    pid: u32,
}

impl Quota {
    fn apply(pid: u32) -> std::io::Result<Self> {
        let (root, file, quota) = if fs::exists("/sys/fs/cgroup/cgroup.controllers")? {
            ("/sys/fs/cgroup", "cpu.max", "1000 100000")
        } else {
            ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "1000")
        };
        let group = Self { dir: format!("{root}/wk-test-{pid}").into(), pid };
        fs::create_dir(&group.dir)?;
        fs::write(group.dir.join(file), quota)?;
        fs::write(group.dir.join("cgroup.procs"), pid.to_string())?;
        Ok(group)
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        // Errors are ignored: the process may have ended, or the group was never created.
        if fs::read_to_string(self.dir.join("cgroup.procs")).is_ok_and(|pids| !pids.is_empty()) {
            fs::write(self.dir.with_file_name("cgroup.procs"), self.pid.to_string()).ok();
        }
        fs::remove_dir(&self.dir).ok();
    }
}

#[tokio::test]
async fn pools_show_their_load_and_a_throttled_one_names_the_command() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "workers: {user: 1}".into() }).await?;
    node.wait_status("measured pools", |status| status.pools.len() == 3).await?;
    let status: Value = serde_json::from_str(&node.wkctl_ok(&["status", "-o", "json"]).await?)?;
    assert_eq!(status["pools"][0]["daemon"], "worker.user");
    assert!(status["pools"][0]["busy_percent"].is_u64(), "{status}");
    let (_, metrics) = node.manager_api().await?.get("/metrics").await?;
    let series = metrics.lines().filter(|line| line.starts_with("wk_supervisor_pool_busy_ratio{"));
    assert_eq!(series.count(), 3);

    let Ok(_quota) = Quota::apply(node.instance("worker.user@0").await?.pid) else {
        skip("a CPU quota needs root, and writable control groups");
        return Ok(());
    };
    let addr = node.tcp_addr().await?;
    let mut clients = JoinSet::new();
    for number in 0..32 {
        let login = Login::new(&format!("user{number}"));
        clients.spawn(async move { while Client::try_connect(addr, &login).await.is_ok() {} });
    }
    wait_until("the advice to scale", async || {
        let output = node.wkctl(&["status", "worker.user"]).await?;
        Ok(String::from_utf8_lossy(&output.stdout).contains("`wkctl scale worker.user=+1`").then_some(()))
    })
    .await?;
    assert_eq!(node.instance("worker.user@0").await?.why, "", "load alone is no problem");
    Ok(())
}

#[tokio::test]
async fn pool_with_a_range_grows_under_load_and_loses_nothing() -> anyhow::Result<()> {
    let extra_yaml = "workers: {user: {min: 1, max: 2}}\nlimits: {shedLoad: false}".into();
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    load.wait_more_acks(200).await?;
    let Ok(quota) = Quota::apply(node.instance("worker.user@0").await?.pid) else {
        skip("a CPU quota needs root, and writable control groups");
        return Ok(());
    };
    let events = wait_until("a second worker", async || {
        let events = node.wkctl_ok(&["events"]).await?;
        Ok(Some(events).filter(|events| events.contains("scale ended with 0: worker.user has 2 workers")))
    })
    .await?;
    drop(quota);
    assert!(events.contains("scale worker.user=2: the pool was "), "{events}");
    load.wait_more_acks(200).await?;
    load.check_undisturbed(Duplicates::Forbidden).await?;

    node.wkctl_ok(&["reexec"]).await?;
    let status = node.wait_state("ready").await?;
    assert_eq!(status.ranges[0].slots, 2);
    assert_eq!(status.overrides, []);
    node.wkctl_ok(&["scale", "worker.user=-1"]).await?;
    let status = node.wkctl_ok(&["status"]).await?;
    assert!(status.contains("override: worker.user=1 by command, the configuration says 1 to 2"), "{status}");
    node.wkctl_ok(&["scale", "worker.user=auto"]).await?;
    let status = node.wkctl_ok(&["status"]).await?;
    assert!(status.contains("automatic: worker.user=1 follows the load, from 1 to 2"), "{status}");
    Ok(())
}

#[tokio::test]
async fn manager_shows_the_load_and_ends_an_override() -> anyhow::Result<()> {
    let extra_yaml = "workers: {push: {min: 1, max: 2}}\nauth: {users: ['root:eight-letters:*']}".into();
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let manager = ManagerSession::sign_in(&node, "root", "eight-letters").await?.context("root")?;
    let wait_for_text = async |text: &str| {
        wait_until(text, async || Ok(manager.get("/web/processes?ask=scale").await?.contains(text).then_some(()))).await
    };
    wait_for_text("% waiting for a CPU\">worker.push").await?;
    wait_for_text("worker.push follows the load, from 1 to 2").await?;
    manager.submit("/web/processes", "do=scale&worker.push.was=1&worker.push=2").await?;
    wait_for_text("name=\"worker.push.auto\"").await?;
    manager.submit("/web/processes", "do=scale&worker.push.was=2&worker.push=2&worker.push.auto=on").await?;
    node.wait_status("no override", |status| status.overrides.is_empty()).await?;
    Ok(())
}
