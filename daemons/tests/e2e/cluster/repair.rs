//! Nodes with damaged files repair themselves from the others, but never at the cost of the last good copy. A node
//! without a quorum makes no backup.

use std::path::PathBuf;

use nix::sys::signal::Signal;
use wk_testkit::damage::{FileFault, damage_table, is_table, read_files};

use super::*;
use crate::backup::{create_backup, list_backups};
use crate::damage::{self, GROUPS, MESSAGES_PER_GROUP, SMALL_BUFFERS, count_unreadable, fill_groups, log_files, wkctl};

fn state_dir(node: &Node) -> PathBuf {
    node.dir().join("data/cluster/data")
}

/// Starts three nodes whose messages are in table files.
async fn start_filled() -> anyhow::Result<[Node; 3]> {
    let nodes = start_three_nodes_with_env("", [&[SMALL_BUFFERS]; 3]).await?;
    fill_groups(&nodes[0].api().await?).await?;
    for node in &nodes {
        // A backup flushes.
        create_backup(node, &node.dir().join("backups/"), &[]).await?;
    }
    Ok(nodes)
}

/// Waits until a node returns all messages. Requests may fail meanwhile, because a failover restarts the api, but no
/// response may lack a message.
async fn wait_all_messages(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    POLL.until_true("all messages", async || match count_unreadable(&api).await {
        Err(err) if err.to_string().contains("silently lacks") => Err(err),
        count => Ok(count.is_ok_and(|count| count == 0)),
    })
    .await
}

/// Waits until all nodes are in sync, and checks that each has all messages in intact files.
async fn wait_repaired(nodes: &[Node; 3]) -> anyhow::Result<()> {
    POLL.until_true("three intact replicas", async || {
        let is_in_sync = |node: &Value| node["state"] == "up" && node["groups_missing"] == 0;
        let mut is_repaired = list_nodes(&nodes[0]).await.is_ok_and(|nodes| nodes.iter().all(is_in_sync));
        for node in nodes {
            let has_old_files =
                read_files(&node.dir().join("data")).keys().any(|path| path.iter().any(|p| p == "damaged"));
            is_repaired &= !has_old_files && node.status().await.is_ok_and(|status| status.overall == "ready");
        }
        Ok(is_repaired)
    })
    .await?;
    wait_spread(&nodes[0], &[1001, 1002, 1003], SHARD_COUNT).await?;
    for node in nodes {
        node.wkctl_ok(&["verify"]).await?;
        wait_all_messages(node).await?;
    }
    Ok(())
}

/// Lets a node find the damage of a file. It may end its cluster daemon before the answer.
async fn find_damage(node: &Node) -> anyhow::Result<()> {
    let (code, output) = wkctl(node, &["verify"]).await?;
    ensure!(code != Some(0), "{output}");
    Ok(())
}

/// One cluster serves all cases, because its start takes longer than most of them.
#[tokio::test]
async fn damaged_node_fetches_its_replicas_again() -> anyhow::Result<()> {
    let mut nodes = start_filled().await?;
    let run = async {
        // A node that was killed with several log files.
        nodes[2].kill_all().await?;
        ensure!(log_files(&nodes[2]).len() > 1);
        for table in read_files(&nodes[2].dir().join("data/raft")).keys().filter(|file| is_table(file)) {
            FileFault::Halve.apply(table)?;
        }
        nodes[2].restart().await?;
        wait_repaired(&nodes).await.context("tables of the log")?;

        // The serving node, while it runs. Reads through it are answered by the others.
        damage_table(&state_dir(&nodes[0]), "msg")?;
        find_damage(&nodes[0]).await?;
        wait_all_messages(&nodes[0]).await?;
        wait_repaired(&nodes).await.context("a table file")?;

        for (index, file) in [(1, "data/cluster/data/CURRENT"), (2, "data/raft/CURRENT")] {
            nodes[index].stop().await?;
            FileFault::Remove.apply(&nodes[index].dir().join(file))?;
            nodes[index].restart().await?;
            wait_repaired(&nodes).await.context(file)?;
        }
        // The second node has lost its own replica of the history.
        POLL.retry(async || {
            let history = nodes[1].wkctl_ok(&["nodes", "events"]).await?;
            for text in ["The history begins", "Node 1001 is repaired", "Node 1002 needs a repair"] {
                ensure!(history.contains(text), "{history}");
            }
            Ok(())
        })
        .await
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().map(Node::log_tail).collect::<String>())
}

#[tokio::test]
async fn two_damaged_nodes_keep_their_data_and_a_lone_node_makes_no_backup() -> anyhow::Result<()> {
    let mut nodes = start_filled().await?;
    let run = async {
        check_damaged_while_running(&mut nodes).await.context("while they run")?;
        check_damaged_at_start(&mut nodes).await.context("at the start")
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().map(Node::log_tail).collect::<String>())
}

async fn wait_repair_blocked(node: &Node, reason: &str) -> anyhow::Result<()> {
    POLL.until_true(reason, async || Ok(wkctl(node, &["why", "cluster"]).await?.1.contains(reason))).await
}

async fn check_damaged_while_running(nodes: &mut [Node; 3]) -> anyhow::Result<()> {
    // While the third node hangs, neither gets a permission before the other one has found its damage.
    nodes[0].signal_all(Signal::SIGSTOP)?;
    wait_serving_node([(&nodes[1], 1002), (&nodes[2], 1003)]).await?;
    let intact = read_files(&state_dir(&nodes[1]));
    let mut files = Vec::new();
    for node in &nodes[1..] {
        files.push(damage_table(&state_dir(node), "msg")?);
        find_damage(node).await?;
    }
    nodes[0].signal_all(Signal::SIGCONT)?;
    wait_spread(&nodes[0], &[1001], SHARD_COUNT).await?;
    for (node, other) in [(&nodes[1], 1003), (&nodes[2], 1002)] {
        wait_repair_blocked(node, &format!("no healthy quorum without node {other}.")).await?;
        wait_all_messages(node).await.context("the healthy node answers")?;
    }
    let api = nodes[1].api().await?;
    POLL.until_true("a new group", async || Ok(api.create_group("g", &["ann"]).await.is_ok())).await?;
    send_during_failover(&nodes[2], "b25l").await?;
    let listed = list_nodes(&nodes[0]).await?;
    ensure!(listed.iter().all(|node| node["state"] == if node["id"] == 1001 { "up" } else { "damaged" }), "{listed:?}");
    ensure!(files.iter().all(|file| file.exists()));
    // The operator puts one file back. That gives the other node its quorum.
    nodes[1].stop().await?;
    std::fs::write(&files[0], &intact[&files[0]])?;
    nodes[1].restart().await?;
    wait_repaired(nodes).await
}

/// Leaves acknowledged messages in the log of the first node, before their commit notices reach it.
async fn kill_two_right_after_messages(nodes: &[Node; 3]) -> anyhow::Result<()> {
    // From now on, each quorum includes the first node.
    nodes[2].signal_all(Signal::SIGKILL)?;
    wait_spread(&nodes[0], &[1001, 1002], SHARD_COUNT).await?;
    let api = &nodes[1].api().await?;
    for seq in 1..=2 {
        let send = async |group| {
            let is_stored =
                async || Ok(damage::send(api, group, MESSAGES_PER_GROUP + seq).await.is_ok_and(|status| status == 200));
            POLL.until_true("a stored message", is_stored).await
        };
        futures_util::future::try_join_all(GROUPS.map(send)).await?;
    }
    nodes[1].signal("cluster@0", Signal::SIGSTOP).await
}

async fn check_damaged_at_start(nodes: &mut [Node; 3]) -> anyhow::Result<()> {
    kill_two_right_after_messages(nodes).await?;
    let mut before = Vec::new();
    for node in &mut nodes[1..] {
        node.kill_all().await?;
        before.push(read_files(&state_dir(node)));
        FileFault::Empty.apply(&state_dir(node).join("CURRENT"))?;
    }
    for node in &mut nodes[1..] {
        node.respawn()?;
        wait_repair_blocked(node, "has to wait").await?;
    }
    check_backup_without_quorum(&nodes[0]).await?;
    for (node, before) in nodes[1..].iter().zip(&before) {
        let now = read_files(&state_dir(node));
        ensure!(before.iter().all(|(path, bytes)| !is_table(path) || now.get(path) == Some(bytes)));
    }
    let current = state_dir(&nodes[1]).join("CURRENT");
    std::fs::write(&current, &before[0][&current])?;
    wait_repaired(nodes).await
}

async fn check_backup_without_quorum(node: &Node) -> anyhow::Result<()> {
    let dir = node.dir().join("backups/");
    let good = list_backups(&dir)?;
    let backup = ["backup", path_str(&dir)?, "--keep", "1"];
    let (code, output) = wkctl(node, &backup).await?;
    ensure!(code != Some(0) && output.contains("--rescue") && list_backups(&dir)? == good, "{output}");
    let (code, output) = wkctl(node, &[&backup[..], &["--rescue"]].concat()).await?;
    let (kept, new): (Vec<_>, Vec<_>) = list_backups(&dir)?.into_iter().partition(|path| good.contains(path));
    ensure!(code == Some(5) && kept == good && new.len() == 1, "{output}");
    let options = NodeOptions { extra_yaml: format!("cluster:\n  slotGroupCount: {SHARD_COUNT}\n") };
    let restored = Node::start_restored(&[&new[0]], &options).await?;
    let api = restored.api().await?;
    ensure!(count_unreadable(&api).await? == 0);
    for group in GROUPS {
        let count = api.history("ann", group, 2).await?.len() as u64;
        ensure!(count == MESSAGES_PER_GROUP + 2, "{group} lacks an acknowledged message");
    }
    Ok(())
}
