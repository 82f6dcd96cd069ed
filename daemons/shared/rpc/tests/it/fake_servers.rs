//! Test servers for the node table and the data stream of the cluster.

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::data_server::{Data, DataServer};
use wk_proto::node::v1 as node;
use wk_proto::node::v1::node_table_server::{NodeTable, NodeTableServer};
use wk_rpc::{ServeOptions, serve};

pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// A table with one cluster process.
pub(crate) fn sample_table(incarnation: u64, link_socket: &Path) -> node::Table {
    node::Table {
        epoch: incarnation,
        node_id: 7,
        instances: vec![node::Instance {
            name: "cluster@0".into(),
            generation: incarnation,
            incarnation,
            state: node::State::Ready.into(),
            link_socket: link_socket.display().to_string(),
            ..node::Instance::default()
        }],
        pools: vec![node::PoolSlots { daemon: "worker.user".into(), slots: vec![0, 1], ..node::PoolSlots::default() }],
        ..node::Table::default()
    }
}

/// Serves the node table.
pub(crate) struct TableServer {
    pub(crate) tables: watch::Sender<node::Table>,
    pub(crate) stalls: Arc<Mutex<Vec<node::StallReport>>>,
    pub(crate) epochs: watch::Sender<Vec<(String, u64, u64)>>,
    path: PathBuf,
    task: Option<JoinHandle<()>>,
}

impl TableServer {
    pub(crate) fn start(path: &Path, first: node::Table) -> Self {
        let mut server = Self {
            tables: watch::channel(first).0,
            stalls: Arc::default(),
            epochs: watch::Sender::default(),
            path: path.into(),
            task: None,
        };
        server.listen();
        server
    }

    pub(crate) fn listen(&mut self) {
        let service = NodeTableServer::new(TableService {
            tables: self.tables.subscribe(),
            stalls: Arc::clone(&self.stalls),
            epochs: self.epochs.clone(),
        });
        self.task = Some(spawn(&self.path, Routes::new(service)));
    }

    pub(crate) async fn shutdown(&mut self) {
        stop(self.task.take(), &self.path).await;
    }

    /// Waits until the reported epochs fulfil a condition.
    pub(crate) async fn wait_for_epochs(&self, condition: impl Fn(&[(String, u64, u64)]) -> bool) {
        let mut epochs = self.epochs.subscribe();
        let wait = epochs.wait_for(|e| condition(e));
        tokio::time::timeout(DEADLINE, wait).await.expect("reported in time").expect("the sender is our own");
    }
}

struct TableService {
    tables: watch::Receiver<node::Table>,
    stalls: Arc<Mutex<Vec<node::StallReport>>>,
    epochs: watch::Sender<Vec<(String, u64, u64)>>,
}

#[tonic::async_trait]
impl NodeTable for TableService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<node::Table, Status>> + Send>>;

    async fn watch(&self, _: Request<node::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(Box::pin(WatchStream::new(self.tables.clone()).map(Ok))))
    }

    type JoinStream = Pin<Box<dyn Stream<Item = Result<node::Table, Status>> + Send>>;

    async fn join(&self, _: Request<tonic::Streaming<node::JoinReport>>) -> Result<Response<Self::JoinStream>, Status> {
        Err(Status::unimplemented("fixed members"))
    }

    async fn report_epoch(&self, request: Request<node::EpochReport>) -> Result<Response<node::EpochReply>, Status> {
        let r = request.into_inner();
        self.epochs.send_modify(|epochs| epochs.push((r.instance, r.incarnation, r.epoch)));
        Ok(Response::new(node::EpochReply {}))
    }

    async fn report_stall(&self, request: Request<node::StallReport>) -> Result<Response<node::StallReply>, Status> {
        self.stalls.lock().unwrap().push(request.into_inner());
        Ok(Response::new(node::StallReply {}))
    }
}

/// Fake data stream. It answers `AllocIds` with an even owner, and refuses owner 13. Other requests get no response and
/// are counted in `ignored_count`. A `Read` is answered only if `ignored_count` is already above 0.
pub(crate) struct ClusterServer {
    pub(crate) ignored_count: watch::Sender<u32>,
    path: PathBuf,
    task: Option<JoinHandle<()>>,
}

impl ClusterServer {
    pub(crate) fn start(path: &Path) -> Self {
        let ignored_count = watch::channel(0).0;
        let task = spawn(path, Routes::new(DataServer::new(DataService { ignored_count: ignored_count.clone() })));
        Self { ignored_count, path: path.into(), task: Some(task) }
    }

    pub(crate) async fn shutdown(&mut self) {
        stop(self.task.take(), &self.path).await;
    }

    /// Waits until `count` requests were left without a response.
    pub(crate) async fn wait_for_ignored(&self, count: u32) {
        let mut count_rx = self.ignored_count.subscribe();
        tokio::time::timeout(DEADLINE, count_rx.wait_for(|n| *n >= count)).await.unwrap().unwrap();
    }
}

struct DataService {
    ignored_count: watch::Sender<u32>,
}

#[tonic::async_trait]
impl Data for DataService {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<cluster::Reply, Status>> + Send>>;

    async fn open(&self, request: Request<Streaming<cluster::Request>>) -> Result<Response<Self::OpenStream>, Status> {
        let mut requests = request.into_inner();
        let (sender, replies) = mpsc::channel(64);
        let ignored_count = self.ignored_count.clone();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let mut reply = cluster::Reply { id: request.id, ..cluster::Reply::default() };
                let owner = match request.op {
                    Some(cluster::request::Op::AllocIds(alloc)) => alloc.owner,
                    Some(cluster::request::Op::Read(_)) if *ignored_count.borrow() > 0 => {
                        reply.result = Some(cluster::reply::Result::Read(cluster::ReadReply::default()));
                        0
                    }
                    _ => 1,
                };
                match owner {
                    0 => {}
                    13 => {
                        let code = cluster::Code::Overloaded.into();
                        reply.error = Some(cluster::Error { code, detail: "unlucky".into(), retry_after_ms: 5 });
                    }
                    n if n % 2 == 0 => {
                        let lease = Some(cluster::IdLease { first: n.cast_signed(), end: i64::MAX });
                        reply.result = Some(cluster::reply::Result::AllocIds(cluster::AllocIdsReply { lease }));
                    }
                    _ => {
                        ignored_count.send_modify(|n| *n += 1);
                        continue;
                    }
                }
                if sender.send(Ok(reply)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }
}

fn spawn(path: &Path, routes: Routes) -> JoinHandle<()> {
    drop(std::fs::remove_file(path));
    let listener = UnixListener::bind(path).unwrap();
    tokio::spawn(async move { serve(listener, routes, ServeOptions::default(), std::future::pending()).await.unwrap() })
}

/// Ends the accept loop and removes the socket file. Open connections stay until their clients close them, because
/// tonic runs them as separate tasks.
async fn stop(task: Option<JoinHandle<()>>, path: &Path) {
    if let Some(task) = task {
        task.abort();
        drop(task.await);
    }
    drop(std::fs::remove_file(path));
}
