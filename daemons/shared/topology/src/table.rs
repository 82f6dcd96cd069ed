//! Builds the node table that is published to all processes.

use wk_proto::node::v1 as pb;
use wk_types::Daemon;

/// Fields of the table about the node itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableHeader {
    /// Never decreases. Grows with each change of the slots of a pool.
    pub epoch: u64,
    /// Cluster node id.
    pub node_id: u32,
    /// The node accepts clients.
    pub accepts_clients: bool,
    /// The node is stopping.
    pub quiescing: bool,
}

/// Slots that own the buckets of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolAssignment {
    /// Pool.
    pub daemon: Daemon,
    /// Current slots.
    pub slots: Vec<u16>,
    /// Slots after the current move; empty: nothing moves.
    pub next_slots: Vec<u16>,
    /// True in the second step of the move, in which the old owners finish their work.
    pub draining: bool,
}

impl PoolAssignment {
    /// Creates an assignment without a move.
    pub fn new(daemon: Daemon, slots: Vec<u16>) -> Self {
        Self { daemon, slots, next_slots: Vec::new(), draining: false }
    }
}

/// Builds the table, with rows sorted by name and the slots of each pool. The host adds settings and fallbacks.
pub fn build(
    header: TableHeader,
    rows: impl IntoIterator<Item = pb::Instance>,
    pools: impl IntoIterator<Item = PoolAssignment>,
) -> pb::Table {
    let mut instances: Vec<pb::Instance> = rows.into_iter().collect();
    instances.sort_by(|a, b| a.name.cmp(&b.name));
    let pools = pools.into_iter().map(|pool| pb::PoolSlots {
        daemon: pool.daemon.name().into(),
        slots: sorted_u32(pool.slots),
        next: sorted_u32(pool.next_slots),
        draining: pool.draining,
    });
    pb::Table {
        epoch: header.epoch,
        node_id: header.node_id,
        admitted: header.accepts_clients,
        quiescing: header.quiescing,
        instances,
        pools: pools.collect(),
        client_addrs: None,
        settings: Vec::new(),
        fallbacks: Vec::new(),
        automatic_move: false,
    }
}

fn sorted_u32(mut slots: Vec<u16>) -> Vec<u32> {
    slots.sort_unstable();
    slots.into_iter().map(u32::from).collect()
}
