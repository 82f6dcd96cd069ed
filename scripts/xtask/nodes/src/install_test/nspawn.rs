//! A bare Debian with a node in it. Changes go to a temporary layer. It has its own namespaces, but uses the network of
//! this machine.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_testkit::poll::{Attempt, Poller};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Ports for the nodes. They are below the range of ephemeral ports, so the kernel does not assign them to other
/// programs while the node is still being built.
const PORTS: RangeInclusive<u16> = 20_000..=29_999;
/// Variables with the node's addresses. Each gets a free port, because other nodes on this machine may use the default
/// ones. The first two are for WebSocket clients and for the backend API.
const ADDRESS_VARS: [(&str, &str); 4] =
    [("WK_WSADDR", "ws://"), ("WK_HTTPADDR", ""), ("WK_ADDR", "tcp://"), ("WK_MANAGER_ADDR", "")];

/// A file or folder of this machine that is visible inside.
#[derive(Debug)]
pub(super) struct BindMount {
    target: PathBuf,
    source: PathBuf,
    writable: bool,
}

impl BindMount {
    pub(super) fn read_only(target: impl Into<PathBuf>, source: PathBuf) -> Self {
        Self { target: target.into(), source, writable: false }
    }

    pub(super) fn read_write(target: impl Into<PathBuf>, source: PathBuf) -> Self {
        Self { target: target.into(), source, writable: true }
    }

    fn to_arg(&self) -> String {
        format!("--bind{}={}:{}", if self.writable { "" } else { "-ro" }, self.source.display(), self.target.display())
    }
}

/// A running machine. It is ended on drop.
#[derive(Debug)]
pub(super) struct NspawnContainer {
    child: Child,
    ws_addr: SocketAddr,
    api_addr: SocketAddr,
    log: tempfile::NamedTempFile,
}

impl NspawnContainer {
    /// Runs a shell script that starts a node, and waits up to `timeout` until the node accepts clients. The script may
    /// end earlier (`--detach`) or run the node itself.
    pub(super) fn start(rootfs: &Path, binds: &[BindMount], script: &str, timeout: Duration) -> anyhow::Result<Self> {
        let log = tempfile::NamedTempFile::new()?;
        let mut free_ports = PORTS.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
        let mut command = Command::new("systemd-nspawn");
        command
            .args([
                "--quiet",
                "--register=no",
                "--keep-unit",
                "--console=pipe",
                "--as-pid2",
                "--volatile=overlay",
                "--directory",
            ])
            .arg(rootfs);
        command.arg(format!("--machine=wkplace{}", std::process::id())).args(binds.iter().map(BindMount::to_arg));
        let mut addresses = Vec::new();
        for (name, scheme) in ADDRESS_VARS {
            let address = free_ports.next().context("no free port")?.local_addr()?;
            command.arg(format!("--setenv={name}={scheme}{address}"));
            addresses.push(address);
        }
        let [ws_addr, api_addr, ..] = addresses[..] else { bail!("no addresses") };
        command.arg("--setenv=HOME=/root");
        // The `cat` at the end keeps a detached node alive until this process ends, which closes the input.
        command.args(["/bin/bash", "-c", &format!("(set -e\n{script}\n) </dev/null && cat")]);
        let child = command
            .stdin(Stdio::piped())
            .stdout(log.reopen()?)
            .stderr(log.reopen()?)
            .spawn()
            .context("run systemd-nspawn")?;
        let mut container = Self { child, ws_addr, api_addr, log };
        container.wait_ready(timeout)?;
        Ok(container)
    }

    fn wait_ready(&mut self, timeout: Duration) -> anyhow::Result<()> {
        Poller::new(timeout).every(POLL_INTERVAL).poll_blocking(|| {
            if [self.ws_addr, self.api_addr].iter().all(|address| TcpStream::connect(address).is_ok()) {
                return Ok(Attempt::Ready(()));
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("it ended with {status}\n{}", self.log());
            }
            Ok(Attempt::Pending(format!("no clients are accepted\n{}", self.log())))
        })
    }

    /// Waits until the script has printed this text.
    pub(super) fn wait_output(&self, text: &str) -> anyhow::Result<()> {
        Poller::DEFAULT.every(POLL_INTERVAL).poll_blocking(|| {
            let log = self.log();
            Ok(if log.contains(text) { Attempt::Ready(()) } else { Attempt::Pending(format!("no {text} in\n{log}")) })
        })
    }

    /// WebSocket address for clients.
    pub(super) fn ws_addr(&self) -> SocketAddr {
        self.ws_addr
    }

    /// Address of the backend API.
    pub(super) fn api_addr(&self) -> SocketAddr {
        self.api_addr
    }

    /// Output of the machine.
    pub(super) fn log(&self) -> String {
        let text = File::open(self.log.path()).and_then(std::io::read_to_string);
        text.unwrap_or_else(|err| format!("no log: {err}"))
    }
}

impl Drop for NspawnContainer {
    fn drop(&mut self) {
        // Send SIGTERM, so that systemd-nspawn ends the processes inside. SIGKILL would leave them behind.
        let pid = i32::try_from(self.child.id()).map(Pid::from_raw).expect("a pid fits in an i32");
        if kill(pid, Signal::SIGTERM).is_err() {
            // The machine has already ended.
            return;
        }
        drop(self.child.wait());
    }
}
