//! A phone that syncs without pages (`docs/reference/semantics.md` §7.4), and the changes of its list.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::http::Api;

use super::fixture::{Channel, ExtraConfig, Fixture, TEST_GROUP, channel_body, edit_message, message_text};

const SYNC: &str = "/conversation/sync";
const SETTINGS: &str = "/conversations/settings";

/// The groups that a phone holds, by their ids.
#[derive(Default)]
struct Phone(BTreeMap<String, Value>);

impl Phone {
    fn version(&self) -> i64 {
        self.0.values().filter_map(|row| row["version"].as_i64()).max().unwrap_or(0)
    }

    fn request(&self) -> Value {
        let names: Vec<_> = self.0.iter().map(|(id, row)| format!("{id}:2:{}", row["last_msg_seq"])).collect();
        json!({"version": self.version(), "last_msg_seqs": names.join("|"), "msg_count": 1, "include_removed": true})
    }

    /// Returns whether the response was truncated.
    async fn sync(&mut self, api: &Api) -> anyhow::Result<bool> {
        let (Value::Array(rows), is_truncated) = api.post_and_check_truncation(SYNC, &self.request()).await? else {
            anyhow::bail!("the response is no list");
        };
        for row in rows {
            let id = row["channel_id"].as_str().context("an id")?.to_owned();
            if row["removed"].is_null() {
                self.0.insert(id, row);
            } else {
                self.0.remove(&id);
            }
        }
        Ok(is_truncated)
    }
}

async fn send(api: &Api, channel: Channel<'_>, payload: &str) -> anyhow::Result<i64> {
    let fields = json!({"from_uid": "ben", "header": {"red_dot": 1}, "payload": payload});
    api.post_ok("/message/send", &channel_body(channel, &fields)).await?["message_id"].as_i64().context("an id")
}

async fn for_each_group(ids: &[String], action: impl AsyncFn(&str) -> anyhow::Result<()>) -> anyhow::Result<()> {
    stream::iter(ids).map(|id| action(id)).buffer_unordered(16).try_collect().await
}

/// Creates groups of ann with one message each.
async fn create_chats(api: &Api, ids: &[String], payload: &str) -> anyhow::Result<()> {
    for_each_group(ids, async |id| {
        api.create_group(id, &["ann"]).await?;
        send(api, (id, 2), payload).await.map(drop)
    })
    .await
}

fn group_ids(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

async fn post(api: &Api, path: &str, id: &str, mut body: Value) -> anyhow::Result<()> {
    body["channel_id"] = id.into();
    body["channel_type"] = 2.into();
    api.post_ok(path, &body).await.map(drop)
}

#[tokio::test]
async fn phone_with_more_chats_than_the_limit_misses_no_change() -> anyhow::Result<()> {
    let top_level = "conversation: {userMaxCount: 60}";
    let fixture = Fixture::start(ExtraConfig { top_level, ..ExtraConfig::default() }).await?;
    let api = &fixture.api;
    let ann = fixture.user_api("ann")?;
    create_chats(api, &group_ids("pinned", 1), "aGk=").await?;
    post(&ann, SETTINGS, "pinned0", json!({"pinned_at": 1})).await?;
    let old = group_ids("old|a:", 149);
    create_chats(api, &old, "aGk=").await?;
    check_pinned_chat_is_listed(api).await?;

    let started = unix_ms() * 1_000_000;
    let mut phone = Phone::default();
    for (count, is_cut) in [(61, true), (121, true), (150, false)] {
        assert_eq!(phone.sync(&ann).await?, is_cut);
        assert_eq!(phone.0.len(), count);
        assert_eq!(phone.version() < started, is_cut);
    }

    // Each kind of change exceeds the limit.
    let (left, read) = old.split_at(70);
    let removal = json!({"subscribers": ["ann"]});
    for_each_group(left, async |id| post(api, "/channel/subscriber_remove", id, removal.clone()).await).await?;
    for_each_group(read, async |id| post(api, "/conversations/clearUnread", id, json!({"uid": "ann"})).await).await?;
    create_chats(api, &group_ids("new", 61), "aGk=").await?;
    let version = phone.version();
    let mut paged = phone.request();
    for page in [1, 2] {
        paged["page"] = page.into();
        assert_eq!(ann.post_ok(SYNC, &paged).await?[0]["version"], version, "page {page}");
    }
    assert!(phone.sync(&ann).await?);
    assert_eq!(phone.version(), version);
    assert_eq!(phone.0.values().filter(|row| row["unread"] == 0).count(), read.len());
    assert_eq!(phone.0.len(), 1 + read.len() + 60);
    assert!(!phone.sync(&ann).await?);
    assert!(phone.version() > version);
    assert_eq!(phone.0.len(), 1 + read.len() + 61);

    check_incomplete_requests(&ann, &phone).await?;
    check_old_version(&ann, phone).await
}

async fn check_incomplete_requests(ann: &Api, phone: &Phone) -> anyhow::Result<()> {
    let without_version = json!({"last_msg_seqs": "new0:2:1", "msg_count": 1});
    let rows = ann.post_ok(SYNC, &without_version).await?;
    assert!(rows.as_array().context("a list")?.iter().any(|row| row["channel_id"] == "new0"), "the state of a chat");

    // The addition ends the overlap of syncs. So no chat has changed, but too many are unread.
    let version = phone.version() + 5_001_000_001;
    let without_names = json!({"version": version, "msg_count": 1});
    let (rows, is_truncated) = ann.post_and_check_truncation(SYNC, &without_names).await?;
    assert!(is_truncated);
    assert!(rows[0]["version"].as_i64() >= Some(phone.version()));
    assert_ne!(rows[0]["version"], version);
    Ok(())
}

async fn check_pinned_chat_is_listed(api: &Api) -> anyhow::Result<()> {
    let request = json!({"uid": "ann", "msg_count": 1, "page": 2, "page_size": 60});
    assert_eq!(api.post_ok(SYNC, &request).await?[0]["channel_id"], "pinned0");
    let list = api.post_ok("/conversation/list", &json!({"uid": "ann"})).await?;
    assert_eq!(list["conversations"][60]["channel_id"], "pinned0");
    assert_eq!(api.post_ok("/conversation/channels", &json!({"uid": "ann"})).await?[60]["channel_id"], "pinned0");
    Ok(())
}

/// The phone comes back after a month, with 10,000 chats. The node has forgotten most of them.
async fn check_old_version(ann: &Api, mut phone: Phone) -> anyhow::Result<()> {
    let expected: Vec<_> = phone.0.keys().cloned().collect();
    for number in expected.len()..10_000 {
        phone.0.insert(format!("{number:0>250}"), json!({"last_msg_seq": 7}));
    }
    for row in phone.0.values_mut() {
        row["version"] = ((unix_ms() - 31 * 86_400_000) * 1_000_000).into();
    }
    assert_eq!(ann.post("/conversations/clearUnread", &json!({"x": "x".repeat(70_000)})).await?.0, 413);
    assert!(!phone.sync(ann).await?);
    ensure!(phone.0.keys().eq(&expected), "the phone has {} chats", phone.0.len());
    assert_eq!(ann.post(SYNC, &json!({"last_msg_seqs": "a:2:1|".repeat(100_001)})).await?.0, 413);
    Ok(())
}

#[tokio::test]
async fn sync_of_large_messages_is_cut_and_progresses() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default());
    let fixture = fixture.await?;
    let ann = fixture.user_api("ann")?;
    let ids = group_ids("large", 44);
    let payload = STANDARD.encode(vec![b'x'; 1_000_000]);
    create_chats(&fixture.api, &ids[..1], &payload).await?;
    post(&ann, SETTINGS, &ids[0], json!({"pinned_at": 1})).await?;
    create_chats(&fixture.api, &ids[1..], &payload).await?;
    let started = unix_ms() * 1_000_000;
    let mut phone = Phone::default();
    assert!(phone.sync(&ann).await?);
    assert!(phone.0.len() < ids.len());
    assert!(phone.0.contains_key(&ids[0]), "the oldest chat is pinned");
    assert!(phone.version() < started);
    for id in &ids {
        post(&ann, "/conversations/clearUnread", id, json!({})).await?;
    }
    phone.sync(&ann).await?;
    assert!(phone.version() >= started);
    assert_eq!(phone.0.values().filter(|row| row["unread"] == 0 && row["last_msg_seq"] == 1).count(), ids.len());
    assert!(phone.0.values().any(|row| row["recents"] == json!([])), "the phone has these messages");
    Ok(())
}

#[tokio::test]
async fn rights_follow_the_membership_and_the_keys() -> anyhow::Result<()> {
    let config = ExtraConfig { top_level: "channel: {membersMayReact: true}", ..ExtraConfig::default() };
    let fixture = Fixture::start(config).await?;
    let api = &fixture.api;
    let ann = fixture.user_api("ann")?;
    let team = TEST_GROUP.0;
    let status = async |api: &Api, path: &str, fields: Value| {
        let mut body = fields;
        body["channel_id"] = team.into();
        body["channel_type"] = 2.into();
        anyhow::Ok(api.post(path, &body).await?.0)
    };
    let early_id = send(api, TEST_GROUP, "aGk=").await?;
    let late_id = send(api, TEST_GROUP, "aGk=").await?;
    assert_eq!(edit_message(api, TEST_GROUP, early_id, 0, "before").await?.0, 200);
    fixture.start_stream("answer").await?;

    let react = async |api: &Api, uid: &str| {
        status(api, "/message/react", json!({"login_uid": uid, "message_id": early_id.to_string(), "emoji": "👍"}))
            .await
    };
    post(api, "/channel/whitelist_add", team, json!({"uids": ["ben"]})).await?;
    assert_eq!([react(&ann, "ann").await?, react(api, "eve").await?, react(api, "stranger").await?], [200, 200, 403]);
    post(api, "/channel/blacklist_add", team, json!({"uids": ["eve"]})).await?;
    assert_eq!(react(api, "eve").await?, 403);
    assert_eq!(status(api, SETTINGS, json!({"uid": "eve", "muted_until": -1})).await?, 200);
    assert_eq!(status(api, SETTINGS, json!({"uid": "eve", "pinned_at": 1})).await?, 403);
    for flag in ["ban", "disband"] {
        post(api, "/channel/info", team, json!({flag: 1})).await?;
        assert_eq!(react(&ann, "ann").await?, 403, "{flag}");
        post(api, "/channel/info", team, json!({flag: 0})).await?;
    }

    assert_eq!(status(&ann, SETTINGS, json!({"pinned_at": 1, "muted_until": -1})).await?, 200);
    post(api, "/channel/subscriber_remove", team, json!({"subscribers": ["ann"]})).await?;
    assert_eq!(status(&ann, SETTINGS, json!({"muted_until": -1})).await?, 403);
    assert_eq!(status(&ann, SETTINGS, json!({"pinned_at": 0, "muted_until": 0})).await?, 200);
    assert_eq!(ann.post_ok("/conversations/settings/list", &json!({})).await?, json!([]));

    assert_eq!(edit_message(api, TEST_GROUP, late_id, 0, "after").await?.0, 200);
    let request = json!({"uid": "ann", "channels": [{"channel_id": team, "channel_type": 2}], "order_by_last": 1});
    for (path, field) in [("/conversation/syncByChannels", "recents"), ("/conversation/syncMessages", "messages")] {
        let response = api.post_ok(path, &request).await?;
        let texts: Vec<_> = response[0][field].as_array().context("a list")?.iter().map(message_text).collect();
        assert_eq!(texts, ["", "before"], "{path}");
    }
    check_deletion_reaches_devices(&fixture).await
}

async fn check_deletion_reaches_devices(fixture: &Fixture) -> anyhow::Result<()> {
    send(&fixture.api, ("cat", 1), "aGk=").await?;
    let mut phone = fixture.connect_phone("cat").await?;
    let deletion = json!({"uid": "cat", "channel_id": "ben", "channel_type": 1});
    let param = json!({"channel_id": "ben", "channel_type": 1, "message_seq": 1});
    for api in [&fixture.user_api("cat")?, &fixture.api] {
        api.post_ok("/conversations/delete", &deletion).await?;
        let mut message = phone.next_message().await?;
        // The text may still have been on its way at the login.
        if message.payload[..] == *b"hi" {
            message = phone.next_message().await?;
        }
        let command: Value = serde_json::from_slice(&message.payload)?;
        assert_eq!(command, json!({"type": 99, "cmd": "conversationDeleted", "param": param}));
    }
    Ok(())
}
