//! Tests that the supervisor keeps the file of the last good program. For real daemons, see
//! `daemons/tests/e2e/fallback.rs`.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use nix::sys::signal::Signal;
use wk_proto::node::v1::State;

use crate::harness::{NodeBuilder, TestNode, copy_program, edit_config};

/// Replaces the program of the api with a new file, as a package does. Returns its inode.
fn install_copy(dir: &Path) -> u64 {
    copy_program(dir.join("bin/wk-worker"), dir.join("bin/new"));
    fs::rename(dir.join("bin/new"), dir.join("bin/wk-api")).unwrap();
    fs::metadata(dir.join("bin/wk-api")).unwrap().ino()
}

/// Starts a node whose api has a file of its own. Returns the inode too.
async fn start_with_own_api() -> (TestNode, u64) {
    let builder = NodeBuilder::new("managerToken: first-token");
    let inode = install_copy(builder.path());
    let node = builder.spawn();
    node.wait_for_status("started", |s| s.overall == "ready" && s.ops.is_empty()).await;
    (node, inode)
}

/// Crashes the api three times. Returns the inode of the program that runs afterwards.
async fn crash_three_times(node: &TestNode) -> u64 {
    for _ in 0..3 {
        let generation = node.wait_for_instance("api@0", "ready", |i| i.state() == State::Ready).await.generation;
        node.signal("api@0", Signal::SIGALRM).await;
        node.wait_for_restart("api@0", generation).await;
    }
    let api = node.wait_for_instance("api@0", "ready", |i| i.state() == State::Ready).await;
    fs::metadata(format!("/proc/{}/exe", api.pid)).unwrap().ino()
}

#[tokio::test]
async fn fault_81_removed_program_is_kept_through_reexec_and_adoption() {
    let (mut node, old_inode) = start_with_own_api().await;
    install_copy(node.dir());
    node.wkctl_ok(&["roll", "api", "--min-ready", "1ms"]).await;
    // No path and no process has the old program now.
    node.wkctl_ok(&["reexec"]).await;
    assert_eq!(crash_three_times(&node).await, old_inode);
    node.kill_and_respawn_supervisor().await;
    let api = node.wait_for_instance("api@0", "adopted", |i| i.adopted && i.state() == State::Ready).await;
    assert!(api.why.contains("because the installed one crashed 3 times"), "{api:?}");
    assert_eq!(api.pending_restart, [""; 0], "a restart is no remedy");
    assert_eq!(crash_three_times(&node).await, old_inode);
}

#[tokio::test]
async fn fault_81_overwritten_program_is_no_fallback() {
    let (node, _) = start_with_own_api().await;
    let old_path = node.dir().join("bin/old");
    fs::hard_link(node.dir().join("bin/wk-api"), &old_path).unwrap();
    let new_inode = install_copy(node.dir());
    node.wkctl_ok(&["roll", "api", "--min-ready", "1ms"]).await;
    copy_program("/bin/false", old_path);
    assert_eq!(crash_three_times(&node).await, new_inode);
    node.wait_for_output("its file is gone or was overwritten").await;
}

#[tokio::test]
async fn reload_tries_the_installed_program_only_if_it_would_run() {
    let (node, old_inode) = start_with_own_api().await;
    install_copy(node.dir());
    node.wkctl_ok(&["roll", "api", "--min-ready", "1ms"]).await;
    assert_eq!(crash_three_times(&node).await, old_inode);
    let before = node.instance("api@0").await;
    // With another mode it is still the rejected file, but it fails a trial.
    fs::set_permissions(node.dir().join("bin/wk-api"), fs::Permissions::from_mode(0o644)).unwrap();
    edit_config(&node, "first-token", "second-token");
    node.wkctl_ok(&["reload", "--apply"]).await;
    let api = node.wait_for_restart("api@0", before.generation).await;
    assert_eq!(fs::metadata(format!("/proc/{}/exe", api.pid)).unwrap().ino(), old_inode);
    // After a reset, the next process runs the installed program.
    node.wkctl_ok(&["reset", "api"]).await;
    edit_config(&node, "second-token", "third-token");
    node.wkctl_expect_code(&["reload", "--apply"], 8).await;
    assert_eq!(node.instance("api@0").await.pid, api.pid);
}
