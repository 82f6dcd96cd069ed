//! The shard map: which node is the *owner* of each shard. The workers of that node own the buckets of the shard, and
//! the node leads its two raft groups.
//!
//! The map is part of the state of the node group, so every node applies the same changes in the same order. The
//! [`crate::planner`] decides which change is next. Shards move in the three steps of [`crate::assignment`]:
//!
//! - A *planned* move takes one pool after the other. A SEND at a user worker is settled by a channel worker, so two
//!   pools that hold their items at the same time would wait for each other.
//! - When a node is marked as *down*, its shards begin to move at once, in all pools. This cancels a planned move, and
//!   has no timeout itself. It cannot skip the first step: a worker that has yet to apply the end of an earlier
//!   move would then drop the sessions that the gateways have already sent to it.
//!
//! In a planned move the channel pool comes last. When a node is marked as down, a counter of that node is raised. Each
//! process reports the counter with which it began to work, and other nodes see it only while that value is current.

use std::collections::BTreeSet;

use wk_proto::cluster::v1 as pb;
use wk_types::{Daemon, NodeId, Pool};

/// Owners of the shards in one pool of workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolOwners {
    /// Owner of each shard.
    pub nodes: Vec<NodeId>,
    /// Owners after the current move. Empty: there is no move.
    pub next_nodes: Vec<NodeId>,
    /// True in the second step of the move.
    pub draining: bool,
}

/// Which nodes keep the messages of each shard. Every node keeps all metadata.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replication {
    /// Number of replicas that the operator has asked for. 0: one on every node.
    pub factor: u8,
    /// Planned nodes of each shard, ascending. They are its voters. Empty: every node keeps every shard.
    pub nodes: Vec<Vec<NodeId>>,
    /// Nodes that are about to be removed, so that their replicas move to other nodes.
    pub retiring: BTreeSet<NodeId>,
}

/// Owners of all shards, and the nodes that are down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardMap {
    /// Increases with each change.
    pub epoch: u64,
    /// Nodes that take no part in the work. They still get the data.
    pub down: BTreeSet<NodeId>,
    /// Owner that each shard will have in all pools when the planned moves are done.
    pub targets: Vec<NodeId>,
    /// In the order of [`Pool::ALL`].
    pub pools: [PoolOwners; 3],
    /// `None`: the number of replicas has never been limited, so every node has every shard.
    pub replication: Option<Replication>,
}

/// Change of the shard map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapChange {
    /// Sets [`ShardMap::targets`]. Nothing moves yet.
    Plan(Vec<NodeId>),
    /// First step of the move of a pool to the targets.
    Hold(Pool),
    /// Second step.
    Drain,
    /// Third step: the next owners become the owners.
    Switch,
    /// Cancels a planned move.
    Cancel,
    /// Marks a node as down. The shards of all nodes that are down enter the first step of a move.
    Down {
        /// The node. It may be down already, if its shards had no successor then.
        node: NodeId,
        /// For each shard, the node that replaces an owner that is down. If there is none, it is that owner itself.
        successors: Vec<NodeId>,
    },
    /// Marks a node as up again.
    Up(NodeId),
    /// Sets [`Replication::nodes`]. The leaders of the groups then copy the data.
    Replicas(Vec<Vec<NodeId>>),
}

impl ShardMap {
    /// Creates a map in which `node` owns all shards.
    pub fn new(node: NodeId, shard_count: usize) -> Self {
        let owners = PoolOwners { nodes: vec![node; shard_count], ..PoolOwners::default() };
        let targets = vec![node; shard_count];
        let pools = [owners.clone(), owners.clone(), owners];
        Self { epoch: 1, down: BTreeSet::new(), targets, pools, replication: None }
    }

    /// True for a node that is down.
    pub fn is_down(&self, node: NodeId) -> bool {
        self.down.contains(&node)
    }

    /// Owners of each pool.
    pub fn pools(&self) -> impl Iterator<Item = (Pool, &PoolOwners)> {
        Pool::ALL.into_iter().zip(&self.pools)
    }

    /// Owners in the channel pool, whose workers append to the logs.
    pub fn channel_pool(&self) -> &PoolOwners {
        let [_, channel, _] = &self.pools;
        channel
    }

    /// Node that should lead the groups of a shard: its owner in the channel pool, or the successor of an owner that is
    /// down. `None`: there is no such shard.
    pub fn preferred_leader(&self, shard: usize) -> Option<NodeId> {
        let PoolOwners { nodes, next_nodes, .. } = self.channel_pool();
        let owner = *nodes.get(shard)?;
        if self.is_down(owner)
            && let Some(next) = next_nodes.get(shard)
        {
            return Some(*next);
        }
        Some(owner)
    }

    /// Nodes that have to be able to lead the groups of a shard: its owner, and its next owners.
    pub fn leaders(&self, shard: usize) -> impl Iterator<Item = NodeId> {
        let PoolOwners { nodes, next_nodes, .. } = self.channel_pool();
        [nodes, next_nodes, &self.targets].into_iter().filter_map(move |nodes| nodes.get(shard).copied())
    }

    /// Nodes that are planned to keep the messages of a shard. `None`: all nodes.
    pub fn planned_replicas(&self, shard: usize) -> Option<&[NodeId]> {
        self.replication.as_ref()?.nodes.get(shard).map(Vec::as_slice)
    }

    /// Whether a node should have the messages of a shard now. After a failover, a node whose replica was about to be
    /// deleted may be the owner.
    pub fn keeps(&self, shard: usize, node: NodeId) -> bool {
        self.planned_replicas(shard)
            .is_none_or(|nodes| nodes.contains(&node) || self.leaders(shard).any(|id| id == node))
    }

    /// Preferred leader of each shard.
    pub(crate) fn preferred_leaders(&self) -> Vec<NodeId> {
        (0..self.targets.len()).filter_map(|shard| self.preferred_leader(shard)).collect()
    }

    /// Whether a node owns a shard in any pool, now or after the current move.
    pub(crate) fn is_owner(&self, node: NodeId, shard: usize) -> bool {
        self.pools.iter().any(|pool| pool.nodes.get(shard) == Some(&node) || pool.next_nodes.get(shard) == Some(&node))
    }

    /// Number of shards of which a node is the owner in any pool, now or after the current move.
    pub fn owned_shard_count(&self, node: NodeId) -> usize {
        (0..self.targets.len()).filter(|shard| self.is_owner(node, *shard)).count()
    }

    /// Owners of the pools, for the table of the processes.
    pub fn to_proto(&self) -> impl Iterator<Item = pb::PoolHomes> {
        self.pools().map(|(pool, owners)| pb::PoolHomes {
            daemon: Daemon::Worker(pool).to_string(),
            nodes: encode_ids(&owners.nodes),
            next: encode_ids(&owners.next_nodes),
            draining: owners.draining,
        })
    }

    /// Applies a change that was planned for the map of `epoch`. Returns false and changes nothing if the map has
    /// another epoch by now, so a late proposal of an earlier planner is harmless.
    pub fn apply(&mut self, epoch: u64, change: &MapChange) -> bool {
        if epoch != self.epoch {
            return false;
        }
        match change {
            MapChange::Plan(nodes) | MapChange::Down { successors: nodes, .. } if nodes.len() != self.targets.len() => {
                return false;
            }
            MapChange::Plan(targets) => self.targets.clone_from(targets),
            MapChange::Hold(moving_pool) => {
                for (_, owners) in Pool::ALL.iter().zip(&mut self.pools).filter(|(pool, _)| *pool == moving_pool) {
                    owners.next_nodes.clone_from(&self.targets);
                }
            }
            MapChange::Drain => self.pools.iter_mut().for_each(|pool| pool.draining = !pool.next_nodes.is_empty()),
            MapChange::Switch => {
                for pool in self.pools.iter_mut().filter(|pool| !pool.next_nodes.is_empty()) {
                    *pool = PoolOwners { nodes: std::mem::take(&mut pool.next_nodes), ..PoolOwners::default() };
                }
            }
            MapChange::Cancel => {
                self.pools.iter_mut().for_each(|pool| (pool.next_nodes, pool.draining) = (Vec::new(), false));
            }
            MapChange::Down { node, successors } => self.mark_down(*node, successors),
            MapChange::Up(node) => self.down.retain(|down| down != node),
            MapChange::Replicas(nodes) => match &mut self.replication {
                Some(replication) if [0, self.targets.len()].contains(&nodes.len()) => {
                    replication.nodes.clone_from(nodes)
                }
                _ => return false,
            },
        }
        self.epoch += 1;
        true
    }

    fn mark_down(&mut self, node: NodeId, successors: &[NodeId]) {
        self.down.insert(node);
        for pool in &mut self.pools {
            let replace = |(owner, successor): (&NodeId, &NodeId)| {
                if self.down.contains(owner) && !self.down.contains(successor) { *successor } else { *owner }
            };
            let next_nodes: Vec<NodeId> = pool.nodes.iter().zip(successors).map(replace).collect();
            pool.next_nodes = if next_nodes == pool.nodes { Vec::new() } else { next_nodes };
            pool.draining = false;
        }
        self.targets = self.preferred_leaders();
    }
}

fn encode_ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| u32::from(node.0)).collect()
}
