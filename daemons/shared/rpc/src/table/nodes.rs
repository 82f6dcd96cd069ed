//! Parts of the node table: which slots of a node own the buckets, and which node owns each shard.

use std::collections::{BTreeMap, BTreeSet};

use wk_proto::cluster::v1 as cluster;
use wk_proto::node::v1 as pb;
use wk_types::{Bucket, Daemon, InstanceName, NodeId, ProcessAddr, owner_slot};

use super::{InstanceRow, parse_row};

/// Processes and pools of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) epoch: u64,
    pub(super) instances: BTreeMap<InstanceName, InstanceRow>,
    pools: BTreeMap<Daemon, PoolSlots>,
    /// Set for another node that accepts clients.
    pub(super) client_addrs: Option<pb::Addresses>,
    pub(super) is_move_automatic: bool,
}

/// Slots of a pool, now and after a move.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PoolSlots {
    slots: Box<[u16]>,
    next_slots: Box<[u16]>,
    draining: bool,
}

impl PoolSlots {
    pub(super) fn owner(&self, bucket: Bucket) -> Option<u16> {
        owner_slot(bucket, &self.slots)
    }

    /// Returns the slots after the current move.
    fn target_slots(&self) -> &[u16] {
        if self.next_slots.is_empty() { &self.slots } else { &self.next_slots }
    }

    /// Returns the owner after the current move inside the node.
    pub(super) fn next_owner(&self, bucket: Bucket) -> Option<u16> {
        owner_slot(bucket, self.target_slots())
    }

    pub(super) fn is_moving(&self) -> bool {
        !self.next_slots.is_empty()
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining && self.is_moving()
    }
}

impl From<pb::Table> for Node {
    /// Ignores rows and pools whose names this build does not know.
    fn from(table: pb::Table) -> Self {
        Self {
            epoch: table.epoch,
            instances: table.instances.into_iter().filter_map(parse_row).map(|row| (row.name, row)).collect(),
            pools: table.pools.into_iter().filter_map(parse_pool).collect(),
            client_addrs: if table.admitted && !table.quiescing { table.client_addrs } else { None },
            is_move_automatic: table.automatic_move,
        }
    }
}

fn parse_pool(pool: pb::PoolSlots) -> Option<(Daemon, PoolSlots)> {
    let daemon = pool.daemon.parse().ok()?;
    Some((
        daemon,
        PoolSlots { slots: parse_slots(pool.slots), next_slots: parse_slots(pool.next), draining: pool.draining },
    ))
}

fn parse_slots(slots: Vec<u32>) -> Box<[u16]> {
    slots.into_iter().filter_map(|slot| u16::try_from(slot).ok()).collect()
}

impl Node {
    pub(super) fn pool_slots(&self, daemon: Daemon) -> Option<&PoolSlots> {
        self.pools.get(&daemon)
    }

    /// Returns the slots that have a process, or own buckets now or after the move.
    pub(super) fn slots(&self, daemon: Daemon) -> BTreeSet<u16> {
        let rows = self.instances.keys().filter(|name| name.daemon == daemon).map(|name| name.slot);
        let pool =
            self.pools.get(&daemon).into_iter().flat_map(|pool| pool.slots.iter().chain(&pool.next_slots).copied());
        rows.chain(pool).collect()
    }

    /// True for a slot that has a process or is planned. While the pool has no slots, true for every slot.
    pub(super) fn is_expected(&self, name: InstanceName) -> bool {
        let target_slots = self.pools.get(&name.daemon).map_or(&[][..], PoolSlots::target_slots);
        target_slots.is_empty() || target_slots.contains(&name.slot) || self.instances.contains_key(&name)
    }
}

/// Nodes that own a pool's shards, now and after a move. For other daemons: the serving node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ShardOwners {
    nodes: Box<[NodeId]>,
    next_nodes: Box<[NodeId]>,
    draining: bool,
}

impl ShardOwners {
    /// Returns the owner of a bucket's shard, now and after the current move.
    pub(super) fn for_bucket(&self, bucket: Bucket) -> Option<(NodeId, NodeId)> {
        let current = shard_owner_in(&self.nodes, bucket)?;
        Some((current, shard_owner_in(&self.next_nodes, bucket).unwrap_or(current)))
    }

    /// True when a node owns any shard, now or after the current move.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains(&node) || self.next_nodes.contains(&node)
    }

    pub(super) fn is_moving(&self) -> bool {
        !self.next_nodes.is_empty()
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining && self.is_moving()
    }
}

fn shard_owner_in(nodes: &[NodeId], bucket: Bucket) -> Option<NodeId> {
    nodes.get(usize::from(bucket.index()).checked_rem(nodes.len())?).copied()
}

/// Data of the cluster. Here the local node always has the id 0.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Cluster {
    pub(super) epoch: u64,
    /// Daemons that are missing here, such as gateways, work on every node.
    shard_owners: BTreeMap<Daemon, ShardOwners>,
    /// The api and the workers are active on every node.
    pub(super) is_distributed: bool,
    /// Other nodes that are up.
    pub(super) other_nodes: BTreeMap<NodeId, Node>,
    /// Newest epoch of this node's table that the processes on the other nodes have acknowledged.
    pub(super) remote_acked_epoch: u64,
    /// For each shard, whether it has no quorum. Empty: all have one.
    pub(super) stopped_shards: Vec<bool>,
}

impl Cluster {
    /// Converts the table to the view of node `local_node`.
    pub(super) fn for_node(local_node: NodeId, table: cluster::ClusterTable) -> Self {
        let node = |id: u32| NodeId(u16::try_from(id).ok().filter(|id| *id != local_node.0).unwrap_or(0));
        let nodes = |ids: Vec<u32>| ids.into_iter().map(node).collect();
        let owners_entry = |pool: cluster::PoolHomes| {
            let daemon = pool.daemon.parse().ok()?;
            Some((
                daemon,
                ShardOwners { nodes: nodes(pool.nodes), next_nodes: nodes(pool.next), draining: pool.draining },
            ))
        };
        let others = table.nodes.into_iter().map(|table| (node(table.node_id), Node::from(table)));
        Self {
            epoch: table.epoch,
            shard_owners: table.pools.into_iter().filter_map(owners_entry).collect(),
            is_distributed: table.distributed,
            other_nodes: others.filter(|(id, _)| id.0 != 0).collect(),
            remote_acked_epoch: table.applied_epoch,
            stopped_shards: table.stopped_shards,
        }
    }

    pub(super) fn shard_owners(&self, daemon: Daemon) -> Option<&ShardOwners> {
        self.shard_owners.get(&daemon)
    }

    pub(super) fn serving_node(&self) -> Option<NodeId> {
        self.shard_owners(Daemon::Api)?.nodes.first().copied()
    }

    pub(super) fn epochs(&self) -> BTreeMap<NodeId, u64> {
        self.other_nodes.iter().map(|(id, node)| (*id, node.epoch)).collect()
    }
}

/// Returns a function that converts a slot to its address on `node`.
pub(super) fn addr_on(node: NodeId) -> impl Fn(u16) -> ProcessAddr {
    move |slot| ProcessAddr::new(node, slot)
}
