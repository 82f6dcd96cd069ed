//! Distinguishes planned moves of buckets from those after the loss of a node. The buckets of a node that is down have
//! no owner in the node table, so nobody can finish their work.

use wk_link::routes::BucketSet;
use wk_rpc::Table;
use wk_types::Daemon;

/// True when buckets of a pool are moving away from an owner whose node is up.
pub(crate) fn is_planned_move(table: &Table, pool: Daemon) -> bool {
    table.is_moving(pool) && table.owners(pool).any(|[current, next]| current.is_some() && current != next)
}

/// Returns the buckets of a pool that were left by a node that is down, and have a new owner in `table`.
pub(crate) fn recovered_buckets(table: &Table, previous: &Table, pool: Daemon) -> BucketSet {
    BucketSet::from_fn(|bucket| {
        previous.epoch > 0 && previous.owner(pool, bucket).is_none() && table.owner(pool, bucket).is_some()
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
    use wk_proto::node::v1 as pb;
    use wk_types::{Bucket, Pool};

    use super::*;

    const POOL: Daemon = Daemon::Worker(Pool::Push);

    /// Table of node 1 in a cluster with two shards. Nodes 1 and 2 are up.
    fn table(nodes: &[u32], next: &[u32]) -> Table {
        let node = |node_id| pb::Table {
            epoch: 1,
            node_id,
            pools: vec![pb::PoolSlots { daemon: POOL.to_string(), slots: vec![0], ..Default::default() }],
            ..Default::default()
        };
        let shard_owners =
            PoolHomes { daemon: POOL.to_string(), nodes: nodes.to_vec(), next: next.to_vec(), draining: true };
        let cluster = ClusterTable { epoch: 1, pools: vec![shard_owners], nodes: vec![node(2)], ..Default::default() };
        Table::merged(node(1), cluster, &Table::default())
    }

    #[test]
    fn move_from_a_node_that_is_down_is_not_planned() {
        let planned = table(&[1, 1], &[1, 2]);
        let after_loss = table(&[1, 3], &[1, 2]);
        let moved = table(&[1, 2], &[]);
        assert_eq!([&planned, &after_loss, &moved].map(|table| is_planned_move(table, POOL)), [true, false, false]);
        let second_shard = BucketSet::from_fn(|bucket: Bucket| bucket.index() % 2 == 1);
        assert_eq!(recovered_buckets(&moved, &after_loss, POOL), second_shard);
        assert!(recovered_buckets(&moved, &planned, POOL).is_empty());
        assert!(recovered_buckets(&moved, &Table::default(), POOL).is_empty());
    }
}
