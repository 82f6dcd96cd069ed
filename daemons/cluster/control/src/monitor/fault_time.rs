//! Timers for faults that come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::NodeId;

use crate::observation::Observation;

/// Time without the fault after which a long one is over.
const RECOVERY_CONFIRMATION: Duration = Duration::from_millis(500);

/// How a [`FaultTime`] shrinks without the fault.
#[derive(Debug, Clone, Copy)]
pub(super) enum Recovery {
    /// Three times as fast as it grows. A single success does not reset it.
    Fast,
    /// Half as fast as it grows. So a fault that is present for over a third of the time reaches its timeout.
    Slow,
}

impl Recovery {
    fn credit(self, elapsed: Duration) -> Duration {
        match self {
            Self::Fast => elapsed * 3,
            Self::Slow => elapsed / 2,
        }
    }
}

/// Time for which a fault has lasted.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FaultTime(pub(super) Duration);

impl FaultTime {
    /// Returns whether the fault has lasted for `timeout`.
    pub(super) fn advance(&mut self, has_fault: bool, elapsed: Duration, timeout: Duration) -> bool {
        self.advance_with(Recovery::Fast, has_fault, elapsed, timeout)
    }

    fn advance_with(&mut self, recovery: Recovery, has_fault: bool, elapsed: Duration, timeout: Duration) -> bool {
        self.0 = match has_fault {
            true => (self.0 + elapsed).min(timeout + recovery.credit(RECOVERY_CONFIRMATION)),
            false => self.0.saturating_sub(recovery.credit(elapsed)),
        };
        self.0 >= timeout
    }
}

/// A [`FaultTime`] for each member.
#[derive(Debug, Default)]
pub(super) struct NodeFaults(BTreeMap<NodeId, FaultTime>);

impl NodeFaults {
    /// Returns the members whose fault has lasted for `timeout`.
    pub(super) fn advance(
        &mut self,
        seen: &Observation,
        elapsed: Duration,
        timeout: Duration,
        recovery: Recovery,
        has_fault: impl Fn(NodeId) -> bool,
    ) -> BTreeSet<NodeId> {
        let mut faulty = BTreeSet::new();
        for id in seen.members.list().iter().map(|member| member.id) {
            if self.0.entry(id).or_default().advance_with(recovery, has_fault(id), elapsed, timeout) {
                faulty.insert(id);
            }
        }
        faulty
    }
}
