//! Tests the proxy when serving nodes crash, hang, stop, or take over.

use wk_business::error::CarriedOut;
use wk_business::limits::REQUESTS_MAX;

use super::*;

/// Records the requests to a node.
#[derive(Clone, Default)]
struct Desk {
    asked: Arc<Notify>,
    /// Client number and body of each message.
    seen: Arc<parking_lot::Mutex<Vec<(String, String)>>>,
}

impl Desk {
    /// Answers each request with `word`. `None`: never answers.
    fn routes(&self, word: Option<&'static str>) -> Router {
        let desk = self.clone();
        Router::new().fallback(move |number: Option<Extension<Number>>, body: String| async move {
            let number = number.map_or_else(String::new, |Extension(Number(number))| number.to_string());
            desk.seen.lock().push((number, body));
            desk.asked.notify_one();
            match word {
                Some(word) => word,
                None => std::future::pending().await,
            }
        })
    }
}

/// Sends a request to a node, and then makes that node fail with `lose`. Returns the client's answer after the next node serves.
async fn lose(ask: impl AsyncFn(&Copy) -> (u16, String), lose: impl FnOnce(&mut Node)) -> ((u16, String), [Desk; 2]) {
    let desks = [Desk::default(), Desk::default()];
    let mut first = Node::start(1002, desks[0].routes(None));
    let next = Node::start(1003, desks[1].routes(Some("next")));
    let copy = Copy::of(&first);
    let take_over = async {
        desks[0].asked.notified().await;
        lose(&mut first);
        copy.follow(None);
        copy.follow(Some(&next));
    };
    let (answer, ()) = tokio::join!(ask(&copy), take_over);
    (answer, desks)
}

#[tokio::test]
async fn a_request_waits_for_the_next_node() {
    let desk = Desk::default();
    let mut dead = Node::start(1002, Router::new());
    let next = Node::start(1003, desk.routes(Some("next")));
    let copy = Copy::of(&dead);
    assert_eq!(copy.get("/").await.0, 404);
    dead.die();
    let (answer, ()) = tokio::join!(copy.post("/plugin/install", "once"), async {
        // Wait until the copy has tried to connect, without success.
        tokio::time::sleep(Duration::from_millis(200)).await;
        copy.follow(Some(&next));
    });
    assert_eq!(answer, (200, "next".to_owned()));
    assert_eq!(*desk.seen.lock(), [(String::new(), "once".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn no_request_waits_for_ever() {
    let (proxy, began) = (Proxy::new(ApiMetrics::new(&Metrics::new())), Instant::now());
    let answer = proxy.pass(Port::Http, Request::new(Body::empty()), PASSED_PATIENCE).await;
    assert_eq!((answer.status(), answer.headers().contains_key("retry-after")), (StatusCode::SERVICE_UNAVAILABLE, true));
    assert!((PASSED_PATIENCE..PASSED_PATIENCE * 2).contains(&began.elapsed()), "{:?}", began.elapsed());
}

/// While there is no serving node, apps keep retrying.
#[tokio::test(start_paused = true)]
async fn clients_that_wait_for_a_node_keep_no_backend_out() {
    let (proxy, began) = (Proxy::new(ApiMetrics::new(&Metrics::new())), Instant::now());
    let clients = proxy.of_clients();
    let ask = |proxy: &Proxy, port| {
        let proxy = proxy.clone();
        async move { proxy.pass(port, Request::new(Body::empty()), PASSED_PATIENCE).await.status() }
    };
    let refused_after = async |proxy: &Proxy, port| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(ask(proxy, port).await, StatusCode::SERVICE_UNAVAILABLE);
        began.elapsed()
    };
    let all = join_all((0..REQUESTS_MAX).map(|_| ask(&clients, Port::Clients)));
    let (_, client, backend) = tokio::join!(all, refused_after(&clients, Port::Clients), refused_after(&proxy, Port::Http));
    assert!((PASSED_PATIENCE..PASSED_PATIENCE * 3 / 2).contains(&backend), "the backend waits only for the next node: {backend:?}");
    assert!(client >= crate::limits::CLIENT_PATIENCE, "a further client waits for its place, too: {client:?}");
}

#[tokio::test]
async fn a_copy_that_ends_keeps_no_request_waiting() {
    let copy = Copy::start(Port::Http);
    let (answer, ()) = tokio::join!(copy.get("/"), async { copy.proxy.leave() });
    assert_eq!(answer.0, 503);
}

#[tokio::test]
async fn what_only_reads_is_asked_again_and_a_message_keeps_its_number() {
    for path in ["/conversation/sync", "/message/send"] {
        let (answer, desks) = lose(async |copy| copy.post(path, "body").await, Node::die).await;
        assert_eq!(answer, (200, "next".to_owned()));
        let [first, next] = desks.map(|desk| desk.seen.lock().clone());
        assert_eq!((first.len(), &first), (1, &next), "the same request");
        assert_eq!((first[0].1.as_str(), first[0].0.len()), ("body", if path == "/message/send" { 33 } else { 0 }));
    }
}

#[tokio::test]
async fn a_node_that_hangs_is_left_when_another_one_serves() {
    let (answer, _) = lose(async |copy| copy.get("/user/systemuids").await, |_| {}).await;
    assert_eq!(answer, (200, "next".to_owned()));
}

#[tokio::test]
async fn what_may_not_happen_twice_has_an_unknown_outcome() {
    let large = "x".repeat(crate::limits::PASSED_BODY_KEPT_MAX + 1);
    for (path, body) in [("/message/event", "word"), ("/plugin/install", ""), ("/user/token", &large)] {
        let ((status, text), [_, next]) = lose(async |copy| copy.post(path, body).await, Node::die).await;
        assert!(status == 502 && text.contains("may have been carried out") && text.contains(r#""status":502"#), "{path}: {text}");
        assert!(next.seen.lock().is_empty());
    }
}

#[tokio::test]
async fn without_a_next_node_it_is_not_known_either_what_the_last_one_did() {
    let desk = Desk::default();
    let mut last = Node::start(1002, desk.routes(None));
    let copy = Copy::of(&last);
    let request = Request::post("/message/send").body(Body::from("body")).unwrap();
    let (answer, ()) = tokio::join!(copy.proxy.pass(Port::Http, request, Duration::from_secs(5)), async {
        desk.asked.notified().await;
        last.die();
    });
    assert_eq!(answer.status(), StatusCode::BAD_GATEWAY);
}

#[tokio::test]
async fn an_answer_that_breaks_off_is_no_whole_one() {
    let (parts, queue) = mpsc::channel::<Bytes>(1);
    let queue = parking_lot::Mutex::new(Some(queue));
    let queue = Arc::new(queue);
    let events = get(move || async move {
        let queue = queue.lock().take().unwrap();
        Body::from_stream(stream::unfold(queue, |mut queue| async { Some((Ok::<_, std::io::Error>(queue.recv().await?), queue)) }))
    });
    let mut node = Node::start(1002, Router::new().route("/events", events));
    let copy = Copy::of(&node);
    let mut answer = copy.http.get(copy.url("/events")).send().await.unwrap();
    parts.send(Bytes::from_static(b"one")).await.unwrap();
    assert_eq!(answer.chunk().await.unwrap().as_deref(), Some(&b"one"[..]));
    node.die();
    assert!(answer.chunk().await.is_err());
}

#[tokio::test]
async fn a_node_that_stops_hands_on_what_it_does_not_take() {
    let (stops, next) = (Desk::default(), Desk::default());
    let plugin = post(|| async { (StatusCode::SERVICE_UNAVAILABLE, Extension(CarriedOut)) });
    let refuses = Router::new().route("/", get(|| async { "first" })).route("/plugins/shop/order", plugin);
    let refuses = refuses.fallback(|| async { StatusCode::SERVICE_UNAVAILABLE });
    let first = Node::start(1002, refuses);
    let other = Node::start(1003, next.routes(Some("next")));
    let copy = Copy::of(&first);
    assert_eq!(copy.get("/").await, (200, "first".to_owned()));
    assert_eq!(copy.post("/plugin/install", "").await.0, 503, "its own answer while it does not stop");
    first.gate.quiesce();
    assert_eq!(copy.post("/plugins/shop/order", "").await.0, 503, "the answer of a plugin that has had the request");
    let (answer, ()) = tokio::join!(copy.post("/plugin/install", "once"), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        copy.follow(Some(&other));
    });
    assert_eq!(answer, (200, "next".to_owned()));
    assert!(stops.seen.lock().is_empty() && next.seen.lock().len() == 1);
    // No request is in flight there, so this returns at once.
    timeout(PATIENCE, first.inlet.finish()).await.unwrap();
}

#[tokio::test]
async fn a_node_that_begins_to_serve_is_waited_for_also_when_it_is_this_one() {
    let desk = Desk::default();
    let own = Node::start_closed(1001);
    let mut copy = Copy::start(Port::Http);
    copy.follower.abort();
    drop((&mut copy.follower).await);
    let row = pb::Instance {
        name: "api@0".into(),
        incarnation: 5,
        state: pb::State::Ready.into(),
        link_socket: own.socket().display().to_string(),
        ..Default::default()
    };
    let table = Table::from(pb::Table { epoch: 1, node_id: 1001, instances: vec![row], ..Default::default() });
    let (answer, ()) = tokio::join!(copy.get("/message"), async {
        copy.proxy.stay(table.instance("api@0".parse().unwrap()).unwrap());
        // The copy connects, and has to wait.
        while own.inlet.connections() == 0 {
            tokio::task::yield_now().await;
        }
        own.inlet.open(Port::Http, desk.routes(Some("own")));
    });
    assert_eq!(answer, (200, "own".to_owned()));
}
