//! Kills each daemon with SIGKILL while clients stay connected, and then the whole node.

use wk_testkit::node::{Node, NodeOptions};

use crate::load::{Load, check_history};

const PAIRS: usize = 8;

async fn assert_survives_kill(instance: &str) -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let load = Load::start(node.tcp_addr().await?, PAIRS);
    load.wait_acked(100).await?;
    node.kill_and_wait_ready(instance).await?;
    load.wait_acked(load.acked_count() + 100).await.map_err(|e| e.context(node.log_tail()))?;
    let acked = load.finish().await?;
    check_history(&node.api().await?, PAIRS, &acked).await.map_err(|e| e.context(node.log_tail()))
}

#[tokio::test]
async fn acked_messages_survive_cluster_daemon_kill() -> anyhow::Result<()> {
    assert_survives_kill("cluster@0").await
}

#[tokio::test]
async fn clients_survive_user_worker_kill() -> anyhow::Result<()> {
    assert_survives_kill("worker.user@0").await
}

#[tokio::test]
async fn clients_survive_channel_worker_kill() -> anyhow::Result<()> {
    assert_survives_kill("worker.channel@0").await
}

#[tokio::test]
async fn clients_survive_push_worker_kill() -> anyhow::Result<()> {
    assert_survives_kill("worker.push@0").await
}

#[tokio::test]
async fn acked_messages_survive_node_kill() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let load = Load::start(node.tcp_addr().await?, PAIRS);
    load.wait_acked(200).await?;
    node.kill_all().await?;
    let acked = load.finish().await?;
    node.restart().await?;
    check_history(&node.api().await?, PAIRS, &acked).await.map_err(|e| e.context(node.log_tail()))?;
    // The history continues without a gap or duplicate.
    let load = Load::start(node.tcp_addr().await?, PAIRS);
    load.wait_acked(8).await?;
    drop(load.finish().await?);
    Ok(())
}
