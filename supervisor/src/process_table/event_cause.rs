//! Causes of the events in the event log.

use wk_types::CrashCause;

use super::OpKind;
use super::cause::FailureCause;

/// Reason for an event. A fixed set, because the names are part of the JSON schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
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
    /// The process crashed, or could not start. The event has the name of this cause.
    Crash(CrashCause),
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
        match self {
            Self::Crash(cause) => cause.name(),
            _ => self.into(),
        }
    }

    /// Reason for the events that an operation causes.
    pub fn for_op(op_kind: OpKind) -> Self {
        match op_kind {
            OpKind::Start => Self::Start,
            OpKind::Stop => Self::Stop,
            OpKind::Restart => Self::Restart,
            OpKind::Roll => Self::Roll,
            OpKind::Scale(..) => Self::Scale,
        }
    }

    /// Reason for the events that a crash causes.
    pub fn for_crash(cause: &FailureCause) -> Self {
        Self::Crash(cause.kind())
    }
}
