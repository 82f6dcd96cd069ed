//! Mutes, pins, `muted_uids` and badges. The model test of chats combines them with all other changes.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::http::Api;
use wk_testkit::poll::Poller;
use wk_testkit::webhook_sink::WebhookSink;

use super::fixture::{Channel, ExtraConfig, Fixture, TEST_GROUP, channel_body, text_payload};

const SETTINGS: &str = "/conversations/settings";

fn mute_request(uid: &str, (id, channel_type): Channel<'_>, until: i64) -> Value {
    json!({"uid": uid, "channel_id": id, "channel_type": channel_type, "muted_until": until})
}

async fn list(api: &Api, uid: &str) -> anyhow::Result<Value> {
    api.post_ok("/conversations/settings/list", &json!({"uid": uid})).await
}

async fn badge(api: &Api, uid: &str) -> anyhow::Result<Value> {
    Ok(api.post_ok("/conversations/unread", &json!({"uids": [uid]})).await?[0]["unread"].take())
}

async fn send(api: &Api, channel: Channel<'_>, header: Value, text: &str) -> anyhow::Result<()> {
    let fields = json!({"from_uid": "ann", "header": header, "payload": STANDARD.encode(text_payload(text))});
    api.post_ok("/message/send", &channel_body(channel, &fields)).await.map(drop)
}

#[tokio::test]
async fn offline_events_leave_out_the_receivers_who_have_muted_the_chat() -> anyhow::Result<()> {
    let batched = WebhookSink::start().await?;
    let webhook = format!("endpoints: [{{name: batched, url: '{}', batch: true}}],", batched.url());
    let fixture = Fixture::start(ExtraConfig { webhook: &webhook, ..ExtraConfig::default() }).await?;
    let api = &fixture.api;
    let muted_uids = async |text| anyhow::Ok(fixture.wait_webhook("msg.offline", text).await?["muted_uids"].take());

    api.post_ok(SETTINGS, &mute_request("ben", TEST_GROUP, -1)).await?;
    send(api, TEST_GROUP, json!({}), "group").await?;
    let expected = fixture.wait_webhook("msg.offline", "group").await?;
    assert_eq!(expected["muted_uids"], json!(["ben"]));
    let to_uids: Vec<String> = serde_json::from_value(expected["to_uids"].clone())?;
    assert_eq!(["ben", "eve"].map(|uid| to_uids.iter().any(|listed| listed == uid)), [false, true]);
    assert_eq!(batched.wait_events("msg.offline", |events| !events.is_empty()).await?, [expected]);

    // The mute is older than the chat, and the first message is not stored.
    api.post_ok(SETTINGS, &mute_request("eve", ("ann", 1), -1)).await?;
    assert_eq!(api.post_ok("/conversation/channels", &json!({"uid": "eve"})).await?.get(1), None);
    for (header, text) in [(json!({"no_persist": 1}), "typing"), (json!({"sync_once": 1}), "call"), (json!({}), "hi")] {
        send(api, ("eve", 1), header, text).await?;
        assert_eq!(muted_uids(text).await?, json!(["eve"]), "{text}");
        assert_eq!(fixture.wait_webhook("msg.offline", text).await?["to_uids"], json!([]), "{text}");
    }

    fixture.sink.set_status(503);
    send(api, TEST_GROUP, json!({}), "late").await?;
    api.post_ok(SETTINGS, &mute_request("ben", TEST_GROUP, 0)).await?;
    fixture.node.kill_and_wait_ready("api@0").await?;
    fixture.sink.set_status(200);
    assert_eq!(muted_uids("late").await?, Value::Null);

    // While the event waits, one receiver is removed, and another one deletes the chat.
    let club = ("club", 2);
    api.create_group(club.0, &["ann", "ben", "cat", "dan", "eve"]).await?;
    api.post_ok("/channel/blacklist_add", &channel_body(club, &json!({"uids": ["ben"]}))).await?;
    fixture.sink.set_status(503);
    send(api, club, json!({}), "hidden").await?;
    api.post_ok("/channel/subscriber_remove", &channel_body(club, &json!({"subscribers": ["cat"]}))).await?;
    api.post_ok("/conversations/delete", &channel_body(club, &json!({"uid": "dan"}))).await?;
    fixture.node.kill_and_wait_ready("api@0").await?;
    fixture.sink.set_status(200);
    let mut event = fixture.wait_webhook("msg.offline", "hidden").await?;
    let mut hidden: Vec<String> = serde_json::from_value(event["hidden_uids"].take())?;
    hidden.sort();
    assert_eq!(hidden, ["ben", "cat", "dan"], "{event}");
    assert_eq!(event.get("muted_uids"), None);
    Ok(())
}

#[tokio::test]
async fn mutes_are_found_in_a_group_that_needs_several_lookups() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let club = ("club", 2);
    let members: Vec<String> = (0..3_500).map(|number| format!("u{number:04}")).collect();
    api.create_group(club.0, &Vec::from_iter(members.iter().map(String::as_str))).await?;
    let muted = ["u0000", "u1700", "u3499"];
    for uid in muted {
        api.post_ok(SETTINGS, &mute_request(uid, club, -1)).await?;
    }
    send(api, club, json!({}), "all").await?;
    let uids = |events: &[Value], field: &str| -> BTreeSet<String> {
        let lists = events.iter().filter_map(|event| event[field].as_array());
        lists.flatten().filter_map(|uid| Some(uid.as_str()?.to_owned())).collect()
    };
    let has_all = |events: &[Value]| uids(events, "to_uids").len() + uids(events, "muted_uids").len() >= members.len();
    let events = fixture.sink.wait_events("msg.offline", has_all).await?;
    assert_eq!(Vec::from_iter(uids(&events, "muted_uids")), muted);
    assert_eq!(uids(&events, "to_uids").len(), members.len() - muted.len());
    Ok(())
}

#[tokio::test]
async fn settings_reach_devices_end_on_time_and_have_limits() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    send(api, TEST_GROUP, json!({}), "one").await?;
    fixture.wait_webhook("msg.offline", "one").await?;
    let mut phone = fixture.connect_phone("ben").await?;
    let ben = fixture.user_api("ben")?;

    // A user who may not write still gets the command, although it is sent in the user's name.
    api.post_ok("/user/mute", &json!({"uid": "ben"})).await?;
    let settings = ben.post_ok(SETTINGS, &mute_request("eve", TEST_GROUP, unix_ms() / 1000 + 3600)).await?;
    let command: Value = serde_json::from_slice(&phone.next_message().await?.payload)?;
    assert_eq!(command, json!({"type": 99, "cmd": "conversationSettings", "param": settings}));
    assert_eq!(list(api, "eve").await?, json!([]), "a client changes only its own settings");
    fixture.node.wkctl_ok(&["conversations", "rebuild"]).await?;
    assert_eq!(list(&ben, "eve").await?, json!([settings]));
    assert_eq!(badge(api, "ben").await?, 0);

    let end_s = unix_ms() / 1000 + 2;
    ben.post_ok(SETTINGS, &mute_request("ben", TEST_GROUP, end_s)).await?;
    Poller::DEFAULT.until_true("the end of the mute", async || Ok(badge(api, "ben").await? == 1)).await?;
    assert!(unix_ms() / 1000 >= end_s);
    assert_eq!(list(&ben, "ben").await?, json!([]));

    check_invalid_requests(api).await?;
    check_limit(api).await
}

async fn check_invalid_requests(api: &Api) -> anyhow::Result<()> {
    let mut requests = Vec::new();
    for (field, values) in [
        ("muted_until", json!([unix_ms(), 3600, -2, true, "tomorrow", 1.5, null])),
        ("pinned_at", json!([unix_ms(), -1, true])),
        ("pinned", json!([true])),
        ("uid", json!(["", "u".repeat(5000)])),
        ("channel_id", json!([" ", "c".repeat(5000)])),
        ("channel_type", json!([0, 256])),
    ] {
        for value in values.as_array().into_iter().flatten() {
            let mut body = mute_request("ben", TEST_GROUP, -1);
            body[field] = value.clone();
            requests.push((SETTINGS, field, body));
        }
    }
    for uids in [json!(vec!["ben"; 101]), json!([""]), json!("ben"), json!([null])] {
        requests.push(("/conversations/unread", "uids", json!({"uids": uids})));
    }
    for (path, field, body) in requests {
        let (status, response) = api.post(path, &body).await?;
        assert_eq!(status, 400, "{body}");
        assert!(response.to_string().contains(field), "{body}: {response}");
    }
    Ok(())
}

async fn check_limit(api: &Api) -> anyhow::Result<()> {
    let mute = async |peer: usize, until| {
        anyhow::Ok(api.post(SETTINGS, &mute_request("tom", (&format!("peer{peer}"), 1), until)).await?.0)
    };
    let statuses: Vec<_> = stream::iter(0..1000).map(|peer| mute(peer, -1)).buffer_unordered(32).try_collect().await?;
    assert_eq!(statuses, [200; 1000]);
    assert_eq!(list(api, "tom").await?.as_array().map(Vec::len), Some(1000));
    for (peer, until, status) in [(1000, -1, 400), (0, -1, 200), (0, 0, 200), (1000, -1, 200)] {
        assert_eq!(mute(peer, until).await?, status, "{peer} {until}");
    }
    Ok(())
}
