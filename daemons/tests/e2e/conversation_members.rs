//! Tests which users get conversations and commands: for each type of channel, and after conversations were switched
//! off for a while.

use std::collections::BTreeMap;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions, OLD_DATA_CONFIG};
use wk_testkit::sdk::{Sdk, SdkUser};
use wk_testkit::tokens::STORED_TOKENS_ONLY;

async fn send(api: &Api, channel: &str, channel_type: u8, sync_once: u8) -> anyhow::Result<()> {
    let body = json!({
        "from_uid": "backend", "channel_id": channel, "channel_type": channel_type, "payload": STANDARD.encode("text"),
        "header": {"sync_once": sync_once},
    });
    api.post_ok("/message/send", &body).await.map(drop)
}

/// Channel types of a user's conversations, and channel types of the user's pending commands.
type ChannelTypes = (Vec<u64>, Vec<u64>);

async fn channel_types(api: &Api, uid: &str) -> anyhow::Result<ChannelTypes> {
    let sorted_types = |list: &Value| {
        let mut types: Vec<u64> =
            list.as_array().into_iter().flatten().filter_map(|c| c["channel_type"].as_u64()).collect();
        types.sort_unstable();
        types
    };
    let conversations = api.post_ok("/conversation/channels", &json!({"uid": uid})).await?;
    let commands = api.post_ok("/message/sync", &json!({"uid": uid, "limit": 100})).await?;
    Ok((sorted_types(&conversations), sorted_types(&commands)))
}

/// Waits until users have these conversations and commands. Some appear shortly after the answer to their message.
async fn wait_channel_types<const USERS: usize>(
    node: &Node,
    expected: [(&str, ChannelTypes); USERS],
) -> anyhow::Result<()> {
    let api = node.api().await?;
    let expected = BTreeMap::from(expected);
    let mut found = BTreeMap::new();
    let poll = async || {
        for uid in expected.keys() {
            found.insert(*uid, channel_types(&api, uid).await?);
        }
        Ok((found == expected).then_some(()))
    };
    let result = wk_testkit::wait_until("conversations and commands", poll).await;
    result.with_context(|| format!("found {found:?}, not {expected:?}\n{}", node.log_tail()))
}

#[tokio::test]
async fn channel_type_decides_who_gets_conversations() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    for channel_type in [2, 3, 4, 5, 6, 7, 9, 10, 12, 77] {
        // The id of a visitor channel is the visitor's uid. That of a customer service channel begins with it.
        let channel = if channel_type == 3 { "visitor3|shop".to_owned() } else { format!("visitor{channel_type}") };
        let body = json!({"channel_id": channel, "channel_type": channel_type, "subscribers": ["member"]});
        api.post_ok("/channel", &body).await?;
        send(&api, &channel, channel_type, 0).await?;
        send(&api, &channel, channel_type, 1).await?;
    }
    for (channel, channel_type) in [("friend", 1), ("bot", 11)] {
        send(&api, channel, channel_type, 0).await?;
        send(&api, channel, channel_type, 1).await?;
    }
    let body = json!({"subscribers": ["listed"], "payload": STANDARD.encode("text"), "header": {"sync_once": 1}});
    api.post_ok("/message/send", &body).await?;

    let expected = [
        ("member", (vec![2, 3, 4, 5, 6, 7, 10, 12, 77], vec![2, 3, 4, 5, 6, 10, 12, 77])),
        ("visitor3", (vec![3], vec![3])),
        ("visitor10", (vec![10], vec![10])),
        ("visitor2", (vec![], vec![])),
        ("friend", (vec![1], vec![1])),
        ("bot", (vec![11], vec![11])),
        ("backend", (vec![1, 11], vec![1, 11])),
        ("listed", (vec![], vec![8])),
    ];
    wait_channel_types(&node, expected).await
}

#[tokio::test]
async fn enabling_conversations_backfills_them() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions { extra_yaml: "conversation:\n  on: false\n".to_owned() }).await?;
    let api = node.api().await?;
    api.create_group("g1", &["ann", "ben", "cat"]).await?;
    api.post_ok("/channel/blacklist_add", &json!({"channel_id": "g1", "channel_type": 2, "uids": ["cat"]})).await?;
    for (channel, channel_type) in [("g1", 2), ("ann", 1)] {
        send(&api, channel, channel_type, 0).await?;
    }
    assert_eq!(channel_types(&api, "ann").await?, (vec![], vec![]));

    let path = node.dir().join("wukongim.yaml");
    std::fs::write(&path, std::fs::read_to_string(&path)?.replace("on: false", "on: true"))?;
    node.stop().await?;
    node.restart().await?;
    // The denied user has no conversation.
    wait_channel_types(&node, [("ann", (vec![1, 2], vec![])), ("ben", (vec![2], vec![])), ("cat", (vec![], vec![]))])
        .await?;
    let response = node.api().await?.post_ok("/conversation/sync", &json!({"uid": "ann", "msg_count": 1})).await?;
    let unread: Vec<_> = response.as_array().into_iter().flatten().map(|c| c["unread"].as_u64()).collect();
    assert_eq!(unread, [Some(0), Some(0)], "what was written before counts as read");
    Ok(())
}

#[tokio::test]
async fn first_release_data_gets_conversations_on_upgrade() -> anyhow::Result<()> {
    let data = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder/v2");
    let cluster_config = "mode: test\ncluster:\n  nodeId: 1001\n  addr: tcp://127.0.0.1:0\n  slotGroupCount: 2\n";
    let node = Node::start_with_data(
        &data,
        &NodeOptions { extra_yaml: format!("{OLD_DATA_CONFIG}{cluster_config}") },
        &[("WK_FAULT_RAISE_AFTER_MS", "500")],
    )
    .await?;
    let api = node.api().await?;
    let members: Value = serde_json::from_str(&api.get("/cluster/channels/g1/2/subscribers").await?.1)?;
    let members: Vec<&str> = members.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    anyhow::ensure!(members.len() == 3, "{members:?}");
    for uid in members {
        wait_channel_types(&node, [(uid, (vec![2], vec![]))]).await?;
        let response = api.post_ok("/conversation/sync", &json!({"uid": uid, "msg_count": 100})).await?;
        anyhow::ensure!(
            response[0]["unread"] == 0 && response[0]["recents"].as_array().is_some_and(|all| all.len() > 10),
            "{response}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn sdk_only_master_device_acknowledges_commands() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: STORED_TOKENS_ONLY.to_owned() }).await?;
    let api = node.api().await?;
    let ws = node.ws_url().await?;
    api.create_group("g1", &["ann", "ben", "cat"]).await?;
    let mut users = Vec::new();
    for (uid, level) in [("ann", 1), ("ben", 0)] {
        api.post_ok("/user/token", &json!({"uid": uid, "token": uid, "device_flag": 1, "device_level": level})).await?;
        let mut user = SdkUser::start(Sdk::Js, uid).await?;
        assert_eq!(user.login(&ws, uid, uid, 1).await?["status"], 1);
        users.push(user);
    }
    let payload = STANDARD.encode(json!({"type": 99, "cmd": "look"}).to_string());
    for (channel, channel_type) in [("g1", 2), ("ann", 1), ("ben", 1)] {
        let body = json!({"from_uid": "cat", "channel_id": channel, "channel_type": channel_type, "payload": payload,
            "header": {"sync_once": 1}});
        api.post_ok("/message/send", &body).await?;
    }
    for user in &mut users {
        for _ in 0..2 {
            user.wait_event("command", |event| event["cmd"] == "look").await?;
        }
    }
    // Only a master device acknowledges commands. ben has a slave device, and cat is offline.
    wait_channel_types(
        &node,
        [("ann", (vec![2], vec![])), ("ben", (vec![2], vec![1, 2])), ("cat", (vec![2], vec![1, 1, 2]))],
    )
    .await
}
