//! Exit codes of every program of a node (`docs/reference/wksupervisor.md`, exit codes).

use std::process::ExitCode;

/// Exit code of a program. The numbers are part of the interface and never change their meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The work is done, or the program was asked to stop.
    Success = 0,
    /// A failure that has no more specific code. For `wkctl status`: something is not ready.
    Failed = 1,
    /// `wkctl`: the command line is wrong. The argument parser itself exits with this code.
    CommandLine = 2,
    /// `wkctl status`: nothing runs.
    NotRunning = 3,
    /// `wkctl`: no such daemon or operation.
    NotFound = 4,
    /// `wkctl`: an operation failed, and its changes were not rolled back.
    Incomplete = 5,
    /// `wkctl`: a start failed and was rolled back.
    RolledBack = 6,
    /// `wkctl`: the operation was cancelled.
    Cancelled = 7,
    /// `wkctl`: a rolling restart or upgrade stopped at a failure.
    RollStopped = 8,
    /// `wkctl`: `--timeout` has passed.
    TimedOut = 9,
    /// `wkctl`: the request is invalid. Other programs: the command line, environment or inherited descriptors are
    /// wrong. The supervisor does not restart a daemon after this code.
    Usage = 64,
    /// `wkctl`: no supervisor answers.
    Unreachable = 69,
    /// A bug in the program, or a drain that did not end in time.
    Bug = 70,
    /// Temporary external cause: a port or lock is in use, memory is short, or another supervisor or operation is
    /// running.
    Temporary = 75,
    /// Not permitted.
    Denied = 77,
    /// The configuration is invalid. The supervisor does not restart a daemon after this code.
    BadConfig = 78,
    /// The first start of a node failed and was rolled back.
    StartFailed = 100,
    /// A daemon was in a crash loop for longer than its setting `escalateAfter`.
    Escalated = 101,
    /// Not a fault: the daemon must restart, because another node now serves the clients, or has continued to serve
    /// without this node.
    Superseded = 102,
}

impl Exit {
    /// The number.
    pub const fn code(self) -> u8 {
        self as u8
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
