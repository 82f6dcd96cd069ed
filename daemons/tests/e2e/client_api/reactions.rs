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

/// Waits for the next notice, and returns its `param`.
async fn next_notice(phone: &mut Client) -> anyhow::Result<Value> {
    loop {
        let mut payload: Value = serde_json::from_slice(&phone.next_message().await?.payload)?;
        if payload["cmd"] == "syncMessageReaction" {
            return Ok(payload["param"].take());
        }
    }
}

/// Sends a command to a channel, and checks that the phone gets no notice before it.
async fn assert_no_notice(api: &Api, channel: Channel<'_>, phone: &mut Client) -> anyhow::Result<()> {
    let marker = wk_os::clock::unix_ms().to_string();
    let fields = json!({"header": {"no_persist": 1, "sync_once": 1}, "payload": STANDARD.encode(&marker)});
    api.post_ok("/message/send", &channel_body(channel, &fields)).await?;
    loop {
        let payload = String::from_utf8(phone.next_message().await?.payload)?;
        assert!(!payload.contains("syncMessageReaction"), "{payload}");
        if payload == marker {
            return Ok(());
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
    let notice = next_notice(&mut ann_phone).await?;
    assert_eq!(next_notice(&mut ben_phone).await?["reactions"][0]["channel_id"], "ann");
    let totals = json!([{"emoji": "👍", "count": 1}]);
    let message = ben.history("ben", "ann", 1).await?.remove(0);
    assert_eq!(message["reactions"], json!([expected]));
    assert_eq!(message["reaction_totals"], totals);
    assert_eq!(message["own_reaction"], "👍");
    assert_eq!(ann.history("ann", "ben", 1).await?[0].get("own_reaction"), None);
    let rows = fetch(&ann, ("ben", 1), json!(0)).await?;
    let cursor = rows[0]["seq"].clone();
    assert!(cursor.as_i64().is_some_and(|seq| i32::try_from(seq).is_ok()), "Android reads 32 bits: {cursor}");
    expected["channel_id"] = json!("ben");
    expected["seq"] = cursor.clone();
    assert_eq!(rows, [expected]);
    assert_eq!(
        notice,
        json!({"channel_id": "ben", "channel_type": 1, "after_seq": 0, "reactions": rows,
            "totals": [{"message_seq": 1, "reaction_totals": totals}]})
    );

    ben.post_ok(REACT, &channel_body(("ann", 1), &json!({"message_idstr": id.to_string(), "emoji": "👍"}))).await?;
    assert!(fetch(&ann, ("ben", 1), cursor.clone()).await?.is_empty(), "a repetition is no change");
    ben.post_ok(REACT, &reaction("ben", ("ann", 1), id, "")).await?;
    while next_notice(&mut ann_phone).await?["totals"] != json!([{"message_seq": 1, "reaction_totals": []}]) {}
    assert_eq!(fetch(&ann, ("ben", 1), cursor).await?[0]["is_deleted"], 1);
    assert_eq!(ann.history("ann", "ben", 1).await?[0].get("reactions"), None);

    // Eve is offline, and must get no push for the notice.
    let id = send(&fixture.api, "first").await?;
    let sync = json!({"uid": "eve", "msg_count": 1});
    let chats = fixture.api.post_for_comparison("/conversation/sync", &sync).await?;
    ben.post_ok(REACT, &reaction("ben", TEST_GROUP, id, "🎉")).await?;
    while next_notice(&mut ann_phone).await?["channel_id"] != TEST_GROUP.0 {}
    fixture.node.wkctl_ok(&["conversations", "rebuild"]).await?;
    assert_eq!(fixture.api.post_for_comparison("/conversation/sync", &sync).await?, chats);
    assert_eq!(fetch(&ann, TEST_GROUP, json!(0)).await?[0]["emoji"], "🎉");
    send(&fixture.api, "second").await?;
    fixture.wait_webhook("msg.offline", "second").await?;
    let pushed: BTreeSet<String> = fixture.sink.events("msg.offline").iter().map(message_text).collect();
    assert_eq!(Vec::from_iter(pushed), ["first", "second"]);
    Ok(())
}

#[tokio::test]
async fn changes_reach_only_those_who_may_read_the_message() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let change = async |path: &str, fields: Value| {
        let mut body = channel_body(TEST_GROUP, &fields);
        body.as_object_mut().context("an object")?.remove("login_uid");
        api.post_ok(path, &body).await
    };
    change("/channel/subscriber_add", json!({"subscribers": ["dan", "kim"]})).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let mut ben = fixture.connect_phone("ben").await?;
    let mut dan = fixture.connect_phone("dan").await?;
    let mut eve = fixture.connect_phone("eve").await?;
    let mut kim = fixture.connect_phone("kim").await?;
    let plain = json!({"channel_id": TEST_GROUP.0, "channel_type": TEST_GROUP.1});
    let old_id = send(api, "old").await?;

    change("/conversations/delete", json!({"uid": "kim"})).await?;
    api.post_ok(REACT, &reaction("ann", TEST_GROUP, old_id, "👍")).await?;
    let first = next_notice(&mut ann).await?;
    for phone in [&mut ben, &mut dan, &mut eve] {
        assert_eq!(next_notice(phone).await?, first);
    }
    assert_eq!(next_notice(&mut kim).await?, plain);

    // These rights change after the members were read.
    change("/conversations/delete", json!({"uid": "ben"})).await?;
    change("/conversations/delete", json!({"uid": "dan"})).await?;
    change("/channel/subscriber_remove", json!({"subscribers": ["dan"]})).await?;
    change("/channel/blacklist_add", json!({"uids": ["eve"]})).await?;
    api.post_ok(REACT, &reaction("ann", TEST_GROUP, old_id, "🎉")).await?;
    let second = next_notice(&mut ann).await?;
    assert_eq!(second["after_seq"], first["reactions"][0]["seq"]);
    assert_eq!(second["reactions"], json!(fetch(api, TEST_GROUP, second["after_seq"].clone()).await?));
    for phone in [&mut ben, &mut kim] {
        assert_eq!(next_notice(phone).await?, plain);
        assert_no_notice(api, TEST_GROUP, phone).await?;
    }

    // Everybody may read a newer message, except those who are denied or removed.
    let new_id = send(api, "new").await?;
    api.post_ok(REACT, &reaction("ann", TEST_GROUP, new_id, "👍")).await?;
    let third = next_notice(&mut ann).await?;
    assert_eq!(third["totals"], json!([{"message_seq": 2, "reaction_totals": [{"emoji": "👍", "count": 1}]}]));
    assert_eq!(next_notice(&mut ben).await?, third);
    assert_no_notice(api, TEST_GROUP, &mut eve).await?;
    assert_no_notice(api, ("dan", 1), &mut dan).await?;

    // A new api knows neither the cursor nor the deleted chats.
    fixture.node.kill_and_wait_ready("api@0").await?;
    api.post_ok(REACT, &reaction("ann", TEST_GROUP, old_id, "")).await?;
    let fourth = next_notice(&mut ann).await?;
    assert_eq!(fourth["reactions"], json!(fetch(api, TEST_GROUP, fourth["after_seq"].clone()).await?));
    assert_eq!(next_notice(&mut ben).await?, plain);

    // In a chat of two, each user has an own command.
    let id = send_text(&mut ann, ("ben", 1), "hello").await?;
    api.post_ok("/conversations/delete", &json!({"uid": "ben", "channel_id": "ann", "channel_type": 1})).await?;
    api.post_ok(REACT, &reaction("ann", ("ben", 1), id, "👍")).await?;
    assert_eq!(next_notice(&mut ann).await?["reactions"][0]["uid"], "ann");
    assert_eq!(next_notice(&mut ben).await?, json!({"channel_id": "ann", "channel_type": 1}));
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
        let notice = next_notice(&mut phone).await?;
        notice_count += 1;
        let cursor = rows.last().and_then(|row| row["seq"].as_u64()).unwrap_or(0);
        match notice["reactions"].as_array() {
            Some(changes) if notice["after_seq"].as_u64() <= Some(cursor) => {
                assert!(changes.len() <= 20, "{notice}");
                rows.extend(changes.iter().filter(|row| row["seq"].as_u64() > Some(cursor)).cloned());
            }
            _ => rows.extend(fetch(&ben, TEST_GROUP, json!(cursor)).await?),
        }
    }
    assert!(notice_count <= 1 + started.elapsed().as_secs(), "{notice_count} notices");
    assert_eq!(rows.iter().map(|row| row["uid"].to_string()).collect::<BTreeSet<_>>().len(), fans.len() + 1);

    let history = ben.history("ben", TEST_GROUP.0, TEST_GROUP.1).await?;
    assert_eq!(history[0]["reactions"].as_array().map(Vec::len), Some(100));
    assert_eq!(history[0]["more_reactions"], true);
    assert_eq!(history[0]["reaction_totals"], json!([{"emoji": "⚽", "count": 250}]));
    let listed = history[0]["reactions"].as_array().context("a list")?;
    let unlisted = fans.iter().find(|uid| listed.iter().all(|row| row["uid"] != **uid)).context("a fan")?;
    assert_eq!(api.history(unlisted, TEST_GROUP.0, TEST_GROUP.1).await?[0]["own_reaction"], "⚽");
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
