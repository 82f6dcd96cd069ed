//! Data that apps with the published SDKs show after a login: conversations with unread messages, history, offline
//! commands.

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::token_for;

/// Encodes a text like the SDKs do.
fn text_payload(content: &str) -> String {
    STANDARD.encode(json!({"type": 1, "content": content}).to_string())
}

async fn send_command(api: &Api, target: Value, name: &str) -> anyhow::Result<()> {
    let payload = STANDARD.encode(json!({"type": 99, "cmd": name}).to_string());
    let mut body = json!({"from_uid": "ann", "payload": payload, "header": {"sync_once": 1}});
    body.as_object_mut().context("an object")?.extend(target.as_object().context("a target")?.clone());
    api.post_ok("/message/send", &body).await.map(drop)
}

/// Polls until the user has `unread` unread messages. The conversation of a pair appears shortly after its first
/// message.
async fn wait_conversations(user: &mut SdkUser, unread: u64) -> anyhow::Result<Value> {
    let deadline = tokio::time::Instant::now() + wk_testkit::TEST_TIMEOUT;
    loop {
        user.send_command(json!({"cmd": "conversations"})).await?;
        let response = user.wait_event("conversations", |_| true).await?;
        if response["all_unread"] == unread {
            return Ok(response["list"].clone());
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "{unread} messages should be unread: {response}");
    }
}

#[tokio::test]
async fn sdk_users_sync_offline_messages_and_commands() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    let addr = api.base_url().to_owned();
    api.create_group("g1", &["ann", "ben", "cat"]).await?;
    for (channel_id, channel_type, content) in
        [("g1", 2, "to all"), ("ben", 1, "hi ben"), ("cat", 1, "hi cat"), ("g1", 2, "again")]
    {
        let body = json!({"from_uid": "ann", "channel_id": channel_id, "channel_type": channel_type,
            "payload": text_payload(content)});
        api.post_ok("/message/send", &body).await?;
    }
    send_command(&api, json!({"channel_id": "g1", "channel_type": 2}), "group").await?;
    send_command(&api, json!({"subscribers": ["ben", "cat"]}), "list").await?;
    for uid in ["ben", "cat"] {
        // A user gets a command shortly after the answer to its sender.
        wk_testkit::wait_until("two commands", async || {
            let commands = api.post_ok("/message/sync", &json!({"uid": uid, "limit": 100})).await?;
            Ok(commands.as_array().is_some_and(|commands| commands.len() == 2).then_some(()))
        })
        .await?;
    }
    for (sdk, uid) in [(Sdk::Js, "ben"), (Sdk::Python, "cat")] {
        let mut user = SdkUser::start(sdk, uid).await?;
        assert_eq!(user.login(&ws, uid, &token_for(uid, 1), 1).await?["status"], 1);
        user.send_command(json!({"cmd": "backend", "addr": addr})).await?;
        let conversations = wait_conversations(&mut user, 3).await?;
        let expected = json!([{"channel_id": "g1", "unread": 2, "text": "again"},
            {"channel_id": "ann", "unread": 1, "text": format!("hi {uid}")}]);
        assert_eq!(conversations, expected, "{uid}\n{}", node.log_tail());

        user.send_command(json!({"cmd": "history", "channel_id": "g1", "channel_type": 2, "limit": 10})).await?;
        assert_eq!(user.wait_event("history", |_| true).await?["texts"], json!(["to all", "again"]));

        user.send_command(json!({"cmd": "commands"})).await?;
        assert_eq!(user.wait_event("commands", |_| true).await?["count"], 2, "{uid}\n{}", node.log_tail());
        for name in ["group", "list"] {
            assert_eq!(user.wait_event("command", |e| e["cmd"] == name).await?["from_uid"], "ann");
        }
        user.send_command(json!({"cmd": "commands"})).await?;
        assert_eq!(user.wait_event("commands", |_| true).await?["count"], 0, "they were acknowledged");

        api.post_ok("/conversations/clearUnread", &json!({"uid": uid, "channel_id": "g1", "channel_type": 2})).await?;
        assert_eq!(wait_conversations(&mut user, 1).await?[0]["unread"], 0);
        // Reading the messages or answering them both leave no unread message.
        assert_eq!(user.send("ann", 1, "hi ann").await?["reason"], 1);
        assert_eq!(wait_conversations(&mut user, 0).await?[0]["text"], "hi ann");
    }
    Ok(())
}

#[tokio::test]
async fn sdk_user_receives_stream_deltas() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let mut cat = SdkUser::start(Sdk::Python, "cat").await?;
    assert_eq!(cat.login(&node.ws_url().await?, "cat", &token_for("cat", 2), 2).await?["status"], 1);
    // Phones use protocol version 4, which has no events.
    let mut phone = Client::connect(node.tcp_addr().await?, &Login { version: 4, ..Login::new("cat") }).await?;
    let start = json!({"from_uid": "robot", "channel_id": "cat", "channel_type": 1, "payload": text_payload(""),
        "is_stream": 1, "client_msg_no": "s1"});
    api.post_ok("/message/send", &start).await?;
    assert_eq!(cat.wait_event("message", |_| true).await?["from_uid"], "robot");
    let words = ["It ", "is ", "late."];
    for (id, word) in words.iter().enumerate() {
        let event = json!({
            "from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1",
                "event_id": format!("e{id}"),
            "event_type": "stream.delta", "payload": {"kind": "text", "delta": word},
        });
        api.post_ok("/message/event", &event).await?;
        let received = cat.wait_event("custom", |_| true).await?;
        assert_eq!(
            (&received["type"], &received["data"]["payload"]["delta"]),
            (&json!("stream.delta"), &json!(word)),
            "{received}\n{}",
            node.log_tail()
        );
    }
    let close = json!({
        "from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1", "event_id": "end",
            "event_type": "stream.close",
    });
    api.post_ok("/message/event", &close).await?;
    assert_eq!(cat.wait_event("custom", |_| true).await?["type"], "stream.close");
    let message = phone.next_message().await?;
    assert_eq!(
        String::from_utf8(message.payload)?,
        json!({"type": 1, "content": words.concat()}).to_string(),
        "its first and only copy"
    );
    let history = api.history("cat", "robot", 1).await?;
    assert_eq!((&history[0]["stream_data"], &history[0]["end"]), (&json!(STANDARD.encode(words.concat())), &json!(1)));
    // Clients without support for streams find the whole text in the message.
    let full_payload = json!(text_payload(&words.concat()));
    assert_eq!((&history[0]["payload"], &history[0]["version"]), (&full_payload, &json!("1")));
    let event_sync = json!({"from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1"});
    assert_eq!(
        api.post_ok("/message/eventsync", &event_sync).await?["data"]["events"][0]["payload"]["text"],
        words.concat()
    );
    let list = api.post_ok("/conversation/sync", &json!({"uid": "cat", "msg_count": 1})).await?;
    assert_eq!(list[0]["recents"][0]["payload"], full_payload);
    let recall = json!({
        "login_uid": "cat", "channel_id": "robot", "channel_type": 1, "message_id": history[0]["message_idstr"],
            "expected_version": "1",
        "payload": text_payload("recalled"),
    });
    assert_eq!(api.post_ok("/message/update", &recall).await?["data"]["version"], "2");
    let history = api.history("cat", "robot", 1).await?;
    assert_eq!((&history[0]["payload"], &history[0]["stream_data"]), (&json!(text_payload("recalled")), &json!(null)));
    assert_eq!(
        api.post_ok("/message/eventsync", &event_sync).await?["data"]["events"],
        json!([]),
        "a recalled text is nowhere"
    );

    // A user sets the stream bit, and takes the `client_msg_no` of the recalled answer or a new one.
    phone.setting = wk_wire::Setting::from_byte(2);
    for client_msg_no in ["s1", "never-ends"] {
        let client_seq = phone.send("robot", 1, client_msg_no, br#"{"type":1,"content":"abuse"}"#).await?;
        let id = phone.wait_ack(client_seq).await?.message_id.to_string();
        let history = api.history("cat", "robot", 1).await?;
        assert!(history.iter().all(|message| message["stream_data"].is_null()), "{history:?}");
        crate::edits::edit_message(&api, "cat", ("robot", 1), &id, 0, &json!({"type": 1, "content": "recalled"}))
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn streams_sharing_client_msg_no_reach_phones_separately() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let send_event = async |group: &str, event_type: &str| {
        let event = json!({
            "channel_id": group, "channel_type": 2, "client_msg_no": "answer", "event_id": event_type,
                "event_type": event_type,
            "payload": {"kind": "text", "delta": format!("for {group}")},
        });
        api.post_ok("/message/event", &event).await
    };
    for group in ["one", "two"] {
        api.create_group(group, &["cat"]).await?;
        let start = json!({
            "from_uid": "robot", "channel_id": group, "channel_type": 2, "payload": text_payload(""), "is_stream": 1,
                "client_msg_no": "answer",
        });
        api.post_ok("/message/send", &start).await?;
        send_event(group, "stream.delta").await?;
    }
    // The phone was away when the answers began.
    let mut phone = Client::connect(node.tcp_addr().await?, &Login { version: 4, ..Login::new("cat") }).await?;
    for group in ["one", "two"] {
        send_event(group, "stream.close").await?;
        let payload: Value = serde_json::from_slice(&phone.next_message().await?.payload)?;
        assert_eq!(payload["content"], format!("for {group}"));
    }
    Ok(())
}

#[tokio::test]
async fn sender_gets_read_counts_per_message() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "ben", "cat"]).await?;
    for content in ["one", "two"] {
        let message =
            json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": text_payload(content)});
        api.post_ok("/message/send", &message).await?;
    }
    // Ben has read only the first message.
    api.post_ok(
        "/conversations/setUnread",
        &json!({"uid": "ben", "channel_id": "g", "channel_type": 2, "read_to_msg_seq": 1}),
    )
    .await?;
    api.post_ok("/conversations/clearUnread", &json!({"uid": "cat", "channel_id": "g", "channel_type": 2})).await?;
    let request = json!({"login_uid": "ann", "channel_id": "g", "channel_type": 2, "message_seqs": [1, 2, 3]});
    let counts =
        |seq: u32, read: u32, unread: u32| json!({"message_seq": seq, "readed_count": read, "unread_count": unread});
    // The answer may be some seconds old.
    let has_expected_counts = async || {
        let response = api.post_ok("/message/readers", &request).await?;
        Ok((response["messages"] == json!([counts(1, 2, 0), counts(2, 1, 1)])).then_some(()))
    };
    wk_testkit::wait_until("the readers of both messages", has_expected_counts)
        .await
        .map_err(|err| err.context(node.log_tail()))
}

/// Items that wait for a gateway that hangs do not delay offline users: they get their commands and the new
/// conversations.
#[tokio::test]
async fn hung_gateway_does_not_delay_offline_commands() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("g1", &["ben", "dan"]).await?;
    let _dan = Client::connect(node.tcp_addr().await?, &Login::new("dan")).await?;
    // Otherwise the supervisor would kill it during the test.
    node.wkctl_ok(&["hold", "gateway"]).await?;
    node.signal("gateway@0", Signal::SIGSTOP).await?;
    let requests = async {
        send_command(&api, json!({"channel_id": "g1", "channel_type": 2}), "one that dan must get too").await?;
        send_command(&api, json!({"channel_id": "ben", "channel_type": 1}), "the first of a pair").await?;
        api.post_ok("/message/sync", &json!({"uid": "ben"})).await
    };
    let commands = requests.await;
    node.signal("gateway@0", Signal::SIGCONT).await?;
    let commands = commands.map_err(|e| e.context(node.log_tail()))?;
    anyhow::ensure!(commands.as_array().map(Vec::len) == Some(2), "{commands}\n{}", node.log_tail());
    Ok(())
}

/// An acknowledgement names only a sequence. Several answers can end with the same sequence, so it may belong to any of
/// them.
#[tokio::test]
async fn commands_of_lost_sync_response_are_redelivered() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let send = async |from: &str| {
        let body = json!({"from_uid": from, "channel_id": "ann", "channel_type": 1, "payload": text_payload("x"),
            "header": {"sync_once": 1}});
        api.post_ok("/message/send", &body).await.map(drop)
    };
    let pending_commands = async |limit: u8| {
        let commands = api.post_ok("/message/sync", &json!({"uid": "ann", "limit": limit})).await?;
        let describe = |command: &Value| {
            format!("{} {}", command["from_uid"].as_str().unwrap_or_default(), command["message_seq"])
        };
        anyhow::Ok(commands.as_array().into_iter().flatten().map(describe).collect::<Vec<_>>().join(", "))
    };
    for from in ["ben", "ben", "cat"] {
        send(from).await?;
    }
    assert_eq!(pending_commands(10).await?, "ben 1, ben 2, cat 1", "the client does not get this answer");
    assert_eq!(pending_commands(1).await?, "ben 1");
    api.post_ok("/message/syncack", &json!({"uid": "ann", "last_message_seq": 1})).await?;
    assert_eq!(pending_commands(10).await?, "ben 2, cat 1");
    Ok(())
}
