use serde_json::{Value, json};

use super::*;

fn key(name: &str, status: EventStatus, seq: u64, text: &str) -> pb::EventKey {
    pb::EventKey { key: name.into(), status: status.into(), seq, text: text.into(), ..pb::EventKey::default() }
}

fn fields_json(keys: Vec<pb::EventKey>, with_snapshots: bool) -> Value {
    serde_json::to_value(stream_fields("no", pb::Events { keys, ..pb::Events::default() }, with_snapshots)).unwrap()
}

#[test]
fn open_stream_shows_its_text_so_far() {
    assert_eq!(
        fields_json(vec![key("main", EventStatus::Open, 0, "你好")], true),
        json!({
            "stream_data": "5L2g5aW9",
            "event_meta": {"has_events": true, "completed": false, "event_count": 1, "open_event_count": 1,
                "events": [{"event_key": "main", "status": "open", "snapshot": {"kind": "text", "text": "你好"}}]},
            "event_sync_hint": {"client_msg_no": "no", "from_msg_event_seq": 0},
        })
    );
    assert_eq!(fields_json(vec![], true), Value::Null);
}

#[test]
fn basic_summary_has_end_reason_but_no_snapshot() {
    let end = pb::EventKey { end_reason: 3, error: "gone".into(), ..key("main", EventStatus::Error, 1, "a") };
    let keys = vec![end, key("__finish__", EventStatus::Closed, 2, ""), key("b", EventStatus::Unspecified, 0, "")];
    let actual = fields_json(keys, false);
    assert_eq!(
        (&actual["end"], &actual["end_reason"], &actual["error"], &actual["stream_data"]),
        (&json!(1), &json!(3), &json!("gone"), &json!("YQ=="))
    );
    assert_eq!(
        actual["event_meta"],
        json!({"has_events": true, "completed": true, "event_version": 1, "last_msg_event_seq": 1, "event_count": 2,
            "events": [
            {"event_key": "b", "status": ""},
            {"event_key": "main", "status": "error", "last_msg_event_seq": 1, "end_reason": 3, "error": "gone"},
        ]})
    );
}

#[test]
fn detects_stream_text_replaced_by_a_backend() {
    use wk_link::record::{EditInfo, Message, StoredMessage};
    let is_replaced_with = |payload: &str, version: u32, keys: Vec<pb::EventKey>| {
        let message = Message {
            message_id: 7,
            flags: 0,
            setting: SETTING_STREAM,
            expire: 0,
            client_seq: 0,
            from_uid: "bot",
            client_msg_no: "no",
            topic: "",
            stream_no: "",
            payload: payload.as_bytes(),
        };
        let edited = (version > 0).then_some(EditInfo {
            version,
            time_ms: 1,
            request_hash: 0,
            change: wk_proto::cluster::v1::MessageChange::Unspecified,
        });
        let message = MessageResp::new(
            "g",
            ChannelType::GROUP,
            &StoredMessage { message_seq: 1, timestamp_s: 1, message, last_edit: edited },
        );
        let events = pb::Events { keys, ..pb::Events::default() };
        is_overwritten_by_edit(&message, &stream_fields("no", events, true).unwrap())
    };
    let replaced_at_status =
        |payload: &str, version, status| is_replaced_with(payload, version, vec![key("main", status, 1, "你好")]);
    assert!(!replaced_at_status("thinking", 0, EventStatus::Closed), "the node does not complete every payload");
    assert!(
        !replaced_at_status(r#"{"type":1,"content":"\u4f60好"}"#, 1, EventStatus::Closed),
        "the node itself made this edit"
    );
    assert!(replaced_at_status(r#"{"content":"recalled"}"#, 2, EventStatus::Closed));
    assert!(replaced_at_status("recalled", 1, EventStatus::Closed));
    let replaced_after_finish = |payload: &str| {
        is_replaced_with(
            payload,
            1,
            vec![key("main", EventStatus::Open, 0, "你好"), key(FINISH_EVENT_KEY, EventStatus::Closed, 1, "")],
        )
    };
    assert!(!replaced_after_finish(r#"{"content":"你"}"#), "the text goes on after `stream.finish`");
    assert!(replaced_after_finish(r#"{"content":"recalled"}"#));
    assert!(replaced_after_finish(r#"{"content":""}"#));
    assert!(replaced_after_finish("recalled"));
}

#[test]
fn stream_finishes_with_main_key_or_finish_event() {
    let is_finished = |keys: Vec<pb::EventKey>| pb::Events { keys, ..pb::Events::default() }.is_editable();
    let tool = key("tool", EventStatus::Open, 0, "");
    let main = key("main", EventStatus::Open, 0, "a");
    assert!(!is_finished(vec![]));
    assert!(!is_finished(vec![main.clone(), key("tool", EventStatus::Closed, 1, "")]));
    assert!(is_finished(vec![tool, key("main", EventStatus::Cancelled, 1, "a")]));
    assert!(is_finished(vec![main, key("__finish__", EventStatus::Closed, 1, "")]));
}

#[test]
fn legacy_stream_data_unwraps_text_and_binary() {
    let legacy_data =
        |json: &str| String::from_utf8(legacy_stream_data(&EventSnapshot::Json(Json(json.into())))).unwrap();
    assert_eq!(legacy_data(r#"{"kind": "text", "text": "a"}"#), "a");
    assert_eq!(legacy_data(r#"{"kind": "binary", "data": "AAE="}"#), "AAE=");
    assert_eq!(legacy_data(r#"{"kind": "card", "n": 1}"#), r#"{"kind": "card", "n": 1}"#);
    assert_eq!(legacy_data("7"), "7");
}

#[test]
fn synced_event_payload_is_snapshot_or_status() {
    let payload = |key: pb::EventKey| serde_json::to_value(to_synced_event(key).payload).unwrap();
    assert_eq!(payload(key("main", EventStatus::Closed, 1, "a")), json!({"kind": "text", "text": "a"}));
    assert_eq!(payload(key("__finish__", EventStatus::Closed, 2, "")), json!({"status": "closed", "end_reason": 0}));
    let running = pb::EventKey { snapshot: "5".into(), ..key("main", EventStatus::Open, 3, "later") };
    assert_eq!(payload(running), json!(5));
    let failed = pb::EventKey { error: "x".into(), ..key("main", EventStatus::Error, 3, "") };
    assert_eq!(payload(failed), json!({"status": "error", "end_reason": 0, "error": "x"}));
}

#[test]
fn budget_omits_excess_values_and_ignores_private_keys() {
    let private = pb::EventKey { private: true, ..key("tool", EventStatus::Open, 0, "a long secret") };
    let mut budget = pb::EventsRequest { streams: Vec::new(), values_max: Some(5), public: true };
    let results = ["abc", "abc", "a"].map(|text| {
        let mut events = pb::Events {
            keys: vec![key("main", EventStatus::Open, 0, text), private.clone()],
            ..pb::Events::default()
        };
        budget.apply_limits(&mut events);
        (events.value_bytes(), events.omitted)
    });
    assert_eq!(results, [(3, false), (0, true), (0, true)]);
}
