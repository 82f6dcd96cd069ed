//! Tests a running process: requests, webhooks, metrics and restarts.

use std::sync::atomic::Ordering;

use serde_json::json;
use tokio::time::timeout;
use wk_api::limits::EARLY_ACCEPT_DELAY;
use wk_proto::api::v1::Request;
use wk_testkit::webhook_sink::WebhookSink;
use wk_testkit::{TEST_TIMEOUT, eventually};

use crate::process::ApiProcess;

#[tokio::test]
async fn requests_reach_workers_log_and_webhook() {
    let webhook_sink = WebhookSink::start().await.unwrap();
    let mut process = ApiProcess::start(&webhook_sink.url()).await;
    process.allow_clients().await;
    assert_eq!(process.http.get("/health").await.unwrap(), (200, r#"{"status":"ok"}"#.into()));
    process.http.set_token("u1", "t1", 0).await.unwrap();
    assert_eq!(process.peers.state.tokens.lock()[0].token, "t1");
    process.http.create_group("g1", &["u1", "u2"]).await.unwrap();
    assert!(!process.peers.state.changes.lock().is_empty());
    let online = process.http.post("/user/onlinestatus", &json!(["u1"])).await.unwrap();
    assert_eq!(online, (200, json!([{"uid": "u1", "device_flag": 1, "online": 1}])));

    let mut ids = Vec::new();
    for n in 0..5 {
        let send_body = json!({"from_uid": "u1", "channel_id": "u2", "channel_type": 1, "payload": "aGk=",
            "client_msg_no": format!("n{n}")});
        let response = process.http.post_ok("/message/send", &send_body).await.unwrap();
        ids.push(response["data"]["message_id"].as_i64().unwrap());
    }
    let history = process.http.history("u2", "u1", 1).await.unwrap();
    assert_eq!(history.iter().map(|m| m["message_id"].as_i64().unwrap()).collect::<Vec<_>>(), ids);
    assert_eq!(history[4]["message_seq"], 5);
    assert_eq!(history[0]["channel_id"], "u2");

    let delivered = webhook_sink.wait_messages(|messages| messages.len() == 5).await.unwrap();
    assert_eq!(delivered.iter().map(|m| m["message_id"].as_i64().unwrap()).collect::<Vec<_>>(), ids);
    eventually(|| (process.peers.cluster.cursor("webhook", 0, 0xffff) == Some(5)).then_some(())).await;
    let (status, page) = process.manager.get("/metrics").await.unwrap();
    assert_eq!(status, 200);
    assert!(page.contains("wk_api_webhook_messages_total{daemon=\"api\",slot=\"0\"} 5\n"), "{page}");
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
}

/// All tests here run without CA certificates. Only a webhook with HTTPS needs them.
#[tokio::test]
async fn https_webhook_without_ca_certificates_fails_startup() {
    assert_eq!(ApiProcess::startup_exit_code("https://localhost/hook").await, Some(78));
}

#[tokio::test]
async fn charts_work_without_ca_certificates() {
    let prometheus = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", prometheus.local_addr().unwrap());
    let handler = async || r#"{"data":{"result":[{"metric":{},"values":[[10,"4"]]}]}}"#;
    tokio::spawn(async move { axum::serve(prometheus, axum::Router::new().fallback(handler)).await });
    let mut process = ApiProcess::start(&url).await;
    process.allow_clients().await;
    let login =
        process.manager.post_ok("/manager/login", &json!({"username": "ann", "password": "pwd"})).await.unwrap();
    let token = login["token"].as_str().unwrap();
    let (status, chart) = process.manager.get(&format!("/metrics/app?Authorization={token}")).await.unwrap();
    assert_eq!(status, 200, "{chart}");
    assert!(chart.contains(r#""conn_count":4"#), "{chart}");
}

#[tokio::test]
async fn fenced_call_is_retried() {
    let mut process = ApiProcess::start("").await;
    process.allow_clients().await;
    process.peers.state.fenced_calls.store(3, Ordering::SeqCst);
    process.http.set_token("u1", "t1", 0).await.unwrap();
    assert_eq!(process.peers.state.tokens.lock().len(), 1);
    let (_, page) = process.manager.get("/metrics").await.unwrap();
    assert!(page.contains("wk_api_owner_retries_total{daemon=\"api\",slot=\"0\"} 3\n"), "{page}");
}

#[tokio::test]
async fn webhooks_resume_at_cursor_after_kill() {
    let webhook_sink = WebhookSink::start().await.unwrap();
    let mut process = ApiProcess::start(&webhook_sink.url()).await;
    process.allow_clients().await;
    webhook_sink.set_hanging(true);
    let send_body = json!({"from_uid": "u1", "channel_id": "g1", "channel_type": 2, "payload": "aGk="});
    for _ in 0..3 {
        process.http.post_ok("/message/send", &send_body).await.unwrap();
    }
    assert!(webhook_sink.messages().is_empty());
    let mut process = process.kill_and_restart(&webhook_sink.url()).await;
    webhook_sink.set_hanging(false);
    process.allow_clients().await;
    process.http.post_ok("/message/send", &send_body).await.unwrap();
    let distinct_seqs = |messages: &[serde_json::Value]| {
        let mut seqs: Vec<i64> = messages.iter().filter_map(|m| m["message_seq"].as_i64()).collect();
        seqs.sort_unstable();
        seqs.dedup();
        seqs
    };
    let delivered = webhook_sink.wait_messages(|messages| distinct_seqs(messages).len() == 4).await.unwrap();
    assert_eq!(distinct_seqs(&delivered), [1, 2, 3, 4]);
}

#[tokio::test]
async fn failed_store_returns_an_error() {
    let mut process = ApiProcess::start("").await;
    process.allow_clients().await;
    process.peers.state.is_failing.store(true, Ordering::SeqCst);
    let send_body = json!({"channel_id": "g1", "channel_type": 2, "payload": "aGk="});
    let response = process.http.post("/message/send", &send_body).await.unwrap();
    assert_eq!(
        response,
        (
            400,
            json!({"msg": "发送消息失败！", "status": 400, "hint": "the request failed on the server: see its log for the \
             cause"})
        )
    );
    process.peers.state.is_failing.store(false, Ordering::SeqCst);
    process.http.post_ok("/message/send", &send_body).await.unwrap();
    assert_eq!(process.peers.cluster.all_message_ids().len(), 1);
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
}

#[tokio::test]
async fn business_port_answers_probes_before_clients_are_allowed() {
    let mut process = ApiProcess::start("").await;
    let http = process.http.clone();
    let waiting = tokio::spawn(async move { http.get("/route").await.unwrap().0 });
    assert_eq!(process.http.get("/readyz").await.unwrap().0, 503);
    assert_eq!(process.http.get("/healthz").await.unwrap().0, 200);
    assert!(!waiting.is_finished());
    process.allow_clients().await;
    assert_eq!(waiting.await.unwrap(), 200);
    assert_eq!(process.http.get("/readyz").await.unwrap().0, 200);
}

#[tokio::test]
async fn failed_restart_on_a_serving_node_leaves_connections_in_the_queue() {
    let process = ApiProcess::start("").await;
    process.peers.state.accepts_clients.store(true, Ordering::SeqCst);
    let mut process = process.kill_and_restart("").await;
    let http = process.http.clone();
    let mut waiting = tokio::spawn(async move { http.get("/healthz").await.is_ok() });
    assert!(timeout(EARLY_ACCEPT_DELAY * 2, &mut waiting).await.is_err());
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
    assert!(!waiting.is_finished());
}

#[tokio::test]
async fn internal_request_succeeds_once_clients_are_allowed() {
    let mut process = ApiProcess::start("").await;
    let api = process.internal_client();
    let send_body = json!({"from_uid": "u1", "channel_id": "u2", "channel_type": 1, "payload": "aGk="});
    let request = Request {
        method: "POST".into(),
        target: "/message/send".into(),
        headers: Vec::new(),
        body: send_body.to_string().into(),
    };
    let pending_call = tokio::spawn(async move { api.call(request, TEST_TIMEOUT).await });
    process.allow_clients().await;
    let response = pending_call.await.unwrap().unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(process.peers.cluster.all_message_ids().len(), 1);
    process.terminate();
    assert_eq!(process.exit_code().await, Some(0));
}
