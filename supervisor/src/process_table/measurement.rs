//! Durations and counts that the table reports to the metrics.

use std::time::Duration;

use super::StartTimes;
use crate::process_table::cause::FailureCause;

/// A measurement about one process (generation) of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Measurement {
    /// A new generation starts after a crash with this cause.
    Restarted(FailureCause),
    /// The generation is ready for the first time.
    Started(StartTimes),
    /// The generation was ended on request. Time since the first signal.
    Stopped(Duration),
    /// SIGKILL was sent, because a milder signal did not end the process in time.
    KillEscalated,
    /// A liveness check or a probe was not answered.
    CheckMissed,
}
