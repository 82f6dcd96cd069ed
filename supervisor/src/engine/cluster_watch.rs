//! Notices drains and failovers in the cluster, during which no pool scales itself. A failover also
//! cancels every move of buckets.

use wk_rpc::table::{NODE_SOCKET, NodeTableWatch, watch_in_cluster};

use crate::config::Config;

#[derive(Debug, Default)]
pub(super) struct ClusterWatch {
    /// Set only on a node of a cluster that has a pool with a range, or whose buckets have to move.
    table: Option<NodeTableWatch>,
    /// Epoch of the cluster at the last poll.
    epoch: u64,
}

impl ClusterWatch {
    /// Begins or ends the watch.
    pub(super) fn update(&mut self, config: &Config, has_move: bool) {
        let is_needed = has_move || !config.spec.pool_maxima.is_empty();
        if !is_needed || !config.settings.cluster.is_multi_node() {
            self.table = None;
        } else if self.table.is_none() {
            self.table = Some(watch_in_cluster(config.runtime_dir.join(NODE_SOCKET), "supervisor", 0));
        }
    }

    pub(super) fn is_failing_over(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.get().is_failing_over())
    }

    /// Waits until a failover is in progress, or until none is. Cancel-safe.
    pub(super) async fn wait_failing_over(&mut self, expected: bool) {
        match &mut self.table {
            Some(table) => table.wait_for(|table| (table.is_failing_over() == expected).then_some(())).await,
            None => std::future::pending().await,
        }
    }

    /// Returns whether the cluster is changing, or has changed since the last call.
    pub(super) fn poll(&mut self) -> bool {
        let Some(table) = self.table.as_ref().map(NodeTableWatch::get) else { return false };
        let previous_epoch = std::mem::replace(&mut self.epoch, table.source_epochs().cluster);
        previous_epoch != self.epoch || table.is_cluster_changing()
    }
}
