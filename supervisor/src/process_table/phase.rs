//! Phases of an operation.

use std::collections::VecDeque;
use std::time::Duration;

use wk_types::{Daemon, Exit, InstanceName};

use crate::process_table::backoff::Time;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Phase {
    Start {
        required_ready_at: Option<Time>,
    },
    /// The start has failed, and collects the failures of the daemons that are still starting.
    Failing {
        until: Time,
        rollback: bool,
    },
    Rollback,
    Quiesce {
        until: Time,
        then_start: bool,
    },
    Drain {
        then_start: bool,
    },
    Roll(Roll),
    Scale,
}

/// An instance whose process is being replaced by a new one, the next *generation*.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Replacement {
    pub(super) name: InstanceName,
    /// Generation that is replaced.
    pub(super) old_generation: u64,
}

/// Progress of a rolling restart (*roll*), or of a restart of single daemons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Roll {
    pub(super) queue: VecDeque<InstanceName>,
    pub(super) in_progress: Vec<Replacement>,
    pub(super) started_count: u32,
    pub(super) done: Vec<InstanceName>,
    pub(super) skipped: Vec<String>,
    /// Number of instances that may be replaced at the same time.
    pub(super) batch_size: usize,
    /// The roll stops after this many instances. 0: it replaces all.
    pub(super) canary: u32,
    /// Each new generation must be Ready for this long before the next instance is replaced.
    pub(super) min_ready: Duration,
    pub(super) surge: Surge,
    /// Exit code after a failure.
    pub(super) failure_exit: Exit,
    /// Earliest time at which an instance in `in_progress` will have been Ready for `min_ready`.
    pub(super) deadline: Option<Time>,
}

impl Roll {
    /// Whether the roll has replaced the number of instances given by `canary`.
    pub(super) fn is_canary_done(&self) -> bool {
        self.canary > 0 && self.started_count >= self.canary
    }

    /// Next instance to replace.
    pub(super) fn next(&self) -> Option<InstanceName> {
        self.queue.front().copied()
    }
}

/// Extra slots that a roll adds to a pool for its duration (`--surge`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Surge {
    /// Number of slots to add. 0: none.
    pub(super) count: u16,
    /// Pool that has the added slots now.
    pub(super) active_pool: Option<Daemon>,
    /// Added instances that have not been ready for long enough.
    pub(super) unverified: Vec<Replacement>,
    /// Pool from which the added slots are being removed.
    pub(super) draining_pool: Option<Daemon>,
}

impl Surge {
    pub(super) fn new(count: u32) -> Self {
        Self { count: u16::try_from(count).unwrap_or(u16::MAX), ..Self::default() }
    }

    /// Whether no added slots are left.
    pub(super) fn is_finished(&self) -> bool {
        self.active_pool.is_none() && self.draining_pool.is_none()
    }

    pub(super) fn pool(&self) -> Option<Daemon> {
        self.active_pool.or(self.draining_pool)
    }
}
