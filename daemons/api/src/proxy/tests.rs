//! Tests the proxy over real sockets: clients send requests to a follower, which sends them to serving nodes.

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
use wk_business::client_info::PeerAddr;
use wk_business::metrics::ApiMetrics;
use wk_config::Secret;
use wk_lifecycle::NodeLease;
use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
use wk_proto::node::v1 as pb;
use wk_rpc::{NodeTableWatch, ServeOptions, Table};
use wk_telemetry::Metrics;
use wk_testkit::TEST_TIMEOUT;

use super::*;
use crate::http::readiness::RequestGate;
use crate::http::routes::follower::{FollowerState, router};
use crate::limits::PROXY_TIMEOUT;
use crate::listen;

mod failover;
mod forwarding;

/// Its link socket is served by a thread that the test can stop.
struct ServingNode {
    id: u32,
    dir: TempDir,
    server: ProxyServer,
    request_gate: RequestGate,
    runtime_thread: Option<(oneshot::Sender<()>, std::thread::JoinHandle<()>)>,
}

impl ServingNode {
    /// Starts a node that accepts requests for all ports.
    fn start(id: u32, routes: Router) -> Self {
        let node = Self::start_without_routes(id);
        for port in Port::ALL {
            node.server.set_router(port, routes.clone());
        }
        node
    }

    /// Starts a node that accepts no requests yet.
    fn start_without_routes(id: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let request_gate = RequestGate::default();
        let (stop_tx, stop_rx) = oneshot::channel();
        request_gate.open();
        let server = ProxyServer::new(request_gate.clone());
        let listener = UnixListener::bind(dir.path().join("link.sock")).unwrap();
        let handlers = vec![server.socket_handler()];
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let options = ServeOptions { identity: None, raw_handlers: handlers };
                tokio::select! {
                    served = wk_rpc::serve(listener, Routes::default(), options, std::future::pending()) =>
                        served.unwrap(),
                    _ = stop_rx => {}
                }
            });
        });
        Self { id, dir, server, request_gate, runtime_thread: Some((stop_tx, thread)) }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("link.sock")
    }

    /// Ends the node. All its connections break.
    fn kill(&mut self) {
        if let Some((stop_tx, thread)) = self.runtime_thread.take() {
            drop(stop_tx);
            thread.join().unwrap();
        }
    }
}

impl Drop for ServingNode {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Writes the file in which the cluster daemon says whether clients can log in.
fn write_serving_lease(dir: &Path, can_deliver: bool, expires_at_ms: u64) {
    NodeLease::write(Some(&NodeLease { serving_node: 1002, expires_at_ms, can_deliver, ..NodeLease::default() }), dir)
        .unwrap();
}

/// A follower, and a client of its port.
struct Follower {
    table_tx: watch::Sender<Arc<Table>>,
    proxy: Proxy,
    tracking_task: JoinHandle<std::convert::Infallible>,
    address: SocketAddr,
    http: Client,
    dir: TempDir,
    _stop: tokio_util::sync::DropGuard,
}

impl Follower {
    /// Starts a follower that knows no serving node.
    fn start(port: Port) -> Self {
        wk_tls::install_crypto_provider();
        let registry = Metrics::new();
        let dir = tempfile::tempdir().unwrap();
        let stop = CancellationToken::new();
        let (table_tx, table) = watch::channel(Arc::new(Table::default()));
        let metrics = ApiMetrics::new(&registry);
        let table = NodeTableWatch::from_channel(table);
        let proxy = Proxy::new(metrics.clone());
        let tracking_proxy = proxy.clone();
        let tracked_table = table.clone();
        let tracking_task = tokio::spawn(async move { tracking_proxy.track_upstream(tracked_table).await });
        write_serving_lease(dir.path(), true, u64::MAX);
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let runtime_dir = Arc::new(dir.path().to_owned());
        let token = Secret::default();
        let instance = "api@0".parse().unwrap();
        let auth = crate::http::auth::AuthConfig { token, allowed_origins: [].into() };
        let state = FollowerState {
            proxy: proxy.clone(),
            auth,
            config: Arc::default(),
            runtime_dir,
            local_table: table.clone(),
            table,
            instance,
            metrics: metrics.clone(),
            registry,
        };
        let (server, _) = listen::serve(
            &listener,
            None,
            router(port, state),
            metrics.connections,
            port.timeouts(&wk_config::Config::default()),
            stop.clone(),
        )
        .unwrap();
        tokio::spawn(server);
        let http = Client::builder().timeout(TEST_TIMEOUT).build().unwrap();
        Self {
            table_tx,
            proxy,
            tracking_task,
            address: listener.local_addr().unwrap(),
            http,
            dir,
            _stop: stop.drop_guard(),
        }
    }

    fn for_node(serving_node: &ServingNode) -> Self {
        let follower = Self::start(Port::Http);
        follower.follow(Some(serving_node));
        follower
    }

    /// Sets the node that serves. `None`: no node is known.
    fn follow(&self, serving_node: Option<&ServingNode>) {
        let row = |serving_node: &ServingNode| pb::Instance {
            name: "api@0".into(),
            generation: 1,
            incarnation: u64::from(serving_node.id) + 7,
            state: pb::State::Ready.into(),
            link_socket: serving_node.socket().display().to_string(),
            ..Default::default()
        };
        let table = |serving_node: &ServingNode| pb::Table {
            epoch: 1,
            node_id: serving_node.id,
            instances: vec![row(serving_node)],
            ..Default::default()
        };
        let local = pb::Table { epoch: 1, node_id: 1001, ..Default::default() };
        let previous = self.table_tx.borrow().clone();
        let api_pool =
            |node: &ServingNode| PoolHomes { daemon: "api".into(), nodes: vec![node.id], ..Default::default() };
        let cluster = ClusterTable {
            pools: serving_node.map(api_pool).into_iter().collect(),
            epoch: previous.epoch + 1,
            nodes: serving_node.map(table).into_iter().collect(),
            ..Default::default()
        };
        self.table_tx.send_replace(Arc::new(Table::merged(local, cluster, &previous)));
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    async fn get(&self, path: &str) -> (u16, String) {
        status_and_body(self.http.get(self.url(path)).send().await.unwrap()).await
    }

    async fn post(&self, path: &str, body: &str) -> (u16, String) {
        status_and_body(self.http.post(self.url(path)).body(body.to_owned()).send().await.unwrap()).await
    }
}

async fn status_and_body(mut response: Response) -> (u16, String) {
    let status = response.status().as_u16();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.unwrap() {
        body.extend_from_slice(&chunk);
    }
    (status, String::from_utf8(body).unwrap())
}
