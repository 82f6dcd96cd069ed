//! Keeps the table of a process up to date. The supervisor sends the table of this node, and the cluster daemon those
//! of the other nodes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch as tokio_watch;
use tokio::task::JoinHandle;
use wk_os::clock::millis;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{BacklogRequest, ClusterTable, LinkFailureRequest, TableRequest};
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_types::{Incarnation, InstanceName, NodeId, OutOfRange};

use super::{InstanceRow, Table};
use crate::client::CLUSTER_INSTANCE;
use crate::dial::dial;
use crate::epochs::{EpochAcker, EpochReporter, EpochTracker};
use crate::limits::{CONTROL_DEADLINE, RECONNECT_BACKOFF};

/// Watch on the current node table. Cheap to clone. Each clone tracks which table it has seen. The watch ends with its
/// last clone.
#[derive(Debug, Clone)]
pub struct NodeTableWatch {
    table: tokio_watch::Receiver<Arc<Table>>,
    shared: Arc<WatchShared>,
}

#[derive(Debug)]
struct WatchShared {
    node_sock: PathBuf,
    instance: String,
    epochs: Arc<EpochTracker>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for WatchShared {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Sources of the table of a process.
#[derive(Debug)]
struct TableMerger {
    sources: Mutex<SourceTables>,
    table: tokio_watch::Sender<Arc<Table>>,
    /// Row of the cluster daemon, with its socket.
    cluster_row: tokio_watch::Sender<Option<InstanceRow>>,
    epochs: Arc<EpochTracker>,
}

#[derive(Debug, Default)]
struct SourceTables {
    local: Option<pb::Table>,
    remote: RemoteTables,
}

/// Processes on other nodes.
#[derive(Debug, Default)]
enum RemoteTables {
    /// Nothing was received from the cluster daemon yet. No table is published until then.
    #[default]
    NotReceived,
    /// This node is alone.
    SingleNode,
    Cluster(ClusterTable),
}

impl TableMerger {
    fn update(&self, change: impl FnOnce(&mut SourceTables)) {
        let mut sources = self.sources.lock();
        change(&mut sources);
        let previous = Arc::clone(&self.table.borrow());
        let table = match (&sources.local, &sources.remote) {
            (None, _) | (_, RemoteTables::NotReceived) => return,
            (Some(local), RemoteTables::SingleNode) => Table::from(local.clone()),
            (Some(local), RemoteTables::Cluster(table)) => Table::merged(local.clone(), table.clone(), &previous),
        };
        if table != *previous {
            self.epochs.record(table.epoch, table.source_epochs());
            self.table.send_replace(Arc::new(table));
        }
    }

    fn set_local(&self, table: pb::Table) {
        if let Err(err) = NodeId::try_from(table.node_id) {
            return tracing::error!(%err, "a node table is refused");
        }
        let row = Table::from(table.clone()).instance(CLUSTER_INSTANCE).filter(|row| row.is_dialable()).cloned();
        self.cluster_row.send_if_modified(|current| std::mem::replace(current, row.clone()) != row);
        self.update(|sources| sources.local = Some(table));
    }

    fn set_remote(&self, remote: RemoteTables) {
        if let RemoteTables::Cluster(table) = &remote
            && let Err(err) = check_node_ids(table)
        {
            return tracing::error!(%err, "a cluster table is refused");
        }
        self.update(|sources| sources.remote = remote);
    }
}

/// A [`Table`] uses the id 0 for this node, so an invalid id would give it the buckets of another node.
fn check_node_ids(table: &ClusterTable) -> Result<(), OutOfRange> {
    let shard_owners = table.pools.iter().flat_map(|pool| pool.nodes.iter().chain(&pool.next));
    shard_owners.chain(table.nodes.iter().map(|node| &node.node_id)).try_for_each(|id| NodeId::try_from(*id).map(drop))
}

/// Watches the table that is served on `node_sock`. `instance` and `incarnation` are those of this process. Incarnation
/// 0 is for a caller that only reads the table, and does not take part in moves of buckets. The table has no other
/// nodes.
///
/// The watch reconnects by itself, and keeps the last table until then. Must be called inside a tokio runtime.
pub fn watch(node_sock: impl Into<PathBuf>, instance: &str, incarnation: Incarnation) -> NodeTableWatch {
    start(node_sock.into(), instance, incarnation, RemoteTables::SingleNode)
}

/// Like [`watch`], for a node of a cluster. The table also has the relevant processes of other nodes. These see this
/// process only after [`NodeTableWatch::report_working`].
pub fn watch_in_cluster(node_sock: impl Into<PathBuf>, instance: &str, incarnation: Incarnation) -> NodeTableWatch {
    start(node_sock.into(), instance, incarnation, RemoteTables::NotReceived)
}

fn start(node_sock: PathBuf, instance: &str, incarnation: Incarnation, remote: RemoteTables) -> NodeTableWatch {
    let is_single_node = matches!(remote, RemoteTables::SingleNode);
    let (sender, table) = tokio_watch::channel(Arc::new(Table::default()));
    let epochs = Arc::new(EpochTracker::default());
    let sources = Mutex::new(SourceTables { local: None, remote });
    let merger = Arc::new(TableMerger {
        sources,
        table: sender,
        cluster_row: tokio_watch::channel(None).0,
        epochs: Arc::clone(&epochs),
    });
    let reporter = EpochReporter {
        node_sock: node_sock.clone(),
        instance: instance.to_owned(),
        incarnation,
        cluster_row: merger.cluster_row.subscribe(),
        is_single_node,
        epochs: Arc::clone(&epochs),
        table: table.clone(),
    };
    let follow_local = {
        let path = node_sock.clone();
        let name = instance.to_owned();
        let merger = Arc::clone(&merger);
        let epochs = Arc::clone(&epochs);
        async move {
            let on_table = |event| match event {
                // The new connection may lead to another supervisor, which has no reports yet.
                None => epochs.on_reconnect(),
                Some(table) => merger.set_local(table),
            };
            follow_local_table(&path, &name, on_table).await;
        }
    };
    let mut tasks = vec![tokio::spawn(follow_local)];
    if !is_single_node {
        tasks.push(tokio::spawn(follow_cluster_table(merger, instance.to_owned())));
    }
    if incarnation != 0 {
        tasks.push(tokio::spawn(reporter.run()));
    }
    let shared = WatchShared { node_sock, instance: instance.to_owned(), epochs, tasks };
    NodeTableWatch { table, shared: Arc::new(shared) }
}

impl NodeTableWatch {
    /// Creates a watch on tables that the caller publishes, for tests and for processes without a supervisor.
    pub fn from_channel(table: tokio_watch::Receiver<Arc<Table>>) -> Self {
        let shared = WatchShared {
            node_sock: PathBuf::new(),
            instance: String::new(),
            epochs: Arc::default(),
            tasks: Vec::new(),
        };
        Self { table, shared: Arc::new(shared) }
    }

    /// Returns the current table, without marking it as seen. Before the first table it returns an empty one with
    /// epoch 0.
    pub fn get(&self) -> Arc<Table> {
        Arc::clone(&self.table.borrow())
    }

    /// Waits for a table that this clone has not seen, and returns it. Waits forever if no further table can arrive.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn changed(&mut self) -> Arc<Table> {
        if self.table.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        Arc::clone(&self.table.borrow_and_update())
    }

    /// Waits until `f` returns a value for the current table, and returns it.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn wait_for<T>(&mut self, mut f: impl FnMut(&Table) -> Option<T>) -> T {
        loop {
            let found = f(&self.table.borrow_and_update());
            match found {
                Some(value) => return value,
                None => drop(self.changed().await),
            }
        }
    }

    /// Reports to the cluster daemon that this process has left its standby. `session_losses`: how often the cluster
    /// had dropped the sessions of this node at that time.
    pub fn report_working(&self, session_losses: u64) {
        self.shared.epochs.set_session_losses(session_losses);
    }

    /// Registers a component that handles moves of buckets. The process reports an epoch when all its ackers have
    /// acknowledged it.
    pub fn epoch_acker(&self) -> EpochAcker {
        self.shared.epochs.new_acker()
    }

    /// Returns the lowest epoch that all ackers have acknowledged; `None` without ackers.
    pub fn acked_epoch(&self) -> Option<u64> {
        self.shared.epochs.acked_epoch()
    }

    /// Reports to the supervisor that a link to `stalled` makes no progress. Errors are only logged.
    pub async fn report_stall(&self, stalled: InstanceName, incarnation: Incarnation, duration: std::time::Duration) {
        if let Err(err) = self.try_report_stall(stalled, incarnation, duration).await {
            tracing::warn!(instance = %stalled, %err, "stall was not reported");
        }
    }

    async fn try_report_stall(
        &self,
        stalled: InstanceName,
        incarnation: Incarnation,
        duration: std::time::Duration,
    ) -> Result<(), String> {
        let report = pb::StallReport {
            reporter: self.shared.instance.clone(),
            instance: stalled.to_string(),
            incarnation,
            stalled_ms: millis(duration),
        };
        let call = async {
            let channel = dial(self.shared.node_sock.clone()).await.map_err(|e| e.to_string())?;
            NodeTableClient::new(channel).report_stall(report).await.map_err(|e| e.to_string())
        };
        tokio::time::timeout(CONTROL_DEADLINE, call).await.map_err(|_| "deadline passed".to_owned())??;
        Ok(())
    }

    /// Reports to the cluster daemon that a process on `node` is slow: items have been waiting `duration` for it.
    /// Errors are only logged.
    pub async fn report_lag(&self, node: NodeId, duration: std::time::Duration) {
        let instance = self.shared.instance.clone();
        let report = BacklogRequest { instance, node: node.0.into(), backlog_ms: millis(duration) };
        self.report_to_cluster(node, |mut client| async move { client.behind(report).await }).await;
    }

    /// Reports to the cluster daemon that this process has waited `duration` for `receiver` on `node`: for a link, or
    /// for its sessions. Errors are only logged.
    pub async fn report_link_failure(&self, node: NodeId, receiver: InstanceName, duration: std::time::Duration) {
        let report = LinkFailureRequest {
            node: node.0.into(),
            sender: self.shared.instance.clone(),
            receiver: receiver.to_string(),
            failing_ms: millis(duration),
        };
        self.report_to_cluster(node, |mut client| async move { client.report_link_failure(report).await }).await;
    }

    async fn report_to_cluster<T, F>(
        &self,
        node: NodeId,
        send: impl FnOnce(NodesClient<tonic::transport::Channel>) -> F,
    ) where
        F: Future<Output = Result<T, tonic::Status>>,
    {
        let Some(cluster) = self.get().instance(CLUSTER_INSTANCE).map(|row| row.link_socket.clone()) else { return };
        let call = async {
            let channel = dial(cluster).await.map_err(|e| e.to_string())?;
            send(NodesClient::new(channel)).await.map_err(|e| e.to_string())
        };
        if let Ok(Err(err)) | Err(err) =
            tokio::time::timeout(CONTROL_DEADLINE, call).await.map_err(|_| "deadline passed".to_owned())
        {
            tracing::debug!(%node, err, "a problem with another node was not reported");
        }
    }
}

/// Follows the table that is served on `node_sock`, forever. Calls `on_table` with `None` for each new connection, and
/// then with each table.
pub async fn follow_local_table(node_sock: &Path, instance: &str, mut on_table: impl FnMut(Option<pb::Table>)) {
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let follow = async {
            let channel = dial(node_sock).await.map_err(|e| e.to_string())?;
            let request = pb::WatchRequest { instance: instance.to_owned() };
            let mut tables =
                NodeTableClient::new(channel).watch(request).await.map_err(|e| e.to_string())?.into_inner();
            on_table(None);
            while let Some(table) = tables.message().await.map_err(|e| e.to_string())? {
                backoff.reset();
                on_table(Some(table));
            }
            Ok::<_, String>(())
        };
        match follow.await {
            Ok(()) => tracing::debug!("node table stream ended"),
            Err(err) => tracing::debug!(err, "node table is unreachable"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Follows the tables of other nodes from the cluster daemon, forever. While that daemon is unavailable, the last
/// tables stay valid.
async fn follow_cluster_table(merger: Arc<TableMerger>, instance: String) {
    let mut backoff = RECONNECT_BACKOFF;
    let mut rows = merger.cluster_row.subscribe();
    loop {
        let row = match rows.wait_for(Option::is_some).await {
            Ok(row) => row.clone(),
            // The sender lives in `merger`.
            Err(_) => return,
        };
        let Some(InstanceRow { link_socket, .. }) = row else { continue };
        let follow = async {
            let channel = dial(link_socket).await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
            let mut tables =
                NodesClient::new(channel).watch(TableRequest { instance: instance.clone() }).await?.into_inner();
            while let Some(table) = tables.message().await? {
                backoff.reset();
                merger.set_remote(if table.epoch == 0 {
                    RemoteTables::SingleNode
                } else {
                    RemoteTables::Cluster(table)
                });
            }
            Ok::<_, tonic::Status>(())
        };
        let ended = follow.await;
        tracing::debug!(?ended, "cluster table stream ended");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::PoolHomes;

    use super::*;

    #[test]
    fn table_with_an_invalid_node_id_is_not_published() {
        let merger = TableMerger {
            sources: Mutex::default(),
            table: tokio_watch::Sender::default(),
            cluster_row: tokio_watch::Sender::default(),
            epochs: Arc::default(),
        };
        let publish = |node_id, serving_node| {
            merger.set_local(pb::Table { node_id, ..Default::default() });
            let pools = vec![PoolHomes { daemon: "api".into(), nodes: vec![serving_node], ..Default::default() }];
            merger.set_remote(RemoteTables::Cluster(ClusterTable { pools, ..Default::default() }));
            Arc::clone(&merger.table.borrow())
        };
        let valid = publish(1, 2);
        assert_eq!(publish(1, 1 << 16), valid);
        assert_eq!(publish(1 << 16, 2), valid);
        assert_ne!(publish(1, 3), valid);
    }
}
