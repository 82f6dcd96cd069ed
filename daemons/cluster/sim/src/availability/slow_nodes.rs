//! The part of the rule about a slow node whose gateway keeps workers waiting.
//!
//! The others may wait for it once each time it is up, and continue within 10 s. After an eviction for that, it stays
//! down for 10 s. That time doubles with each repetition.

use std::collections::BTreeMap;
use std::ops::Range;

use wk_types::NodeId;

use crate::outcome::Violation;
use crate::simulator::{SECOND, Simulator, Time};

/// A node that keeps workers waiting for this time has to be marked as down.
const WAIT_MAX: Time = 5 * SECOND;
/// All services continue this long after the start of a wait.
const STALL_MAX: Time = 10 * SECOND;
const RETURN_DELAY_MIN: Time = 10 * SECOND;
const RETURN_DELAY_MAX: Time = 1_800 * SECOND;
/// The nodes see an event at slightly different times.
const TOLERANCE: Time = SECOND;

#[derive(Debug, Default)]
pub(super) struct SlowNodes(BTreeMap<NodeId, SlowNode>);

#[derive(Debug, Default)]
struct SlowNode {
    /// Time in which workers have waited for its gateway, since it was last marked as up.
    wait: Option<Range<Time>>,
    evictions: u32,
    /// Number of evictions for which only a wait can be the reason.
    evictions_for_waits: u32,
    earliest_return: Time,
    latest_return: Time,
}

impl SlowNodes {
    /// Whether the services may be waiting for a slow node.
    pub(super) fn may_stall(&self, now: Time) -> bool {
        self.0.values().filter_map(|node| node.wait.as_ref()).any(|wait| now <= wait.start + STALL_MAX)
    }

    /// Time until which a slow node may stay down, although its fault has ended.
    pub(super) fn latest_return(&self) -> Time {
        self.0.values().map(|node| node.latest_return).max().unwrap_or(0)
    }

    /// A node returns at once after a restart or a lost network.
    pub(super) fn on_fault_change(&mut self) {
        for node in self.0.values_mut() {
            node.evictions_for_waits = 0;
            node.earliest_return = 0;
        }
    }
}

fn return_delay(evictions: u32) -> Time {
    RETURN_DELAY_MIN.saturating_mul(2_u64.saturating_pow(evictions - 1)).min(RETURN_DELAY_MAX)
}

impl Simulator {
    pub(crate) fn record_snapshot_wait(&mut self, gateway_node: NodeId, waited: Time) {
        if self.is_slow(gateway_node) {
            let node = self.availability.slow_nodes.0.entry(gateway_node).or_default();
            node.wait.get_or_insert(self.now - waited..self.now).end = self.now;
        }
    }

    pub(super) fn record_eviction_of_slow_node(&mut self, id: NodeId) {
        if !self.is_slow(id) {
            return;
        }
        let is_for_wait = self.long_wait(id).is_some_and(|wait| self.now <= wait.end + TOLERANCE);
        let node = self.availability.slow_nodes.0.entry(id).or_default();
        node.evictions += 1;
        node.latest_return = self.now + return_delay(node.evictions);
        if is_for_wait {
            node.evictions_for_waits += 1;
            node.earliest_return = self.now + return_delay(node.evictions_for_waits) - TOLERANCE;
            self.availability.timely_role_changes += 1;
        }
    }

    pub(crate) fn record_return(&mut self, id: NodeId) {
        let Some(node) = self.availability.slow_nodes.0.get_mut(&id) else { return };
        node.wait = None;
        if self.now < node.earliest_return {
            self.record_violation(Violation::EarlyReturn(id));
        }
    }

    /// Whether the rule applies before its usual deadline, because the time for a wait is over.
    pub(super) fn is_stall_over(&self) -> bool {
        let mut waits = self.nodes.keys().filter_map(|id| self.long_wait(*id));
        waits.any(|wait| self.now > wait.start + STALL_MAX)
    }

    /// The wait for a node, if it is too long, and no other fault explains it.
    fn long_wait(&self, id: NodeId) -> Option<&Range<Time>> {
        let wait = self.availability.slow_nodes.0.get(&id)?.wait.as_ref()?;
        let is_only_fault = self.scenario.all_faults().all(|fault| fault.unhealthy_node() == Some(id));
        let is_long = wait.end - wait.start >= WAIT_MAX;
        (is_only_fault && is_long && self.availability.changed_at <= wait.start).then_some(wait)
    }

    fn is_slow(&self, id: NodeId) -> bool {
        self.active_faults.iter().any(|fault| fault.slow_node() == Some(id))
    }
}
