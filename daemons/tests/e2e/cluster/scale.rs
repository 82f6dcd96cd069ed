//! Moves of buckets inside a node, while the cluster changes.

use nix::sys::signal::Signal;

use super::*;

/// A gateway that hangs blocks both the move and the failover, so that they overlap.
#[tokio::test]
async fn scale_gives_way_to_a_failover_and_then_completes() -> anyhow::Result<()> {
    let [_serving, scaled, mut lost] = start_three_nodes().await?;
    scaled.wkctl_ok(&["hold", "gateway@0"]).await?;
    scaled.signal("gateway@0", Signal::SIGSTOP).await?;
    let wait_for_status = async |text: &str| {
        let has_text = async || Ok(String::from_utf8_lossy(&scaled.wkctl(&["status"]).await?.stdout).contains(text));
        POLL.until_true(text, has_text).await
    };
    let fail_over = async {
        wait_for_status("buckets of worker.channel move").await?;
        lost.kill_all().await?;
        wait_for_status("waits for a failover").await?;
        scaled.signal("gateway@0", Signal::SIGCONT).await
    };
    let result = tokio::try_join!(scaled.wkctl_ok(&["scale", "worker.channel=2"]), fail_over);
    result.map(drop).with_context(|| scaled.log_tail())
}
