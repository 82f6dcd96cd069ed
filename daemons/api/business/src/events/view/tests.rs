use serde_json::{Value, json};

use super::*;

fn key(name: &str, status: EventStatus, seq: u64, text: &str) -> pb::EventKey {
    pb::EventKey { key: name.into(), status: status.into(), seq, text: text.into(), ..pb::EventKey::default() }
}

fn shown(keys: Vec<pb::EventKey>, snapshots: bool) -> Value {
    serde_json::to_value(fields("no", pb::Events { keys, ..pb::Events::default() }, snapshots)).unwrap()
}

#[test]
fn a_running_text_is_there_as_far_as_it_goes() {
    assert_eq!(
        shown(vec![key("main", EventStatus::Open, 0, "你好")], true),
        json!({
            "stream_data": "5L2g5aW9",
            "event_meta": {"has_events": true, "completed": false, "event_count": 1, "open_event_count": 1,
                "events": [{"event_key": "main", "status": "open", "snapshot": {"kind": "text", "text": "你好"}}]},
            "event_sync_hint": {"client_msg_no": "no", "from_msg_event_seq": 0},
        })
    );
    assert_eq!(shown(vec![], true), Value::Null);
}

#[test]
fn an_end_has_its_reason_and_a_basic_summary_no_snapshot() {
    let end = pb::EventKey { end_reason: 3, error: "gone".into(), ..key("main", EventStatus::Error, 1, "a") };
    let keys = vec![end, key("__finish__", EventStatus::Closed, 2, ""), key("b", EventStatus::Unspecified, 0, "")];
    let shown = shown(keys, false);
    assert_eq!(
        (&shown["end"], &shown["end_reason"], &shown["error"], &shown["stream_data"]),
        (&json!(1), &json!(3), &json!("gone"), &json!("YQ=="))
    );
    assert_eq!(
        shown["event_meta"],
        json!({"has_events": true, "completed": true, "event_version": 1, "last_msg_event_seq": 1, "event_count": 2, "events": [
            {"event_key": "b", "status": ""},
            {"event_key": "main", "status": "error", "last_msg_event_seq": 1, "end_reason": 3, "error": "gone"},
        ]})
    );
}

#[test]
fn a_text_that_a_backend_has_replaced_is_not_shown() {
    use wk_link::record::{Edited, Message, Stored};
    let replaced_in = |payload: &str, version: u32, keys: Vec<pb::EventKey>| {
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
        let edited =
            (version > 0).then_some(Edited { version, time_ms: 1, request: 0, change: wk_proto::cluster::v1::MessageChange::Unspecified });
        let message = MessageResp::new("g", ChannelType::GROUP, &Stored { message_seq: 1, timestamp_s: 1, message, edited });
        let events = pb::Events { keys, ..pb::Events::default() };
        is_replaced(&message, &fields("no", events, true).unwrap())
    };
    let replaced = |payload: &str, version, status| replaced_in(payload, version, vec![key("main", status, 1, "你好")]);
    assert!(!replaced("thinking", 0, EventStatus::Closed), "the node does not complete every payload");
    assert!(!replaced(r#"{"type":1,"content":"\u4f60好"}"#, 1, EventStatus::Closed), "the node itself made this edit");
    assert!(replaced(r#"{"content":"recalled"}"#, 2, EventStatus::Closed));
    assert!(replaced("recalled", 1, EventStatus::Closed));
    let finished =
        |payload: &str| replaced_in(payload, 1, vec![key("main", EventStatus::Open, 0, "你好"), key(FINISH, EventStatus::Closed, 1, "")]);
    assert!(!finished(r#"{"content":"你"}"#), "the text goes on after `stream.finish`");
    assert!(finished(r#"{"content":"recalled"}"#) && finished(r#"{"content":""}"#) && finished("recalled"));
}

#[test]
fn a_message_ends_with_its_text_or_as_a_whole() {
    let is_finished = |keys: Vec<pb::EventKey>| pb::Events { keys, ..pb::Events::default() }.is_finished();
    let (tool, main) = (key("tool", EventStatus::Open, 0, ""), key("main", EventStatus::Open, 0, "a"));
    assert!(!is_finished(vec![]) && !is_finished(vec![main.clone(), key("tool", EventStatus::Closed, 1, "")]));
    assert!(is_finished(vec![tool, key("main", EventStatus::Cancelled, 1, "a")]));
    assert!(is_finished(vec![main, key("__finish__", EventStatus::Closed, 1, "")]));
}

#[test]
fn older_clients_read_texts_binaries_and_the_rest_as_it_is() {
    let of = |json: &str| String::from_utf8(data(&Snapshot::Json(Json(json.into())))).unwrap();
    assert_eq!(of(r#"{"kind": "text", "text": "a"}"#), "a");
    assert_eq!(of(r#"{"kind": "binary", "data": "AAE="}"#), "AAE=");
    assert_eq!(of(r#"{"kind": "card", "n": 1}"#), r#"{"kind": "card", "n": 1}"#);
    assert_eq!(of("7"), "7");
}

#[test]
fn synced_events_tell_what_is_stored() {
    let payload = |key: pb::EventKey| serde_json::to_value(event(key).payload).unwrap();
    assert_eq!(payload(key("main", EventStatus::Closed, 1, "a")), json!({"kind": "text", "text": "a"}));
    assert_eq!(payload(key("__finish__", EventStatus::Closed, 2, "")), json!({"status": "closed", "end_reason": 0}));
    let running = pb::EventKey { snapshot: "5".into(), ..key("main", EventStatus::Open, 3, "later") };
    assert_eq!(payload(running), json!(5));
    let failed = pb::EventKey { error: "x".into(), ..key("main", EventStatus::Error, 3, "") };
    assert_eq!(payload(failed), json!({"status": "error", "end_reason": 0, "error": "x"}));
}

#[test]
fn values_end_with_the_budget_and_private_ones_do_not_use_it() {
    let private = pb::EventKey { private: true, ..key("tool", EventStatus::Open, 0, "a long secret") };
    let mut budget = pb::EventsRequest { of: Vec::new(), values_max: Some(5), public: true };
    let texts = ["abc", "abc", "a"].map(|text| {
        let mut events = pb::Events { keys: vec![key("main", EventStatus::Open, 0, text), private.clone()], ..pb::Events::default() };
        budget.fit(&mut events);
        (events.value_bytes(), events.omitted)
    });
    assert_eq!(texts, [(3, false), (0, true), (0, true)]);
}
