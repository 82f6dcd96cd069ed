//! Responses that the SDKs for Android and Flutter need. They keep the first version of each message, take a short page
//! for the last one, and ask for extras with the largest version that they have stored.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::poll::Poller;

use super::fixture::{
    ExtraConfig, Fixture, TEST_GROUP, channel_body, edit_message, message_text, payload_text, send_text, signed_token,
};

const EXTRAS: &str = "/message/extra/sync";

fn texts(messages: &Value) -> Vec<String> {
    messages.as_array().into_iter().flatten().map(message_text).collect()
}

async fn history(api: &Api, fields: Value) -> anyhow::Result<Vec<String>> {
    Ok(texts(&api.post_ok("/channel/messagesync", &channel_body(TEST_GROUP, &fields)).await?["messages"]))
}

/// Ann's first conversation: its preview, last sequence, last client number and unread count.
async fn first_chat(api: &Api, path: &str) -> anyhow::Result<Value> {
    let request = json!({"uid": "ann", "msg_count": 1, "channels": [channel_body(TEST_GROUP, &json!({}))]});
    let chat = &api.post_ok(path, &request).await?[0];
    Ok(json!([texts(&chat["recents"]), chat["last_msg_seq"], chat["last_client_msg_no"], chat["unread"]]))
}

async fn extras(api: &Api, version: &Value) -> anyhow::Result<Value> {
    api.post_ok(EXTRAS, &channel_body(TEST_GROUP, &json!({"extra_version": version, "limit": 1}))).await
}

#[tokio::test]
async fn phone_gets_an_answer_only_when_it_has_ended() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let phone = fixture.user_api("ann")?;
    let browser = Api::for_user(&fixture.client_api_url, "ann", &signed_token("ann", &json!({"flag": 1})))?;
    let mut ben = fixture.connect_phone("ben").await?;
    send_text(&mut ben, TEST_GROUP, "a").await?;
    send_text(&mut ben, TEST_GROUP, "b").await?;
    fixture.start_stream("answer").await?;
    fixture.send_delta("answer", "noon").await?;
    fixture.start_stream("silent").await?;

    assert_eq!(first_chat(&phone, "/conversation/sync").await?, json!([["b"], 2, "b", 2]));
    assert_eq!(history(&phone, json!({"limit": 1})).await?, ["b"]);
    assert_eq!(history(&phone, json!({"limit": 1, "omit_open_streams": false})).await?, [""]);
    for api in [&browser, &fixture.api] {
        assert_eq!(first_chat(api, "/conversation/sync").await?, json!([[""], 4, "silent", 4]));
        assert_eq!(history(api, json!({"limit": 3})).await?, ["b", "", ""]);
        assert_eq!(history(api, json!({"limit": 3, "omit_open_streams": true})).await?, ["a", "b"]);
    }
    send_text(&mut ben, TEST_GROUP, "c").await?;
    send_text(&mut ben, TEST_GROUP, "d").await?;
    assert_eq!(history(&phone, json!({"limit": 2, "start_message_seq": 2, "pull_mode": 1})).await?, ["b", "c"]);

    fixture.send_event("answer", "close", &json!({})).await?;
    fixture.send_event("silent", "cancel", &json!({})).await?;
    assert_eq!(payload_text(&ben.next_message().await?.payload), "noon");
    assert_eq!(history(&phone, json!({"limit": 4})).await?, ["noon", "", "c", "d"]);
    // This repairs a phone that has stored the empty version, and does not mark the message as edited.
    let extra = &extras(&phone, &json!(0)).await?[0];
    assert_eq!(extra["content_edit"]["content"], "noon");
    assert_eq!(extra["edited_at"], 0);

    phone.post_ok("/conversations/delete", &channel_body(TEST_GROUP, &json!({}))).await?;
    fixture.start_stream("late").await?;
    let chats = phone.post_ok("/conversation/sync", &json!({"msg_count": 1})).await?;
    assert_eq!(chats, json!([]), "a deleted message is no preview");
    Ok(())
}

#[tokio::test]
async fn unchanged_backend_gets_no_open_streams_while_the_reader_has_a_phone_online() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    send_text(&mut fixture.connect_phone("ben").await?, TEST_GROUP, "a").await?;
    fixture.start_stream("answer").await?;
    let login = Login { token: signed_token("ann", &json!({"flag": 1})), version: 5, ..Login::with_flag("ann", 1) };
    let _browser = Client::connect(fixture.node.tcp_addr().await?, &login).await?;
    assert_eq!(history(api, json!({"limit": 9})).await?, ["a", ""]);

    let phone = fixture.connect_phone("ann").await?;
    for path in ["/conversation/sync", "/conversation/syncByChannels"] {
        assert_eq!(first_chat(api, path).await?, json!([["a"], 1, "a", 1]), "{path}");
    }
    let page = channel_body(TEST_GROUP, &json!({"limit": 9}));
    for path in ["/channel/messagesync", "/user/messagesync"] {
        assert_eq!(texts(&api.post_ok(path, &page).await?["messages"]), ["a"], "{path}");
    }
    let recent = api.post_ok("/conversation/syncMessages", &json!({"uid": "ann", "channels": [page]})).await?;
    assert_eq!(texts(&recent[0]["messages"]), ["a"]);
    assert_eq!(history(api, json!({"limit": 9, "omit_open_streams": false})).await?, ["a", ""]);
    assert_eq!(history(api, json!({"limit": 9, "login_uid": "eve"})).await?, ["a", ""]);

    drop(phone);
    let has_stream = async || Ok(history(api, json!({"limit": 9})).await? == ["a", ""]);
    Poller::DEFAULT.until_true("the end of the phone's connection", has_stream).await
}

#[tokio::test]
async fn extras_have_both_ids_and_skip_hidden_messages() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig { clients: "editFor: 1h,", ..ExtraConfig::default() }).await?;
    let phone = fixture.user_api("ann")?;
    let author = fixture.user_api("ben")?;
    let mut ben = fixture.connect_phone("ben").await?;
    let hidden_id = send_text(&mut ben, TEST_GROUP, "hidden").await?;
    phone.post_ok("/conversations/delete", &channel_body(TEST_GROUP, &json!({}))).await?;
    let id = send_text(&mut ben, TEST_GROUP, "old").await?;
    for id in [hidden_id, id] {
        assert_eq!(edit_message(&author, TEST_GROUP, id, 0, "新").await?.0, 200);
    }
    let rows = extras(&phone, &json!(0)).await?;
    let version = rows[0]["extra_version"].as_i64().unwrap();
    let expected = json!({"message_id": id, "message_id_str": id.to_string(), "message_seq": 2,
        "extra_version": version, "edited_at": version / 1000, "content_edit": {"type": 1, "content": "新"},
        "revoke": 0, "revoker": ""});
    assert_eq!(rows, json!([expected]));
    assert_eq!(extras(&phone, &json!(version.to_string())).await?, json!([]));

    let payload = STANDARD.encode(r#"{"type":1999,"revoke":1,"revoker":"boss"}"#);
    let recall = json!({"message_id": id.to_string(), "expected_version": 1, "payload": payload});
    author.post_ok("/message/update", &channel_body(TEST_GROUP, &recall)).await?;
    let rows = extras(&phone, &json!(version)).await?;
    assert_eq!(rows[0]["revoke"], 1);
    assert_eq!(rows[0]["revoker"], "ben");

    for (field, value) in [("extra_version", json!(-1)), ("limit", json!("all")), ("channel_id", json!(" "))] {
        let (status, response) = phone.post(EXTRAS, &channel_body(TEST_GROUP, &json!({field: value}))).await?;
        assert_eq!(status, 400);
        assert!(response["msg"].to_string().contains(field), "{response}");
    }
    Ok(())
}
