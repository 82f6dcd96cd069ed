//! `wkctl stop` under load, and a new start: no acknowledged message is lost.

use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

const PAIRS: usize = 8;

#[tokio::test]
async fn stop_under_load_loses_nothing() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    load.wait_more_acks(200).await?;
    let stop_output = node.wkctl_ok(&["stop"]).await?;
    let recording = load.finish().await;
    assert!(stop_output.contains(" · lost 0 · "), "{stop_output}");
    node.wait_state("down").await?;
    let start_output = node.wkctl_ok(&["start"]).await?;
    node.wait_state("ready").await?;
    recording
        .check_history(&node.api().await?)
        .await
        .map_err(|e| e.context(format!("{stop_output}{start_output}{}", node.log_tail())))?;
    assert!(recording.acked_count() >= 200);

    assert_eq!(node.stop().await?, Some(0), "{}", node.log_tail());
    assert_eq!(node.running_pids()?, Vec::<u32>::new());
    Ok(())
}
