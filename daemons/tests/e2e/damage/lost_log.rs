//! A node that has lost the end of its raft log, although each remaining file is intact.

use std::fs;

use wk_testkit::crash_copy::copy_as_if_killed;

use super::*;

#[tokio::test]
async fn salvage_reports_a_log_that_a_start_refuses() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    let old_log = copy_as_if_killed(&node.dir().join(LOG_DIR))?;
    ensure!(send(&node.api().await?, "a", MESSAGES_PER_GROUP + 1).await? == 200);
    node.stop().await?;
    node.restart().await?;
    ensure!(send(&node.api().await?, "a", MESSAGES_PER_GROUP + 2).await? == 200);
    node.kill_all().await?;
    let log = node.dir().join(LOG_DIR);
    let salvage_report = async || {
        let (new, report) = salvage(&node).await?;
        fs::remove_dir_all(new)?;
        anyhow::Ok(report)
    };
    let expect_loss = async |path: &Path, cause: &str| {
        let report = salvage_report().await?;
        let lost = &report["files"][0];
        ensure!(report["complete"] == false && lost["path"] == path_str(path)?, "{cause}: {report}");
        ensure!(lost["cause"].to_string().contains(cause), "{cause}: {report}");
        anyhow::Ok(())
    };
    let intact = salvage_report().await?;
    ensure!(intact["complete"] == true, "{intact}");

    log_files(&node).iter().try_for_each(fs::remove_file)?;
    expect_loss(&log, "there is no log").await?;
    fs::remove_dir_all(&log)?;
    expect_loss(&log.join("CURRENT"), "it is missing").await?;
    fs::rename(old_log.path(), &log)?;
    expect_loss(&log, "ends before its state").await
}

async fn late_seqs(node: &Node) -> anyhow::Result<Vec<u64>> {
    let history = node.api().await?.history("ann", "late", 2).await?;
    Ok(history.iter().filter_map(|message| message["message_seq"].as_u64()).collect())
}

#[tokio::test]
async fn killed_node_with_several_log_files_is_salvaged_whole() -> anyhow::Result<()> {
    let (mut node, last_seq) = start_aged().await?;
    node.kill_all().await?;
    let (new, report) = salvage(&node).await?;
    ensure!(report["complete"] == true, "{report}");
    fs::remove_dir_all(new)?;
    // The same without a manifest, while one column family is only in the log files.
    fs::remove_file(node.dir().join(LOG_DIR).join("CURRENT"))?;
    let (new, report) = salvage(&node).await?;
    ensure!(report["lost_entries"] == 0, "{report}");
    let salvaged = Node::start_with_data(&new, &NodeOptions::default(), &[]).await?;
    ensure!(late_seqs(&salvaged).await? == Vec::from_iter(1..=last_seq));
    Ok(())
}

#[tokio::test]
async fn missing_newest_log_is_refused_and_accepting_it_skips_sequences() -> anyhow::Result<()> {
    let (mut node, last_seq) = start_aged().await?;
    fs::remove_file(log_files(&node).pop().context("a log file")?)?;
    let (code, output) = wkctl(&node, &["verify"]).await?;
    ensure!(code == INCOMPLETE, "{output}");
    node.kill_all().await?;
    ensure!(salvage(&node).await?.1["complete"] == false);
    node.respawn()?;
    ensure!(!node.wait_started().await?, "the loss is not found");

    let output = fs::read_to_string(node.dir().join("supervisor.out"))?;
    let value = output.rsplit("storage.acceptLogLoss: ").next().and_then(|rest| rest.split('`').next());
    node.set_env("WK_STORAGE_ACCEPTLOGLOSS", value.context("no remedy")?);
    node.restart().await?;
    let kept = late_seqs(&node).await?;
    ensure!((6..last_seq).contains(&(kept.len() as u64)), "the older log files count: {kept:?}");
    ensure!(kept == Vec::from_iter(1..=kept.len() as u64), "sequences have changed: {kept:?}");
    ensure!(send(&node.api().await?, "late", 1_000).await? == 200);
    // The setting is still there, but nothing more is lost.
    node.kill_all().await?;
    node.restart().await?;
    ensure!(send(&node.api().await?, "late", 1_001).await? == 200);
    let new = late_seqs(&node).await?.split_off(kept.len());
    ensure!(matches!(new[..], [first, second] if first > 10_000 && second == first + 1), "{new:?}");
    Ok(())
}
