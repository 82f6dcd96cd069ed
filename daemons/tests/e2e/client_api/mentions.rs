//! Unread mentions. The model test of chats combines them with all other changes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::poll::Poller;
use wk_testkit::sdk::{Sdk, SdkUser};

use super::fixture::{ExtraConfig, Fixture, TEST_GROUP, channel_body, edit_message, signed_token};

/// Sends a message of ann, and returns its id.
async fn send(api: &Api, text: &str, mention: &Value, mut fields: Value) -> anyhow::Result<Value> {
    fields["from_uid"] = json!("ann");
    fields["payload"] = json!(STANDARD.encode(json!({"type": 1, "content": text, "mention": mention}).to_string()));
    Ok(api.post_ok("/message/send", &channel_body(TEST_GROUP, &fields)).await?["data"]["message_id"].take())
}

async fn mention_seq(user: &Api) -> anyhow::Result<Option<Value>> {
    let chats = user.post_ok("/conversation/sync", &json!({"msg_count": 1})).await?;
    assert_eq!(chats[0]["channel_id"], TEST_GROUP.0);
    Ok(chats[0].get("mention_seq").cloned())
}

#[tokio::test]
async fn sdk_mention_is_listed_until_it_is_read_or_recalled() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let ben = fixture.user_api("ben")?;
    let by_name = json!({"uids": ["ben"]});
    let mut ann = SdkUser::start(Sdk::Js, "ann").await?;
    ann.login(&fixture.node.ws_url().await?, "ann", &signed_token("ann", &json!({"flag": 1})), 1).await?;
    let mut acks = Vec::new();
    for mention in [&by_name, &json!({"all": true})] {
        ann.send_command(channel_body(TEST_GROUP, &json!({"cmd": "send", "text": "hi", "mention": mention}))).await?;
        acks.push(ann.wait_event("sendack", |_| true).await?);
    }
    for number in 3..=27 {
        send(api, &number.to_string(), &Value::Null, json!({})).await?;
    }
    fixture.node.wkctl_ok(&["conversations", "rebuild"]).await?;
    assert_eq!(mention_seq(&ben).await?, Some(json!(1)));
    assert_eq!(mention_seq(&fixture.user_api("eve")?).await?, Some(json!(2)));
    assert_eq!(mention_seq(&fixture.user_api("ann")?).await?, None);
    assert_eq!(api.post_ok("/conversation/list", &json!({"uid": "ben"})).await?["conversations"][0]["mention_seq"], 1);

    // This app keeps the other fields of a message that it recalls.
    let payload = STANDARD.encode(json!({"type": 1, "revoke": 1, "mention": by_name}).to_string());
    let recall = json!({"message_id": acks[0]["message_id"], "expected_version": 0, "payload": payload});
    api.post_ok("/message/update", &channel_body(TEST_GROUP, &recall)).await?;
    assert_eq!(mention_seq(&ben).await?, Some(json!(2)));
    // Ben connects after the last delivery, so his phone gets only commands.
    let is_last = |event: &Value| event["message_seq"] == 27 && event["to_uids"].to_string().contains("ben");
    fixture.sink.wait_events("msg.offline", |events| events.iter().any(is_last)).await?;
    let mut phone = fixture.connect_phone("ben").await?;
    for (seq, expected) in [(1, Some(json!(2))), (2, None)] {
        ben.post_ok("/conversations/setUnread", &channel_body(TEST_GROUP, &json!({"read_to_msg_seq": seq}))).await?;
        let command: Value = serde_json::from_slice(&phone.next_message().await?.payload)?;
        assert_eq!(command["cmd"], "unreadClear");
        assert_eq!(command["param"].get("mention_seq"), expected.as_ref());
        assert_eq!(mention_seq(&ben).await?, expected);
    }

    send(api, "", &by_name, json!({"is_stream": 1, "client_msg_no": "answer"})).await?;
    fixture.send_delta("answer", "noon").await?;
    assert_eq!(mention_seq(&ben).await?, None, "a phone cannot show an open stream");
    fixture.send_event("answer", "close", &json!({})).await?;
    let has_mention = async || Ok(mention_seq(&ben).await? == Some(json!(28)));
    Poller::DEFAULT.until_true("the mention of the stream", has_mention).await
}

#[tokio::test]
async fn only_a_mention_by_name_passes_a_mute() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let api = &fixture.api;
    let muted_uids = async |text| anyhow::Ok(fixture.wait_webhook("msg.offline", text).await?["muted_uids"].take());
    let mute = json!({"uid": "ben", "channel_id": TEST_GROUP.0, "channel_type": TEST_GROUP.1, "muted_until": -1});
    api.post_ok("/conversations/settings", &mute).await?;
    let long_list = [vec!["eve"; 50], vec!["ben"]].concat();
    for (text, mention, expected) in [
        ("name", json!({"uids": ["ben"]}), json!(null)),
        ("both", json!({"all": 1, "uids": ["ben"]}), json!(null)),
        ("all", json!({"all": 1}), json!(["ben"])),
        ("beyond the limit", json!({"uids": long_list}), json!(["ben"])),
        ("invalid", json!("ben"), json!(["ben"])),
    ] {
        send(api, text, &mention, json!({})).await?;
        assert_eq!(muted_uids(text).await?, expected, "{text}");
    }

    fixture.sink.set_status(503);
    let id = send(api, "wrong name", &json!({"uids": ["ben"]}), json!({})).await?;
    assert_eq!(edit_message(api, TEST_GROUP, id.as_i64().unwrap(), 0, "edited").await?.0, 200);
    // The kill ends any request with the old text.
    fixture.node.kill_and_wait_ready("api@0").await?;
    fixture.sink.set_status(200);
    assert_eq!(muted_uids("edited").await?, json!(["ben"]));
    Ok(())
}
