//! Channels and their lists.

use super::*;

#[tokio::test]
async fn channels_are_written_through_their_owners() {
    use pb::command::Change;
    let server = test_server(test_config());
    let body = r#"{"channel_id":"g1","channel_type":2,"ban":1,"reset":1,"subscribers":["u1"," ","u2","u1"]}"#;
    assert_eq!(server.post("/channel", body).await, (200, OK_BODY.into()));
    let (owner, key, commands) = server.node.writes.lock().remove(0);
    assert_eq!((owner, key.as_str()), ("channel", "g1"));
    let changes: Vec<Change> = commands.into_iter().map(|command| command.change.unwrap()).collect();
    let Change::Put(put) = &changes[0] else { unreachable!("{changes:?}") };
    let row = pb::ChannelInfoRow::decode(&*put.value).unwrap();
    assert!(row.ban);
    assert!(!row.disband);
    assert!(row.created_at_ms > 0);
    assert!(matches!(&changes[1], Change::Clear(list) if list.list() == pb::List::Subscribers));
    assert!(matches!(&changes[2], Change::Add(add) if add.members == ["u1", "u2"]));

    assert_eq!(
        server.post("/channel/info", r#"{"channel_id":"u1","channel_type":1,"send_ban":1}"#).await,
        (200, OK_BODY.into())
    );
    assert_eq!(server.node.writes.lock().remove(0).0, "user");
    assert_eq!(server.post("/channel/delete", r#"{"channel_id":"g9","channel_type":2}"#).await, (200, OK_BODY.into()));
    for (path, body) in [("/channel/delete", "{}"), ("/channel/info", r#"{"ban":1}"#)] {
        assert_eq!(server.post(path, body).await, (200, OK_BODY.into()), "{path}");
    }
    assert!(server.node.writes.lock().is_empty(), "nothing is created for an absent channel, or one without an id");
    server.node.rows.lock().insert(("g1".into(), 2), row.encode_to_vec());
    assert_eq!(server.post("/channel/delete", r#"{"channel_id":"g1","channel_type":2}"#).await, (200, OK_BODY.into()));
    let commands = server.node.writes.lock().remove(0).2;
    let Some(Change::Put(put)) = &commands[0].change else { unreachable!("{commands:?}") };
    let deleted = pb::ChannelInfoRow::decode(&*put.value).unwrap();
    assert!(deleted.disband);
    assert!(deleted.ban);
    assert!(deleted.created_at_ms == row.created_at_ms);

    // An existing channel keeps its flags when members are added. The default type is group.
    assert_eq!(
        server.post("/channel/subscriber_add", r#"{"channel_id":"g1","subscribers":["u3"]}"#).await,
        (200, OK_BODY.into())
    );
    assert_eq!(server.node.writes.lock().remove(0).2.len(), 1);
    assert_eq!(
        server.post("/channel/blacklist_set", r#"{"channel_id":"u1","channel_type":1,"uids":[]}"#).await,
        (200, OK_BODY.into())
    );
    let (owner, _, commands) = server.node.writes.lock().remove(0);
    assert_eq!((owner, commands.len()), ("user", 1));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/channel", body).await, refusal("创建或更新频道失败"));
    assert_eq!(server.post("/channel/info", body).await, refusal("添加或更新频道信息失败！"));
    assert_eq!(
        server.post("/channel/delete", r#"{"channel_id":"g1","channel_type":2}"#).await,
        refusal("查询频道信息失败！")
    );
    let allowlist_body = r#"{"channel_id":"g1","channel_type":2,"uids":["a"]}"#;
    assert_eq!(server.post("/channel/whitelist_set", allowlist_body).await, refusal("移除所有白明单失败！"));
}

#[tokio::test]
async fn reset_of_a_short_list_is_one_change() {
    use pb::command::Change;
    let server = test_server(test_config());
    // The channel has the members u1 and u2.
    let changes = |path, body| {
        let server = &server;
        async move {
            assert_eq!(server.post(path, body).await, (200, OK_BODY.into()), "{path}");
            let commands = std::mem::take(&mut *server.node.writes.lock());
            let describe = |command: pb::Command| match command.change.unwrap() {
                Change::Remove(change) => format!("-{}", change.members.join(",")),
                Change::Add(change) => format!("+{}", change.members.join(",")),
                Change::Clear(_) => "clear".to_owned(),
                _ => "row".to_owned(),
            };
            commands
                .into_iter()
                .map(|(_, _, commands)| commands.into_iter().map(describe).collect::<Vec<_>>())
                .collect::<Vec<_>>()
        }
    };
    let reset_body = r#"{"channel_id":"g1","channel_type":2,"reset":1,"subscribers":["u2","u3"]}"#;
    for path in ["/channel", "/channel/subscriber_add"] {
        assert_eq!(changes(path, reset_body).await, [["row", "clear", "+u2,u3"]]);
    }
    let channel_body = r#"{"channel_id":"g1","channel_type":2}"#;
    assert_eq!(changes("/channel/subscriber_remove_all", channel_body).await, [["clear"]]);
}

#[tokio::test]
async fn long_member_list_is_written_in_batches() {
    let server = test_server(test_config());
    let members: Vec<String> = (0..limits::MEMBERS_PER_CHANGE_MAX * 2 + 1).map(|i| format!("u{i}")).collect();
    let body = serde_json::json!({"channel_id": "g1", "channel_type": 2, "subscribers": members}).to_string();
    assert_eq!(server.post("/channel", &body).await, (200, OK_BODY.into()));
    let batch_sizes: Vec<usize> = server.node.writes.lock().iter().map(|(_, _, commands)| commands.len()).collect();
    assert_eq!(batch_sizes, [2, 1, 1]);
}

#[tokio::test]
async fn long_member_list_is_rejected_early_or_resumed() {
    let server = test_server(test_config());
    let body = |count: usize| {
        let members: Vec<String> = (1..=count).map(|i| format!("u{i}")).collect();
        serde_json::json!({"channel_id": "g1", "channel_type": 2, "subscribers": members}).to_string()
    };
    let oversized =
        serde_json::json!({"channel_id": "g1", "subscribers": vec!["u"; 2 * limits::JSON_VALUES_MAX]}).to_string();
    let (status, text) = server.post("/channel/subscriber_add", &oversized).await;
    assert_eq!(status, 400, "{text}");
    assert!(text.contains("at most 500000 values"), "{text}");
    assert!(server.node.writes.lock().is_empty());
    // An attempt that timed out has stored the first two members.
    let take_added_count = |server: &TestServer| {
        let commands = std::mem::take(&mut *server.node.writes.lock());
        let members = commands.iter().flat_map(|(_, _, commands)| commands).map(|command| match &command.change {
            Some(pb::command::Change::Add(change)) => change.members.len(),
            _ => 0,
        });
        members.sum::<usize>()
    };
    for (added_at_ms, skipped) in [(1500, 0), (wk_os::clock::unix_ms(), 2)] {
        server.node.members_added_ms.store(added_at_ms, Ordering::Relaxed);
        assert_eq!(
            server.post("/channel/subscriber_add", &body(limits::LONG_LIST_THRESHOLD + 1)).await,
            (200, OK_BODY.into())
        );
        assert_eq!(take_added_count(&server), limits::LONG_LIST_THRESHOLD + 1 - skipped);
        // A short list is written completely. A member that is added again counts as having read everything.
        assert_eq!(server.post("/channel/subscriber_add", &body(5)).await, (200, OK_BODY.into()));
        assert_eq!(take_added_count(&server), 5);
    }
}

#[tokio::test]
async fn member_lists_are_read_across_pages() {
    let server = test_server(test_config());
    let rows = concat!(
        r#"[{"id":631765120777144307,"uid":"u1","created_at":"1970-01-01T00:00:00Z","updated_at":"1970-01-01T00:00:01.5Z"},"#,
        r#"{"id":631766220288772518,"uid":"u2","created_at":"1970-01-01T00:00:00Z","updated_at":"1970-01-01T00:00:01.5Z"}]"#
    );
    assert_eq!(server.get("/channel/whitelist?channel_id=g1&channel_type=2").await, (200, rows.into()));
    assert_eq!(server.get("/cluster/channels/g1/2/denylist").await, (200, r#"["u1","u2"]"#.into()));
    assert_eq!(server.get("/cluster/channels/g1/2/nothing").await.0, 404);
}
