//! Routes for operators and tools. The node has three users (u1 to u3) with their web tokens, and three groups (g1 to
//! g3), created one after the other.

use wk_types::hash::list_sort_key;

use super::admin::server_with_admin;
use super::messages::LARGE_IDS;
use super::*;

/// One log of the cluster, and two logs that the slots share.
pub(super) fn fake_groups() -> pb::StatusReply {
    let group = |id, leader| pb::Group {
        id,
        term: 4,
        leader,
        last_log: 10 * id,
        applied: 9,
        open: true,
        ..pb::Group::default()
    };
    pb::StatusReply {
        node_id: 23,
        slot_groups: 2,
        groups: vec![group(0, 23), group(1, 23), group(3, 0)],
        bytes: 5 << 20,
        ..pb::StatusReply::default()
    }
}

/// Fake log with the entries 5 to 1. Returns only those below `before`.
pub(super) fn fake_log(request: &pb::LogRequest) -> pb::LogReply {
    let end = if request.before == 0 { 6 } else { request.before };
    let entry = |index| pb::LogEntry {
        index,
        term: 1,
        at_ms: 60_000,
        name: "rows".into(),
        text: format!("put u{}", request.group),
    };
    let entries: Vec<_> = (1..end).rev().take(request.limit as usize).map(entry).collect();
    pb::LogReply { more: entries.last().is_some_and(|entry| entry.index > 1), entries, applied: 4, last: 5 }
}

pub(super) fn fake_rows(request: &pb::RowsRequest) -> pb::RowsReply {
    let after = request.after.as_ref().map(|key| (key.id.as_str(), key.sub));
    let row = |n: i64| {
        let (id, sub, value) = match request.table() {
            pb::Table::User => (format!("u{n}"), 0, pb::UserRow { created_at_ms: n }.encode_to_vec()),
            pb::Table::Device => (
                format!("u{n}"),
                1,
                pb::DeviceRow { token: "secret".into(), level: 1, updated_at_ms: n, quit_ms: 0 }.encode_to_vec(),
            ),
            _ => (
                format!("g{n}"),
                2,
                pb::ChannelInfoRow { ban: n == 2, created_at_ms: n, ..Default::default() }.encode_to_vec(),
            ),
        };
        pb::PutRow { key: Some(pb::RowKey { table: request.table, id, sub }), value }
    };
    let is_selected = |row: &pb::PutRow| {
        let key = row.key.as_ref().unwrap();
        is_in_range(request.bucket, request.last_bucket, &request.prefix, &key.id)
            && after.is_none_or(|after| (key.id.as_str(), key.sub) > after)
    };
    pb::RowsReply { rows: (1..=3).map(row).filter(is_selected).collect(), more: false }
}

fn is_in_range(bucket: u32, last_bucket: Option<u32>, prefix: &str, id: &str) -> bool {
    (bucket..=last_bucket.unwrap_or(bucket)).contains(&u32::from(Bucket::for_key(id).index())) && id.starts_with(prefix)
}

/// The newest rows of all, or g1 as the only channel with messages. Filters are ignored, because the routes have to
/// work without them.
pub(super) fn fake_newest(request: &pb::NewestRequest) -> pb::NewestReply {
    let page = request.page.unwrap();
    let limit = request.limit as usize;
    let sort_key = |row: &pb::PutRow| {
        let key = row.key.as_ref().unwrap();
        list_sort_key(key.id.trim_start_matches(char::is_alphabetic).parse().unwrap(), &key.id, key.sub)
    };
    let channel_row = || pb::PutRow { key: Some(pb::RowKey { table: 0, id: "g1".into(), sub: 2 }), value: Vec::new() };
    let rows_request =
        pb::RowsRequest { table: request.table, last_bucket: Some(u32::from(wk_types::BUCKETS)), ..Default::default() };
    let mut rows = if request.table == 0 { vec![channel_row()] } else { fake_rows(&rows_request).rows };
    let total = rows.len() as u64;
    rows.retain(|row| {
        page.cursor == 0 || if page.newer { sort_key(row) > page.cursor } else { sort_key(row) < page.cursor }
    });
    rows.sort_by_key(|row| if page.newer { sort_key(row) } else { -sort_key(row) });
    let more = rows.len() > limit;
    rows.truncate(limit);
    let next_key = rows.last().map_or(0, sort_key);
    if page.newer {
        rows.reverse();
    }
    pb::NewestReply { rows, more, total, next_cursor: next_key, ..Default::default() }
}

pub(super) fn fake_channels(request: &pb::ChannelsRequest) -> pb::ChannelsReply {
    let channel = pb::ChannelRef { id: "g1".into(), r#type: 2 };
    let is_selected = is_in_range(request.bucket, request.last_bucket, &request.prefix, &channel.id)
        && [0, 2].contains(&request.r#type);
    pb::ChannelsReply {
        channels: is_selected.then_some(channel).into_iter().collect(),
        total: request.by_age.map(|_| 1),
        ..Default::default()
    }
}

/// Messages 2 and 1, each in a separate answer. A rounded id finds all messages that it may stand for.
pub(super) fn fake_search(request: &pb::SearchRequest) -> pb::SearchReply {
    if let Some(ids) = request.ids {
        let matching = LARGE_IDS.into_iter().zip(1..).filter(|(id, _)| (ids.first..=ids.last).contains(id));
        return pb::SearchReply {
            messages: matching.map(|(id, seq)| found_message(id, seq)).collect(),
            ..Default::default()
        };
    }
    if request.message_id > 2 || !["", "n"].contains(&request.client_msg_no.as_str()) {
        return pb::SearchReply::default();
    }
    let id = request.cursor.as_ref().map_or(2, |position| position.message_id - 1);
    let message = found_message(id, id.cast_unsigned());
    let next = (id > 1).then(|| pb::SearchCursor { message_id: id, seq: 2, channel: message.channel.clone() });
    pb::SearchReply { messages: vec![message], next, ..Default::default() }
}

fn found_message(id: i64, seq: u64) -> pb::FoundMessage {
    let message = Message {
        message_id: id,
        flags: 0,
        setting: 2,
        expire: 0,
        client_seq: 0,
        from_uid: "u1",
        client_msg_no: "n",
        topic: "",
        stream_no: "",
        payload: b"hi",
    };
    let mut record = BytesMut::new();
    StoredMessage::encode_from_row(&mut record, seq, &encode_row(60, &encode_message(&message)));
    pb::FoundMessage { channel: Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }), record: record.freeze() }
}

async fn get_json(server: &TestServer, path: &str) -> serde_json::Value {
    let (status, body) = server.get(path).await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

fn column(list: &serde_json::Value, name: &str) -> Vec<String> {
    list["data"].as_array().unwrap().iter().map(|entry| entry[name].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn lists_are_paged_newest_first() {
    for refuses_to_sort in [false, true] {
        let (server, _) = server_with_admin("");
        server.node.refuses_to_sort.store(refuses_to_sort, Ordering::Relaxed);
        assert_user_paging(&server).await;
    }
}

async fn assert_user_paging(server: &TestServer) {
    let first = get_json(server, "/cluster/users?limit=2").await;
    assert_eq!((column(&first, "uid"), &first["more"]), (vec!["u3".to_owned(), "u2".to_owned()], &1.into()));
    assert_eq!(
        (&first["data"][0]["device_count"], &first["data"][0]["created_at_format"]),
        (&1.into(), &"1970-01-01 00:00".into())
    );
    let offset = &first["data"][1]["created_at"];
    let second = get_json(server, &format!("/cluster/users?limit=2&offset_created_at={offset}")).await;
    assert_eq!((column(&second, "uid"), &second["more"]), (vec!["u1".to_owned()], &0.into()));
    let offset = &second["data"][0]["created_at"];
    let previous_page = get_json(server, &format!("/cluster/users?limit=2&pre=1&offset_created_at={offset}")).await;
    assert_eq!(column(&previous_page, "uid"), ["u3", "u2"]);
    assert_eq!(server.get("/cluster/users?node_id=77").await, refusal("node not found"));
}

#[tokio::test]
async fn channels_are_filtered() {
    let (server, _) = server_with_admin("");
    assert_eq!(column(&get_json(&server, "/cluster/channels").await, "channel_id"), ["g3", "g2", "g1"]);
    let banned = get_json(&server, "/cluster/channels?ban=1").await;
    assert_eq!(
        (column(&banned, "channel_id"), &banned["data"][0]["status_format"]),
        (vec!["g2".to_owned()], &"封禁".into())
    );
    let first_page = get_json(&server, "/cluster/channels?ban=0&limit=1").await;
    assert_eq!(
        (column(&first_page, "channel_id"), &first_page["more"]),
        (vec!["g3".to_owned()], &1.into()),
        "the next match comes after a banned channel"
    );
    assert!(column(&get_json(&server, "/cluster/channels?subscriber_count_gte=1").await, "channel_id").is_empty());
    assert_eq!(
        column(&get_json(&server, "/cluster/channels?subscriber_count_lte=1&ban=0").await, "channel_id"),
        ["g3", "g1"]
    );
    assert!(column(&get_json(&server, "/cluster/channels?channel_id=none").await, "channel_id").is_empty());
}

#[tokio::test]
async fn devices_are_filtered_and_hide_their_tokens() {
    let (server, _) = server_with_admin("");
    assert_eq!(column(&get_json(&server, "/cluster/devices?uid=u1").await, "token"), ["******"]);
    assert_eq!(column(&get_json(&server, "/cluster/devices?device_flag=1").await, "device_flag_format"), ["WEB"; 3]);
    assert_eq!(server.get("/cluster/devices?uid=u1&device_flag=0").await, refusal("not found"));
}

#[tokio::test]
async fn message_search_merges_several_replies() {
    let (server, _) = server_with_admin("");
    assert_eq!(column(&get_json(&server, "/cluster/messages?payload=aGk=").await, "message_id"), ["2", "1"]);
    assert_eq!(column(&get_json(&server, "/cluster/messages?limit=1").await, "payload"), ["aGk="]);
    assert_eq!(
        column(&get_json(&server, "/cluster/messages?offset_message_id=2&offset_message_seq=2").await, "message_id"),
        ["1"]
    );
    assert_eq!(server.get("/cluster/messages?payload=a").await, refusal("illegal base64 data at input byte 0"));
    // Without a type, all channels with this id match.
    assert_eq!(column(&get_json(&server, "/cluster/messages?channel_id=g1").await, "message_id"), ["2", "1"]);
    assert_eq!(column(&get_json(&server, "/cluster/messages?channel_id=g1&limit=1").await, "message_id"), ["2"]);
    assert!(column(&get_json(&server, "/cluster/messages?channel_id=none").await, "message_id").is_empty());
}

/// A rounded id finds the original message, also when it is the offset of a page. An invalid number is refused, not
/// ignored.
#[tokio::test]
async fn message_search_accepts_rounded_ids() {
    let (server, _) = server_with_admin("");
    let third_id = LARGE_IDS[2].to_string();
    for id in [
        format!("{}", LARGE_IDS[2] as f64),
        format!("{:e}", LARGE_IDS[2] as f64),
        "2.1348820057744763e+18".into(),
        (LARGE_IDS[2] - 1).to_string(),
    ] {
        assert_eq!(
            column(&get_json(&server, &format!("/cluster/messages?message_id={id}")).await, "message_id"),
            [&*third_id],
            "{id}"
        );
    }
    // The fake finds the message before the one at the edge of the page.
    let rounded = LARGE_IDS[1] as f64;
    let path = format!("/cluster/messages?limit=1&offset_message_id={rounded}");
    let next = get_json(&server, &format!("{path}&offset_message_seq=2")).await;
    assert_eq!(column(&next, "message_id"), [LARGE_IDS[0].to_string()]);
    let (status, text) = server.get(&path).await;
    assert_eq!(status, 400, "{text}");
    assert!(text.contains("could be several messages"), "{text}");
    for (path, name) in [
        ("messages?message_id=abc", "message_id"),
        ("messages?message_id=1.5", "message_id"),
        ("messages?offset_message_id=x", "offset_message_id"),
        ("messages?offset_message_seq=x", "offset_message_seq"),
        ("channels?subscriber_count_gte=x", "subscriber_count_gte"),
        ("users?offset_created_at=x", "offset_created_at"),
        ("devices?device_flag=x", "device_flag"),
    ] {
        let (status, text) = server.get(&format!("/cluster/{path}")).await;
        assert_eq!(status, 400, "{path}: {text}");
        assert!(text.contains(&format!("{name}: expected a whole number, found")), "{path}: {text}");
    }
    assert_eq!(
        column(&get_json(&server, "/cluster/messages?message_id=&device_flag=").await, "message_id"),
        ["2", "1"]
    );
}

#[tokio::test]
async fn nodes_and_slots_are_described() {
    let (server, _) = server_with_admin("");
    let node = get_json(&server, "/cluster/node").await;
    assert_eq!((&node["id"], &node["term"], &node["config_version"]), (&23.into(), &4.into(), &9.into()));
    let slots = get_json(&server, "/cluster/slots?ids=2,%203").await;
    assert_eq!((&slots[0]["log_index"], &slots[0]["status"]), (&10.into(), &0.into()));
    assert_eq!((&slots[1]["log_index"], &slots[1]["status_format"]), (&30.into(), &"候选中".into()));
    assert_eq!(get_json(&server, "/cluster/slots").await, serde_json::json!([]));
    assert_eq!(server.get("/cluster/slots?ids=x").await, refusal(r#"strconv.ParseUint: parsing "x": invalid syntax"#));
    assert_eq!(server.get("/cluster/slots/1024/config").await, refusal("slot not found"));
    let info = get_json(&server, "/cluster/info").await;
    assert_eq!((info["slots"].as_array().unwrap().len(), &info["slots"][1]["id"]), (1024, &1.into()));
}

#[tokio::test]
async fn single_node_cluster_rejects_migrations() {
    let (server, _) = server_with_admin("");
    let forbidden = (400, problem_json("没有权限", 403));
    for path in [
        "/cluster/slots/1/migrate",
        "/cluster/slots/1/election",
        "/cluster/channels/g1/2/stop",
        "/cluster/channels/g1/2/start",
    ] {
        assert_eq!(server.post(path, "{}").await, forbidden, "{path}");
    }
    let (server, _) = server_with_admin("boss");
    let post = |path: &'static str, body: &'static str| {
        let request =
            Request::builder().method("POST").uri(path).header("token", "boss").body(Body::from(body)).unwrap();
        let router = server.router.clone();
        async move { status_and_body(router.oneshot(request).await.unwrap()).await }
    };
    assert_eq!(post("/cluster/slots/1/election", "").await, (200, OK_BODY.into()));
    assert_eq!(post("/cluster/slots/1/migrate", "{}").await, refusal("migrateFrom or migrateTo is 0"));
    assert_eq!(
        post("/cluster/slots/1/migrate", r#"{"migrate_from":7,"migrate_to":8}"#).await,
        refusal("MigrateFrom not in replicas")
    );
    assert_eq!(
        post("/cluster/channels/g/2/migrate", r#"{"migrate_from":23,"migrate_to":8}"#).await,
        refusal("node not found")
    );
}

#[tokio::test]
async fn page_past_the_end_is_empty() {
    let (server, _) = server_with_admin("");
    for path in ["/cluster/conversations?current_page=99999", "/cluster/conversations?uid=u1&current_page=99999"] {
        assert_eq!(server.get(path).await, (200, r#"{"total":0,"data":[]}"#.into()), "{path}");
    }
}

#[tokio::test]
async fn lists_and_searches_share_one_permit() {
    let (server, _) = server_with_admin("");
    let permit = server.api.read_permits.acquire_for_scan().await;
    for path in ["/cluster/messages", "/cluster/users", "/cluster/channels", "/cluster/conversations"] {
        let result = tokio::time::timeout(std::time::Duration::from_millis(20), server.get(path)).await;
        assert!(result.is_err(), "{path}");
    }
    drop(permit);
    assert_eq!(server.get("/cluster/messages").await.0, 200);
}

#[tokio::test]
async fn logs_are_paged_by_index() {
    let (server, _) = server_with_admin("");
    let first = get_json(&server, "/cluster/logs?node_id=23&log_type=2&slot=3&limit=2").await;
    assert_eq!(
        (&first["next"], &first["pre"], &first["more"], &first["applied"]),
        (&4.into(), &5.into(), &1.into(), &4.into())
    );
    let entry = serde_json::json!({"id": "5", "index": 5, "term": 1, "cmd": "rows", "data": "put u3",
        "time_format": "1970-01-01 00:01"});
    assert_eq!(first["logs"][0], entry);
    let last = get_json(&server, "/cluster/logs?next=2").await;
    assert_eq!((&last["logs"][0]["data"], &last["more"]), (&"put u0".into(), &0.into()));
    assert_eq!(server.get("/cluster/logs?node_id=7").await, refusal("node not found"));
    assert_eq!(server.get("/cluster/logs?log_type=2&slot=1024").await, refusal("slot not found"));
}
