//! A backup counts only in an intact repository, and the repair of the manual works (`docs/operate/restic.md` §4).
//!
//! The repository is a folder, so that its files can be damaged. It begins as a copy of `empty_repository`. That is the
//! result of `restic init`, with scrypt's N lowered to 16, so that a call of restic spends no time on the key.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use wk_testkit::wait_until;

use super::{BACKUP, Setup, manual_command, tools_dir};

/// Stands in front of restic, and delays `restic backup` until the file `continue` exists.
const DELAYING_RESTIC: &str = r#"#!/bin/bash
if [[ " $* " == *" backup "* ]]; then
    echo "about to upload" >&2
    until [ -e continue ]; do sleep 0.02; done
fi
PATH=${PATH#*:} exec restic "$@"
"#;

/// Stands in front of restic, and lets `restic forget` fail after the commands in `ON_FORGET`.
const FAILING_RESTIC: &str = r#"#!/bin/bash
PATH=${PATH#*:}
[[ " $* " == *" forget "* ]] || exec restic "$@"
eval "$ON_FORGET"
exit 1
"#;

fn install_wrapper(setup: &Setup, text: &str) -> anyhow::Result<()> {
    let script = setup.dir.path().join("restic");
    fs::write(&script, text)?;
    Ok(fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?)
}

async fn largest_pack(setup: &Setup) -> anyhow::Result<PathBuf> {
    let paths = setup.run("ls -S repository/data/*/*", 0).await?;
    Ok(setup.dir.path().join(paths.lines().next().context("there is no pack")?))
}

/// Expects a backup that neither counts nor deletes anything.
async fn assert_backup_is_refused(setup: &Setup, flags: &str) -> anyhow::Result<()> {
    let last_ms = setup.last_backup_ms().await?;
    let earlier = setup.snapshots().await?;
    let output = setup.run(&format!("{BACKUP} --keep 1 {flags}"), 5).await?;
    ensure!(output.contains("run `restic rebuild-index`"), "{output}");
    ensure!(!output.contains("all data as of"), "{output}");
    ensure!(setup.last_backup_ms().await? == last_ms, "it counts as a backup");
    ensure!(setup.snapshots().await?.starts_with(&earlier), "a snapshot is deleted");
    Ok(())
}

/// Follows the manual from its second step on.
async fn repair(setup: &Setup) -> anyhow::Result<()> {
    setup.run(&manual_command("restic rebuild-index")?, 0).await?;
    setup.run(BACKUP, 5).await.context("the earlier snapshots are still damaged")?;
    let output = setup.run(&manual_command("echo \"damaged: $id\"")?, 0).await?;
    let damaged: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("damaged: ")).collect();
    setup.run(&format!("restic forget {}", damaged.join(" ")), 0).await?;
    ensure!(!setup.snapshots().await?.is_empty(), "the backup after the new index is damaged too");

    let last_ms = setup.last_backup_ms().await?;
    // With RESTIC_HOST, restic 0.17 and later list only the snapshots of that host.
    setup.run(&format!("RESTIC_HOST=other {BACKUP} --keep 1 --check-cycle 1"), 0).await?;
    ensure!(setup.last_backup_ms().await? > last_ms);
    let snapshots = setup.snapshots().await?;
    ensure!(snapshots.len() == 1, "{snapshots:?}");
    setup.run(&format!("id={}; {}", snapshots[0], manual_command("| wkctl restore --check -")?), 0).await.map(drop)
}

async fn lose_a_pack(setup: &Setup) -> anyhow::Result<()> {
    fs::remove_file(largest_pack(setup).await?)?;
    assert_backup_is_refused(setup, "").await?;
    repair(setup).await
}

async fn flip_a_bit(setup: &Setup) -> anyhow::Result<()> {
    let pack = largest_pack(setup).await?;
    let mut bytes = fs::read(&pack)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::remove_file(&pack)?;
    fs::write(&pack, bytes)?;
    setup.run(&format!("for _ in 1 2; do {BACKUP} --check-cycle 2; done"), 5).await.context("a whole cycle")?;
    // The other share is intact, and must not have its turn.
    assert_backup_is_refused(setup, "--check-cycle 2").await?;

    let output = setup.run("restic check --read-data", 1).await?;
    ensure!(output.contains(&*pack.file_name().context("no name")?.to_string_lossy()), "{output}");
    fs::remove_file(&pack)?;
    repair(setup).await
}

async fn fail_the_rotation(setup: &Setup) -> anyhow::Result<()> {
    install_wrapper(setup, FAILING_RESTIC)?;
    let backup = format!("PATH=$PWD:$PATH {BACKUP} --keep 1");
    let earlier_ms = setup.last_backup_ms().await?;
    let output = setup.run(&backup, 5).await?;
    ensure!(!output.contains("all packs are checked"), "{output}");
    let last_ms = setup.last_backup_ms().await?;
    ensure!(last_ms > earlier_ms, "a backup does not count if deletions are forbidden");

    let damage = r#"restic "$@"; pack=$(ls -S repository/data/*/* | head -1); chmod u+w $pack
        dd if=/dev/zero of=$pack bs=16 seek=100 count=1 conv=notrunc"#;
    let output = setup.run(&format!("ON_FORGET='{damage}' {backup}"), 5).await?;
    ensure!(!output.contains("all data as of"), "{output}");
    ensure!(setup.last_backup_ms().await? == last_ms, "it counts as a backup");
    assert_backup_is_refused(setup, "--check-cycle 256").await
}

async fn lock_just_before_the_upload(setup: &Setup) -> anyhow::Result<()> {
    install_wrapper(setup, DELAYING_RESTIC)?;
    let backup = setup.spawn(&format!("PATH=$PWD:$PATH exec {BACKUP}"))?;
    backup.wait_output("about to upload").await?;
    // This command holds an exclusive lock while it waits for the new password.
    let mut holder = setup.spawn("mkfifo never; exec restic key passwd --new-password-file never")?;
    wait_until("the lock", async || {
        Ok((!setup.run("restic list locks --no-lock --quiet", 0).await?.is_empty()).then_some(()))
    })
    .await?;
    fs::write(setup.dir.path().join("continue"), "")?;
    backup.wait_output("waiting for the lock").await?;
    holder.child.kill().await?;
    setup.run("restic unlock --remove-all", 0).await?;
    backup.expect_exit(0).await.map(drop)
}

/// `restic_dir`: `None` means the restic of `scripts/restic`.
async fn check_repository_faults(restic_dir: Option<&str>) -> anyhow::Result<()> {
    let Some(tools) = tools_dir() else { return Ok(()) };
    let setup = Setup::start(restic_dir.map_or(tools, PathBuf::from), "repository".to_owned(), 1 << 20).await?;
    let empty_repository = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/backup/restic/empty_repository");
    setup
        .run(&format!("cp -r '{empty_repository}' repository; mkdir repository/{{data,index,locks,snapshots}}"), 0)
        .await?;

    fs::write(setup.dir.path().join("restic.env"), "RESTIC_REPOSITORY=repository\r\nRESTIC_PASSWORD=right\r\n")?;
    let read_settings = manual_command("set -a;")?.replace("/etc/wukongim/", "./");
    setup.run(&format!("unset RESTIC_PASSWORD; {read_settings}; restic snapshots"), 0).await?;
    let output = setup.run(&format!("id=missing; {}", manual_command("| wkctl restore --check -")?), 5).await?;
    ensure!(output.contains("the input is empty"), "{output}");

    lock_just_before_the_upload(&setup).await.context("a lock")?;
    lose_a_pack(&setup).await.context("a lost pack")?;
    flip_a_bit(&setup).await.context("a flipped bit")?;
    fail_the_rotation(&setup).await.context("a failed rotation")
}

#[tokio::test]
async fn restic_of_debian_needs_an_intact_repository() -> anyhow::Result<()> {
    Box::pin(check_repository_faults(Some("/usr/bin"))).await
}

#[tokio::test]
async fn recent_restic_needs_an_intact_repository() -> anyhow::Result<()> {
    Box::pin(check_repository_faults(None)).await
}
