//! Reasons why the process of a daemon ended, or could not start.

use std::borrow::Cow;
use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

/// Exit codes after which a restart cannot help: usage error, missing permission, bad configuration.
const PERMANENT_CODES: [i32; 3] = [64, 77, 78];

/// How a process ended, as reported by the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessExit {
    /// `exit(code)`.
    Code(i32),
    Signal {
        signal: i32,
        /// Whether a core was written.
        core: bool,
    },
    /// Killed by the kernel because its control group had no memory left.
    OutOfMemory,
    /// Another process reaped it, so the status is not known.
    Unknown,
}

impl ProcessExit {
    /// Exit code of a daemon that restarts after a failover to another node. Not a crash.
    pub const FAILOVER_RESTART: Self = Self::Code(wk_types::Exit::Superseded as i32);
}

/// Reason for a crash or failure, or why the supervisor killed the process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureCause {
    /// The process ended by itself.
    Exit(ProcessExit),
    /// The process could not be started.
    Spawn {
        /// Path and error, as text.
        text: String,
        /// Whether a retry cannot help, because the binary is missing or unusable.
        permanent: bool,
    },
    /// The daemon did not answer health checks, or did not become Ready, in time.
    StartTimeout,
    /// The daemon did not answer liveness checks or probes.
    Hang(Cow<'static, str>),
    /// The health socket was answered by another process.
    Identity(String),
    /// The process ended with exit code 0 before it was ready, and left another process behind, as programs do that
    /// move to the background.
    Daemonised,
    /// The daemon reported that it cannot take work, for longer than its policy allows.
    Unready,
}

impl FailureCause {
    /// Whether a restart cannot help.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Exit(ProcessExit::Code(code)) => PERMANENT_CODES.contains(code),
            Self::Spawn { permanent, .. } => *permanent,
            Self::Identity(_) | Self::Daemonised => true,
            Self::Exit(_) | Self::StartTimeout | Self::Hang(_) | Self::Unready => false,
        }
    }

    /// Whether the next delay is longer by one more step.
    pub fn is_severe(&self) -> bool {
        // A SIGKILL from outside can have any reason, such as an operator or a test. Only known faults get the longer
        // delay.
        matches!(self, Self::Hang(_) | Self::Exit(ProcessExit::OutOfMemory))
    }

    /// Label for metrics, one of a fixed set.
    #[must_use]
    pub fn label(&self) -> &'static str {
        match self {
            Self::Exit(ProcessExit::Code(_)) => "exit",
            Self::Exit(ProcessExit::Signal { .. }) => "signal",
            Self::Exit(ProcessExit::OutOfMemory) => "oom",
            Self::Exit(ProcessExit::Unknown) => "unknown",
            Self::Spawn { .. } => "spawn",
            Self::StartTimeout => "start-timeout",
            Self::Hang(_) => "hang",
            Self::Identity(_) => "identity",
            Self::Daemonised => "daemonised",
            Self::Unready => "unready",
        }
    }
}

impl From<ExitStatus> for ProcessExit {
    fn from(status: ExitStatus) -> Self {
        match (status.code(), status.signal()) {
            (Some(code), _) => Self::Code(code),
            (None, Some(signal)) => Self::Signal { signal, core: status.core_dumped() },
            (None, None) => Self::Unknown,
        }
    }
}

impl fmt::Display for ProcessExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(64) => f.write_str("exit 64 (usage)"),
            Self::Code(75) => f.write_str("exit 75 (temporary failure)"),
            Self::Code(77) => f.write_str("exit 77 (permission denied)"),
            Self::Code(78) => f.write_str("exit 78 (configuration refused)"),
            _ if *self == Self::FAILOVER_RESTART => {
                f.write_str("restarts, because the other nodes have continued without it")
            }
            Self::Code(code) => write!(f, "exit {code}"),
            Self::Signal { signal, core } => {
                let name = signal_name(*signal);
                write!(f, "signal {signal}{name}{}", if *core { ", core dumped" } else { "" })
            }
            Self::OutOfMemory => f.write_str("killed by the kernel: out of memory"),
            Self::Unknown => f.write_str("gone, exit status unknown"),
        }
    }
}

/// Name to print after the number of a signal: ` (KILL)`. Empty if it has none.
fn signal_name(signal: i32) -> String {
    Signal::try_from(signal)
        .map_or_else(|_| String::new(), |signal| format!(" ({})", signal.as_str().trim_start_matches("SIG")))
}

/// Signal that the supervisor has sent on request: for `wkctl signal`, the manager or the demo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentSignal {
    pub signal: i32,
    /// Who asked for it.
    #[serde(rename = "by")]
    pub sender: String,
}

impl SentSignal {
    /// Whether this signal explains the end of its process. A daemon handles TERM and INT, and then exits with a code.
    pub(super) fn explains(&self, exit: ProcessExit) -> bool {
        matches!(self.signal, libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGSTOP)
            || matches!(exit, ProcessExit::Signal { signal, .. } if signal == self.signal)
    }
}

impl fmt::Display for SentSignal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "signal {}{} sent by {}", self.signal, signal_name(self.signal), self.sender)
    }
}

impl fmt::Display for FailureCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The sender of these signals is unknown. For a known one, see `LastExit::text`.
            Self::Exit(ProcessExit::Signal { signal: 9, .. }) => {
                f.write_str("signal 9 (KILL, not ours, perhaps out of memory)")
            }
            Self::Exit(ProcessExit::Signal { signal: 15, .. }) => f.write_str("signal 15 (TERM, not ours)"),
            Self::Exit(exit) => exit.fmt(f),
            Self::Spawn { text, .. } => f.write_str(text),
            Self::StartTimeout => f.write_str("not ready before the start timeout"),
            Self::Hang(detail) => write!(f, "hang: {detail}"),
            Self::Daemonised => f.write_str("exit 0, and left a process behind: must run in the foreground"),
            Self::Unready => f.write_str("said for too long that it cannot take work (unreadyRestart)"),
            Self::Identity(text) => write!(f, "health socket answered by another process: {text}"),
        }
    }
}
