//! Tests the HTTP port for clients. They read conversations, histories and edits directly from the node, with their
//! login token and without a backend.

use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::STORED_TOKENS_ONLY;

use crate::edits::edit_message;

mod access;
pub(crate) mod fixture;
mod limits;
mod mentions;
mod mutes;
mod phones;
mod reactions;
mod read_receipts;
mod recalls;
mod search;
mod sign_out;
mod streams;
mod sync;

const PERSON: u8 = 1;
const GROUP: u8 = 2;

/// Returns a token that is long and unusual, so that it cannot appear in a log by chance.
fn user_token(uid: &str) -> String {
    format!("{uid}-7d1f0c2be94a")
}

/// Creates a user with a token, and logs in with the upcoming version of the JS SDK, which reads from `client_api_url`.
async fn login(api: &Api, (client_api_url, ws): (&str, &str), uid: &str) -> anyhow::Result<SdkUser> {
    api.set_token(uid, &user_token(uid), 1).await?;
    let mut user = SdkUser::start(Sdk::JsNext, uid).await?;
    user.send_command(json!({"cmd": "backend", "addr": client_api_url, "token": user_token(uid)})).await?;
    let status = user.login(ws, uid, &user_token(uid), 1).await?;
    ensure!(status["status"] == 1, "{uid}: {status}");
    user.wait_event("ready", |_| true).await?;
    Ok(user)
}

/// Returns the texts that the list of chats shows.
async fn conversation_texts(user: &mut SdkUser) -> anyhow::Result<Vec<Value>> {
    user.send_command(json!({"cmd": "conversations"})).await?;
    let response = user.wait_event("conversations", |_| true).await?;
    Ok(response["list"].as_array().context("a list")?.iter().map(|conversation| conversation["text"].clone()).collect())
}

/// Files below this folder that contain one of these texts.
fn files_containing(dir: &Path, needles: &[String]) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_containing(&path, needles)?);
        } else if path.is_file() {
            let content = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
            found.extend(needles.iter().any(|text| content.contains(text)).then(|| path.display().to_string()));
        }
    }
    Ok(found)
}

/// Checks that no log has any of these tokens, either as plain text or in the base64 form that clients send.
fn assert_no_token_in_logs(node: &Node, tokens: &[(&str, String)]) -> anyhow::Result<()> {
    let secrets = tokens.iter().flat_map(|(uid, token)| [token.clone(), STANDARD.encode(format!("{uid}:{token}"))]);
    let leaking_files = files_containing(&node.dir().join("logs"), &secrets.collect::<Vec<_>>())?;
    ensure!(leaking_files.is_empty(), "tokens are in {leaking_files:?}");
    Ok(())
}

#[tokio::test]
async fn sdk_users_read_via_client_api_without_backend() -> anyhow::Result<()> {
    let extra_yaml = format!("{STORED_TOKENS_ONLY}clients:\n  addr: 127.0.0.1:0\n  editFor: 10m\nlogger:\n  level: 1");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    run_chat_scenario(&node).await.map_err(|err| err.context(node.log_tail()))
}

async fn run_chat_scenario(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    let client_api_url = format!("http://{}", node.listener_addr("clients").await?);
    let mut ann = login(&api, (&client_api_url, &ws), "ann").await?;
    let mut ben = login(&api, (&client_api_url, &ws), "ben").await?;
    let id = ann.send("ben", PERSON, "at two").await?["message_id"].as_str().context("an id")?.to_owned();
    ben.wait_message("at two").await?;
    // The conversation appears shortly after the first message.
    wk_testkit::wait_until("a list with the chat", async || {
        Ok((conversation_texts(&mut ben).await? == ["at two"]).then_some(()))
    })
    .await?;
    ben.send_command(json!({"cmd": "open", "channel_id": "ann", "channel_type": PERSON})).await?;
    let opened = ben.wait_event("opened", |_| true).await?;
    ensure!(opened["messages"][0]["text"] == "at two", "{opened}");

    // Both users try to edit the message through the port for clients. Only the author is allowed to.
    for (uid, expected_code) in [("ben", Some("not_yours")), ("ann", None)] {
        let peer = if uid == "ann" { "ben" } else { "ann" };
        let request = json!({
            "channel_id": peer, "channel_type": PERSON, "message_id": id, "expected_version": "0",
                "expected_content_epoch": "",
            "request_id": uid, "payload": STANDARD.encode(json!({"type": 1, "content": "at four"}).to_string()),
        });
        let (status, response) =
            Api::for_user(&client_api_url, uid, &user_token(uid))?.post("/message/update", &request).await?;
        ensure!(
            status == if expected_code.is_some() { 403 } else { 200 } && response["code"].as_str() == expected_code,
            "{uid}: {status} {response}"
        );
    }
    ben.wait_event("updated", |message| message["text"] == "at four").await?;
    edit_message(&api, "ann", ("ben", PERSON), &id, 1, &json!({"type": 1, "content": "at five"})).await?;
    ben.wait_event("updated", |message| message["text"] == "at five" && message["stale"] == false).await?;
    // When a chat is marked as read on one device, the user's other device is notified.
    let clear_request = json!({"channel_id": "ann", "channel_type": PERSON});
    Api::for_user(&client_api_url, "ben", &user_token("ben"))?
        .post_ok("/conversations/clearUnread", &clear_request)
        .await?;
    ben.wait_event("command", |command| command["cmd"] == "unreadClear").await?;

    // Only somebody with whom Ben chats sees that he is online.
    let sees_ben_online = async |uid: &str| {
        let (_, response) = Api::for_user(&client_api_url, uid, &user_token(uid))?
            .get("/channel/readers?channel_id=ben&channel_type=1")
            .await?;
        let response: Value = serde_json::from_str(&response)?;
        let members = response["members"].as_array().context("members")?;
        anyhow::Ok(members.iter().find(|member| member["uid"] == "ben").context("ben")?["online"] == 1)
    };
    api.set_token("zed", &user_token("zed"), 1).await?;
    ensure!(sees_ben_online("ann").await? && !sees_ben_online("zed").await?);
    let denylist_body = json!({"channel_id": "ben", "channel_type": PERSON, "uids": ["ann"]});
    api.post_ok("/channel/blacklist_add", &denylist_body).await?;
    ensure!(!sees_ben_online("ann").await?);
    api.post_ok("/channel/blacklist_remove", &denylist_body).await?;

    api.create_group("team", &["ann"]).await?;
    let ben_api = Api::for_user(&client_api_url, "ben", &user_token("ben"))?;
    // Ben's requests always claim to come from ann. The node must ignore that.
    let sync_history = async |channel: (&str, u8)| {
        let request =
            json!({"uid": "ann", "login_uid": "ann", "channel_id": channel.0, "channel_type": channel.1, "limit": 9});
        let (status, response) = ben_api.post("/channel/messagesync", &request).await?;
        anyhow::Ok((status, response["messages"].as_array().map_or(0, Vec::len)))
    };
    let members = json!({"channel_id": "team", "channel_type": GROUP, "subscribers": ["ben"]});
    ensure!(sync_history(("team", GROUP)).await?.0 == 403, "a stranger");
    api.post_ok("/channel/subscriber_add", &members).await?;
    ensure!(sync_history(("team", GROUP)).await?.0 == 200, "a member");
    api.post_ok("/channel/subscriber_remove", &members).await?;
    ensure!(sync_history(("team", GROUP)).await?.0 == 403, "removed a moment ago");
    ensure!(sync_history(("ann", PERSON)).await? == (200, 1), "the chat with ann");
    ben_api.post_ok("/conversations/delete", &json!({"channel_id": "ann", "channel_type": PERSON})).await?;
    ensure!(sync_history(("ann", PERSON)).await? == (200, 0), "deleted");
    ensure!(api.history("ann", "ben", PERSON).await?.len() == 1, "ann still has it");
    api.set_token("ben", "another", 1).await?;
    ensure!(sync_history(("ann", PERSON)).await?.0 == 401, "a token that was replaced");
    let ben_api = Api::for_user(&client_api_url, "ben", "another")?;
    api.post_ok("/user/ban", &json!({"uid": "ben"})).await?;
    let (status, response) = ben_api.post("/conversation/sync", &json!({"msg_count": 1})).await?;
    ensure!(status == 403 && response["code"] == "banned", "{status} {response}");

    assert_no_token_in_logs(node, &["ann", "ben"].map(|uid| (uid, user_token(uid))))
}
