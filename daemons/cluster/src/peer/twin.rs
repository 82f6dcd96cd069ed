//! Detects two machines with the same node id: one of them is a clone, or has a copy of the data folder. The machine that answers at the address of
//! the node is accepted, and the other one is refused. Operators are told, because the refused one may be the original.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Instant;

use parking_lot::Mutex;
use wk_proto::peer::v1::{Hello, Purpose};
use wk_types::NodeId;

use super::links::Shared;
use crate::limits::TWIN_REPORT_AFTER;

/// Random numbers that identify cluster daemons. 0: an earlier release, which has no such number.
#[derive(Debug)]
pub(super) struct Lives {
    /// Number of this process.
    pub(super) ours: u64,
    /// Number of the process that last answered at the address of each other node.
    answered: Mutex<HashMap<NodeId, u64>>,
    refused: Mutex<HashMap<NodeId, Refused>>,
}

/// A machine that keeps connecting with the id of a member, and is refused.
#[derive(Debug, Clone, Copy)]
struct Refused {
    from: IpAddr,
    first: Instant,
    last: Instant,
}

impl Lives {
    pub(super) fn new() -> std::io::Result<Self> {
        let ours = getrandom::u64().map_err(std::io::Error::other)?;
        Ok(Self { ours: ours.max(1), answered: Mutex::default(), refused: Mutex::default() })
    }

    /// Records which process has answered at the address of a node.
    pub(super) fn hear(&self, node: NodeId, purpose: Purpose, life: u64) {
        if purpose == Purpose::Peer {
            self.answered.lock().insert(node, life);
        }
    }

    fn refuse(&self, node: NodeId, from: IpAddr, now: Instant) {
        let mut refused = self.refused.lock();
        let first = refused.get(&node).filter(|before| now - before.last < TWIN_REPORT_AFTER).map_or(now, |before| before.first);
        refused.insert(node, Refused { from, first, last: now });
    }

    /// Address of a second machine with the id of this node, while it keeps being refused.
    pub(super) fn twin(&self, node: NodeId, now: Instant) -> Option<IpAddr> {
        let Refused { from, first, last } = *self.refused.lock().get(&node)?;
        (last - first >= TWIN_REPORT_AFTER && now - last < TWIN_REPORT_AFTER).then_some(from)
    }
}

impl Shared {
    /// Refuses a second machine while the accepted one is connected.
    pub(super) fn refuse_twin(&self, hello: &Hello, from: IpAddr) -> Result<(), String> {
        let node = NodeId(u16::try_from(hello.node).unwrap_or(0));
        let answered = self.lives.answered.lock().get(&node).copied().filter(|_| self.callers.lock().contains_key(&node));
        if is_twin(answered, hello.life) {
            self.lives.refuse(node, from.to_canonical(), Instant::now());
            let address = self.address_of(node).unwrap_or_default();
            return Err(format!(
                "node {node} runs at {address}, and another machine has the same number: stop one of them. A clone gets an empty data folder and a \
                 cluster.nodeId of its own"
            ));
        }
        Ok(())
    }
}

/// Whether another process answers at the address of the node. `answered`: number of that process, if it is connected.
fn is_twin(answered: Option<u64>, life: u64) -> bool {
    // UNTIL 0.4: the comparisons with 0 are needed because earlier releases send no number.
    answered.is_some_and(|answered| answered != 0 && life != 0 && answered != life)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_the_life_that_answers_at_its_address() {
        assert!(is_twin(Some(5), 6) && !is_twin(Some(5), 5));
        assert!(!is_twin(None, 6), "the previous process has ended");
        assert!(!is_twin(Some(0), 6) && !is_twin(Some(5), 0), "an earlier release");
    }

    #[test]
    fn a_twin_is_reported_while_it_keeps_being_refused() {
        let (lives, node, from, began) = (Lives::new().unwrap(), NodeId(2), IpAddr::from([10, 0, 0, 2]), Instant::now());
        let at = |second| began + std::time::Duration::from_secs(second);
        let refuse = |second| {
            lives.refuse(node, from, at(second));
            lives.twin(node, at(second)).is_some()
        };
        assert_eq!([0, 1, 60, 62, 64, 66].map(refuse), [false, false, false, false, false, true], "two restarts, then a twin");
        assert_eq!([70, 72].map(|second| lives.twin(node, at(second))), [Some(from), None]);
    }
}
