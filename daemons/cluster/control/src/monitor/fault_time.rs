//! Timers for faults that come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::NodeId;

use crate::observation::Observation;

/// A [`FaultTime`] shrinks this many times as fast as it grows.
const RECOVERY_RATE: u32 = 3;
/// Time without the fault after which a long one is over.
const RECOVERY_CONFIRMATION: Duration = Duration::from_millis(500);

/// Time for which a fault has lasted. It shrinks quickly without the fault, but a single success does not reset it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FaultTime(pub(super) Duration);

impl FaultTime {
    /// Returns whether the fault has lasted for `timeout`.
    pub(super) fn advance(&mut self, has_fault: bool, elapsed: Duration, timeout: Duration) -> bool {
        self.0 = match has_fault {
            true => (self.0 + elapsed).min(timeout + RECOVERY_CONFIRMATION * RECOVERY_RATE),
            false => self.0.saturating_sub(elapsed * RECOVERY_RATE),
        };
        self.0 >= timeout
    }
}

/// A [`FaultTime`] for each member.
#[derive(Debug, Default)]
pub(super) struct NodeFaults(BTreeMap<NodeId, FaultTime>);

impl NodeFaults {
    /// Returns the members whose fault has lasted for `timeout`. If `has_fault` returns `None`, the time is kept.
    pub(super) fn advance(
        &mut self,
        seen: &Observation,
        elapsed: Duration,
        timeout: Duration,
        has_fault: impl Fn(NodeId) -> Option<bool>,
    ) -> BTreeSet<NodeId> {
        let mut faulty = BTreeSet::new();
        for id in seen.members.list().iter().map(|member| member.id) {
            let time = self.0.entry(id).or_default();
            let has_lasted = match has_fault(id) {
                Some(has_fault) => time.advance(has_fault, elapsed, timeout),
                None => time.0 >= timeout,
            };
            if has_lasted {
                faulty.insert(id);
            }
        }
        faulty
    }
}
