//! Tests the proxy when serving nodes crash, hang, stop, or fail over.

use wk_business::error::RequestExecuted;
use wk_business::limits::REQUESTS_MAX;

use super::*;

/// Records the requests to a node.
#[derive(Clone, Default)]
struct Recorder {
    received: Arc<Notify>,
    /// `client_msg_no` and body of each message.
    requests: Arc<parking_lot::Mutex<Vec<(String, String)>>>,
}

impl Recorder {
    /// Answers each request with `reply`. `None`: never answers.
    fn routes(&self, reply: Option<&'static str>) -> Router {
        let recorder = self.clone();
        Router::new().fallback(move |client_msg_no: Option<Extension<ClientMsgNo>>, body: String| async move {
            let client_msg_no = client_msg_no
                .map_or_else(String::new, |Extension(ClientMsgNo(client_msg_no))| client_msg_no.to_string());
            recorder.requests.lock().push((client_msg_no, body));
            recorder.received.notify_one();
            match reply {
                Some(reply) => reply,
                None => std::future::pending().await,
            }
        })
    }
}

/// Sends a request to a node, and then makes that node fail with `fail`. Returns the client's answer after the next
/// node serves.
async fn request_across_failover(
    send: impl AsyncFn(&Follower) -> (u16, String),
    fail: impl FnOnce(&mut ServingNode),
) -> ((u16, String), [Recorder; 2]) {
    let recorders = [Recorder::default(), Recorder::default()];
    let mut first = ServingNode::start(1002, recorders[0].routes(None));
    let next = ServingNode::start(1003, recorders[1].routes(Some("next")));
    let follower = Follower::for_node(&first);
    let failover = async {
        recorders[0].received.notified().await;
        fail(&mut first);
        follower.follow(None);
        follower.follow(Some(&next));
    };
    let (response, ()) = tokio::join!(send(&follower), failover);
    (response, recorders)
}

#[tokio::test]
async fn request_waits_for_the_next_serving_node() {
    let recorder = Recorder::default();
    let mut dead_node = ServingNode::start(1002, Router::new());
    let next = ServingNode::start(1003, recorder.routes(Some("next")));
    let follower = Follower::for_node(&dead_node);
    assert_eq!(follower.get("/").await.0, 404);
    dead_node.kill();
    let (response, ()) = tokio::join!(follower.post("/plugin/install", "once"), async {
        // Wait until the follower has tried to connect, without success.
        tokio::time::sleep(Duration::from_millis(200)).await;
        follower.follow(Some(&next));
    });
    assert_eq!(response, (200, "next".to_owned()));
    assert_eq!(*recorder.requests.lock(), [(String::new(), "once".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn request_times_out_without_serving_node() {
    let proxy = Proxy::new(ApiMetrics::new(&Metrics::new()));
    let started = Instant::now();
    let response = proxy.forward(Port::Http, Request::new(Body::empty()), Retry::Never, PROXY_TIMEOUT).await;
    assert_eq!(
        (response.status(), response.headers().contains_key("retry-after")),
        (StatusCode::SERVICE_UNAVAILABLE, true)
    );
    assert!((PROXY_TIMEOUT..PROXY_TIMEOUT * 2).contains(&started.elapsed()), "{:?}", started.elapsed());
}

/// While there is no serving node, apps keep retrying.
#[tokio::test(start_paused = true)]
async fn waiting_clients_do_not_block_backends() {
    let proxy = Proxy::new(ApiMetrics::new(&Metrics::new()));
    let started = Instant::now();
    let clients = proxy.for_clients();
    let forward = |proxy: &Proxy, port| {
        let proxy = proxy.clone();
        async move { proxy.forward(port, Request::new(Body::empty()), Retry::Never, PROXY_TIMEOUT).await.status() }
    };
    let refused_after = async |proxy: &Proxy, port| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(forward(proxy, port).await, StatusCode::SERVICE_UNAVAILABLE);
        started.elapsed()
    };
    let waiting = join_all((0..REQUESTS_MAX).map(|_| forward(&clients, Port::Clients)));
    let (_, client_wait, backend_wait) =
        tokio::join!(waiting, refused_after(&clients, Port::Clients), refused_after(&proxy, Port::Http));
    assert!(
        (PROXY_TIMEOUT..PROXY_TIMEOUT * 3 / 2).contains(&backend_wait),
        "the backend waits only for the next node: {backend_wait:?}"
    );
    assert!(
        client_wait >= crate::limits::CLIENT_PERMIT_TIMEOUT,
        "another client also waits for a permit: {client_wait:?}"
    );
}

#[tokio::test]
async fn shutdown_fails_waiting_requests() {
    let follower = Follower::start(Port::Http);
    let (response, ()) = tokio::join!(follower.get("/"), async { follower.proxy.shut_down() });
    assert_eq!(response.0, 503);
}

#[tokio::test]
async fn idempotent_request_is_retried_with_same_client_msg_no() {
    for path in ["/conversation/sync", "/message/send"] {
        let (response, recorders) =
            request_across_failover(async |follower| follower.post(path, "body").await, ServingNode::kill).await;
        assert_eq!(response, (200, "next".to_owned()));
        let [first, next] = recorders.map(|recorder| recorder.requests.lock().clone());
        assert_eq!((first.len(), &first), (1, &next), "the same request");
        assert_eq!((first[0].1.as_str(), first[0].0.len()), ("body", if path == "/message/send" { 33 } else { 0 }));
    }
}

#[tokio::test]
async fn hung_node_is_abandoned_after_failover() {
    let (response, _) = request_across_failover(async |follower| follower.get("/user/systemuids").await, |_| {}).await;
    assert_eq!(response, (200, "next".to_owned()));
}

#[tokio::test]
async fn unretryable_request_reports_unknown_outcome() {
    let large = "x".repeat(crate::limits::REPLAY_BODY_BYTES_MAX + 1);
    for (path, body) in [("/message/event", "word"), ("/plugin/install", ""), ("/user/token", &large)] {
        let ((status, text), [_, next]) =
            request_across_failover(async |follower| follower.post(path, body).await, ServingNode::kill).await;
        assert_eq!(status, 502, "{path}: {text}");
        assert!(text.contains("may have been carried out"), "{path}: {text}");
        assert!(text.contains(r#""status":502"#), "{path}: {text}");
        assert!(next.requests.lock().is_empty());
    }
}

#[tokio::test]
async fn set_unread_is_retried_only_without_a_mark() {
    for (body, expected_status) in [
        (r#"{"unread":1}"#, 200),
        (r#"{"uid":"mark_unread","mark_unread":false}"#, 200),
        (r#"{"unread":1,"mark_unread":true}"#, 502),
        (r#"{"Mark\u005fUnread":true,"mark_unread":null}"#, 502),
        ("\u{feff}{\"mark_unread\":true}", 502),
    ] {
        let send = async |follower: &Follower| follower.post("/conversations/setUnread", body).await;
        let ((status, _), [_, next]) = request_across_failover(send, ServingNode::kill).await;
        assert_eq!(status, expected_status, "{body}");
        assert_eq!(next.requests.lock().len(), usize::from(status == 200), "{body}");
    }
}

#[tokio::test]
async fn mark_that_fails_on_a_quiescing_node_is_not_sent_again() {
    let routes = Router::new().fallback(|_body: String| async { (StatusCode::SERVICE_UNAVAILABLE, "write timed out") });
    let node = ServingNode::start(1002, routes);
    let follower = Follower::for_node(&node);
    node.request_gate.quiesce();
    let response = follower.post("/conversations/setUnread", r#"{"mark_unread":true}"#).await;
    assert_eq!(response, (503, "write timed out".to_owned()));
}

#[tokio::test]
async fn outcome_is_unknown_if_retry_finds_no_node() {
    let recorder = Recorder::default();
    let mut last_node = ServingNode::start(1002, recorder.routes(None));
    let follower = Follower::for_node(&last_node);
    let request = Request::post("/message/send").body(Body::from("body")).unwrap();
    let (response, ()) =
        tokio::join!(follower.proxy.forward(Port::Http, request, Retry::WithMsgNo, Duration::from_secs(5)), async {
            recorder.received.notified().await;
            last_node.kill();
        });
    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
}

#[tokio::test]
async fn truncated_response_is_an_error() {
    let (chunk_tx, chunk_rx) = mpsc::channel::<Bytes>(1);
    let chunk_rx = parking_lot::Mutex::new(Some(chunk_rx));
    let chunk_rx = Arc::new(chunk_rx);
    let events = get(move || async move {
        let chunk_rx = chunk_rx.lock().take().unwrap();
        Body::from_stream(stream::unfold(chunk_rx, |mut chunk_rx| async {
            Some((Ok::<_, std::io::Error>(chunk_rx.recv().await?), chunk_rx))
        }))
    });
    let mut serving_node = ServingNode::start(1002, Router::new().route("/events", events));
    let follower = Follower::for_node(&serving_node);
    let mut response = follower.http.get(follower.url("/events")).send().await.unwrap();
    chunk_tx.send(Bytes::from_static(b"one")).await.unwrap();
    assert_eq!(response.chunk().await.unwrap().as_deref(), Some(&b"one"[..]));
    serving_node.kill();
    assert!(response.chunk().await.is_err());
}

#[tokio::test]
async fn request_refused_by_quiescing_node_goes_to_next_node() {
    let unused_recorder = Recorder::default();
    let next_recorder = Recorder::default();
    let plugin = post(|| async { (StatusCode::SERVICE_UNAVAILABLE, Extension(RequestExecuted)) });
    let refusing_routes = Router::new().route("/", get(|| async { "first" })).route("/plugins/shop/order", plugin);
    let refusing_routes = refusing_routes.fallback(|| async { StatusCode::SERVICE_UNAVAILABLE });
    let first = ServingNode::start(1002, refusing_routes);
    let next_node = ServingNode::start(1003, next_recorder.routes(Some("next")));
    let follower = Follower::for_node(&first);
    assert_eq!(follower.get("/").await, (200, "first".to_owned()));
    assert_eq!(
        follower.post("/plugin/install", "").await.0,
        503,
        "a 503 from a serving node that is not stopping is passed on"
    );
    first.request_gate.quiesce();
    assert_eq!(
        follower.post("/plugins/shop/order", "").await.0,
        503,
        "a 503 from a plugin that received the request is passed on"
    );
    let (response, ()) = tokio::join!(follower.post("/plugin/install", "once"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        follower.follow(Some(&next_node));
    });
    assert_eq!(response, (200, "next".to_owned()));
    assert!(unused_recorder.requests.lock().is_empty());
    assert_eq!(next_recorder.requests.lock().len(), 1);
    // No request is in flight there, so this returns at once.
    timeout(TEST_TIMEOUT, first.server.drain()).await.unwrap();
}

#[tokio::test]
async fn request_waits_for_local_api_after_promotion() {
    let recorder = Recorder::default();
    let local = ServingNode::start_without_routes(1001);
    let mut follower = Follower::start(Port::Http);
    follower.tracking_task.abort();
    drop((&mut follower.tracking_task).await);
    let row = pb::Instance {
        name: "api@0".into(),
        incarnation: 5,
        state: pb::State::Ready.into(),
        link_socket: local.socket().display().to_string(),
        ..Default::default()
    };
    let table = Table::from(pb::Table { epoch: 1, node_id: 1001, instances: vec![row], ..Default::default() });
    let (response, ()) = tokio::join!(follower.get("/message"), async {
        follower.proxy.switch_to_local(table.instance("api@0".parse().unwrap()).unwrap());
        // The follower connects, and has to wait.
        while local.server.connection_count() == 0 {
            tokio::task::yield_now().await;
        }
        local.server.set_router(Port::Http, recorder.routes(Some("own")));
    });
    assert_eq!(response, (200, "own".to_owned()));
}
