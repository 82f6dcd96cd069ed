//! `wkctl backup` and `wkctl restore`: the restored node gives the same answers. No user gets a message twice, or misses the next ones.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::sink::Sink;
use wk_testkit::until;

use crate::load::{Load, users};

/// Creates a backup and returns the result of the command.
pub(crate) async fn backup(node: &Node, to: &Path, more: &[&str]) -> anyhow::Result<Value> {
    let to = to.to_str().context("a path")?;
    let args: Vec<&str> = ["backup", "-o", "json", to].into_iter().chain(more.iter().copied()).collect();
    let text = node.must_wkctl(&args).await?;
    Ok(serde_json::from_str(text.lines().last().context("no result")?)?)
}

async fn send(api: &Api, group: &str, text: &str) -> anyhow::Result<()> {
    let body = json!({"from_uid": "ann", "channel_id": group, "channel_type": 2, "payload": STANDARD.encode(text)});
    api.must("/message/send", &body).await.map(drop)
}

/// Polls, because `wkctl status` leaves out the line about backups when the cluster daemon is slow.
async fn status_says(node: &Node, words: &str) -> anyhow::Result<()> {
    until(words, async || Ok(node.must_wkctl(&["status"]).await?.contains(words).then_some(()))).await
}

/// Stores at least one entry of every kind that applications can store.
async fn fill(api: &Api) -> anyhow::Result<()> {
    api.token("ann", "t1", 0).await?;
    api.token("ben", "t2", 1).await?;
    api.group("g1", &["ann", "ben", "cat"]).await?;
    api.group("团队 a", &["ann"]).await?;
    for n in 0..30 {
        send(api, "g1", &format!("message {n}")).await?;
    }
    let pair = |header: Value, text: &str| json!({"from_uid": "ann", "channel_id": "ben", "channel_type": 1, "header": header, "payload": STANDARD.encode(text)});
    api.must("/message/send", &pair(json!({"red_dot": 1}), "hi")).await?;
    api.must("/message/send", &pair(json!({"sync_once": 1}), "a command")).await?;
    let of_group = |more: Value| {
        let mut body = json!({"channel_id": "g1", "channel_type": 2});
        body.as_object_mut().into_iter().for_each(|body| body.extend(more.as_object().cloned().unwrap_or_default()));
        body
    };
    for (path, body) in [
        ("/user/systemuids_add", json!({"uids": ["robot"]})),
        ("/channel/blacklist_add", of_group(json!({"uids": ["dan"]}))),
        ("/channel/whitelist_add", of_group(json!({"uids": ["ann", "ben"]}))),
        ("/channel/info", json!({"channel_id": "团队 a", "channel_type": 2, "ban": 1})),
        ("/messages/delete", of_group(json!({"login_uid": "ann", "message_seqs": [3]}))),
        ("/conversations/clearUnread", of_group(json!({"uid": "ben"}))),
        ("/conversations/setUnread", of_group(json!({"uid": "cat", "unread": 4}))),
    ] {
        api.must(path, &body).await?;
    }
    // The conversations and the command become visible shortly after their messages.
    until("the conversations of a pair and its command", async || {
        let commands = api.must("/message/sync", &json!({"uid": "ben", "limit": 100})).await?;
        let mut known = commands.as_array().is_some_and(|commands| !commands.is_empty());
        for (uid, other) in [("ann", "ben"), ("ben", "ann")] {
            let shown = api.must("/conversation/sync", &json!({"uid": uid, "msg_count": 1})).await?;
            known &= shown.as_array().into_iter().flatten().any(|one| one["channel_id"] == other);
        }
        Ok(known.then_some(()))
    })
    .await
}

/// Returns the answers about all stored entries, for applications and for operators.
async fn answers(api: &Api) -> anyhow::Result<Vec<(String, Value)>> {
    let mut all = Vec::new();
    for path in [
        "/user/systemuids",
        "/cluster/users",
        "/cluster/devices",
        "/cluster/channels",
        "/cluster/channels/g1/2/subscribers",
        "/cluster/channels/g1/2/denylist",
        "/cluster/channels/g1/2/allowlist",
        "/cluster/conversations?uid=ann",
        "/cluster/conversations?uid=cat",
        "/cluster/messages?channel_id=g1&channel_type=2",
        "/channel/max_message_seq?channel_id=g1&channel_type=2",
        "/channel/last_message?channel_id=g1&channel_type=2",
    ] {
        let (status, text) = api.get(path).await?;
        ensure!(status == 200, "{path}: {status} {text}");
        all.push((path.to_owned(), serde_json::from_str(&text)?));
    }
    for uid in ["ann", "ben", "cat"] {
        let questions = [
            ("/conversation/sync", json!({"uid": uid, "msg_count": 5})),
            ("/conversation/channels", json!({"uid": uid})),
            ("/message/sync", json!({"uid": uid, "limit": 100})),
        ];
        for (path, body) in questions {
            all.push((format!("{path} of {uid}"), api.must(path, &body).await?));
        }
        all.push((format!("g1 as {uid}"), api.history(uid, "g1", 2).await?.into()));
    }
    all.push(("ann and ben".to_owned(), api.history("ann", "ben", 1).await?.into()));
    Ok(all)
}

async fn answers_as_before(node: &Node, before: &[(String, Value)]) -> anyhow::Result<()> {
    for ((question, before), (_, now)) in before.iter().zip(answers(&node.api().await?).await?) {
        assert_eq!(*before, now, "{question}\n{}", node.story());
    }
    Ok(())
}

#[tokio::test]
async fn a_restored_node_answers_as_before_and_clients_that_were_ahead_miss_nothing() -> anyhow::Result<()> {
    let (dir, sink) = (tempfile::tempdir()?, Sink::start().await?);
    let (file, options) = (dir.path().join("node.tar"), Options { extra: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) });
    let old = Node::start(&options).await?;
    let api = old.api().await?;
    fill(&api).await?;
    let before = answers(&api).await?;
    status_says(&old, "no backup").await?;

    let load = Load::start(old.tcp().await?, 2);
    load.reach(200).await?;
    let acknowledged = load.count();
    let made = backup(&old, &file, &[]).await?;
    assert_eq!(made["bytes"], std::fs::metadata(&file)?.len());
    load.reach(acknowledged + 100).await?;
    let mut acked = load.finish().await?;
    acked.sort_by_key(|acked| acked.message_seq);
    status_says(&old, "last backup").await?;
    let config = old.dir().join("wukongim.yaml");
    let refused = old.wkctl(&["restore", file.to_str().context("a path")?, "--config", config.to_str().context("a path")?]).await?;
    assert_eq!(refused.status.code(), Some(75), "the node runs");

    // Messages that clients have, but the backup does not.
    for n in 0..5 {
        send(&api, "g1", &format!("lost {n}")).await?;
    }
    let known = api.history("ann", "g1", 2).await?.last().context("a message")?["message_seq"].as_u64().context("a number")?;
    let heard = |events: &[Value]| events.iter().any(|message| message["payload"] == STANDARD.encode("lost 4"));
    sink.wait(heard).await?;
    drop(old);

    let mut node = Node::start_restored(&[&file], &options).await?;
    answers_as_before(&node, &before).await?;
    let api = node.api().await?;
    let mut kept = 0;
    for pair in 0..2 {
        let (left, right) = users(pair);
        for (message, acked) in api.history(&left, &right, 1).await?.iter().zip(acked.iter().filter(|acked| acked.pair == pair)) {
            assert_eq!((&message["message_id"], &message["message_seq"]), (&json!(acked.message_id), &json!(acked.message_seq)));
            kept += 1;
        }
    }
    assert!(kept >= acknowledged, "{kept} of {acknowledged} messages that were acknowledged before the backup");

    let mut ben = Client::connect(node.tcp().await?, &Login { token: "t2".to_owned(), device_flag: 1, ..Login::new("ben") }).await?;
    send(&api, "g1", "next").await?;
    assert!(ben.message().await?.message_seq > known);
    let since = json!({
        "login_uid": "ben", "channel_id": "g1", "channel_type": 2, "start_message_seq": known + 1, "end_message_seq": 0, "limit": 10,
        "pull_mode": 1,
    });
    let new = api.must("/channel/messagesync", &since).await?;
    assert_eq!(new["messages"].as_array().map(Vec::len), Some(1), "{new}");
    assert_eq!(new["messages"][0]["payload"], STANDARD.encode("next"));
    let told = sink.wait(|events| events.iter().any(|message| message["payload"] == STANDARD.encode("next"))).await?;
    let ids: BTreeSet<i64> = told.iter().filter_map(|message| message["message_id"].as_i64()).collect();
    assert_eq!(ids.len(), told.len(), "the webhook got a message twice");
    drop(ben);
    until("nobody is there", async || Ok((api.must("/user/onlinestatus", &json!(["ben"])).await? == json!([])).then_some(()))).await?;

    let before = answers(&api).await?;
    node.stop().await?;
    node.restart().await?;
    answers_as_before(&node, &before).await?;
    node.kill_all().await?;
    node.restart().await?;
    answers_as_before(&node, &before).await
}

/// Returns the backups in a folder, sorted by name.
fn kept(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    files.sort();
    Ok(files)
}

#[tokio::test]
async fn increments_are_restored_with_the_full_backup_that_stays_for_them() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let folder = dir.path().join("backups/");
    let text = folder.to_str().context("a path")?;
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    api.group("g", &["ann"]).await?;
    for day in 0..5 {
        send(&api, "g", &format!("day {day}")).await?;
        let since: &[&str] = if day < 2 { &[] } else { &["--since", text] };
        let made = backup(&node, &folder, &[since, &["--keep", "2"][..]].concat()).await?;
        assert_eq!(made["full"], day < 2);
    }
    let files = kept(&folder)?;
    let [full, before, last] = files.as_slice() else { anyhow::bail!("{files:?}") };
    for file in [before, last] {
        let (target, file) = (dir.path().join("tried"), file.to_str().context("a path")?);
        let (full, target) = (full.to_str().context("a path")?, target.to_str().context("a path")?);
        node.must_wkctl(&["restore", "--check", file]).await?;
        assert_eq!(node.wkctl(&["restore", file, "--data", target]).await?.status.code(), Some(64), "an increment needs its base");
        node.must_wkctl(&["restore", full, file, "--data", target]).await?;
        std::fs::remove_dir_all(target)?;
    }
    drop(node);
    let node = Node::start_restored(&[full, last], &Options::default()).await?;
    let history = node.api().await?.history("ann", "g", 2).await?;
    let texts: Vec<Value> = history.iter().map(|message| message["payload"].clone()).collect();
    assert_eq!(texts, [0, 1, 2, 3, 4].map(|day| json!(STANDARD.encode(format!("day {day}")))));
    Ok(())
}
