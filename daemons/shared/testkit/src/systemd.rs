//! Node without a supervisor. The test starts the daemons like systemd does, with passed listeners and a notify socket.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, bail};
use command_fds::{CommandFdExt, FdMapping};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use wk_rpc::{InstanceRow, NodeTableWatch, RowState, Table};
use wk_types::{Daemon, InstanceName};

use crate::TEST_TIMEOUT;
use crate::http::Api;
use crate::node::{bin_dir, log_tail, pids_using_dir};
use crate::tokens::secret_line;

/// First passed descriptor.
const FIRST_FD: i32 = 3;
/// Id of the node.
const NODE_ID: u16 = 1001;

/// A node whose daemons are started one by one.
#[derive(Debug)]
pub struct SystemdNode {
    dir: tempfile::TempDir,
    /// Listeners of the socket units: `tcp_addr`, `ws` of the gateway; `http`, `manager` of the api.
    listeners: Vec<(Daemon, TcpListener)>,
    units: BTreeMap<InstanceName, Unit>,
}

#[derive(Debug)]
struct Unit {
    child: Child,
    notify_socket: UnixDatagram,
}

impl SystemdNode {
    /// Prepares folder, configuration and listeners of a node, without starting a daemon. `extra_yaml`: YAML lines,
    /// top-level keys.
    ///
    /// # Errors
    /// There is no free port, or the folder cannot be written.
    pub fn prepare(extra_yaml: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("wkn").tempdir()?;
        let mut listeners = Vec::new();
        for daemon in [Daemon::Gateway, Daemon::Gateway, Daemon::Api, Daemon::Api] {
            listeners.push((daemon, TcpListener::bind("127.0.0.1:0")?));
        }
        let addr = |index: usize| {
            listeners
                .get(index)
                .map_or(Ok("127.0.0.1:0".parse()?), |(_, listener)| listener.local_addr().map_err(anyhow::Error::from))
        };
        let root = dir.path().display();
        let tcp = addr(0)?;
        let ws = addr(1)?;
        let http = addr(2)?;
        let manager = addr(3)?;
        let secret_line = secret_line(extra_yaml);
        let config = format!(
            "{secret_line}rootDir: {root}\ndataDir: {root}/data\naddr: tcp://{tcp}\nwsAddr: ws://{ws}\n\
             httpAddr: {http}\nmanager:\n  addr: {manager}\n\
             supervisor:\n  runtimeDir: {root}/r\ncluster:\n  nodeId: {NODE_ID}\n  addr: tcp://127.0.0.1:0\n\
             {extra_yaml}\n"
        );
        std::fs::write(dir.path().join("wukongim.yaml"), config)?;
        Ok(Self { dir, listeners, units: BTreeMap::new() })
    }

    /// Starts all daemons of the default node in the order of the units. Each waits for the READY of the previous one.
    ///
    /// # Errors
    /// A daemon does not become ready.
    pub async fn start(extra_yaml: &str) -> anyhow::Result<Self> {
        let mut node = Self::prepare(extra_yaml)?;
        for daemon in Daemon::ALL {
            let name = InstanceName { daemon, slot: 0 };
            node.spawn(name)?;
            node.wait_ready(name).await?;
        }
        Ok(node)
    }

    /// Returns the folder of the node.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the runtime folder of the node.
    pub fn runtime_dir(&self) -> PathBuf {
        self.dir.path().join("r").join(NODE_ID.to_string())
    }

    /// Starts a daemon like its unit does.
    ///
    /// # Errors
    /// The daemon cannot be started.
    pub fn spawn(&mut self, name: InstanceName) -> anyhow::Result<()> {
        let (binary, args) = unit_command(name);
        let notify_path = self.dir.path().join(format!("notify-{name}"));
        // Left over from the previous process.
        drop(std::fs::remove_file(&notify_path));
        let notify_socket = UnixDatagram::bind(&notify_path)?;
        let log_file =
            std::fs::OpenOptions::new().create(true).append(true).open(self.dir.path().join(format!("{name}.log")))?;
        let listen_fds = self
            .listeners
            .iter()
            .filter(|(daemon, _)| *daemon == name.daemon)
            .map(|(_, listener)| listener.try_clone());
        let listen_fds: Vec<TcpListener> = listen_fds.collect::<std::io::Result<_>>()?;
        // LISTEN_PID must be the id of the process itself, which only a shell knows between fork and exec.
        let mut command = std::process::Command::new("/bin/sh");
        command.arg("-c").arg("export LISTEN_PID=$$; exec \"$@\"").arg("sh").arg(bin_dir()?.join(binary));
        command.arg("--config").arg(self.dir.path().join("wukongim.yaml")).args(args);
        command
            .env_clear()
            .env("NOTIFY_SOCKET", &notify_path)
            .env("WATCHDOG_USEC", "20000000")
            .env("LISTEN_FDS", listen_fds.len().to_string());
        command.env("LISTEN_FDNAMES", vec!["public"; listen_fds.len()].join(":"));
        command.stdin(Stdio::null()).stdout(log_file.try_clone()?).stderr(log_file);
        let mappings = (FIRST_FD..)
            .zip(listen_fds)
            .map(|(child_fd, listener)| FdMapping { parent_fd: OwnedFd::from(listener), child_fd })
            .collect();
        command.fd_mappings(mappings)?;
        let child = Command::from(command).kill_on_drop(true).spawn().with_context(|| format!("spawn {binary}"))?;
        self.units.insert(name, Unit { child, notify_socket });
        Ok(())
    }

    fn unit(&mut self, name: InstanceName) -> anyhow::Result<&mut Unit> {
        self.units.get_mut(&name).with_context(|| format!("{name} was not started"))
    }

    /// Waits until a daemon sends a notification that contains `needle`. Returns all notifications until then.
    ///
    /// # Errors
    /// The notification does not come in time, or the daemon ends.
    pub async fn wait_notification(&mut self, name: InstanceName, needle: &str) -> anyhow::Result<Vec<String>> {
        let unit = self.unit(name)?;
        let mut notifications = Vec::new();
        let listen = async {
            loop {
                let mut buffer = [0; 1024];
                tokio::select! {
                    length = unit.notify_socket.recv(&mut buffer) => {
                        let text = String::from_utf8_lossy(buffer.get(..length?).unwrap_or_default()).into_owned();
                        let found = text.contains(needle);
                        notifications.push(text);
                        if found {
                            return anyhow::Ok(());
                        }
                    }
                    status = unit.child.wait() => bail!("{name} ended: {}", status?),
                }
            }
        };
        let result = tokio::time::timeout(TEST_TIMEOUT, listen).await.map_err(anyhow::Error::from).and_then(|r| r);
        result
            .map(|()| notifications)
            .map_err(|e| e.context(format!("{name} did not say {needle}\n{}", log_tail(self.dir.path()))))
    }

    /// Waits until a daemon has sent `READY=1`.
    ///
    /// # Errors
    /// See [`SystemdNode::wait_notification`].
    pub async fn wait_ready(&mut self, name: InstanceName) -> anyhow::Result<()> {
        self.wait_notification(name, "READY=1").await.map(drop)
    }

    /// Sends a signal to a daemon.
    ///
    /// # Errors
    /// The daemon has ended.
    pub fn signal(&mut self, name: InstanceName, signal: Signal) -> anyhow::Result<()> {
        let pid = self.unit(name)?.child.id().with_context(|| format!("{name} has ended"))?;
        Ok(kill(Pid::from_raw(i32::try_from(pid)?), signal)?)
    }

    /// Sends a signal to a daemon and waits for its end. Returns the exit code, or `None` if the signal ended it.
    ///
    /// # Errors
    /// The daemon does not end in time.
    pub async fn signal_and_wait(&mut self, name: InstanceName, signal: Signal) -> anyhow::Result<Option<i32>> {
        let log_tail = log_tail(self.dir.path());
        self.signal(name, signal)?;
        let exit = tokio::time::timeout(TEST_TIMEOUT * 2, self.unit(name)?.child.wait()).await;
        let status = exit.with_context(|| format!("{name} does not end\n{log_tail}"))??;
        self.units.remove(&name);
        self.run_stop_post(name, status).await?;
        Ok(status.code())
    }

    /// Runs the command that systemd runs after the end of a worker (`ExecStopPost=`), with the same environment.
    async fn run_stop_post(&self, name: InstanceName, status: std::process::ExitStatus) -> anyhow::Result<()> {
        let Daemon::Worker(_) = name.daemon else { return Ok(()) };
        let (result, code, exit_status) = match (status.code(), status.signal().map(Signal::try_from)) {
            (Some(0), _) => ("success", "exited", "0".to_owned()),
            (Some(code), _) => ("exit-code", "exited", code.to_string()),
            (None, Some(Ok(signal))) => {
                let dumped = status.core_dumped();
                (
                    if dumped { "core-dump" } else { "signal" },
                    if dumped { "dumped" } else { "killed" },
                    signal.as_str().replace("SIG", ""),
                )
            }
            (None, _) => bail!("{name} ended with {status}"),
        };
        let (binary, args) = unit_command(name);
        let mut command = Command::new(bin_dir()?.join(binary));
        command.arg("--config").arg(self.dir.path().join("wukongim.yaml")).args(args).arg("--ended");
        command.env_clear().env("SERVICE_RESULT", result).env("EXIT_CODE", code).env("EXIT_STATUS", exit_status);
        let hook_status = command.status().await?;
        anyhow::ensure!(hook_status.success(), "--ended of {name}: {hook_status}");
        Ok(())
    }

    /// Kills a daemon with SIGKILL and starts it again, like systemd does.
    ///
    /// # Errors
    /// See [`SystemdNode::spawn`] and [`SystemdNode::wait_ready`].
    pub async fn kill_and_restart(&mut self, name: InstanceName) -> anyhow::Result<()> {
        self.signal_and_wait(name, Signal::SIGKILL).await?;
        self.spawn(name)?;
        self.wait_ready(name).await
    }

    /// Waits until a daemon ends by itself.
    ///
    /// # Errors
    /// The daemon does not end within [`TEST_TIMEOUT`].
    pub async fn wait_exit(&mut self, name: InstanceName) -> anyhow::Result<()> {
        let exit = tokio::time::timeout(TEST_TIMEOUT, self.unit(name)?.child.wait()).await;
        let status = exit.with_context(|| format!("{name} lives"))??;
        self.units.remove(&name);
        self.run_stop_post(name, status).await
    }

    /// Sends SIGSTOP to a daemon.
    ///
    /// # Errors
    /// The daemon has ended.
    pub fn freeze(&mut self, name: InstanceName) -> anyhow::Result<()> {
        self.signal(name, Signal::SIGSTOP)
    }

    fn watch_table(&self) -> NodeTableWatch {
        wk_rpc::table::watch(self.runtime_dir().join(wk_rpc::table::NODE_SOCKET), "test", 0)
    }

    /// Waits until `select` returns a value for the node table.
    ///
    /// # Errors
    /// There was no value in time.
    pub async fn wait_node_table<T>(
        &self,
        description: &str,
        select: impl FnMut(&Table) -> Option<T>,
    ) -> anyhow::Result<T> {
        let mut table = self.watch_table();
        let timeout_context = || format!("the node table does not say {description}\n{}", log_tail(self.dir.path()));
        tokio::time::timeout(TEST_TIMEOUT, table.wait_for(select)).await.with_context(timeout_context)
    }

    /// Waits until the row of an instance satisfies the condition.
    ///
    /// # Errors
    /// There was no such row in time.
    pub async fn wait_instance(
        &self,
        name: InstanceName,
        description: &str,
        predicate: impl Fn(&InstanceRow) -> bool,
    ) -> anyhow::Result<InstanceRow> {
        self.wait_node_table(&format!("that {name} is {description}"), |t| {
            t.instance(name).filter(|row| predicate(row)).cloned()
        })
        .await
    }

    /// Waits until an instance is ready in the table.
    ///
    /// # Errors
    /// The instance was not ready in time.
    pub async fn wait_ready_in_table(&self, name: InstanceName) -> anyhow::Result<InstanceRow> {
        self.wait_instance(name, "ready", |row| row.state == RowState::Ready).await
    }

    fn listener_addr(&self, index: usize) -> anyhow::Result<SocketAddr> {
        Ok(self.listeners.get(index).context("no such listener")?.1.local_addr()?)
    }

    /// Returns the TCP address for clients.
    ///
    /// # Errors
    /// Never fails, because the listener belongs to the test.
    pub fn tcp_addr(&self) -> anyhow::Result<SocketAddr> {
        self.listener_addr(0)
    }

    /// Returns a client for the business API.
    ///
    /// # Errors
    /// The client cannot be built.
    pub fn api(&self) -> anyhow::Result<Api> {
        Api::new(format!("http://{}", self.listener_addr(2)?))
    }

    /// Returns a client for the manager port.
    ///
    /// # Errors
    /// The client cannot be built.
    pub fn manager_api(&self) -> anyhow::Result<Api> {
        Api::new(format!("http://{}", self.listener_addr(3)?))
    }

    /// Returns the last lines of all logs, for messages of failing tests.
    pub fn log_tail(&self) -> String {
        log_tail(self.dir.path())
    }

    /// Returns the processes whose command line or environment contains this node's folder. After a stop there must be
    /// none.
    ///
    /// # Errors
    /// `/proc` cannot be read.
    pub fn running_pids(&self) -> anyhow::Result<Vec<u32>> {
        pids_using_dir(self.dir.path())
    }
}

/// Returns the program of a unit and its arguments.
fn unit_command(name: InstanceName) -> (&'static str, Vec<String>) {
    match name.daemon {
        Daemon::Cluster => ("wk-cluster", vec![]),
        Daemon::Gateway => ("wk-gateway", vec![]),
        Daemon::Api => ("wk-api", vec![]),
        Daemon::Worker(pool) => {
            ("wk-worker", vec!["--pool".to_owned(), pool.name().to_owned(), "--slot".to_owned(), name.slot.to_string()])
        }
        Daemon::PluginHost => ("wk-plugin-host", vec![]),
    }
}

impl Drop for SystemdNode {
    fn drop(&mut self) {
        for pid in self.running_pids().unwrap_or_default() {
            if let Ok(pid) = i32::try_from(pid) {
                kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
            }
        }
    }
}
