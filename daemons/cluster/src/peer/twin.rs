//! Detects two machines with the same node id: one of them is a clone, or has a copy of the data folder. The machine that answers at the address of
//! the node is accepted, and the other one is refused.

use std::collections::HashMap;

use parking_lot::Mutex;
use wk_proto::peer::v1::{Hello, Purpose};
use wk_types::NodeId;

use super::links::Shared;

/// Random numbers that identify cluster daemons. 0: an earlier release, which has no such number.
#[derive(Debug)]
pub(super) struct Lives {
    /// Number of this process.
    pub(super) ours: u64,
    /// Number of the process that last answered at the address of each other node.
    answered: Mutex<HashMap<NodeId, u64>>,
}

impl Lives {
    pub(super) fn new() -> std::io::Result<Self> {
        let ours = getrandom::u64().map_err(std::io::Error::other)?;
        Ok(Self { ours: ours.max(1), answered: Mutex::default() })
    }

    /// Records which process has answered at the address of a node.
    pub(super) fn hear(&self, node: NodeId, purpose: Purpose, life: u64) {
        if purpose == Purpose::Peer {
            self.answered.lock().insert(node, life);
        }
    }
}

impl Shared {
    /// Refuses a second machine while the accepted one is connected.
    pub(super) fn refuse_twin(&self, hello: &Hello) -> Result<(), String> {
        let node = NodeId(u16::try_from(hello.node).unwrap_or(0));
        let answered = self.lives.answered.lock().get(&node).copied().filter(|_| self.callers.lock().contains_key(&node));
        if is_twin(answered, hello.life) {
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
}
