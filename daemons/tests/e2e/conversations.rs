//! Data that apps with the published SDKs show after a login: conversations with unread messages, history, offline commands.

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sdk::{Sdk, User};

/// Encodes a text like the SDKs do.
fn text(content: &str) -> String {
    STANDARD.encode(json!({"type": 1, "content": content}).to_string())
}

async fn command(api: &Api, target: Value, name: &str) -> anyhow::Result<()> {
    let payload = STANDARD.encode(json!({"type": 99, "cmd": name}).to_string());
    let mut body = json!({"from_uid": "ann", "payload": payload, "header": {"sync_once": 1}});
    body.as_object_mut().context("an object")?.extend(target.as_object().context("a target")?.clone());
    api.must("/message/send", &body).await.map(drop)
}

/// Polls until the user has `unread` unread messages. The conversation of a pair appears shortly after its first message.
async fn conversations(user: &mut User, unread: u64) -> anyhow::Result<Value> {
    let deadline = tokio::time::Instant::now() + wk_testkit::PATIENCE;
    loop {
        user.tell(json!({"cmd": "conversations"})).await?;
        let answer = user.wait("conversations", |_| true).await?;
        if answer["all_unread"] == unread {
            return Ok(answer["list"].clone());
        }
        anyhow::ensure!(tokio::time::Instant::now() < deadline, "{unread} messages should be unread: {answer}");
    }
}

#[tokio::test]
async fn sdk_users_see_what_happened_while_they_were_away() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let (api, ws) = (node.api().await?, node.ws().await?);
    let addr = api.address().to_owned();
    api.group("g1", &["ann", "ben", "cat"]).await?;
    for (channel_id, channel_type, content) in [("g1", 2, "to all"), ("ben", 1, "hi ben"), ("cat", 1, "hi cat"), ("g1", 2, "again")] {
        let body = json!({"from_uid": "ann", "channel_id": channel_id, "channel_type": channel_type, "payload": text(content)});
        api.must("/message/send", &body).await?;
    }
    command(&api, json!({"channel_id": "g1", "channel_type": 2}), "group").await?;
    command(&api, json!({"subscribers": ["ben", "cat"]}), "list").await?;
    for uid in ["ben", "cat"] {
        // A user gets a command shortly after the answer to its sender.
        wk_testkit::until("two commands", async || {
            let commands = api.must("/message/sync", &json!({"uid": uid, "limit": 100})).await?;
            Ok(commands.as_array().is_some_and(|commands| commands.len() == 2).then_some(()))
        })
        .await?;
    }
    for (sdk, uid) in [(Sdk::Js, "ben"), (Sdk::Python, "cat")] {
        let mut user = User::start(sdk, uid).await?;
        assert_eq!(user.login(&ws, uid, "any", 1).await?["status"], 1);
        user.tell(json!({"cmd": "backend", "addr": addr})).await?;
        let shown = conversations(&mut user, 3).await?;
        let expected =
            json!([{"channel_id": "g1", "unread": 2, "text": "again"}, {"channel_id": "ann", "unread": 1, "text": format!("hi {uid}")}]);
        assert_eq!(shown, expected, "{uid}\n{}", node.story());

        user.tell(json!({"cmd": "history", "channel_id": "g1", "channel_type": 2, "limit": 10})).await?;
        assert_eq!(user.wait("history", |_| true).await?["texts"], json!(["to all", "again"]));

        user.tell(json!({"cmd": "commands"})).await?;
        assert_eq!(user.wait("commands", |_| true).await?["count"], 2, "{uid}\n{}", node.story());
        for name in ["group", "list"] {
            assert_eq!(user.wait("command", |e| e["cmd"] == name).await?["from_uid"], "ann");
        }
        user.tell(json!({"cmd": "commands"})).await?;
        assert_eq!(user.wait("commands", |_| true).await?["count"], 0, "they were acknowledged");

        api.must("/conversations/clearUnread", &json!({"uid": uid, "channel_id": "g1", "channel_type": 2})).await?;
        assert_eq!(conversations(&mut user, 1).await?[0]["unread"], 0);
        // Reading the messages or answering them both leave no unread message.
        assert_eq!(user.send("ann", 1, "hi ann").await?["reason"], 1);
        assert_eq!(conversations(&mut user, 0).await?[0]["text"], "hi ann");
    }
    Ok(())
}

#[tokio::test]
async fn sdk_user_gets_a_text_word_by_word() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    let mut cat = User::start(Sdk::Python, "cat").await?;
    assert_eq!(cat.login(&node.ws().await?, "cat", "any", 2).await?["status"], 1);
    // Phones use protocol version 4, which has no events.
    let mut phone = Client::connect(node.tcp().await?, &Login { version: 4, ..Login::new("cat") }).await?;
    let start =
        json!({"from_uid": "robot", "channel_id": "cat", "channel_type": 1, "payload": text(""), "is_stream": 1, "client_msg_no": "s1"});
    api.must("/message/send", &start).await?;
    assert_eq!(cat.wait("message", |_| true).await?["from_uid"], "robot");
    let words = ["It ", "is ", "late."];
    for (number, word) in words.iter().enumerate() {
        let event = json!({
            "from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1", "event_id": format!("e{number}"),
            "event_type": "stream.delta", "payload": {"kind": "text", "delta": word},
        });
        api.must("/message/event", &event).await?;
        let got = cat.wait("custom", |_| true).await?;
        assert_eq!((&got["type"], &got["data"]["payload"]["delta"]), (&json!("stream.delta"), &json!(word)), "{got}\n{}", node.story());
    }
    let close = json!({
        "from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1", "event_id": "end", "event_type": "stream.close",
    });
    api.must("/message/event", &close).await?;
    assert_eq!(cat.wait("custom", |_| true).await?["type"], "stream.close");
    let message = phone.message().await?;
    assert_eq!(String::from_utf8(message.payload)?, json!({"type": 1, "content": words.concat()}).to_string(), "its first and only copy");
    let history = api.history("cat", "robot", 1).await?;
    assert_eq!((&history[0]["stream_data"], &history[0]["end"]), (&json!(STANDARD.encode(words.concat())), &json!(1)));
    // Clients without support for streams find the whole text in the message.
    let whole = json!(text(&words.concat()));
    assert_eq!((&history[0]["payload"], &history[0]["version"]), (&whole, &json!("1")));
    let events = json!({"from_uid": "robot", "channel_id": "cat", "channel_type": 1, "client_msg_no": "s1"});
    assert_eq!(api.must("/message/eventsync", &events).await?["data"]["events"][0]["payload"]["text"], words.concat());
    let list = api.must("/conversation/sync", &json!({"uid": "cat", "msg_count": 1})).await?;
    assert_eq!(list[0]["recents"][0]["payload"], whole);
    let recall = json!({
        "login_uid": "cat", "channel_id": "robot", "channel_type": 1, "message_id": history[0]["message_idstr"], "expected_version": "1",
        "payload": text("recalled"),
    });
    assert_eq!(api.must("/message/update", &recall).await?["data"]["version"], "2");
    let history = api.history("cat", "robot", 1).await?;
    assert_eq!((&history[0]["payload"], &history[0]["stream_data"]), (&json!(text("recalled")), &json!(null)));
    assert_eq!(api.must("/message/eventsync", &events).await?["data"]["events"], json!([]), "a recalled text is nowhere");

    // A user sets the stream bit, and takes the number of the recalled answer or a new one.
    phone.setting = wk_wire::Setting::from_byte(2);
    for number in ["s1", "never-ends"] {
        let sent = phone.send("robot", 1, number, br#"{"type":1,"content":"abuse"}"#).await?;
        let id = phone.ack(sent).await?.message_id.to_string();
        let history = api.history("cat", "robot", 1).await?;
        assert!(history.iter().all(|message| message["stream_data"].is_null()), "{history:?}");
        crate::edits::edit(&api, "cat", ("robot", 1), &id, 0, &json!({"type": 1, "content": "recalled"})).await?;
    }
    Ok(())
}

#[tokio::test]
async fn phones_get_two_answers_that_grow_under_one_number() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    let event = async |group: &str, kind: &str| {
        let event = json!({
            "channel_id": group, "channel_type": 2, "client_msg_no": "answer", "event_id": kind, "event_type": kind,
            "payload": {"kind": "text", "delta": format!("for {group}")},
        });
        api.must("/message/event", &event).await
    };
    for group in ["one", "two"] {
        api.group(group, &["cat"]).await?;
        let start = json!({
            "from_uid": "robot", "channel_id": group, "channel_type": 2, "payload": text(""), "is_stream": 1, "client_msg_no": "answer",
        });
        api.must("/message/send", &start).await?;
        event(group, "stream.delta").await?;
    }
    // The phone was away when the answers began.
    let mut phone = Client::connect(node.tcp().await?, &Login { version: 4, ..Login::new("cat") }).await?;
    for group in ["one", "two"] {
        event(group, "stream.close").await?;
        let payload: Value = serde_json::from_slice(&phone.message().await?.payload)?;
        assert_eq!(payload["content"], format!("for {group}"));
    }
    Ok(())
}

#[tokio::test]
async fn a_writer_learns_how_many_have_read_a_message() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    api.group("g", &["ann", "ben", "cat"]).await?;
    for content in ["one", "two"] {
        let message = json!({"from_uid": "ann", "channel_id": "g", "channel_type": 2, "payload": text(content)});
        api.must("/message/send", &message).await?;
    }
    // Ben has read only the first message.
    api.must("/conversations/setUnread", &json!({"uid": "ben", "channel_id": "g", "channel_type": 2, "read_to_msg_seq": 1})).await?;
    api.must("/conversations/clearUnread", &json!({"uid": "cat", "channel_id": "g", "channel_type": 2})).await?;
    let asked = json!({"login_uid": "ann", "channel_id": "g", "channel_type": 2, "message_seqs": [1, 2, 3]});
    let counts = |seq: u32, read: u32, unread: u32| json!({"message_seq": seq, "readed_count": read, "unread_count": unread});
    // The answer may be some seconds old.
    let right = async || {
        let answer = api.must("/message/readers", &asked).await?;
        Ok((answer["messages"] == json!([counts(1, 2, 0), counts(2, 1, 1)])).then_some(()))
    };
    wk_testkit::until("the readers of both messages", right).await.map_err(|err| err.context(node.story()))
}

/// Items that wait for a gateway that hangs do not delay offline users: they get their commands and the new conversations.
#[tokio::test]
async fn a_gateway_that_hangs_holds_up_no_command() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    api.group("g1", &["ben", "dan"]).await?;
    let _dan = Client::connect(node.tcp().await?, &Login::new("dan")).await?;
    // Otherwise the supervisor would kill it during the test.
    node.must_wkctl(&["hold", "gateway"]).await?;
    node.signal("gateway@0", Signal::SIGSTOP).await?;
    let asked = async {
        command(&api, json!({"channel_id": "g1", "channel_type": 2}), "one that dan must get too").await?;
        command(&api, json!({"channel_id": "ben", "channel_type": 1}), "the first of a pair").await?;
        api.must("/message/sync", &json!({"uid": "ben"})).await
    };
    let given = asked.await;
    node.signal("gateway@0", Signal::SIGCONT).await?;
    let given = given.map_err(|e| e.context(node.story()))?;
    anyhow::ensure!(given.as_array().map(Vec::len) == Some(2), "{given}\n{}", node.story());
    Ok(())
}

/// An acknowledgement names only a sequence. Several answers can end with the same sequence, so it may belong to any of them.
#[tokio::test]
async fn commands_whose_answer_was_lost_come_again() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    let send = async |from: &str| {
        let body = json!({"from_uid": from, "channel_id": "ann", "channel_type": 1, "payload": text("x"), "header": {"sync_once": 1}});
        api.must("/message/send", &body).await.map(drop)
    };
    let waiting = async |limit: u8| {
        let given = api.must("/message/sync", &json!({"uid": "ann", "limit": limit})).await?;
        let one = |command: &Value| format!("{} {}", command["from_uid"].as_str().unwrap_or_default(), command["message_seq"]);
        anyhow::Ok(given.as_array().into_iter().flatten().map(one).collect::<Vec<_>>().join(", "))
    };
    for from in ["ben", "ben", "cat"] {
        send(from).await?;
    }
    assert_eq!(waiting(10).await?, "ben 1, ben 2, cat 1", "the client does not get this answer");
    assert_eq!(waiting(1).await?, "ben 1");
    api.must("/message/syncack", &json!({"uid": "ann", "last_message_seq": 1})).await?;
    assert_eq!(waiting(10).await?, "ben 2, cat 1");
    Ok(())
}
