//! Whole node for tests: the real supervisor and daemons, with their own ports and folder.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use wk_config::Env;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot, StatusRequest};

use crate::TEST_TIMEOUT;
use crate::http::Api;
use crate::network::Machine;
use crate::poll::Poller;
use crate::tokens::secret_line;

/// If the folder of a node has this subfolder, the node sees it in place of `/sys/fs/cgroup`.
const CGROUP_DIR: &str = "cgroup";

/// Returns the folder of the binaries: `WK_BIN_DIR`, set by `cargo xtask e2e`.
///
/// # Errors
/// The variable is not set.
pub fn bin_dir() -> anyhow::Result<PathBuf> {
    Env::from_process()
        .get("WK_BIN_DIR")
        .map(PathBuf::from)
        .context("WK_BIN_DIR is not set: run whole-system tests through `cargo xtask e2e`")
}

/// Default id of a node.
const NODE_ID: u16 = 1001;
/// In mode `test`, a node of a cluster gets shards when it has been fit for this long. Unit: ms.
const STABLE_AFTER_MS: &str = "1000";

/// Lines for `extra_yaml` without which a node refuses data of release 0.7 or older.
pub const OLD_DATA_CONFIG: &str = "tokenAuthOn: true\ncustomerService.visitorsOn: false\n";

/// Options of a node.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    /// YAML lines added to the configuration, unindented top-level keys. The node also gets the [`secret_line`].
    pub extra_yaml: String,
}

/// A running node. Dropping it kills all its processes.
#[derive(Debug)]
pub struct Node {
    dir: tempfile::TempDir,
    /// `cluster.nodeId`: a number, or `auto`.
    node_id: String,
    /// Machine on which the node runs. `None`: the host.
    machine: Option<Machine>,
    env: Vec<(String, String)>,
    supervisor: Child,
}

/// Ports of a node that runs on a simulated machine: TCP, WebSocket, HTTP.
pub const MACHINE_PORTS: [u16; 3] = [5100, 5200, 5001];

impl Node {
    /// Starts a node and waits until it is ready.
    ///
    /// # Errors
    /// The node does not become ready. The error has the supervisor's output.
    pub async fn start(options: &NodeOptions) -> anyhow::Result<Self> {
        let node = Self::spawn(options)?;
        node.wait_state("ready").await?;
        Ok(node)
    }

    /// Like [`Node::start`], with additional environment variables for the supervisor.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn start_with_env(options: &NodeOptions, env: &[(&str, &str)]) -> anyhow::Result<Self> {
        let node = Self::spawn_with_env(options, env)?;
        node.wait_state("ready").await?;
        Ok(node)
    }

    /// Starts a node without waiting for it.
    ///
    /// # Errors
    /// The supervisor cannot be spawned.
    pub fn spawn(options: &NodeOptions) -> anyhow::Result<Self> {
        Self::spawn_with_env(options, &[])
    }

    /// Like [`Node::start_with_env`], on a copy of this data folder.
    ///
    /// # Errors
    /// See [`Node::start`]. Also if the folder cannot be copied.
    pub async fn start_with_data(data: &Path, options: &NodeOptions, env: &[(&str, &str)]) -> anyhow::Result<Self> {
        let node = Self::spawn_in(Self::create_dir_with_data(data)?, None, options, env)?;
        node.wait_state("ready").await?;
        Ok(node)
    }

    /// Like [`Node::start`], on data that `wkctl restore` restores from `backups`: a full backup, optionally with an
    /// incremental one.
    ///
    /// # Errors
    /// See [`Node::start`]. Also if the backups are refused.
    pub async fn start_restored(backups: &[&Path], options: &NodeOptions) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("wk").tempdir()?;
        let config = dir.path().join("wukongim.yaml");
        std::fs::write(&config, config_text(dir.path(), NODE_ID, None, &options.extra_yaml))?;
        let mut restore = Command::new(bin_dir()?.join("wkctl"));
        let output =
            restore.arg("restore").args(backups).arg("--config").arg(&config).stdin(Stdio::null()).output().await?;
        anyhow::ensure!(
            output.status.success(),
            "wkctl restore: {}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        let node = Self::spawn_in(dir, None, options, &[])?;
        node.wait_state("ready").await?;
        Ok(node)
    }

    fn spawn_with_env(options: &NodeOptions, env: &[(&str, &str)]) -> anyhow::Result<Self> {
        Self::spawn_in(Self::create_dir()?, None, options, env)
    }

    /// Creates an empty folder for a node.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn create_dir() -> anyhow::Result<tempfile::TempDir> {
        Self::create_dir_in(&std::env::temp_dir())
    }

    /// Like [`Node::create_dir`], with a copy of this data folder.
    ///
    /// # Errors
    /// The folder cannot be copied.
    pub fn create_dir_with_data(data: &Path) -> anyhow::Result<tempfile::TempDir> {
        let dir = Self::create_dir()?;
        for file in list_files(data) {
            let destination = dir.path().join("data").join(file.strip_prefix(data)?);
            std::fs::create_dir_all(destination.parent().context("a folder")?)?;
            std::fs::copy(file, destination)?;
        }
        Ok(dir)
    }

    /// Like [`Node::create_dir`], for a node that sees this memory limit. The kernel does not enforce it. Starting the
    /// node needs root.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn create_dir_with_memory_limit(bytes: u64) -> anyhow::Result<tempfile::TempDir> {
        let dir = Self::create_dir()?;
        std::fs::create_dir_all(dir.path().join(CGROUP_DIR).join("memory"))?;
        for file in ["memory.max", "memory/memory.limit_in_bytes"] {
            std::fs::write(dir.path().join(CGROUP_DIR).join(file), bytes.to_string())?;
        }
        Ok(dir)
    }

    /// Like [`Node::create_dir`], in `parent`.
    ///
    /// # Errors
    /// The folder cannot be created.
    pub fn create_dir_in(parent: &Path) -> anyhow::Result<tempfile::TempDir> {
        Ok(tempfile::Builder::new().prefix("wk").tempdir_in(parent)?)
    }

    /// Starts a node in this folder without waiting for it. With a `machine` it uses [`MACHINE_PORTS`].
    ///
    /// # Errors
    /// The supervisor cannot be spawned.
    pub fn spawn_in(
        dir: tempfile::TempDir,
        machine: Option<Machine>,
        options: &NodeOptions,
        env: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        std::fs::write(
            dir.path().join("wukongim.yaml"),
            config_text(dir.path(), NODE_ID, machine.as_ref(), &options.extra_yaml),
        )?;
        let supervisor = spawn_supervisor(dir.path(), machine.as_ref(), env.iter().copied())?;
        let id_from_config = options.extra_yaml.lines().find_map(|line| line.trim().strip_prefix("nodeId: "));
        let configured_id =
            env.iter().find(|(name, _)| *name == "WK_CLUSTER_NODEID").map(|(_, value)| *value).or(id_from_config);
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Ok(Self {
            dir,
            node_id: configured_id.map_or_else(|| NODE_ID.to_string(), |id| id.trim().to_owned()),
            machine,
            env,
            supervisor,
        })
    }

    /// Returns the folder of this node, with configuration, data, logs and runtime folder.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the runtime folder of this node.
    pub fn runtime_dir(&self) -> PathBuf {
        self.dir.path().join("r").join(&self.node_id)
    }

    /// Returns the supervisor's output and the last lines of all logs, for messages of failing tests.
    pub fn log_tail(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("supervisor.out")).unwrap_or_default() + &log_tail(self.dir.path())
    }

    /// Returns the supervisor's snapshot.
    ///
    /// # Errors
    /// The supervisor cannot be reached.
    pub async fn status(&self) -> anyhow::Result<Snapshot> {
        let channel = wk_rpc::dial(self.runtime_dir().join("control.sock")).await?;
        Ok(SupervisorClient::new(channel).status(StatusRequest::default()).await?.into_inner())
    }

    /// Waits until the snapshot satisfies `predicate`.
    ///
    /// # Errors
    /// The condition is not met within [`TEST_TIMEOUT`], or the supervisor has ended.
    pub async fn wait_status(
        &self,
        description: &str,
        predicate: impl Fn(&Snapshot) -> bool,
    ) -> anyhow::Result<Snapshot> {
        watch_status(&self.runtime_dir(), Poller::DEFAULT, predicate)
            .await
            .map_err(|_| anyhow::anyhow!("node is not {description}:\n{}", self.log_tail()))
    }

    /// Waits for an overall state, such as `ready` or `down`.
    ///
    /// # Errors
    /// See [`Node::wait_status`].
    pub async fn wait_state(&self, state: &str) -> anyhow::Result<Snapshot> {
        self.wait_status(state, |s| s.overall == state && (state != "ready" || s.admitted)).await
    }

    /// Returns the address of a public listener: "tcp", "ws", "api" or "manager".
    ///
    /// # Errors
    /// The supervisor does not report the address.
    pub async fn listener_addr(&self, kind: &str) -> anyhow::Result<String> {
        let status = self.status().await?;
        let prefix = format!("{kind} ");
        status
            .addresses
            .iter()
            .find_map(|a| a.strip_prefix(&prefix).map(str::to_owned))
            .with_context(|| format!("no {kind} among {:?}", status.addresses))
    }

    /// Returns the TCP address for clients.
    ///
    /// # Errors
    /// The supervisor does not report the address.
    pub async fn tcp_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.listener_addr("tcp").await?.parse()?)
    }

    /// Returns the WebSocket address for clients: `ws://host:port`.
    ///
    /// # Errors
    /// The supervisor does not report the address.
    pub async fn ws_url(&self) -> anyhow::Result<String> {
        Ok(format!("ws://{}", self.listener_addr("ws").await?))
    }

    /// Returns a client for the business API.
    ///
    /// # Errors
    /// The supervisor does not report the address.
    pub async fn api(&self) -> anyhow::Result<Api> {
        Api::new(format!("http://{}", self.listener_addr("api").await?))
    }

    /// Returns a client for the manager port, which has the metrics.
    ///
    /// # Errors
    /// The supervisor does not report the address.
    pub async fn manager_api(&self) -> anyhow::Result<Api> {
        Api::new(format!("http://{}", self.listener_addr("manager").await?))
    }

    /// Returns the state of an instance.
    ///
    /// # Errors
    /// The instance does not exist.
    pub async fn instance(&self, name: &str) -> anyhow::Result<InstanceStatus> {
        let status = self.status().await?;
        status.instances.into_iter().find(|i| i.name == name).with_context(|| format!("no instance {name}"))
    }

    /// Sends a signal to the process of an instance.
    ///
    /// # Errors
    /// The instance does not run.
    pub async fn signal(&self, name: &str, signal: Signal) -> anyhow::Result<()> {
        signal_instance(&self.instance(name).await?, signal)
    }

    /// Kills an instance with SIGKILL, and waits until its next generation is ready.
    ///
    /// # Errors
    /// The instance does not run, or does not come back.
    pub async fn kill_and_wait_ready(&self, name: &str) -> anyhow::Result<()> {
        let before = self.instance(name).await?;
        signal_instance(&before, Signal::SIGKILL)?;
        let ready = wk_proto::node::v1::State::Ready;
        let is_replaced = |i: &InstanceStatus| i.name == name && i.generation > before.generation && i.state() == ready;
        self.wait_status("back", |s| s.instances.iter().any(is_replaced)).await.map(drop)
    }

    /// Kills every process of the node with SIGKILL, the supervisor first, like a power cut. Returns when all have
    /// ended.
    ///
    /// # Errors
    /// The processes cannot be found, or do not end.
    pub async fn kill_all(&mut self) -> anyhow::Result<()> {
        self.supervisor.kill().await?;
        crate::wait_until("the end of all processes", async || {
            self.signal_all(Signal::SIGKILL)?;
            Ok(self.running_pids()?.is_empty().then_some(()))
        })
        .await
    }

    /// Sends a signal to every process of the node. The supervisor is the first, so that it does not restart the
    /// others.
    ///
    /// # Errors
    /// The processes cannot be found.
    pub fn signal_all(&self, signal: Signal) -> anyhow::Result<()> {
        let supervisor = self.supervisor_pid();
        for pid in supervisor.into_iter().chain(self.running_pids()?.into_iter().filter(|pid| Some(*pid) != supervisor))
        {
            // The process may have ended by itself.
            kill(Pid::from_raw(i32::try_from(pid)?), signal).ok();
        }
        Ok(())
    }

    /// `None`: the supervisor has ended.
    pub fn supervisor_pid(&self) -> Option<u32> {
        self.supervisor.id()
    }

    /// Kills the supervisor with SIGKILL. The daemons continue.
    ///
    /// # Errors
    /// The supervisor cannot be killed.
    pub async fn kill_supervisor(&mut self) -> anyhow::Result<()> {
        Ok(self.supervisor.kill().await?)
    }

    /// Starts the supervisor again on the same folder and waits until the node is ready.
    ///
    /// # Errors
    /// See [`Node::start`].
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.respawn()?;
        self.wait_state("ready").await.map(drop)
    }

    /// Sets an environment variable for the next start.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Like [`Node::restart`], without waiting.
    ///
    /// # Errors
    /// The supervisor cannot be spawned.
    pub fn respawn(&mut self) -> anyhow::Result<()> {
        let env = self.env.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        self.supervisor = spawn_supervisor(self.dir.path(), self.machine.as_ref(), env)?;
        Ok(())
    }

    /// Runs `wkctl` on this node.
    ///
    /// # Errors
    /// `wkctl` cannot be started, or hangs.
    pub async fn wkctl(&self, args: &[&str]) -> anyhow::Result<Output> {
        let run = Command::new(bin_dir()?.join("wkctl"))
            .arg("--runtime")
            .arg(self.runtime_dir())
            .args(args)
            .stdin(Stdio::null())
            .output();
        Ok(tokio::time::timeout(TEST_TIMEOUT * 3, run).await.with_context(|| format!("wkctl {args:?} hangs"))??)
    }

    /// Runs `wkctl`, which must succeed. Returns its standard output.
    ///
    /// # Errors
    /// `wkctl` has failed. The error has its exit code and output.
    pub async fn wkctl_ok(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = self.wkctl(args).await?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            bail!(
                "wkctl {args:?}: {}\n{stdout}{}\n{}",
                output.status,
                String::from_utf8_lossy(&output.stderr),
                self.log_tail()
            );
        }
        Ok(stdout)
    }

    /// Waits until the supervisor ends by itself, and returns its exit code.
    ///
    /// # Errors
    /// The supervisor does not end in time.
    pub async fn wait_exit(&mut self) -> anyhow::Result<Option<i32>> {
        let status = tokio::time::timeout(TEST_TIMEOUT * 3, self.supervisor.wait())
            .await
            .context("the supervisor does not end")??;
        Ok(status.code())
    }

    /// Waits until a start has succeeded or failed. Returns whether the node accepts clients; it may be degraded.
    ///
    /// # Errors
    /// The supervisor neither admits clients nor ends.
    pub async fn wait_started(&mut self) -> anyhow::Result<bool> {
        let started = crate::wait_until("the end of the start", async || {
            let is_admitted = self.status().await.is_ok_and(|status| status.admitted);
            Ok((is_admitted || self.supervisor.try_wait()?.is_some()).then_some(is_admitted))
        });
        started.await.with_context(|| self.log_tail())
    }

    /// Sends SIGTERM to the supervisor and waits for its end.
    ///
    /// # Errors
    /// See [`Node::wait_exit`].
    pub async fn stop(&mut self) -> anyhow::Result<Option<i32>> {
        let pid = self.supervisor.id().context("the supervisor runs")?;
        kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGTERM)?;
        self.wait_exit().await
    }

    /// Returns the processes whose command line or environment names this node's folder. After a stop there must be
    /// none.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn running_pids(&self) -> anyhow::Result<Vec<u32>> {
        pids_using_dir(self.dir.path())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Children run in their own sessions, so kill every process whose command line or environment contains the
        // folder.
        drop(self.supervisor.start_kill());
        for pid in self.running_pids().unwrap_or_default() {
            if let Ok(pid) = i32::try_from(pid) {
                kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
            }
        }
        if Env::from_process().get("WK_KEEP").is_some() {
            let keep_dir = std::env::temp_dir().join(format!("wk-kept-{}-{}", std::process::id(), self.node_id));
            drop(std::fs::rename(self.dir.path(), keep_dir));
        }
    }
}

fn signal_instance(instance: &InstanceStatus, signal: Signal) -> anyhow::Result<()> {
    // A signal to process 0 would reach the test itself and everything that it has started.
    anyhow::ensure!(instance.pid != 0, "{} does not run", instance.name);
    kill(Pid::from_raw(i32::try_from(instance.pid)?), signal)
        .with_context(|| format!("{signal} to {} ({})", instance.name, instance.pid))
}

/// Returns the last lines of all logs below a folder.
pub(crate) fn log_tail(dir: &Path) -> String {
    let mut log_tail = String::new();
    for path in list_files(dir) {
        if path.extension().is_some_and(|e| e == "log")
            && let Ok(text) = std::fs::read_to_string(&path)
        {
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines.iter().skip(lines.len().saturating_sub(15)).copied().collect::<Vec<_>>().join("\n");
            log_tail.push_str(&format!("\n--- {}\n{tail}", path.display()));
        }
    }
    log_tail
}

/// Returns the other processes whose command line or environment names a folder.
pub(crate) fn pids_using_dir(dir: &Path) -> anyhow::Result<Vec<u32>> {
    let needle = memchr::memmem::Finder::new(dir.as_os_str().as_encoded_bytes());
    let own_pid = std::process::id();
    let mut pids = Vec::new();
    for entry in std::fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|n| n.parse::<u32>().ok()).filter(|&p| p != own_pid) else {
            continue;
        };
        let has_needle = |file| std::fs::read(entry.path().join(file)).is_ok_and(|text| needle.find(&text).is_some());
        if has_needle("cmdline") || has_needle("environ") {
            pids.push(pid);
        }
    }
    Ok(pids)
}

fn spawn_supervisor<'a>(
    dir: &Path,
    machine: Option<&Machine>,
    env: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> anyhow::Result<Child> {
    let log_file = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("supervisor.out"))?;
    let program = bin_dir()?.join("wksupervisor");
    let mut command = match machine {
        None if dir.join(CGROUP_DIR).is_dir() => {
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /sys/fs/cgroup && exec \"$@\""]);
            command.arg(dir.join(CGROUP_DIR)).arg(program);
            command
        }
        None => Command::new(program),
        Some(machine) => Command::from(machine.command(&program)),
    };
    command.arg("run").arg("--config").arg(dir.join("wukongim.yaml"));
    command.env("WK_FAULT_STABLE_AFTER_MS", STABLE_AFTER_MS).env("XDG_STATE_HOME", dir.join("state")).envs(env);
    command.stdin(Stdio::null()).stdout(log_file.try_clone()?).stderr(log_file).spawn().context("spawn wksupervisor")
}

fn config_text(dir: &Path, node_id: u16, machine: Option<&Machine>, extra_yaml: &str) -> String {
    let dir = dir.display();
    let (ip, [tcp, ws, http]) = machine.map_or((Ipv4Addr::LOCALHOST, [0; 3]), |machine| (machine.ip, MACHINE_PORTS));
    let secret_line = secret_line(extra_yaml);
    format!(
        "{secret_line}\
         rootDir: {dir}\n\
         dataDir: {dir}/data\n\
         addr: tcp://{ip}:{tcp}\n\
         wsAddr: ws://{ip}:{ws}\n\
         httpAddr: {ip}:{http}\n\
         {extra_yaml}\n",
    ) + &default_section(extra_yaml, "manager", "  addr: 127.0.0.1:0\n")
        + &default_section(extra_yaml, "supervisor", &format!("  runtimeDir: {dir}/r\n"))
        + &default_section(extra_yaml, "cluster", &format!("  nodeId: {node_id}\n  addr: tcp://127.0.0.1:0\n"))
}

/// Returns a section of the configuration, or nothing if `extra_yaml` already has it. In that case `extra_yaml` must
/// contain the whole section.
fn default_section(extra_yaml: &str, name: &str, lines: &str) -> String {
    if extra_yaml.lines().any(|l| l.starts_with(&format!("{name}:"))) {
        String::new()
    } else {
        format!("{name}:\n{lines}")
    }
}

pub(crate) fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(list_files(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Follows the status of the supervisor with this runtime folder until `predicate` is true. The supervisor may start
/// later, or be replaced meanwhile.
///
/// # Errors
/// The timeout of `poller` has passed.
pub async fn watch_status(
    runtime_dir: &Path,
    poller: Poller,
    predicate: impl Fn(&Snapshot) -> bool,
) -> anyhow::Result<Snapshot> {
    let watch = async || {
        let channel = wk_rpc::dial(runtime_dir.join("control.sock")).await?;
        let mut stream = SupervisorClient::new(channel).watch_status(StatusRequest::default()).await?.into_inner();
        loop {
            let snapshot = stream.message().await?.context("the supervisor has ended")?;
            if predicate(&snapshot) {
                return Ok(snapshot);
            }
        }
    };
    poller.every(Duration::from_millis(10)).retry(watch).await
}
