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
use wk_testkit::reserved_port::ReservedPort;

use super::*;
use crate::limits::WEBHOOK_410_THRESHOLD;
use crate::webhook::endpoint::{Endpoint, Health};
use crate::webhook::tests::endpoint_config;

/// Method, query, content type and body of each request that arrived.
type RequestLog = Arc<Mutex<Vec<(Method, String, String, Bytes)>>>;

/// `/hook` answers with the next status of its list. `/<status>` redirects to `/hook` with this status.
async fn start_backend(statuses: &'static [u16]) -> (String, RequestLog) {
    let hook = move |State(received): State<RequestLog>,
                     method: Method,
                     RawQuery(query): RawQuery,
                     headers: HeaderMap,
                     body: Bytes| async move {
        let content_type = headers.get("content-type").map_or("", |value| value.to_str().unwrap()).to_owned();
        let mut received = received.lock();
        received.push((method, query.unwrap_or_default(), content_type, body));
        (StatusCode::from_u16(statuses[(received.len() - 1) % statuses.len()]).unwrap(), "answer")
    };
    let redirect = |Path(status): Path<u16>| async move {
        let location = if status == 399 { "/399" } else { "/hook?moved" };
        (StatusCode::from_u16(if status == 399 { 307 } else { status }).unwrap(), [("location", location)])
    };
    let received = RequestLog::default();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = axum::Router::new()
        .route("/hook", any(hook))
        .route("/{status}", any(redirect))
        .with_state(Arc::clone(&received));
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, received)
}

fn sender(url: String) -> HttpSender {
    HttpSender::new(&url, &url, Signer::default(), 1).unwrap()
}

fn webhook_request(body: Bytes) -> WebhookRequest<'static> {
    WebhookRequest { event: "msg.notify", body, for_agent: false, replay_id: None, isolated: false }
}

async fn send_one(sender: &HttpSender) -> Result<(), String> {
    sender.send(&webhook_request(Bytes::from_static(b"[1]"))).await.map_err(|err| err.to_string())
}

#[tokio::test]
async fn only_200_is_success() {
    let (url, received) = start_backend(&[200, 201, 204, 500]).await;
    let sender = sender(format!("{url}/hook?k=v"));
    let status_error = |text: &str| Err(format!("backend answered {text}"));
    for expected in [
        Ok(()),
        status_error("201: the status must be 200"),
        status_error("204: the status must be 200"),
        status_error("500"),
    ] {
        assert_eq!(send_one(&sender).await, expected);
    }
    let first = (Method::POST, "k=v&event=msg.notify".into(), "application/json".into(), Bytes::from_static(b"[1]"));
    assert_eq!(received.lock()[0], first);
}

/// Standard Webhooks: every 2xx is success, and 410 means "send nothing more". Many backends use 410 when the subject
/// of one event is gone.
#[tokio::test]
async fn named_endpoint_accepts_2xx_and_stops_after_many_410s() {
    let statuses = [&[204, 202, 410, 410, 200][..], &[410; WEBHOOK_410_THRESHOLD], &[410, 200, 200, 410, 200]].concat();
    let (url, received) = start_backend(statuses.leak()).await;
    let endpoint = |name: &str| {
        let address = EndpointAddress::Http(format!("{url}/hook").into());
        Endpoint::open(
            &config::Endpoint { address, ..endpoint_config(name) },
            &ApiMetrics::new(&wk_telemetry::Metrics::new()),
        )
        .unwrap()
    };
    let crm = endpoint("crm");
    let request = webhook_request(Bytes::from_static(b"[1]"));
    assert_eq!((crm.send(&request).await, crm.send(&request).await), (Ok(()), Ok(())));
    for _ in 0..2 {
        assert_eq!(
            crm.send(&request).await.unwrap_err().kind,
            FailureKind::Refused,
            "repeated 410s for one event count only once"
        );
    }
    assert_eq!(crm.send(&request).await, Ok(()));
    let mut failure = None;
    for index in 0..WEBHOOK_410_THRESHOLD {
        assert!(failure.is_none_or(|kind| kind == FailureKind::Refused));
        failure = Some(crm.send(&webhook_request(Bytes::from(format!("[{index}]")))).await.unwrap_err().kind);
    }
    assert_eq!(failure, Some(FailureKind::Unavailable));
    // The endpoint gets nothing until it accepts a request of an operator.
    let failure = crm.send(&request).await.unwrap_err();
    assert!(failure.kind == FailureKind::Unavailable, "{failure:?}");
    assert!(failure.reason.contains("wkctl webhook test crm"), "{failure:?}");
    assert_eq!((received.lock().len(), crm.health().error), (5 + WEBHOOK_410_THRESHOLD, failure.reason));
    assert!(crm.force_send(&request).await.is_err());
    assert!(crm.force_send(&request).await.is_ok());
    assert_eq!((crm.send(&request).await, crm.health()), (Ok(()), Health::default()));
    // The original treats 410 like any other refusal.
    let default = endpoint("default");
    assert_eq!(
        (default.send(&request).await.unwrap_err().kind, default.send(&request).await),
        (FailureKind::Refused, Ok(()))
    );
}

/// An event that failed alone may have crashed the backend, or broken its connection.
#[tokio::test]
async fn isolated_request_uses_its_own_connection() {
    let conns = Arc::new(Mutex::new(Vec::new()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let recorded_ports = Arc::clone(&conns);
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let hook = any(move |ConnectInfo(peer): ConnectInfo<std::net::SocketAddr>| async move {
        recorded_ports.lock().push(peer.port())
    });
    let router = axum::Router::new().route("/", hook).into_make_service_with_connect_info::<std::net::SocketAddr>();
    tokio::spawn(axum::serve(listener, router).into_future());
    for isolated in [false, false, true, true, false] {
        sender.send(&WebhookRequest { isolated, ..webhook_request(Bytes::from_static(b"[1]")) }).await.unwrap();
    }
    let conns = conns.lock().clone();
    assert!(conns[0] == conns[1], "{conns:?}");
    assert!(conns[0] == conns[4], "{conns:?}");
    assert!(conns[2] != conns[0], "{conns:?}");
    assert!(conns[2] != conns[3], "{conns:?}");
}

#[tokio::test]
async fn redirect_that_drops_the_body_is_a_failure() {
    let (url, received) = start_backend(&[200]).await;
    for status in [300, 301, 302, 303] {
        let result = send_one(&sender(format!("{url}/{status}"))).await;
        assert_eq!(
            result.unwrap_err(),
            format!(
                "backend answered {status} with a redirect to \"/hook\", which is not followed: configure the final URL"
            )
        );
    }
    assert!(received.lock().is_empty(), "no request is sent without its body: {:?}", received.lock());
}

#[tokio::test]
async fn follows_307_and_308_redirects() {
    let (url, received) = start_backend(&[200]).await;
    for status in [307, 308] {
        assert_eq!(send_one(&sender(format!("{url}/{status}"))).await, Ok(()));
    }
    let expected = (Method::POST, "moved".to_owned(), "application/json".to_owned(), Bytes::from_static(b"[1]"));
    assert_eq!(*received.lock(), [expected.clone(), expected]);
    // A redirect to itself.
    assert!(send_one(&sender(format!("{url}/399"))).await.unwrap_err().starts_with("backend answered 307"));
}

#[test]
fn detects_redirect_from_https_to_http() {
    let [tls, plain] = ["https://h/", "http://h/"].map(|url| Url::parse(url).unwrap());
    let [from_tls, from_plain] = [&tls, &plain].map(|url| vec![url.clone()]);
    assert!(is_tls_downgrade(&from_tls, &plain));
    assert!(!is_tls_downgrade(&from_tls, &tls));
    assert!(!is_tls_downgrade(&from_plain, &plain));
}

/// Starts a server that answers one request with these bytes and closes the connection.
fn serve_once(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut conn, _) = listener.accept().unwrap();
        read_until(&mut conn, b"[1]");
        conn.write_all(response).unwrap();
    });
    url
}

fn read_until(conn: &mut std::net::TcpStream, end: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    while !received.ends_with(end) {
        let mut chunk = [0; 4096];
        let count = conn.read(&mut chunk).unwrap();
        assert!(count > 0, "the client disconnected after {received:?}");
        received.extend_from_slice(&chunk[..count]);
    }
    received
}

#[tokio::test]
async fn truncated_response_is_a_failure() {
    let broken = Err("backend answered 200, but the response was incomplete".to_owned());
    for (response, expected) in [
        (&b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"[..], Ok(())),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", broken.clone()),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n", broken),
        // The response ends with its connection.
        (b"HTTP/1.0 200 OK\r\n\r\nok", Ok(())),
        (b"HTTP/1.1 200", Err("http".to_owned())),
        (b"", Err("http".to_owned())),
    ] {
        assert_eq!(send_one(&sender(serve_once(response))).await, expected, "{}", String::from_utf8_lossy(response));
    }
}

/// COMPAT: some backends compare header names case-sensitively.
#[tokio::test]
async fn header_names_are_title_case_like_the_original() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let server = tokio::task::spawn_blocking(move || {
        let (mut conn, _) = listener.accept().unwrap();
        let request = read_until(&mut conn, b"[1]");
        conn.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
        String::from_utf8(request).unwrap()
    });
    assert_eq!(send_one(&sender).await, Ok(()));
    let request = server.await.unwrap();
    for line in [
        "\r\nContent-Type: application/json\r\n",
        "\r\nContent-Length: 3\r\n",
        "\r\nHost: 127.0.0.1:",
        "\r\nUser-Agent: WuKongIM/",
    ] {
        assert!(request.contains(line), "{request}");
    }
}

/// Time is paused while the backend's thread runs, and advances only when the test says so.
#[tokio::test(start_paused = true)]
async fn slow_upload_may_use_the_total_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sender = sender(format!("http://{}", listener.local_addr().unwrap()));
    let (started_tx, started_rx) = tokio::sync::oneshot::channel();
    let (resume_tx, resume_rx) = std::sync::mpsc::sync_channel(1);
    let server = tokio::task::spawn_blocking(move || {
        let (mut conn, _) = listener.accept().unwrap();
        assert!(conn.read(&mut [0; 16]).unwrap() > 0, "the client disconnected");
        started_tx.send(()).unwrap();
        resume_rx.recv().unwrap();
        read_until(&mut conn, b"]");
        conn.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    });
    // More than the kernel buffers at once.
    let body = [vec![b' '; 32 << 20], b"]".to_vec()].concat();
    let sending = tokio::spawn(async move { sender.send(&webhook_request(body.into())).await });
    started_rx.await.unwrap();
    tokio::time::advance(WEBHOOK_TOTAL_TIMEOUT - std::time::Duration::from_secs(1)).await;
    resume_tx.send(()).unwrap();
    sending.await.unwrap().unwrap();
    server.await.unwrap();
}

/// The journal's consumer must be able to distinguish a busy backend from a refusal.
#[tokio::test]
async fn classifies_http_statuses_and_retry_after() {
    let failure = async |response| {
        let sender = sender(serve_once(response));
        let failure: Failure = sender.send(&webhook_request(Bytes::from_static(b"[1]"))).await.unwrap_err().into();
        (failure.kind, failure.retry_after.map(|after| after.as_secs()))
    };
    for (response, expected) in [
        (
            &b"HTTP/1.1 429 Slow down\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n"[..],
            (FailureKind::Unavailable, Some(7)),
        ),
        (b"HTTP/1.1 503 No\r\nretry-after: 9\r\ncontent-length: 0\r\n\r\n", (FailureKind::Unavailable, Some(9))),
        (
            b"HTTP/1.1 503 No\r\nretry-after: Fri, 31 Dec 1999 23:59:59 GMT\r\ncontent-length: 0\r\n\r\n",
            (FailureKind::UnknownOutcome, None),
        ),
        (b"HTTP/1.1 502 No\r\nretry-after: soon\r\ncontent-length: 0\r\n\r\n", (FailureKind::UnknownOutcome, None)),
        (b"HTTP/1.1 504 No\r\ncontent-length: 0\r\n\r\n", (FailureKind::Overloaded, None)),
        (b"HTTP/1.1 408 No\r\ncontent-length: 0\r\n\r\n", (FailureKind::Overloaded, None)),
        (b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n", (FailureKind::TooLarge, None)),
        (b"HTTP/1.1 500 No\r\nretry-after: 7\r\ncontent-length: 0\r\n\r\n", (FailureKind::Refused, None)),
        (b"HTTP/1.1 404 No\r\ncontent-length: 0\r\n\r\n", (FailureKind::Refused, None)),
        (b"HTTP/1.1 204 No\r\n\r\n", (FailureKind::UnknownOutcome, None)),
        (b"HTTP/1.1 501 No\r\ncontent-length: 0\r\n\r\n", (FailureKind::UnknownOutcome, None)),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", (FailureKind::UnknownOutcome, None)),
        (b"", (FailureKind::UnknownOutcome, None)),
    ] {
        assert_eq!(failure(response).await, expected, "{}", String::from_utf8_lossy(response));
    }
    let addr = ReservedPort::new().unwrap();
    let failure: Failure =
        sender(format!("http://{addr}")).send(&webhook_request(Bytes::new())).await.unwrap_err().into();
    assert_eq!(failure.kind, FailureKind::Unavailable);
}

#[test]
fn event_is_appended_to_an_existing_query() {
    assert_eq!(event_url("http://b/hook", "msg.notify"), "http://b/hook?event=msg.notify");
    assert_eq!(event_url("http://b/hook?k=v", "msg.notify"), "http://b/hook?k=v&event=msg.notify");
}
