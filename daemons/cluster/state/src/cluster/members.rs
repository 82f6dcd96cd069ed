//! Members of the cluster, stored in the node group since the first join.
//!
//! While there is only one node, the list is empty. The first member has created the cluster. It is the *serving node*,
//! which runs webhooks and plugins for the whole cluster, until another node takes over. The
//! shard map says on which members the workers and leaders are.
//!
//! Commands about members have version 3 and enable a feature. So a release without cluster support refuses such data.

use std::collections::{BTreeMap, BTreeSet};

use wk_store::keys::{SysKind, sys};
use wk_store::{Cf, DataDb, GroupId, StoreError};
use wk_topology::planner::{Blame, Cause};
use wk_topology::shard_map::{MapChange, Replication, ShardMap};
use wk_topology::zones::Zones;
use wk_types::{NodeId, features};

use crate::group::{NODE_GROUP, channel_group_id, shard_of_group};

mod codec;
mod samples;

/// Version of commands about members.
pub(super) const VERSION: u8 = 3;

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// Address for the other nodes: `host:port`.
    pub address: Box<str>,
    /// Random number that the node wrote to its folder before it joined. 0: the node that created the cluster.
    pub join_nonce: u64,
    /// The node has finished copying all groups after it joined.
    pub is_synced: bool,
    /// An operator does not want this node to serve or to have shards.
    pub drained: bool,
    /// How often the clients of this node were declared lost. Clients that connected before have missed messages, and
    /// must reconnect.
    pub session_losses: u32,
}

/// All members, in the order in which they joined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    list: Vec<Member>,
    /// The serving node.
    serving_node: Option<NodeId>,
    /// Number of failovers so far. It also numbers the current serving term: the period in which one node serves.
    serving_term: u64,
    /// Ids of removed nodes. They are never used again, because a new node with such an id would not know which votes
    /// and entries the old one had confirmed.
    removed_ids: Vec<NodeId>,
    /// `None`: the serving node owns all shards.
    /// COMPAT: a cluster that never ran `wkctl nodes upgrade` stays so. A new cluster also begins without a map.
    shard_map: Option<ShardMap>,
    zones: Zones,
    /// Members that come first in [`Members::voters`]. Empty: no voter has ever been replaced.
    preferred_voters: Vec<NodeId>,
    /// Why nodes have lost their work. The row lacks this, so a restart forgets it, and applying never reads it.
    causes: BTreeMap<NodeId, Cause>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Lets a node join. If the list is empty, `founder` is added before it.
    Join {
        /// The node that created the cluster.
        founder: Member,
        /// The new node.
        joiner: Member,
    },
    /// The node has a replica of every group.
    Synced(NodeId),
    /// The node serves from now on. `serving_term` must be the current one plus one.
    SetServing {
        node: NodeId,
        serving_term: u64,
        /// The previous node has handed over its work, so its clients have missed nothing.
        graceful: bool,
    },
    /// The clients of this node are declared lost.
    LoseSessions {
        node: NodeId,
        /// New value of [`Member::session_losses`].
        session_losses: u32,
    },
    /// An operator forbids a node to serve, or allows it again.
    Drain {
        /// The node.
        node: NodeId,
        /// True: the node must not serve.
        drained: bool,
    },
    /// An operator removes the node.
    Leave(NodeId),
    /// Creates the shard map, in which the serving node owns all shards.
    Distribute {
        /// Number of shards.
        shard_count: u16,
    },
    /// Changes the shard map, if it still has this epoch.
    ShardMap {
        /// Epoch of the map for which the change was planned.
        epoch: u64,
        /// The change.
        change: MapChange,
        /// The fault that it responds to.
        blame: Option<Blame>,
    },
    /// An operator sets [`Replication::factor`].
    SetReplicationFactor(u8),
    /// Drains a node, and moves its replicas to other nodes. The end of the drain cancels this.
    Retire(NodeId),
    /// A node has reported another zone; empty: none. Needs feature level 9.
    SetZone(NodeId, Box<str>),
    /// These members vote in the node group from now on. Needs feature level 10.
    SetVoters(Vec<NodeId>),
}

/// Number of voters in a cluster with this many members. With two members only one votes: if both had to agree, the
/// cluster would stop when either of them fails.
pub const fn voter_count(member_count: usize) -> usize {
    match member_count {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Message for the operator of a removed node.
pub fn removed_message(node: NodeId) -> String {
    format!(
        "node {node} is no member any more, because it was removed: stop it, or let it come back with an empty data \
         folder and a new cluster.nodeId. With `cluster.nodeId: auto`, a restart does that"
    )
}

impl Members {
    /// Reads the members from the database. The list is empty if there are no other nodes.
    pub fn load(db: &DataDb) -> Result<Self, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Members, NODE_GROUP))?;
        row.map_or_else(
            || Ok(Self::default()),
            |row| Self::decode(&row).map_err(|_| StoreError::Malformed { what: "members of the cluster" }),
        )
    }

    pub fn list(&self) -> &[Member] {
        &self.list
    }

    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.list.iter().find(|member| member.id == id)
    }

    /// The serving node. `None`: there are no other nodes.
    pub fn serving_node(&self) -> Option<NodeId> {
        self.serving_node
    }

    /// Increases with each failover.
    pub fn serving_term(&self) -> u64 {
        self.serving_term
    }

    /// Members that vote in the node group, ascending. Only members with full replicas vote, and the serving node
    /// always does. The stored voters come next, and any others are spread over the zones.
    pub fn voters(&self) -> Vec<NodeId> {
        let mut voters = Vec::with_capacity(self.list.len());
        voters.extend(self.list.iter().filter(|member| member.is_synced).map(|member| member.id));
        let priority = |id: &NodeId| (Some(*id) != self.serving_node, !self.preferred_voters.contains(id));
        voters.sort_by_key(priority);
        if self.zones.iter().next().is_some() {
            voters = self.zones.interleave(&voters);
            voters.sort_by_key(priority);
        }
        voters.truncate(voter_count(voters.len()));
        voters.sort_unstable();
        voters
    }

    pub fn zones(&self) -> &Zones {
        &self.zones
    }

    /// The owners of the shards. `None`: the serving node does all the work.
    pub fn shard_map(&self) -> Option<&ShardMap> {
        self.shard_map.as_ref()
    }

    /// `None`: the number of replicas has never been limited.
    pub fn replication(&self) -> Option<&Replication> {
        self.shard_map.as_ref()?.replication.as_ref()
    }

    fn replication_mut(&mut self) -> Option<&mut Replication> {
        self.shard_map.as_mut()?.replication.as_mut()
    }

    /// Whether a node should have a replica of a group. Only channel groups may be limited to some nodes.
    pub fn keeps(&self, id: NodeId, group: GroupId) -> bool {
        let shard = shard_of_group(group).filter(|shard| group == channel_group_id(*shard));
        self.shard_map.as_ref().zip(shard).is_none_or(|(map, shard)| map.keeps(shard.into(), id))
    }

    /// Whether the cluster has marked a node as down.
    pub fn is_down(&self, id: NodeId) -> bool {
        self.shard_map.as_ref().is_some_and(|map| map.is_down(id))
    }

    /// Why nodes are marked as down, or have lost their shards in the last plan, as far as that is known.
    pub fn causes(&self) -> &BTreeMap<NodeId, Cause> {
        &self.causes
    }

    /// Whether a node has workers that own buckets.
    pub fn has_shards(&self, id: NodeId) -> bool {
        self.shard_map.as_ref().map_or(self.serving_node == Some(id), |map| map.owned_shard_count(id) > 0)
    }

    /// Epoch of the table that the processes get. It increases with each failover and each change of the shard map.
    pub fn table_epoch(&self) -> u64 {
        self.serving_term + 1 + self.shard_map.as_ref().map_or(0, |map| map.epoch)
    }

    /// Node that should lead a group. `None`: there are no other nodes.
    pub fn preferred_leader(&self, group: GroupId) -> Option<NodeId> {
        match (&self.shard_map, shard_of_group(group)) {
            (Some(map), Some(shard)) => map.preferred_leader(shard.into()),
            _ => self.serving_node,
        }
    }

    /// Whether the serving node should lead a group.
    pub fn follows_serving_node(&self, group: GroupId) -> bool {
        group == NODE_GROUP || self.shard_map.is_none()
    }

    /// Members that should vote in a group, ascending. For a shard these are its owner and its next owner, which have
    /// to lead it, and the nodes of its replicas. If every member has all data, voters of the node group make up the
    /// usual number instead, so the votes can follow the shards at once.
    pub fn group_voters(&self, group: GroupId) -> Vec<NodeId> {
        let node_voters = self.voters();
        let Some(map) = &self.shard_map else { return node_voters };
        let Some(shard) = shard_of_group(group) else { return node_voters };
        let mut voters: BTreeSet<NodeId> = map.leaders(shard.into()).collect();
        if let Some(replicas) = map.planned_replicas(shard.into()) {
            voters.extend(replicas.iter().filter(|id| !self.is_removed(**id)));
            return voters.into_iter().collect();
        }
        if node_voters.len() == 1 {
            voters.extend(&node_voters);
        }
        while voters.len() < node_voters.len() {
            let others = node_voters.iter().filter(|id| !voters.contains(id));
            voters.extend(others.min_by_key(|id| self.zones.neighbours(**id, &voters)).copied());
        }
        voters.into_iter().collect()
    }

    /// Whether a node was removed from the cluster.
    pub fn is_removed(&self, id: NodeId) -> bool {
        self.removed_ids.contains(&id)
    }

    /// Whether a node may join with this id: it is a member that joins again, or the id was never used.
    pub fn can_join(&self, id: NodeId, join_nonce: u64) -> bool {
        !self.removed_ids.contains(&id)
            && self.get(id).is_none_or(|member| member.join_nonce == join_nonce && join_nonce != 0)
    }

    /// Next node id that was never used, and is not `reserved`.
    #[must_use]
    pub fn next_free_id(&self, reserved: &[NodeId]) -> Option<NodeId> {
        let last = self.list.iter().map(|member| member.id).chain(reserved.iter().copied()).max().unwrap_or(NodeId(1));
        let mut candidates = (last.0 + 1..=1023).chain(1..=last.0).map(NodeId);
        candidates.find(|id| self.get(*id).is_none() && !self.is_removed(*id) && !reserved.contains(id))
    }

    /// Applies a change. Returns false if it is invalid or was applied before; then nothing changes.
    pub fn apply(&mut self, change: MemberChange) -> bool {
        match change {
            MemberChange::Join { founder, joiner } => {
                let is_known = self.get(joiner.id).is_some() || joiner.id == founder.id;
                if is_known || !self.can_join(joiner.id, joiner.join_nonce) {
                    return false;
                }
                if self.list.is_empty() {
                    self.serving_node = Some(founder.id);
                    self.list.push(Member { is_synced: true, join_nonce: 0, ..founder });
                }
                self.list.push(Member { is_synced: false, ..joiner });
                true
            }
            MemberChange::Synced(id) => {
                let member = self.list.iter_mut().find(|member| member.id == id && !member.is_synced);
                member.map(|member| member.is_synced = true).is_some()
            }
            MemberChange::SetServing { node, serving_term, graceful } => {
                let is_valid = serving_term == self.serving_term + 1
                    && self.serving_node != Some(node)
                    && self.get(node).is_some_and(|member| member.is_synced);
                if is_valid {
                    // Clients of the previous node may have missed messages. With a shard map, that node is marked as
                    // down instead.
                    if !graceful && self.shard_map.is_none() {
                        for member in self.list.iter_mut().filter(|member| Some(member.id) == self.serving_node) {
                            member.session_losses += 1;
                        }
                    }
                    (self.serving_node, self.serving_term) = (Some(node), serving_term);
                }
                is_valid
            }
            // Proposed before the shard map was created. With a map, only a node that is down may lose its sessions.
            MemberChange::LoseSessions { .. } if self.shard_map.is_some() => false,
            MemberChange::LoseSessions { node, session_losses } => {
                let mut others = self.list.iter_mut().filter(|member| Some(member.id) != self.serving_node);
                let member = others.find(|member| member.id == node && member.session_losses + 1 == session_losses);
                member.map(|member| member.session_losses = session_losses).is_some()
            }
            MemberChange::Drain { node, drained } => {
                if !drained && let Some(replication) = self.replication_mut() {
                    replication.retiring.remove(&node);
                }
                let member = self.list.iter_mut().find(|member| member.id == node && member.drained != drained);
                member.map(|member| member.drained = drained).is_some()
            }
            MemberChange::Leave(id) => {
                let can_leave = self.get(id).is_some() && self.serving_node() != Some(id) && !self.has_shards(id);
                if can_leave {
                    self.list.retain(|member| member.id != id);
                    self.removed_ids.push(id);
                    self.zones.set(id, "");
                    if let Some(map) = &mut self.shard_map {
                        map.down.remove(&id);
                        if let Some(replication) = &mut map.replication {
                            replication.retiring.remove(&id);
                        }
                        if map.targets.contains(&id) {
                            let targets = map.channel_pool().nodes.clone();
                            map.apply(map.epoch, &MapChange::Plan(targets));
                        }
                    }
                }
                can_leave
            }
            MemberChange::Distribute { .. } if self.shard_map.is_some() => false,
            MemberChange::Distribute { shard_count } => {
                let Some(node) = self.serving_node else { return false };
                self.shard_map = Some(ShardMap::new(node, shard_count.into()));
                true
            }
            MemberChange::ShardMap { epoch, change, blame } => self.change_shard_map(epoch, &change, blame),
            MemberChange::SetReplicationFactor(replication_factor) => self
                .shard_map
                .as_mut()
                .map(|map| map.replication.get_or_insert_default().factor = replication_factor)
                .is_some(),
            MemberChange::SetZone(id, zone) => self.get(id).is_some() && self.zones.set(id, &zone),
            MemberChange::SetVoters(voters) => {
                // A failover or a removal may have overtaken the proposal.
                let changed = Self { preferred_voters: voters, ..self.clone() };
                let is_valid = changed.voters() == changed.preferred_voters && changed.voters() != self.voters();
                if is_valid {
                    *self = changed;
                }
                is_valid
            }
            MemberChange::Retire(id) => {
                let is_applied =
                    self.get(id).is_some() && self.replication_mut().is_some_and(|current| current.retiring.insert(id));
                if is_applied {
                    for member in self.list.iter_mut().filter(|member| member.id == id) {
                        member.drained = true;
                    }
                }
                is_applied
            }
        }
    }

    fn change_shard_map(&mut self, epoch: u64, change: &MapChange, blame: Option<Blame>) -> bool {
        let (named_nodes, failed_node) = match change {
            MapChange::Plan(targets) => (targets.as_slice(), None),
            MapChange::Down { node, successors } => (successors.as_slice(), Some(*node)),
            _ => (&[][..], None),
        };
        let are_members = named_nodes.iter().chain(&failed_node).all(|id| self.get(*id).is_some());
        let newly_down = failed_node.filter(|node| !self.is_down(*node));
        let Some(map) = self.shard_map.as_mut() else { return false };
        if !are_members || !map.apply(epoch, change) {
            return false;
        }
        for member in self.list.iter_mut().filter(|member| Some(member.id) == newly_down) {
            member.session_losses += 1;
        }
        if matches!(change, MapChange::Plan(_) | MapChange::Up(_)) || newly_down.is_some() {
            self.causes.retain(|id, _| map.is_down(*id) && Some(*id) != newly_down);
        }
        self.causes.extend(blame.map(|Blame { node, cause }| (node, cause)));
        true
    }
}

/// Lowest feature level that supports several nodes.
pub(super) const MULTI_NODE_LEVEL: u32 = features::LEVEL_MULTI_NODE;

#[cfg(test)]
mod tests {
    use wk_link::codec::Reader;

    use super::*;

    fn member(id: u16) -> Member {
        Member {
            id: NodeId(id),
            address: format!("10.0.0.{id}:11110").into(),
            join_nonce: u64::from(id) * 100,
            is_synced: false,
            drained: false,
            session_losses: 0,
        }
    }

    fn join(id: u16) -> MemberChange {
        MemberChange::Join { founder: member(1), joiner: member(id) }
    }

    #[test]
    fn cluster_grows_to_three_and_ids_are_never_reused() {
        let mut members = Members::default();
        assert_eq!((members.serving_node(), members.voters()), (None, vec![]));
        assert!(!members.apply(join(1)), "the founder is already a member");
        assert!(members.apply(join(2)));
        assert!(!members.apply(join(2)));
        assert_eq!((members.serving_node(), members.voters()), (Some(NodeId(1)), vec![NodeId(1)]));
        assert!(members.apply(MemberChange::Synced(NodeId(2))));
        assert!(!members.apply(MemberChange::Synced(NodeId(2))));
        assert_eq!(members.voters(), [NodeId(1)], "with two voters, both would be needed");
        assert!(members.apply(join(3)));
        assert_eq!(members.voters().len(), 1);
        assert!(members.apply(MemberChange::Synced(NodeId(3))));
        assert_eq!(members.voters(), [1, 2, 3].map(NodeId));
        assert!(members.can_join(NodeId(3), 300));
        assert!(!members.can_join(NodeId(3), 301));
        assert!(!members.can_join(NodeId(1), 0));
        assert!(!members.apply(MemberChange::Leave(NodeId(1))), "the serving node cannot leave");
        assert!(members.apply(MemberChange::Leave(NodeId(3))));
        assert!(!members.apply(MemberChange::Leave(NodeId(3))));
        assert!(!members.can_join(NodeId(3), 300));
        assert!(!members.apply(join(3)));
        assert!(members.is_removed(NodeId(3)), "an unknown node has not left");
        assert!(!members.is_removed(NodeId(4)), "an unknown node has not left");
        assert_eq!((members.voters(), members.next_free_id(&[])), (vec![NodeId(1)], Some(NodeId(4))));
        assert_eq!(Members::decode(&members.encode_row()).unwrap(), members);
        assert!(Members::decode(&[9]).is_err());
    }

    #[test]
    fn no_zone_has_a_majority_of_any_group() {
        let mut members = Members::distributed_for_test(9, &[1, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(members.voters(), [1, 2, 3, 4, 5].map(NodeId));
        for (id, zone) in (1..).map(NodeId).zip("aaabbbccc".chars()) {
            assert!(members.apply(MemberChange::SetZone(id, zone.to_string().into())));
        }
        assert_eq!(members.voters(), [1, 2, 4, 5, 7].map(NodeId));
        for voters in (0..=18).map(|group| members.group_voters(GroupId(group))) {
            assert_eq!(voters.len(), 5);
            assert!(voters.iter().all(|id| members.zones().neighbours(*id, &voters) < 2), "{voters:?}");
        }
        assert!(members.apply(MemberChange::SetServing { node: NodeId(5), serving_term: 1, graceful: false }));
        assert_eq!(members.voters(), [1, 2, 4, 5, 7].map(NodeId), "a failover moves no votes");
        assert_eq!(Members::decode(&members.encode_row()).unwrap(), members);
    }

    #[test]
    fn each_serving_term_has_exactly_one_node() {
        let mut members = Members::default();
        let serve = |node, serving_term| MemberChange::SetServing { node: NodeId(node), serving_term, graceful: false };
        assert!(!members.apply(serve(1, 1)), "a single node needs no command to serve");
        for id in [2, 3, 4] {
            assert!(members.apply(join(id)));
        }
        assert!(!members.apply(serve(2, 1)), "it has no replicas yet");
        for id in [2, 3, 4] {
            assert!(members.apply(MemberChange::Synced(NodeId(id))));
        }
        assert!(members.apply(serve(4, 1)), "the first proposal for a serving term wins");
        assert!(!members.apply(serve(3, 1)), "the serving term is already taken");
        assert_eq!(
            (members.serving_node(), members.serving_term(), members.voters()),
            (Some(NodeId(4)), 1, [1, 2, 4].map(NodeId).to_vec())
        );
        assert_eq!(
            [1, 4].map(|id| members.get(NodeId(id)).unwrap().session_losses),
            [1, 0],
            "clients of the previous serving node must reconnect"
        );
        let mut after_graceful = members.clone();
        assert!(after_graceful.apply(MemberChange::SetServing { node: NodeId(2), serving_term: 2, graceful: true }));
        assert_eq!(after_graceful.get(NodeId(4)).unwrap().session_losses, 0, "it has handed its work over");
        assert!(members.apply(MemberChange::Leave(NodeId(1))));
        assert!(!members.apply(MemberChange::Leave(NodeId(4))));
        let lose_sessions = |node, session_losses| MemberChange::LoseSessions { node: NodeId(node), session_losses };
        assert!(members.apply(lose_sessions(2, 1)), "a repeated command counts once");
        assert!(!members.apply(lose_sessions(2, 1)), "a repeated command counts once");
        assert!(!members.apply(lose_sessions(4, 1)), "clients of the serving node cannot be declared lost");
        let drain = |drained| MemberChange::Drain { node: NodeId(2), drained };
        assert!(members.apply(drain(true)));
        assert!(!members.apply(drain(true)));
        assert_eq!(Members::decode(&members.encode_row()).unwrap(), members);
        assert!(members.apply(drain(false)));
    }

    #[test]
    fn golden_rows() {
        let unhex = |text: &str| -> Vec<u8> {
            text.trim()
                .as_bytes()
                .chunks(2)
                .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
                .collect()
        };
        let mut members = Members::default();
        assert!(members.apply(join(2)));
        assert!(members.apply(join(3)));
        assert!(members.apply(MemberChange::Synced(NodeId(2))));
        assert!(members.apply(MemberChange::Leave(NodeId(3))));
        let v1_row = unhex(include_str!("../../testdata/rows/v1/members.hex"));
        assert_eq!(Members::decode(&v1_row).unwrap(), members, "in version 1 the first member is the serving node");
        assert!(members.apply(MemberChange::SetServing { node: NodeId(2), serving_term: 1, graceful: false }));
        assert!(members.apply(MemberChange::Drain { node: NodeId(1), drained: true }));
        let v2_row = unhex(include_str!("../../testdata/rows/v2/members.hex"));
        assert_eq!((&members.encode_row()[..], Members::decode(&v2_row).unwrap()), (&v2_row[..], members.clone()));
        assert!(members.apply(MemberChange::SetZone(NodeId(2), "a".into())));
        let with_voters = Members { preferred_voters: vec![NodeId(2)], ..members.clone() };
        for (members, row) in [
            (members, unhex(include_str!("../../testdata/rows/v5/members.hex"))),
            (with_voters, unhex(include_str!("../../testdata/rows/v6/members.hex"))),
        ] {
            assert_eq!(members.encode_row(), row);
            assert_eq!(Members::decode(&row).unwrap(), members);
        }
        for row in [v1_row, v2_row] {
            assert!((0..15).all(|len| Members::decode(&row[..len]).is_err()));
        }
    }

    #[test]
    fn commands_round_trip() {
        for (change, description) in [
            (join(2), "node 2 joins from 10.0.0.2:11110"),
            (MemberChange::Synced(NodeId(2)), "node 2 has a copy of everything"),
            (MemberChange::SetServing { node: NodeId(2), serving_term: 7, graceful: true }, "node 2 serves"),
            (
                MemberChange::LoseSessions { node: NodeId(2), session_losses: 3 },
                "the others go on without the clients of node 2",
            ),
            (MemberChange::Drain { node: NodeId(2), drained: true }, "node 2 is drained"),
            (MemberChange::Drain { node: NodeId(2), drained: false }, "node 2 may serve again"),
            (MemberChange::Leave(NodeId(2)), "node 2 leaves"),
            (
                MemberChange::ShardMap {
                    epoch: 7,
                    change: MapChange::Down { node: NodeId(2), successors: vec![NodeId(1)] },
                    blame: Some(Blame { node: NodeId(2), cause: Cause::CannotStore }),
                },
                "node 2 is down: node 2 cannot store",
            ),
            (MemberChange::SetVoters([1, 2, 4].map(NodeId).into()), "the nodes 1 2 4 vote"),
        ] {
            let bytes = change.encode();
            let mut r = Reader::new(&bytes);
            assert_eq!((r.u8("version").unwrap(), MemberChange::decode(&mut r)), (VERSION, Some(change.clone())));
            assert_eq!(change.describe(), description);
        }
        assert_eq!(MemberChange::decode(&mut Reader::new(&[99])), None);
    }

    #[test]
    fn stored_voters_override_the_zones_and_are_completed_after_a_removal() {
        let mut members = Members::distributed_for_test(7, &[1]);
        for (id, zone) in (1..).zip(["a", "b", "c", "a", "b", "a", "b"]) {
            assert!(members.apply(MemberChange::SetZone(NodeId(id), zone.into())));
        }
        let set_voters = |ids: &[u16]| MemberChange::SetVoters(ids.iter().copied().map(NodeId).collect());
        assert!(!members.apply(set_voters(&[2, 4, 5, 6, 7])), "the serving node is missing");
        assert!(!members.apply(set_voters(&[1, 2, 4, 5, 8])), "node 8 is no member");
        assert!(!members.apply(set_voters(&[1, 2, 4])), "too few");
        assert!(members.apply(set_voters(&[1, 2, 4, 5, 7])));
        assert_eq!(members.group_voters(channel_group_id(0)), [1, 2, 4, 5, 7].map(NodeId));
        assert_eq!(Members::decode(&members.encode_row()).unwrap(), members);
        assert!(members.apply(MemberChange::Leave(NodeId(4))));
        assert_eq!(members.voters(), [1, 2, 3, 5, 7].map(NodeId));
    }

    #[test]
    fn votes_of_a_shard_follow_its_owner() {
        let voters = |members: &Members, shard| -> Vec<u16> {
            members.group_voters(crate::group::channel_group_id(shard)).iter().map(|id| id.0).collect()
        };
        let mut members = Members::distributed_for_test(4, &[2, 4]);
        assert_eq!((voters(&members, 0), voters(&members, 1)), (vec![1, 2, 3], vec![1, 2, 4]));
        assert!(members.change_map_for_test(MapChange::Plan([2, 3].map(NodeId).to_vec())));
        assert_eq!(voters(&members, 1), [1, 3, 4], "the next owner votes before the move begins");
        assert_eq!(voters(&Members::distributed_for_test(9, &[9]), 0), [1, 2, 3, 4, 9]);
        assert_eq!(voters(&Members::distributed_for_test(2, &[1]), 0), [1]);
    }

    #[test]
    fn node_loses_its_sessions_once_and_leaves_only_without_shards() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let mut members = Members::distributed_for_test(3, &[1, 2]);
        assert!(!members.apply(MemberChange::Leave(two)));
        for successor in [two, three] {
            assert!(members.change_map_for_test(MapChange::Down { node: two, successors: vec![one, successor] }));
            assert_eq!(members.get(two).unwrap().session_losses, 1);
        }
        assert_eq!(members.preferred_leader(crate::group::slot_group_id(1)), Some(three));
        assert_eq!(Members::decode(&members.encode_row()).unwrap(), members);
        assert!(members.change_map_for_test(MapChange::Switch));
        assert!(members.apply(MemberChange::Leave(two)));
        assert!(!members.is_down(two));
        assert!(!members.change_map_for_test(MapChange::Plan(vec![one, two])));
    }
}
