//! Requests for operations, and their results.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_ctl::quiesce::InFlightCounts;
use wk_proto::Reason;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, InstanceName};

use crate::limits::MIN_READY_TIME;
use crate::process_table::SizeOrigin;
use crate::process_table::timing::StartTiming;

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OpKind {
    /// Start the named instances.
    Start,
    /// Stop the named instances.
    Stop,
    /// Restart the named instances one after another. Without names, stop the whole node and start it again.
    Restart,
    /// Rolling restart: replace a few processes at a time. Each new one must stay ready for a while before the next is
    /// replaced.
    Roll,
    /// Change the number of slots.
    Scale(Daemon, u16),
}

impl OpKind {
    /// Name of the command.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub kind: OpKind,
    /// Names and options. Without names, the request is for the whole node. If an earlier operation has the same
    /// idempotency key, the request joins that operation.
    pub params: pb::OpRequest,
    /// Whether a roll only applies a configuration, so that a daemon in a fallback keeps its previous program.
    pub keeps_fallbacks: bool,
    /// Source of the size of a scale. With [`SizeOrigin::Configuration`], the number in [`Self::kind`] is not used.
    pub size_origin: SizeOrigin,
    /// Why the supervisor scales by itself.
    pub reason: Option<Reason>,
}

impl Request {
    pub fn new(kind: OpKind, names: Vec<String>) -> Self {
        Self::with_params(kind, pb::OpRequest { names, ..Default::default() })
    }

    pub fn with_params(kind: OpKind, params: pb::OpRequest) -> Self {
        Self { kind, params, keeps_fallbacks: false, size_origin: SizeOrigin::Command, reason: None }
    }

    pub(super) fn automatic_scale(pool: Daemon, slots: u16, reason: Reason) -> Self {
        Self {
            size_origin: SizeOrigin::Load,
            reason: Some(reason),
            ..Self::new(OpKind::Scale(pool, slots), Vec::new())
        }
    }

    /// Whether this is a scale that follows the load. It gives way to every command.
    pub fn is_automatic(&self) -> bool {
        self.size_origin == SizeOrigin::Load
    }

    /// Number of instances of one daemon that a roll replaces at a time. By default it is one, or the number of added
    /// slots.
    pub fn batch_size(&self) -> usize {
        let pb::OpRequest { max_unavailable, surge, .. } = self.params;
        if max_unavailable > 0 { max_unavailable as usize } else { surge.max(1) as usize }
    }

    /// How long a new process must be ready before the next instance is replaced.
    pub fn min_ready(&self) -> Duration {
        if self.params.min_ready_ms == 0 { MIN_READY_TIME } else { Duration::from_millis(self.params.min_ready_ms) }
    }

    /// Whether all instances are stopped before any is started again. Otherwise they are restarted one after another.
    pub fn is_stop_then_start(&self) -> bool {
        self.kind == OpKind::Restart && (self.is_whole_node() || self.params.cascade)
    }

    /// Daemons that no other operation may change at the same time.
    pub(super) fn locks(&self, targets: &BTreeSet<InstanceName>) -> BTreeSet<Daemon> {
        if self.is_whole_node() {
            return BTreeSet::from(Daemon::ALL);
        }
        let mut locks: BTreeSet<Daemon> = targets.iter().map(|n| n.daemon).collect();
        if let OpKind::Scale(daemon, _) = self.kind {
            locks.insert(daemon);
        }
        locks
    }

    /// Whether this request joins an earlier one: it has the same idempotency key, or is an identical start, stop or
    /// scale.
    pub(super) fn joins(&self, earlier: &Self) -> bool {
        let key = &self.params.idempotency_key;
        let same_key = !key.is_empty() && earlier.params.idempotency_key == *key;
        let is_identical = earlier.kind == self.kind
            && earlier.size_origin == self.size_origin
            && earlier.params.names == self.params.names
            && !matches!(self.kind, OpKind::Restart | OpKind::Roll);
        same_key || is_identical
    }

    /// Whether the request is about the whole node.
    pub fn is_whole_node(&self) -> bool {
        self.params.names.is_empty() && !matches!(self.kind, OpKind::Scale(..))
    }
}

/// Refusal of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandRefusal {
    /// Exit code for `wkctl`.
    pub exit: wk_types::Exit,
    pub message: String,
}

impl CommandRefusal {
    pub fn new(exit: wk_types::Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    /// Exit code for `wkctl`, as a number.
    pub fn code(&self) -> u32 {
        self.exit.code().into()
    }
}

/// How an instance ended during a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum StopOutcome {
    /// It ended with exit code 0 after SIGTERM.
    Clean,
    /// It was killed at its deadline.
    Forced,
    /// It ended by itself, or with an error.
    Gone,
}

impl StopOutcome {
    /// Name as shown in the stop table.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpResult {
    /// Exit code for `wkctl`.
    pub exit: wk_types::Exit,
    pub message: String,
    /// A start has ended with the node ready.
    pub is_ready: bool,
    /// Times of a start.
    pub timing: Option<StartTiming>,
    /// Rows of a stop or rollback, in order.
    pub stops: Vec<pb::StopRow>,
    /// Work in flight at the last count. `None`: it was not counted.
    pub quiesce_report: Option<InFlightCounts>,
    /// Instances that made the operation fail.
    pub failed: Vec<InstanceName>,
}

impl OpResult {
    /// A result without details.
    pub(super) fn new(exit: wk_types::Exit, message: String) -> Self {
        Self {
            exit,
            message,
            is_ready: false,
            timing: None,
            stops: Vec::new(),
            quiesce_report: None,
            failed: Vec::new(),
        }
    }

    /// Exit code for `wkctl`, as a number.
    pub fn code(&self) -> u32 {
        self.exit.code().into()
    }
}
