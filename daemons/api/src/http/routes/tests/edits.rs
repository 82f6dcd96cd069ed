//! Routes that edit messages.

use wk_link::record::{EditInfo, encode_with_original_hash};

use super::*;

const TIME_MS: i64 = 1_789_300_800_000;

/// Fake edit: since the api has read them, the second message was edited and the third was deleted.
pub(super) fn fake_edit(request: &pb::EditRequest) -> pb::EditReply {
    let result = match request.message_seq {
        2 => pb::EditResult::Conflict,
        3 => pb::EditResult::Missing,
        _ => pb::EditResult::Done,
    };
    pb::EditReply { result: result.into(), version: 1, time_ms: TIME_MS }
}

/// Fake list of edits: it has one message, and reports that more follow.
pub(super) fn fake_edited_messages(request: &pb::EditedRequest) -> pb::EditedReply {
    if request.limit == 0 {
        return pb::EditedReply { last_ms: TIME_MS + 1, ..pb::EditedReply::default() };
    }
    let message = Message {
        message_id: 101,
        flags: 0,
        setting: 0,
        expire: 0,
        client_seq: 0,
        from_uid: "u1",
        client_msg_no: "n1",
        topic: "",
        stream_no: "",
        payload: b"ho",
    };
    let mut row = BytesMut::from(&encode_row(9, &encode_with_original_hash(&message, Some(7)))[..]);
    EditInfo {
        version: 2,
        time_ms: TIME_MS,
        request_hash: 5,
        change: wk_proto::cluster::v1::MessageChange::Unspecified,
    }
    .encode(&mut row);
    let mut records = BytesMut::new();
    StoredMessage::encode_from_row(&mut records, 1, &row);
    pb::EditedReply { count: 1, records: records.freeze(), last_ms: TIME_MS, more: true }
}

/// A request with some of its fields replaced.
fn edit_body(overrides: serde_json::Value) -> String {
    let mut body = serde_json::json!({"channel_id": "g", "channel_type": 2, "message_id": "101", "expected_version": "0",
        "expected_content_epoch": "0", "request_id": "r", "payload": "aG8=", "uid": "u9"});
    body.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    body.to_string()
}

#[tokio::test]
async fn update_replaces_payload_and_announces_edit() {
    let server = test_server(test_config());
    let expected = format!(
        r#"{{"status":200,"data":{{"message_id":"101","message_seq":"1","version":"1","updated_at_ms":{TIME_MS}}}}}"#
    );
    // Backends may send numbers, and may leave the optional fields empty.
    let numeric_fields = serde_json::json!({"message_id": 101, "expected_version": 0, "expected_content_epoch": 0});
    let person_channel = serde_json::json!({"channel_id": "u2", "channel_type": 1, "login_uid": "u1",
        "expected_content_epoch": "", "request_id": null});
    let rounded = serde_json::json!({"message_id": 1e18, "message_idstr": "101"});
    for overrides in [serde_json::json!({}), numeric_fields, person_channel, rounded] {
        assert_eq!(server.post("/message/update", &edit_body(overrides)).await, (200, expected.clone()));
    }
    let edits = server.node.edits.lock();
    let expected_edit = pb::EditRequest {
        channel: Some(pb::ChannelRef { id: "g".into(), r#type: 2 }),
        message_seq: 1,
        expected_version: 0,
        request_id: "r".into(),
        payload: Bytes::from_static(b"ho"),
        change: wk_proto::cluster::v1::MessageChange::BackendEdit.into(),
    };
    assert_eq!(edits[..2], [expected_edit.clone(), expected_edit]);
    assert_eq!(edits[2].channel.as_ref().unwrap().id, wk_types::channel::person_channel_id("u1", "u2"));
    let announced_edits = server.node.announced_edits.lock();
    assert_eq!((announced_edits.len(), &announced_edits[0]), (4, &("g".to_owned(), 101, 1, 1)));
}

#[tokio::test]
async fn refused_edit_has_error_code() {
    use serde_json::json;
    let server = test_server(test_config());
    let large = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, vec![0; (1 << 20) + 1]);
    for (overrides, status, code) in [
        (json!({"channel_id": ""}), 400, "invalid_request"),
        (json!({"channel_type": 1}), 400, "invalid_request"),
        (json!({"message_id": ""}), 400, "invalid_request"),
        (json!({"message_id": null}), 400, "invalid_request"),
        // Two messages have this id after JavaScript has rounded it.
        (json!({"message_id": messages::LARGE_IDS[0] as f64}), 400, "invalid_request"),
        (json!({"expected_version": ""}), 400, "invalid_request"),
        (json!({"expected_version": "x"}), 400, "invalid_request"),
        (json!({"request_id": "r".repeat(129)}), 400, "invalid_request"),
        (json!({"payload": ""}), 400, "invalid_request"),
        (json!({"payload": "*"}), 400, "invalid_request"),
        (json!({"payload": large}), 400, "invalid_request"),
        (json!({"message_id": "999"}), 404, "message_not_found"),
        (json!({"message_id": "103"}), 404, "message_not_found"),
        (json!({"message_id": "102"}), 409, "version_conflict"),
        (json!({"expected_version": "1"}), 409, "version_conflict"),
        (json!({"expected_content_epoch": "5"}), 409, "content_epoch_conflict"),
        (json!({"channel_id": "commands"}), 422, "message_not_updatable"),
        (json!({"channel_id": "streams"}), 422, "message_not_updatable"),
    ] {
        let (actual_status, reply) = server.post("/message/update", &edit_body(overrides.clone())).await;
        let reply: serde_json::Value = serde_json::from_str(&reply).unwrap();
        let text = reply["msg"].as_str().unwrap();
        assert_eq!((actual_status, &reply["status"], &reply["code"]), (status, &json!(status), &json!(code)), "{text}");
        assert!(!text.is_empty());
    }
    for body in ["", "[", "{}"] {
        let (status, reply) = server.post("/message/update", body).await;
        assert_eq!(status, 400, "{reply}");
        assert!(reply.contains(r#""code":"invalid_request""#), "{reply}");
    }
    assert!(server.node.announced_edits.lock().is_empty());
    server.node.should_fail.store(true, Ordering::Relaxed);
    for path in ["/message/update", "/channel/messageupdates"] {
        let request = Request::post(path).body(Body::from(edit_body(json!({"update_cursor": "0"})))).unwrap();
        let response = server.call(request).await;
        assert!(response.headers().contains_key(header::RETRY_AFTER));
        let (status, reply) = status_and_body(response).await;
        assert_eq!(status, 503, "{reply}");
        assert!(reply.contains(r#""code":"unavailable""#), "{reply}");
    }
}

#[tokio::test]
async fn message_updates_are_paged_by_cursor() {
    let server = test_server(test_config());
    let list_updates = async |extra_fields: &str| {
        let (status, body) = server
            .post("/channel/messageupdates", &format!(r#"{{"channel_id":"u2","channel_type":1,{extra_fields}}}"#))
            .await;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str::<serde_json::Value>(&body).unwrap()
    };
    let epoch = server.api.node.status().content_epoch;
    let cursor = format!("{}.{epoch}", TIME_MS + 1);
    let reset = serde_json::json!({"updates": [], "next_update_cursor": cursor, "more": false, "reset_required": true});
    assert_eq!(list_updates(r#""login_uid":"u1""#).await, reset);
    assert_eq!(list_updates(r#""login_uid":"u1","update_cursor":"","limit":9"#).await, reset);
    assert_eq!(
        list_updates(&format!(r#""login_uid":"u1","update_cursor":"1.{}""#, epoch + 1)).await,
        reset,
        "it is from before a restore"
    );
    assert_eq!(
        list_updates(&format!(r#""login_uid":"u1","update_cursor":"1.{epoch}""#)).await["reset_required"],
        false
    );
    let page = list_updates(r#""login_uid":"u1","update_cursor":"0""#).await;
    assert_eq!(
        (&page["next_update_cursor"], &page["more"], &page["reset_required"]),
        (&format!("{TIME_MS}.{epoch}").into(), &true.into(), &false.into())
    );
    let update = &page["updates"][0];
    assert_eq!((&update["message_idstr"], &update["payload"]), (&"101".into(), &"aG8=".into()));
    assert_eq!((&update["version"], &update["updated_at_ms"]), (&"2".into(), &TIME_MS.into()));
    assert_eq!(update["channel_id"], "u2", "the channel id is the one from the request");
    let (status, response) =
        server.post("/channel/messageupdates", r#"{"channel_id":"g","channel_type":2,"update_cursor":"x"}"#).await;
    assert_eq!(status, 400, "{response}");
    assert!(response.contains(r#""code":"invalid_request""#), "{response}");
}

#[tokio::test]
async fn sync_with_uid_equal_to_login_uid_keeps_requested_channel() {
    let server = test_server(test_config());
    let synced_channel = async |extra_fields: &str| {
        let body = format!(r#"{{"channel_id":"u1","channel_type":1,"login_uid":"u2","limit":1{extra_fields}}}"#);
        let (_, response) = server.post("/channel/messagesync", &body).await;
        serde_json::from_str::<serde_json::Value>(&response).unwrap()["messages"][0]["channel_id"].clone()
    };
    assert_eq!(
        [synced_channel("").await, synced_channel(r#","uid":"u1""#).await, synced_channel(r#","uid":"u2""#).await],
        ["u2", "u2", "u1"]
    );
}

#[tokio::test]
async fn message_responses_carry_content_epoch() {
    let server = test_server(test_config());
    server.node.content_epoch.store(1_789_300_800_001, Ordering::Relaxed);
    let epoch_headers = async |path: &str| {
        let headers = server.call(Request::post(path).body(Body::from("{}")).unwrap()).await.headers().clone();
        let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        (text("x-wk-content-epoch"), text("access-control-expose-headers"))
    };
    for path in ["/conversation/sync", "/channel/messagesync", "/message/update", "/channel/messageupdates"] {
        assert_eq!(
            epoch_headers(path).await,
            (Some("1789300800001".to_owned()), Some("X-WK-Content-Epoch, X-WK-Truncated".to_owned())),
            "{path}"
        );
    }
    assert_eq!(epoch_headers("/message/send").await, (None, None), "a send response has no epoch headers");
}
