//! Test harness: runs a supervisor in a temporary folder, with daemons that misbehave on request (`tests/fault-child`).

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests: a failure here is a failure of the test")]

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{HelloRequest, InstanceStatus, Snapshot, StatusRequest};
use wk_testkit::node::watch_status;
use wk_testkit::poll::Poller;

/// Folder with the fault files of the daemons, relative to the test's folder. It is in the runtime folder, where every
/// daemon may write.
pub(crate) const FAULTS_DIR: &str = "r/1001/faults";

/// Timeout of every wait. A busy machine needs a few seconds.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL: Poller = Poller::new(WAIT_TIMEOUT).every(Duration::from_millis(5));
pub(crate) const BINARIES: [&str; 5] = ["wk-cluster", "wk-gateway", "wk-api", "wk-worker", "wk-plugin-host"];

pub(crate) struct TestNode {
    dir: tempfile::TempDir,
    supervisor: Child,
}

/// Folder, configuration and binaries of a node that is not running yet.
pub(crate) struct NodeBuilder {
    dir: tempfile::TempDir,
}

impl NodeBuilder {
    pub(crate) fn new(extra_config: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("wks").tempdir().unwrap();
        let bin = dir.path().join("bin");
        std::fs::create_dir_all(&bin).unwrap();
        std::fs::create_dir_all(dir.path().join(FAULTS_DIR)).unwrap();
        let target_dir = Path::new(env!("CARGO_BIN_EXE_wksupervisor")).parent().unwrap();
        let fault_child = target_dir.join("examples/wk-fault-child");
        assert!(
            fault_child.exists(),
            "{} is missing: run the tests of the whole package, which build it",
            fault_child.display()
        );
        for name in BINARIES {
            symlink(&fault_child, bin.join(name)).unwrap();
        }
        let root = dir.path().display();
        let text = format!(
            "rootDir: {root}\naddr: tcp://127.0.0.1:0\nwsAddr: ws://127.0.0.1:0\nhttpAddr: 127.0.0.1:0\n\
             manager:\n  addr: 127.0.0.1:0\n{extra_config}\n"
        );
        std::fs::write(dir.path().join("wukongim.yaml"), text).unwrap();
        Self { dir }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Appends text to the configuration.
    pub(crate) fn with_config(self, text: &str) -> Self {
        let path = self.dir.path().join("wukongim.yaml");
        let old = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, format!("{old}{text}\n")).unwrap();
        self
    }

    /// Sets the faults of one instance.
    pub(crate) fn with_fault(self, instance: &str, faults: &str) -> Self {
        std::fs::write(self.dir.path().join(FAULTS_DIR).join(instance), faults).unwrap();
        self
    }

    /// Starts the node, with changes to the command that runs the supervisor.
    pub(crate) fn spawn_with(self, customize: impl FnOnce(Command) -> Command) -> TestNode {
        let supervisor = spawn_command(self.dir.path(), customize(supervisor_command(self.dir.path())));
        TestNode { dir: self.dir, supervisor }
    }

    /// Starts the node with its standard output on a terminal or pipe.
    pub(crate) fn spawn_with_stdout(self, stdout: std::fs::File) -> TestNode {
        let supervisor = supervisor_command(self.dir.path()).stdout(stdout).stderr(Stdio::null()).spawn().unwrap();
        TestNode { dir: self.dir, supervisor }
    }

    pub(crate) fn spawn(self) -> TestNode {
        let supervisor = spawn_default(self.dir.path());
        TestNode { dir: self.dir, supervisor }
    }
}

fn spawn_default(dir: &Path) -> Child {
    spawn_command(dir, supervisor_command(dir))
}

fn spawn_command(dir: &Path, mut command: Command) -> Child {
    let log = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("out")).unwrap();
    command.stdout(log.try_clone().unwrap()).stderr(log);
    command.spawn().unwrap()
}

/// Copies a program in a separate process. If this process had the new file open for writing, a child that another test
/// is starting could inherit the descriptor for a moment. The kernel does not execute a file that is open for writing.
pub(crate) fn copy_program(from: impl AsRef<Path>, to: impl AsRef<Path>) {
    let copied = std::process::Command::new("cp").arg(from.as_ref()).arg(to.as_ref()).status().unwrap();
    assert!(copied.success(), "cp {} {}", from.as_ref().display(), to.as_ref().display());
}

/// Command `wksupervisor run` for a folder.
pub(crate) fn supervisor_command(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_wksupervisor"));
    command.arg("run").arg("--config").arg(dir.join("wukongim.yaml")).arg("--runtime").arg(dir.join("r"));
    command
        .env("WK_BIN_DIR", dir.join("bin"))
        .env("WK_FAULTS", dir.join(FAULTS_DIR))
        .env("XDG_STATE_HOME", dir.join("state"))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

impl TestNode {
    pub(crate) async fn start() -> Self {
        let node = NodeBuilder::new("").spawn();
        node.wait_for_status("ready", |s| s.overall == "ready").await;
        node
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn runtime_dir(&self) -> PathBuf {
        self.dir.path().join("r/1001")
    }

    pub(crate) fn set_fault(&self, instance: &str, faults: &str) {
        std::fs::write(self.dir.path().join(FAULTS_DIR).join(instance), faults).unwrap();
    }

    pub(crate) fn output(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("out")).unwrap_or_default()
    }

    /// Waits until this text is in the output. A separate thread writes the output, so it can be late.
    pub(crate) async fn wait_for_output(&self, text: &str) {
        self.wait_until(&format!("the output {text:?}"), || self.output().contains(text)).await;
    }

    /// Polls until a condition is true. A failure shows the output of the supervisor.
    pub(crate) async fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let result = POLL.until_true(description, async || Ok(condition())).await;
        result.unwrap_or_else(|err| panic!("{err}\n{}", self.output()));
    }

    /// Events that the daemons have recorded: instance, generation, text.
    pub(crate) fn daemon_events(&self) -> Vec<(String, String, String)> {
        let text = std::fs::read_to_string(self.dir.path().join(FAULTS_DIR).join("events")).unwrap_or_default();
        let split = |l: &str| {
            let mut parts = l.splitn(3, ' ').map(str::to_owned);
            Some((parts.next()?, parts.next()?, parts.next()?))
        };
        text.lines().filter_map(split).collect()
    }

    /// Waits until `find` returns something for the recorded events. A daemon may write an event after the supervisor
    /// has already moved on.
    pub(crate) async fn wait_for_daemon_events<T>(
        &self,
        description: &str,
        find: impl Fn(&[(String, String, String)]) -> Option<T>,
    ) -> T {
        let result = POLL.until(description, async || Ok(find(&self.daemon_events()))).await;
        result.unwrap_or_else(|err| panic!("{err}: {:?}", self.daemon_events()))
    }

    /// Waits for this event of an instance, and returns its position.
    pub(crate) async fn wait_for_daemon_event(&self, instance: &str, event: &str) -> usize {
        self.wait_for_daemon_events(&format!("{instance} {event}"), |events| {
            events.iter().position(|(name, _, recorded)| name == instance && recorded == event)
        })
        .await
    }

    pub(crate) async fn status(&self) -> Snapshot {
        let channel = wk_rpc::dial(self.runtime_dir().join("control.sock")).await.unwrap();
        SupervisorClient::new(channel).status(StatusRequest::default()).await.unwrap().into_inner()
    }

    pub(crate) async fn instance(&self, name: &str) -> InstanceStatus {
        self.status().await.instances.into_iter().find(|i| i.name == name).unwrap()
    }

    /// Waits until a snapshot satisfies the condition.
    pub(crate) async fn wait_for_status(&self, description: &str, condition: impl Fn(&Snapshot) -> bool) -> Snapshot {
        let result = watch_status(&self.runtime_dir(), POLL, condition).await;
        result.unwrap_or_else(|_| panic!("not {description}:\n{}\n{:?}", self.output(), self.daemon_events()))
    }

    pub(crate) async fn wait_for_instance(
        &self,
        name: &str,
        description: &str,
        condition: impl Fn(&InstanceStatus) -> bool,
    ) -> InstanceStatus {
        let find_instance =
            |s: &Snapshot| s.instances.iter().find(|i| i.name == name).filter(|i| condition(i)).cloned();
        let snapshot = self.wait_for_status(&format!("{name} {description}"), |s| find_instance(s).is_some()).await;
        find_instance(&snapshot).unwrap()
    }

    /// Waits until a later generation of an instance is ready.
    pub(crate) async fn wait_for_restart(&self, name: &str, old_generation: u64) -> InstanceStatus {
        self.wait_for_instance(name, "back", |i| i.generation > old_generation && i.state() == State::Ready).await
    }

    pub(crate) fn signal_supervisor(&self, signal: Signal) {
        let pid = self.supervisor.id().expect("the supervisor runs");
        kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
    }

    /// Stops the supervisor, and waits until all its threads are stopped. After the signal alone, they could still
    /// answer for a moment.
    pub(crate) fn suspend_supervisor(&self) {
        self.signal_supervisor(Signal::SIGSTOP);
        let pid = self.supervisor.id().expect("the supervisor runs");
        let stopped_or_ended = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(Pid::from_raw(i32::try_from(pid).unwrap())), stopped_or_ended).unwrap();
    }

    pub(crate) async fn signal(&self, name: &str, signal: Signal) {
        signal_instance(&self.status().await, name, signal);
    }

    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        match tokio::time::timeout(WAIT_TIMEOUT, self.supervisor.wait()).await {
            Ok(status) => status.unwrap(),
            Err(_) => panic!("the supervisor does not end:\n{}", self.output()),
        }
    }

    /// Kills only the supervisor (SIGKILL), and starts a new one for the same folder.
    pub(crate) async fn kill_and_respawn_supervisor(&mut self) {
        self.supervisor.kill().await.unwrap();
        self.supervisor = spawn_default(self.dir.path());
    }

    /// Pid of the supervisor, when it is the only child of the started process.
    pub(crate) async fn wrapped_supervisor_pid(&self) -> u32 {
        let pid = self.supervisor.id().expect("the launcher runs");
        let list = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        list.trim().parse().unwrap()
    }

    /// Waits until a process has ended. It may not be reaped yet.
    pub(crate) async fn wait_for_pid_exit(&self, pid: u32) {
        self.wait_until(&format!("the end of process {pid}"), || has_exited(pid)).await;
    }

    /// Waits until the supervisor has executed a new program, so that its `exec` id differs from `old_exec_id`.
    pub(crate) async fn wait_for_reexec(&self, old_exec_id: u64) {
        let check = async || {
            let channel = wk_rpc::dial(self.runtime_dir().join("control.sock")).await?;
            let hello = SupervisorClient::new(channel).hello(HelloRequest::default()).await?.into_inner();
            anyhow::ensure!(hello.exec != old_exec_id, "the old program still runs");
            Ok(())
        };
        POLL.retry(check).await.unwrap_or_else(|err| panic!("{err}\n{}", self.output()));
    }

    /// Kills only the supervisor (SIGKILL).
    pub(crate) async fn kill_supervisor(&mut self) {
        self.supervisor.kill().await.unwrap();
    }

    pub(crate) fn spawn_supervisor(&mut self) {
        self.supervisor = spawn_default(self.dir.path());
    }

    pub(crate) fn spawn_supervisor_with(&mut self, command: Command) {
        self.supervisor = spawn_command(self.dir.path(), command);
    }

    pub(crate) fn spawn_supervisor_in(&mut self, dir: &str) {
        let mut command = supervisor_command(self.dir.path());
        command.current_dir(dir);
        self.supervisor = spawn_command(self.dir.path(), command);
    }

    pub(crate) async fn wkctl(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_wkctl"));
        let run = command.arg("--runtime").arg(self.runtime_dir()).args(args).stdin(Stdio::null()).output();
        match tokio::time::timeout(WAIT_TIMEOUT, run).await {
            Ok(output) => output.unwrap(),
            Err(_) => panic!("wkctl {args:?} does not end:\n{}", self.output()),
        }
    }

    pub(crate) async fn wkctl_ok(&self, args: &[&str]) -> String {
        let output = self.wkctl(args).await;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success(),
            "wkctl {args:?}: {}\n{text}{}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr),
            self.output()
        );
        text
    }

    /// Runs a command that must end with `code`, and returns its output.
    pub(crate) async fn wkctl_expect_code(&self, args: &[&str], code: i32) -> String {
        let output = self.wkctl(args).await;
        assert_eq!(output.status.code(), Some(code), "wkctl {args:?}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Repeats a command until its output has all these parts, because some states last only for a moment.
    pub(crate) async fn wkctl_until_contains(&self, args: &[&str], expected: &[&str]) -> (Option<i32>, String) {
        let started_at = Instant::now();
        loop {
            let output = self.wkctl(args).await;
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if expected.iter().all(|part| text.contains(part)) {
                return (output.status.code(), text);
            }
            assert!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "wkctl {args:?} does not say {expected:?}: {output:?}\n{}",
                self.output()
            );
        }
    }

    /// Processes with the folder of this node in their environment, without the supervisor.
    pub(crate) fn processes(&self) -> BTreeMap<u32, String> {
        find_processes(self.dir.path())
            .unwrap()
            .into_iter()
            .filter(|(pid, _)| Some(*pid) != self.supervisor.id())
            .collect()
    }
}

/// True if the process has ended. It may not be reaped yet.
pub(crate) fn has_exited(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).map_or(true, |stat| stat.contains(") Z "))
}

/// Removes a folder, even if other processes create files in it meanwhile.
pub(crate) fn remove_dir(dir: &Path) {
    while let Err(err) = std::fs::remove_dir_all(dir) {
        assert_eq!(err.kind(), std::io::ErrorKind::DirectoryNotEmpty, "{}: {err}", dir.display());
    }
}

pub(crate) fn find_processes(dir: &Path) -> anyhow::Result<BTreeMap<u32, String>> {
    let needle = dir.as_os_str().as_encoded_bytes();
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()) else { continue };
        let environ = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        if pid != std::process::id() && environ.windows(needle.len()).any(|window| window == needle) {
            found.insert(pid, std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default().trim().to_owned());
        }
    }
    Ok(found)
}

pub(crate) fn kill_processes(dir: &Path) {
    for pid in find_processes(dir).unwrap_or_default().into_keys() {
        if let Ok(pid) = i32::try_from(pid) {
            kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        }
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        drop(self.supervisor.start_kill());
        kill_processes(self.dir.path());
    }
}

/// Runs a supervisor that must end by itself and leave no process.
pub(crate) async fn run_until_exit(builder: &NodeBuilder) -> anyhow::Result<(i32, String)> {
    let output = tokio::time::timeout(WAIT_TIMEOUT, supervisor_command(builder.path()).output())
        .await
        .context("the supervisor does not end")??;
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let leftovers = find_processes(builder.path())?;
    if !leftovers.is_empty() {
        bail!("left behind: {leftovers:?}\n{text}");
    }
    Ok((output.status.code().unwrap_or(-1), text))
}

/// Signals an instance whose pid is known from a snapshot.
pub(crate) fn signal_instance(status: &Snapshot, name: &str, signal: Signal) {
    let pid = status.instances.iter().find(|i| i.name == name).unwrap().pid;
    kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
}

pub(crate) fn edit_config(node: &TestNode, from: &str, to: &str) {
    let path = node.dir().join("wukongim.yaml");
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.contains(from), "{text}");
    std::fs::write(path, text.replace(from, to)).unwrap();
}
