//! Routes of events.

use super::*;

const EVENT_BODY: &str = r#"{"channel_id":"u2","channel_type":1,"from_uid":"bot","client_msg_no":"n","event_id":"e","event_type":"stream.delta","payload":{"kind":"text", "delta":"a"}}"#;

#[tokio::test]
async fn events_are_routed_to_the_channel_owner() {
    let server = test_server(test_config());
    let accepted = concat!(
        r#"{"status":200,"data":{"client_msg_no":"n","event_key":"main","event_id":"e","msg_event_seq":4,"stream_status":"open","#,
        r#""channel_id":"u2","channel_type":1,"from_uid":"bot"}}"#
    );
    assert_eq!(server.post("/message/event", EVENT_BODY).await, (200, accepted.into()));
    // The sender is that of the message, which is found by its `client_msg_no`.
    let stream =
        r#"{"from_uid":"robot","channel_id":"u2","channel_type":1,"is_stream":1,"client_msg_no":"n","payload":"aGk="}"#;
    assert_eq!(server.post("/message/send", stream).await.0, 200);
    let finish = EVENT_BODY.replace(r#""from_uid":"bot","#, "").replace("stream.delta", "Stream.Finish");
    assert_eq!(server.post("/message/event", &finish).await.0, 200);
    let text = r#"{"kind":"text", "delta":"a"}"#;
    let event =
        |channel: &str, from: &str, key: &str| (channel.to_owned(), from.to_owned(), key.to_owned(), text.to_owned());
    assert_eq!(*server.node.events.lock(), [event("u2@bot", "bot", "main"), event("u2@robot", "robot", "__finish__")]);
}

#[tokio::test]
async fn event_errors_match_the_original() {
    let server = test_server(test_config());
    for (omitted, text) in [
        (r#""channel_id":"u2","#, "channel_id不能为空！"),
        (r#""client_msg_no":"n","#, "client_msg_no不能为空！"),
        (r#""event_id":"e","#, "event_id不能为空！"),
        (r#""event_type":"stream.delta","#, "event_type不能为空！"),
    ] {
        assert_eq!(server.post("/message/event", &EVENT_BODY.replace(omitted, "")).await, refusal(text));
    }
    for (path, body, text) in [
        ("/message/event", "", "EOF"),
        ("/message/event", &*EVENT_BODY.replace("stream.delta", "refused"), "stream closed"),
        ("/message/eventsync", "", "EOF"),
        ("/message/eventsync", r#"{"client_msg_no":"n"}"#, "channel_id不能为空！"),
        ("/message/eventsync", r#"{"channel_id":"g"}"#, "client_msg_no不能为空！"),
        ("/message/eventsync", r#"{"channel_id":"g","client_msg_no":"n","limit":-1}"#, "limit不能为负数！"),
    ] {
        assert_eq!(server.post(path, body).await, refusal(text), "{path} {body}");
    }
    server.node.should_fail.store(true, Ordering::Relaxed);
    let refused = r#"{"msg":"event cache not available","status":400}"#;
    assert_eq!(server.post("/message/event", EVENT_BODY).await, (400, refused.into()));
}

#[tokio::test]
async fn event_for_unknown_message_is_detected() {
    let server = test_server(test_config());
    let group = wk_types::ChannelKey::new("g", wk_types::ChannelType::GROUP);
    let is_unknown = async |client_msg_no: &str| {
        wk_business::events::append::is_message_missing(&*server.node, &group, client_msg_no).await
    };
    assert_eq!((is_unknown("n1").await, is_unknown("mistyped").await), (false, true));
    server.node.should_fail.store(true, Ordering::Relaxed);
    assert!(!is_unknown("mistyped").await, "a failed lookup does not count as a missing message");
}

#[tokio::test]
async fn event_sync_returns_empty_list_without_events() {
    let server = test_server(test_config());
    let response = concat!(
        r#"{"status":200,"data":{"client_msg_no":"n","from_msg_event_seq":3,"next_msg_event_seq":3,"more":0,"events":[],"#,
        r#""filtered_by_event_key":"k"}}"#
    );
    let body = r#"{"channel_id":"g","channel_type":2,"client_msg_no":"n","event_key":"k","from_msg_event_seq":3}"#;
    assert_eq!(server.post("/message/eventsync", body).await, (200, response.into()));
}
