//! Tests what happens when the machine has no more processes or descriptors. The test changes the limits of the running
//! supervisor.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests: a failure here is a failure of the test")]

use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::process::Command;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot, StatusRequest};

use crate::harness::{NodeBuilder, TestNode, WAIT_TIMEOUT, copy_program, signal_instance};

/// User without other processes, because the kernel counts all processes of a user together.
const UNUSED_UID: u32 = 54_321;

/// A limit: its option of `prlimit`, and its line in `/proc/<pid>/limits`.
type Resource = (&'static str, &'static str);
const PROCESSES: Resource = ("nproc", "Max processes");
const OPEN_FILES: Resource = ("nofile", "Max open files");

/// Sets the soft limit of a process, as the user of that process. `None`: raises it to the hard limit.
fn set_soft_limit(pid: u32, (option, line): Resource, value: Option<u64>) {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let hard = limits.lines().find_map(|l| l.strip_prefix(line)?.split_whitespace().nth(1)).unwrap();
    let soft = value.map_or_else(|| hard.to_owned(), |value| value.to_string());
    let user = std::fs::metadata(format!("/proc/{pid}")).unwrap().uid();
    let mut command = std::process::Command::new("prlimit");
    command.arg("--pid").arg(pid.to_string()).arg(format!("--{option}={soft}:"));
    if user != nix::unistd::geteuid().as_raw() {
        command.uid(user).gid(user);
    }
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Starts a node that runs as [`UNUSED_UID`].
fn spawn_as_unused_uid(builder: NodeBuilder) -> TestNode {
    let supervisor = builder.path().join("bin/wksupervisor");
    let child = builder.path().join("bin/wk-fault-child");
    copy_program(env!("CARGO_BIN_EXE_wksupervisor"), &supervisor);
    copy_program(std::fs::read_link(builder.path().join("bin/wk-api")).unwrap(), &child);
    for entry in
        std::fs::read_dir(builder.path().join("bin")).unwrap().flatten().filter(|e| e.file_type().unwrap().is_symlink())
    {
        std::fs::remove_file(entry.path()).unwrap();
        std::os::unix::fs::symlink(&child, entry.path()).unwrap();
    }
    chown_tree(builder.path());
    builder.spawn_with(|base_command| {
        let mut command = Command::new(supervisor);
        command
            .args(base_command.as_std().get_args())
            .envs(base_command.as_std().get_envs().filter_map(|(k, v)| Some((k, v?))));
        command.uid(UNUSED_UID).gid(UNUSED_UID).kill_on_drop(true);
        command
    })
}

fn chown_tree(path: &Path) {
    std::os::unix::fs::lchown(path, Some(UNUSED_UID), Some(UNUSED_UID)).unwrap();
    if path.is_dir() && !path.is_symlink() {
        std::fs::read_dir(path).unwrap().flatten().for_each(|e| chown_tree(&e.path()));
    }
}

fn pids(status: &Snapshot, excluded: &[&str]) -> Vec<(String, u32)> {
    let others = status.instances.iter().filter(|i| !excluded.contains(&i.name.as_str()));
    others.map(|i| (i.name.clone(), i.pid)).collect()
}

#[tokio::test]
async fn fault_30_failed_fork_is_retried_without_side_effects() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("the limit does not hold for us, and only root can become another user");
    }
    let node = spawn_as_unused_uid(NodeBuilder::new(""));
    let before = node.wait_for_status("ready", |s| s.overall == "ready").await;
    set_soft_limit(before.supervisor_pid, PROCESSES, Some(1));
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let spawn_failed =
        |i: &InstanceStatus| i.crash_loop && i.state() == State::Backoff && i.why.contains("spawn:EAGAIN");
    let backing_off =
        node.wait_for_instance("worker.user@0", "refused by the kernel again and again", spawn_failed).await;
    assert!(backing_off.why.contains("RLIMIT_NPROC"), "{}", backing_off.why);
    assert!(backing_off.why.contains("next try in"), "{}", backing_off.why);
    // Reading events and reloading normally use a new thread. They must succeed although no thread can be started.
    let events = node.wkctl_ok(&["events"]).await;
    assert!(events.contains("spawn:EAGAIN"), "{events}");
    assert!(events.contains("RLIMIT_NPROC"), "{events}");
    node.signal_supervisor(Signal::SIGHUP);
    node.wait_for_output("reload: no key differs").await;
    assert_eq!(
        pids(&node.status().await, &["worker.user@0"]),
        pids(&before, &["worker.user@0"]),
        "somebody else was disturbed"
    );
    set_soft_limit(before.supervisor_pid, PROCESSES, None);
    let after = node.wait_for_status("ready again", |s| s.overall == "ready").await;
    assert_eq!(pids(&after, &["worker.user@0"]), pids(&before, &["worker.user@0"]));
}

/// Snapshots of the node over a connection that is already open.
struct StatusWatch(tonic::Streaming<Snapshot>);

impl StatusWatch {
    async fn open(node: &TestNode) -> Self {
        let channel = wk_rpc::dial(node.runtime_dir().join("control.sock")).await.unwrap();
        Self(SupervisorClient::new(channel).watch_status(StatusRequest::default()).await.unwrap().into_inner())
    }

    async fn wait_until(
        &mut self,
        node: &TestNode,
        description: &str,
        predicate: impl Fn(&Snapshot) -> bool,
    ) -> Snapshot {
        let poll = async {
            loop {
                let snapshot = self.0.message().await.unwrap().expect("the supervisor lives");
                if predicate(&snapshot) {
                    return snapshot;
                }
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, poll).await.unwrap_or_else(|_| {
            panic!(
                "not {description}:\n{}{}",
                node.output(),
                std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap_or_default()
            )
        })
    }
}

fn instance<'a>(status: &'a Snapshot, name: &str) -> &'a InstanceStatus {
    status.instances.iter().find(|i| i.name == name).unwrap()
}

/// Number of failed accepts in the log of the supervisor.
fn failed_accepts(node: &TestNode) -> usize {
    std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap().matches("accept failed").count()
}

/// Uses up all free descriptors with connections. The reserved descriptors must be enough to replace dead daemons, even
/// daemons with public listeners.
async fn assert_restarts_at_fd_limit(killed: &[&str]) {
    let node = TestNode::start().await;
    let mut watch = StatusWatch::open(&node).await;
    let before = node.status().await;
    let supervisor = before.supervisor_pid;
    let open_fds = || std::fs::read_dir(format!("/proc/{supervisor}/fd")).unwrap().flatten().map(|e| e.file_name());
    let highest = open_fds().filter_map(|name| name.to_str()?.parse::<u64>().ok()).max().unwrap();
    set_soft_limit(supervisor, OPEN_FILES, Some(highest + 1));
    let mut conns = Vec::new();
    let started_at = Instant::now();
    while failed_accepts(&node) == 0 {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "{} callers:\n{}", conns.len(), node.output());
        conns.push(UnixStream::connect(node.runtime_dir().join("control.sock")).unwrap());
        // Poll, because nothing signals a change of the file.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Pause the supervisor during the kills, so that it learns of all these deaths at the same time.
    node.suspend_supervisor();
    killed.iter().for_each(|name| signal_instance(&before, name, Signal::SIGKILL));
    node.signal_supervisor(Signal::SIGCONT);
    let all_restarted =
        |s: &Snapshot| s.overall == "ready" && killed.iter().all(|name| instance(s, name).generation > 1);
    let after = watch.wait_until(&node, "replaced", all_restarted).await;
    assert_eq!(pids(&after, killed), pids(&before, killed));
    let log = std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap();
    assert!(!log.contains("EMFILE"), "{log}");
    drop(conns);
}

#[tokio::test]
async fn fault_29_restarts_daemon_at_fd_limit() {
    assert_restarts_at_fd_limit(&["gateway@0"]).await;
}

#[tokio::test]
async fn fault_29_restarts_several_daemons_at_fd_limit() {
    assert_restarts_at_fd_limit(&["gateway@0", "api@0", "worker.user@0"]).await;
}

/// The supervisor cannot open anything. It still watches live processes, waits to restart dead ones, and does not waste
/// CPU time on new connections.
#[tokio::test]
async fn fault_29_keeps_supervising_without_fds() {
    let node = TestNode::start().await;
    let mut watch = StatusWatch::open(&node).await;
    let before = node.status().await;
    let supervisor = before.supervisor_pid;
    set_soft_limit(supervisor, OPEN_FILES, Some(3));
    let started_at = Instant::now();
    let killed = ["plugin-host@0", "worker.user@0"];
    for name in killed {
        signal_instance(&before, name, Signal::SIGKILL);
        let spawn_failed = |s: &Snapshot| {
            instance(s, name).state() == State::Backoff && instance(s, name).why.contains("spawn:EMFILE")
        };
        let status = watch.wait_until(&node, "refused by the kernel", spawn_failed).await;
        assert!(instance(&status, name).why.contains("RLIMIT_NOFILE"), "{}", instance(&status, name).why);
    }
    // A failed accept is repeated only after a pause.
    let conn = UnixStream::connect(node.runtime_dir().join("control.sock")).unwrap();
    let mut status = watch.wait_until(&node, "a caller waits", |_| failed_accepts(&node) >= 3).await;
    let count = failed_accepts(&node);
    let attempts_max = 2 * (started_at.elapsed().as_millis() / 50 + 1);
    assert!(u128::try_from(count).unwrap() <= attempts_max, "{count} tries, at most {attempts_max} with their pauses");
    assert_eq!(pids(&status, &killed), pids(&before, &killed), "somebody else was disturbed");
    set_soft_limit(supervisor, OPEN_FILES, None);
    status = watch.wait_until(&node, "ready again", |s| s.overall == "ready").await;
    assert_eq!((pids(&status, &killed), status.supervisor_pid), (pids(&before, &killed), supervisor));
    assert_eq!(node.status().await.overall, "ready", "callers are let in again");
    drop(conn);
}
