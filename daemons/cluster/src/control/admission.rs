//! Answers nodes that ask to join the cluster, and assigns ids to those with `cluster.nodeId: auto`.
//!
//! An empty node identifies itself by a random number in its folder. With `auto` it first asks with the id 0, and the
//! leader of the node group offers a free one. Its cluster daemon publishes the id in the runtime folder, and daemons
//! that started with another id exit with 102. A node that replaces a member removes only one that it has never
//! reached, and that no other node reaches.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;

use parking_lot::Mutex;
use wk_cluster_control::limits::CLOCK_SKEW_MS_MAX;
use wk_cluster_peer::PeerLinks;
use wk_cluster_peer::limits::CLUSTER_NODES_MAX;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_cluster_state::cluster::state_machine::ClusterLayout;
use wk_cluster_state::flush::blocking_flush;
use wk_os::clock::unix_ms;
use wk_proto::peer::v1 as pb;
use wk_store::abort_process;
use wk_types::{NodeId, features};

use super::local_node::LocalNode;
use super::reconciler::Reconciler;
use crate::limits::UNDISTRIBUTED_NODES_MAX;

/// What this process remembers of join requests. It may be lost: the log decides which node gets an id.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// Ids that were assigned to nodes, by their join nonce, oldest first. So nodes that start together get different
    /// ones.
    offers: Mutex<VecDeque<(u64, NodeId)>>,
    /// Members that have asked to join again with an empty data folder.
    emptied: Mutex<BTreeSet<NodeId>>,
}

impl Admission {
    /// Lets a node join, or explains why not.
    pub(super) async fn handle(
        &self,
        reconciler: &Reconciler,
        request: pb::JoinRequest,
    ) -> Result<pb::JoinReply, String> {
        let local = reconciler.local();
        let links = reconciler.links();
        let Some(layout) = local.cluster_state.layout() else {
            return Ok(pb::JoinReply::default());
        };
        let members = local.cluster_state.members();
        let id = parse_id(request.node);
        let is_former_removed = parse_id(request.former_id).is_some_and(|id| members.is_removed(id));
        if is_former_removed && *request.former_cluster == *layout.cluster_id {
            return Ok(pb::JoinReply { removed: true, ..pb::JoinReply::default() });
        }
        let namesake = id.and_then(|id| members.get(id)).filter(|member| member.join_nonce != request.join_nonce);
        if !request.auto_id
            && let Some(namesake) = namesake
        {
            self.emptied.lock().insert(namesake.id);
        }
        if !local.node_group.is_leader() {
            let serving_node = members.serving_node().filter(|serving_node| *serving_node != local.node);
            let ask = serving_node.and_then(|serving_node| links.address_of(serving_node)).unwrap_or_default();
            return Ok(pb::JoinReply { redirect: ask, ..pb::JoinReply::default() });
        }
        let accepted = pb::JoinReply { cluster: layout.cluster_id.to_string(), ..pb::JoinReply::default() };
        if request.repair {
            let blocker = match parse_id(request.former_id) {
                Some(id) if members.get(id).is_some() && *request.former_cluster == *layout.cluster_id => {
                    reconciler.permit_repair(id).err()
                }
                _ => Some("it is not a member of their cluster".into()),
            };
            return Ok(pb::JoinReply {
                may_discard: blocker.is_none(),
                repair_blocker: blocker.unwrap_or_default(),
                ..accepted
            });
        }
        if request.former_id != 0 {
            return Ok(accepted);
        }
        if request.auto_id {
            let assigned =
                self.assign_id(&members, local.node, request.join_nonce).ok_or("all 1023 ids have been used")?;
            if id != Some(assigned) {
                return Ok(pb::JoinReply { assigned_id: assigned.0.into(), ..pb::JoinReply::default() });
            }
        }
        let id = id.ok_or("cluster.nodeId is not in 1..=1023")?;
        if members.get(id).is_some_and(|member| member.join_nonce == request.join_nonce && id != local.node) {
            return Ok(accepted);
        }
        check_joiner(&layout, &members, (local.node, id), &request)?;
        Ok(if add_member(local, links, id, &request).await? { accepted } else { pb::JoinReply::default() })
    }

    /// Members that came back empty, and have been silent since.
    pub(super) fn emptied_members(&self, members: &Members, links: &PeerLinks) -> Vec<u32> {
        let mut emptied = self.emptied.lock();
        emptied.retain(|id| members.get(*id).is_some() && *id != links.node() && !links.peer_status(*id).is_connected);
        emptied.iter().map(|id| id.0.into()).collect()
    }

    /// Id for the node with this nonce. A repeated request gets the same one, unless another node has taken it.
    fn assign_id(&self, members: &Members, local_id: NodeId, nonce: u64) -> Option<NodeId> {
        if let Some(member) = members.list().iter().find(|member| member.join_nonce == nonce) {
            return Some(member.id);
        }
        let mut offers = self.offers.lock();
        offers.retain(|(nonce, id)| members.can_join(*id, *nonce));
        if let Some((_, id)) = offers.iter().find(|(offered_to, _)| *offered_to == nonce) {
            return Some(*id);
        }
        let reserved: Vec<NodeId> = offers.iter().map(|(_, id)| *id).chain([local_id]).collect();
        let id = members.next_free_id(&reserved)?;
        if offers.len() >= CLUSTER_NODES_MAX {
            offers.pop_front();
        }
        offers.push_back((nonce, id));
        Some(id)
    }
}

fn parse_id(id: u32) -> Option<NodeId> {
    u16::try_from(id).ok().filter(|id| (1..=1023).contains(id)).map(NodeId)
}

/// Explains why the node `id` may not join.
fn check_joiner(
    layout: &ClusterLayout,
    members: &Members,
    (local_id, id): (NodeId, NodeId),
    request: &pb::JoinRequest,
) -> Result<(), String> {
    if id == local_id || !members.can_join(id, request.join_nonce) {
        let free_id = members.next_free_id(&[local_id]).map_or_else(|| "another one".to_owned(), |id| id.to_string());
        return Err(format!(
            "another node has or had the id {id}, and a node cannot rejoin with an empty folder: set cluster.nodeId to \
             {free_id}, or to auto"
        ));
    }
    // Members that are about to be replaced do not count, so that a full cluster can replace a node too.
    let is_replaced = |member: &&Member| request.auto_id && member.address.eq_ignore_ascii_case(&request.address);
    let member_count = members.list().len() - members.list().iter().filter(is_replaced).count();
    if member_count >= UNDISTRIBUTED_NODES_MAX && layout.features < features::LEVEL_DISTRIBUTED {
        return Err(format!("more than {UNDISTRIBUTED_NODES_MAX} nodes need new features: run `wkctl nodes upgrade`"));
    }
    if member_count >= CLUSTER_NODES_MAX {
        return Err(format!("the cluster has {CLUSTER_NODES_MAX} nodes already, and more are not supported"));
    }
    if request.features < layout.features.max(features::LEVEL_MULTI_NODE) {
        return Err("its program is older than those of the cluster: upgrade it".to_owned());
    }
    if request.slot_groups != u32::from(layout.shard_count) {
        return Err(format!(
            "cluster.slotGroupCount is {} there and {} in the cluster: set the same value",
            request.slot_groups, layout.shard_count
        ));
    }
    let skew_ms = request.unix_ms.saturating_sub(unix_ms());
    if skew_ms.abs() > CLOCK_SKEW_MS_MAX {
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        let seconds = skew_ms.unsigned_abs() / 1000;
        return Err(format!(
            "its clock is {seconds} s {direction} that of node {local_id}: set both by NTP (`timedatectl set-ntp true`)"
        ));
    }
    Ok(())
}

/// Stores a new member. Returns false if the outcome is unknown or another node was faster; the node then asks again.
async fn add_member(
    local: &LocalNode,
    links: &PeerLinks,
    id: NodeId,
    request: &pb::JoinRequest,
) -> Result<bool, String> {
    let (reached_at, local_address) = links.probe_joiner(id, &request.address).await.map_err(|err| {
        let advice = "open the port of cluster.addr there, or set cluster.serverAddr there to an address that the \
            others reach";
        format!("node {} does not reach it at {} ({err}): {advice}", local.node, request.address)
    })?;
    // A host name is kept although DNS may not know it yet. It outlasts the IP address, and identifies a replacement.
    let address = if request.address.parse::<SocketAddr>().is_ok() { &reached_at } else { &request.address };
    let founder = Member { is_synced: true, ..new_member(local.node, &local_address, 0) };
    let change = MemberChange::Join { founder, joiner: new_member(id, address, request.join_nonce) };
    if !local.node_group.propose(change.encode()).await.is_ok_and(|proposed| proposed.response == b"1"[..]) {
        return Ok(false);
    }
    tracing::info!(node = %id, address,
        "a node joins; programs without support for several nodes refuse these data from now on");
    // Flush now, so that the database contains the new features. An older program then refuses the data with a clear
    // error, instead of stopping at an unknown command in the log.
    if let Err(error) = blocking_flush(local.shards.db()).await {
        abort_process(&error);
    }
    Ok(true)
}

fn new_member(id: NodeId, address: &str, join_nonce: u64) -> Member {
    Member { id, address: address.into(), join_nonce, is_synced: false, drained: false, session_losses: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_start_together_get_different_ids_and_keep_them() {
        let admission = Admission::default();
        let alone = Members::default();
        let assign = |nonce| admission.assign_id(&alone, NodeId(1001), nonce).map(|id| id.0);
        assert_eq!([70, 80, 70].map(assign), [1002, 1003, 1002].map(Some));
    }

    #[test]
    fn id_that_another_node_has_taken_is_replaced() {
        let admission = Admission::default();
        assert_eq!(admission.assign_id(&Members::for_test(2), NodeId(1), 70), Some(NodeId(3)));
        assert_eq!(admission.assign_id(&Members::for_test(3), NodeId(1), 70), Some(NodeId(4)));
        let nonce_of_member = Members::for_test(2).list()[1].join_nonce;
        assert_eq!(admission.assign_id(&Members::for_test(2), NodeId(1), nonce_of_member), Some(NodeId(2)));
    }
}
