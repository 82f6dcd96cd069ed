//! Decides what to do with the daemons, by comparing the desired state with the actual one. This is the core of the
//! supervisor, and it does no I/O.
//!
//! An *instance*, such as `worker.user@1`, is one numbered *slot* of a daemon. Each start of its process is a new
//! *generation*.
//!
//! [`ProcessTable::step`] takes one process event or command and returns actions. It uses no clock, process or socket,
//! so a test can simulate time. Commands only change the *desired* state, and each step compares it with the actual
//! one. So crashes, stops, scales and restarts can happen in any order without special rules.
//!
//! [`ProcessTable`] only owns *parts* and calls *handlers*. A part, such as [`instances::Instances`], holds state in
//! private fields. A handler, such as [`reconcile::Reconciler`], has one concern and borrows only the parts that it
//! needs. `docs/internals/supervisor.md` §7 lists both.
//!
//! INVARIANT: at most one live process per instance. `Activate` is never sent before all required daemons are Ready. A
//! state that is not Ready has a reason. Events of an older generation change nothing. After each step,
//! [`ProcessTable::check_invariants`] lets each part check its state, also in a release.

use std::time::Duration;

use wk_proto::Reason;
use wk_proto::lifecycle::v1::ActivateReply;
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use crate::process_table::backoff::Time;
use crate::process_table::cause::{FailureCause, ProcessExit};

mod activity;
mod admission;
mod autoscale;
pub mod backoff;
mod blockers;
mod bucket_ownership;
pub mod cause;
mod crash_loop;
mod deadlines;
mod demand;
pub mod event_cause;
mod exit;
mod failed_roll;
mod fallback;
mod instance;
mod instances;
mod marks;
mod measurement;
mod op;
mod op_queue;
mod outbox;
pub mod plan;
pub mod pool_load;
mod pool_sizes;
mod process_events;
mod program_history;
mod reconcile;
mod reexec;
mod replacement;
mod request;
mod restart_limiter;
mod roll;
mod rollback;
mod saved_state;
mod scale;
mod start;
mod stop;
mod surge;
mod table;
mod termination;
#[cfg(test)]
mod tests;
pub mod timing;
mod transitions;
mod unready_restart;
mod validation;
mod views;

pub use activity::{ActivitySample, ProgressTracker};
pub(crate) use instance::instance_name_serde;
pub use instance::{
    InactiveState, Instance, LastExit, LiveProcess, StartTimes, State, Termination, TerminationStep, severity,
};
pub use measurement::Measurement;
pub use op::Op;
pub use op_queue::QueuedRequest;
pub use pool_sizes::SizeOrigin;
pub use program_history::{Fallback, ProgramHistory, ProgramId};
pub use request::{CommandRefusal, OpKind, OpResult, Request, StopOutcome};
pub use saved_state::{DesiredState, UnfinishedOp};
pub use table::ProcessTable;
pub use views::{InstanceView, NodeState};
pub use wk_ctl::quiesce::InFlightCounts;

/// Something that happened to one process (generation) of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// Exec succeeded.
    Spawned {
        pid: u32,
        /// Random identity of the process.
        incarnation: u64,
        /// When the fork began.
        started_at: Time,
        /// Time from fork to the end of exec.
        exec_time: Duration,
        /// Fingerprint of the configuration that the daemon reads.
        config_fingerprint: u64,
    },
    /// No process was started.
    SpawnFailed(FailureCause),
    /// First response on the health socket.
    HealthUp,
    /// `wk.ready` changed.
    Serving(bool),
    /// Result of a liveness check.
    LivenessChecked(ProbeResult),
    /// Result of a probe, an immediate check of a process that may hang.
    Probed(ProbeResult),
    /// The health connection is lost and did not come back.
    HealthLost,
    /// Another process answers on the health socket.
    IdentityMismatch(String),
    /// The process was stopped (SIGSTOP).
    StoppedBySignal,
    /// Response to `Activate`, which describes how the daemon works.
    Activated(ActivateReply),
    /// A reexec has begun. With many clients, the process may not answer for the time `pause`.
    ReexecStarted { pause: Duration },
    /// Result of [`Action::Reexec`].
    ReexecFinished(ReexecOutcome),
    /// Sampled activity of the process.
    ActivitySampled(ActivitySample),
    /// The starting daemon waits for something outside this machine, which the text names. Empty: it no longer waits.
    WaitReason(String),
    /// The process has ended, but processes that it had started were still alive and were killed.
    LeftoversKilled,
    /// The process ended and was reaped; no process of its group is left.
    Exited(ProcessExit),
}

/// Result of [`Action::Reexec`], with a text for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReexecOutcome {
    /// The new program serves the clients.
    Done {
        /// Text that says how many clients stayed connected.
        text: String,
        /// Fingerprint of the configuration that the daemon reads.
        config_fingerprint: u64,
    },
    /// A reexec is not possible. A new process is needed, and clients have to connect again.
    NeedsRestart(String),
    /// The new program failed, and the old one keeps running.
    Failed(String),
}

/// What a line about an instance reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineKind {
    /// Its process has become ready.
    Ready,
    /// A crash or another failure.
    Failure,
    Info,
}

/// Result of a liveness check, or of a probe, which is several checks in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// One of the checks was answered, or a debugger holds the process.
    Responded,
    /// No response: the process is stopped (SIGSTOP), and not by the supervisor.
    Stopped,
    /// No response, although the process runs.
    NoResponse,
}

/// Action that the engine has to carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Start this generation with the program of [`ProcessTable::choose_program`]. Respond with
    /// [`ProcessEvent::Spawned`] or [`ProcessEvent::SpawnFailed`].
    Spawn(InstanceName, u64),
    /// Call `Activate` until it succeeds or the generation ends.
    Activate(InstanceName, u64),
    /// Call `Lifecycle.Admit` until it succeeds or the generation ends.
    AllowClients(InstanceName, u64),
    /// Run a new program inside the process, which keeps the clients. Respond with [`ProcessEvent::ReexecFinished`].
    Reexec(InstanceName, u64),
    /// Check at once whether the process is alive. Respond with [`ProcessEvent::Probed`].
    Probe(InstanceName, u64),
    /// Sample the activity of the process. Respond with [`ProcessEvent::ActivitySampled`].
    SampleActivity(InstanceName, u64),
    /// Send the signal of this step.
    Signal(InstanceName, u64, TerminationStep),
    /// Quiesce the node for operation `op`: accept no new work, and finish the accepted work. The responses arrive
    /// through [`ProcessTable::on_quiesce_report`].
    Quiesce {
        op: u64,
        /// Time left.
        deadline: Duration,
    },
    /// Begin this automatic scale in the same way as the command of an operator.
    Autoscale(Box<Request>),
    /// Report one line about a running operation.
    OpText {
        op: u64,
        /// Instance that the line is about.
        instance: Option<InstanceName>,
        text: String,
    },
    /// Like `OpText`, for the line which says that the new process of an instance has been ready for long enough.
    OpVerified { op: u64, instance: InstanceName, text: String },
    /// Report the end of an operation.
    OpEnd(u64, Box<OpResult>),
    /// Write a line to the event log.
    LogInstance {
        /// Instance that the line is about.
        instance: InstanceName,
        kind: LineKind,
        text: String,
    },
    /// Count a crash.
    RecordCrash(InstanceName, FailureCause),
    /// Report that the instance entered a crash loop with this crash.
    ReportCrashLoop(InstanceName, FailureCause),
    /// Report that the daemon of this instance falls back to its previous program.
    ReportFallback(InstanceName, Reason),
    /// Stop the node, because this instance has been in a crash loop for longer than its policy allows.
    Escalate(InstanceName),
    /// Record a measurement.
    RecordMetric(InstanceName, Measurement),
    /// Report that an instance entered another state.
    ReportTransition(Box<pb::Event>),
}
