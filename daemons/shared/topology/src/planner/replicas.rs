//! Chooses the nodes that keep the messages of each shard, when the number of replicas is limited.
//!
//! To even out the numbers, one replica of a shard moves at a time, never that of the owner, and only while all nodes
//! with replicas are up. If a node has no space for a new replica, another one keeps or gets it, and the full node is
//! tried again after five minutes.
//!
//! The replicas of a dead node move only where they keep the spread over the zones. So the loss of a whole zone does
//! not fill the disks of the others.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use wk_types::NodeId;

use crate::shard_map::Replication;
use crate::zones::Zones;

/// What the choice depends on.
pub(super) struct ReplicaPlanner<'a> {
    pub(super) replication: &'a Replication,
    /// Owner of each shard. It keeps its replica.
    pub(super) owners: &'a [NodeId],
    pub(super) members: &'a [NodeId],
    pub(super) zones: &'a Zones,
    /// Nodes that have the data of each shard now. Empty: they are not known.
    pub(super) voters: &'a [Vec<NodeId>],
    /// Nodes that have no space for further replicas.
    pub(super) full: &'a [NodeId],
    /// Nodes that have been down for too long.
    pub(super) dead: &'a [NodeId],
    /// See [`super::NodeReport::replica_capacity`].
    pub(super) capacities: &'a BTreeMap<NodeId, usize>,
    /// Whether a shard could change its voters now.
    pub(super) has_quorum: &'a dyn Fn(usize) -> bool,
    /// Nodes that can get further replicas now.
    pub(super) receivers: &'a [NodeId],
    /// Nodes among which replicas move only to even out their numbers.
    pub(super) balanced: &'a [NodeId],
}

type Table = Vec<Vec<NodeId>>;

fn replica_count(table: &Table, node: NodeId) -> usize {
    table.iter().filter(|row| row.contains(&node)).count()
}

/// Number of replicas that the `partners` have of the shards of `node`.
fn shared_count(table: &Table, node: NodeId, partners: &[NodeId]) -> usize {
    let own_rows = table.iter().filter(|row| row.contains(&node));
    own_rows.flatten().filter(|id| partners.contains(id)).count()
}

fn replace(row: &mut Vec<NodeId>, from: NodeId, to: NodeId) {
    row.retain(|id| *id != from);
    row.push(to);
    row.sort_unstable();
}

impl ReplicaPlanner<'_> {
    /// Returns the next value of [`Replication::nodes`].
    pub(super) fn plan(&self) -> Table {
        let replication_factor = usize::from(self.replication.factor);
        let old_table = &self.replication.nodes;
        let is_first = old_table.is_empty();
        let has_enough_members = self.members.iter().filter(|id| self.stays(**id)).count() >= replication_factor;
        if replication_factor == 0 || !has_enough_members || (is_first && self.receivers.len() < replication_factor) {
            return Table::new();
        }
        let mut table =
            if is_first { self.owners.iter().map(|owner| vec![*owner]).collect() } else { old_table.clone() };
        for (shard, owner) in self.owners.iter().enumerate() {
            let mut row = self.resized_row(&table, shard, *owner);
            if !self.dead.is_empty() && (self.has_quorum)(shard) {
                self.replace_unusable(&table, shard, *owner, &mut row);
            }
            if let Some(old_row) = table.get_mut(shard) {
                *old_row = row;
            }
        }
        if is_first {
            // Every node has all data, so these moves cost nothing.
            while self.move_one(&mut table, self.receivers, |_, _| true) {}
        } else if table == *old_table {
            // One replica of a shard moves at a time, so that the others stay a majority.
            self.spread_over_zones(&mut table);
            while self.move_one(&mut table, self.balanced, |shard, row| old_table.get(shard) == Some(row)) {}
        }
        table
    }

    fn stays(&self, node: NodeId) -> bool {
        self.members.contains(&node) && !self.replication.retiring.contains(&node)
    }

    /// The nodes of a shard, without removed ones, and filled or cut to the replication factor. A node that has no
    /// space for its planned replica is replaced, if another one can take it.
    fn resized_row(&self, table: &Table, shard: usize, owner: NodeId) -> Vec<NodeId> {
        let replication_factor = usize::from(self.replication.factor);
        let mut row = table.get(shard).cloned().unwrap_or_default();
        row.retain(|id| self.members.contains(id));
        // The replica may be meant to replace a dead one, so the stricter rule for zones applies then.
        let is_refused = |id: NodeId| self.dead.is_empty() && self.has_refused(shard, id) && id != owner;
        let stays = |id: &NodeId| self.stays(*id) && !is_refused(*id);
        while row.iter().copied().filter(stays).count() < replication_factor {
            let Some(best) = self.best_receiver(table, shard, &row, stays) else { break };
            row.push(best);
        }
        row.sort_by_key(|id| (!stays(id), *id != owner, replica_count(table, *id)));
        row = self.zones.interleave(&row);
        row.sort_by_key(|id| !stays(id));
        row.truncate(replication_factor);
        row.sort_unstable();
        row
    }

    /// Replaces the dead nodes of a shard, and those without space for it, where the zones allow that.
    fn replace_unusable(&self, table: &Table, shard: usize, owner: NodeId, row: &mut Vec<NodeId>) {
        let is_unusable = |id: &NodeId| *id != owner && (self.dead.contains(id) || self.has_refused(shard, *id));
        for from in row.clone().into_iter().filter(is_unusable) {
            let best = self.best_receiver(table, shard, row, |id| *id != from);
            if let Some(to) = best.filter(|to| self.zones.spread_gain(row, from, *to).is_ge()) {
                replace(row, from, to);
            }
        }
    }

    /// The best node for a further replica of a shard. `stays`: whether a node of its `row` keeps its replica.
    fn best_receiver(
        &self,
        table: &Table,
        shard: usize,
        row: &[NodeId],
        stays: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let neighbours = |id: NodeId| self.zones.neighbours(id, row.iter().filter(|other| stays(other)));
        let candidates = self.receivers.iter().copied().filter(|id| !row.contains(id) && self.has_capacity(table, *id));
        // Nodes that share few shards are preferred, so that the work of a failed node goes to many others.
        candidates.min_by_key(|&id| {
            (neighbours(id), self.lacks_data(shard, id), replica_count(table, id), shared_count(table, id, row))
        })
    }

    /// Whether a node should have space for one more replica than it is still copying. Without a dead node, a move
    /// follows the action of an operator, so it is tried in any case.
    fn has_capacity(&self, table: &Table, node: NodeId) -> bool {
        let copying =
            table.iter().enumerate().filter(|(shard, row)| row.contains(&node) && self.lacks_data(*shard, node));
        self.dead.is_empty() || self.capacities.get(&node).is_some_and(|capacity| copying.count() < *capacity)
    }

    fn lacks_data(&self, shard: usize, node: NodeId) -> bool {
        let voters = self.voters.get(shard).filter(|voters| !voters.is_empty() && !self.replication.nodes.is_empty());
        voters.is_some_and(|voters| !voters.contains(&node))
    }

    /// Whether a node has no space for a replica that it should get.
    fn has_refused(&self, shard: usize, node: NodeId) -> bool {
        self.full.contains(&node) && self.lacks_data(shard, node)
    }

    /// In each shard, moves one replica to a zone that has fewer of them, if there is one.
    fn spread_over_zones(&self, table: &mut Table) {
        for (shard, owner) in self.owners.iter().enumerate() {
            let row = table.get(shard).cloned().unwrap_or_default();
            let targets = || self.balanced.iter().filter(|to| !row.contains(to) && self.has_capacity(table, **to));
            let moves = row.iter().filter(|from| *from != owner).flat_map(|from| targets().map(|to| (*from, *to)));
            let best = moves
                .filter(|(from, to)| self.zones.spread_gain(&row, *from, *to).is_gt())
                .min_by_key(|(from, to)| (replica_count(table, *to), Reverse(replica_count(table, *from))));
            if let Some((from, to)) = best
                && let Some(row) = table.get_mut(shard)
            {
                replace(row, from, to);
            }
        }
    }

    /// Moves one replica from a node with many to a node with few. Returns false if there is no such move.
    fn move_one(&self, table: &mut Table, nodes: &[NodeId], may_change: impl Fn(usize, &Vec<NodeId>) -> bool) -> bool {
        let mut counts: Vec<(usize, NodeId)> = nodes.iter().map(|id| (replica_count(table, *id), *id)).collect();
        counts.sort_unstable();
        for (high, from) in counts.iter().rev() {
            for (_, to) in counts.iter().filter(|(low, _)| low + 1 < *high) {
                if !self.has_capacity(table, *to) {
                    continue;
                }
                let mut rows = table.iter_mut().zip(self.owners).enumerate();
                let found = rows.find(|(shard, (row, owner))| {
                    *owner != from
                        && row.contains(from)
                        && !row.contains(to)
                        && may_change(*shard, row)
                        && self.zones.spread_gain(row, *from, *to).is_ge()
                });
                if let Some((_, (row, _))) = found {
                    replace(row, *from, *to);
                    return true;
                }
            }
        }
        false
    }
}
