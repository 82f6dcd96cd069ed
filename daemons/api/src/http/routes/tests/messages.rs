//! Routes that find or delete single messages.

use super::*;

/// Large alternative ids of the messages 1 to 3. The first two are rounded to the same double. A double represents only
/// the first one exactly.
pub(super) const LARGE_IDS: [i64; 3] =
    [2_134_882_005_774_475_264, 2_134_882_005_774_475_265, 2_134_882_005_774_476_289];

/// Fake lookup. Every channel except `none` has three messages, with the ids 101 to 103 and the `client_msg_no` values
/// `n1`, `n2`, `n1`. Each answer has at most one message.
pub(super) fn fake_find(request: &pb::FindRequest) -> Result<pb::FindReply, NodeError> {
    if !request.ranges.is_empty() {
        let is_in_range = |id: &i64| request.ranges.iter().any(|range| (range.first..=range.last).contains(id));
        return Ok(pb::FindReply { ids: LARGE_IDS.into_iter().filter(is_in_range).collect(), ..Default::default() });
    }
    let seq = match (request.seqs.first(), request.message_ids.first(), request.client_msg_nos.first()) {
        (Some(seq), ..) => Some(*seq),
        (_, Some(id), _) => LARGE_IDS
            .iter()
            .zip(1..)
            .find(|(large, _)| *large == id)
            .map(|(_, seq)| seq)
            .or(u32::try_from(*id - 100).ok()),
        (.., Some(client_msg_no)) => {
            [("n1", 3), ("n2", 2)].into_iter().find(|(known, _)| known == client_msg_no).map(|(_, seq)| seq)
        }
        _ => unreachable!("the request must identify a message"),
    };
    let is_channel = |id: &str| request.channel.as_ref().is_some_and(|channel| channel.id == id);
    let is_empty = is_channel("none");
    let Some(seq) = seq.filter(|seq| (1..=3).contains(seq) && !is_empty) else {
        return Ok(pb::FindReply { done: 1, ..Default::default() });
    };
    let message = Message {
        message_id: 100 + i64::from(seq),
        flags: if is_channel("commands") { 4 } else { 0 },
        setting: if is_channel("streams") { 2 } else { 0 },
        expire: 0,
        client_seq: 0,
        from_uid: "u1",
        client_msg_no: if seq == 2 { "n2" } else { "n1" },
        topic: "",
        stream_no: "",
        payload: b"hi",
    };
    let mut records = BytesMut::new();
    StoredMessage::encode_from_row(&mut records, seq.into(), &encode_row(9, &encode_message(&message)));
    Ok(pb::FindReply { count: 1, records: records.freeze(), done: 1, ids: Vec::new() })
}

fn seqs(body: &str) -> Vec<u64> {
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    body["messages"].as_array().unwrap().iter().map(|message| message["message_seq"].as_u64().unwrap()).collect()
}

#[tokio::test]
async fn messages_are_returned_in_request_order() {
    let server = test_server(test_config());
    let query = r#"{"channel_id":"g","channel_type":2,"client_msg_nos":["n1","x","n2"],"message_ids":[102,999],"message_seqs":[3,9,1]}"#;
    let (status, body) = server.post("/messages", query).await;
    assert_eq!((status, seqs(&body)), (200, vec![3, 1, 2, 3, 2]));
    assert!(body.starts_with(r#"{"start_message_seq":0,"end_message_seq":0,"more":0,"messages":[{"header""#), "{body}");
    assert_eq!(seqs(&server.post("/messages", r#"{"channel_id":"g","channel_type":2}"#).await.1), [0; 0]);
    let person = r#"{"login_uid":"u2","channel_id":"u1","channel_type":1,"message_seqs":[1]}"#;
    assert!(server.post("/messages", person).await.1.contains(r#""channel_id":"u2""#));
    assert_eq!(server.post("/messages", "{}").await, refusal("channel_id不能为空！"));
    assert_eq!(server.post("/messages", r#"{"channel_id":"g","message_seqs":[-1]}"#).await, refusal("数据格式有误！"));
    let many = serde_json::json!({"channel_id": "g", "channel_type": 2, "message_seqs": vec![1; 10_001]}).to_string();
    assert_eq!(server.post("/messages", &many).await, refusal("at most 10000 messages at a time"));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/messages", query).await, refusal("查询消息失败！"));
}

#[tokio::test]
async fn finds_one_message_by_id_or_client_msg_no() {
    let server = test_server(test_config());
    let not_found = (200, r#"{"status":404}"#.to_owned());
    let assert_found = |response: (u16, String), seq: u64| {
        let body: serde_json::Value = serde_json::from_str(&response.1).unwrap();
        assert_eq!((response.0, &body["message_seq"]), (200, &seq.into()));
    };
    let body_with = |extra_fields: &str| format!(r#"{{"channel_id":"g","channel_type":2{extra_fields}}}"#);
    assert_found(server.post("/message", &body_with(r#","message_id":102"#)).await, 2);
    assert_found(server.post("/message", &body_with(r#","client_msg_no":"n1""#)).await, 3);
    assert_found(server.post("/message", &body_with(r#","client_msg_no":"n1","message_id":101"#)).await, 1);
    for extra_fields in
        ["", r#","message_id":999"#, r#","client_msg_no":"x""#, r#","client_msg_no":"n1","message_id":102"#]
    {
        assert_eq!(server.post("/message", &body_with(extra_fields)).await, not_found, "{extra_fields}");
    }
    assert_eq!(server.post("/message", "{}").await, refusal("channel_id不能为空！"));
    assert_eq!(server.post("/message", r#"{"channel_id":"g"}"#).await, refusal("channel_type不能为0"));
    assert_eq!(server.post("/message", r#"{"channel_id":"u","channel_type":1}"#).await, refusal("login_uid不能为空！"));

    assert_found(server.get("/message/byclientmsgno?channel_id=a@b&channel_type=1&client_msg_no=n2").await, 2);
    assert_eq!(server.get("/message/byclientmsgno?channel_id=none&channel_type=2&client_msg_no=n2").await, not_found);
    for (query, text) in [
        ("", "channel_id不能为空"),
        ("?channel_id=g", "channel_type不能为0"),
        ("?channel_id=g&channel_type=2", "client_msg_no不能为空"),
    ] {
        assert_eq!(server.get(&format!("/message/byclientmsgno{query}")).await, refusal(text));
    }
}

#[tokio::test]
async fn id_may_be_string_and_ambiguous_rounding_is_rejected() {
    let server = test_server(test_config());
    let body_with = |extra_fields: &str| format!(r#"{{"channel_id":"g","channel_type":2,{extra_fields}}}"#);
    let rounded = LARGE_IDS.map(|id| (id as f64).to_string());
    assert_eq!(rounded[0], rounded[1]);
    let scientific = format!("{:e}", LARGE_IDS[2] as f64);
    for (body, seq) in [
        (format!(r#""message_id":"{}""#, LARGE_IDS[1]), 2),
        (format!(r#""message_idstr":"{}""#, LARGE_IDS[1]), 2),
        // Fields of a message from an answer, after JavaScript has parsed it.
        (format!(r#""message_id":{},"message_idstr":"{}""#, rounded[0], LARGE_IDS[0]), 1),
        (format!(r#""message_id":{}"#, LARGE_IDS[1]), 2),
        (format!(r#""message_id":{}"#, rounded[2]), 3),
        (format!(r#""message_id":{scientific}"#), 3),
        (format!(r#""message_id":"{scientific}""#), 3),
        // Ids that JavaScript has converted to a text, or that Go and Java have cut to an integer.
        (format!(r#""message_id":"{}""#, rounded[2]), 3),
        (format!(r#""message_id":{}"#, LARGE_IDS[2] - 1), 3),
    ] {
        let (status, response) = server.post("/message", &body_with(&body)).await;
        assert_eq!(status, 200, "{body}: {response}");
        assert!(response.contains(&format!(r#""message_seq":{seq},"#)), "{body}: {response}");
        if body.contains(',') {
            continue;
        }
        let many = body.replace("id\":", "ids\":[").replace("idstr\":", "idstrs\":[") + "]";
        assert_eq!(seqs(&server.post("/messages", &body_with(&many)).await.1), [seq], "{many}");
        assert_eq!(
            server.post("/messages/delete", &body_with(&many)).await,
            (200, r#"{"status":200,"deleted":1}"#.into()),
            "{many}"
        );
    }
    for (path, name) in [
        ("/message", r#""message_id":"#),
        ("/messages", r#""message_ids":["#),
        ("/messages/delete", r#""message_ids":["#),
    ] {
        let end = if name.ends_with('[') { "]" } else { "" };
        let (status, text) = server.post(path, &body_with(&format!("{name}{}{end}", rounded[0]))).await;
        assert_eq!(status, 400, "{path}: {text}");
        assert!(LARGE_IDS[..2].iter().all(|id| text.contains(&id.to_string())), "{path}: {text}");
        assert!(text.contains("as text"), "{path}: {text}");
    }
}

#[tokio::test]
async fn messages_are_sent() {
    let server = test_server(test_config());
    let body = r#"{"header":{"red_dot":1},"from_uid":"u1","channel_id":"u2","channel_type":1,"client_msg_no":"n","payload":"aGk="}"#;
    let response = concat!(
        r#"{"status":200,"data":{"client_msg_no":"n","message_id":1,"message_idstr":"1"},"#,
        r#""message_id":1,"message_seq":1,"reason":1}"#
    );
    assert_eq!(server.post("/message/send", body).await, (200, response.into()));
    let sent = server.node.sent_items.lock().remove(0);
    let item = ChannelSend::decode(&sent).unwrap();
    assert_eq!(
        (item.channel_id, item.message.message_id, item.message.flags, item.message.payload),
        ("u2@u1", 1, 2, &b"hi"[..])
    );

    let duplicate = body.replace(r#""n""#, r#""twice""#);
    let first = concat!(
        r#"{"status":200,"data":{"client_msg_no":"twice","message_id":9,"message_idstr":"9"},"#,
        r#""message_id":9,"message_seq":1,"reason":1}"#
    );
    assert_eq!(server.post("/message/send", &duplicate).await, (200, first.into()));
    let refused = concat!(
        r#"{"status":200,"data":{"client_msg_no":"n","message_id":3,"message_idstr":"3","reason":11},"#,
        r#""message_id":3,"message_seq":1,"reason":11}"#
    );
    assert_eq!(server.post("/message/send", &body.replace("aGk=", "c3BhbQ==")).await, (200, refused.into()));
    server.node.sent_items.lock().clear();

    let batch = r#"{"from_uid":"u1","subscribers":["u2","a@b","","u3"],"payload":"aGk="}"#;
    let failed = r#"{"fail_uids":["a@b"],"reason":["频道ID不合法！"]}"#;
    assert_eq!(server.post("/message/sendbatch", batch).await, (200, failed.into()));
    assert_eq!(server.node.sent_items.lock().len(), 2);
    let spam = r#"{"fail_uids":["u2","a@b","u3"],"reason":["消息被拒绝！reason 11","频道ID不合法！","消息被拒绝！reason 11"]}"#;
    assert_eq!(server.post("/message/sendbatch", &batch.replace("aGk=", "c3BhbQ==")).await, (200, spam.into()));

    let command = r#"{"header":{"sync_once":1},"subscribers":["u1","u2"],"payload":"aGk="}"#;
    assert_eq!(server.post("/message/send", command).await, (200, OK_BODY.into()));
    assert_eq!(server.node.writes.lock().remove(0).1, "17922244540036557902");
    server.node.sent_items.lock().clear();
    let online = r#"{"header":{"sync_once":1,"no_persist":1},"subscribers":["u1","u2","u1"],"payload":"aGk="}"#;
    assert_eq!(server.post("/message/send", online).await, (200, OK_BODY.into()));
    assert!(server.node.writes.lock().is_empty(), "no list is written");
    let sent = server.node.sent_items.lock().remove(0);
    let item = ChannelSend::decode(&sent).unwrap();
    assert_eq!((item.channel_id, item.channel_type.0, item.message.flags), ("systemcmdonline", 8, 5));
    assert_eq!(item.receivers.iter().collect::<Vec<_>>(), ["u1", "u2"]);
    for spam in [command, online].map(|body| body.replace("aGk=", "c3BhbQ==")) {
        let (status, response) = server.post("/message/send", &spam).await;
        let response: serde_json::Value = serde_json::from_str(&response).unwrap();
        assert_eq!(
            (status, &response["status"], &response["data"]["reason"]),
            (200, &200.into(), &11.into()),
            "{spam}"
        );
    }

    server.node.should_fail.store(true, Ordering::Relaxed);
    assert_eq!(server.post("/message/send", body).await, refusal("发送消息超时！"));
}

#[tokio::test]
async fn messages_are_read() {
    let server = test_server(test_config());
    let message = concat!(
        r#"{"header":{"no_persist":0,"red_dot":1,"sync_once":0},"setting":0,"message_id":77,"message_idstr":"77","client_msg_no":"n","#,
        r#""message_seq":2,"from_uid":"u1","channel_id":"u2","channel_type":1,"expire":0,"timestamp":9,"payload":"aGk="}"#
    );
    let query = r#"{"login_uid":"u1","channel_id":"u2","channel_type":1,"limit":1}"#;
    let synced = format!(r#"{{"start_message_seq":0,"end_message_seq":0,"more":1,"messages":[{message}]}}"#);
    assert_eq!(server.post("/channel/messagesync", query).await, (200, synced));
    assert_eq!(
        server.get("/channel/max_message_seq?channel_id=g1&channel_type=2").await,
        (200, r#"{"message_seq":2}"#.into())
    );
    let last = server.get("/channel/last_message?channel_id=u2&channel_type=1&login_uid=u1").await;
    assert_eq!(last, (200, message.into()));
    // The first of several values counts. Unknown and broken parameters are ignored.
    let duplicate = "/channel/last_message?channel_id=u2&channel_type=1&login_uid=u1&channel_id=empty&channel_type=x&login_uid=%zz&%";
    assert_eq!(server.get(duplicate).await, (200, message.into()));
    let not_found = server.get("/channel/last_message?channel_id=empty&channel_type=2").await;
    assert_eq!(not_found, (200, r#"{"status":404}"#.into()));
}

#[tokio::test(start_paused = true)]
async fn slow_batch_reports_unsent_receivers() {
    let server = test_server(test_config());
    *server.node.send_delay.lock() = Duration::from_secs(4);
    let uids: Vec<String> = (0..400).map(|n| format!("u{n}")).collect();
    let body = serde_json::json!({"from_uid": "a", "subscribers": uids, "payload": "aGk="}).to_string();
    let (status, response) = server.post("/message/sendbatch", &body).await;
    let response: serde_json::Value = serde_json::from_str(&response).unwrap();
    // 64 messages start every 4 s, the last ones after 16 s.
    assert_eq!((status, server.node.sent_items.lock().len()), (200, 320));
    assert_eq!(
        (&response["fail_uids"], &response["reason"][79]),
        (&serde_json::json!(uids[320..]), &"系统繁忙，请稍后重试！".into())
    );
}

#[tokio::test(start_paused = true)]
async fn failed_send_does_not_wait_for_unresponsive_cluster() {
    let server = test_server(test_config());
    server.node.is_unresponsive.store(true, Ordering::Relaxed);
    let started = tokio::time::Instant::now();
    let response = server.post("/message/send", r#"{"channel_id":"g1","channel_type":2,"payload":"aGk="}"#).await;
    assert_eq!(response, refusal("发送消息失败！"));
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
}
