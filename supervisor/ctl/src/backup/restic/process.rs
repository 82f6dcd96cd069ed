//! Runs one command of restic.
//!
//! INVARIANT: restic sees the end of its input only after a complete backup. With a pipe, it would take the death of
//! this process for the end, and save a truncated snapshot; `--stdin-from-command` prevents that only since 0.17. So
//! the input is a socket, and restic inherits our end too. Then only an explicit shutdown ends it.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use wk_types::Exit;

use crate::failure::Failure;

/// Time in which an interrupted restic may remove its lock. Then it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Exit code of `setpriv` if it cannot start the program.
const EXIT_NOT_STARTED: i32 = 127;
/// Exit code of restic for a locked repository, and its message. Before 0.17 all failures have the same code.
const EXIT_LOCKED: i32 = 11;
const LOCKED_MESSAGE: &str = "repository is already locked";

/// Runs a command without input, and returns its output. [`Exit::Temporary`]: the repository is locked.
pub(super) async fn run(args: &[&str], limit: Duration) -> Result<String, Failure> {
    let mut process = Process::spawn(args, Stdio::null())?;
    timeout(limit, process.output()).await.map_err(|_| timeout_failure(limit))?
}

pub(super) fn timeout_failure(limit: Duration) -> Failure {
    let text = format!("restic has not answered for {}: check its repository", humantime::format_duration(limit));
    Failure::new(Exit::Incomplete, text)
}

/// Running restic. It ends when this value is dropped, or this process is killed.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    input: Option<UnixStream>,
}

impl Process {
    fn spawn(args: &[&str], stdin: Stdio) -> Result<Self, Failure> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "restic", "--quiet"]).args(args);
        // Since 0.17 this variable would hide our snapshots from the list, so that none expires.
        command.env_remove("RESTIC_HOST");
        command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let child = command.spawn().map_err(|err| {
            Failure::new(Exit::Usage, format!("cannot start setpriv, which runs restic ({err}): install util-linux"))
        })?;
        Ok(Self { child, input: None })
    }

    /// Starts a command that reads the returned socket until that is shut down.
    pub(super) fn with_input(args: &[&str]) -> Result<(Self, tokio::net::UnixStream), Failure> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        // Unlike `try_clone`, `dup` returns a descriptor that a child inherits.
        let _inherited = rustix::io::dup(&ours).map_err(io::Error::from)?;
        let mut process = Self::spawn(args, OwnedFd::from(theirs).into())?;
        process.input = Some(ours.try_clone()?);
        Ok((process, tokio::net::UnixStream::from_std(ours)?))
    }

    /// Waits for the end, and returns the standard output. Error messages are passed on at once, because restic retries
    /// for minutes.
    pub(super) async fn output(&mut self) -> Result<String, Failure> {
        let stdout = self.child.stdout.as_mut().expect("stdout is piped");
        let mut lines = BufReader::new(self.child.stderr.as_mut().expect("stderr is piped")).split(b'\n');
        let mut output = Vec::new();
        let mut is_locked = false;
        let forward_errors = async {
            while let Some(line) = lines.next_segment().await? {
                let line = String::from_utf8_lossy(&line);
                is_locked |= line.contains(LOCKED_MESSAGE);
                // The error is ignored: it means that standard error is closed.
                writeln!(io::stderr(), "restic: {line}").ok();
            }
            Ok(())
        };
        tokio::try_join!(stdout.read_to_end(&mut output), forward_errors)?;
        let status = self.child.wait().await?;
        match status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output).into_owned()),
            Some(EXIT_NOT_STARTED) => {
                Err(Failure::new(Exit::Usage, "cannot start restic; if it is missing: apt install restic"))
            }
            Some(code) if code == EXIT_LOCKED || is_locked => {
                Err(Failure::new(Exit::Temporary, "the repository is locked; if no restic uses it: restic unlock"))
            }
            _ => Err(Failure::new(Exit::Incomplete, format!("restic ended with {status}; see docs/operate/restic.md"))),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) else { return };
        // Errors are ignored here, because dropping the child kills it.
        kill(Pid::from_raw(pid), Signal::SIGINT).ok();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            // Newer versions notice the signal only between two reads. These zeros become part of no snapshot.
            if let Some(input) = &mut self.input {
                input.write_all(&[0; 64 << 10]).ok();
            }
            std::thread::park_timeout(STOP_POLL_INTERVAL);
        }
    }
}
