//! Tests the HTTP port for clients. They read conversations, histories and edits directly from the node, with their login token and without a
//! backend.

use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sdk::{Sdk, User};

use crate::edits::edit;

mod access;
pub(crate) mod lab;
mod port;
mod readers;
mod recalls;
mod sign_out;
mod streams;

const PERSON: u8 = 1;
const GROUP: u8 = 2;

/// Returns a token that is long and unusual, so that it cannot appear in a log by chance.
fn token(uid: &str) -> String {
    format!("{uid}-7d1f0c2be94a")
}

/// Creates a user with a token, and logs in with the upcoming version of the JS SDK, which reads from `port`.
async fn login(api: &Api, (port, ws): (&str, &str), uid: &str) -> anyhow::Result<User> {
    api.token(uid, &token(uid), 1).await?;
    let mut user = User::start(Sdk::JsNext, uid).await?;
    user.tell(json!({"cmd": "backend", "addr": port, "token": token(uid)})).await?;
    let status = user.login(ws, uid, &token(uid), 1).await?;
    ensure!(status["status"] == 1, "{uid}: {status}");
    user.wait("ready", |_| true).await?;
    Ok(user)
}

/// Returns the texts that the list of chats shows.
async fn chats(user: &mut User) -> anyhow::Result<Vec<Value>> {
    user.tell(json!({"cmd": "conversations"})).await?;
    let answer = user.wait("conversations", |_| true).await?;
    Ok(answer["list"].as_array().context("a list")?.iter().map(|chat| chat["text"].clone()).collect())
}

/// Files below this folder that contain one of these texts.
fn files_with(dir: &Path, texts: &[String]) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_with(&path, texts)?);
        } else if path.is_file() {
            let log = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
            found.extend(texts.iter().any(|text| log.contains(text)).then(|| path.display().to_string()));
        }
    }
    Ok(found)
}

/// Checks that no log has any of these tokens, either as plain text or in the base64 form that clients send.
fn no_token_in_logs(node: &Node, tokens: &[(&str, String)]) -> anyhow::Result<()> {
    let shown = tokens.iter().flat_map(|(uid, token)| [token.clone(), STANDARD.encode(format!("{uid}:{token}"))]);
    let told = files_with(&node.dir().join("logs"), &shown.collect::<Vec<_>>())?;
    ensure!(told.is_empty(), "tokens are in {told:?}");
    Ok(())
}

#[tokio::test]
async fn sdk_users_chat_without_a_backend_for_reading() -> anyhow::Result<()> {
    let extra = "tokenAuthOn: true\nclients:\n  addr: 127.0.0.1:0\n  editFor: 10m\nlogger:\n  level: 1".into();
    let node = Node::start(&Options { extra }).await?;
    chat(&node).await.map_err(|err| err.context(node.story()))
}

async fn chat(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let ws = node.ws().await?;
    let port = format!("http://{}", node.address("clients").await?);
    let (mut ann, mut ben) = (login(&api, (&port, &ws), "ann").await?, login(&api, (&port, &ws), "ben").await?);
    let id = ann.send("ben", PERSON, "at two").await?["message_id"].as_str().context("an id")?.to_owned();
    ben.message("at two").await?;
    // The conversation appears shortly after the first message.
    wk_testkit::until("a list with the chat", async || Ok((chats(&mut ben).await? == ["at two"]).then_some(()))).await?;
    ben.tell(json!({"cmd": "open", "channel_id": "ann", "channel_type": PERSON})).await?;
    let opened = ben.wait("opened", |_| true).await?;
    ensure!(opened["messages"][0]["text"] == "at two", "{opened}");

    // Both users try to edit the message through the port for clients. Only the author is allowed to.
    for (uid, expected) in [("ben", Some("not_yours")), ("ann", None)] {
        let peer = if uid == "ann" { "ben" } else { "ann" };
        let asked = json!({
            "channel_id": peer, "channel_type": PERSON, "message_id": id, "expected_version": "0", "expected_content_epoch": "",
            "request_id": uid, "payload": STANDARD.encode(json!({"type": 1, "content": "at four"}).to_string()),
        });
        let (status, answer) = Api::of_user(&port, uid, &token(uid))?.post("/message/update", &asked).await?;
        ensure!(status == if expected.is_some() { 403 } else { 200 } && answer["code"].as_str() == expected, "{uid}: {status} {answer}");
    }
    ben.wait("updated", |message| message["text"] == "at four").await?;
    edit(&api, "ann", ("ben", PERSON), &id, 1, &json!({"type": 1, "content": "at five"})).await?;
    ben.wait("updated", |message| message["text"] == "at five" && message["stale"] == false).await?;
    // When a chat is marked as read on one device, the user's other device is notified.
    let read = json!({"channel_id": "ann", "channel_type": PERSON});
    Api::of_user(&port, "ben", &token("ben"))?.must("/conversations/clearUnread", &read).await?;
    ben.wait("command", |command| command["cmd"] == "unreadClear").await?;

    // Only somebody with whom Ben chats sees that he is online.
    let sees_ben = async |uid: &str| {
        let (_, answer) = Api::of_user(&port, uid, &token(uid))?.get("/channel/readers?channel_id=ben&channel_type=1").await?;
        let answer: Value = serde_json::from_str(&answer)?;
        let members = answer["members"].as_array().context("members")?;
        anyhow::Ok(members.iter().find(|member| member["uid"] == "ben").context("ben")?["online"] == 1)
    };
    api.token("zed", &token("zed"), 1).await?;
    ensure!(sees_ben("ann").await? && !sees_ben("zed").await?);
    let blocked = json!({"channel_id": "ben", "channel_type": PERSON, "uids": ["ann"]});
    api.must("/channel/blacklist_add", &blocked).await?;
    ensure!(!sees_ben("ann").await?);
    api.must("/channel/blacklist_remove", &blocked).await?;

    api.group("team", &["ann"]).await?;
    let own = Api::of_user(&port, "ben", &token("ben"))?;
    // Ben's requests always claim to come from ann. The node must ignore that.
    let read = async |channel: (&str, u8)| {
        let asked = json!({"uid": "ann", "login_uid": "ann", "channel_id": channel.0, "channel_type": channel.1, "limit": 9});
        let (status, answer) = own.post("/channel/messagesync", &asked).await?;
        anyhow::Ok((status, answer["messages"].as_array().map_or(0, Vec::len)))
    };
    let members = json!({"channel_id": "team", "channel_type": GROUP, "subscribers": ["ben"]});
    ensure!(read(("team", GROUP)).await?.0 == 403, "a stranger");
    api.must("/channel/subscriber_add", &members).await?;
    ensure!(read(("team", GROUP)).await?.0 == 200, "a member");
    api.must("/channel/subscriber_remove", &members).await?;
    ensure!(read(("team", GROUP)).await?.0 == 403, "removed a moment ago");
    ensure!(read(("ann", PERSON)).await? == (200, 1), "the chat with ann");
    own.must("/conversations/delete", &json!({"channel_id": "ann", "channel_type": PERSON})).await?;
    ensure!(read(("ann", PERSON)).await? == (200, 0), "deleted");
    ensure!(api.history("ann", "ben", PERSON).await?.len() == 1, "ann still has it");
    api.token("ben", "another", 1).await?;
    ensure!(read(("ann", PERSON)).await?.0 == 401, "a token that was replaced");
    let own = Api::of_user(&port, "ben", "another")?;
    api.must("/user/ban", &json!({"uid": "ben"})).await?;
    let (status, answer) = own.post("/conversation/sync", &json!({"msg_count": 1})).await?;
    ensure!(status == 403 && answer["code"] == "banned", "{status} {answer}");

    no_token_in_logs(node, &["ann", "ben"].map(|uid| (uid, token(uid))))
}
