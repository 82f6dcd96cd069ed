//! Reactions. The model test of chats combines them with all other changes.

use std::collections::BTreeSet;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::Instant;
use wk_testkit::client::Client;
use wk_testkit::http::Api;

use super::fixture::{Channel, ExtraConfig, Fixture, TEST_GROUP, channel_body, message_text, send_text, text_payload};

const REACT: &str = "/message/react";

fn reaction(uid: &str, channel: Channel<'_>, message_id: i64, emoji: &str) -> Value {
    channel_body(channel, &json!({"login_uid": uid, "message_id": message_id.to_string(), "emoji": emoji}))
}

async fn send(api: &Api, text: &str) -> anyhow::Result<i64> {
    let fields = json!({"from_uid": "ann", "header": {"red_dot": 1}, "payload": STANDARD.encode(text_payload(text))});
    api.post_ok("/message/send", &channel_body(TEST_GROUP, &fields)).await?["message_id"].as_i64().context("an id")
}

/// Fetches all changes after a cursor, as an app does.
async fn fetch(api: &Api, channel: Channel<'_>, mut seq: Value) -> anyhow::Result<Vec<Value>> {
    let mut rows = Vec::new();
    loop {
        let page = api.post_ok("/channel/reactions", &channel_body(channel, &json!({"seq": seq}))).await?;
        let page = page.as_array().context("a list")?;
        let Some(last) = page.last() else { return Ok(rows) };
        seq = last["seq"].clone();
        rows.extend_from_slice(page);
    }
}

/// Waits for the next notice, and returns its channel id.
async fn next_notice(phone: &mut Client) -> anyhow::Result<Value> {
    loop {
        let mut payload: Value = serde_json::from_slice(&phone.next_message().await?.payload)?;
        if payload["cmd"] == "syncMessageReaction" {
            return Ok(payload["param"]["channel_id"].take());
        }
    }
}

#[tokio::test]
async fn reaction_reaches_both_phones_and_changes_nothing_else() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let mut ann_phone = fixture.connect_phone("ann").await?;
    let mut ben_phone = fixture.connect_phone("ben").await?;
    let ann = fixture.user_api("ann")?;
    let ben = fixture.user_api("ben")?;
    let id = send_text(&mut ann_phone, ("ben", 1), "hello").await?;

    // The user in the body is ignored, and the id is rounded.
    let mut request = reaction("eve", ("ann", 1), id, "👍");
    request["message_id"] = json!(id.to_string().parse::<f64>()?);
    let mut expected = ben.post_ok(REACT, &request).await?;
    let created_at = expected["created_at"].clone();
    assert_eq!(
        expected,
        json!({"message_id": id.to_string(), "message_seq": 1, "channel_id": "ann", "channel_type": 1, "uid": "ben",
            "name": "", "emoji": "👍", "seq": 0, "is_deleted": 0, "created_at": created_at})
    );
    assert_eq!(next_notice(&mut ann_phone).await?, "ben");
    assert_eq!(next_notice(&mut ben_phone).await?, "ann");
    assert_eq!(ben.history("ben", "ann", 1).await?[0]["reactions"], json!([expected]));
    let rows = fetch(&ann, ("ben", 1), json!(0)).await?;
    let cursor = rows[0]["seq"].clone();
    assert!(cursor.as_i64().is_some_and(|seq| i32::try_from(seq).is_ok()), "Android reads 32 bits: {cursor}");
    expected["channel_id"] = json!("ben");
    expected["seq"] = cursor.clone();
    assert_eq!(rows, [expected]);

    ben.post_ok(REACT, &request).await?;
    assert!(fetch(&ann, ("ben", 1), cursor.clone()).await?.is_empty(), "a repetition is no change");
    ben.post_ok(REACT, &reaction("ben", ("ann", 1), id, "")).await?;
    assert_eq!(next_notice(&mut ann_phone).await?, "ben");
    assert_eq!(fetch(&ann, ("ben", 1), cursor).await?[0]["is_deleted"], 1);
    assert_eq!(ann.history("ann", "ben", 1).await?[0].get("reactions"), None);

    // Eve is offline, and must get no push for the notice.
    let id = send(&fixture.api, "first").await?;
    let sync = json!({"uid": "eve", "msg_count": 1});
    let chats = fixture.api.post_ok("/conversation/sync", &sync).await?;
    ben.post_ok(REACT, &reaction("ben", TEST_GROUP, id, "🎉")).await?;
    while next_notice(&mut ann_phone).await? != TEST_GROUP.0 {}
    fixture.node.wkctl_ok(&["conversations", "rebuild"]).await?;
    assert_eq!(fixture.api.post_ok("/conversation/sync", &sync).await?, chats);
    assert_eq!(fetch(&ann, TEST_GROUP, json!(0)).await?[0]["emoji"], "🎉");
    send(&fixture.api, "second").await?;
    fixture.wait_webhook("msg.offline", "second").await?;
    let pushed: BTreeSet<String> = fixture.sink.events("msg.offline").iter().map(message_text).collect();
    assert_eq!(Vec::from_iter(pushed), ["first", "second"]);
    Ok(())
}

#[tokio::test]
async fn bad_reactions_are_refused_with_the_reason() -> anyhow::Result<()> {
    let fixture =
        Fixture::start(ExtraConfig { top_level: "limits: {messagesPerSecond: 1}", ..ExtraConfig::default() }).await?;
    let api = &fixture.api;
    let id = send(api, "hello").await?;
    let valid = reaction("ben", TEST_GROUP, id, "👍");
    for (field, value) in [
        ("login_uid", json!("")),
        ("channel_id", json!(" ")),
        ("channel_type", json!(0)),
        ("message_id", json!(0)),
        ("message_id", json!("latest")),
        ("emoji", Value::Null),
        ("emoji", json!(1)),
        ("emoji", json!("two words")),
        ("emoji", json!("x".repeat(65))),
        ("emoij", json!("👍")),
    ] {
        let mut body = valid.clone();
        body[field] = value;
        let (status, response) = api.post(REACT, &body).await?;
        assert_eq!(status, 400, "{body}");
        assert!(response.to_string().contains(field), "{body}: {response}");
    }
    let (status, response) = api.post("/channel/reactions", &channel_body(TEST_GROUP, &json!({"seq": -1}))).await?;
    assert_eq!(status, 400);
    assert!(response.to_string().contains("seq"), "{response}");

    let code = async |api: &Api, body: &Value| anyhow::Ok(api.post(REACT, body).await?.1["code"].take());
    assert_eq!(code(api, &reaction("ben", TEST_GROUP, id + 1, "👍")).await?, "message_not_found");
    assert_eq!(code(&fixture.user_api("dan")?, &valid).await?, "not_a_member");
    let ben = fixture.user_api("ben")?;
    ben.post_ok(REACT, &valid).await?;
    api.post_ok("/user/mute", &json!({"uid": "ben"})).await?;
    assert_eq!(code(&ben, &reaction("ben", TEST_GROUP, id, "🎉")).await?, "may_not_write");
    api.post_ok("/user/ban", &json!({"uid": "ben"})).await?;
    assert_eq!(code(api, &valid).await?, "banned");
    assert_eq!(api.post_ok(REACT, &reaction("ben", TEST_GROUP, id, "")).await?["is_deleted"], 1);

    let eve = fixture.user_api("eve")?;
    let codes = futures_util::future::try_join_all((0..20).map(|_| code(&eve, &valid))).await?;
    assert!(codes.contains(&json!("unavailable")), "{codes:?}");
    Ok(())
}

#[tokio::test]
async fn burst_of_reactions_is_complete_with_few_notices() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let fans: Vec<String> = (0..250).map(|number| format!("fan{number}")).collect();
    api.post_ok("/channel/subscriber_add", &channel_body(TEST_GROUP, &json!({"subscribers": fans}))).await?;
    let id = send(api, "goal").await?;
    let later_id = send(api, "replay").await?;
    let mut phone = fixture.connect_phone("ben").await?;
    let ben = fixture.user_api("ben")?;
    let started = Instant::now();
    let requests =
        stream::iter(&fans).map(async |uid| api.post_ok(REACT, &reaction(uid, TEST_GROUP, id, "⚽")).await.map(drop));
    requests.buffer_unordered(32).try_collect::<()>().await?;
    api.post_ok(REACT, &reaction("eve", TEST_GROUP, later_id, "👍")).await?;

    // Each notice is followed by a pause of over a second, so a slow machine can only make them rarer.
    let mut rows: Vec<Value> = Vec::new();
    let mut notice_count = 0;
    while rows.len() <= fans.len() {
        next_notice(&mut phone).await?;
        notice_count += 1;
        rows.extend(fetch(&ben, TEST_GROUP, rows.last().map_or(json!(0), |row| row["seq"].clone())).await?);
    }
    assert!(notice_count <= 1 + started.elapsed().as_secs(), "{notice_count} notices");
    assert_eq!(rows.iter().map(|row| row["uid"].to_string()).collect::<BTreeSet<_>>().len(), fans.len() + 1);

    let history = ben.history("ben", TEST_GROUP.0, TEST_GROUP.1).await?;
    assert_eq!(history[0]["reactions"].as_array().map(Vec::len), Some(100));
    assert_eq!(history[0]["more_reactions"], true);
    assert_eq!(history[1]["reactions"][0]["uid"], "eve");
    assert_eq!(history[1].get("more_reactions"), None);
    let newer = ben.post_ok("/channel/reactions", &channel_body(TEST_GROUP, &json!({"start_message_seq": 2}))).await?;
    assert_eq!(newer, json!([rows.last()]));

    api.post_ok("/user/erase", &json!({"uid": "fan7"})).await?;
    let is_erased = async || Ok(fetch(api, TEST_GROUP, json!(0)).await?.iter().all(|row| row["uid"] != "fan7"));
    wk_testkit::poll::Poller::DEFAULT.until_true("the erasure", is_erased).await?;
    assert_eq!(fetch(api, TEST_GROUP, json!(0)).await?.len(), fans.len());
    Ok(())
}
