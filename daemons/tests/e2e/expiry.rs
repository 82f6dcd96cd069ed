//! Disappearing messages. The model test of chats combines them with all other changes, and `wrong_clock` has the tests
//! with wrong clocks.

mod notices;
mod old_data;
mod overdue;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::webhook_sink::WebhookSink;

fn message(group: &str, text: &str, expire_s: u32) -> Value {
    let payload = json!({"type": 1, "content": text, "mention": {"all": expire_s == 1}});
    json!({"from_uid": "ann", "channel_id": group, "channel_type": 2, "client_msg_no": text, "expire": expire_s,
        "header": {"red_dot": 1}, "payload": STANDARD.encode(payload.to_string())})
}

/// Sends a text, which is also its `client_msg_no`.
pub(crate) async fn send(api: &Api, group: &str, text: &str, expire_s: u32) -> anyhow::Result<Value> {
    api.post_ok("/message/send", &message(group, text, expire_s)).await
}

fn texts(messages: &[Value]) -> Vec<&str> {
    messages.iter().filter_map(|message| message["client_msg_no"].as_str()).collect()
}

/// Waits until a group has exactly these messages.
pub(crate) async fn wait_history(api: &Api, group: &str, expected: &[&str]) -> anyhow::Result<()> {
    let check = async || {
        let history = api.history("ben", group, 2).await?;
        anyhow::ensure!(texts(&history) == expected, "{group} has {:?}, not {expected:?}", texts(&history));
        Ok(())
    };
    Poller::DEFAULT.retry(check).await
}

#[tokio::test]
async fn expired_message_leaves_all_responses_and_waiting_events() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    sink.set_status(503);
    let events = "[msg.notify, msg.offline, msg.updated]";
    let extra_yaml = format!("webhook: {{httpAddr: '{}', focusEvents: {events}}}", sink.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    api.create_group("team", &["ann", "ben"]).await?;
    send(&api, "team", "old secret", 0).await?;
    send(&api, "team", "lasting secret", u32::MAX).await?;
    let sent_ms = unix_ms();
    let sent = send(&api, "team", "brief secret", 1).await?;
    let mut command = message("team", "command", 1);
    command["header"]["sync_once"] = json!(1);
    api.post_ok("/message/send", &command).await?;
    wait_history(&api, "team", &["old secret", "lasting secret"]).await?;
    assert!(unix_ms() >= sent_ms + 1_000, "the message has lived for its whole time");

    let chat = api.post_ok("/conversation/sync", &json!({"uid": "ben", "msg_count": 1})).await?[0].take();
    assert_eq!(chat["last_client_msg_no"], "lasting secret");
    assert_eq!(chat["unread"], 2);
    assert_eq!(chat.get("mention_seq"), None);
    assert_eq!(api.post_ok("/conversations/unread", &json!({"uids": ["ben"]})).await?[0]["unread"], 2);
    let found = api.post_ok("/message/search", &json!({"uid": "ben", "text": "secret"})).await?;
    assert_eq!(texts(found["messages"].as_array().context("messages")?), ["lasting secret", "old secret"]);
    assert_eq!(
        send(&api, "team", "brief secret", 1).await?["message_id"],
        sent["message_id"],
        "a retry stores nothing"
    );
    let has_no_command = async || Ok(api.post_ok("/message/sync", &json!({"uid": "ben"})).await? == json!([]));
    Poller::DEFAULT.until_true("the expiry of the command", has_no_command).await?;

    // The kill ends any request that has the old text.
    node.kill_and_wait_ready("api@0").await?;
    sink.set_status(200);
    send(&api, "team", "last", 0).await?;
    for event in ["msg.offline", "msg.notify"] {
        let has_all = |events: &[Value]| ["old secret", "last"].iter().all(|text| texts(events).contains(text));
        let events = sink.wait_events(event, has_all).await?;
        assert!(!texts(&events).contains(&"brief secret"), "{event}");
    }
    sink.wait_events("msg.updated", |events| texts(events).contains(&"brief secret")).await.map(drop)
}

#[tokio::test]
async fn expiry_closes_an_open_stream() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let mut stream = message("team", "answer", 2);
    stream["is_stream"] = json!(1);
    api.post_ok("/message/send", &stream).await?;
    let mut event_count = 0;
    let is_closed = async || {
        event_count += 1;
        let delta = json!({"channel_id": "team", "channel_type": 2, "client_msg_no": "answer",
            "event_id": event_count.to_string(), "event_type": "stream.delta",
            "payload": {"kind": "text", "delta": "word "}});
        Ok(api.post("/message/event", &delta).await?.1["msg"] == "stream closed")
    };
    Poller::DEFAULT.until_true("the refusal of events", is_closed).await?;
    wait_history(&api, "team", &[]).await
}
