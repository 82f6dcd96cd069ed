//! Notices drains and failovers in the cluster, during which no pool scales itself.

use wk_rpc::table::{NODE_SOCKET, NodeTableWatch, watch_in_cluster};

use crate::config::Config;

#[derive(Debug, Default)]
pub(super) struct ClusterWatch {
    /// Set only on a node of a cluster that has a pool with a range.
    table: Option<NodeTableWatch>,
    /// Epoch of the cluster at the last poll.
    epoch: u64,
}

impl ClusterWatch {
    /// Returns whether the cluster is changing, or has changed since the last call.
    pub(super) fn poll(&mut self, config: &Config) -> bool {
        if config.spec.pool_maxima.is_empty() || !config.settings.cluster.is_multi_node() {
            self.table = None;
            return false;
        }
        let connect = || watch_in_cluster(config.runtime_dir.join(NODE_SOCKET), "supervisor", 0);
        let table = self.table.get_or_insert_with(connect).get();
        let previous_epoch = std::mem::replace(&mut self.epoch, table.source_epochs().cluster);
        previous_epoch != self.epoch || table.is_cluster_changing()
    }
}
