//! Spreads the owners of the shards evenly, among the nodes that have their data.
//!
//! If a node with too many shards has none whose data a node with too few keeps, a third node takes one, and passes one
//! of its own on.

use std::cmp::Reverse;

use wk_types::NodeId;

/// Limits within which owners are chosen.
pub(super) struct Balancer<'a> {
    /// Nodes that get equal numbers of shards.
    pub(super) receivers: &'a [NodeId],
    /// It gets the smaller number when shards have to move anyway.
    pub(super) serving_node: NodeId,
    /// Nodes that keep their shards, but get no more.
    pub(super) pinned: &'a [NodeId],
    /// Whether a node can be the owner of a shard.
    pub(super) may_host: &'a dyn Fn(usize, NodeId) -> bool,
}

/// Shards with their new owners.
type Moves = Vec<(usize, NodeId)>;

impl Balancer<'_> {
    /// Returns the new owners, with as few moves as possible. A shard that no receiver can host stays where it is.
    pub(super) fn balance(&self, old_owners: &[NodeId]) -> Vec<NodeId> {
        let mut owners = old_owners.to_vec();
        for (shard, owner) in old_owners.iter().enumerate() {
            if !(self.may_host)(shard, *owner) || !(self.receivers.contains(owner) || self.pinned.contains(owner)) {
                let hosts = self.receivers.iter().copied().filter(|id| (self.may_host)(shard, *id));
                let best = hosts.min_by_key(|id| self.weight(&owners, *id));
                apply(&mut owners, best.map(|id| (shard, id)));
            }
        }
        while let Some(moves) = self.next_moves(&owners, owners != old_owners) {
            apply(&mut owners, moves);
        }
        owners
    }

    /// Twice the number of a node's shards. The serving node has half a shard more.
    fn weight(&self, owners: &[NodeId], node: NodeId) -> usize {
        2 * owners.iter().filter(|owner| **owner == node).count() + usize::from(node == self.serving_node)
    }

    /// Moves that take one shard from a node with many to a node with few. Unless `is_moving`, an even spread stays, so
    /// that a change of the serving node moves nothing.
    fn next_moves(&self, owners: &[NodeId], is_moving: bool) -> Option<Moves> {
        let mut sources = self.receivers.to_vec();
        sources.sort_by_cached_key(|id| Reverse(self.weight(owners, *id)));
        sources.into_iter().find_map(|source| {
            let routes = self.routes_from(owners, source).into_iter();
            let (target, moves) = routes.min_by_key(|(target, _)| self.weight(owners, *target))?;
            let high = self.weight(owners, source);
            let low = self.weight(owners, target);
            let is_uneven = if is_moving { high > low + 2 } else { high / 2 > low / 2 + 1 };
            is_uneven.then_some(moves)
        })
    }

    /// Receivers that can gain a shard at the expense of `source`, those with the fewest moves first. If a receiver can
    /// host none of its shards, a third node takes one, and passes one of its own on.
    fn routes_from(&self, owners: &[NodeId], source: NodeId) -> Vec<(NodeId, Moves)> {
        let mut routes = vec![(source, Moves::new())];
        let mut next = 0;
        while let Some((from, moves)) = routes.get(next).cloned() {
            for to in self.receivers {
                let can_move = |(shard, owner): &(usize, &NodeId)| **owner == from && (self.may_host)(*shard, *to);
                if routes.iter().all(|(reached, _)| reached != to)
                    && let Some((shard, _)) = owners.iter().enumerate().find(can_move)
                {
                    routes.push((*to, [&moves[..], &[(shard, *to)]].concat()));
                }
            }
            next += 1;
        }
        routes
    }
}

fn apply(owners: &mut [NodeId], moves: impl IntoIterator<Item = (usize, NodeId)>) {
    for (shard, node) in moves {
        if let Some(owner) = owners.get_mut(shard) {
            *owner = node;
        }
    }
}
