//! Tests that a stop loses no accepted request.

use std::sync::atomic::Ordering;

use serde_json::json;
use wk_testkit::eventually;
use wk_testkit::http::Api;

use crate::process::ApiProcess;

#[tokio::test]
async fn in_flight_send_completes_before_exit() {
    let mut process = ApiProcess::start("").await;
    process.allow_clients().await;
    process.peers.state.is_paused.store(true, Ordering::SeqCst);
    let sending = tokio::spawn({
        let http = process.http.clone();
        async move { http.post("/message/send", &json!({"channel_id": "g1", "channel_type": 2, "payload": "aGk="})).await }
    });
    eventually(|| (process.peers.queued_count() == 1).then_some(())).await;
    assert!(process.in_flight().await.unsettled >= 1);
    process.quiesce().await;
    let (status, body) = process.http.get("/route").await.unwrap();
    assert_eq!((status, body.as_str()), (503, r#"{"msg":"server is stopping","status":503}"#));
    assert_eq!(process.manager.get("/healthz").await.unwrap().0, 200);
    process.terminate();
    process.peers.resume();
    let (status, response) = sending.await.unwrap().unwrap();
    assert_eq!((status, process.exit_code().await), (200, Some(0)), "{response}");
    let stored: Vec<_> =
        process.peers.cluster.all_message_ids().iter().map(|id| response["data"]["message_id"] == *id).collect();
    assert_eq!(stored, [true], "the message that was answered, and no other");
}

#[tokio::test]
async fn listener_stays_open_for_next_generation() {
    let mut process = ApiProcess::start("").await;
    process.allow_clients().await;
    assert_eq!(process.http.get("/route").await.unwrap().0, 200);
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
    // No process accepts connections, so the request waits in the listener's queue, and is not refused. Use a new
    // connection, because an open one might still get an answer.
    let new_client = Api::new(process.http.base_url()).unwrap();
    let waiting = tokio::time::timeout(std::time::Duration::from_millis(300), new_client.get("/route")).await;
    assert!(waiting.is_err(), "{waiting:?}");
}

#[tokio::test]
async fn stop_before_ready_exits_cleanly() {
    let mut process = ApiProcess::start("").await;
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
}
