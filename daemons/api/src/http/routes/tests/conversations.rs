//! Routes of conversations and offline commands.

use super::*;

#[tokio::test]
async fn error_texts_match_the_original() {
    let server = test_server(test_config());
    let cases = [
        ("/message/sync", "{}", "用户uid不能为空！"),
        ("/message/sync", r#"{"uid":"u1","limit":-1}"#, "limit不能为负数！"),
        ("/message/syncack", "{}", "用户UID不能为空！"),
        ("/message/syncack", r#"{"uid":"u1"}"#, "最后一次messageSeq不能为0！"),
        (
            "/conversation/sync",
            r#"{"version":"1"}"#,
            "json: cannot unmarshal string into Go struct field .version of type int64",
        ),
        ("/conversation/sync", r#"{"login_uid":"u1"}"#, "uid cannot be empty"),
        ("/conversation/syncMessages", "", "数据格式有误！"),
        ("/conversation/syncByChannels", "{}", "uid cannot be empty"),
        ("/conversation/channels", "{}", "uid cannot be empty"),
        ("/conversation/syncByChannels", r#"{"uid":"u1"}"#, "channels cannot be empty"),
        (
            "/conversation/syncByChannels",
            r#"{"uid":"u1","channels":[{}]}"#,
            "channel_id or channel_type cannot be empty",
        ),
        ("/conversations/clearUnread", "{}", "uid cannot be empty"),
        ("/conversations/setUnread", "{}", "UID cannot be empty"),
        ("/conversations/delete", "{}", "Uid cannot be empty"),
        ("/conversations/delete", r#"{"uid":"u1","channel_id":"a"}"#, "channel_id or channel_type cannot be empty"),
    ];
    for (path, body, text) in cases {
        assert_eq!(server.post(path, body).await, refusal(text), "{path} {body}");
    }
    assert!(server.node.writes.lock().is_empty());
}

#[tokio::test]
async fn read_failure_is_an_error_not_an_empty_list() {
    let server = test_server(test_config());
    let sync_body = r#"{"uid":"u1","msg_count":1}"#;
    assert_eq!(server.post("/conversation/sync", sync_body).await, (200, "[]".into()));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/conversation/sync", sync_body).await, refusal("获取conversation失败！"));
    assert_eq!(server.post("/message/sync", sync_body).await, refusal("获取conversation失败！"));
    assert_eq!(
        server.post("/message/syncack", r#"{"uid":"u1","last_message_seq":1}"#).await,
        refusal("消息同步回执失败！")
    );
    // A request for no messages.
    assert_eq!(server.post("/conversation/sync", r#"{"uid":"u1"}"#).await, (200, "[]".into()));
}

#[tokio::test]
async fn offline_commands_can_be_disabled() {
    let server = test_server(Config { offline_commands_disabled: true, ..test_config() });
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/message/sync", "").await, (200, "[]".into()));
    assert_eq!(server.post("/message/syncack", "").await, (200, OK_BODY.into()));
}

#[tokio::test]
async fn channel_readers_lists_members_by_page() {
    let server = test_server(test_config());
    // The fake has two pages of members, no conversations, and three connections.
    let first = r#"{"status":200,"last_msg_seq":2,"more":1,"members":[{"uid":"u1","online":1}]}"#;
    assert_eq!(server.get("/channel/readers?channel_id=g&channel_type=2&limit=1").await, (200, first.into()));
    let rest = r#"{"status":200,"last_msg_seq":2,"more":0,"members":[{"uid":"u2","online":1}]}"#;
    assert_eq!(server.get("/channel/readers?channel_id=g&channel_type=2&after=u1").await, (200, rest.into()));
    let (status, person_readers) = server.get("/channel/readers?channel_id=u1&channel_type=1&login_uid=u9").await;
    assert_eq!(status, 200, "{person_readers}");
    assert!(person_readers.contains(r#"{"uid":"u1","online":1}"#), "{person_readers}");
    assert!(person_readers.contains(r#"{"uid":"u9","online":0}"#), "{person_readers}");
    // The visitor of a customer service channel is also a reader.
    let (status, service_readers) = server.get("/channel/readers?channel_id=a|shop&channel_type=3&limit=1").await;
    assert_eq!(status, 200, "{service_readers}");
    assert!(service_readers.contains(r#"[{"uid":"a","online":0},{"uid":"u1""#), "{service_readers}");
    for (query, expected) in [
        ("channel_type=2", "channel_id不能为空！"),
        ("channel_id=g", "channel_type不能为0"),
        ("channel_id=u1&channel_type=1", "login_uid不能为空！"),
        ("channel_id=g&channel_type=2&limit=1001", "limit: at most 1000"),
        ("channel_id=g&channel_type=2&limit=-1", "limit: expected a whole number"),
        ("channel_id=g&channel_type=2&loginUid=u1", "数据格式有误！"),
    ] {
        let (status, text) = server.get(&format!("/channel/readers?{query}")).await;
        assert_eq!(status, 400, "{query}: {text}");
        assert!(text.contains(expected), "{query}: {text}");
    }
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.get("/channel/readers?channel_id=g&channel_type=2").await, refusal("获取conversation失败！"));
}

#[tokio::test]
async fn readers_of_messages_are_counted() {
    let server = test_server(test_config());
    // The fake has three members and two messages.
    let expected_counts = r#"{"status":200,"messages":[{"message_seq":2,"readed_count":1,"unread_count":1}]}"#;
    let request_body = r#"{"login_uid":"u1","channel_id":"g","channel_type":2,"message_seqs":[2,9]}"#;
    assert_eq!(server.post("/message/readers", request_body).await, (200, expected_counts.into()));
    let no_seqs = r#"{"channel_id":"g","channel_type":2}"#;
    assert_eq!(server.post("/message/readers", no_seqs).await, (200, r#"{"status":200,"messages":[]}"#.into()));
    let many = format!(r#"{{"channel_id":"g","channel_type":2,"message_seqs":{:?}}}"#, [1; 101]);
    for (body, expected) in [
        (r#"{"channel_type":2,"message_seqs":[1]}"#, "channel_id不能为空！"),
        (r#"{"channel_id":"g","message_seqs":[1]}"#, "channel_type不能为0"),
        (r#"{"channel_id":"u1","channel_type":1,"message_seqs":[1]}"#, "login_uid不能为空！"),
        (r#"{"channel_id":"g","channel_type":2,"message_seq":1}"#, "did you mean message_seqs?"),
        (r#"{"channel_id":"g","channel_type":2,"message_seqs":["1"]}"#, "message_seqs: expected a whole number"),
        (&many, "message_seqs: at most 100"),
    ] {
        let (status, text) = server.post("/message/readers", body).await;
        assert_eq!(status, 400, "{body}: {text}");
        assert!(text.contains(expected), "{body}: {text}");
    }
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/message/readers", request_body).await, refusal("获取conversation失败！"));
}
