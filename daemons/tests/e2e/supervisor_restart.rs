//! Kills only the supervisor with SIGKILL. Clients and daemons must not be affected.

use wk_testkit::client::{Client, Login};
use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

const PAIRS: usize = 8;

/// Clients can exchange messages while there is no supervisor, and after the next one has taken over. Both connections
/// stay open.
#[tokio::test]
async fn clients_stay_connected_across_supervisor_restart() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let tcp = node.tcp_addr().await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    let before = node.status().await?;
    for round in 0..3 {
        node.kill_supervisor().await?;
        let unsupervised_text = format!("alone {round}");
        let seq = ann.send("ben", 1, &unsupervised_text, unsupervised_text.as_bytes()).await?;
        assert!(ann.wait_ack(seq).await?.reason.is_success());
        assert_eq!(ben.next_message().await?.payload, unsupervised_text.as_bytes());
        node.restart().await?;
        let text = format!("again {round}");
        let seq = ben.send("ann", 1, &text, text.as_bytes()).await?;
        assert!(ben.wait_ack(seq).await?.reason.is_success());
        assert_eq!(ann.next_message().await?.payload, text.as_bytes());
    }
    let after = node.status().await?;
    let instance_pids = |s: &wk_proto::supervisor::v1::Snapshot| {
        s.instances.iter().map(|i| (i.name.clone(), i.pid)).collect::<Vec<_>>()
    };
    assert_eq!(instance_pids(&after), instance_pids(&before), "{}", node.log_tail());
    assert_eq!((after.epoch, after.addresses), (before.epoch, before.addresses));
    // New clients can log in, and the new supervisor restarts daemons as before.
    drop(Client::connect(node.tcp_addr().await?, &Login::new("cat")).await?);
    node.kill_and_wait_ready("worker.user@0").await?;
    let seq = ann.send("ben", 1, "", b"last").await?;
    assert!(ann.wait_ack(seq).await?.reason.is_success());
    assert_eq!(ben.next_message().await?.payload, b"last");
    assert_eq!(node.stop().await?, Some(0), "{}", node.log_tail());
    assert!(node.running_pids()?.is_empty());
    Ok(())
}

/// Under load, no acknowledged message is lost, and no sender is disturbed.
#[tokio::test]
async fn supervisor_kill_under_load_loses_no_message() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    load.wait_more_acks(100).await?;
    for _ in 0..3 {
        node.kill_supervisor().await?;
        load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
        node.restart().await?;
        load.wait_more_acks(100).await.map_err(|e| e.context(node.log_tail()))?;
    }
    let recording = load.finish().await;
    recording.check_history(&node.api().await?).await.map_err(|e| e.context(node.log_tail()))
}
