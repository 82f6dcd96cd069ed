//! Tests of releases that have their own folders, behind a link `current`.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use nix::sys::signal::Signal;
use tokio::process::Command;

use crate::harness::{BINARIES, NodeBuilder, TestNode, copy_program, supervisor_command};

/// Installs a release and points `current` to it. The releases share one supervisor file, because it is large.
fn deploy(dir: &Path, release: &str) {
    let release_dir = dir.join(release);
    fs::create_dir(&release_dir).unwrap();
    if !dir.join("supervisor.file").exists() {
        copy_program(env!("CARGO_BIN_EXE_wksupervisor"), dir.join("supervisor.file"));
    }
    fs::hard_link(dir.join("supervisor.file"), release_dir.join("wksupervisor")).unwrap();
    copy_program(dir.join("bin/wk-api"), release_dir.join("daemon"));
    for name in BINARIES {
        fs::hard_link(release_dir.join("daemon"), release_dir.join(name)).unwrap();
    }
    symlink(release, dir.join("next")).unwrap();
    fs::rename(dir.join("next"), dir.join("current")).unwrap();
}

/// Command that runs the supervisor as `program`, without `WK_BIN_DIR`.
fn command_for_program(dir: &Path, program: impl AsRef<Path>) -> Command {
    let base_command = supervisor_command(dir);
    let mut command = Command::new(program.as_ref());
    command
        .args(base_command.as_std().get_args())
        .envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?))));
    command.env_remove("WK_BIN_DIR").kill_on_drop(true);
    command
}

fn release_of(pid: u32) -> String {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap();
    program.parent().and_then(Path::file_name).unwrap().to_string_lossy().into_owned()
}

async fn start_release(make_command: impl FnOnce(&Path) -> Command) -> TestNode {
    let builder = NodeBuilder::new("");
    deploy(builder.path(), "r1");
    let command = make_command(builder.path());
    let node = builder.spawn_with(|_| command);
    node.wait_for_status("started", |s| s.overall == "ready" && s.ops.is_empty()).await;
    node
}

/// Replaces the release under a running node, and checks status, a restart after a crash, `roll` and `reexec`.
async fn assert_upgrades(node: &TestNode) {
    node.status().await;
    deploy(node.dir(), "r2");
    assert!(node.status().await.instances.iter().all(|i| i.pending_restart == ["binary"]));
    fs::remove_dir_all(node.dir().join("r1")).unwrap();
    node.signal("api@0", Signal::SIGKILL).await;
    assert_eq!(release_of(node.wait_for_restart("api@0", 1).await.pid), "r2");
    node.wkctl_ok(&["roll", "--min-ready", "1ms"]).await;
    node.wkctl_ok(&["reexec"]).await;
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    let releases: BTreeSet<String> =
        status.instances.iter().map(|i| i.pid).chain([status.supervisor_pid]).map(release_of).collect();
    assert_eq!(releases, BTreeSet::from(["r2".to_owned()]));
    // The new supervisor follows the link too.
    deploy(node.dir(), "r3");
    assert!(node.status().await.instances.iter().all(|i| i.pending_restart == ["binary"]));
}

#[tokio::test]
async fn upgrades_when_started_through_symlink() {
    assert_upgrades(&start_release(|dir| command_for_program(dir, dir.join("current/wksupervisor"))).await).await;
}

#[tokio::test]
async fn upgrades_when_started_via_path() {
    let by_name = |dir: &Path| {
        let mut command = command_for_program(dir, "wksupervisor");
        command.env("PATH", dir.join("current"));
        command
    };
    assert_upgrades(&start_release(by_name).await).await;
}

#[tokio::test]
async fn upgrades_when_cwd_is_the_symlink() {
    let from_symlink_cwd = |dir: &Path| {
        let mut command = command_for_program(dir, "./wksupervisor");
        command.current_dir(dir.join("current")).env("PWD", dir.join("current"));
        command
    };
    assert_upgrades(&start_release(from_symlink_cwd).await).await;
}

#[tokio::test]
async fn adopts_old_release_daemons_without_state_file() {
    let make_command = |dir: &Path| command_for_program(dir, dir.join("current/wksupervisor"));
    let mut node = start_release(make_command).await;
    let pids = |status: wk_proto::supervisor::v1::Snapshot| status.instances.iter().map(|i| i.pid).collect::<Vec<_>>();
    let before = pids(node.status().await);
    node.kill_supervisor().await;
    fs::remove_file(node.runtime_dir().join("state")).unwrap();
    deploy(node.dir(), "r2");
    node.spawn_supervisor_with(make_command(node.dir()));
    assert_eq!(pids(node.wait_for_status("ready", |s| s.overall == "ready").await), before, "{}", node.output());
}
