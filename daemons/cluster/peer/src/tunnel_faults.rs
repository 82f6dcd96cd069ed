//! Decides whether the tunnels to one node are faulty. No I/O.
//!
//! Tunnels are separate connections, so they can fail while raft works: after a new firewall rule, without free
//! descriptors, or because the processes at one end are too slow. Their failures do not count while the node is silent
//! or restarts, which have their own timeouts. A delay that a majority shares postpones a fault.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_proto::Reason;
use wk_proto::peer::v1::TunnelFault;
use wk_types::NodeId;
use wk_types::limits::REMOTE_LINK_FAULT_AFTER;

use crate::limits::TUNNEL_FAULT_TTL;

/// The part of a tunnel that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelStage {
    /// The connection between the cluster daemons.
    Connection,
    /// The whole path between a local process and a worker or gateway, including the snapshot of a gateway's sessions.
    Link,
}

/// A failed attempt to open a tunnel.
#[derive(Debug, Clone)]
pub struct TunnelFailure {
    pub stage: TunnelStage,
    /// Time for which all such attempts have failed.
    pub duration: Duration,
    pub error: Reason,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct TunnelFaults {
    /// Time since which the node has responded, without a restart.
    responsive_since: Option<Instant>,
    /// When each fault expires, and its last error.
    faults: BTreeMap<TunnelStage, (Instant, Reason)>,
}

impl TunnelFaults {
    pub(crate) fn set_responsive(&mut self, now: Instant, is_responsive: bool) {
        self.responsive_since = is_responsive.then(|| self.responsive_since.unwrap_or(now));
    }

    /// Returns whether a fault begins with this failure. `allowance`: the time that a delay of the majority explains.
    pub(crate) fn record(&mut self, now: Instant, failure: TunnelFailure, allowance: Duration) -> bool {
        let TunnelFailure { stage, duration, error } = failure;
        let is_known = self.faults.get(&stage).is_some_and(|(expires_at, _)| now < *expires_at);
        let unexplained_for = self.responsive_since.map_or(Duration::ZERO, |since| duration.min(now - since));
        if !is_known && unexplained_for < REMOTE_LINK_FAULT_AFTER + allowance {
            return false;
        }
        self.faults.insert(stage, (now + TUNNEL_FAULT_TTL, error));
        !is_known
    }

    /// Ends the fault of a link before it expires. If the fault lasts, the next failure begins it again.
    pub(crate) fn clear_link_fault(&mut self) {
        self.faults.remove(&TunnelStage::Link);
    }

    /// Current faults, the most specific error first.
    pub(crate) fn report(&self, now: Instant, node: NodeId) -> impl Iterator<Item = TunnelFault> {
        let current = self.faults.iter().filter(move |(_, (expires_at, _))| now < *expires_at);
        current.map(move |(stage, (_, error))| TunnelFault {
            node: node.0.into(),
            error: Some(error.clone()),
            stops_messages: *stage == TunnelStage::Link,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn failure(seconds: u32) -> TunnelFailure {
        TunnelFailure { stage: TunnelStage::Connection, duration: seconds * SECOND, error: Reason::default() }
    }

    #[test]
    fn only_the_time_in_which_the_node_responds_counts() {
        let start = Instant::now();
        let mut faults = TunnelFaults::default();
        assert!(!faults.record(start, failure(60), Duration::ZERO), "the node is silent");
        faults.set_responsive(start, true);
        assert!(
            !faults.record(start + 3 * SECOND, failure(63), Duration::ZERO),
            "the attempt began before the node was back"
        );
        assert!(!faults.record(start + 9 * SECOND, failure(3), Duration::ZERO), "a single timeout");
        assert_eq!(faults.report(start + 9 * SECOND, NodeId(2)).count(), 0);
        assert!(faults.record(start + 12 * SECOND, failure(6), Duration::ZERO));
    }

    #[test]
    fn fault_outlasts_a_silence_and_expires_after_the_last_failure() {
        let mut now = Instant::now();
        let mut faults = TunnelFaults::default();
        faults.set_responsive(now, true);
        now += 6 * SECOND;
        assert!(faults.record(now, failure(6), Duration::ZERO));
        faults.set_responsive(now, false);
        now += 4 * SECOND;
        assert!(!faults.record(now, failure(10), Duration::ZERO), "it is not new");
        assert_eq!(faults.report(now + 4 * SECOND, NodeId(2)).count(), 1);
        assert_eq!(faults.report(now + TUNNEL_FAULT_TTL, NodeId(2)).count(), 0);
    }
}
