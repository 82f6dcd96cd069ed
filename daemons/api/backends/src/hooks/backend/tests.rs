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
use wk_testkit::place::Place;
use wk_types::{ChannelType, ConnId, Reason};

use super::*;

/// Creates questions about messages with these payloads.
fn asks<'a>(payloads: &[&'a [u8]]) -> Vec<Ask<'a>> {
    let ask = |payload: &&'a [u8]| {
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
        Ask { number: 1, until_ms: 0, conn, device, channel_type, channel_id: "g", message }
    };
    payloads.iter().map(ask).collect()
}

/// A backend that fails on "poison" (cG9pc29u) and refuses "bad" (YmFk). Counts its requests.
async fn moderate(requests: Arc<Mutex<Vec<usize>>>, body: Body) -> (StatusCode, String) {
    let messages: Vec<Value> = serde_json::from_slice(&body).expect("an array");
    requests.lock().push(messages.len());
    let has = |payload: &str| messages.iter().any(|message| message["payload"] == payload);
    if has("cG9pc29u") {
        return (StatusCode::INTERNAL_SERVER_ERROR, "Traceback".into());
    }
    if has("bGF0ZQ==") {
        std::future::pending::<()>().await;
    }
    let said: Vec<Value> = messages.iter().map(|message| serde_json::json!({"allow": message["payload"] != "YmFk"})).collect();
    (StatusCode::OK, serde_json::to_string(&said).expect("json"))
}

fn serve(listener: TcpListener) -> Arc<Mutex<Vec<usize>>> {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let counted = Arc::clone(&requests);
    let app = Router::new().route("/ask", post(move |body: Body| moderate(Arc::clone(&counted), body)));
    tokio::spawn(async move { axum::serve(listener, app).await });
    requests
}

/// A timeout that is reached only if the backend never answers.
const PATIENCE: Duration = Duration::from_secs(60);
const REFUSED: Option<Decision> = Some(Decision::Refuse(Reason::NOT_ALLOW_SEND));

#[tokio::test]
async fn one_message_that_the_backend_cannot_stand_costs_no_other_its_answer() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/ask", listener.local_addr().unwrap());
    let requests = serve(listener);
    let backend = Backend::new(url, PATIENCE, &[], LastAnswer::default()).unwrap();
    let until = Instant::now() + PATIENCE;
    let said = backend.ask_until(&asks(&[b"hi", b"bad", b"poison", b"ho"]), until).await;
    assert_eq!(said, [Some(Decision::Allow), REFUSED, None, Some(Decision::Allow)]);
    assert_eq!(backend.last.why().as_deref(), Some("the backend answered 500: only 200 counts"));
    let mut sizes = requests.lock().clone();
    sizes.sort_unstable();
    assert_eq!(sizes, [1, 1, 2, 2, 4]);
    // The deadline of all questions has passed, so nothing is asked again.
    requests.lock().clear();
    let said = backend.ask_until(&asks(&[b"late", b"hi"]), Instant::now() + Duration::from_secs(5)).await;
    assert_eq!((said, requests.lock().len()), (vec![None, None], 1));
}

#[tokio::test]
async fn a_backend_that_starts_anew_is_waited_for() {
    let place = Place::new().unwrap();
    let backend = Backend::new(format!("http://{place}/ask"), PATIENCE, &[], LastAnswer::default()).unwrap();
    let (asks, until) = (asks(&[b"bad"]), Instant::now() + PATIENCE);
    let comes_back = async {
        tokio::time::sleep(HOOK_PAUSE * 3).await;
        serve(TcpListener::bind(place.addr()).await.unwrap())
    };
    let (said, requests) = tokio::join!(backend.ask_until(&asks, until), comes_back);
    assert_eq!((said, requests.lock().len()), (vec![REFUSED], 1));
}

#[tokio::test]
async fn the_log_has_no_key_of_a_hook_that_is_away() {
    let place = Place::new().unwrap();
    let backend = Backend::new(format!("http://{place}/ask?key=hunter2"), PATIENCE, &[], LastAnswer::default()).unwrap();
    let fault = backend.once(Bytes::new()).await.unwrap_err();
    let told = format!("{fault:?} {:?}", std::error::Error::source(&fault).map(ToString::to_string));
    assert!(matches!(fault, Fault::Http(_)) && !told.contains("hunter2"), "{told}");
}

#[tokio::test]
async fn a_hook_that_is_away_is_known_from_the_first_message_on() {
    let (place, last) = (Place::new().unwrap(), LastAnswer::default());
    let backend = Backend::new(format!("http://{place}/ask"), PATIENCE, &[], last.clone()).unwrap();
    assert_eq!(backend.ask_until(&asks(&[b"hi"]), Instant::now() + HOOK_PAUSE).await, [None]);
    assert!(last.is_missing() && last.why().is_none());
}

#[tokio::test]
async fn requests_are_signed() {
    const KEY: &[u8] = b"0123456789abcdef01234567";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/ask", listener.local_addr().unwrap());
    let answer = async |headers: HeaderMap, body: Body| {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let signed = [header("webhook-id"), ".", header("webhook-timestamp"), "."].concat();
        let signature = header("webhook-signature").strip_prefix("v1,").and_then(|text| STANDARD.decode(text).ok());
        let key = hmac::Key::new(hmac::HMAC_SHA256, KEY);
        let ours = hmac::verify(&key, &[signed.as_bytes(), &body].concat(), &signature.unwrap_or_default()).is_ok();
        format!(r#"[{{"allow":{ours}}}]"#)
    };
    tokio::spawn(async move { axum::serve(listener, Router::new().route("/ask", post(answer))).await });
    let until = Instant::now() + PATIENCE;
    for (keys, said) in [(vec![KEY.to_vec()], Some(Decision::Allow)), (vec![], REFUSED)] {
        let backend = Backend::new(url.clone(), PATIENCE, &keys, LastAnswer::default()).unwrap();
        assert_eq!(backend.ask_until(&asks(&[b"hi"]), until).await, [said]);
    }
}
