//! Reasons why the process of a daemon ended, or could not start.

use std::borrow::Cow;
use std::fmt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use wk_config::Restart;
use wk_proto::{Reason, reasons};
use wk_types::CrashCause;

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

    pub fn reason(self) -> Reason {
        match self {
            Self::Code(64) => reasons::exit_usage(),
            Self::Code(75) => reasons::exit_temporary(),
            Self::Code(77) => reasons::exit_denied(),
            Self::Code(78) => reasons::exit_bad_config(),
            Self::FAILOVER_RESTART => reasons::exit_superseded(),
            Self::Code(code) => reasons::exit_code(code),
            Self::Signal { signal, core: false } => reasons::signal(signal_label(signal)),
            Self::Signal { signal, core: true } => reasons::core_dumped(reasons::signal(signal_label(signal))),
            Self::OutOfMemory => reasons::out_of_memory(),
            Self::Unknown => reasons::exit_unknown(),
        }
    }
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
    pub fn reason(&self) -> Reason {
        match self {
            // The sender of these signals is unknown. For a known one, see `LastExit::reason`.
            Self::Exit(ProcessExit::Signal { signal: 9, .. }) => reasons::foreign_kill(),
            Self::Exit(ProcessExit::Signal { signal: 15, .. }) => reasons::foreign_term(),
            Self::Exit(exit) => exit.reason(),
            Self::Spawn { text, .. } => text.into(),
            Self::StartTimeout => reasons::start_timeout(),
            Self::Hang(detail) => reasons::hang(&**detail),
            Self::Daemonised => reasons::exit_daemonised(),
            Self::Unready => reasons::unready_too_long(),
            Self::Identity(text) => reasons::wrong_identity(text),
        }
    }

    /// Whether a restart cannot help.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Exit(ProcessExit::Code(code)) => PERMANENT_CODES.contains(code),
            Self::Spawn { permanent, .. } => *permanent,
            Self::Identity(_) | Self::Daemonised => true,
            Self::Exit(_) | Self::StartTimeout | Self::Hang(_) | Self::Unready => false,
        }
    }

    /// Whether this is a regular end, after which the policy does not start the daemon again.
    pub fn is_final_clean_exit(&self, restart: Restart) -> bool {
        restart != Restart::Always && *self == Self::Exit(ProcessExit::Code(0))
    }

    /// Whether the next delay is longer by one more step.
    pub fn is_severe(&self) -> bool {
        // A SIGKILL from outside can have any reason, such as an operator or a test. Only known faults get the longer
        // delay.
        matches!(self, Self::Hang(_) | Self::Exit(ProcessExit::OutOfMemory))
    }

    /// The cause without its details, for events and metrics.
    pub fn kind(&self) -> CrashCause {
        match self {
            Self::Exit(ProcessExit::Code(_)) => CrashCause::Exit,
            Self::Exit(ProcessExit::Signal { .. }) => CrashCause::Signal,
            Self::Exit(ProcessExit::OutOfMemory) => CrashCause::OutOfMemory,
            Self::Exit(ProcessExit::Unknown) => CrashCause::Unknown,
            Self::Spawn { .. } => CrashCause::Spawn,
            Self::StartTimeout => CrashCause::StartTimeout,
            Self::Hang(_) => CrashCause::Hang,
            Self::Identity(_) => CrashCause::Identity,
            Self::Daemonised => CrashCause::Daemonised,
            Self::Unready => CrashCause::Unready,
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
        self.reason().fmt(f)
    }
}

/// Number and name of a signal: `9 (KILL)`.
fn signal_label(number: i32) -> String {
    Signal::try_from(number).map_or_else(
        |_| number.to_string(),
        |signal| format!("{number} ({})", signal.as_str().trim_start_matches("SIG")),
    )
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
    pub(super) fn reason(&self) -> Reason {
        reasons::signal_sent(signal_label(self.signal), &self.sender)
    }

    /// Whether this signal explains the end of its process. A daemon handles TERM and INT, and then exits with a code.
    pub(super) fn explains(&self, exit: ProcessExit) -> bool {
        matches!(self.signal, libc::SIGKILL | libc::SIGTERM | libc::SIGINT | libc::SIGSTOP)
            || matches!(exit, ProcessExit::Signal { signal, .. } if signal == self.signal)
    }
}

impl fmt::Display for FailureCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reason().fmt(f)
    }
}
