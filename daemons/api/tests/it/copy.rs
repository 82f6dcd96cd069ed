//! Tests a node that only keeps a copy, and forwards requests to a real `wk-api` process.

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use wk_api::http::routes::away::{Away, router};
use wk_api::listen;
use wk_api::proxy::{Port, Proxy};
use wk_business::metrics::ApiMetrics;
use wk_config::Secret;
use wk_proto::cluster::v1::ClusterTable;
use wk_proto::node::v1 as node;
use wk_rpc::{Table, TableWatch};
use wk_telemetry::Metrics;
use wk_testkit::http::Api;

use crate::process::{Node, eventually};

/// The ports of the forwarding node.
struct Copy {
    tables: watch::Sender<Arc<Table>>,
    http: Api,
    manager: Api,
}

impl Copy {
    fn start() -> Self {
        let (registry, (tables, table)) = (Metrics::new(), watch::channel(Arc::default()));
        let (metrics, table) = (ApiMetrics::new(&registry), TableWatch::from_channel(table));
        let proxy = Proxy::new(metrics.clone());
        let (follower, followed) = (proxy.clone(), table.clone());
        tokio::spawn(async move { follower.follow(followed).await });
        let token = Secret::default();
        let runtime_dir = Arc::default();
        let me = "api@0".parse().unwrap();
        let away = Away {
            proxy,
            guard: wk_api::http::auth::Guard { token, allowed_origins: [].into() },
            runtime_dir,
            table,
            me,
            metrics,
            registry,
        };
        let port = |port| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let (router, connections) = (router(port, away.clone()), away.metrics.connections.clone());
            let (serving, _) =
                listen::serve(&listener, None, router, connections, port.timeouts(&wk_config::Config::default()), CancellationToken::new())
                    .unwrap();
            tokio::spawn(serving);
            Api::new(format!("http://{}", listener.local_addr().unwrap())).unwrap()
        };
        Self { tables, http: port(Port::Http), manager: port(Port::Manager) }
    }

    /// Makes `serves` the serving node.
    fn follow(&self, serves: &Node, node_id: u32) {
        let before = Arc::clone(&self.tables.borrow());
        let cluster = ClusterTable { epoch: before.epoch + 1, nodes: vec![serves.table(node_id)], ..Default::default() };
        let own = node::Table { epoch: 1, node_id: 1001, ..Default::default() };
        self.tables.send_replace(Arc::new(Table::merged(own, cluster, &before)));
    }
}

#[tokio::test]
async fn a_message_survives_the_node_that_had_it() {
    let (mut first, copy) = (Node::start("").await, Copy::start());
    copy.follow(&first, 1002);
    first.admit().await;
    assert_eq!(copy.http.get("/health").await.unwrap(), first.http.get("/health").await.unwrap());
    copy.http.token("u1", "t1", 0).await.unwrap();
    assert_eq!(first.neighbours.state.tokens.lock()[0].token, "t1");
    let session = copy.manager.must("/manager/login", &json!({"username": "ann", "password": "pwd"})).await.unwrap();
    assert_eq!(session["username"], "ann");

    let neighbours = first.neighbours.clone();
    neighbours.state.held.store(true, Ordering::SeqCst);
    let sending = tokio::spawn({
        let http = copy.http.clone();
        async move { http.post("/message/send", &json!({"channel_id": "g1", "channel_type": 2, "payload": "aGk="})).await }
    });
    eventually(|| (neighbours.held() == 1).then_some(())).await;
    let mut next = first.kill_and_restart("").await;
    copy.follow(&next, 1003);
    next.admit().await;
    eventually(|| (neighbours.held() == 2).then_some(())).await;
    neighbours.release();
    let (status, answer) = sending.await.unwrap().unwrap();
    assert_eq!(status, 200, "{answer}");
    // The real cluster stores only one of two messages with the same sender, client number and text. The fake cluster stores both.
    let numbers: Vec<_> =
        copy.http.history("u1", "g1", 2).await.unwrap().into_iter().map(|message| message["client_msg_no"].clone()).collect();
    assert_eq!(numbers, [answer["data"]["client_msg_no"].clone(), answer["data"]["client_msg_no"].clone()]);
    next.terminate();
    assert_eq!(next.exit_code().await, Some(0), "idle connections of a copy do not delay the exit");
}
