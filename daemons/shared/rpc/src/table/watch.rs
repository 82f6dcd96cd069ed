//! Keeps the table of a process up to date. The supervisor sends the table of this node, and the cluster daemon those of the other nodes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch as channel;
use tokio::task::JoinHandle;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{BehindRequest, ClusterTable, TableRequest};
use wk_proto::node::v1 as pb;
use wk_proto::node::v1::node_table_client::NodeTableClient;
use wk_types::{Incarnation, InstanceName, NodeId};

use super::{Row, Table};
use crate::backoff::Backoff;
use crate::client::CLUSTER;
use crate::dial::dial;
use crate::epochs::{Epochs, Part, Reporter};
use crate::limits::CONTROL_DEADLINE;

/// Watch on the current node table. Cheap to clone. Each clone tracks which table it has seen. The watch ends with its last clone.
#[derive(Debug, Clone)]
pub struct TableWatch {
    table: channel::Receiver<Arc<Table>>,
    source: Arc<Source>,
}

#[derive(Debug)]
struct Source {
    node_sock: PathBuf,
    instance: String,
    epochs: Arc<Epochs>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Source {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Sources of the table of a process.
#[derive(Debug)]
struct Feed {
    heard: Mutex<Heard>,
    table: channel::Sender<Arc<Table>>,
    /// Row of the cluster daemon, with its socket.
    cluster: channel::Sender<Option<Row>>,
    epochs: Arc<Epochs>,
}

#[derive(Debug, Default)]
struct Heard {
    here: Option<pb::Table>,
    elsewhere: Elsewhere,
}

/// Processes on other nodes.
#[derive(Debug, Default)]
enum Elsewhere {
    /// Nothing was received from the cluster daemon yet. No table is published until then.
    #[default]
    Unheard,
    /// This node is alone.
    Nothing,
    Others(ClusterTable),
}

impl Feed {
    fn hear(&self, change: impl FnOnce(&mut Heard)) {
        let mut heard = self.heard.lock();
        change(&mut heard);
        let before = Arc::clone(&self.table.borrow());
        let table = match (&heard.here, &heard.elsewhere) {
            (None, _) | (_, Elsewhere::Unheard) => return,
            (Some(here), Elsewhere::Nothing) => Table::from(here.clone()),
            (Some(here), Elsewhere::Others(table)) => Table::merged(here.clone(), table.clone(), &before),
        };
        if table != *before {
            self.epochs.made_of(table.epoch, table.met());
            self.table.send_replace(Arc::new(table));
        }
    }

    fn here(&self, table: pb::Table) {
        let row = Table::from(table.clone()).instance(CLUSTER).filter(|row| row.dialable()).cloned();
        self.cluster.send_if_modified(|known| std::mem::replace(known, row.clone()) != row);
        self.hear(|heard| heard.here = Some(table));
    }

    fn elsewhere(&self, elsewhere: Elsewhere) {
        self.hear(|heard| heard.elsewhere = elsewhere);
    }
}

/// Watches the table that is served on `node_sock`. `instance` and `incarnation` are those of this process. Incarnation 0 is for a caller that only
/// reads the table, and does not take part in moves of buckets. The table has no other nodes.
///
/// The watch reconnects by itself, and keeps the last table until then. Must be called inside a tokio runtime.
pub fn watch(node_sock: impl Into<PathBuf>, instance: &str, incarnation: Incarnation) -> TableWatch {
    start(node_sock.into(), instance, incarnation, 0, Elsewhere::Nothing)
}

/// Like [`watch`], for a node of a cluster. The table also has the relevant processes of other nodes.
/// `began_in` is for a gateway: the number of times that the cluster had dropped this node's sessions when the gateway started.
pub fn watch_among(node_sock: impl Into<PathBuf>, instance: &str, incarnation: Incarnation, began_in: u64) -> TableWatch {
    start(node_sock.into(), instance, incarnation, began_in, Elsewhere::Unheard)
}

fn start(node_sock: PathBuf, instance: &str, incarnation: Incarnation, began_in: u64, elsewhere: Elsewhere) -> TableWatch {
    let alone = matches!(elsewhere, Elsewhere::Nothing);
    let (sender, table) = channel::channel(Arc::new(Table::default()));
    let epochs = Arc::new(Epochs::default());
    let heard = Mutex::new(Heard { here: None, elsewhere });
    let feed = Arc::new(Feed { heard, table: sender, cluster: channel::channel(None).0, epochs: Arc::clone(&epochs) });
    let reporter = Reporter {
        node_sock: node_sock.clone(),
        instance: instance.to_owned(),
        incarnation,
        began_in,
        epochs: Arc::clone(&epochs),
        table: table.clone(),
    };
    let here = {
        let path = node_sock.clone();
        let name = instance.to_owned();
        let feed = Arc::clone(&feed);
        let epochs = Arc::clone(&epochs);
        async move {
            let heard = |event| match event {
                // The new connection may lead to another supervisor, which has no reports yet.
                None => epochs.forget(),
                Some(table) => feed.here(table),
            };
            follow_node(&path, &name, heard).await;
        }
    };
    let mut tasks = vec![tokio::spawn(here)];
    if !alone {
        tasks.push(tokio::spawn(follow_cluster(feed, instance.to_owned())));
    }
    if incarnation != 0 {
        tasks.push(tokio::spawn(reporter.run()));
    }
    let source = Source { node_sock, instance: instance.to_owned(), epochs, tasks };
    TableWatch { table, source: Arc::new(source) }
}

impl TableWatch {
    /// Creates a watch on tables that the caller publishes, for tests and for processes without a supervisor.
    pub fn from_channel(table: channel::Receiver<Arc<Table>>) -> Self {
        let source = Source { node_sock: PathBuf::new(), instance: String::new(), epochs: Arc::default(), tasks: Vec::new() };
        Self { table, source: Arc::new(source) }
    }

    /// Returns the current table, without marking it as seen. Before the first table it returns an empty one with epoch 0.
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
            let seen = f(&self.table.borrow_and_update());
            match seen {
                Some(value) => return value,
                None => drop(self.changed().await),
            }
        }
    }

    /// Registers a part of the process that handles moves of buckets. The process reports an epoch when all its parts have acknowledged it.
    pub fn part(&self) -> Part {
        self.source.epochs.part()
    }

    /// Returns the lowest epoch that all parts have acknowledged; `None` without parts.
    pub fn acked_epoch(&self) -> Option<u64> {
        self.source.epochs.acked()
    }

    /// Reports to the supervisor that a link to `stalled` makes no progress. Errors are only logged.
    pub async fn report_stall(&self, stalled: InstanceName, incarnation: Incarnation, for_time: std::time::Duration) {
        if let Err(err) = self.try_report_stall(stalled, incarnation, for_time).await {
            tracing::warn!(instance = %stalled, %err, "stall was not reported");
        }
    }

    async fn try_report_stall(&self, stalled: InstanceName, incarnation: Incarnation, time: std::time::Duration) -> Result<(), String> {
        let report = pb::StallReport {
            reporter: self.source.instance.clone(),
            instance: stalled.to_string(),
            incarnation,
            stalled_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
        };
        let call = async {
            let channel = dial(self.source.node_sock.clone()).await.map_err(|e| e.to_string())?;
            NodeTableClient::new(channel).report_stall(report).await.map_err(|e| e.to_string())
        };
        tokio::time::timeout(CONTROL_DEADLINE, call).await.map_err(|_| "deadline passed".to_owned())??;
        Ok(())
    }

    /// Reports to the cluster daemon that a process on `node` is slow: items have been waiting `for_time` for it. Errors are only logged.
    pub async fn report_behind(&self, node: NodeId, for_time: std::time::Duration) {
        let Some(cluster) = self.get().instance(CLUSTER).map(|row| row.link_socket.clone()) else { return };
        let behind_ms = u64::try_from(for_time.as_millis()).unwrap_or(u64::MAX);
        let report = BehindRequest { instance: self.source.instance.clone(), node: node.0.into(), behind_ms };
        let call =
            async { NodesClient::new(dial(cluster).await.map_err(|e| e.to_string())?).behind(report).await.map_err(|e| e.to_string()) };
        if let Ok(Err(err)) | Err(err) = tokio::time::timeout(CONTROL_DEADLINE, call).await.map_err(|_| "deadline passed".to_owned()) {
            tracing::debug!(%node, err, "a node that is behind was not reported");
        }
    }
}

/// Follows the table that is served on `node_sock`, forever. Calls `heard` with `None` for each new connection, and then with each table.
pub async fn follow_node(node_sock: &Path, instance: &str, mut heard: impl FnMut(Option<pb::Table>)) {
    let mut backoff = Backoff::default();
    loop {
        let followed = async {
            let channel = dial(node_sock).await.map_err(|e| e.to_string())?;
            let request = pb::WatchRequest { instance: instance.to_owned() };
            let mut tables = NodeTableClient::new(channel).watch(request).await.map_err(|e| e.to_string())?.into_inner();
            heard(None);
            while let Some(table) = tables.message().await.map_err(|e| e.to_string())? {
                backoff.reset();
                heard(Some(table));
            }
            Ok::<_, String>(())
        };
        match followed.await {
            Ok(()) => tracing::debug!("node table stream ended"),
            Err(err) => tracing::debug!(err, "node table is out of reach"),
        }
        tokio::time::sleep(backoff.pause()).await;
    }
}

/// Follows the tables of other nodes from the cluster daemon, forever. While that daemon is unavailable, the last tables stay valid.
async fn follow_cluster(feed: Arc<Feed>, instance: String) {
    let (mut backoff, mut rows) = (Backoff::default(), feed.cluster.subscribe());
    loop {
        let row = match rows.wait_for(Option::is_some).await {
            Ok(row) => row.clone(),
            // The sender lives in `feed`.
            Err(_) => return,
        };
        let Some(Row { link_socket, .. }) = row else { continue };
        let followed = async {
            let channel = dial(link_socket).await.map_err(|e| tonic::Status::unavailable(e.to_string()))?;
            let mut tables = NodesClient::new(channel).watch(TableRequest { instance: instance.clone() }).await?.into_inner();
            while let Some(table) = tables.message().await? {
                backoff.reset();
                feed.elsewhere(if table.epoch == 0 { Elsewhere::Nothing } else { Elsewhere::Others(table) });
            }
            Ok::<_, tonic::Status>(())
        };
        let ended = followed.await;
        tracing::debug!(?ended, "cluster table stream ended");
        tokio::time::sleep(backoff.pause()).await;
    }
}
