//! Tests rows of the fault catalogue (`faults.md`) with real processes: slow starts, hangs, logs and the runtime
//! folder.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_proto::node::v1::{StallReport, State, WatchRequest};

use crate::harness::{FAULTS_DIR, NodeBuilder, POLL, TestNode, remove_dir};

/// A start that takes longer than its timeout is not ended while the daemon makes progress.
#[tokio::test]
async fn fault_10_start_with_progress_outlives_its_timeout() {
    let node = NodeBuilder::new("supervisor:\n  daemons:\n    api: {startTimeout: 2s}")
        .with_fault("api@0", "busy=4000")
        .spawn();
    let api = node.wait_for_instance("api@0", "late", |i| i.why.contains("still working")).await;
    assert_eq!(api.state(), State::Starting);
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(node.instance("api@0").await.generation, 1);
}

/// The executor of a daemon is blocked, although its other threads continue. Another daemon reports it, and it is
/// killed and replaced.
#[tokio::test]
async fn rows_12_and_13_blocked_executor_is_a_hang() {
    let node = NodeBuilder::new("").with_fault("worker.user@0", "hang-on-usr1 once").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let old = node.instance("worker.user@0").await;
    let channel = wk_rpc::dial(node.runtime_dir().join("node.sock")).await.unwrap();
    let mut client = NodeTableClient::new(channel);
    let table = client
        .watch(WatchRequest { instance: "test".into() })
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap()
        .unwrap();
    let incarnation = table.instances.iter().find(|i| i.name == "worker.user@0").unwrap().incarnation;
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_for_daemon_event("worker.user@0", "hangs").await;
    let report =
        StallReport { reporter: "test".into(), instance: "worker.user@0".into(), incarnation, stalled_ms: 2000 };
    client.report_stall(report).await.unwrap();
    node.wait_for_restart("worker.user@0", old.generation).await;
    // The reason shows that the probe found the hang, and not a later liveness check.
    node.wait_for_output("hang: no answer to a probe, ended by signal 6 (ABRT)").await;
    let events = node.wkctl_ok(&["events"]).await;
    assert!(events.contains("ended by signal 6 (ABRT)"), "{events}");
}

#[tokio::test]
async fn fault_18_closed_health_socket_is_a_hang() {
    let node = NodeBuilder::new("").with_fault("worker.push@0", "health-closes-on-usr1 once").spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    node.signal("worker.push@0", Signal::SIGUSR1).await;
    node.wait_for_restart("worker.push@0", 1).await;
    node.wait_for_output("hang: health connection lost").await;
}

/// Each daemon writes directly to its log file, so it continues while the supervisor is stopped.
#[tokio::test]
async fn fault_25_daemon_logs_while_supervisor_is_stopped() {
    let node = TestNode::start().await;
    node.set_fault("worker.user@0", "flood=16");
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_daemon_events("next", |events| {
        events.iter().find(|(instance, generation, _)| instance == "worker.user@0" && generation == "2").cloned()
    })
    .await;
    node.suspend_supervisor();
    let log = node.dir().join("logs/worker.user@0.log");
    let is_large = async || Ok(std::fs::metadata(&log).is_ok_and(|metadata| metadata.len() >= 16 << 20));
    let written = POLL.until_true("16 MiB in the log", is_large).await;
    node.signal_supervisor(Signal::SIGCONT);
    written.expect("16 MiB in its log");
    node.wait_for_restart("worker.user@0", old.generation).await;
}

/// A log over its size limit is rotated while the daemon writes to it. Lines written afterwards still appear in
/// `wkctl why`.
#[tokio::test]
async fn log_is_rotated_while_daemon_runs() {
    let node = NodeBuilder::new("supervisor:\n  logBytes: 64KB")
        .with_fault("worker.user@0", "flood=1 exit-on-usr1=78")
        .spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let log = node.dir().join("logs/worker.user@0.log");
    let rotated = node.dir().join("logs/worker.user@0.log.1");
    let size = |path: &std::path::Path| std::fs::metadata(path).map_or(0, |m| m.len());
    node.wait_until("a rotation at the next check", || size(&rotated) != 0 && size(&log) <= 64 << 10).await;
    assert!(size(&rotated) <= 64 << 10, "the old file is bounded too: {}", size(&rotated));
    let before = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGUSR1).await;
    node.wait_for_status("given up", |s| s.instances.iter().any(|i| i.name == "worker.user@0" && i.pid == 0)).await;
    let output = node.wkctl(&["why", "worker.user@0"]).await;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("the last word: 78"), "generation {}: {text}", before.generation);
}

#[tokio::test]
async fn fault_26_full_stdout_pipe_does_not_block() {
    let (reader, full_pipe) = std::io::pipe().unwrap();
    let size = usize::try_from(fcntl(&full_pipe, FcntlArg::F_SETPIPE_SZ(4_096)).unwrap()).unwrap();
    let mut full_pipe = std::fs::File::from(std::os::fd::OwnedFd::from(full_pipe));
    full_pipe.write_all(&vec![b'.'; size]).unwrap();
    let node = NodeBuilder::new("").spawn_with_stdout(full_pipe);
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_restart("worker.user@0", old.generation).await;
    drop(reader);
}

#[tokio::test]
async fn fault_27_daemon_runs_without_log_folder() {
    let node = TestNode::start().await;
    let logs = node.dir().join("logs");
    let moved_logs = node.dir().join("away");
    std::fs::rename(&logs, &moved_logs).unwrap();
    std::fs::write(&logs, "no folder").unwrap();
    node.set_fault("worker.user@0", "log=nowhere_to_write");
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_restart("worker.user@0", old.generation).await;
    let supervisor_log = || std::fs::read_to_string(moved_logs.join("supervisor.log")).unwrap();
    let is_logged = async || {
        Ok(["log cannot be opened, using the supervisor's log", "nowhere to write"]
            .iter()
            .all(|line| supervisor_log().contains(line)))
    };
    assert!(POLL.until_true("both lines", is_logged).await.is_ok(), "{}", supervisor_log());
}

/// The supervisor as the first process of a container: it handles SIGTERM, reaps orphans, and exits when all daemons
/// are down.
#[tokio::test]
async fn fault_39_as_pid_1_reaps_orphans_and_exits() {
    let unshare = |base_command: tokio::process::Command| {
        let mut command = tokio::process::Command::new("unshare");
        command.args(["--pid", "--fork", "--mount-proc", "--kill-child"]).arg(base_command.as_std().get_program());
        command.args(base_command.as_std().get_args());
        command.envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?)))).kill_on_drop(true);
        command
    };
    let probe = std::process::Command::new("unshare").args(["--pid", "--fork", "--mount-proc", "true"]).status();
    if !probe.is_ok_and(|s| s.success()) {
        return wk_testkit::skip("no process namespace can be made");
    }
    let mut node = NodeBuilder::new("").with_fault("api@0", "orphan").spawn_with(unshare);
    let status = node.wait_for_status("ready", |s| s.overall == "ready").await;
    assert_eq!(status.supervisor_pid, 1);
    let init = node.wrapped_supervisor_pid().await;
    let orphan_count = || {
        let list = std::fs::read_to_string(format!("/proc/{init}/task/{init}/children")).unwrap_or_default();
        list.split_whitespace().count().saturating_sub(7)
    };
    node.wait_until("that orphans are reaped", || orphan_count() == 0).await;
    kill(Pid::from_raw(i32::try_from(init).unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
    node.wait_for_output("clean 7").await;
}

#[tokio::test]
async fn fault_49_starts_despite_stale_socket() {
    let builder = NodeBuilder::new("");
    let runtime = builder.path().join("r/1001");
    std::fs::create_dir_all(&runtime).unwrap();
    drop(std::os::unix::net::UnixListener::bind(runtime.join("control.sock")).unwrap());
    let node = builder.spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
}

#[tokio::test]
async fn fault_51_control_socket_is_closed_to_others() {
    let node = TestNode::start().await;
    let mode = |path: &std::path::Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&node.runtime_dir()) & 0o022, 0, "nobody else puts a socket there");
    assert_eq!(mode(&node.runtime_dir().join("control.sock")) & 0o117, 0, "not for others");
}

/// Another program has deleted everything in the runtime folder. The sockets and the state file are created again, and
/// the daemons keep running.
#[tokio::test]
async fn fault_50_recreates_deleted_runtime_folder() {
    // The sandbox is off: the test creates the folder of the faults again, and the sandbox rules of running daemons
    // would only allow the old folder.
    let mut node = NodeBuilder::new("supervisor: {sandbox: false}").spawn();
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    remove_dir(&node.runtime_dir());
    std::fs::create_dir_all(node.dir().join(FAULTS_DIR)).unwrap();
    let status = node.wait_for_status("reachable again", |s| s.overall == "ready").await;
    let pids = |s: &wk_proto::supervisor::v1::Snapshot| {
        s.instances.iter().map(|i| (i.name.clone(), i.pid)).collect::<Vec<_>>()
    };
    assert_eq!((pids(&status), status.supervisor_pid), (pids(&before), before.supervisor_pid));
    node.wait_for_output("the runtime folder was cleaned").await;
    // The two sockets are created again independently.
    POLL.assert("a new node.sock", async || wk_rpc::dial(node.runtime_dir().join("node.sock")).await.is_ok()).await;
    let old = node.instance("worker.user@0").await;
    node.signal("worker.user@0", Signal::SIGKILL).await;
    node.wait_for_restart("worker.user@0", old.generation).await;
    assert!(node.runtime_dir().join("state").exists(), "the record is there for a successor");
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "{}", node.output());
}
