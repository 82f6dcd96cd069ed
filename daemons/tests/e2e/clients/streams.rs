//! Tests how streams end: by their backend, by a deletion and by a timeout. Also tests what users can read of them.

use anyhow::ensure;
use serde_json::{Value, json};
use wk_types::limits::{STREAM_BYTES_MAX, STREAM_KEYS_MAX};

use super::lab::{Lab, Settings, TEAM, content, delete, edit, text_of, with};

fn is_closed((status, answer): (u16, Value)) -> bool {
    status == 400 && answer["msg"] == "stream closed"
}

#[tokio::test]
async fn the_end_of_a_stream_is_reported_and_an_empty_failure_rings_nobody() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let mut ann = lab.phone("ann").await?;
    let failed = lab.stream("failed").await?;
    ensure!(lab.event("failed", "error", &json!({"payload": {"error": "no model"}})).await?.0 == 200);
    let event = lab.hears("msg.updated", "").await?;
    ensure!(event["change"] == "stream_end" && event["message_id"] == failed && event["version"].is_null(), "{event}");

    let id = lab.stream("answer").await?;
    lab.delta("answer", "It is noon. Or not.").await?;
    lab.event("answer", "finish", &json!({})).await?;
    ensure!(lab.hears("msg.updated", "It is noon. Or not.").await?["change"] == "stream_end");
    ensure!(content(&ann.message().await?.payload) == "It is noon. Or not.");
    lab.hears("msg.offline", "It is noon. Or not.").await?;
    ensure!(lab.sink.events("msg.offline").iter().all(|one| one["message_id"] == id));

    ensure!(edit(&lab.api, TEAM, id, 1, "It is noon.").await?.0 == 200);
    let history = lab.api.history("ann", TEAM.0, TEAM.1).await?;
    ensure!(text_of(&history[1]) == "It is noon." && history[1]["stream_data"].is_null(), "{}", history[1]);
    Ok(())
}

#[tokio::test]
async fn deleting_a_growing_answer_ends_its_stream() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let (growing, silent) = (lab.stream("growing").await?, lab.stream("silent").await?);
    lab.stream("other").await?;
    for number in ["growing", "other"] {
        lab.delta(number, "one").await?;
        lab.delta(number, " two").await?;
    }
    delete(&lab.api, TEAM, growing).await?;
    delete(&lab.api, TEAM, silent).await?;
    ensure!(is_closed(lab.delta("growing", " three").await?) && is_closed(lab.delta("silent", "one").await?));
    ensure!(lab.delta("other", " three").await?.0 == 200);
    lab.node.kill_and_wait("worker.channel@0").await?;
    ensure!(is_closed(lab.event("growing", "close", &json!({})).await?));
    let synced = lab.api.must("/message/eventsync", &with(TEAM, &json!({"client_msg_no": "growing"}))).await?;
    ensure!(synced["data"]["events"] == json!([]), "{synced}");
    lab.event("other", "close", &json!({})).await?;
    lab.hears("msg.updated", "one two three").await?;

    lab.stream("cleared").await?;
    lab.delta("cleared", "one").await?;
    lab.api.must("/channel/messages/clear", &with(TEAM, &json!({}))).await?;
    ensure!(is_closed(lab.delta("cleared", " two").await?));
    Ok(())
}

#[tokio::test]
async fn a_full_stream_can_be_ended() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let (long, wide) = (lab.stream("long").await?, lab.stream("wide").await?);
    for letter in ["a", "b"] {
        ensure!(lab.delta("long", &letter.repeat(STREAM_BYTES_MAX / 2)).await?.0 == 200);
    }
    ensure!(lab.delta("long", "c").await?.0 == 400);
    ensure!(lab.event("long", "error", &json!({"payload": {"error": "too long"}})).await?.0 == 200);
    for key in 0..STREAM_KEYS_MAX {
        lab.event("wide", "delta", &json!({"event_key": format!("tool {key}"), "payload": {"n": key}})).await?;
    }
    ensure!(lab.event("wide", "finish", &json!({})).await?.0 == 200);
    for id in [long, wide] {
        ensure!(edit(&lab.api, TEAM, id, 0, "recalled").await?.0 == 200);
    }
    Ok(())
}

#[tokio::test]
async fn an_answer_whose_backend_has_died_reaches_phones_and_can_still_be_continued() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { other: "channel: {streamTimeout: 3s}", ..Settings::default() }).await?;
    let mut ann = lab.phone("ann").await?;
    lab.stream("answer").await?;
    lab.delta("answer", "half").await?;
    lab.node.kill_and_wait("worker.channel@0").await?;
    lab.node.kill_and_wait("api@0").await?;
    ensure!(content(&ann.message().await?.payload) == "half");
    lab.hears("msg.offline", "half").await?;
    ensure!(lab.api.history("ann", TEAM.0, TEAM.1).await?[0]["error"] == "timeout");

    ensure!(lab.delta("answer", " and more").await?.0 == 200);
    lab.hears("msg.updated", "half and more").await?;
    ensure!(lab.delta("answer", ", done").await?.0 == 200 && lab.event("answer", "close", &json!({})).await?.0 == 200);
    lab.node.kill_and_wait("worker.channel@0").await?;
    let message = lab.api.history("ann", TEAM.0, TEAM.1).await?.remove(0);
    ensure!(text_of(&message) == "half and more, done" && message["error"].is_null(), "{message}");
    ensure!(message["event_meta"]["events"][0]["snapshot"]["text"] == "half and more, done", "{message}");
    Ok(())
}

#[tokio::test]
async fn a_paused_answer_cannot_be_continued_after_a_recall_or_a_deletion() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { other: "channel: {streamTimeout: 3s}", ..Settings::default() }).await?;
    let (recalled, deleted, thinking) = (lab.stream("recalled").await?, lab.stream("deleted").await?, lab.stream("thinking").await?);
    lab.event("thinking", "close", &json!({"event_key": "tool"})).await?;
    for number in ["recalled", "deleted"] {
        lab.delta(number, number).await?;
    }
    for number in ["recalled", "deleted"] {
        lab.hears("msg.updated", number).await?;
    }
    ensure!(edit(&lab.api, TEAM, recalled, 1, "removed").await?.0 == 200);
    delete(&lab.api, TEAM, deleted).await?;
    delete(&lab.api, TEAM, thinking).await?;
    for number in ["recalled", "deleted", "thinking"] {
        ensure!(is_closed(lab.delta(number, " more").await?), "{number}");
    }
    ensure!(edit(&lab.api, TEAM, recalled, 2, "removed again").await?.0 == 200);
    Ok(())
}

#[tokio::test]
async fn users_cannot_read_private_keys() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    lab.stream("answer").await?;
    for (key, visibility) in [("a", "private"), ("b", "restricted"), ("c", "private")] {
        let delta = json!({"event_key": key, "visibility": visibility, "payload": {"kind": "text", "delta": "secret"}});
        lab.event("answer", "delta", &delta).await?;
    }
    // The key `a` ends without a visibility.
    lab.event("answer", "close", &json!({"event_key": "a"})).await?;
    lab.event("answer", "close", &json!({"event_key": "b", "visibility": "restricted"})).await?;
    lab.event("answer", "close", &json!({"event_key": "c", "visibility": "private"})).await?;
    lab.delta("answer", "public").await?;
    lab.event("answer", "close", &json!({})).await?;
    let request = with(TEAM, &json!({"uid": "ann", "limit": 9, "msg_count": 1, "update_cursor": "0"}));
    for path in ["/channel/messagesync", "/conversation/sync", "/channel/messageupdates"] {
        let (own, all) = (lab.user("ann")?.must(path, &request).await?.to_string(), lab.api.must(path, &request).await?.to_string());
        ensure!(own.contains("public") && !own.contains("secret") && all.contains("secret"), "{path}: {own}");
    }
    let request = with(TEAM, &json!({"client_msg_no": "answer", "from_msg_event_seq": 1, "limit": 1}));
    let synced = lab.api.must("/message/eventsync", &request).await?;
    ensure!(synced["data"]["events"][0]["event_key"] == "main", "the limit counts only events that are shown: {synced}");
    Ok(())
}
