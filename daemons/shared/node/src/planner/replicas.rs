//! Chooses the nodes that keep the messages of each shard, when the number of copies is limited.
//!
//! To even out the numbers, one replica of a shard moves at a time, never that of the home, and only while all nodes
//! are up. If a node has no space for a new replica, another one keeps or gets it, and the full node is tried again
//! after five minutes.

use std::cmp::{Ordering, Reverse};

use wk_types::NodeId;

use crate::shard_map::Replication;
use crate::zones::Zones;

/// What the choice depends on.
pub(super) struct ReplicaPlanner<'a> {
    pub(super) replication: &'a Replication,
    /// Home of each shard. It keeps its replica.
    pub(super) homes: &'a [NodeId],
    pub(super) members: &'a [NodeId],
    pub(super) zones: &'a Zones,
    /// Nodes that have the data of each shard now. Empty: they are not known.
    pub(super) voters: &'a [Vec<NodeId>],
    /// Nodes that have no space for further replicas.
    pub(super) full: &'a [NodeId],
    /// Nodes that can get further replicas now.
    pub(super) receivers: &'a [NodeId],
    /// Nodes among which replicas move only to even out their numbers.
    pub(super) balanced: &'a [NodeId],
}

type Table = Vec<Vec<NodeId>>;

fn replica_count(table: &Table, node: NodeId) -> usize {
    table.iter().filter(|row| row.contains(&node)).count()
}

fn replace(row: &mut Vec<NodeId>, from: NodeId, to: NodeId) {
    row.retain(|id| *id != from);
    row.push(to);
    row.sort_unstable();
}

impl ReplicaPlanner<'_> {
    /// Returns the next value of [`Replication::nodes`].
    pub(super) fn plan(&self) -> Table {
        let (copies, old_table) = (usize::from(self.replication.copies), &self.replication.nodes);
        let is_first = old_table.is_empty();
        let has_enough_members = self.members.iter().filter(|id| self.stays(**id)).count() >= copies;
        if copies == 0 || !has_enough_members || (is_first && self.receivers.len() < copies) {
            return Table::new();
        }
        let mut table = if is_first { self.homes.iter().map(|home| vec![*home]).collect() } else { old_table.clone() };
        for (shard, home) in self.homes.iter().enumerate() {
            let row = self.resized_row(&table, shard, *home);
            table.get_mut(shard).into_iter().for_each(|old_row| old_row.clone_from(&row));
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

    /// The nodes of a shard, without removed ones, and filled or cut to the number of copies. A node that has no space
    /// for its planned replica is replaced, if another one can take it.
    fn resized_row(&self, table: &Table, shard: usize, home: NodeId) -> Vec<NodeId> {
        let copies = usize::from(self.replication.copies);
        let mut row = table.get(shard).cloned().unwrap_or_default();
        row.retain(|id| self.members.contains(id));
        let voters = self.voters.get(shard).filter(|voters| !voters.is_empty() && !self.replication.nodes.is_empty());
        let lacks_data = |id: &NodeId| voters.is_some_and(|voters| !voters.contains(id));
        let stays = |id: &NodeId| self.stays(*id) && !(self.full.contains(id) && lacks_data(id) && *id != home);
        while row.iter().copied().filter(stays).count() < copies {
            // Nodes that share few shards are preferred, so that the work of a failed node goes to many others.
            let shared = |id: &NodeId| {
                let own_rows = table.iter().filter(|other| other.contains(id));
                own_rows.flatten().filter(|partner| row.contains(partner)).count()
            };
            let candidates = self.receivers.iter().filter(|id| !row.contains(id));
            let neighbours = |id: &NodeId| self.zones.neighbours(*id, row.iter().filter(|other| stays(other)));
            let best =
                candidates.min_by_key(|id| (neighbours(id), lacks_data(id), replica_count(table, **id), shared(id)));
            let Some(best) = best else { break };
            row.push(*best);
        }
        row.sort_by_key(|id| (!stays(id), *id != home, replica_count(table, *id)));
        row = self.zones.interleave(&row);
        row.sort_by_key(|id| !stays(id));
        row.truncate(copies);
        row.sort_unstable();
        row
    }

    /// Compares the zones of a move within a shard. Greater: the replica leaves a zone with more replicas than it
    /// finds.
    fn spread_gain(&self, row: &[NodeId], from: NodeId, to: NodeId) -> Ordering {
        let others = || row.iter().filter(|id| **id != from);
        self.zones.neighbours(from, others()).cmp(&self.zones.neighbours(to, others()))
    }

    /// In each shard, moves one replica to a zone that has fewer of them, if there is one.
    fn spread_over_zones(&self, table: &mut Table) {
        for (shard, home) in self.homes.iter().enumerate() {
            let row = table.get(shard).cloned().unwrap_or_default();
            let targets = || self.balanced.iter().filter(|to| !row.contains(to));
            let moves = row.iter().filter(|from| *from != home).flat_map(|from| targets().map(|to| (*from, *to)));
            let best = moves
                .filter(|(from, to)| self.spread_gain(&row, *from, *to).is_gt())
                .min_by_key(|(from, to)| (replica_count(table, *to), Reverse(replica_count(table, *from))));
            if let (Some((from, to)), Some(row)) = (best, table.get_mut(shard)) {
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
                let mut rows = table.iter_mut().zip(self.homes).enumerate();
                let found = rows.find(|(shard, (row, home))| {
                    *home != from
                        && row.contains(from)
                        && !row.contains(to)
                        && may_change(*shard, row)
                        && self.spread_gain(row, *from, *to).is_ge()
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
