use std::sync::Arc;

use axum::Router;
use axum::body::Bytes as Body;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use ring::hmac;
use serde_json::Value;
use tokio::net::TcpListener;
use wk_link::item::Device;
use wk_link::record::Message;
use wk_testkit::reserved_port::ReservedPort;
use wk_types::{ChannelType, ConnId, Reason};

use super::*;

/// Creates checks about messages with these payloads.
fn hook_requests<'a>(payloads: &[&'a [u8]]) -> Vec<HookRequest<'a>> {
    let to_request = |payload: &&'a [u8]| {
        let message = Message {
            message_id: 7,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 1,
            from_uid: "ann",
            client_msg_no: "",
            topic: "",
            stream_no: "",
            payload,
        };
        let conn = ConnId(1);
        let device = Device::default();
        let channel_type = ChannelType::GROUP;
        HookRequest { request_id: 1, deadline_ms: 0, conn, device, channel_type, channel_id: "g", message }
    };
    payloads.iter().map(to_request).collect()
}

/// A backend that fails on "poison" (cG9pc29u) and refuses "bad" (YmFk). Counts its requests.
async fn moderation_handler(requests: Arc<Mutex<Vec<usize>>>, body: Body) -> (StatusCode, String) {
    let messages: Vec<Value> = serde_json::from_slice(&body).expect("an array");
    requests.lock().push(messages.len());
    let has_payload = |payload: &str| messages.iter().any(|message| message["payload"] == payload);
    if has_payload("cG9pc29u") {
        return (StatusCode::INTERNAL_SERVER_ERROR, "Traceback".into());
    }
    if has_payload("bGF0ZQ==") {
        std::future::pending::<()>().await;
    }
    let decisions: Vec<Value> =
        messages.iter().map(|message| serde_json::json!({"allow": message["payload"] != "YmFk"})).collect();
    (StatusCode::OK, serde_json::to_string(&decisions).expect("json"))
}

fn serve(listener: TcpListener) -> Arc<Mutex<Vec<usize>>> {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&requests);
    let app = Router::new().route("/ask", post(move |body: Body| moderation_handler(Arc::clone(&recorded), body)));
    tokio::spawn(async move { axum::serve(listener, app).await });
    requests
}

/// A timeout that is reached only if the backend never answers.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
const REFUSED: Option<Decision> = Some(Decision::Refuse(Reason::NOT_ALLOW_SEND));

#[tokio::test]
async fn failed_batch_is_bisected_to_isolate_a_bad_message() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/ask", listener.local_addr().unwrap());
    let requests = serve(listener);
    let client = HookClient::new(url, LONG_TIMEOUT, &[], LastResponse::default()).unwrap();
    let deadline = Instant::now() + LONG_TIMEOUT;
    let decisions = client.check_until(&hook_requests(&[b"hi", b"bad", b"poison", b"ho"]), deadline).await;
    assert_eq!(decisions, [Some(Decision::Allow), REFUSED, None, Some(Decision::Allow)]);
    assert_eq!(client.last_response.parse_error().as_deref(), Some("the backend answered 500: the status must be 200"));
    let mut sizes = requests.lock().clone();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 1, 2, 2, 4]);
    // The deadline of all checks has passed, so nothing is asked again.
    requests.lock().clear();
    let decisions =
        client.check_until(&hook_requests(&[b"late", b"hi"]), Instant::now() + Duration::from_secs(5)).await;
    assert_eq!((decisions, requests.lock().len()), (vec![None, None], 1));
}

#[tokio::test]
async fn retries_while_the_backend_restarts() {
    let addr = ReservedPort::new().unwrap();
    let client = HookClient::new(format!("http://{addr}/ask"), LONG_TIMEOUT, &[], LastResponse::default()).unwrap();
    let pending = hook_requests(&[b"bad"]);
    let deadline = Instant::now() + LONG_TIMEOUT;
    let restart = async {
        tokio::time::sleep(HOOK_RETRY_DELAY * 3).await;
        serve(TcpListener::bind(addr.addr()).await.unwrap())
    };
    let (decisions, requests) = tokio::join!(client.check_until(&pending, deadline), restart);
    assert_eq!((decisions, requests.lock().len()), (vec![REFUSED], 1));
}

#[tokio::test]
async fn connection_error_omits_the_url_secret() {
    let addr = ReservedPort::new().unwrap();
    let client =
        HookClient::new(format!("http://{addr}/ask?key=hunter2"), LONG_TIMEOUT, &[], LastResponse::default()).unwrap();
    let fault = client.post_once(Bytes::new()).await.unwrap_err();
    let logged = format!("{fault:?} {:?}", std::error::Error::source(&fault).map(ToString::to_string));
    assert!(matches!(fault, HookFault::Http(_)), "{logged}");
    assert!(!logged.contains("hunter2"), "{logged}");
}

#[tokio::test]
async fn unreachable_hook_is_recorded_on_first_failure() {
    let addr = ReservedPort::new().unwrap();
    let last_response = LastResponse::default();
    let client = HookClient::new(format!("http://{addr}/ask"), LONG_TIMEOUT, &[], last_response.clone()).unwrap();
    assert_eq!(client.check_until(&hook_requests(&[b"hi"]), Instant::now() + HOOK_RETRY_DELAY).await, [None]);
    assert!(last_response.is_missing());
    assert!(last_response.parse_error().is_none());
}

#[tokio::test]
async fn requests_are_signed() {
    const KEY: &[u8] = b"0123456789abcdef01234567";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/ask", listener.local_addr().unwrap());
    let handler = async |headers: HeaderMap, body: Body| {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let signed_prefix = [header("webhook-id"), ".", header("webhook-timestamp"), "."].concat();
        let signature = header("webhook-signature").strip_prefix("v1,").and_then(|text| STANDARD.decode(text).ok());
        let key = hmac::Key::new(hmac::HMAC_SHA256, KEY);
        let is_valid =
            hmac::verify(&key, &[signed_prefix.as_bytes(), &body].concat(), &signature.unwrap_or_default()).is_ok();
        format!(r#"[{{"allow":{is_valid}}}]"#)
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/ask", post(handler))).await });
    let deadline = Instant::now() + LONG_TIMEOUT;
    for (keys, expected) in [(vec![KEY.to_vec()], Some(Decision::Allow)), (vec![], REFUSED)] {
        let client = HookClient::new(url.clone(), LONG_TIMEOUT, &keys, LastResponse::default()).unwrap();
        assert_eq!(client.check_until(&hook_requests(&[b"hi"]), deadline).await, [expected]);
    }
}
