//! Tests how users see edits of messages in the upcoming version of the JS SDK. Cases: a normal edit, a lost answer, a conflict, a time without
//! connection, and a restore from a backup.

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
use wk_testkit::PATIENCE;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sdk::{Sdk, User};

use crate::backup::backup;
use crate::nodes::{MACHINE, served, three};

const PERSON: u8 = 1;
const GROUP: u8 = 2;

/// Edits a message of a channel, as a backend does for a user. `version`: number of earlier edits.
pub(crate) async fn edit(api: &Api, uid: &str, channel: (&str, u8), id: &str, version: u32, payload: &Value) -> anyhow::Result<Value> {
    let body = json!({
        "uid": uid, "login_uid": uid, "channel_id": channel.0, "channel_type": channel.1, "message_id": id,
        "expected_version": version.to_string(), "expected_content_epoch": "0", "request_id": format!("{id} {version}"),
        "payload": STANDARD.encode(payload.to_string()),
    });
    let answer = api.must("/message/update", &body).await?;
    ensure!(answer["data"]["version"].as_str() == Some(&(version + 1).to_string()), "{answer}");
    Ok(answer)
}

fn text(content: &str) -> Value {
    json!({"type": 1, "content": content})
}

/// Sends a text through the API, and returns the id of the message.
async fn send(api: &Api, from: &str, channel: (&str, u8), content: &str) -> anyhow::Result<String> {
    let payload = STANDARD.encode(text(content).to_string());
    let message = json!({
        "header": {"red_dot": 1}, "from_uid": from, "channel_id": channel.0, "channel_type": channel.1, "payload": payload,
    });
    Ok(api.must("/message/send", &message).await?["data"]["message_id"].to_string())
}

/// A user with the upcoming version of the JS SDK.
struct Person(User);

impl Person {
    async fn login(api: &Api, ws: &str, uid: &str) -> anyhow::Result<Self> {
        let mut person = Self(User::start(Sdk::JsNext, uid).await?);
        person.0.tell(json!({"cmd": "backend", "addr": api.address()})).await?;
        person.connect(ws, uid).await?;
        Ok(person)
    }

    /// Logs in, and waits until this connection has subscribed to notices of edits.
    async fn connect(&mut self, ws: &str, uid: &str) -> anyhow::Result<()> {
        let status = self.0.login(ws, uid, "any", 1).await?;
        ensure!(status["status"] == 1, "{uid}: {status}");
        self.0.wait("ready", |_| true).await.map(drop)
    }

    async fn disconnect(&mut self) -> anyhow::Result<()> {
        self.0.tell(json!({"cmd": "disconnect"})).await?;
        self.0.wait("disconnected", |_| true).await.map(drop)
    }

    /// Opens a chat, and returns its texts.
    async fn open(&mut self, channel: (&str, u8)) -> anyhow::Result<Vec<String>> {
        self.0.tell(json!({"cmd": "open", "channel_id": channel.0, "channel_type": channel.1})).await?;
        let opened = self.0.wait("opened", |_| true).await?;
        let texts = opened["messages"].as_array().into_iter().flatten().filter_map(|message| message["text"].as_str());
        Ok(texts.map(str::to_owned).collect())
    }

    /// Edits a message of the open chat. Returns the version that the text has now, or the error.
    async fn edit(&mut self, id: &str, content: &str) -> anyhow::Result<Result<Value, Value>> {
        self.0.tell(json!({"cmd": "edit", "message_id": id, "text": content})).await?;
        let edited = self.0.wait("edited", |_| true).await?;
        Ok(if edited["error"].is_null() { Ok(edited["version"].clone()) } else { Err(edited["error"].clone()) })
    }

    /// Makes the client drop the next `answers` answers to its edits. The SDK tries each edit three times.
    async fn lose(&mut self, answers: u32) -> anyhow::Result<()> {
        self.0.tell(json!({"cmd": "lose", "answers": answers})).await
    }

    /// Waits until the open chat shows a text that was edited. The text must be unique in the test.
    async fn sees(&mut self, content: &str) -> anyhow::Result<Value> {
        self.0.wait("updated", |message| message["text"] == content && message["stale"] == false).await
    }

    /// Waits until the list of chats shows this text without a manual refresh.
    async fn lists(&mut self, content: &str) -> anyhow::Result<()> {
        self.0.wait("preview", |chat| chat["text"] == content && chat["stale"] == false).await.map(drop)
    }

    /// Asks for the list of chats. Returns the text of the first one, and the number of unread messages in all.
    async fn chats(&mut self) -> anyhow::Result<(Value, Value)> {
        self.0.tell(json!({"cmd": "conversations"})).await?;
        let chats = self.0.wait("conversations", |_| true).await?;
        Ok((chats["list"][0]["text"].clone(), chats["all_unread"].clone()))
    }
}

#[tokio::test]
async fn sdk_users_see_edits_whatever_goes_wrong() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    chat(&node).await.map_err(|err| err.context(node.story()))
}

async fn chat(node: &Node) -> anyhow::Result<()> {
    let (api, ws) = (node.api().await?, node.ws().await?);
    let (mut ann, mut ben) = (Person::login(&api, &ws, "ann").await?, Person::login(&api, &ws, "ben").await?);
    let sent = ann.0.send("ben", PERSON, "hi").await?;
    let id = sent["message_id"].as_str().context("an id")?.to_owned();
    ben.0.message("hi").await?;
    assert_eq!((ann.open(("ben", PERSON)).await?, ben.open(("ann", PERSON)).await?), (vec!["hi".to_owned()], vec!["hi".to_owned()]));

    // When a chat is opened, the SDK asks for edits once. It can learn of later edits only through events.
    for version in 1..=3 {
        let content = format!("edit {version}");
        assert_eq!(ann.edit(&id, &content).await?, Ok(json!(version.to_string())));
        assert_eq!(ben.sees(&content).await?["version"], version.to_string());
    }
    ben.lists("edit 3").await?;

    ann.lose(1).await?;
    assert_eq!(ann.edit(&id, "one answer lost").await?, Ok(json!("4")), "the SDK repeats the request");
    ann.lose(3).await?;
    assert!(ann.edit(&id, "all answers lost").await?.is_err());
    assert_eq!(ann.edit(&id, "all answers lost").await?, Ok(json!("5")), "the user tries again");
    ben.sees("all answers lost").await?;

    ann.disconnect().await?;
    assert_eq!(ben.edit(&id, "by ben").await?, Ok(json!("6")));
    assert_eq!(ann.edit(&id, "by ann").await?, Err(json!("version_conflict")));
    ann.connect(&ws, "ann").await?;
    ann.sees("by ben").await?;
    assert_eq!(ann.edit(&id, "by both").await?, Ok(json!("7")));
    ben.sees("by both").await?;
    assert_eq!(ben.chats().await?, (json!("by both"), json!(1)), "an edit is no new message");
    let history = api.history("ben", "ann", PERSON).await?;
    ensure!(history.len() == 1 && history[0]["message_idstr"] == id, "{history:?}");
    Ok(())
}

#[tokio::test]
async fn sdk_list_of_chats_follows_an_edit_of_the_backend() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let (api, ws) = (node.api().await?, node.ws().await?);
    api.group("g", &["ann", "ben"]).await?;
    let mut ben = Person::login(&api, &ws, "ben").await?;
    let id = send(&api, "ann", ("g", GROUP), "at two").await?;
    let all = async {
        ben.lists("at two").await?;
        edit(&api, "ann", ("g", GROUP), &id, 0, &text("at three")).await?;
        ben.lists("at three").await?;
        ben.chats().await
    };
    let chats = all.await.map_err(|err: anyhow::Error| err.context(node.story()))?;
    assert_eq!(chats, (json!("at three"), json!(1)));
    Ok(())
}

/// Sends messages to the group `g`. Returns their ids.
async fn send_five(api: &Api) -> anyhow::Result<Vec<String>> {
    api.group("g", &["ann", "ben"]).await?;
    let mut ids = Vec::new();
    for number in 0..5 {
        ids.push(send(api, "ann", ("g", GROUP), &format!("message {number}")).await?);
    }
    Ok(ids)
}

/// Edits these messages in changing order while `deaths` runs, and repeats each edit until it is answered. Returns the last text of each message.
async fn edit_during(api: &Api, ids: &[String], deaths: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<Vec<String>> {
    let (over, mut last) = (AtomicBool::new(false), vec![(String::new(), 0); ids.len()]);
    let edits = async {
        let mut pace = interval(Duration::from_millis(20));
        for number in 0.. {
            let is_last = over.load(Ordering::Relaxed) && number >= ids.len();
            // After the deaths only one message changes. Clients must then also fetch the edits of the other messages, whose notices may have been
            // lost.
            let place = if is_last { 0 } else { (number * 13 + number / 5) % ids.len() };
            let (content, version) = (format!("text {number}"), last[place].1);
            let began = Instant::now();
            while let Err(err) = edit(api, "ann", ("g", GROUP), &ids[place], version, &text(&content)).await {
                ensure!(began.elapsed() < PATIENCE, "{err:#}");
                pace.tick().await;
            }
            last[place] = (content, version + 1);
            if is_last {
                return Ok(());
            }
            pace.tick().await;
        }
        anyhow::Ok(())
    };
    let deaths = async {
        deaths.await?;
        over.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    tokio::try_join!(edits, deaths)?;
    Ok(last.into_iter().map(|(content, _)| content).collect())
}

/// Checks that a client shows these texts, and that each of the `apis` returns them in the history and in the list of edits.
async fn all_have(texts: &[String], client: &mut Person, apis: &[Api]) -> anyhow::Result<()> {
    for content in texts {
        client.sees(content).await?;
    }
    let expected: Vec<Value> = texts.iter().map(|content| json!(STANDARD.encode(text(content).to_string()))).collect();
    for api in apis {
        let history: Vec<Value> = api.history("ann", "g", GROUP).await?.iter().map(|message| message["payload"].clone()).collect();
        ensure!(history == expected, "{history:?} should be {expected:?}");
        let ask = json!({"login_uid": "ann", "channel_id": "g", "channel_type": GROUP, "update_cursor": "0"});
        let mut updates = api.must("/channel/messageupdates", &ask).await?["updates"].as_array().cloned().unwrap_or_default();
        updates.sort_by_key(|message| message["message_idstr"].to_string());
        let updates: Vec<Value> = updates.iter().map(|message| message["payload"].clone()).collect();
        ensure!(updates == expected, "{updates:?} should be {expected:?}");
    }
    Ok(())
}

#[tokio::test]
async fn sdk_has_the_last_text_of_each_message_whichever_process_dies() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let all = async {
        let api = node.api().await?;
        let ids = send_five(&api).await?;
        let mut ben = Person::login(&api, &node.ws().await?, "ben").await?;
        ben.open(("g", GROUP)).await?;
        let deaths = async {
            for victim in ["worker.push@0", "api@0", "worker.channel@0", "cluster@0", "worker.user@0", "gateway@0"] {
                node.kill_and_wait(victim).await?;
            }
            anyhow::Ok(())
        };
        let texts = edit_during(&api, &ids, deaths).await?;
        all_have(&texts, &mut ben, &[api]).await
    };
    all.await.map_err(|err: anyhow::Error| err.context(node.story()))
}

#[tokio::test]
async fn sdk_has_the_last_text_of_each_message_when_the_serving_node_dies() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let [mut first, second, third] = three().await?;
    let all = async {
        let (api, own) = (second.api().await?, third.api().await?);
        let ids = send_five(&api).await?;
        let mut ben = Person::login(&own, &third.ws().await?, "ben").await?;
        ben.open(("g", GROUP)).await?;
        let deaths = async {
            first.kill_all().await?;
            served([(&second, 1002), (&third, 1003)]).await?;
            first.restart().await
        };
        let texts = edit_during(&api, &ids, deaths).await?;
        all_have(&texts, &mut ben, &[first.api().await?, api, own]).await
    };
    all.await.map_err(|err: anyhow::Error| err.context(format!("{}{}", second.story(), third.story())))
}

/// Address that stays the same while the node behind it is replaced, as behind a proxy.
async fn front(node: watch::Receiver<SocketAddr>) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let addr = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let to = *node.borrow();
            tokio::spawn(async move {
                // Either side may end the connection at any time.
                if let Ok(mut node) = TcpStream::connect(to).await {
                    copy_bidirectional(&mut client, &mut node).await.ok();
                }
            });
        }
    });
    Ok(addr)
}

async fn ws_of(node: &Node) -> anyhow::Result<SocketAddr> {
    Ok(node.ws().await?.trim_start_matches("ws://").parse()?)
}

#[tokio::test]
async fn sdk_users_see_the_text_that_a_backup_brings_back() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("node.tar");
    let old = Node::start(&Options::default()).await?;
    let api = old.api().await?;
    let id = send(&api, "ann", ("ben", PERSON), "draft").await?;
    edit(&api, "ann", ("ben", PERSON), &id, 0, &text("in the backup")).await?;
    backup(&old, &file, &[]).await?;
    edit(&api, "ann", ("ben", PERSON), &id, 1, &text("lost")).await?;

    let (to, node) = watch::channel(ws_of(&old).await?);
    let ws = format!("ws://{}", front(node).await?);
    let mut ben = Person::login(&api, &ws, "ben").await?;
    assert_eq!(ben.open(("ann", PERSON)).await?, ["lost"]);
    ben.disconnect().await?;
    drop(old);

    let node = Node::start_restored(&[&file], &Options::default()).await?;
    let api = node.api().await?;
    to.send(ws_of(&node).await?)?;
    ben.0.tell(json!({"cmd": "backend", "addr": api.address()})).await?;
    ben.connect(&ws, "ben").await?;
    // The SDK accepts this version although it knows a higher one.
    assert_eq!(ben.sees("in the backup").await?["version"], "1", "{}", node.story());
    assert_eq!(ben.edit(&id, "after the restore").await?, Ok(json!("2")));
    assert_eq!(ben.chats().await?.0, "after the restore");
    Ok(())
}
