//! `wkctl backup` and `wkctl restore`: the restored node gives the same answers. No user gets a message twice, or
//! misses the next ones.

mod restic;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::damage::FileFault;
use wk_testkit::http::Api;
use wk_testkit::load::Load;
use wk_testkit::load::plan::{LoadPlan, pair_uids};
use wk_testkit::load::records::SentMessage;
use wk_testkit::node::{Node, NodeOptions, OLD_DATA_CONFIG, bin_dir};
use wk_testkit::wait_until;
use wk_testkit::webhook_sink::WebhookSink;

/// Creates a backup and returns the result of the command.
pub(crate) async fn create_backup(node: &Node, target: &Path, extra_args: &[&str]) -> anyhow::Result<Value> {
    let target = target.to_str().context("a path")?;
    let args: Vec<&str> = ["backup", "-o", "json", target].into_iter().chain(extra_args.iter().copied()).collect();
    let text = node.wkctl_ok(&args).await?;
    Ok(serde_json::from_str(text.lines().last().context("no result")?)?)
}

async fn send(api: &Api, group: &str, text: &str) -> anyhow::Result<()> {
    let body = json!({"from_uid": "ann", "channel_id": group, "channel_type": 2, "payload": STANDARD.encode(text)});
    api.post_ok("/message/send", &body).await.map(drop)
}

/// Polls, because `wkctl status` leaves out the line about backups when the cluster daemon is slow.
async fn wait_status_contains(node: &Node, needle: &str) -> anyhow::Result<()> {
    wait_until(needle, async || Ok(node.wkctl_ok(&["status"]).await?.contains(needle).then_some(()))).await
}

/// Stores at least one entry of every kind that applications can store.
pub(crate) async fn populate(api: &Api) -> anyhow::Result<()> {
    api.set_token("ann", "t1", 0).await?;
    api.set_token("ben", "t2", 1).await?;
    api.create_group("g1", &["ann", "ben", "cat"]).await?;
    api.create_group("团队 a", &["ann"]).await?;
    for n in 0..30 {
        send(api, "g1", &format!("message {n}")).await?;
    }
    let person_message = |header: Value, text: &str| {
        json!({"from_uid": "ann", "channel_id": "ben", "channel_type": 1,
        "header": header, "payload": STANDARD.encode(text)})
    };
    let sent = api.post_ok("/message/send", &person_message(json!({"red_dot": 1}), r#"{"mention":{"all":1}}"#)).await?;
    let reaction = json!({"login_uid": "ben", "channel_id": "ann", "channel_type": 1, "message_id": sent["message_id"],
        "emoji": "👍"});
    api.post_ok("/message/react", &reaction).await?;
    api.post_ok("/message/send", &person_message(json!({"sync_once": 1}), "a command")).await?;
    let group_body = |fields: Value| {
        let mut body = json!({"channel_id": "g1", "channel_type": 2});
        body.as_object_mut().into_iter().for_each(|body| body.extend(fields.as_object().cloned().unwrap_or_default()));
        body
    };
    for (path, body) in [
        ("/user/systemuids_add", json!({"uids": ["robot"]})),
        ("/channel/blacklist_add", group_body(json!({"uids": ["dan"]}))),
        ("/channel/whitelist_add", group_body(json!({"uids": ["ann", "ben"]}))),
        ("/channel/info", json!({"channel_id": "团队 a", "channel_type": 2, "ban": 1})),
        ("/messages/delete", group_body(json!({"login_uid": "ann", "message_seqs": [3]}))),
        ("/conversations/clearUnread", group_body(json!({"uid": "ben"}))),
        ("/conversations/setUnread", group_body(json!({"uid": "cat", "unread": 4}))),
        ("/conversations/settings", group_body(json!({"uid": "cat", "muted_until": -1, "pinned_at": 7}))),
    ] {
        api.post_ok(path, &body).await?;
    }
    // The conversations and the command become visible shortly after their messages.
    wait_until("the conversations of a pair and its command", async || {
        let commands = api.post_ok("/message/sync", &json!({"uid": "ben", "limit": 100})).await?;
        let mut is_visible = commands.as_array().is_some_and(|commands| !commands.is_empty());
        for (uid, peer) in [("ann", "ben"), ("ben", "ann")] {
            let response = api.post_ok("/conversation/sync", &json!({"uid": uid, "msg_count": 1})).await?;
            is_visible &=
                response.as_array().into_iter().flatten().any(|conversation| conversation["channel_id"] == peer);
        }
        Ok(is_visible.then_some(()))
    })
    .await
}

/// Returns the answers about all stored entries, for applications and for operators.
pub(crate) async fn query_all(api: &Api) -> anyhow::Result<Vec<(String, Value)>> {
    let mut responses = Vec::new();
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
        responses.push((path.to_owned(), serde_json::from_str(&text)?));
    }
    for uid in ["ann", "ben", "cat"] {
        let requests = [
            ("/conversation/sync", json!({"uid": uid, "msg_count": 5})),
            ("/conversation/channels", json!({"uid": uid})),
            ("/conversations/settings/list", json!({"uid": uid})),
            ("/conversations/unread", json!({"uids": [uid]})),
            ("/channel/reactions", json!({"login_uid": uid, "channel_id": "ann", "channel_type": 1})),
            ("/message/sync", json!({"uid": uid, "limit": 100})),
        ];
        for (path, body) in requests {
            responses.push((format!("{path} of {uid}"), api.post_for_comparison(path, &body).await?));
        }
        responses.push((format!("g1 as {uid}"), api.history(uid, "g1", 2).await?.into()));
    }
    responses.push(("ann and ben".to_owned(), api.history("ann", "ben", 1).await?.into()));
    Ok(responses)
}

async fn assert_same_responses(node: &Node, before: &[(String, Value)]) -> anyhow::Result<()> {
    for ((request, before), (_, after)) in before.iter().zip(query_all(&node.api().await?).await?) {
        assert_eq!(*before, after, "{request}\n{}", node.log_tail());
    }
    Ok(())
}

#[tokio::test]
async fn restore_preserves_data_and_clients_ahead_miss_nothing() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let sink = WebhookSink::start().await?;
    let file = dir.path().join("node.tar");
    let options = NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) };
    let old_node = Node::start(&options).await?;
    let api = old_node.api().await?;
    populate(&api).await?;
    let before = query_all(&api).await?;
    wait_status_contains(&old_node, "no backup").await?;

    let load = Load::on_node(LoadPlan::pairs(2), &old_node).await?;
    load.wait_more_acks(200).await?;
    let acked_before_backup = load.acked_count();
    let result = create_backup(&old_node, &file, &[]).await?;
    assert_eq!(result["bytes"], std::fs::metadata(&file)?.len());
    load.wait_more_acks(100).await?;
    let recording = load.finish().await;
    wait_status_contains(&old_node, "last backup").await?;
    let config = old_node.dir().join("wukongim.yaml");
    let refused = old_node
        .wkctl(&["restore", file.to_str().context("a path")?, "--config", config.to_str().context("a path")?])
        .await?;
    assert_eq!(refused.status.code(), Some(75), "the node runs");

    // Messages that clients have, but the backup does not.
    for n in 0..5 {
        send(&api, "g1", &format!("lost {n}")).await?;
    }
    let last_known_seq =
        api.history("ann", "g1", 2).await?.last().context("a message")?["message_seq"].as_u64().context("a number")?;
    let has_last_message =
        |events: &[Value]| events.iter().any(|message| message["payload"] == STANDARD.encode("lost 4"));
    sink.wait_messages(has_last_message).await?;
    drop(old_node);

    let mut node = Node::start_restored(&[&file], &options).await?;
    assert_same_responses(&node, &before).await?;
    let api = node.api().await?;
    let mut restored_count = 0;
    for (pair, source) in recording.sources[..2].iter().enumerate() {
        let (sender_uid, receiver_uid) = pair_uids(pair);
        let acks = source.sent.iter().filter_map(SentMessage::ack);
        for (message, ack) in api.history(&sender_uid, &receiver_uid, 1).await?.iter().zip(acks) {
            assert_eq!((&message["message_id"], &message["message_seq"]), (&json!(ack.id), &json!(ack.seq)));
            restored_count += 1;
        }
    }
    assert!(
        restored_count >= acked_before_backup,
        "{restored_count} of {acked_before_backup} messages that were acknowledged before the backup"
    );

    let mut ben =
        Client::connect(node.tcp_addr().await?, &Login { token: "t2".to_owned(), device_flag: 1, ..Login::new("ben") })
            .await?;
    send(&api, "g1", "next").await?;
    assert!(ben.next_message().await?.message_seq > last_known_seq);
    let sync_request = json!({
        "login_uid": "ben", "channel_id": "g1", "channel_type": 2, "start_message_seq": last_known_seq + 1,
            "end_message_seq": 0, "limit": 10,
        "pull_mode": 1,
    });
    let synced = api.post_ok("/channel/messagesync", &sync_request).await?;
    assert_eq!(synced["messages"].as_array().map(Vec::len), Some(1), "{synced}");
    assert_eq!(synced["messages"][0]["payload"], STANDARD.encode("next"));
    let notified =
        sink.wait_messages(|events| events.iter().any(|message| message["payload"] == STANDARD.encode("next"))).await?;
    let ids: BTreeSet<i64> = notified.iter().filter_map(|message| message["message_id"].as_i64()).collect();
    assert_eq!(ids.len(), notified.len(), "the webhook got a message twice");
    drop(ben);
    wait_until("nobody is there", async || {
        Ok((api.post_ok("/user/onlinestatus", &json!(["ben"])).await? == json!([])).then_some(()))
    })
    .await?;

    let before = query_all(&api).await?;
    node.stop().await?;
    node.restart().await?;
    assert_same_responses(&node, &before).await?;
    node.kill_all().await?;
    node.restart().await?;
    assert_same_responses(&node, &before).await
}

/// Release 0.4 made this backup of four nodes with three replicas of each shard.
#[tokio::test]
async fn backup_of_format_2_restores_the_shards_of_all_nodes() -> anyhow::Result<()> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/backup/format-2.tar");
    let node = Node::start_restored(&[&file], &NodeOptions { extra_yaml: OLD_DATA_CONFIG.into() }).await?;
    node.wkctl_ok(&["restore", "--check", file.to_str().context("a path")?]).await?;
    let api = node.api().await?;
    for group in (0..64).map(|n| format!("g{n}")) {
        let text = |n| json!(STANDARD.encode(format!(r#"{{"type": 1, "content": "{group} \u7b2c{n}\u6761"}}"#)));
        let history = api.history("ann", &group, 2).await?;
        ensure!(history.iter().map(|message| message["payload"].clone()).eq((0..10).map(text)), "{history:?}");
    }
    Ok(())
}

/// Returns the backups in a folder, sorted by name.
pub(crate) fn list_backups(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>()?;
    files.sort();
    Ok(files)
}

#[tokio::test]
async fn increments_restore_with_retained_full_backup() -> anyhow::Result<()> {
    let temp = tempfile::tempdir()?;
    let dir = temp.path().join("backups/");
    let dir_arg = dir.to_str().context("a path")?;
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann"]).await?;
    for day in 0..5 {
        send(&api, "g", &format!("day {day}")).await?;
        let since_args: &[&str] = if day < 2 { &[] } else { &["--since", dir_arg] };
        let result = create_backup(&node, &dir, &[since_args, &["--keep", "2"][..]].concat()).await?;
        assert_eq!(result["full"], day < 2);
    }
    let files = list_backups(&dir)?;
    let [full, previous, last] = files.as_slice() else { anyhow::bail!("{files:?}") };
    for file in [previous, last] {
        let target = temp.path().join("tried");
        let file = file.to_str().context("a path")?;
        let full = full.to_str().context("a path")?;
        let target = target.to_str().context("a path")?;
        node.wkctl_ok(&["restore", "--check", file]).await?;
        assert_eq!(
            node.wkctl(&["restore", file, "--data", target]).await?.status.code(),
            Some(64),
            "an increment needs its base"
        );
        node.wkctl_ok(&["restore", full, file, "--data", target]).await?;
        std::fs::remove_dir_all(target)?;
    }
    drop(node);
    let node = Node::start_restored(&[full, last], &NodeOptions::default()).await?;
    let history = node.api().await?.history("ann", "g", 2).await?;
    let payloads: Vec<Value> = history.iter().map(|message| message["payload"].clone()).collect();
    assert_eq!(payloads, [0, 1, 2, 3, 4].map(|day| json!(STANDARD.encode(format!("day {day}")))));
    Ok(())
}

#[tokio::test]
async fn url_as_target_is_refused() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = tokio::process::Command::new(bin_dir()?.join("wkctl"));
    let output = command.args(["--runtime", ".", "backup", "s3://bucket/chat/"]).current_dir(&dir).output().await?;
    assert!(!dir.path().join("s3:").exists());
    assert_eq!(output.status.code(), Some(64));
    assert!(String::from_utf8(output.stderr)?.contains("restic.md"));
    Ok(())
}

#[tokio::test]
async fn base_serves_across_a_restart_until_it_is_damaged() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let full = node.dir().join("full.tar");
    let increment = ["backup", "-", "--since", full.to_str().context("a path")?];
    create_backup(&node, &full, &[]).await?;
    node.stop().await?;
    node.restart().await?;
    node.wkctl_ok(&increment).await?;
    FileFault::FlipBit(full.metadata()?.len() / 2 * 8).apply(&full)?;
    let output = node.wkctl(&increment).await?;
    assert_eq!(output.status.code(), Some(5));
    assert!(String::from_utf8(output.stderr)?.contains("Make a new full backup"));
    Ok(())
}

/// After a repair, files of the new database may have the names and even the sizes of those in the base.
#[tokio::test]
async fn base_of_another_database_is_refused_for_standard_output() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let full = node.dir().join("full.tar");
    create_backup(&node, &full, &[]).await?;
    let id = std::fs::read(node.dir().join("data/cluster/data/IDENTITY"))?;
    let mut bytes = std::fs::read(&full)?;
    // The id follows 10 bytes after the beginning of the RocksDB manifest.
    let offset = (10..bytes.len()).step_by(512).rfind(|offset| bytes[*offset..].starts_with(&id));
    // Adding the polynomial of CRC32C changes the id, and no checksum.
    for (byte, mask) in bytes[offset.context("no id")?..].iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]) {
        *byte ^= mask;
    }
    std::fs::write(&full, bytes)?;
    let output = node.wkctl(&["backup", "-", "--since", full.to_str().context("a path")?]).await?;
    assert_eq!(output.status.code(), Some(64));
    assert!(String::from_utf8(output.stderr)?.contains("cannot be the base"));
    Ok(())
}

/// Two nodes of a cluster write to one folder. Neither deletes the backup of the other, or takes it as its base.
pub(crate) async fn check_shared_dir(first: &Node, second: &Node) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    for node in [first, second] {
        create_backup(node, dir.path(), &["--keep", "1"]).await?;
    }
    ensure!(list_backups(dir.path())?.len() == 2, "--keep has deleted the backup of another node");
    create_backup(first, dir.path(), &["--since", dir.path().to_str().context("a path")?]).await?;
    let files = list_backups(dir.path())?;
    let files: Vec<&str> = files.iter().filter_map(|file| file.to_str()).collect();
    first.wkctl_ok(&["restore", "--check", files[0], files[2]]).await?;
    ensure!(first.wkctl(&["backup", "-", "--since", files[1]]).await?.status.code() == Some(64));
    Ok(())
}
