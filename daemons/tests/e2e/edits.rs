//! Tests how users see edits of messages in the upcoming version of the JS SDK. Cases: a normal edit, a lost answer, a
//! conflict, a time without connection, and a restore from a backup.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, interval};
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::token_for;

use crate::backup::create_backup;
use crate::cluster::{start_three_nodes, wait_serving_node};

const PERSON: u8 = 1;
const GROUP: u8 = 2;

/// Edits a message of a channel, as a backend does for a user. `version`: number of earlier edits.
pub(crate) async fn edit_message(
    api: &Api,
    uid: &str,
    channel: (&str, u8),
    id: &str,
    version: u32,
    payload: &Value,
) -> anyhow::Result<Value> {
    let body = json!({
        "uid": uid, "login_uid": uid, "channel_id": channel.0, "channel_type": channel.1, "message_id": id,
        "expected_version": version.to_string(), "expected_content_epoch": "0", "request_id": format!("{id} {version}"),
        "payload": STANDARD.encode(payload.to_string()),
    });
    let response = api.post_ok("/message/update", &body).await?;
    ensure!(response["data"]["version"].as_str() == Some(&(version + 1).to_string()), "{response}");
    Ok(response)
}

fn text_body(content: &str) -> Value {
    json!({"type": 1, "content": content})
}

/// Sends a text through the API, and returns the id of the message.
async fn send(api: &Api, from: &str, channel: (&str, u8), content: &str) -> anyhow::Result<String> {
    let payload = STANDARD.encode(text_body(content).to_string());
    let message = json!({
        "header": {"red_dot": 1}, "from_uid": from, "channel_id": channel.0, "channel_type": channel.1,
            "payload": payload,
    });
    Ok(api.post_ok("/message/send", &message).await?["data"]["message_id"].to_string())
}

/// A user with the upcoming version of the JS SDK, and its token. With another token, the SDK would forget its chats.
struct EditingUser(SdkUser, String);

impl EditingUser {
    async fn login(api: &Api, ws: &str, uid: &str) -> anyhow::Result<Self> {
        let mut user = Self(SdkUser::start(Sdk::JsNext, uid).await?, token_for(uid, 1));
        user.0.send_command(json!({"cmd": "backend", "addr": api.base_url()})).await?;
        user.connect(ws, uid).await?;
        Ok(user)
    }

    /// Logs in, and waits until this connection has subscribed to notices of edits.
    async fn connect(&mut self, ws: &str, uid: &str) -> anyhow::Result<()> {
        let status = self.0.login(ws, uid, &self.1, 1).await?;
        ensure!(status["status"] == 1, "{uid}: {status}");
        self.0.wait_event("ready", |_| true).await.map(drop)
    }

    async fn disconnect(&mut self) -> anyhow::Result<()> {
        self.0.send_command(json!({"cmd": "disconnect"})).await?;
        self.0.wait_event("disconnected", |_| true).await.map(drop)
    }

    /// Opens a chat, and returns its texts.
    async fn open_chat(&mut self, channel: (&str, u8)) -> anyhow::Result<Vec<String>> {
        self.0.send_command(json!({"cmd": "open", "channel_id": channel.0, "channel_type": channel.1})).await?;
        let opened = self.0.wait_event("opened", |_| true).await?;
        let texts = opened["messages"].as_array().into_iter().flatten().filter_map(|message| message["text"].as_str());
        Ok(texts.map(str::to_owned).collect())
    }

    /// Edits a message of the open chat. Returns the version that the text has now, or the error.
    async fn edit(&mut self, id: &str, content: &str) -> anyhow::Result<Result<Value, Value>> {
        self.0.send_command(json!({"cmd": "edit", "message_id": id, "text": content})).await?;
        let edited = self.0.wait_event("edited", |_| true).await?;
        Ok(if edited["error"].is_null() { Ok(edited["version"].clone()) } else { Err(edited["error"].clone()) })
    }

    /// Makes the client drop the next `count` answers to its edits. The SDK tries each edit three times.
    async fn drop_responses(&mut self, count: u32) -> anyhow::Result<()> {
        self.0.send_command(json!({"cmd": "lose", "answers": count})).await
    }

    /// Waits until the open chat shows a text that was edited. The text must be unique in the test.
    async fn wait_updated(&mut self, content: &str) -> anyhow::Result<Value> {
        self.0.wait_event("updated", |message| message["text"] == content && message["stale"] == false).await
    }

    /// Waits until the list of chats shows this text without a manual refresh.
    async fn wait_preview(&mut self, content: &str) -> anyhow::Result<()> {
        self.0
            .wait_event("preview", |conversation| conversation["text"] == content && conversation["stale"] == false)
            .await
            .map(drop)
    }

    /// Asks for the list of chats. Returns the text of the first one, and the number of unread messages in all.
    async fn conversations(&mut self) -> anyhow::Result<(Value, Value)> {
        self.0.send_command(json!({"cmd": "conversations"})).await?;
        let chats = self.0.wait_event("conversations", |_| true).await?;
        Ok((chats["list"][0]["text"].clone(), chats["all_unread"].clone()))
    }
}

#[tokio::test]
async fn sdk_edits_survive_lost_responses_and_conflicts() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    run_edit_scenario(&node).await.map_err(|err| err.context(node.log_tail()))
}

async fn run_edit_scenario(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    let mut ann = EditingUser::login(&api, &ws, "ann").await?;
    let mut ben = EditingUser::login(&api, &ws, "ben").await?;
    let sent = ann.0.send("ben", PERSON, "hi").await?;
    let id = sent["message_id"].as_str().context("an id")?.to_owned();
    ben.0.wait_message("hi").await?;
    assert_eq!(
        (ann.open_chat(("ben", PERSON)).await?, ben.open_chat(("ann", PERSON)).await?),
        (vec!["hi".to_owned()], vec!["hi".to_owned()])
    );

    // When a chat is opened, the SDK asks for edits once. It can learn of later edits only through events.
    for version in 1..=3 {
        let content = format!("edit {version}");
        assert_eq!(ann.edit(&id, &content).await?, Ok(json!(version.to_string())));
        assert_eq!(ben.wait_updated(&content).await?["version"], version.to_string());
    }
    ben.wait_preview("edit 3").await?;

    ann.drop_responses(1).await?;
    assert_eq!(ann.edit(&id, "one answer lost").await?, Ok(json!("4")), "the SDK repeats the request");
    ann.drop_responses(3).await?;
    assert!(ann.edit(&id, "all answers lost").await?.is_err());
    assert_eq!(ann.edit(&id, "all answers lost").await?, Ok(json!("5")), "the user tries again");
    ben.wait_updated("all answers lost").await?;

    ann.disconnect().await?;
    assert_eq!(ben.edit(&id, "by ben").await?, Ok(json!("6")));
    assert_eq!(ann.edit(&id, "by ann").await?, Err(json!("version_conflict")));
    ann.connect(&ws, "ann").await?;
    ann.wait_updated("by ben").await?;
    assert_eq!(ann.edit(&id, "by both").await?, Ok(json!("7")));
    ben.wait_updated("by both").await?;
    assert_eq!(ben.conversations().await?, (json!("by both"), json!(1)), "an edit is no new message");
    let history = api.history("ben", "ann", PERSON).await?;
    ensure!(history.len() == 1 && history[0]["message_idstr"] == id, "{history:?}");
    Ok(())
}

#[tokio::test]
async fn sdk_conversation_list_follows_backend_edit() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let mut ben = EditingUser::login(&api, &ws, "ben").await?;
    let id = send(&api, "ann", ("g", GROUP), "at two").await?;
    let run = async {
        ben.wait_preview("at two").await?;
        edit_message(&api, "ann", ("g", GROUP), &id, 0, &text_body("at three")).await?;
        ben.wait_preview("at three").await?;
        ben.conversations().await
    };
    let chats = run.await.map_err(|err: anyhow::Error| err.context(node.log_tail()))?;
    assert_eq!(chats, (json!("at three"), json!(1)));
    Ok(())
}

/// Sends messages to the group `g`. Returns their ids.
async fn send_five_messages(api: &Api) -> anyhow::Result<Vec<String>> {
    api.create_group("g", &["ann", "ben"]).await?;
    let mut ids = Vec::new();
    for counter in 0..5 {
        ids.push(send(api, "ann", ("g", GROUP), &format!("message {counter}")).await?);
    }
    Ok(ids)
}

/// Edits these messages in changing order while `faults` runs, and repeats each edit until it is answered. Returns the
/// last text of each message.
async fn edit_during(
    api: &Api,
    ids: &[String],
    faults: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Vec<String>> {
    let is_done = AtomicBool::new(false);
    let mut latest = vec![(String::new(), 0); ids.len()];
    let edits = async {
        let mut ticker = interval(Duration::from_millis(20));
        for counter in 0.. {
            let is_last = is_done.load(Ordering::Relaxed) && counter >= ids.len();
            // After the deaths only one message changes. Clients must then also fetch the edits of the other messages,
            // whose notices may have been lost.
            let index = if is_last { 0 } else { (counter * 13 + counter / 5) % ids.len() };
            let content = format!("text {counter}");
            let version = latest[index].1;
            let started_at = Instant::now();
            while let Err(err) =
                edit_message(api, "ann", ("g", GROUP), &ids[index], version, &text_body(&content)).await
            {
                ensure!(started_at.elapsed() < TEST_TIMEOUT, "{err:#}");
                ticker.tick().await;
            }
            latest[index] = (content, version + 1);
            if is_last {
                return Ok(());
            }
            ticker.tick().await;
        }
        anyhow::Ok(())
    };
    let faults = async {
        faults.await?;
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(edits, faults)?;
    Ok(latest.into_iter().map(|(content, _)| content).collect())
}

/// Checks that a client shows these texts, and that each of the `apis` returns them in the history and in the list of
/// edits.
async fn assert_texts(texts: &[String], client: &mut EditingUser, apis: &[Api]) -> anyhow::Result<()> {
    for content in texts {
        client.wait_updated(content).await?;
    }
    let expected: Vec<Value> =
        texts.iter().map(|content| json!(STANDARD.encode(text_body(content).to_string()))).collect();
    for api in apis {
        let history: Vec<Value> =
            api.history("ann", "g", GROUP).await?.iter().map(|message| message["payload"].clone()).collect();
        ensure!(history == expected, "{history:?} should be {expected:?}");
        let request = json!({"login_uid": "ann", "channel_id": "g", "channel_type": GROUP, "update_cursor": "0"});
        let mut updates =
            api.post_ok("/channel/messageupdates", &request).await?["updates"].as_array().cloned().unwrap_or_default();
        updates.sort_by_key(|message| message["message_idstr"].to_string());
        let updates: Vec<Value> = updates.iter().map(|message| message["payload"].clone()).collect();
        ensure!(updates == expected, "{updates:?} should be {expected:?}");
    }
    Ok(())
}

#[tokio::test]
async fn sdk_edits_converge_despite_process_kills() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let run = async {
        let api = node.api().await?;
        let ids = send_five_messages(&api).await?;
        let mut ben = EditingUser::login(&api, &node.ws_url().await?, "ben").await?;
        ben.open_chat(("g", GROUP)).await?;
        let faults = async {
            for victim in ["worker.push@0", "api@0", "worker.channel@0", "cluster@0", "worker.user@0", "gateway@0"] {
                node.kill_and_wait_ready(victim).await?;
            }
            anyhow::Ok(())
        };
        let texts = edit_during(&api, &ids, faults).await?;
        assert_texts(&texts, &mut ben, &[api]).await
    };
    run.await.map_err(|err: anyhow::Error| err.context(node.log_tail()))
}

#[tokio::test]
async fn sdk_edits_and_chat_state_survive_a_failover() -> anyhow::Result<()> {
    let [mut first, second, third] = start_three_nodes().await?;
    let run = async {
        let api = second.api().await?;
        let third_api = third.api().await?;
        let ids = send_five_messages(&api).await?;
        let mut ben = EditingUser::login(&third_api, &third.ws_url().await?, "ben").await?;
        ben.open_chat(("g", GROUP)).await?;
        let mute = json!({"uid": "ben", "channel_id": "g", "channel_type": GROUP, "muted_until": -1});
        let settings = first.api().await?.post_ok("/conversations/settings", &mute).await?;
        let mention = json!({"from_uid": "ann", "channel_id": "cat", "channel_type": PERSON,
            "payload": STANDARD.encode(r#"{"mention":{"uids":["cat"]}}"#)});
        let sent = first.api().await?.post_ok("/message/send", &mention).await?;
        let chat = json!({"login_uid": "cat", "channel_id": "ann", "channel_type": PERSON});
        let mut reaction = chat.clone();
        reaction["message_id"] = sent["message_id"].clone();
        reaction["emoji"] = json!("👍");
        api.post_ok("/message/react", &reaction).await?;
        let faults = async {
            first.kill_all().await?;
            wait_serving_node([(&second, 1002), (&third, 1003)]).await?;
            first.restart().await
        };
        let texts = edit_during(&api, &ids, faults).await?;
        let list = async || api.post_ok("/conversations/settings/list", &json!({"uid": "ben"})).await;
        assert_eq!(wk_testkit::poll::Poller::DEFAULT.retry(list).await?, json!([settings]));
        let sync = async || api.post_ok("/conversation/sync", &json!({"uid": "cat", "msg_count": 1})).await;
        assert_eq!(wk_testkit::poll::Poller::DEFAULT.retry(sync).await?[0]["mention_seq"], 1);
        let list = async || third_api.post_ok("/channel/reactions", &chat).await;
        assert_eq!(wk_testkit::poll::Poller::DEFAULT.retry(list).await?[0]["emoji"], "👍");
        assert_texts(&texts, &mut ben, &[first.api().await?, api, third_api]).await
    };
    run.await.map_err(|err: anyhow::Error| err.context(format!("{}{}", second.log_tail(), third.log_tail())))
}

/// Address that stays the same while the node behind it is replaced, as behind a proxy.
async fn start_proxy(upstream_rx: watch::Receiver<SocketAddr>) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let upstream = *upstream_rx.borrow();
            tokio::spawn(async move {
                // Either side may end the connection at any time.
                if let Ok(mut node) = TcpStream::connect(upstream).await {
                    copy_bidirectional(&mut client, &mut node).await.ok();
                }
            });
        }
    });
    Ok(addr)
}

async fn ws_addr(node: &Node) -> anyhow::Result<SocketAddr> {
    Ok(node.ws_url().await?.trim_start_matches("ws://").parse()?)
}

#[tokio::test]
async fn sdk_shows_restored_text_after_restore() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("node.tar");
    let old_node = Node::start(&NodeOptions::default()).await?;
    let api = old_node.api().await?;
    let id = send(&api, "ann", ("ben", PERSON), "draft").await?;
    edit_message(&api, "ann", ("ben", PERSON), &id, 0, &text_body("in the backup")).await?;
    create_backup(&old_node, &file, &[]).await?;
    edit_message(&api, "ann", ("ben", PERSON), &id, 1, &text_body("lost")).await?;

    let (upstream_tx, upstream_rx) = watch::channel(ws_addr(&old_node).await?);
    let ws = format!("ws://{}", start_proxy(upstream_rx).await?);
    let mut ben = EditingUser::login(&api, &ws, "ben").await?;
    assert_eq!(ben.open_chat(("ann", PERSON)).await?, ["lost"]);
    ben.disconnect().await?;
    drop(old_node);

    let node = Node::start_restored(&[&file], &NodeOptions::default()).await?;
    let api = node.api().await?;
    upstream_tx.send(ws_addr(&node).await?)?;
    ben.0.send_command(json!({"cmd": "backend", "addr": api.base_url()})).await?;
    ben.connect(&ws, "ben").await?;
    // The SDK accepts this version although it knows a higher one.
    assert_eq!(ben.wait_updated("in the backup").await?["version"], "1", "{}", node.log_tail());
    assert_eq!(ben.edit(&id, "after the restore").await?, Ok(json!("2")));
    assert_eq!(ben.conversations().await?.0, "after the restore");
    Ok(())
}
