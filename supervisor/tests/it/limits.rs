//! Tests what happens when the machine has no more processes or descriptors. The test changes the limits of the running supervisor.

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

use crate::node::{Node, PATIENCE, Plan, copy_program, signal_known};

/// User without other processes, because the kernel counts all processes of a user together.
const LONELY: u32 = 54_321;

/// A limit: its option of `prlimit`, and its line in `/proc/<pid>/limits`.
type Resource = (&'static str, &'static str);
const PROCESSES: Resource = ("nproc", "Max processes");
const FILES: Resource = ("nofile", "Max open files");

/// Sets the soft limit of a process, as the user of that process. `None`: raises it to the hard limit.
fn limit(pid: u32, (option, line): Resource, most: Option<u64>) {
    let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
    let hard = limits.lines().find_map(|l| l.strip_prefix(line)?.split_whitespace().nth(1)).unwrap();
    let soft = most.map_or_else(|| hard.to_owned(), |most| most.to_string());
    let user = std::fs::metadata(format!("/proc/{pid}")).unwrap().uid();
    let mut command = std::process::Command::new("prlimit");
    command.arg("--pid").arg(pid.to_string()).arg(format!("--{option}={soft}:"));
    if user != nix::unistd::geteuid().as_raw() {
        command.uid(user).gid(user);
    }
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Starts a node that runs as [`LONELY`].
fn run_as_lonely(plan: Plan) -> Node {
    let (supervisor, child) = (plan.path().join("bin/wksupervisor"), plan.path().join("bin/wk-fault-child"));
    copy_program(env!("CARGO_BIN_EXE_wksupervisor"), &supervisor);
    copy_program(std::fs::read_link(plan.path().join("bin/wk-api")).unwrap(), &child);
    for entry in std::fs::read_dir(plan.path().join("bin")).unwrap().flatten().filter(|e| e.file_type().unwrap().is_symlink()) {
        std::fs::remove_file(entry.path()).unwrap();
        std::os::unix::fs::symlink(&child, entry.path()).unwrap();
    }
    give(plan.path());
    plan.spawn_as(|direct| {
        let mut command = Command::new(supervisor);
        command.args(direct.as_std().get_args()).envs(direct.as_std().get_envs().filter_map(|(k, v)| Some((k, v?))));
        command.uid(LONELY).gid(LONELY).kill_on_drop(true);
        command
    })
}

fn give(path: &Path) {
    std::os::unix::fs::lchown(path, Some(LONELY), Some(LONELY)).unwrap();
    if path.is_dir() && !path.is_symlink() {
        std::fs::read_dir(path).unwrap().flatten().for_each(|e| give(&e.path()));
    }
}

fn pids(status: &Snapshot, without: &[&str]) -> Vec<(String, u32)> {
    let others = status.instances.iter().filter(|i| !without.contains(&i.name.as_str()));
    others.map(|i| (i.name.clone(), i.pid)).collect()
}

#[tokio::test]
async fn row_30_a_fork_that_fails_is_tried_again_and_disturbs_nobody() {
    if !nix::unistd::geteuid().is_root() {
        return wk_testkit::skip("the limit does not hold for us, and only root can become another user");
    }
    let node = run_as_lonely(Plan::new(""));
    let before = node.wait("ready", |s| s.overall == "ready").await;
    limit(before.supervisor_pid, PROCESSES, Some(1));
    node.signal("worker.user@0", Signal::SIGKILL).await;
    let refused = |i: &InstanceStatus| i.crash_loop && i.state() == State::Backoff && i.why.contains("spawn:EAGAIN");
    let waits = node.wait_instance("worker.user@0", "refused by the kernel again and again", refused).await;
    assert!(waits.why.contains("RLIMIT_NPROC") && waits.why.contains("next try in"), "{}", waits.why);
    // Reading events and reloading normally use a new thread. They must succeed although no thread can be started.
    let events = node.must_wkctl(&["events"]).await;
    assert!(events.contains("spawn:EAGAIN") && events.contains("RLIMIT_NPROC"), "{events}");
    node.signal_supervisor(Signal::SIGHUP);
    node.said("reload: no key differs").await;
    assert_eq!(pids(&node.status().await, &["worker.user@0"]), pids(&before, &["worker.user@0"]), "somebody else was disturbed");
    limit(before.supervisor_pid, PROCESSES, None);
    let after = node.wait("ready again", |s| s.overall == "ready").await;
    assert_eq!(pids(&after, &["worker.user@0"]), pids(&before, &["worker.user@0"]));
}

/// Snapshots of the node over a connection that is already open.
struct Watch(tonic::Streaming<Snapshot>);

impl Watch {
    async fn open(node: &Node) -> Self {
        let channel = wk_rpc::dial(node.runtime().join("control.sock")).await.unwrap();
        Self(SupervisorClient::new(channel).watch_status(StatusRequest::default()).await.unwrap().into_inner())
    }

    async fn until(&mut self, node: &Node, what: &str, wanted: impl Fn(&Snapshot) -> bool) -> Snapshot {
        let look = async {
            loop {
                let picture = self.0.message().await.unwrap().expect("the supervisor lives");
                if wanted(&picture) {
                    return picture;
                }
            }
        };
        tokio::time::timeout(PATIENCE, look).await.unwrap_or_else(|_| {
            panic!("not {what}:\n{}{}", node.out(), std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap_or_default())
        })
    }
}

fn instance<'a>(status: &'a Snapshot, name: &str) -> &'a InstanceStatus {
    status.instances.iter().find(|i| i.name == name).unwrap()
}

/// Number of failed accepts in the log of the supervisor.
fn turned_away(node: &Node) -> usize {
    std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap().matches("accept failed").count()
}

/// Uses up all free descriptors with connections. The reserved descriptors must be enough to replace dead daemons, even daemons with public
/// listeners.
async fn replaced_without_a_free_descriptor(dead: &[&str]) {
    let node = Node::start().await;
    let mut watch = Watch::open(&node).await;
    let before = node.status().await;
    let supervisor = before.supervisor_pid;
    let open = || std::fs::read_dir(format!("/proc/{supervisor}/fd")).unwrap().flatten().map(|e| e.file_name());
    let highest = open().filter_map(|name| name.to_str()?.parse::<u64>().ok()).max().unwrap();
    limit(supervisor, FILES, Some(highest + 1));
    let (mut callers, began) = (Vec::new(), Instant::now());
    while turned_away(&node) == 0 {
        assert!(began.elapsed() < PATIENCE, "{} callers:\n{}", callers.len(), node.out());
        callers.push(UnixStream::connect(node.runtime().join("control.sock")).unwrap());
        // Poll, because nothing signals a change of the file.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Pause the supervisor during the kills, so that it learns of all these deaths at the same time.
    node.hang_supervisor();
    dead.iter().for_each(|name| signal_known(&before, name, Signal::SIGKILL));
    node.signal_supervisor(Signal::SIGCONT);
    let back = |s: &Snapshot| s.overall == "ready" && dead.iter().all(|name| instance(s, name).generation > 1);
    let after = watch.until(&node, "replaced", back).await;
    assert_eq!(pids(&after, dead), pids(&before, dead));
    let log = std::fs::read_to_string(node.dir().join("logs/supervisor.log")).unwrap();
    assert!(!log.contains("EMFILE"), "{log}");
    drop(callers);
}

#[tokio::test]
async fn row_29_without_a_free_descriptor_a_dead_daemon_is_replaced() {
    replaced_without_a_free_descriptor(&["gateway@0"]).await;
}

#[tokio::test]
async fn row_29_without_a_free_descriptor_daemons_that_die_together_are_replaced() {
    replaced_without_a_free_descriptor(&["gateway@0", "api@0", "worker.user@0"]).await;
}

/// The supervisor cannot open anything. It still watches live processes, waits to restart dead ones, and does not waste CPU time on new
/// connections.
#[tokio::test]
async fn row_29_without_descriptors_the_watch_goes_on() {
    let node = Node::start().await;
    let mut watch = Watch::open(&node).await;
    let before = node.status().await;
    let supervisor = before.supervisor_pid;
    limit(supervisor, FILES, Some(3));
    let began = Instant::now();
    let dead = ["plugin-host@0", "worker.user@0"];
    for name in dead {
        signal_known(&before, name, Signal::SIGKILL);
        let refused = |s: &Snapshot| instance(s, name).state() == State::Backoff && instance(s, name).why.contains("spawn:EMFILE");
        let status = watch.until(&node, "refused by the kernel", refused).await;
        assert!(instance(&status, name).why.contains("RLIMIT_NOFILE"), "{}", instance(&status, name).why);
    }
    // A failed accept is repeated only after a pause.
    let caller = UnixStream::connect(node.runtime().join("control.sock")).unwrap();
    let mut status = watch.until(&node, "a caller waits", |_| turned_away(&node) >= 3).await;
    let (count, most) = (turned_away(&node), 2 * (began.elapsed().as_millis() / 50 + 1));
    assert!(u128::try_from(count).unwrap() <= most, "{count} tries, at most {most} with their pauses");
    assert_eq!(pids(&status, &dead), pids(&before, &dead), "somebody else was disturbed");
    limit(supervisor, FILES, None);
    status = watch.until(&node, "ready again", |s| s.overall == "ready").await;
    assert_eq!((pids(&status, &dead), status.supervisor_pid), (pids(&before, &dead), supervisor));
    assert_eq!(node.status().await.overall, "ready", "callers are let in again");
    drop(caller);
}
