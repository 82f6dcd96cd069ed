//! Tests of a reexec of the supervisor (catalogue row 52).

#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::VecDeque;
use std::io::Read as _;
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use nix::sys::signal::Signal;
use tokio::process::Command;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::HelloRequest;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_supervisor::limits::CONTROL_BACKLOG;

use crate::harness::{NodeBuilder, TestNode, copy_program};

/// Starts a node whose supervisor has its own program file, which the test may replace.
fn spawn_with_own_binary(builder: NodeBuilder) -> (TestNode, PathBuf) {
    let path = builder.path().join("wksupervisor");
    install(Path::new(env!("CARGO_BIN_EXE_wksupervisor")), &path);
    let node = builder.spawn_with(|base_command| {
        let mut command = Command::new(&path);
        command.args(base_command.as_std().get_args());
        command.envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?)))).kill_on_drop(true);
        command
    });
    (node, path)
}

/// Replaces the program in the same way as a package does: a new file is renamed to the old name.
fn install(from: &Path, to: &Path) {
    let staged = to.with_extension("new");
    copy_program(from, &staged);
    std::fs::rename(staged, to).unwrap();
}

fn incarnations(status: &wk_proto::supervisor::v1::Snapshot) -> Vec<(String, u32, u64, u32)> {
    status.instances.iter().map(|i| (i.name.clone(), i.pid, i.generation, i.restarts)).collect()
}

async fn exec_id(node: &TestNode) -> u64 {
    let channel = wk_rpc::dial(node.runtime_dir().join("control.sock")).await.unwrap();
    SupervisorClient::new(channel).hello(HelloRequest::default()).await.unwrap().into_inner().exec
}

#[tokio::test]
async fn fault_52_reexec_refuses_no_connection() {
    let (node, path) = spawn_with_own_binary(NodeBuilder::new(""));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let before = node.status().await;
    let stop = Arc::new(AtomicBool::new(false));
    let connects = Arc::new(AtomicU32::new(0));
    let socket = node.runtime_dir().join("control.sock");
    let connector = std::thread::spawn({
        let stop = stop.clone();
        let connects = connects.clone();
        move || {
            let mut waiting = VecDeque::new();
            while !stop.load(Ordering::Relaxed) {
                let conn = std::os::unix::net::UnixStream::connect(&socket).expect("the control socket refuses");
                // This fails only if the supervisor has closed the connection already.
                drop(conn.shutdown(Shutdown::Write));
                waiting.push_back(conn);
                // A slow supervisor must not get a full backlog, in which the test's own calls would fail.
                if waiting.len() > CONTROL_BACKLOG.unsigned_abs() as usize / 2 {
                    // The supervisor closes a connection after it has accepted it, with or without a reset.
                    drop(waiting.pop_front().unwrap().read_to_end(&mut Vec::new()));
                }
                connects.fetch_add(1, Ordering::Relaxed);
                std::thread::park_timeout(std::time::Duration::from_millis(1));
            }
        }
    });
    for _ in 0..5 {
        install(Path::new(env!("CARGO_BIN_EXE_wksupervisor")), &path);
        let old_exec_id = exec_id(&node).await;
        let text = node.wkctl_ok(&["reexec"]).await;
        node.wkctl_ok(&["status"]).await;
        assert!(text.contains("continues as"), "{text}");
        assert_ne!(exec_id(&node).await, old_exec_id);
        let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
        assert_eq!(
            (incarnations(&status), status.supervisor_pid),
            (incarnations(&before), before.supervisor_pid),
            "{}",
            node.output()
        );
        assert_eq!((status.epoch, &status.addresses, status.admitted), (before.epoch, &before.addresses, true));
        assert!(status.instances.iter().all(|i| !i.adopted), "still the parent");
    }
    stop.store(true, Ordering::Relaxed);
    connector.join().unwrap();
    assert!(connects.load(Ordering::Relaxed) > 5);
    assert!(!std::fs::exists(path.with_extension("new")).unwrap());
}

/// The process is still the parent of its daemons: it gets their exit codes, and can replace and drain them.
#[tokio::test]
async fn supervisor_stays_parent_after_reexec() {
    let (mut node, _) = spawn_with_own_binary(NodeBuilder::new("").with_fault("worker.user@0", "exit-on-usr1=42 once"));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let old_exec_id = exec_id(&node).await;
    node.signal_supervisor(Signal::SIGUSR2);
    node.wait_for_reexec(old_exec_id).await;
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_for_restart("worker.user@0", old.generation).await;
    node.wait_for_output("worker.user@0 exit 42;").await;
    let gateway = node.instance("gateway@0").await;
    node.signal("gateway@0", Signal::SIGSTOP).await;
    node.wait_for_restart("gateway@0", gateway.generation).await;
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    node.wait_for_output("clean 7").await;
    assert!(node.processes().is_empty());
}

#[tokio::test]
async fn fault_52_bad_binary_leaves_old_supervisor_running() {
    let (node, path) = spawn_with_own_binary(NodeBuilder::new(""));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let before = node.status().await;
    let old_exec_id = exec_id(&node).await;
    for (text, expected) in
        [("#!/bin/sh\necho no such state >&2; exit 3\n", "no such state"), ("no program", "does not start")]
    {
        let staged = path.with_extension("new");
        std::fs::write(&staged, text).unwrap();
        std::fs::set_permissions(&staged, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::rename(staged, &path).unwrap();
        let output = node.wkctl(&["reexec"]).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(6), "{output:?}");
        assert!(stderr.contains(expected), "{output:?}");
    }
    std::fs::remove_file(&path).unwrap();
    assert_eq!(node.wkctl(&["reexec"]).await.status.code(), Some(6));
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!((incarnations(&status), exec_id(&node).await), (incarnations(&before), old_exec_id));
    node.wkctl_ok(&["restart", "worker.user"]).await;
}

/// A signal during the reexec is not lost, and does not kill the process.
#[tokio::test]
async fn sigterm_during_reexec_stops_the_node() {
    let (mut node, _) = spawn_with_own_binary(NodeBuilder::new(""));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal_supervisor(Signal::SIGUSR2);
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    assert!(node.processes().is_empty());
}

#[tokio::test]
async fn reexec_is_refused_during_operation_and_misses_no_crash() {
    let (node, _) = spawn_with_own_binary(NodeBuilder::new("").with_fault("worker.user@0", "holds"));
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let (restarted, refused) = tokio::join!(node.wkctl_ok(&["restart", "worker.user"]), async {
        node.wait_for_instance("worker.user@0", "draining", |i| i.state() == State::Draining).await;
        let refused = node.wkctl(&["reexec"]).await;
        node.set_fault("worker.user@0", "");
        refused
    });
    assert_eq!(refused.status.code(), Some(75), "{refused:?} {restarted}");
    let gateway = node.instance("gateway@0").await;
    let (_, _) = tokio::join!(node.wkctl_ok(&["reexec"]), node.signal("gateway@0", Signal::SIGKILL));
    node.wait_for_restart("gateway@0", gateway.generation).await;
}
