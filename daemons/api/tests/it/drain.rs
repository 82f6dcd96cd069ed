//! Tests that a stop loses no accepted request.

use std::sync::atomic::Ordering;

use serde_json::json;
use wk_testkit::http::Api;

use crate::process::{ApiProcess, eventually};

#[tokio::test]
async fn in_flight_send_completes_before_exit() {
    let mut api_process = ApiProcess::start("").await;
    api_process.admit().await;
    api_process.peers.state.is_holding.store(true, Ordering::SeqCst);
    let sending = tokio::spawn({
        let http = api_process.http.clone();
        async move { http.post("/message/send", &json!({"channel_id": "g1", "channel_type": 2, "payload": "aGk="})).await }
    });
    eventually(|| (api_process.peers.held_count() == 1).then_some(())).await;
    assert!(api_process.in_flight().await.unsettled >= 1);
    api_process.quiesce().await;
    let (status, body) = api_process.http.get("/route").await.unwrap();
    assert_eq!((status, body.as_str()), (503, r#"{"msg":"server is stopping","status":503}"#));
    assert_eq!(api_process.manager.get("/healthz").await.unwrap().0, 200);
    api_process.terminate();
    api_process.peers.release();
    let (status, response) = sending.await.unwrap().unwrap();
    assert_eq!((status, api_process.exit_code().await), (200, Some(0)), "{response}");
    let stored: Vec<_> =
        api_process.peers.state.log.lock().iter().map(|(.., id)| response["data"]["message_id"] == *id).collect();
    assert_eq!(stored, [true], "the message that was answered, and no other");
}

#[tokio::test]
async fn listener_stays_open_for_next_generation() {
    let mut api_process = ApiProcess::start("").await;
    api_process.admit().await;
    assert_eq!(api_process.http.get("/route").await.unwrap().0, 200);
    api_process.terminate();
    assert_eq!(api_process.exit_code().await, Some(0));
    // No process accepts connections, so the request waits in the listener's queue, and is not refused. Use a new
    // connection, because an open one might still get an answer.
    let new_client = Api::new(api_process.http.base_url()).unwrap();
    let waiting = tokio::time::timeout(std::time::Duration::from_millis(300), new_client.get("/route")).await;
    assert!(waiting.is_err(), "{waiting:?}");
}

#[tokio::test]
async fn stop_before_ready_exits_cleanly() {
    let mut api_process = ApiProcess::start("").await;
    api_process.terminate();
    assert_eq!(api_process.exit_code().await, Some(0));
}
