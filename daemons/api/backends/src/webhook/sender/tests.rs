//! Tests the client with backends on this machine.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Path, RawQuery, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::routing::any;
use parking_lot::Mutex;
use wk_business::config;
use wk_business::metrics::ApiMetrics;
use wk_testkit::place::Place;

use super::*;
use crate::limits::WEBHOOK_GONE_AFTER;
use crate::webhook::endpoint::{Endpoint, Health};
use crate::webhook::tests::settings;

/// Method, query, content type and body of each request that arrived.
type Seen = Arc<Mutex<Vec<(Method, String, String, Bytes)>>>;

/// `/hook` answers with the next status of its list. `/<status>` redirects to `/hook` with this status.
async fn backend(statuses: &'static [u16]) -> (String, Seen) {
    let hook = move |State(seen): State<Seen>, method: Method, RawQuery(query): RawQuery, headers: HeaderMap, body: Bytes| async move {
        let content = headers.get("content-type").map_or("", |value| value.to_str().unwrap()).to_owned();
        let mut seen = seen.lock();
        seen.push((method, query.unwrap_or_default(), content, body));
        (StatusCode::from_u16(statuses[(seen.len() - 1) % statuses.len()]).unwrap(), "answer")
    };
    let moved = |Path(status): Path<u16>| async move {
        let to = if status == 399 { "/399" } else { "/hook?moved" };
        (StatusCode::from_u16(if status == 399 { 307 } else { status }).unwrap(), [("location", to)])
    };
    let seen = Seen::default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new().route("/hook", any(hook)).route("/{status}", any(moved)).with_state(Arc::clone(&seen));
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, seen)
}

fn sender(url: String) -> HttpSender {
    HttpSender::new(&url, &url, Signer::default()).unwrap()
}

fn post(body: Bytes) -> Post<'static> {
    Post { event: "msg.notify", body, agent: false, replay: None, apart: false }
}

async fn outcome(sender: &HttpSender) -> Result<(), String> {
    sender.send(&post(Bytes::from_static(b"[1]"))).await.map_err(|err| err.to_string())
}

#[tokio::test]
async fn only_200_is_success() {
    let (url, seen) = backend(&[200, 201, 204, 500]).await;
    let sender = sender(format!("{url}/hook?k=v"));
    let answered = |text: &str| Err(format!("backend answered {text}"));
    for expected in [Ok(()), answered("201: only 200 counts"), answered("204: only 200 counts"), answered("500")] {
        assert_eq!(outcome(&sender).await, expected);
    }
    let first = (Method::POST, "k=v&event=msg.notify".into(), "application/json".into(), Bytes::from_static(b"[1]"));
    assert_eq!(seen.lock()[0], first);
}

/// Standard Webhooks: every 2xx is success, and 410 means "send nothing more". Many backends use 410 when the subject of one event is gone.
#[tokio::test]
async fn a_further_endpoint_accepts_with_any_2xx_and_leaves_when_all_gets_410() {
    let all = [&[204, 202, 410, 410, 200][..], &[410; WEBHOOK_GONE_AFTER], &[410, 200, 200, 410, 200]].concat();
    let (url, seen) = backend(all.leak()).await;
    let endpoint = |name: &str| {
        let address = Address::Http(format!("{url}/hook"));
        Endpoint::open(&config::Endpoint { address, ..settings(name) }, &ApiMetrics::new(&wk_telemetry::Metrics::new())).unwrap()
    };
    let (crm, body) = (endpoint("crm"), post(Bytes::from_static(b"[1]")));
    assert_eq!((crm.send(&body).await, crm.send(&body).await), (Ok(()), Ok(())));
    for _ in 0..2 {
        assert_eq!(crm.send(&body).await.unwrap_err().trouble, Trouble::Refused, "repeated 410s for one event count only once");
    }
    assert_eq!(crm.send(&body).await, Ok(()));
    let mut left = None;
    for number in 0..WEBHOOK_GONE_AFTER {
        assert!(left.is_none_or(|trouble| trouble == Trouble::Refused));
        left = Some(crm.send(&post(Bytes::from(format!("[{number}]")))).await.unwrap_err().trouble);
    }
    assert_eq!(left, Some(Trouble::Away));
    // The endpoint gets nothing until it accepts a request of an operator.
    let left = crm.send(&body).await.unwrap_err();
    assert!(left.trouble == Trouble::Away && left.reason.contains("wkctl webhook test crm"), "{left:?}");
    assert_eq!((seen.lock().len(), crm.health().error), (5 + WEBHOOK_GONE_AFTER, left.reason));
    assert!(crm.ask(&body).await.is_err() && crm.ask(&body).await.is_ok());
    assert_eq!((crm.send(&body).await, crm.health()), (Ok(()), Health::default()));
    // The original treats 410 like any other refusal.
    let default = endpoint("default");
    assert_eq!((default.send(&body).await.unwrap_err().trouble, default.send(&body).await), (Trouble::Refused, Ok(())));
}

/// An event that failed alone may have crashed the backend, or broken its connection.
#[tokio::test]
async fn what_travels_apart_has_a_connection_of_its_own() {
    let conns = Arc::new(Mutex::new(Vec::new()));
    let (listener, seen) = (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&conns));
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let hook = any(move |ConnectInfo(peer): ConnectInfo<std::net::SocketAddr>| async move { seen.lock().push(peer.port()) });
    let router = axum::Router::new().route("/", hook).into_make_service_with_connect_info::<std::net::SocketAddr>();
    tokio::spawn(axum::serve(listener, router).into_future());
    for apart in [false, false, true, true, false] {
        sender.send(&Post { apart, ..post(Bytes::from_static(b"[1]")) }).await.unwrap();
    }
    let conns = conns.lock().clone();
    assert!(conns[0] == conns[1] && conns[0] == conns[4] && conns[2] != conns[0] && conns[2] != conns[3], "{conns:?}");
}

#[tokio::test]
async fn a_redirect_that_loses_the_body_is_no_success() {
    let (url, seen) = backend(&[200]).await;
    for status in [300, 301, 302, 303] {
        let outcome = outcome(&sender(format!("{url}/{status}"))).await;
        assert_eq!(
            outcome.unwrap_err(),
            format!("backend answered {status} and names \"/hook\": configure the address that takes the POST itself")
        );
    }
    assert!(seen.lock().is_empty(), "no request is sent without its body: {:?}", seen.lock());
}

#[tokio::test]
async fn a_redirect_that_keeps_the_body_is_followed_to_its_end() {
    let (url, seen) = backend(&[200]).await;
    for status in [307, 308] {
        assert_eq!(outcome(&sender(format!("{url}/{status}"))).await, Ok(()));
    }
    let whole = (Method::POST, "moved".to_owned(), "application/json".to_owned(), Bytes::from_static(b"[1]"));
    assert_eq!(*seen.lock(), [whole.clone(), whole]);
    // A redirect to itself.
    assert!(outcome(&sender(format!("{url}/399"))).await.unwrap_err().starts_with("backend answered 307"));
}

#[test]
fn what_came_by_https_does_not_go_on_in_clear() {
    let [tls, clear] = ["https://h/", "http://h/"].map(|url| Url::parse(url).unwrap());
    let [from_tls, from_clear] = [&tls, &clear].map(|url| vec![url.clone()]);
    assert!(leaves_tls(&from_tls, &clear) && !leaves_tls(&from_tls, &tls) && !leaves_tls(&from_clear, &clear));
}

/// Starts a server that answers one request with these bytes and closes the connection.
fn answers_once(answer: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut conn, _) = listener.accept().unwrap();
        read_until(&mut conn, b"[1]");
        conn.write_all(answer).unwrap();
    });
    url
}

fn read_until(conn: &mut std::net::TcpStream, end: &[u8]) -> Vec<u8> {
    let mut read = Vec::new();
    while !read.ends_with(end) {
        let mut piece = [0; 4096];
        let count = conn.read(&mut piece).unwrap();
        assert!(count > 0, "the client has gone after {read:?}");
        read.extend_from_slice(&piece[..count]);
    }
    read
}

#[tokio::test]
async fn an_answer_that_breaks_off_is_no_success() {
    let broken = Err("backend answered 200 and broke off".to_owned());
    for (answer, expected) in [
        (&b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"[..], Ok(())),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", broken.clone()),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n", broken),
        // The answer ends with its connection.
        (b"HTTP/1.0 200 OK\r\n\r\nok", Ok(())),
        (b"HTTP/1.1 200", Err("http".to_owned())),
        (b"", Err("http".to_owned())),
    ] {
        assert_eq!(outcome(&sender(answers_once(answer))).await, expected, "{}", String::from_utf8_lossy(answer));
    }
}

/// COMPAT: some backends compare header names case-sensitively.
#[tokio::test]
async fn headers_are_written_as_the_original_writes_them() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let backend = tokio::task::spawn_blocking(move || {
        let (mut conn, _) = listener.accept().unwrap();
        let request = read_until(&mut conn, b"[1]");
        conn.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
        String::from_utf8(request).unwrap()
    });
    assert_eq!(outcome(&sender).await, Ok(()));
    let request = backend.await.unwrap();
    for line in ["\r\nContent-Type: application/json\r\n", "\r\nContent-Length: 3\r\n", "\r\nHost: 127.0.0.1:", "\r\nUser-Agent: WuKongIM/"]
    {
        assert!(request.contains(line), "{request}");
    }
}

/// Time is paused while the backend's thread runs, and advances only when the test says so.
#[tokio::test(start_paused = true)]
async fn an_upload_has_the_whole_time_of_the_request() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let (began, begun) = tokio::sync::oneshot::channel();
    let (go_on, told) = std::sync::mpsc::sync_channel(1);
    let backend = tokio::task::spawn_blocking(move || {
        let (mut conn, _) = listener.accept().unwrap();
        assert!(conn.read(&mut [0; 16]).unwrap() > 0, "the client has gone");
        began.send(()).unwrap();
        told.recv().unwrap();
        read_until(&mut conn, b"]");
        conn.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    });
    // More than the kernel buffers at once.
    let body = [vec![b' '; 32 << 20], b"]".to_vec()].concat();
    let sending = tokio::spawn(async move { sender.send(&post(body.into())).await });
    begun.await.unwrap();
    tokio::time::advance(WEBHOOK_TOTAL_TIMEOUT - std::time::Duration::from_secs(1)).await;
    go_on.send(()).unwrap();
    sending.await.unwrap().unwrap();
    backend.await.unwrap();
}

/// The journal's consumer must be able to distinguish a busy backend from a refusal.
#[tokio::test]
async fn a_busy_backend_is_no_refusal() {
    let failure = async |answer| {
        let sender = sender(answers_once(answer));
        let failure: Failure = sender.send(&post(Bytes::from_static(b"[1]"))).await.unwrap_err().into();
        (failure.trouble, failure.retry_after.map(|after| after.as_secs()))
    };
    for (answer, expected) in [
        (&b"HTTP/1.1 429 Slow down\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n"[..], (Trouble::Away, Some(7))),
        (b"HTTP/1.1 503 No\r\nretry-after: 9\r\ncontent-length: 0\r\n\r\n", (Trouble::Away, Some(9))),
        (b"HTTP/1.1 503 No\r\nretry-after: Fri, 31 Dec 1999 23:59:59 GMT\r\ncontent-length: 0\r\n\r\n", (Trouble::Unclear, None)),
        (b"HTTP/1.1 502 No\r\nretry-after: soon\r\ncontent-length: 0\r\n\r\n", (Trouble::Unclear, None)),
        (b"HTTP/1.1 504 No\r\ncontent-length: 0\r\n\r\n", (Trouble::TooMuch, None)),
        (b"HTTP/1.1 408 No\r\ncontent-length: 0\r\n\r\n", (Trouble::TooMuch, None)),
        (b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n", (Trouble::TooLarge, None)),
        (b"HTTP/1.1 500 No\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n", (Trouble::Refused, None)),
        (b"HTTP/1.1 404 No\r\ncontent-length: 0\r\n\r\n", (Trouble::Refused, None)),
        (b"HTTP/1.1 204 No\r\n\r\n", (Trouble::Unclear, None)),
        (b"HTTP/1.1 501 No\r\ncontent-length: 0\r\n\r\n", (Trouble::Unclear, None)),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", (Trouble::Unclear, None)),
        (b"", (Trouble::Unclear, None)),
    ] {
        assert_eq!(failure(answer).await, expected, "{}", String::from_utf8_lossy(answer));
    }
    let place = Place::new().unwrap();
    let failure: Failure = sender(format!("http://{place}")).send(&post(Bytes::new())).await.unwrap_err().into();
    assert_eq!(failure.trouble, Trouble::Away);
}

#[test]
fn the_event_joins_an_existing_query() {
    assert_eq!(event_url("http://b/hook", "msg.notify"), "http://b/hook?event=msg.notify");
    assert_eq!(event_url("http://b/hook?k=v", "msg.notify"), "http://b/hook?k=v&event=msg.notify");
}
