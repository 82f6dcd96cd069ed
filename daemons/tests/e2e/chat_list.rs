//! Tests the list of chats where the model test does not reach: large numbers, other channel types, backlogs and old
//! data.

mod backlog;
mod old_data;

use std::time::Duration;

use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;

/// Id and type.
type Channel<'a> = (&'a str, u8);

const TEAM: Channel<'_> = ("team", 2);

async fn start(extra_yaml: &str) -> anyhow::Result<(Node, Api)> {
    let node = Node::start(&NodeOptions { extra_yaml: extra_yaml.to_owned() }).await?;
    let api = node.api().await?;
    Ok((node, api))
}

async fn post(api: &Api, path: &str, channel: Channel<'_>, mut body: Value) -> anyhow::Result<Value> {
    body["channel_id"] = channel.0.into();
    body["channel_type"] = channel.1.into();
    api.post_ok(path, &body).await
}

async fn send(api: &Api, from: &str, channel: Channel<'_>) -> anyhow::Result<()> {
    let message = json!({"from_uid": from, "payload": "aGk=", "header": {"red_dot": 1}});
    post(api, "/message/send", channel, message).await.map(drop)
}

async fn send_command(api: &Api, channel: Channel<'_>) -> anyhow::Result<()> {
    post(api, "/message/send", channel, json!({"payload": "aGk=", "header": {"sync_once": 1}})).await.map(drop)
}

/// The response to a sync, as `id:unread` of each chat.
async fn sync(api: &Api, mut request: Value) -> anyhow::Result<String> {
    request["msg_count"] = 1.into();
    let response = api.post_ok("/conversation/sync", &request).await?;
    let describe = |chat: &Value| format!("{}:{}", chat["channel_id"].as_str().unwrap_or_default(), chat["unread"]);
    Ok(response.as_array().context("a list")?.iter().map(describe).collect::<Vec<_>>().join(" "))
}

async fn chats(api: &Api, uid: &str) -> anyhow::Result<String> {
    sync(api, json!({"uid": uid})).await
}

async fn wait_chats(api: &Api, uid: &str, expected: &str) -> anyhow::Result<()> {
    let mut found = String::new();
    let poll = async || {
        found = chats(api, uid).await?;
        Ok((found == expected).then_some(()))
    };
    let result = wk_testkit::wait_until(expected, poll).await;
    result.with_context(|| format!("{uid} has {found:?}"))
}

fn seqs(messages: &Value) -> Vec<u64> {
    messages.as_array().into_iter().flatten().filter_map(|message| message["message_seq"].as_u64()).collect()
}

async fn commands(api: &Api, uid: &str) -> anyhow::Result<Vec<u64>> {
    Ok(seqs(&api.post_ok("/message/sync", &json!({"uid": uid})).await?))
}

#[tokio::test]
async fn newer_read_chats_do_not_hide_an_unread_one() -> anyhow::Result<()> {
    let (_node, api) = start("conversation: {userMaxCount: 3}").await?;
    api.create_group("team", &["shop"]).await?;
    send(&api, "shop", TEAM).await?;
    send(&api, "question", ("shop", 1)).await?;
    for uid in ["a", "b", "c", "d"] {
        send(&api, "shop", (uid, 1)).await?;
    }
    wait_chats(&api, "shop", "d:0 c:0 b:0").await?;
    assert_eq!(sync(&api, json!({"uid": "shop", "only_unread": 1})).await?, "question:1");
    assert_eq!(sync(&api, json!({"uid": "shop", "version": 1, "page": 2, "page_size": 2})).await?, "question:1");
    assert_eq!(sync(&api, json!({"uid": "shop", "exclude_channel_types": [1]})).await?, "team:0");
    Ok(())
}

#[tokio::test]
async fn count_and_order_ignore_ten_thousand_deleted_messages() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    api.create_group("team", &["ben"]).await?;
    send(&api, "ann", TEAM).await?;
    send(&api, "ann", ("ben", 1)).await?;
    stream::iter(0..10_000).map(|_| send(&api, "ann", TEAM)).buffer_unordered(50).try_collect::<()>().await?;
    assert_eq!(chats(&api, "ben").await?, "team:10001 ann:1");
    for first in (2..10_002).step_by(1_000) {
        post(&api, "/messages/delete", TEAM, json!({"message_seqs": Vec::from_iter(first..first + 1_000)})).await?;
    }
    assert_eq!(chats(&api, "ben").await?, "ann:1 team:1");
    Ok(())
}

#[tokio::test]
async fn long_lists_are_replaced_without_touching_those_who_stay() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    let uids: Vec<String> = (0..4_500).map(|number| format!("u{number}")).collect();
    post(&api, "/channel", TEAM, json!({"subscribers": uids})).await?;
    send(&api, "ann", TEAM).await?;
    post(&api, "/channel", TEAM, json!({"subscribers": uids[1..], "reset": 1})).await?;
    post(&api, "/channel/blacklist_set", TEAM, json!({"uids": uids})).await?;
    assert_eq!(chats(&api, "u4499").await?, "");
    post(&api, "/channel/blacklist_remove_all", TEAM, json!({})).await?;
    assert_eq!(chats(&api, "u4499").await?, "team:1");
    assert_eq!(chats(&api, "u0").await?, "");
    Ok(())
}

#[tokio::test]
async fn reading_creates_a_chat_only_where_no_member_list_excludes_the_user() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    post(&api, "/channel", ("paid", 6), json!({"subscribers": ["ann"]})).await?;
    for channel in [TEAM, ("paid", 6), ("ann", 10), ("news", 6), ("show", 9), ("vic", 10), ("vic@bot", 11)] {
        send(&api, "bot", channel).await?;
        post(&api, "/conversations/clearUnread", channel, json!({"uid": "vic"})).await?;
    }
    assert_eq!(chats(&api, "vic").await?, "vic@bot:0 vic:0 show:0 news:0");
    Ok(())
}

#[tokio::test]
async fn visitor_and_late_agent_have_unread_counts() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    let desk = ("vic", 10);
    send(&api, "vic", desk).await?;
    send(&api, "vic", desk).await?;
    post(&api, "/channel/subscriber_add", desk, json!({"subscribers": ["agent"]})).await?;
    post(&api, "/conversations/setUnread", desk, json!({"uid": "agent", "unread": 2, "mark_unread": true})).await?;
    assert_eq!(chats(&api, "agent").await?, "vic:2");
    send(&api, "agent", desk).await?;
    assert_eq!(chats(&api, "agent").await?, "vic:0");
    wait_chats(&api, "vic", "vic:1").await
}

#[tokio::test]
async fn syncs_of_named_channels_end_at_the_removal() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    api.create_group("team", &["ben"]).await?;
    send(&api, "ann", TEAM).await?;
    post(&api, "/channel/subscriber_remove", TEAM, json!({"subscribers": ["ben"]})).await?;
    send(&api, "ann", TEAM).await?;
    let request = json!({"uid": "ben", "channels": [{"channel_id": "team", "channel_type": 2}]});
    assert_eq!(seqs(&api.post_ok("/conversation/syncByChannels", &request).await?[0]["recents"]), [1]);
    assert_eq!(seqs(&api.post_ok("/conversation/syncMessages", &request).await?[0]["messages"]), [1]);
    Ok(())
}

#[tokio::test]
async fn tombstone_of_a_removed_member_expires() -> anyhow::Result<()> {
    let options = NodeOptions { extra_yaml: "mode: test".to_owned() };
    // 30 days last about 7 s.
    let node = Node::start_with_env(&options, &[("WK_FAULT_RETENTION_HOUR_MS", "10")]).await?;
    let api = node.api().await?;
    // A sweep reads only some buckets, so the test needs users in many of them.
    let uids: Vec<String> = (0..100).map(|number| format!("u{number}")).collect();
    post(&api, "/channel", TEAM, json!({"subscribers": uids})).await?;
    send_command(&api, TEAM).await?;
    post(&api, "/channel/subscriber_remove", TEAM, json!({"subscribers": uids})).await?;
    assert_eq!(commands(&api, "u0").await?, [1]);
    let has_one_expired =
        async || stream::iter(&uids).then(|uid| commands(&api, uid)).try_any(async |seqs| seqs.is_empty()).await;
    Poller::new(Duration::from_secs(300)).every(Duration::from_secs(1)).until_true("an expiry", has_one_expired).await
}

#[tokio::test]
async fn later_page_of_unread_chats_omits_one_that_was_answered() -> anyhow::Result<()> {
    let (_node, api) = start("").await?;
    for from in ["ann", "cat"] {
        send(&api, from, ("ben", 1)).await?;
    }
    wait_chats(&api, "ben", "cat:1 ann:1").await?;
    let page = |page: u8| sync(&api, json!({"uid": "ben", "only_unread": 1, "page": page, "page_size": 1}));
    assert_eq!(page(1).await?, "cat:1");
    assert_eq!(page(2).await?, "ann:1");
    send(&api, "ben", ("ann", 1)).await?;
    assert_eq!(page(2).await?, "");
    Ok(())
}
