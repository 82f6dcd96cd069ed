//! Moves of buckets inside a node, while the cluster changes.

use nix::sys::signal::Signal;

use super::*;

/// A gateway that hangs blocks both the move and the failover, so that they overlap.
#[tokio::test]
async fn scale_gives_way_to_a_failover_and_then_completes() -> anyhow::Result<()> {
    let [_serving, scaled, mut lost] = start_three_nodes().await?;
    let run = async {
        scaled.wkctl_ok(&["hold", "gateway@0"]).await?;
        scaled.signal("gateway@0", Signal::SIGSTOP).await?;
        scaled.wkctl_ok(&["scale", "--no-wait", "worker.user=2"]).await?;
        lost.kill_all().await?;
        POLL.until_true("a scale that waits for the failover", async || {
            let output = scaled.wkctl(&["status"]).await?;
            Ok(String::from_utf8_lossy(&output.stdout).contains("waits for a failover"))
        })
        .await?;
        scaled.signal("gateway@0", Signal::SIGCONT).await?;
        scaled.wkctl_ok(&["scale", "worker.user=2"]).await.map(drop)
    };
    let result = Box::pin(run).await;
    result.with_context(|| scaled.log_tail())
}
