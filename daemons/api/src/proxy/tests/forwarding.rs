//! Tests requests that are forwarded successfully.

use futures_util::Stream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::super::replay_body::ReplayBody;
use super::*;
use crate::limits::{PROXY_CLIENT_REQUESTS_MAX, PROXY_CLIENT_UPLOADS_MAX};

/// Size of a large body, and of one of its chunks. Unit: bytes.
const LARGE_BODY_BYTES: usize = 20 << 20;
const CHUNK_BYTES: usize = 64 << 10;

fn large_body() -> reqwest::Body {
    streamed_body(stream::iter((0..LARGE_BODY_BYTES / CHUNK_BYTES).map(test_chunk)))
}

fn streamed_body(chunks: impl Stream<Item = Bytes> + Send + 'static) -> reqwest::Body {
    let body = Body::from_stream(chunks.map(Ok::<_, std::io::Error>));
    // reqwest needs a `Sync` body, so wrap it in `ReplayBody`. The semaphore has no permits, so nothing is buffered.
    reqwest::Body::wrap(ReplayBody::new(body, &Arc::new(Semaphore::new(0))).start_upload())
}

fn test_chunk(index: usize) -> Bytes {
    Bytes::from(vec![u8::try_from(index % 251).unwrap(); CHUNK_BYTES])
}

/// Reads an answer to its end, and checks every byte.
async fn assert_large_body(mut response: Response) {
    let mut offset = 0;
    while let Some(chunk) = response.chunk().await.unwrap() {
        for byte in &chunk {
            assert_eq!(usize::from(*byte), offset / CHUNK_BYTES % 251, "at {offset}");
            offset += 1;
        }
    }
    assert_eq!(offset, LARGE_BODY_BYTES);
}

fn routes() -> Router {
    let describe = |headers: HeaderMap, ConnectInfo(PeerAddr(client)): ConnectInfo<PeerAddr>| async move {
        let names: Vec<_> = headers.keys().map(ToString::to_string).collect();
        format!("{client} {}", names.join(","))
    };
    let echo = |request: Request| async { request.into_body() };
    Router::new()
        .route("/echo", get(echo).post(echo))
        .route("/about", get(describe).post(describe))
        .route("/number/{number}", get(|path: axum::extract::Path<String>| async { path.0 }))
}

#[tokio::test]
async fn large_bodies_stream_both_ways_over_few_connections() {
    let serving_node = ServingNode::start(1002, routes());
    let follower = Follower::for_node(&serving_node);
    for _ in 0..2 {
        assert_large_body(follower.http.post(follower.url("/echo")).body(large_body()).send().await.unwrap()).await;
    }
    for number in 0..100 {
        assert_eq!(follower.get(&format!("/number/{number}")).await, (200, number.to_string()));
    }
    let head = follower.http.head(follower.url("/number/123")).send().await.unwrap();
    assert_eq!(head.headers()["content-length"], "3");
    assert_eq!(serving_node.server.connection_count(), 1, "one request after the other needs one connection");
}

#[tokio::test]
async fn get_request_may_have_chunked_body() {
    let serving_node = ServingNode::start(1002, routes());
    let follower = Follower::for_node(&serving_node);
    let request = follower
        .http
        .get(follower.url("/echo"))
        .header("transfer-encoding", "chunked")
        .body(streamed_body(stream::iter([test_chunk(1)])));
    assert_eq!(status_and_body(request.send().await.unwrap()).await.1.as_bytes(), test_chunk(1));
}

#[tokio::test]
async fn concurrent_requests_get_their_own_responses() {
    let serving_node = ServingNode::start(1002, routes());
    let follower = Follower::for_node(&serving_node);
    let requests = (0..200).map(|number| {
        let follower = &follower;
        async move { (number, follower.get(&format!("/number/{number}")).await) }
    });
    for (number, response) in join_all(requests).await {
        assert_eq!(response, (200, number.to_string()));
    }
}

#[tokio::test]
async fn client_address_is_forwarded_and_cannot_be_forged() {
    let serving_node = ServingNode::start(1002, routes());
    let follower = Follower::for_node(&serving_node);
    let forged = follower
        .http
        .get(follower.url("/about"))
        .header("wk-client", "9.9.9.9:9")
        .header("connection", "keep-alive, x-hop")
        .header("x-hop", "1");
    let (status, body) = status_and_body(forged.send().await.unwrap()).await;
    assert_eq!(status, 200, "{body}");
    assert!(body.starts_with("127.0.0.1:"), "{body}");
    assert!(!body.contains("wk-"), "{body}");
    assert!(!body.contains("hop"), "{body}");
}

#[tokio::test]
async fn response_streams_with_backpressure() {
    let (chunk_tx, chunk_rx) = mpsc::channel::<Bytes>(1);
    let produced = Arc::new(AtomicUsize::new(0));
    let chunk_rx = Arc::new(parking_lot::Mutex::new(Some(chunk_rx)));
    let count = Arc::clone(&produced);
    let events = get(move || async move {
        let chunk_rx = chunk_rx.lock().take().unwrap();
        let live = stream::unfold(chunk_rx, |mut chunk_rx| async { Some((chunk_rx.recv().await?, chunk_rx)) })
            .map(Ok::<_, std::io::Error>);
        let rest = stream::iter((0..LARGE_BODY_BYTES / CHUNK_BYTES).map(test_chunk))
            .inspect(move |_| _ = count.fetch_add(1, Ordering::Relaxed));
        Body::from_stream(live.chain(rest.map(Ok)))
    });
    let serving_node = ServingNode::start(1002, routes().route("/events", events));
    let follower = Follower::for_node(&serving_node);
    let mut response = follower.http.get(follower.url("/events")).send().await.unwrap();
    for event in [&b"one"[..], b"two"] {
        chunk_tx.send(Bytes::from_static(event)).await.unwrap();
        assert_eq!(
            response.chunk().await.unwrap().as_deref(),
            Some(event),
            "each chunk is forwarded before the next one is sent"
        );
    }
    drop(chunk_tx);
    // The client reads nothing during this time, and others are still served.
    for number in 0..50 {
        assert_eq!(follower.get(&format!("/number/{number}")).await.0, 200);
    }
    assert!(
        produced.load(Ordering::Relaxed) < LARGE_BODY_BYTES / CHUNK_BYTES / 2,
        "the node produced {produced:?} parts while the client read nothing"
    );
    assert_large_body(response).await;
}

#[tokio::test]
async fn response_may_precede_end_of_request_body() {
    let serving_node =
        ServingNode::start(1002, routes().route("/refused", post(|| async { StatusCode::UNAUTHORIZED })));
    let follower = Follower::for_node(&serving_node);
    let first = stream::iter([test_chunk(0)]);
    let stalled = stream::pending();
    let response = follower.http.post(follower.url("/refused")).body(streamed_body(first.chain(stalled))).send();
    assert_eq!(response.await.unwrap().status().as_u16(), 401);
}

#[tokio::test]
async fn protocol_upgrade_is_relayed() {
    let echo = |mut request: Request| async move {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgraded.await.unwrap()));
            tokio::io::copy(&mut reader, &mut writer).await.unwrap();
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "echo")])
    };
    let serving_node = ServingNode::start(1002, Router::new().route("/talk", get(echo)));
    let follower = Follower::start(Port::Demo);
    follower.follow(Some(&serving_node));
    let mut client = TcpStream::connect(follower.address).await.unwrap();
    client.write_all(b"GET /talk HTTP/1.1\r\nhost: h\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n").await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert!(head.contains("upgrade: echo"), "{head}");
    for payload in [b"one", b"two"] {
        client.write_all(payload).await.unwrap();
        let mut echoed = [0; 3];
        client.read_exact(&mut echoed).await.unwrap();
        assert_eq!(&echoed, payload);
    }
}

#[tokio::test]
async fn probes_report_whether_forwarding_works() {
    let serving_node = ServingNode::start(1002, routes().route("/health", get(|| async { "{}" })));
    let follower = Follower::start(Port::Http);
    let started = Instant::now();
    let (status, text) = follower.get("/health").await;
    assert_eq!(status, 503, "{text}");
    assert!(text.contains("no serving node"), "{text}");
    assert!(started.elapsed() < PROXY_TIMEOUT, "a load balancer waits: {:?}", started.elapsed());
    assert_eq!(follower.get("/healthz").await.0, 200, "the liveness probe still succeeds");
    follower.follow(Some(&serving_node));
    assert_eq!(
        (follower.get("/health").await.0, follower.get("/readyz").await.0),
        (200, 503),
        "it has no gateway of its own"
    );
}

#[tokio::test]
async fn follower_serves_route_only_while_accepting_clients() {
    let follower = Follower::for_node(&ServingNode::start(1002, routes()));
    assert_eq!(follower.get("/route").await.0, 200);
    for (can_deliver, expires_at_ms) in [(false, u64::MAX), (true, 0)] {
        write_serving_lease(follower.dir.path(), can_deliver, expires_at_ms);
        assert_eq!((follower.get("/route").await.0, follower.get("/readyz").await.0), (503, 503));
    }
}

#[tokio::test]
async fn metrics_are_served_locally() {
    let serving_node = ServingNode::start(1002, Router::new().route("/metrics", get(|| async { "of another node" })));
    let follower = Follower::start(Port::Manager);
    follower.follow(Some(&serving_node));
    let (status, text) = follower.get("/metrics").await;
    assert_eq!(status, 200, "{text}");
    assert!(text.contains("wk_api_connections{daemon=\"api\",slot=\"0\"} 1"), "{text}");
}

#[tokio::test]
async fn many_clients_share_limited_connections() {
    let active = Arc::new(AtomicUsize::new(0));
    let peak = Arc::new(AtomicUsize::new(0));
    let shared_peak = Arc::clone(&peak);
    let handler = move |body: Bytes| async move {
        shared_peak.fetch_max(active.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(100)).await;
        active.fetch_sub(1, Ordering::Relaxed);
        body
    };
    let serving_node = ServingNode::start(1002, Router::new().route("/list", post(handler)));
    let follower = Follower::start(Port::Clients);
    follower.follow(Some(&serving_node));
    let responses = join_all((0..250).map(|_| follower.post("/list", "{}"))).await;
    assert!(responses.iter().all(|response| *response == (200, "{}".to_owned())), "{responses:?}");
    assert!(peak.load(Ordering::Relaxed) <= PROXY_CLIENT_REQUESTS_MAX + PROXY_CLIENT_UPLOADS_MAX, "{peak:?}");
}

#[tokio::test]
async fn refused_unfinished_upload_releases_its_connection() {
    let serving_node = ServingNode::start(1002, Router::new().route("/list", post(async || StatusCode::UNAUTHORIZED)));
    let follower = Follower::start(Port::Clients);
    follower.follow(Some(&serving_node));
    let send_unfinished = async |_| {
        let mut client = TcpStream::connect(follower.address).await.unwrap();
        client.write_all(b"POST /list HTTP/1.1\r\nHost: im\r\nContent-Length: 100\r\n\r\n{").await.unwrap();
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 401");
        client
    };
    let _clients = join_all((0..2 * PROXY_CLIENT_UPLOADS_MAX).map(send_unfinished)).await;
    let closed = async {
        while serving_node.server.connection_count() > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // The serving node itself would wait for the bodies until its deadline.
    timeout(wk_business::limits::REQUEST_DEADLINE / 2, closed).await.unwrap();
}
