//! Tests how streams end: by their backend, by a deletion and by a timeout. Also tests what users can read of them.

use anyhow::ensure;
use serde_json::{Value, json};
use wk_types::limits::{STREAM_BYTES_MAX, STREAM_KEYS_MAX};

use super::fixture::{
    ExtraConfig, Fixture, TEST_GROUP, channel_body, delete_message, edit_message, message_text, payload_text,
};

fn is_closed((status, response): (u16, Value)) -> bool {
    status == 400 && response["msg"] == "stream closed"
}

#[tokio::test]
async fn stream_end_is_reported_and_empty_failure_sends_no_notice() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let failed = fixture.start_stream("failed").await?;
    ensure!(fixture.send_event("failed", "error", &json!({"payload": {"error": "no model"}})).await?.0 == 200);
    let event = fixture.wait_webhook("msg.updated", "").await?;
    ensure!(event["change"] == "stream_end" && event["message_id"] == failed && event["version"].is_null(), "{event}");

    let id = fixture.start_stream("answer").await?;
    fixture.send_delta("answer", "It is noon. Or not.").await?;
    fixture.send_event("answer", "finish", &json!({})).await?;
    ensure!(fixture.wait_webhook("msg.updated", "It is noon. Or not.").await?["change"] == "stream_end");
    ensure!(payload_text(&ann.next_message().await?.payload) == "It is noon. Or not.");
    fixture.wait_webhook("msg.offline", "It is noon. Or not.").await?;
    ensure!(fixture.sink.events("msg.offline").iter().all(|item| item["message_id"] == id));

    ensure!(edit_message(&fixture.api, TEST_GROUP, id, 1, "It is noon.").await?.0 == 200);
    let history = fixture.api.history("ann", TEST_GROUP.0, TEST_GROUP.1).await?;
    ensure!(message_text(&history[1]) == "It is noon." && history[1]["stream_data"].is_null(), "{}", history[1]);
    Ok(())
}

#[tokio::test]
async fn deleting_message_closes_its_stream() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let growing = fixture.start_stream("growing").await?;
    let silent = fixture.start_stream("silent").await?;
    fixture.start_stream("other").await?;
    for client_msg_no in ["growing", "other"] {
        fixture.send_delta(client_msg_no, "one").await?;
        fixture.send_delta(client_msg_no, " two").await?;
    }
    delete_message(&fixture.api, TEST_GROUP, growing).await?;
    delete_message(&fixture.api, TEST_GROUP, silent).await?;
    ensure!(
        is_closed(fixture.send_delta("growing", " three").await?)
            && is_closed(fixture.send_delta("silent", "one").await?)
    );
    ensure!(fixture.send_delta("other", " three").await?.0 == 200);
    fixture.node.kill_and_wait_ready("worker.channel@0").await?;
    ensure!(is_closed(fixture.send_event("growing", "close", &json!({})).await?));
    let synced = fixture
        .api
        .post_ok("/message/eventsync", &channel_body(TEST_GROUP, &json!({"client_msg_no": "growing"})))
        .await?;
    ensure!(synced["data"]["events"] == json!([]), "{synced}");
    fixture.send_event("other", "close", &json!({})).await?;
    fixture.wait_webhook("msg.updated", "one two three").await?;

    fixture.start_stream("cleared").await?;
    fixture.send_delta("cleared", "one").await?;
    fixture.api.post_ok("/channel/messages/clear", &channel_body(TEST_GROUP, &json!({}))).await?;
    ensure!(is_closed(fixture.send_delta("cleared", " two").await?));
    Ok(())
}

#[tokio::test]
async fn stream_at_size_limit_can_be_closed() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let max_bytes_id = fixture.start_stream("long").await?;
    let max_keys_id = fixture.start_stream("wide").await?;
    for letter in ["a", "b"] {
        ensure!(fixture.send_delta("long", &letter.repeat(STREAM_BYTES_MAX / 2)).await?.0 == 200);
    }
    ensure!(fixture.send_delta("long", "c").await?.0 == 400);
    ensure!(fixture.send_event("long", "error", &json!({"payload": {"error": "too long"}})).await?.0 == 200);
    for key in 0..STREAM_KEYS_MAX {
        fixture
            .send_event("wide", "delta", &json!({"event_key": format!("tool {key}"), "payload": {"n": key}}))
            .await?;
    }
    ensure!(fixture.send_event("wide", "finish", &json!({})).await?.0 == 200);
    for id in [max_bytes_id, max_keys_id] {
        ensure!(edit_message(&fixture.api, TEST_GROUP, id, 0, "recalled").await?.0 == 200);
    }
    Ok(())
}

#[tokio::test]
async fn timed_out_stream_reaches_phones_and_can_resume() -> anyhow::Result<()> {
    let fixture =
        Fixture::start(ExtraConfig { top_level: "channel: {streamTimeout: 3s}", ..ExtraConfig::default() }).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    fixture.start_stream("answer").await?;
    fixture.send_delta("answer", "half").await?;
    fixture.node.kill_and_wait_ready("worker.channel@0").await?;
    fixture.node.kill_and_wait_ready("api@0").await?;
    ensure!(payload_text(&ann.next_message().await?.payload) == "half");
    fixture.wait_webhook("msg.offline", "half").await?;
    ensure!(fixture.api.history("ann", TEST_GROUP.0, TEST_GROUP.1).await?[0]["error"] == "timeout");

    ensure!(fixture.send_delta("answer", " and more").await?.0 == 200);
    fixture.wait_webhook("msg.updated", "half and more").await?;
    ensure!(
        fixture.send_delta("answer", ", done").await?.0 == 200
            && fixture.send_event("answer", "close", &json!({})).await?.0 == 200
    );
    fixture.node.kill_and_wait_ready("worker.channel@0").await?;
    let message = fixture.api.history("ann", TEST_GROUP.0, TEST_GROUP.1).await?.remove(0);
    ensure!(message_text(&message) == "half and more, done" && message["error"].is_null(), "{message}");
    ensure!(message["event_meta"]["events"][0]["snapshot"]["text"] == "half and more, done", "{message}");
    Ok(())
}

#[tokio::test]
async fn timed_out_stream_cannot_resume_after_recall_or_delete() -> anyhow::Result<()> {
    let fixture =
        Fixture::start(ExtraConfig { top_level: "channel: {streamTimeout: 3s}", ..ExtraConfig::default() }).await?;
    let recalled = fixture.start_stream("recalled").await?;
    let deleted = fixture.start_stream("deleted").await?;
    let thinking = fixture.start_stream("thinking").await?;
    fixture.send_event("thinking", "close", &json!({"event_key": "tool"})).await?;
    for client_msg_no in ["recalled", "deleted"] {
        fixture.send_delta(client_msg_no, client_msg_no).await?;
    }
    for client_msg_no in ["recalled", "deleted"] {
        fixture.wait_webhook("msg.updated", client_msg_no).await?;
    }
    ensure!(edit_message(&fixture.api, TEST_GROUP, recalled, 1, "removed").await?.0 == 200);
    delete_message(&fixture.api, TEST_GROUP, deleted).await?;
    delete_message(&fixture.api, TEST_GROUP, thinking).await?;
    for client_msg_no in ["recalled", "deleted", "thinking"] {
        ensure!(is_closed(fixture.send_delta(client_msg_no, " more").await?), "{client_msg_no}");
    }
    ensure!(edit_message(&fixture.api, TEST_GROUP, recalled, 2, "removed again").await?.0 == 200);
    Ok(())
}

#[tokio::test]
async fn users_cannot_read_private_keys() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    fixture.start_stream("answer").await?;
    for (key, visibility) in [("a", "private"), ("b", "restricted"), ("c", "private")] {
        let delta = json!({"event_key": key, "visibility": visibility, "payload": {"kind": "text", "delta": "secret"}});
        fixture.send_event("answer", "delta", &delta).await?;
    }
    // The key `a` ends without a visibility.
    fixture.send_event("answer", "close", &json!({"event_key": "a"})).await?;
    fixture.send_event("answer", "close", &json!({"event_key": "b", "visibility": "restricted"})).await?;
    fixture.send_event("answer", "close", &json!({"event_key": "c", "visibility": "private"})).await?;
    fixture.send_delta("answer", "public").await?;
    fixture.send_event("answer", "close", &json!({})).await?;
    let request = channel_body(TEST_GROUP, &json!({"uid": "ann", "limit": 9, "msg_count": 1, "update_cursor": "0"}));
    for path in ["/channel/messagesync", "/conversation/sync", "/channel/messageupdates"] {
        let user_view = fixture.user_api("ann")?.post_ok(path, &request).await?.to_string();
        let backend_view = fixture.api.post_ok(path, &request).await?.to_string();
        ensure!(
            user_view.contains("public") && !user_view.contains("secret") && backend_view.contains("secret"),
            "{path}: {user_view}"
        );
    }
    let with_private = json!({"uid": "ann", "include_private": 1});
    for (port, path, request, has_secret) in [
        (&fixture.api, "/user/messagesync", &channel_body(TEST_GROUP, &json!({"login_uid": "ann", "limit": 9})), false),
        (&fixture.api, "/message/search", &json!({"uid": "ann"}), false),
        (&fixture.api, "/message/search", &with_private, true),
        (&fixture.user_api("ann")?, "/message/search", &with_private, false),
    ] {
        let view = port.post_ok(path, request).await?.to_string();
        ensure!(view.contains("public") && view.contains("secret") == has_secret, "{path} {request}: {view}");
    }
    let request = channel_body(TEST_GROUP, &json!({"client_msg_no": "answer", "from_msg_event_seq": 1, "limit": 1}));
    let synced = fixture.api.post_ok("/message/eventsync", &request).await?;
    ensure!(
        synced["data"]["events"][0]["event_key"] == "main",
        "the limit counts only events that are shown: {synced}"
    );
    Ok(())
}
