//! A restore cannot split a cluster unnoticed (`docs/operate/backup.md` §2).

use std::path::PathBuf;

use tokio::net::TcpListener;
use tokio::time::timeout;
use wk_testkit::manager::ManagerSession;
use wk_testkit::systemd::SystemdNode;
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::{Daemon, InstanceName};

use super::*;
use crate::alerts::{ALERT_EVENT, receiver_config};

const TITLE: &str = "The nodes belong to different clusters";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const STEPS: &str = "stop all other nodes";

#[derive(Debug, PartialEq)]
enum Start {
    Serves,
    WaitsForOtherCluster,
}

async fn start_outcome(node: &Node) -> anyhow::Result<Start> {
    let polling = POLL.until("the outcome of the start", async || {
        let Ok(status) = node.status().await else { return Ok(None) };
        if status.admitted {
            return Ok(Some(Start::Serves));
        }
        let waits = status.instances.iter().any(|instance| instance.why.contains("another cluster has answered"));
        Ok(waits.then_some(Start::WaitsForOtherCluster))
    });
    polling.await.with_context(|| node.log_tail())
}

/// Starts node 1001 alone, and makes a backup with one message.
async fn start_original(port: u16) -> anyhow::Result<(Node, PathBuf)> {
    let node = Node::start(&node_options(1001, port, &format!("  {TOKEN_CONFIG}\n"))).await?;
    node.api().await?.create_group("g", &["ann", "bob"]).await?;
    send(&node, "b25l").await?;
    let backup = node.dir().join("node.tar");
    node.wkctl_ok(&["backup", path_str(&backup)?]).await?;
    Ok((node, backup))
}

/// Restores a backup into the folder of a new node.
async fn restored_dir(original: &Node, backup: &Path) -> anyhow::Result<tempfile::TempDir> {
    let dir = Node::create_dir()?;
    original.wkctl_ok(&["restore", path_str(backup)?, "--data", path_str(&dir.path().join("data"))?]).await?;
    Ok(dir)
}

async fn stop_and_empty(node: &mut Node) -> anyhow::Result<()> {
    ensure!(node.stop().await? == Some(0), "{}", node.log_tail());
    Ok(std::fs::remove_dir_all(node.dir().join("data"))?)
}

async fn reports_split(node: &Node) -> anyhow::Result<bool> {
    let status: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
    Ok(status["troubles"][0]["kind"] == "split")
}

async fn wait_joined(node: &Node) -> anyhow::Result<()> {
    node.wait_state("ready").await?;
    let manager = node.manager_api().await?;
    POLL.until_true("a node in sync", async || Ok(manager.get("/readyz?copy=whole").await?.0 == 200)).await?;
    POLL.until_true("the end of the split", async || Ok(!reports_split(node).await?)).await
}

#[tokio::test]
async fn backup_restored_on_all_nodes_never_makes_two_servers() -> anyhow::Result<()> {
    let ports: Vec<u16> = free_ports().take(3).collect();
    let (mut original, backup) = start_original(ports[0]).await?;
    original.stop().await?;
    let entries: Vec<String> = (1001..).zip(&ports).map(|(id, port)| format!("{id}@127.0.0.1:{port}")).collect();
    let config = format!("  {TOKEN_CONFIG}\n  initNodes: [{}]\n", entries.join(", "));
    let mut nodes = Vec::new();
    for (id, port) in (1001..).zip(ports) {
        nodes.push(Node::spawn_in(
            restored_dir(&original, &backup).await?,
            None,
            &node_options(id, port, &config),
            &[],
        )?);
    }
    let mut serving = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        serving.extend((start_outcome(node).await? == Start::Serves).then_some(index));
    }
    ensure!(serving.len() <= 1, "the nodes {serving:?} all serve");

    // The node that keeps its data needs no restart, and need not be the first of the list.
    let kept = nodes.remove(serving.pop().unwrap_or(1));
    for node in &mut nodes {
        stop_and_empty(node).await?;
    }
    nodes.iter_mut().try_for_each(Node::respawn)?;
    for node in nodes.iter().chain([&kept]) {
        wait_joined(node).await?;
    }
    wait_spread(&kept, &[1001, 1002, 1003], SHARD_COUNT).await?;

    // One node is restored while the other two run.
    stop_and_empty(&mut nodes[0]).await?;
    let file = nodes[0].dir().join("wukongim.yaml");
    let output = nodes[0].wkctl_ok(&["restore", path_str(&backup)?, "--config", path_str(&file)?]).await?;
    ensure!(output.contains(STEPS), "{output}");
    nodes[0].respawn()?;
    ensure!(start_outcome(&nodes[0]).await? == Start::WaitsForOtherCluster);
    ensure!(!nodes[0].wkctl(&["status"]).await?.status.success());
    send_during_failover(&nodes[1], "dHdv").await?;
    for node in [&kept, &nodes[1]] {
        POLL.until_true("the split", async || reports_split(node).await).await?;
        ensure!(node.api().await?.history("ann", "g", 2).await?.len() == 2);
    }
    Ok(())
}

/// Waits until every view of a node shows the split.
async fn wait_split_shown(node: &Node, address: &str) -> anyhow::Result<()> {
    for (command, text) in
        [("status", format!("critical: {TITLE}")), ("nodes", format!("another cluster at {address}"))]
    {
        POLL.until_true(&text, async || Ok(node.wkctl_ok(&[command]).await?.contains(&text))).await?;
    }
    let manager = ManagerSession::sign_in(node, "root", "eight-letters").await?.context("root")?;
    for path in ["/web/", "/web/cluster"] {
        for (language, text) in [("en", TITLE), ("zh-CN", "发现了另一个集群")] {
            POLL.until_true(text, async || Ok(manager.get_in(language, path).await?.contains(text))).await?;
        }
    }
    POLL.until_true("the metric", async || {
        let (_, page) = node.manager_api().await?.get("/metrics").await?;
        Ok(page.lines().any(|line| line.contains("kind=\"split\"") && line.ends_with(" 1")))
    })
    .await
}

async fn wait_alert(sink: &WebhookSink, transition: &str) -> anyhow::Result<()> {
    let has_split = |event: &Value| event[transition].as_array().into_iter().flatten().any(|row| row["key"] == "split");
    sink.wait_events(ALERT_EVENT, |events| events.iter().any(has_split)).await.map(drop)
}

/// With `auto`, the old and the restored node both have the id 1001.
#[tokio::test]
async fn old_machine_stops_a_restored_node_only_until_that_has_served() -> anyhow::Result<()> {
    let ports: Vec<u16> = free_ports().take(2).collect();
    let [old_address, new_address] = [0, 1].map(|index| format!("127.0.0.1:{}", ports[index]));
    let (mut old, backup) = start_original(ports[0]).await?;
    let sink = WebhookSink::start().await?;
    let auto = format!("nodeId: auto\n  initNodes: [{old_address}, {new_address}]");
    let options = |port, more: &str| {
        let yaml = format!("  {TOKEN_CONFIG}\nauth: {{users: ['root:eight-letters:*']}}\n{more}");
        NodeOptions { extra_yaml: node_options(1001, port, &yaml).extra_yaml.replace("nodeId: 1001", &auto) }
    };
    let dir = restored_dir(&old, &backup).await?;
    let mut restored = Node::spawn_in(dir, None, &options(ports[1], &receiver_config(&sink)), &[])?;
    ensure!(start_outcome(&restored).await? == Start::WaitsForOtherCluster);
    restored.kill_all().await?;
    restored.respawn()?;
    ensure!(start_outcome(&restored).await? == Start::WaitsForOtherCluster, "after a restart");
    for port in [restored.api().await?, restored.manager_api().await?] {
        ensure!(timeout(PROBE_TIMEOUT, port.get("/readyz")).await??.0 == 503, "{}", port.base_url());
        ensure!(timeout(PROBE_TIMEOUT, port.get("/healthz")).await??.0 == 200, "{}", port.base_url());
    }
    let (_, metrics) = timeout(PROBE_TIMEOUT, restored.manager_api().await?.get("/metrics")).await??;
    ensure!(metrics.contains("wk_supervisor_up 1"), "{metrics}");
    let names_cause = |event: &Value| event["began"].to_string().contains("another cluster has answered");
    sink.wait_events(ALERT_EVENT, |events| events.iter().any(names_cause)).await?;
    ensure!(!reports_split(&old).await?, "the old node does not list the restored one");

    // The old machine hangs. Three unanswered probes take longer than a start waits for a silent node.
    old.stop().await?;
    let hanging = TcpListener::bind(&old_address).await?;
    let mut probes = Vec::new();
    while probes.len() < 4 {
        probes.push(timeout(CLUSTER_TIMEOUT, hanging.accept()).await??);
    }
    ensure!(start_outcome(&restored).await? == Start::WaitsForOtherCluster, "silence ends no wait");
    restored.stop().await?;
    restored.restart().await?;
    drop((hanging, probes));

    old.restart().await?;
    wait_split_shown(&restored, &old_address).await?;
    wait_alert(&sink, "began").await?;
    restored.kill_all().await?;
    restored.restart().await?;
    POLL.until_true("the split", async || reports_split(&restored).await).await?;
    ensure!(restored.manager_api().await?.get("/readyz").await?.0 == 200);
    send(&restored, "dHdv").await?;

    old.stop().await?;
    let emptied = Node::spawn(&options(ports[0], &receiver_config(&sink)))?;
    wait_joined(&emptied).await?;
    ensure!(emptied.api().await?.history("ann", "g", 2).await?.len() == 2);
    wait_alert(&sink, "ended").await
}

#[tokio::test]
async fn restored_node_under_systemd_alerts_while_it_waits() -> anyhow::Result<()> {
    let ports: Vec<u16> = free_ports().take(3).collect();
    let (original, backup) = start_original(ports[0]).await?;
    let mut other = Node::start(&node_options(1002, ports[1], &format!("  {TOKEN_CONFIG}\n"))).await?;
    let sink = WebhookSink::start().await?;
    let cluster = format!("  {TOKEN_CONFIG}\n  slotGroupCount: {SHARD_COUNT}\n  seed: 1002@127.0.0.1:{}", ports[1]);
    let mut restored = SystemdNode::prepare(&format!("{cluster}\n{SLOW_RAFT_CONFIG}{}", receiver_config(&sink)))?;
    original.wkctl_ok(&["restore", path_str(&backup)?, "--data", path_str(&restored.dir().join("data"))?]).await?;
    for daemon in Daemon::ALL {
        let name = InstanceName { daemon, slot: 0 };
        restored.spawn(name)?;
        restored.wait_ready(name).await?;
    }
    let manager = restored.manager_api()?;
    ensure!(timeout(PROBE_TIMEOUT, manager.get("/readyz")).await??.0 == 503);
    ensure!(timeout(PROBE_TIMEOUT, manager.get("/metrics")).await??.0 == 200);
    let names_cause = |event: &Value| event["began"].to_string().contains("another cluster has answered");
    sink.wait_events(ALERT_EVENT, |events| events.iter().any(names_cause)).await?;

    other.stop().await?;
    let joining = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{}\n", ports[2]);
    let _emptied = Node::spawn(&node_options(1002, ports[1], &joining))?;
    restored.wait_notification(InstanceName { daemon: Daemon::Cluster, slot: 0 }, "STATUS=ready").await?;
    // The api closes its connections when it leaves standby.
    let is_ready = async || Ok(manager.get("/readyz").await.is_ok_and(|(status, _)| status == 200));
    POLL.until_true("the end of the wait", is_ready).await.with_context(|| restored.log_tail())?;
    ensure!(restored.api()?.history("ann", "g", 2).await?.len() == 1);
    Ok(())
}

#[tokio::test]
async fn salvaged_node_waits_for_its_seed_unless_that_lacks_the_token() -> anyhow::Result<()> {
    let ports: Vec<u16> = free_ports().take(2).collect();
    let (mut old, _) = start_original(ports[0]).await?;
    old.stop().await?;
    let dir = Node::create_dir()?;
    let data = dir.path().join("data");
    let file = old.dir().join("wukongim.yaml");
    let output = old.wkctl_ok(&["salvage", path_str(&data)?, "--config", path_str(&file)?]).await?;
    ensure!(output.contains(STEPS), "{output}");
    // This setting makes the old node refuse the other one. It still proves the token.
    edit_config(&old, "electionMax: 5s", "electionMax: 6s")?;
    old.restart().await?;
    let config = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{}\n", ports[0]);
    let mut salvaged = Node::spawn_in(dir, None, &node_options(1002, ports[1], &config), &[])?;
    ensure!(start_outcome(&salvaged).await? == Start::WaitsForOtherCluster);

    salvaged.stop().await?;
    edit_config(&old, TOKEN_CONFIG, "token: that of a stranger")?;
    old.wkctl_ok(&["reload", "--apply"]).await?;
    salvaged.restart().await?;
    ensure!(salvaged.api().await?.history("ann", "g", 2).await?.len() == 1);
    ensure!(!reports_split(&salvaged).await?);
    Ok(())
}
