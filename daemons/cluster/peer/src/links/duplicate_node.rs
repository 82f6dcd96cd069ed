//! Detects two machines with the same node id: one of them is a clone, or has a copy of the data folder. The machine
//! that answers at the address of the node is accepted, and the other one is refused. Operators are told, because the
//! refused one may be the original.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Instant;

use parking_lot::Mutex;
use wk_proto::peer::v1::{Hello, Purpose};
use wk_types::NodeId;

use super::SharedLinkState;
use crate::limits::DUPLICATE_NODE_REPORT_DELAY;

/// Random numbers that identify cluster daemons. They are never 0.
#[derive(Debug)]
pub(super) struct Incarnations {
    /// Number of this process.
    pub(super) local: u64,
    /// Number of the process that last answered at the address of each other node.
    accepted: Mutex<HashMap<NodeId, u64>>,
    refusals: Mutex<HashMap<NodeId, RefusalRecord>>,
}

/// A machine that keeps connecting with the id of a member, and is refused.
#[derive(Debug, Clone, Copy)]
struct RefusalRecord {
    ip: IpAddr,
    first_at: Instant,
    last_at: Instant,
}

impl Incarnations {
    pub(super) fn new() -> std::io::Result<Self> {
        let local = getrandom::u64().map_err(std::io::Error::other)?;
        Ok(Self { local: local.max(1), accepted: Mutex::default(), refusals: Mutex::default() })
    }

    /// Records which process has answered at the address of a node.
    pub(super) fn record_accepted(&self, node: NodeId, purpose: Purpose, incarnation: u64) {
        if purpose == Purpose::Peer {
            self.accepted.lock().insert(node, incarnation);
        }
    }

    fn record_refusal(&self, node: NodeId, ip: IpAddr, now: Instant) {
        let mut refusals = self.refusals.lock();
        let first_at = refusals
            .get(&node)
            .filter(|previous| now - previous.last_at < DUPLICATE_NODE_REPORT_DELAY)
            .map_or(now, |previous| previous.first_at);
        refusals.insert(node, RefusalRecord { ip, first_at, last_at: now });
    }

    /// Address of a second machine with the id of this node, while it keeps being refused.
    pub(super) fn duplicate_ip(&self, node: NodeId, now: Instant) -> Option<IpAddr> {
        let RefusalRecord { ip, first_at, last_at } = *self.refusals.lock().get(&node)?;
        let is_persistent = last_at - first_at >= DUPLICATE_NODE_REPORT_DELAY;
        if is_persistent && now - last_at < DUPLICATE_NODE_REPORT_DELAY { Some(ip) } else { None }
    }
}

impl SharedLinkState {
    /// Refuses a second machine while the accepted one is connected.
    pub(super) fn refuse_duplicate(&self, node: NodeId, hello: &Hello, ip: IpAddr) -> Result<(), String> {
        let accepted = match self.incarnations.accepted.lock().get(&node) {
            Some(incarnation) if self.clients.lock().contains_key(&node) => Some(*incarnation),
            _ => None,
        };
        if is_duplicate(accepted, hello.incarnation) {
            self.incarnations.record_refusal(node, ip.to_canonical(), Instant::now());
            let address = self.address_of(node).unwrap_or_default();
            return Err(format!(
                "node {node} runs at {address}, and another machine has the same id: stop one of them. A clone gets an \
                 empty data folder and a cluster.nodeId of its own"
            ));
        }
        Ok(())
    }
}

/// Whether another process answers at the address of the node. `accepted`: number of that process, if it is connected.
fn is_duplicate(accepted: Option<u64>, incarnation: u64) -> bool {
    accepted.is_some_and(|accepted| accepted != incarnation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_has_other_incarnation_than_connected_node() {
        assert!(is_duplicate(Some(5), 6));
        assert!(!is_duplicate(Some(5), 5));
        assert!(!is_duplicate(None, 6), "the previous process has ended");
    }

    #[test]
    fn duplicate_is_reported_while_refusals_continue() {
        let incarnations = Incarnations::new().unwrap();
        let node = NodeId(2);
        let ip = IpAddr::from([10, 0, 0, 2]);
        let started = Instant::now();
        let at = |secs| started + std::time::Duration::from_secs(secs);
        let refuse = |secs| {
            incarnations.record_refusal(node, ip, at(secs));
            incarnations.duplicate_ip(node, at(secs)).is_some()
        };
        assert_eq!(
            [0, 1, 60, 62, 64, 66].map(refuse),
            [false, false, false, false, false, true],
            "two restarts are not reported, a duplicate node is"
        );
        assert_eq!([70, 72].map(|secs| incarnations.duplicate_ip(node, at(secs))), [Some(ip), None]);
    }
}
