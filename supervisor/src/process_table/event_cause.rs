//! Causes of the events in the event log.

use super::OpKind;
use super::cause::FailureCause;

/// Reason for an event. A fixed set, because the names are part of the JSON schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum EventCause {
    /// The instance should run, so it is started.
    Start,
    /// Stop operation.
    Stop,
    /// Restart operation.
    Restart,
    /// Roll operation.
    Roll,
    /// Scale operation.
    Scale,
    /// A start failed and is rolled back.
    Rollback,
    /// A requirement is not ready, or has become ready.
    Dependency,
    /// The daemon reports that it can take work.
    Serving,
    /// The daemon reports that it cannot take work.
    NotServing,
    /// A liveness check was not answered.
    LivenessMissed,
    /// The process ended with an exit code.
    Exit,
    /// The process was killed by a signal.
    Signal,
    /// The kernel killed the process because memory ran out.
    Oom,
    /// The process moved to the background.
    Daemonised,
    /// The process is gone, and its exit status is not known.
    Unknown,
    /// Fork or exec failed.
    Spawn,
    /// The daemon was not ready in time.
    StartTimeout,
    /// The daemon did not answer liveness checks.
    Hang,
    /// Another process answered the health checks.
    Identity,
    /// The daemon reported for too long that it cannot take work.
    Unready,
    /// The process did not end in time.
    Deadline,
    /// The process still exists after SIGKILL.
    NotKillable,
    /// Command of an operator: hold, unhold, reset, signal, cancel.
    Command,
    /// The configuration was reloaded.
    Reload,
    /// A peer has called a method without permission.
    Denied,
    /// The supervisor itself is the reason.
    Supervisor,
}

impl EventCause {
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Reason for the events that an operation causes.
    pub fn for_op(op_kind: OpKind) -> Self {
        op_kind.name().parse().unwrap_or(Self::Supervisor)
    }

    /// Reason for the events that a crash causes.
    pub fn for_crash(cause: &FailureCause) -> Self {
        cause.label().parse().unwrap_or(Self::Unknown)
    }
}
