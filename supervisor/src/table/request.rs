//! Requests for operations, and their results.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_ctl::quiesce::Report;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, InstanceName};

use crate::limits::MIN_READY;
use crate::observe::timing::Timing;

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Kind {
    /// Start the named instances.
    Start,
    /// Stop the named instances.
    Stop,
    /// Restart the named instances one after another. Without names, stop the whole node and start it again.
    Restart,
    /// Rolling restart: replace a few processes at a time. Each new one must stay ready for a while before the next is replaced.
    Roll,
    /// Change the number of slots.
    Scale(Daemon, u16),
}

impl Kind {
    /// Name of the command.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub kind: Kind,
    /// Names and options. Without names, the request is for the whole node. If an earlier operation has the same idempotency key, the
    /// request joins that operation.
    pub asked: pb::OpRequest,
}

impl Request {
    pub fn new(kind: Kind, names: Vec<String>) -> Self {
        Self { kind, asked: pb::OpRequest { names, ..Default::default() } }
    }

    /// Number of instances of one daemon that a roll replaces at a time. By default it is one, or the number of added slots.
    pub fn at_once(&self) -> usize {
        let pb::OpRequest { max_unavailable, surge, .. } = self.asked;
        if max_unavailable > 0 { max_unavailable as usize } else { surge.max(1) as usize }
    }

    /// How long a new process must be ready before the next instance is replaced.
    pub fn min_ready(&self) -> Duration {
        if self.asked.min_ready_ms == 0 { MIN_READY } else { Duration::from_millis(self.asked.min_ready_ms) }
    }

    /// Whether all instances are stopped before any is started again. Otherwise they are restarted one after another.
    pub fn restarts_together(&self) -> bool {
        self.kind == Kind::Restart && (self.full() || self.asked.cascade)
    }

    /// Daemons that no other operation may change at the same time.
    pub(super) fn locks(&self, targets: &BTreeSet<InstanceName>) -> BTreeSet<Daemon> {
        let scaled = match self.kind {
            Kind::Scale(daemon, _) => Some(daemon),
            _ => None,
        };
        let all = self.full().then_some(Daemon::ALL).into_iter().flatten();
        targets.iter().map(|n| n.daemon).chain(scaled).chain(all).collect()
    }

    /// Whether the request is about the whole node.
    pub fn full(&self) -> bool {
        self.asked.names.is_empty() && !matches!(self.kind, Kind::Scale(..))
    }
}

/// Refusal of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// Exit code for `wkctl`.
    pub exit: wk_types::Exit,
    pub message: String,
}

impl Refusal {
    /// Exit code for `wkctl`, as a number.
    pub fn code(&self) -> u32 {
        self.exit.code().into()
    }
}

/// How an instance ended during a stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Outcome {
    /// It ended with exit code 0 after SIGTERM.
    Clean,
    /// It was killed at its deadline.
    Forced,
    /// It ended by itself, or with an error.
    Gone,
}

impl Outcome {
    /// Name as shown in the stop table.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// Exit code for `wkctl`.
    pub exit: wk_types::Exit,
    pub message: String,
    /// Times of a start.
    pub timing: Option<Timing>,
    /// Rows of a stop or rollback, in order.
    pub stops: Vec<pb::StopRow>,
    /// Work in flight at the last count. `None`: it was not counted.
    pub report: Option<Report>,
    /// Instances that made the operation fail.
    pub failed: Vec<InstanceName>,
}

impl End {
    /// Exit code for `wkctl`, as a number.
    pub fn code(&self) -> u32 {
        self.exit.code().into()
    }
}
