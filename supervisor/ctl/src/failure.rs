//! Error of a command, with its exit code.

use std::fmt;
use std::io;
use std::path::Path;

use wk_types::Exit;

use crate::client::{self, RESPONSE_TIMEOUT};

/// Message when the running supervisor does not know a call.
const OLD_SUPERVISOR_MESSAGE: &str = "the running supervisor is older than this wkctl and does not know \
    the command; `wkctl reexec` starts the installed one";

/// Error of a command that could not do its work.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
    /// Whether the reader has closed standard output.
    pub(crate) is_broken_pipe: bool,
    /// Whether the supervisor is running but does not answer.
    pub(crate) is_unresponsive: bool,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { code: exit.code(), message: message.into(), is_broken_pipe: false, is_unresponsive: false }
    }

    /// A command was given to code that does not handle it.
    pub(crate) fn misrouted() -> Self {
        Self::new(Exit::Bug, "internal error: this command has no handler in this state of the node")
    }

    /// Error with an exit code from the supervisor.
    pub(crate) fn with_code(code: u32, message: impl Into<String>) -> Self {
        Self { code: u8::try_from(code).unwrap_or(Exit::Bug.code()), ..Self::new(Exit::Bug, message) }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<wk_config::ConfigError> for Failure {
    fn from(err: wk_config::ConfigError) -> Self {
        Self::new(Exit::BadConfig, err.to_string())
    }
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        if client::is_timeout(&status) {
            return Self {
                is_unresponsive: true,
                ..Self::new(Exit::Unreachable, format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs()))
            };
        }
        let code = match status.code() {
            tonic::Code::PermissionDenied => Exit::Denied,
            tonic::Code::ResourceExhausted => Exit::Temporary,
            tonic::Code::NotFound => return Self::new(Exit::NotFound, status.message()),
            tonic::Code::Unimplemented => return Self::new(Exit::Bug, OLD_SUPERVISOR_MESSAGE),
            tonic::Code::Unavailable | tonic::Code::Cancelled | tonic::Code::Unknown => Exit::Unreachable,
            _ => Exit::Bug,
        };
        Self::new(code, format!("the supervisor answered: {}", status.message()))
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let is_broken_pipe = error.kind() == io::ErrorKind::BrokenPipe;
        Self { is_broken_pipe, ..Self::new(Exit::Bug, error.to_string()) }
    }
}

/// Error when a supervisor is running but does not answer, with advice on what to check.
pub(crate) fn unresponsive_supervisor(dir: &Path, text: &str) -> Failure {
    // Only the supervisor's user and root can read the lock file. For other users, the message has no pid.
    let pid = crate::discovery::lock_holder(dir);
    let state =
        pid.and_then(|pid| Some(procfs::process::Process::new(i32::try_from(pid).ok()?).ok()?.stat().ok()?.state));
    let (pid_text, advice) = match (pid, state) {
        (Some(pid), Some('T' | 't')) => {
            (format!(" (pid {pid})"), format!("it is stopped (SIGSTOP, or a debugger); `kill -CONT {pid}` resumes it"))
        }
        (Some(pid), _) => (
            format!(" (pid {pid})"),
            format!(
                "look at `ps -o stat,wchan,time,args -p {pid}` and at its supervisor.log; the daemons keep running \
                 without it"
            ),
        ),
        _ => (String::new(), "look at its process and at its supervisor.log".to_owned()),
    };
    Failure::new(Exit::Unreachable, format!("the supervisor{pid_text} gives {text}: {advice}"))
}
