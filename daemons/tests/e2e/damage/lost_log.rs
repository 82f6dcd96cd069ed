//! A salvage of a node that has lost the end of its raft log, although each remaining file is intact.

use std::fs;

use wk_testkit::crash_copy::copy_as_if_killed;

use super::*;

const LOG_FOLDER: &str = "data/raft";

#[tokio::test]
async fn salvage_reports_a_log_that_a_start_refuses() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    let old_log = copy_as_if_killed(&node.dir().join(LOG_FOLDER))?;
    ensure!(send(&node.api().await?, "a", MESSAGES_PER_GROUP + 1).await? == 200);
    node.stop().await?;
    node.restart().await?;
    ensure!(send(&node.api().await?, "a", MESSAGES_PER_GROUP + 2).await? == 200);
    node.kill_all().await?;
    let log = node.dir().join(LOG_FOLDER);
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

    read_files(&log).into_keys().filter(|file| is_write_ahead_log(file)).try_for_each(fs::remove_file)?;
    expect_loss(&log, "there is no log").await?;
    fs::remove_dir_all(&log)?;
    expect_loss(&log.join("CURRENT"), "it is missing").await?;
    fs::rename(old_log.path(), &log)?;
    expect_loss(&log, "ends before its state").await
}
