//! Tests a folder of 0.5.0 with the wrong conversations that this release could store.
//!
//! The group `team` has three messages and one command. Its members have read the first two messages. Then, before the
//! third message and the command:
//!
//! | User | History |
//! |---|---|
//! | `reader` | removed, then `clearUnread` |
//! | `banned` | denied, removed, taken off the deny list |
//! | `cleared` | denied, then `blacklist_remove_all` |
//! | `unmuted` | denied, then `blacklist_remove` |
//! | `muted` | denied, then added again |
//!
//! `ben` and `cat` have put `ann` on their allow lists, and she has written to `ben`.

use std::path::Path;

use wk_testkit::node::OLD_DATA_CONFIG;

use super::*;

async fn assert_repaired(api: &Api) -> anyhow::Result<()> {
    for uid in ["reader", "banned", "muted"] {
        assert_eq!(chats(api, uid).await?, "", "{uid}");
        assert_eq!(api.post_ok("/conversation/channels", &json!({"uid": uid})).await?, json!([]), "{uid}");
        assert_eq!(commands(api, uid).await?.len(), usize::from(uid == "muted"), "{uid}");
    }
    assert_eq!(chats(api, "unmuted").await?, "team:1");
    wait_chats(api, "cleared", "team:1").await?;
    wait_chats(api, "ben", "ann:1").await
}

#[tokio::test]
async fn conversations_of_0_5_are_right_at_both_feature_levels() -> anyhow::Result<()> {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cluster/testdata/folder/v2-features-9");
    let config = "mode: test\nwhitelistOffOfPerson: false\n\
        cluster: {nodeId: 1001, addr: 'tcp://127.0.0.1:0', slotGroupCount: 2}";
    let extra_yaml = format!("{OLD_DATA_CONFIG}{config}");
    let mut node = Node::start_with_data(&data, &NodeOptions { extra_yaml }, &[]).await?;
    let api = node.api().await?;
    assert_repaired(&api).await?;
    send(&api, "ann", ("cat", 1)).await?;
    wait_chats(&api, "cat", "ann:1").await?;
    post(&api, "/channel/subscriber_add", TEAM, json!({"subscribers": ["banned"]})).await?;
    assert!(commands(&api, "banned").await?.is_empty(), "the command is from the absence");
    post(&api, "/channel/subscriber_remove", TEAM, json!({"subscribers": ["banned"]})).await?;
    let mark = json!({"uid": "ann", "channel_id": "team", "channel_type": 2, "unread": 2, "mark_unread": true});
    let mute = json!({"uid": "cleared", "channel_id": "team", "channel_type": 2, "muted_until": -1});
    let users = json!({"uids": ["reader", "banned", "muted", "cleared", "unmuted"]});
    for (verb, body) in [("setUnread", &mark), ("settings", &mute), ("unread", &users)] {
        let (status, response) = api.post(&format!("/conversations/{verb}"), body).await?;
        assert_eq!(status, 400, "{verb}");
        assert!(response.to_string().contains("feature level 10"), "{response}");
    }
    assert_eq!(api.post_ok("/conversations/settings/list", &json!({"uid": "cleared"})).await?, json!([]));
    let reaction = json!({"login_uid": "ann", "channel_id": "team", "channel_type": 2, "emoji": "👍",
        "message_id": api.history("ann", "team", 2).await?[0]["message_idstr"]});
    let (status, response) = api.post("/message/react", &reaction).await?;
    assert_eq!(status, 400);
    assert!(response.to_string().contains("feature level 10"), "{response}");

    node.stop().await?;
    node.set_env("WK_FAULT_RAISE_AFTER_MS", "100");
    node.restart().await?;
    let api = node.api().await?;
    // A denied member's chat is reported as removed once the sweep has recorded the membership.
    let request = json!({"uid": "muted", "version": i64::MAX, "include_removed": true, "msg_count": 1});
    let is_swept =
        async || Ok((api.post_ok("/conversation/sync", &request).await?[0]["removed"] == "left").then_some(()));
    wk_testkit::wait_until("the sweep", is_swept).await?;
    assert_repaired(&api).await?;
    api.post_ok("/conversations/setUnread", &mark).await?;
    assert_eq!(chats(&api, "ann").await?, "cat:0 ben:0 team:2");
    api.post_ok("/conversations/settings", &mute).await?;
    api.post_ok("/message/react", &reaction).await?;
    assert_eq!(api.history("ann", "team", 2).await?[0]["reactions"][0]["emoji"], "👍");
    let totals = api.post_ok("/conversations/unread", &users).await?;
    assert_eq!(Vec::from_iter((0..5).map(|index| totals[index]["unread"].clone())), [0, 0, 0, 0, 1]);
    Ok(())
}
