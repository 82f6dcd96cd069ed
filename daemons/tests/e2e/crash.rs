//! Kills each daemon with SIGKILL while clients stay connected, and then the whole node.

use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

const PAIRS: usize = 8;

async fn assert_survives_kill(instance: &str) -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    load.wait_more_acks(100).await?;
    node.kill_and_wait_ready(instance).await?;
    load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    let recording = load.finish().await;
    recording.check_history(&node.api().await?).await.map_err(|e| e.context(node.log_tail()))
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
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    load.wait_more_acks(200).await?;
    node.kill_all().await?;
    let recording = load.finish().await;
    node.restart().await?;
    recording.check_history(&node.api().await?).await.map_err(|e| e.context(node.log_tail()))?;
    // The history continues without a gap or duplicate.
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    load.wait_more_acks(8).await?;
    load.finish().await;
    Ok(())
}
