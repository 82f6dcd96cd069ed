//! Tests the proxy over real sockets: clients send requests to a forwarding node (a *copy*), which sends them to serving nodes.

use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Extension, Router};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use reqwest::{Client, Response};
use tempfile::TempDir;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use wk_business::client::Peer;
use wk_business::metrics::ApiMetrics;
use wk_config::Secret;
use wk_lifecycle::Home;
use wk_proto::cluster::v1::ClusterTable;
use wk_proto::node::v1 as pb;
use wk_rpc::{ServeOptions, Table, TableWatch};
use wk_telemetry::Metrics;
use wk_testkit::PATIENCE;

use super::*;
use crate::http::routes::away::{Away, router};
use crate::http::status::Gate;
use crate::limits::PASSED_PATIENCE;
use crate::listen;

mod lost;
mod passed;

/// A node that serves. Its link socket is served by a thread that the test can stop.
struct Node {
    id: u32,
    folder: TempDir,
    inlet: Inlet,
    gate: Gate,
    life: Option<(oneshot::Sender<()>, std::thread::JoinHandle<()>)>,
}

impl Node {
    /// Starts a node that accepts requests for all ports.
    fn start(id: u32, routes: Router) -> Self {
        let node = Self::start_closed(id);
        for port in Port::ALL {
            node.inlet.open(port, routes.clone());
        }
        node
    }

    /// Starts a node that accepts no requests yet.
    fn start_closed(id: u32) -> Self {
        let (folder, gate, (end, ended)) = (tempfile::tempdir().unwrap(), Gate::default(), oneshot::channel());
        gate.open();
        let inlet = Inlet::new(gate.clone());
        let (listener, beside) = (UnixListener::bind(folder.path().join("link.sock")).unwrap(), vec![inlet.beside()]);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let options = ServeOptions { identity: None, beside };
                tokio::select! {
                    served = wk_rpc::serve(listener, Routes::default(), options, std::future::pending()) => served.unwrap(),
                    _ = ended => {}
                }
            });
        });
        Self { id, folder, inlet, gate, life: Some((end, thread)) }
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("link.sock")
    }

    /// Ends the node. All its connections break.
    fn die(&mut self) {
        if let Some((end, thread)) = self.life.take() {
            drop(end);
            thread.join().unwrap();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.die();
    }
}

/// Writes the file in which the cluster daemon says whether clients can log in.
fn note(folder: &Path, delivers: bool, until_ms: u64) {
    Home::note(Some(&Home { node: 1002, until_ms, delivers, ..Home::default() }), folder).unwrap();
}

/// A node that keeps a copy, and a client of its port.
struct Copy {
    tables: watch::Sender<Arc<Table>>,
    proxy: Proxy,
    follower: JoinHandle<std::convert::Infallible>,
    address: SocketAddr,
    http: Client,
    folder: TempDir,
    _stop: tokio_util::sync::DropGuard,
}

impl Copy {
    /// Starts a copy that knows no node that serves.
    fn start(port: Port) -> Self {
        drop(rustls::crypto::ring::default_provider().install_default());
        let registry = Metrics::new();
        let folder = tempfile::tempdir().unwrap();
        let stop = CancellationToken::new();
        let (tables, table) = watch::channel(Arc::new(Table::default()));
        let (metrics, table) = (ApiMetrics::new(&registry), TableWatch::from_channel(table));
        let proxy = Proxy::new(metrics.clone());
        let (follower, followed) = (proxy.clone(), table.clone());
        let follower = tokio::spawn(async move { follower.follow(followed).await });
        note(folder.path(), true, u64::MAX);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let runtime_dir = Arc::new(folder.path().to_owned());
        let token = Secret::default();
        let me = "api@0".parse().unwrap();
        let guard = crate::http::auth::Guard { token, allowed_origins: [].into() };
        let away = Away { proxy: proxy.clone(), guard, runtime_dir, table, me, metrics: metrics.clone(), registry };
        let (serving, _) = listen::serve(
            &listener,
            None,
            router(port, away),
            metrics.connections,
            port.timeouts(&wk_config::Config::default()),
            stop.clone(),
        )
        .unwrap();
        tokio::spawn(serving);
        let http = Client::builder().timeout(PATIENCE).build().unwrap();
        Self { tables, proxy, follower, address: listener.local_addr().unwrap(), http, folder, _stop: stop.drop_guard() }
    }

    fn of(node: &Node) -> Self {
        let copy = Self::start(Port::Http);
        copy.follow(Some(node));
        copy
    }

    /// Sets the node that serves. `None`: no node is known.
    fn follow(&self, node: Option<&Node>) {
        let row = |node: &Node| pb::Instance {
            name: "api@0".into(),
            generation: 1,
            incarnation: u64::from(node.id) + 7,
            state: pb::State::Ready.into(),
            link_socket: node.socket().display().to_string(),
            ..Default::default()
        };
        let table = |node: &Node| pb::Table { epoch: 1, node_id: node.id, instances: vec![row(node)], ..Default::default() };
        let own = pb::Table { epoch: 1, node_id: 1001, ..Default::default() };
        let before = self.tables.borrow().clone();
        let cluster = ClusterTable { epoch: before.epoch + 1, nodes: node.map(table).into_iter().collect(), ..Default::default() };
        self.tables.send_replace(Arc::new(Table::merged(own, cluster, &before)));
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    async fn get(&self, path: &str) -> (u16, String) {
        text(self.http.get(self.url(path)).send().await.unwrap()).await
    }

    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        text(self.http.post(self.url(path)).body(body.to_owned()).send().await.unwrap()).await
    }
}

async fn text(mut answer: Response) -> (u16, String) {
    let (status, mut body) = (answer.status().as_u16(), Vec::new());
    while let Some(part) = answer.chunk().await.unwrap() {
        body.extend_from_slice(&part);
    }
    (status, String::from_utf8(body).unwrap())
}
