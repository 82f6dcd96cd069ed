//! Tests a follower that forwards requests to a real `wk-api` process.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wk_api::http::routes::follower::{FollowerState, router};
use wk_api::listen;
use wk_api::proxy::{Port, Proxy};
use wk_business::metrics::ApiMetrics;
use wk_config::Secret;
use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
use wk_proto::node::v1 as node;
use wk_rpc::{NodeTableWatch, Table};
use wk_telemetry::Metrics;
use wk_testkit::eventually;
use wk_testkit::http::Api;

use crate::process::ApiProcess;

/// The ports of the forwarding node.
struct Follower {
    table_tx: watch::Sender<Arc<Table>>,
    http: Api,
    manager: Api,
}

impl Follower {
    fn start() -> Self {
        let registry = Metrics::new();
        let (table_tx, table) = watch::channel(Arc::default());
        let metrics = ApiMetrics::new(&registry);
        let table = NodeTableWatch::from_channel(table);
        let proxy = Proxy::new(metrics.clone());
        let tracking_proxy = proxy.clone();
        let tracked_table = table.clone();
        tokio::spawn(async move { tracking_proxy.track_upstream(tracked_table).await });
        let token = Secret::default();
        let runtime_dir = Arc::default();
        let instance = "api@0".parse().unwrap();
        let state = FollowerState {
            proxy,
            auth: wk_api::http::auth::AuthConfig { token, allowed_origins: [].into() },
            config: Arc::default(),
            runtime_dir,
            local_table: table.clone(),
            table,
            instance,
            metrics,
            registry,
        };
        let serve_port = |port| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let router = router(port, state.clone());
            let connections = state.metrics.connections.clone();
            let (server, _) = listen::serve(
                &listener,
                None,
                router,
                connections,
                port.timeouts(&wk_config::Config::default()),
                CancellationToken::new(),
            )
            .unwrap();
            tokio::spawn(server);
            Api::new(format!("http://{}", listener.local_addr().unwrap())).unwrap()
        };
        Self { table_tx, http: serve_port(Port::Http), manager: serve_port(Port::Manager) }
    }

    fn follow(&self, serving_node: &ApiProcess, node_id: u32) {
        let previous = Arc::clone(&self.table_tx.borrow());
        let serving = serving_node.table(node_id);
        let pools = vec![PoolHomes { daemon: "api".into(), nodes: vec![serving.node_id], ..Default::default() }];
        let cluster = ClusterTable { epoch: previous.epoch + 1, nodes: vec![serving], pools, ..Default::default() };
        let local = node::Table { epoch: 1, node_id: 1001, ..Default::default() };
        self.table_tx.send_replace(Arc::new(Table::merged(local, cluster, &previous)));
    }
}

#[tokio::test]
async fn forwarded_send_survives_failover() {
    let mut first = ApiProcess::start("").await;
    let follower = Follower::start();
    follower.follow(&first, 1002);
    first.allow_clients().await;
    assert_eq!(follower.http.get("/health").await.unwrap(), first.http.get("/health").await.unwrap());
    follower.http.set_token("u1", "t1", 0).await.unwrap();
    assert_eq!(first.peers.state.tokens.lock()[0].token, "t1");
    let login =
        follower.manager.post_ok("/manager/login", &json!({"username": "ann", "password": "pwd"})).await.unwrap();
    assert_eq!(login["username"], "ann");

    let peers = first.peers.clone();
    peers.state.is_paused.store(true, Ordering::SeqCst);
    let sending = tokio::spawn({
        let http = follower.http.clone();
        async move { http.post("/message/send", &json!({"channel_id": "g1", "channel_type": 2, "payload": "aGk="})).await }
    });
    eventually(|| (peers.queued_count() == 1).then_some(())).await;
    let mut next = first.kill_and_restart("").await;
    follower.follow(&next, 1003);
    next.allow_clients().await;
    eventually(|| (peers.queued_count() == 2).then_some(())).await;
    peers.resume();
    let (status, response) = sending.await.unwrap().unwrap();
    assert_eq!(status, 200, "{response}");
    // The real cluster stores only one of two messages with the same sender, `client_msg_no` and text. The fake cluster
    // stores both.
    let client_msg_nos: Vec<_> = follower
        .http
        .history("u1", "g1", 2)
        .await
        .unwrap()
        .into_iter()
        .map(|message| message["client_msg_no"].clone())
        .collect();
    assert_eq!(client_msg_nos, [response["data"]["client_msg_no"].clone(), response["data"]["client_msg_no"].clone()]);
    next.terminate();
    assert_eq!(next.exit_code().await, Some(0), "idle connections of a copy do not delay the exit");
}
