//! Which shards store messages, and which nodes stall theirs. The controllers, the status, `/readyz` and the alerts all
//! use this one result of the [`crate::HealthMonitor`].

use std::collections::BTreeSet;

use wk_proto::cluster::v1::OutageCause;
use wk_types::NodeId;

/// Health of the cluster, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    /// For each shard, why it stores no messages. `None`: it does. Empty before the first check.
    pub outages: Vec<Option<Outage>>,
    /// Shards that have had no quorum for [`crate::limits::NO_QUORUM_TIMEOUT`], while the node group had one. Nothing
    /// waits for them, so that their requests do not hold up those of other shards.
    pub stopped_shards: BTreeSet<u16>,
    /// Set if the serving node of this term has not committed in the node group for a while, so the shard map cannot
    /// change. A controller may already see the next term.
    pub stopped_serving_term: Option<u64>,
    /// Nodes that have kept a healthy majority waiting for [`crate::limits::STALL_TIMEOUT`], for commits or responses.
    pub stalled_nodes: BTreeSet<NodeId>,
    /// Nodes whose disks have been much slower than most others for [`crate::limits::SLOW_DISK_TIMEOUT`].
    pub slow_disk_nodes: BTreeSet<NodeId>,
    /// Nodes that have not applied what another one had applied one to two [`crate::limits::STALL_TIMEOUT`]s ago.
    pub lagging_nodes: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Outage {
    pub cause: OutageCause,
    /// The nodes that the cause is about, ascending.
    pub nodes: Vec<NodeId>,
}

impl Outage {
    pub(crate) fn at(cause: OutageCause, node: NodeId) -> Self {
        Self { cause, nodes: vec![node] }
    }
}
