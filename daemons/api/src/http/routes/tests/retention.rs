//! Routes that delete messages.

use super::*;

#[tokio::test]
async fn messages_are_deleted_by_id_and_cleared_by_bound() {
    let server = test_server(test_config());
    let body = r#"{"channel_id":"g","channel_type":2,"message_seqs":[3,1],"message_ids":[102],"client_msg_nos":["n"]}"#;
    assert_eq!(server.post("/messages/delete", body).await, (200, r#"{"status":200,"deleted":4}"#.into()));
    let none = r#"{"channel_id":"g","channel_type":2}"#;
    assert_eq!(server.post("/messages/delete", none).await, (200, r#"{"status":200,"deleted":0}"#.into()));
    let many = serde_json::json!({"channel_id": "g", "channel_type": 2, "message_seqs": vec![1; 10_001]}).to_string();
    assert_eq!(server.post("/messages/delete", &many).await, refusal("at most 10000 messages at a time"));
    // 0 and a missing value differ.
    for zero_bound in [r#""before_seq":0"#, r#""before_time":0"#, r#""before_seq":0,"before_time":0"#] {
        let body = format!(r#"{{"channel_id":"g","channel_type":2,{zero_bound}}}"#);
        assert_eq!(server.post("/channel/messages/clear", &body).await, (200, r#"{"status":200,"deleted":0}"#.into()));
    }
    // The fake returns the bound of the request as the number of deleted messages.
    for (extra_fields, deleted) in
        [("", u64::MAX), (r#","before_seq":7"#, 7), (r#","before_time":1700000000"#, 1_700_000_000)]
    {
        let body = format!(r#"{{"channel_id":"u1","channel_type":1,"login_uid":"u2"{extra_fields}}}"#);
        assert_eq!(
            server.post("/channel/messages/clear", &body).await,
            (200, format!(r#"{{"status":200,"deleted":{deleted}}}"#))
        );
    }
    let both = r#"{"channel_id":"g","channel_type":2,"before_seq":1,"before_time":1}"#;
    assert!(server.post("/channel/messages/clear", both).await.1.contains("not both"));
    assert_eq!(
        server.post("/channel/messages/clear", r#"{"channel_id":"g","channel_type":2,"before_time":-1}"#).await.0,
        400
    );
    for path in ["/messages/delete", "/channel/messages/clear", "/channel/retention"] {
        assert_eq!(server.post(path, "{}").await, refusal("channel_id不能为空！"));
        assert_eq!(server.post(path, r#"{"channel_id":"g"}"#).await, refusal("channel_type不能为0"));
        assert_eq!(server.post(path, r#"{"channel_id":"u","channel_type":1}"#).await, refusal("login_uid不能为空！"));
        let (status, text) = server.post(path, r#"{"channel_id":5}"#).await;
        assert_eq!(status, 400, "{text}");
        assert!(text.contains("数据格式有误"), "{text}");
        assert!(text.contains("channel_id"), "{text}");
    }
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/messages/delete", body).await, refusal("删除消息失败！"));
}

#[tokio::test]
async fn malformed_delete_requests_are_rejected() {
    let server = test_server(test_config());
    let now_s = wk_os::clock::unix_ms() / 1000;
    let future = format!(r#""before_time":{}"#, now_s + 3600);
    let in_millis = format!(r#""before_time":{}"#, (now_s - 3600) * 1000);
    for (path, extra_fields, expected) in [
        ("/channel/messages/clear", r#""before_message_seq":2"#, "did you mean before_seq?"),
        ("/channel/messages/clear", r#""beforeSeq":9"#, "did you mean before_seq?"),
        ("/channel/messages/clear", r#""before_seq":null"#, "before_seq: expected a whole number"),
        ("/channel/messages/clear", r#""before_seq":"9""#, "before_seq: expected a whole number"),
        ("/channel/messages/clear", &future, "lies in the future"),
        ("/channel/messages/clear", &in_millis, "these are milliseconds"),
        ("/channel/retention", r#""maxCount":1000"#, "did you mean max_count?"),
        ("/channel/messages/clear", r#""before_seq":9,"from_uid":"x""#, "unknown name"),
        ("/channel/retention", r#""max_count":1000,"max_count":0"#, "max_count is given twice"),
        ("/channel/retention", r#""max_age":7776000000"#, "Seconds are expected, not milliseconds"),
        ("/messages/delete", r#""message_seq":[1]"#, "did you mean message_seqs?"),
        ("/messages/delete", r#""message_seqs":1"#, "message_seqs: expected a list"),
    ] {
        let (status, text) =
            server.post(path, &format!(r#"{{"channel_id":"g","channel_type":2,{extra_fields}}}"#)).await;
        assert_eq!(status, 400, "{path} {extra_fields}: {text}");
        assert!(text.contains(expected), "{path} {extra_fields}: {text}");
    }
    // Fields in the query, or after the end of the JSON object, are refused, because they would have no effect.
    let unbounded = r#"{"channel_id":"g","channel_type":2}"#;
    for misplaced in ["before_seq=5", "traceId=7&beforeSeq=5"] {
        let (status, text) = server.post(&format!("/channel/messages/clear?{misplaced}"), unbounded).await;
        assert_eq!(status, 400, "{misplaced}: {text}");
        assert!(text.contains("belongs in the body"), "{misplaced}: {text}");
    }
    assert_eq!(server.post("/channel/messages/clear", &format!("{unbounded},\"before_seq\":5")).await.0, 400);
    assert!(server.node.writes.lock().is_empty());
    // Without a bound all messages are deleted, as documented.
    let all_deleted = format!(r#"{{"status":200,"deleted":{}}}"#, u64::MAX);
    assert_eq!(server.post("/channel/messages/clear", unbounded).await, (200, all_deleted));
}

/// Gateways and tracing tools add parameters to the query of every request.
#[tokio::test]
async fn unknown_query_parameter_on_post_is_ignored() {
    let server = test_server(test_config());
    for (path, body) in [
        ("/messages/delete", r#"{"channel_id":"g","channel_type":2,"message_seqs":[1]}"#),
        ("/channel/messages/clear", r#"{"channel_id":"g","channel_type":2,"before_seq":7}"#),
        ("/channel/retention", r#"{"channel_id":"g","channel_type":2,"max_count":1000}"#),
        ("/user/mute", r#"{"uid":"u1","seconds":60}"#),
        ("/user/unmute", r#"{"uid":"u1"}"#),
    ] {
        let (status, text) = server.post(&format!("{path}?traceId=7&sign=ab&_t=1"), body).await;
        assert_eq!(status, 200, "{path}: {text}");
    }
}

/// JSON libraries of Java and C# write null for unset fields, and wrappers of backends add fields of their own.
#[tokio::test]
async fn delete_routes_accept_null_and_unknown_fields() {
    let server = test_server(test_config());
    let group = r#""login_uid":null,"channel_id":"g","channel_type":2"#;
    for (path, extra_fields, expected) in [
        ("/messages/delete", r#""message_seqs":[1],"message_ids":null,"trace":"x""#, r#"{"status":200,"deleted":1}"#),
        ("/channel/messages/clear", r#""before_seq":7,"before_time":null"#, r#"{"status":200,"deleted":7}"#),
        ("/channel/retention", r#""max_age":7200,"max_count":null"#, r#"{"status":200}"#),
    ] {
        assert_eq!(
            server.post(path, &format!("{{{group},{extra_fields}}}")).await,
            (200, expected.to_owned()),
            "{path} {extra_fields}"
        );
    }
}

#[tokio::test]
async fn retention_limits_can_be_set_read_and_removed() {
    let server = test_server(test_config());
    let ok = (200, r#"{"status":200}"#.to_owned());
    assert_eq!(
        server.post("/channel/retention", r#"{"channel_id":"g","channel_type":2,"max_count":1000,"max_age":0}"#).await,
        ok
    );
    let row = server.node.rows.lock().get(&("g".to_owned(), 2)).cloned().unwrap();
    let limits = pb::RetentionRow { max_age_s: Some(0), max_count: Some(1000), max_bytes: None };
    assert_eq!(pb::RetentionRow::decode(&*row), Ok(limits));
    let expected_limits =
        r#"{"status":200,"set":{"max_age":0,"max_count":1000},"holds":{"max_age":0,"max_count":0,"max_bytes":0}}"#;
    assert_eq!(server.get("/channel/retention?channel_id=g&channel_type=2").await, (200, expected_limits.into()));
    let none = r#"{"status":200,"set":{},"holds":{"max_age":0,"max_count":0,"max_bytes":0}}"#;
    assert_eq!(server.get("/channel/retention?channel_id=u1&channel_type=1&login_uid=u2").await, (200, none.into()));
    for (query, expected) in [
        ("channel_type=2", "channel_id不能为空！"),
        ("channel_id=g&channel_type=x", "channel_type: expected a whole number"),
        ("channel_id=g&channelType=2", "did you mean channel_type?"),
        ("channel_id=g&channel_id=h&channel_type=2", "channel_id is given twice"),
    ] {
        let (status, text) = server.get(&format!("/channel/retention?{query}")).await;
        assert_eq!(status, 400, "{query}: {text}");
        assert!(text.contains(expected), "{query}: {text}");
    }
    // Limits that are too small are raised to the minimum.
    assert_eq!(
        server.post("/channel/retention", r#"{"channel_id":"s","channel_type":2,"max_age":90,"max_bytes":50}"#).await,
        ok
    );
    let row = server.node.rows.lock().get(&("s".to_owned(), 2)).cloned().unwrap();
    let smallest = pb::RetentionRow { max_age_s: Some(3_600), max_count: None, max_bytes: Some(1_000_000) };
    assert_eq!(pb::RetentionRow::decode(&*row), Ok(smallest));
    // A channel without limits of its own has those of the configuration.
    assert_eq!(server.post("/channel/retention", r#"{"channel_id":"g","channel_type":2}"#).await, ok);
    let (_, _, commands) = server.node.writes.lock().pop().unwrap();
    assert!(
        matches!(&commands[..], [pb::Command { change: Some(pb::command::Change::Delete(key)), .. }] if key.id == "g")
    );
}
