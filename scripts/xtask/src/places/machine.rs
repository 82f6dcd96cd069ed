//! A bare Debian with a node in it. Changes go to a temporary layer. It has its own namespaces, but uses the network of this machine.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Pause between two checks.
const PAUSE: Duration = Duration::from_millis(200);
/// Ports for the nodes. They are below the range of ephemeral ports, so the kernel does not assign them to other programs while the node is
/// still being built.
const PORTS: RangeInclusive<u16> = 20_000..=29_999;
/// Variables with the node's addresses. Each gets a free port, because other nodes on this machine may use the default ones.
const ADDRESSES: [(&str, &str); 4] = [("WK_WSADDR", "ws://"), ("WK_ADDR", "tcp://"), ("WK_HTTPADDR", ""), ("WK_MANAGER_ADDR", "")];

/// A file or folder of this machine that is visible inside.
#[derive(Debug)]
pub(super) struct Bind {
    inside: PathBuf,
    outside: PathBuf,
    writable: bool,
}

impl Bind {
    pub(super) fn read(inside: impl Into<PathBuf>, outside: PathBuf) -> Self {
        Self { inside: inside.into(), outside, writable: false }
    }

    pub(super) fn write(inside: impl Into<PathBuf>, outside: PathBuf) -> Self {
        Self { inside: inside.into(), outside, writable: true }
    }

    fn argument(&self) -> String {
        format!("--bind{}={}:{}", if self.writable { "" } else { "-ro" }, self.outside.display(), self.inside.display())
    }
}

/// A running machine. It is ended on drop.
#[derive(Debug)]
pub(super) struct Machine {
    child: Child,
    clients: SocketAddr,
    log: tempfile::NamedTempFile,
}

impl Machine {
    /// Runs a shell script that starts a node, and waits up to `patience` until the node accepts clients. The script may end earlier
    /// (`--detach`) or run the node itself.
    pub(super) fn start(tree: &Path, binds: &[Bind], script: &str, patience: Duration) -> anyhow::Result<Self> {
        let log = tempfile::NamedTempFile::new()?;
        let mut free = PORTS.filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
        let mut command = Command::new("systemd-nspawn");
        command
            .args(["--quiet", "--register=no", "--keep-unit", "--console=pipe", "--as-pid2", "--volatile=overlay", "--directory"])
            .arg(tree);
        command.arg(format!("--machine=wkplace{}", std::process::id())).args(binds.iter().map(Bind::argument));
        let mut clients = None;
        for (name, scheme) in ADDRESSES {
            let address = free.next().context("no free port")?.local_addr()?;
            command.arg(format!("--setenv={name}={scheme}{address}"));
            clients.get_or_insert(address);
        }
        command.arg("--setenv=HOME=/root");
        // The `cat` at the end keeps a detached node alive until this process ends, which closes the input.
        command.args(["/bin/bash", "-c", &format!("(set -e\n{script}\n) </dev/null && cat")]);
        let child = command.stdin(Stdio::piped()).stdout(log.reopen()?).stderr(log.reopen()?).spawn().context("run systemd-nspawn")?;
        let mut machine = Self { child, clients: clients.context("no address")?, log };
        machine.wait(patience)?;
        Ok(machine)
    }

    fn wait(&mut self, patience: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while TcpStream::connect(self.clients).is_err() {
            if let Some(status) = self.child.try_wait()? {
                bail!("it ended with {status}\n{}", self.log());
            }
            if began.elapsed() > patience {
                bail!("no clients are accepted after {patience:?}\n{}", self.log());
            }
            #[expect(clippy::disallowed_methods, reason = "the other side is a port; there is nothing else to wait for")]
            thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// WebSocket address for clients.
    pub(super) fn clients(&self) -> SocketAddr {
        self.clients
    }

    /// Output of the machine.
    pub(super) fn log(&self) -> String {
        let text = File::open(self.log.path()).and_then(std::io::read_to_string);
        text.unwrap_or_else(|err| format!("no log: {err}"))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Send SIGTERM, so that systemd-nspawn ends the processes inside. SIGKILL would leave them behind.
        let pid = i32::try_from(self.child.id()).map(Pid::from_raw).expect("numbers of processes fit");
        if kill(pid, Signal::SIGTERM).is_err() {
            // The machine has already ended.
            return;
        }
        drop(self.child.wait());
    }
}
