//! A node with more table files than descriptors.

use tokio::process::Command;
use wk_testkit::damage::is_table;
use wk_testkit::node::bin_dir;

use super::*;

const DESCRIPTORS: u64 = 64;

/// With known damage, each flush adds a file that is never compacted, and a scan needs all of them at once.
#[tokio::test]
async fn salvage_needs_no_descriptor_for_each_file() -> anyhow::Result<()> {
    let mut node = start_filled("").await?;
    let file = restart_damaged(&mut node, "msg").await?;
    wait_reported(&node, &["verify"], &file).await?;
    let api = node.api().await?;
    api.create_group("late", &["ann"]).await?;
    for seq in 1..=DESCRIPTORS {
        ensure!(send(&api, "late", seq).await? == 200);
        // The backup flushes before it fails.
        ensure!(wkctl(&node, &["backup", path_str(&node.dir().join("node.tar"))?]).await?.0 == INCOMPLETE);
    }
    node.kill_all().await?;
    let before = read_files(&node.dir().join("data"));
    ensure!(before.iter().filter(|(path, bytes)| is_table(path) && has_messages(bytes)).count() as u64 > DESCRIPTORS);

    let new = node.dir().join("salvaged");
    let mut command = Command::new("prlimit");
    command.arg(format!("--nofile={DESCRIPTORS}")).arg(bin_dir()?.join("wkctl"));
    let output =
        command.arg("salvage").arg(&new).arg("--config").arg(node.dir().join("wukongim.yaml")).output().await?;
    ensure!(output.status.code() == INCOMPLETE, "{output:?}");
    ensure!(read_files(&node.dir().join("data")) == before, "the old folder has changed");
    let salvaged = Node::start_with_data(&new, &NodeOptions::default(), &[]).await?;
    let api = salvaged.api().await?;
    ensure!(api.history("ann", "late", 2).await?.len() as u64 == DESCRIPTORS);
    let missing = all_missing_seqs(&api).await?;
    ensure!((1..=5).contains(&missing.values().flatten().count()), "one block: {missing:?}");
    Ok(())
}

/// Files with ascending keys do not overlap, so compactions only move them to another level.
#[tokio::test]
async fn start_verify_and_backup_need_no_descriptor_for_each_file() -> anyhow::Result<()> {
    let files_max = 96;
    let mut node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let backup = node.dir().join("node.tar");
    let state = node.dir().join(STATE_DIR);
    api.create_group("late", &["ann"]).await?;
    let mut seq = 0;
    while std::fs::read_dir(&state)?.flatten().filter(|file| is_table(&file.path())).count() as u64 <= files_max {
        seq += 1;
        ensure!(seq < 500, "the files are merged");
        ensure!(send(&api, "late", seq).await? == 200);
        create_backup(&node, &backup, &[]).await?;
    }
    node.kill_all().await?;
    node.set_env("WK_SUPERVISOR_DAEMONS_CLUSTER_FILESMAX", &files_max.to_string());
    node.restart().await?;
    ensure!(node.api().await?.history("ann", "late", 2).await?.len() as u64 == seq);
    node.wkctl_ok(&["verify"]).await?;
    create_backup(&node, &backup, &[]).await?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.instance("cluster@0").await?.pid))?;
    ensure!(limits.contains(&format!(" {files_max} ")), "{limits}");

    // RocksDB no longer opens each file at the start.
    node.stop().await?;
    let mut tables = read_files(&state).into_keys().filter(|path| is_table(path));
    std::fs::remove_file(tables.nth(60).context("a table file")?)?;
    node.respawn()?;
    ensure!(!node.wait_started().await?, "the missing file is not found");
    Ok(())
}
