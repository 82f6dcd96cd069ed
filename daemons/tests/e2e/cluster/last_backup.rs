//! A backup on one node is known on all nodes, and is in the audit log.

use wk_testkit::manager::ManagerSession;

use super::*;

/// Time and size of the last backup, as `wkctl status` reports them.
async fn last_backup(node: &Node) -> anyhow::Result<Option<(u64, u64)>> {
    let status: Value = serde_json::from_slice(&node.wkctl(&["status", "-o", "json"]).await?.stdout)?;
    Ok(status["backup_ms"].as_u64().zip(status["backup_bytes"].as_u64()))
}

async fn wait_reported(node: &Node, (time_ms, bytes): (u64, u64)) -> anyhow::Result<()> {
    POLL.until_true("the backup in the status", async || Ok(last_backup(node).await? == Some((time_ms, bytes))))
        .await?;
    let value = format!(" {}", time_ms / 1000);
    POLL.until_true("the backup in the metrics", async || {
        let metrics = node.wkctl_ok(&["metrics"]).await?;
        Ok(metrics.lines().any(|line| line.starts_with("wk_cluster_backup_seconds") && line.ends_with(&value)))
    })
    .await
}

#[tokio::test]
async fn backup_is_reported_by_all_nodes_after_its_node_is_lost() -> anyhow::Result<()> {
    let [first, mut second, mut third] = start_three_nodes_with("auth: {users: ['root:eight-letters:*']}\n").await?;
    crate::backup::check_shared_dir(&first, &second).await?;
    let file = third.dir().join("nightly.tar");
    let result = third.wkctl_ok(&["backup", file.to_str().context("a path")?, "-o", "json"]).await?;
    third.kill_all().await?;
    let time_ms = serde_json::from_str::<Value>(&result)?["moment_ms"].as_u64().context(result)?;
    let backup = (time_ms, file.metadata()?.len());
    for node in [&first, &second] {
        wait_reported(node, backup).await?;
    }

    let root = ManagerSession::sign_in(&first, "root", "eight-letters").await?.context("root")?;
    let audit_log = root.get("/web/ledger").await?;
    ensure!(
        audit_log.contains("a backup of all data on node 1003") && audit_log.contains("nightly.tar"),
        "{audit_log}"
    );

    // A node that has missed the backup learns of it from a node that did not make it.
    let record = second.dir().join("data/cluster/backed-up");
    POLL.until_true("the record on disk", async || Ok(record.exists())).await?;
    second.kill_all().await?;
    std::fs::remove_file(record)?;
    second.restart().await?;
    wait_reported(&second, backup).await
}
