//! The manager and the alert of a node that starts without a quorum. `three-nodes.test.mjs` covers one that loses it.

use nix::sys::signal::Signal;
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
    // The start of a follower finishes, and that of the serving node waits.
    for (index, heading) in [(2, "This node has no quorum"), (0, "This node is not ready")] {
        let node = &mut nodes[index];
        node.respawn()?;
        let check_page = async || {
            let (status, page) = node.manager_api().await?.get("/web/").await?;
            ensure!(status == 503, "{status}");
            ensure!(page.contains(heading), "{page}");
            ensure!(!page.contains("127.0.0.1"), "a stranger sees addresses: {page}");
            Ok(())
        };
        POLL.retry(check_page).await.with_context(|| node.log_tail())?;
        let is_outage = |event: &Value| event["began"][0]["key"] == "majority";
        sink.wait_events(ALERT_EVENT, |events| events.iter().any(is_outage)).await?;
        node.kill_all().await?;
    }
    Ok(())
}
