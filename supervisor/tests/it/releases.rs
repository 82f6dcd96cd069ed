//! Tests of releases that have their own folders, behind a link `current`.

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use nix::sys::signal::Signal;
use tokio::process::Command;

use crate::node::{BINARIES, Node, Plan, command, copy_program};

/// Installs a release and points `current` to it. The releases share one supervisor file, because it is large.
fn deploy(dir: &Path, release: &str) {
    let folder = dir.join(release);
    fs::create_dir(&folder).unwrap();
    if !dir.join("supervisor.file").exists() {
        copy_program(env!("CARGO_BIN_EXE_wksupervisor"), dir.join("supervisor.file"));
    }
    fs::hard_link(dir.join("supervisor.file"), folder.join("wksupervisor")).unwrap();
    copy_program(dir.join("bin/wk-api"), folder.join("daemon"));
    for name in BINARIES {
        fs::hard_link(folder.join("daemon"), folder.join(name)).unwrap();
    }
    symlink(release, dir.join("next")).unwrap();
    fs::rename(dir.join("next"), dir.join("current")).unwrap();
}

/// Command that runs the supervisor as `program`, without `WK_BIN_DIR`.
fn run_as(dir: &Path, program: impl AsRef<Path>) -> Command {
    let (direct, mut run) = (command(dir), Command::new(program.as_ref()));
    run.args(direct.as_std().get_args()).envs(direct.as_std().get_envs().filter_map(|(k, v)| Some((k, v?))));
    run.env_remove("WK_BIN_DIR").kill_on_drop(true);
    run
}

fn release_of(pid: u32) -> String {
    let program = fs::read_link(format!("/proc/{pid}/exe")).unwrap();
    program.parent().and_then(Path::file_name).unwrap().to_string_lossy().into_owned()
}

async fn start(run: impl FnOnce(&Path) -> Command) -> Node {
    let plan = Plan::new("");
    deploy(plan.path(), "r1");
    let run = run(plan.path());
    let node = plan.spawn_as(|_| run);
    node.wait("started", |s| s.overall == "ready" && s.ops.is_empty()).await;
    node
}

/// Replaces the release under a running node, and checks status, a restart after a crash, `roll` and `reexec`.
async fn upgrade(node: &Node) {
    node.status().await;
    deploy(node.dir(), "r2");
    assert!(node.status().await.instances.iter().all(|i| i.pending_restart == ["binary"]));
    fs::remove_dir_all(node.dir().join("r1")).unwrap();
    node.signal("api@0", Signal::SIGKILL).await;
    assert_eq!(release_of(node.wait_back("api@0", 1).await.pid), "r2");
    node.must_wkctl(&["roll", "--min-ready", "1ms"]).await;
    node.must_wkctl(&["reexec"]).await;
    let status = node.wait("ready", |s| s.overall == "ready").await;
    let releases: BTreeSet<String> = status.instances.iter().map(|i| i.pid).chain([status.supervisor_pid]).map(release_of).collect();
    assert_eq!(releases, BTreeSet::from(["r2".to_owned()]));
    // The new supervisor follows the link too.
    deploy(node.dir(), "r3");
    assert!(node.status().await.instances.iter().all(|i| i.pending_restart == ["binary"]));
}

#[tokio::test]
async fn a_node_started_through_the_link_runs_the_new_release() {
    upgrade(&start(|dir| run_as(dir, dir.join("current/wksupervisor"))).await).await;
}

#[tokio::test]
async fn a_node_started_by_name_runs_the_new_release() {
    let by_name = |dir: &Path| {
        let mut run = run_as(dir, "wksupervisor");
        run.env("PATH", dir.join("current"));
        run
    };
    upgrade(&start(by_name).await).await;
}

#[tokio::test]
async fn a_node_started_inside_the_link_runs_the_new_release() {
    let inside = |dir: &Path| {
        let mut run = run_as(dir, "./wksupervisor");
        run.current_dir(dir.join("current")).env("PWD", dir.join("current"));
        run
    };
    upgrade(&start(inside).await).await;
}

#[tokio::test]
async fn daemons_of_the_old_release_are_adopted_without_a_record() {
    let run = |dir: &Path| run_as(dir, dir.join("current/wksupervisor"));
    let mut node = start(run).await;
    let pids = |status: wk_proto::supervisor::v1::Snapshot| status.instances.iter().map(|i| i.pid).collect::<Vec<_>>();
    let before = pids(node.status().await);
    node.kill_supervisor().await;
    fs::remove_file(node.runtime().join("state")).unwrap();
    deploy(node.dir(), "r2");
    node.spawn_supervisor_as(run(node.dir()));
    assert_eq!(pids(node.wait("ready", |s| s.overall == "ready").await), before, "{}", node.out());
}
