//! Decides, on the leader of the node group, whether a damaged node may discard its replicas. One node decides for all,
//! so two nodes that are damaged at once do not rely on each other.
//!
//! Every group must have a quorum of other voters that are reachable, in sync and able to store. They must have
//! reported that after the request.

use std::collections::HashMap;
use std::time::Instant;

use parking_lot::Mutex;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::group::all_groups;
use wk_proto::peer::v1::State;
use wk_types::NodeId;

use super::Reconciler;
use crate::limits::REPAIR_REQUEST_TTL;

/// A group of which the damaged node has a replica.
#[derive(Debug)]
struct GroupHealth {
    /// Empty: they are not known.
    voters: Vec<NodeId>,
    /// Nodes with an intact replica that can store.
    healthy: Vec<NodeId>,
}

/// Time of the last request of each node that has asked recently. Their last states may not show the damage.
#[derive(Debug, Default)]
pub(crate) struct RepairPermissions(Mutex<HashMap<NodeId, Instant>>);

impl RepairPermissions {
    /// Nodes that have asked recently.
    pub(crate) fn requesters(&self) -> Vec<NodeId> {
        self.0.lock().iter().filter(|(_, at)| at.elapsed() < REPAIR_REQUEST_TTL).map(|(id, _)| *id).collect()
    }

    /// Allows `damaged` to discard its replicas.
    ///
    /// # Errors
    /// Why it must keep them, for the operator.
    pub(crate) fn request(&self, reconciler: &Reconciler, damaged: NodeId) -> Result<(), String> {
        let local = reconciler.local();
        let members = reconciler.local().cluster_state.members();
        let mut requests = self.0.lock();
        requests.retain(|_, at| at.elapsed() < REPAIR_REQUEST_TTL);
        // Only states from after a request count, because one event may have damaged and stopped several nodes.
        let previous_request = requests.insert(damaged, Instant::now()).ok_or("the other nodes are being checked")?;
        let current_state = |id: NodeId| {
            if id == local.node {
                return Some(local.local_state().into());
            }
            let peer = reconciler.links().peer_status(id);
            let silence_max = previous_request.elapsed().min(UNREACHABLE_AFTER + peer.cpu_allowance);
            if peer.measured_silence? < silence_max { peer.last_state } else { None }
        };
        let is_healthy = |state: &State| state.incomplete_groups == 0 && state.cannot_store.is_empty();
        let others = members.list().iter().map(|member| member.id);
        let others = others.filter(|id| !members.is_down(*id) && !requests.contains_key(id));
        let states: Vec<_> = others.filter_map(|id| Some((id, current_state(id).filter(|s| is_healthy(s))?))).collect();
        let replicas = reconciler.replica_view(&members);
        let mut groups = Vec::new();
        for (index, id) in all_groups(local.shards.shard_count()).enumerate() {
            let voters = replicas.voters_of(id, || local.shards.local_voters(id));
            if members.keeps(damaged, id) || voters.contains(&damaged) {
                let with_replica =
                    states.iter().filter(|(_, state)| state.applied.get(index).is_some_and(|at| *at > 0));
                let healthy = with_replica.map(|(node, _)| *node).collect();
                groups.push(GroupHealth { voters, healthy });
            }
        }
        check_quorums(damaged, &groups)?;
        if damaged == local.node {
            return Err("another node has to take over from it first".to_owned());
        }
        Ok(())
    }
}

/// Checks that every group has a healthy quorum without the damaged node.
fn check_quorums(damaged: NodeId, groups: &[GroupHealth]) -> Result<(), String> {
    for GroupHealth { voters, healthy } in groups {
        let others = voters.iter().filter(|id| **id != damaged);
        let (good, bad): (Vec<&NodeId>, Vec<_>) = others.partition(|id| healthy.contains(id));
        if good.len() > voters.len() / 2 {
            continue;
        }
        let names: Vec<String> = bad.iter().map(|id| format!("node {id}")).collect();
        return Err(match (voters.is_empty(), names.is_empty()) {
            (true, _) => "the voters of a shard are not known yet".to_owned(),
            (false, true) => {
                "the other nodes have no quorum without it. Make a backup on one of them, and restore it".to_owned()
            }
            (false, false) => format!(
                "the other nodes have no healthy quorum without {}. Bring back what `wkctl nodes` reports, or restore \
                 a backup of a healthy node",
                names.join(" and ")
            ),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_group_needs_a_healthy_quorum_of_other_voters() {
        let check = |groups: &[(&[u16], &[u16])]| {
            let ids = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect();
            let groups =
                groups.iter().map(|(voters, healthy)| GroupHealth { voters: ids(voters), healthy: ids(healthy) });
            check_quorums(NodeId(3), &groups.collect::<Vec<_>>())
        };
        assert_eq!(check(&[(&[1, 2, 3], &[1, 2])]), Ok(()));
        assert_eq!(check(&[(&[1], &[1])]), Ok(()), "a learner needs only the voter");
        assert_eq!(check(&[(&[1, 2, 3, 4, 5], &[1, 4, 5])]), Ok(()), "of five, two may be damaged");
        assert!(check(&[(&[1, 2, 3], &[1, 3])]).unwrap_err().contains("without node 2"), "it does not count itself");
        assert!(check(&[(&[1, 2, 3], &[1, 2]), (&[1, 3, 4], &[1, 2])]).unwrap_err().contains("without node 4"));
        assert!(check(&[(&[3], &[1])]).unwrap_err().contains("Make a backup"));
        assert!(check(&[(&[], &[1, 2])]).is_err());
    }
}
