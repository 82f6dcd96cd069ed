//! A node that starts without a quorum: its manager, alert, metrics and probes. `three-nodes.test.mjs` covers one that
//! loses it.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_proto::node::v1::State;
use wk_testkit::webhook_sink::WebhookSink;

use super::*;
use crate::alerts::{ALERT_EVENT, receiver_config};

#[tokio::test]
async fn node_that_starts_alone_explains_the_outage() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let mut nodes = start_three_nodes_with_env(&receiver_config(&sink), [&[]; 3]).await?;
    for node in &nodes {
        node.signal_all(Signal::SIGSTOP)?;
    }
    for node in &mut nodes {
        node.kill_all().await?;
    }
    // The first node was the serving node.
    for (index, id) in [(2, 1003), (0, 1001)] {
        let node = &mut nodes[index];
        node.respawn()?;
        node.wait_status("past the start of its cluster daemon", |status| {
            status.instances.iter().any(|instance| instance.name == "cluster@0" && is_started(instance.state()))
        })
        .await?;
        POLL.retry(async || check_outage_shown(node).await).await.with_context(|| node.log_tail())?;
        let is_outage = |event: &Value| event["began"][0]["key"] == "majority" && event["began"][0]["node"] == id;
        sink.wait_events(ALERT_EVENT, |events| events.iter().any(is_outage)).await?;

        // A stop does not depend on an answer about the quorum.
        kill(Pid::from_raw(node.instance("cluster@0").await?.pid.try_into()?), Signal::SIGSTOP)?;
        node.wkctl_ok(&["stop", "--now"]).await?;
        node.kill_all().await?;
    }
    Ok(())
}

fn is_started(state: State) -> bool {
    matches!(state, State::Ready | State::Degraded)
}

async fn check_outage_shown(node: &Node) -> anyhow::Result<()> {
    let manager = node.manager_api().await?;
    let (status, page) = manager.get("/web/").await?;
    ensure!(status == 503, "{status}");
    ensure!(page.contains("This node has no quorum"), "{page}");
    ensure!(!page.contains("127.0.0.1"), "a stranger sees addresses: {page}");
    let (_, metrics) = manager.get("/metrics").await?;
    ensure!(metrics.lines().any(|line| line.starts_with("wk_cluster_spare_nodes") && line.ends_with(" -1")));
    for port in [node.api().await?, manager] {
        ensure!(port.get("/readyz").await?.0 == 503, "{}", port.base_url());
    }
    Ok(())
}
