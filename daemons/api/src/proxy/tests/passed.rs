//! Tests requests that are forwarded successfully.

use futures_util::Stream;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::super::upload::Kept;
use super::*;
use crate::limits::{PASSED_CLIENT_REQUESTS, PASSED_CLIENT_UPLOADS};

/// Size of a large body, and of one of its parts. Unit: bytes.
const LARGE: usize = 20 << 20;
const PART: usize = 64 << 10;

fn large() -> reqwest::Body {
    streamed(stream::iter((0..LARGE / PART).map(part)))
}

fn streamed(parts: impl Stream<Item = Bytes> + Send + 'static) -> reqwest::Body {
    let body = Body::from_stream(parts.map(Ok::<_, std::io::Error>));
    // reqwest needs a `Sync` body, so wrap it in `Kept`. The semaphore has no permits, so nothing is buffered.
    reqwest::Body::wrap(Kept::new(body, &Arc::new(Semaphore::new(0))).send())
}

fn part(number: usize) -> Bytes {
    Bytes::from(vec![u8::try_from(number % 251).unwrap(); PART])
}

/// Reads an answer to its end, and checks every byte.
async fn check(mut answer: Response) {
    let mut read = 0;
    while let Some(chunk) = answer.chunk().await.unwrap() {
        for byte in &chunk {
            assert_eq!(usize::from(*byte), read / PART % 251, "at {read}");
            read += 1;
        }
    }
    assert_eq!(read, LARGE);
}

fn routes() -> Router {
    let about = |headers: HeaderMap, ConnectInfo(Peer(client)): ConnectInfo<Peer>| async move {
        let names: Vec<_> = headers.keys().map(ToString::to_string).collect();
        format!("{client} {}", names.join(","))
    };
    let echo = |request: Request| async { request.into_body() };
    Router::new()
        .route("/echo", get(echo).post(echo))
        .route("/about", get(about).post(about))
        .route("/number/{number}", get(|path: axum::extract::Path<String>| async { path.0 }))
}

#[tokio::test]
async fn large_bodies_stream_both_ways_over_few_connections() {
    let node = Node::start(1002, routes());
    let copy = Copy::of(&node);
    for _ in 0..2 {
        check(copy.http.post(copy.url("/echo")).body(large()).send().await.unwrap()).await;
    }
    for number in 0..100 {
        assert_eq!(copy.get(&format!("/number/{number}")).await, (200, number.to_string()));
    }
    let head = copy.http.head(copy.url("/number/123")).send().await.unwrap();
    assert_eq!(head.headers()["content-length"], "3");
    assert_eq!(node.inlet.connections(), 1, "one request after the other needs one connection");
}

#[tokio::test]
async fn a_question_may_have_a_body_of_unknown_length() {
    let node = Node::start(1002, routes());
    let copy = Copy::of(&node);
    let asked = copy.http.get(copy.url("/echo")).header("transfer-encoding", "chunked").body(streamed(stream::iter([part(1)])));
    assert_eq!(text(asked.send().await.unwrap()).await.1.as_bytes(), part(1));
}

#[tokio::test]
async fn each_of_200_requests_at_once_gets_its_own_answer() {
    let node = Node::start(1002, routes());
    let copy = Copy::of(&node);
    let asked = (0..200).map(|number| {
        let copy = &copy;
        async move { (number, copy.get(&format!("/number/{number}")).await) }
    });
    for (number, answer) in join_all(asked).await {
        assert_eq!(answer, (200, number.to_string()));
    }
}

#[tokio::test]
async fn the_address_of_the_client_arrives_and_no_client_can_name_another() {
    let node = Node::start(1002, routes());
    let copy = Copy::of(&node);
    let forged =
        copy.http.get(copy.url("/about")).header("wk-client", "9.9.9.9:9").header("connection", "keep-alive, x-hop").header("x-hop", "1");
    let (status, said) = text(forged.send().await.unwrap()).await;
    assert!(status == 200 && said.starts_with("127.0.0.1:") && !said.contains("wk-") && !said.contains("hop"), "{said}");
}

#[tokio::test]
async fn an_answer_that_streams_comes_part_by_part_and_waits_for_a_slow_client() {
    let (parts, queue) = mpsc::channel::<Bytes>(1);
    let made = Arc::new(AtomicUsize::new(0));
    let queue = Arc::new(parking_lot::Mutex::new(Some(queue)));
    let count = Arc::clone(&made);
    let events = get(move || async move {
        let queue = queue.lock().take().unwrap();
        let all = stream::unfold(queue, |mut queue| async { Some((queue.recv().await?, queue)) }).map(Ok::<_, std::io::Error>);
        let rest = stream::iter((0..LARGE / PART).map(part)).inspect(move |_| _ = count.fetch_add(1, Ordering::Relaxed));
        Body::from_stream(all.chain(rest.map(Ok)))
    });
    let node = Node::start(1002, routes().route("/events", events));
    let copy = Copy::of(&node);
    let mut answer = copy.http.get(copy.url("/events")).send().await.unwrap();
    for event in [&b"one"[..], b"two"] {
        parts.send(Bytes::from_static(event)).await.unwrap();
        assert_eq!(answer.chunk().await.unwrap().as_deref(), Some(event), "before there is another one");
    }
    drop(parts);
    // The client reads nothing during this time, and others are still served.
    for number in 0..50 {
        assert_eq!(copy.get(&format!("/number/{number}")).await.0, 200);
    }
    assert!(made.load(Ordering::Relaxed) < LARGE / PART / 2, "the node produced {made:?} parts while the client read nothing");
    check(answer).await;
}

#[tokio::test]
async fn an_answer_may_come_before_the_body_has() {
    let node = Node::start(1002, routes().route("/refused", post(|| async { StatusCode::UNAUTHORIZED })));
    let copy = Copy::of(&node);
    let (first, never) = (stream::iter([part(0)]), stream::pending());
    let answer = copy.http.post(copy.url("/refused")).body(streamed(first.chain(never))).send();
    assert_eq!(answer.await.unwrap().status().as_u16(), 401);
}

#[tokio::test]
async fn client_and_node_may_go_on_in_another_protocol() {
    let echo = |mut request: Request| async move {
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(TokioIo::new(upgraded.await.unwrap()));
            tokio::io::copy(&mut read, &mut write).await.unwrap();
        });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "echo")])
    };
    let node = Node::start(1002, Router::new().route("/talk", get(echo)));
    let copy = Copy::start(Port::Demo);
    copy.follow(Some(&node));
    let mut client = TcpStream::connect(copy.address).await.unwrap();
    client.write_all(b"GET /talk HTTP/1.1\r\nhost: h\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n").await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    let head = String::from_utf8(head).unwrap();
    assert!(head.starts_with("HTTP/1.1 101") && head.contains("upgrade: echo"), "{head}");
    for word in [b"one", b"two"] {
        client.write_all(word).await.unwrap();
        let mut heard = [0; 3];
        client.read_exact(&mut heard).await.unwrap();
        assert_eq!(&heard, word);
    }
}

#[tokio::test]
async fn probes_say_whether_requests_can_be_passed_on() {
    let node = Node::start(1002, routes().route("/health", get(|| async { "{}" })));
    let copy = Copy::start(Port::Http);
    let began = Instant::now();
    let (status, text) = copy.get("/health").await;
    assert!(status == 503 && text.contains("No node"), "{text}");
    assert!(began.elapsed() < PASSED_PATIENCE, "a load balancer waits: {:?}", began.elapsed());
    assert_eq!(copy.get("/healthz").await.0, 200, "this process lives");
    copy.follow(Some(&node));
    assert_eq!((copy.get("/health").await.0, copy.get("/readyz").await.0), (200, 503), "it has no gateway of its own");
}

#[tokio::test]
async fn a_copy_names_itself_while_clients_can_log_in_there() {
    let copy = Copy::of(&Node::start(1002, routes()));
    assert_eq!(copy.get("/route").await.0, 200);
    for (delivers, until_ms) in [(false, u64::MAX), (true, 0)] {
        note(copy.folder.path(), delivers, until_ms);
        assert_eq!((copy.get("/route").await.0, copy.get("/readyz").await.0), (503, 503));
    }
}

#[tokio::test]
async fn metrics_are_those_of_the_copy() {
    let node = Node::start(1002, Router::new().route("/metrics", get(|| async { "of another node" })));
    let copy = Copy::start(Port::Manager);
    copy.follow(Some(&node));
    let (status, text) = copy.get("/metrics").await;
    assert!(status == 200 && text.contains("wk_api_connections{daemon=\"api\",slot=\"0\"} 1"), "{text}");
}

#[tokio::test]
async fn a_crowd_of_clients_shares_few_connections() {
    let (active, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&most);
    let list = move |body: Bytes| async move {
        counted.fetch_max(active.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(100)).await;
        active.fetch_sub(1, Ordering::Relaxed);
        body
    };
    let (node, copy) = (Node::start(1002, Router::new().route("/list", post(list))), Copy::start(Port::Clients));
    copy.follow(Some(&node));
    let answers = join_all((0..250).map(|_| copy.post("/list", "{}"))).await;
    assert!(answers.iter().all(|answer| *answer == (200, "{}".to_owned())), "{answers:?}");
    assert!(most.load(Ordering::Relaxed) <= PASSED_CLIENT_REQUESTS + PASSED_CLIENT_UPLOADS, "{most:?}");
}

#[tokio::test]
async fn a_refused_client_that_never_finishes_its_body_keeps_no_connection() {
    let (node, copy) =
        (Node::start(1002, Router::new().route("/list", post(async || StatusCode::UNAUTHORIZED))), Copy::start(Port::Clients));
    copy.follow(Some(&node));
    let refused = async |_| {
        let mut client = TcpStream::connect(copy.address).await.unwrap();
        client.write_all(b"POST /list HTTP/1.1\r\nHost: im\r\nContent-Length: 100\r\n\r\n{").await.unwrap();
        let mut status = [0; 12];
        client.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 401");
        client
    };
    let _clients = join_all((0..2 * PASSED_CLIENT_UPLOADS).map(refused)).await;
    let closed = async {
        while node.inlet.connections() > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // The serving node itself would wait for the bodies until its deadline.
    timeout(wk_business::limits::REQUEST_DEADLINE / 2, closed).await.unwrap();
}
