//! Tests the routes for tags (cached receivers of channels). The fake channel worker has one tag, for the group `g`.

use super::admin::server_with_admin;
use super::*;

pub(super) fn fake_tags(request: &worker::TagsRequest) -> Vec<worker::Tag> {
    let channel = pb::ChannelRef { id: "g".into(), r#type: 2 };
    let is_match = request.channel.as_ref().is_none_or(|filter| *filter == channel);
    let tag = worker::Tag {
        channel: Some(channel),
        uids: vec!["u1".into(), "u2".into()],
        count: 2,
        uses: 3,
        used_at_ms: 60_000,
        ..Default::default()
    };
    is_match.then_some(tag).into_iter().collect()
}

#[tokio::test]
async fn tag_is_found_by_channel_or_key() {
    let (server, admin) = server_with_admin("");
    let (status, by_channel) = server.get("/tag?channel_id=g&channel_type=2").await;
    let tag: serde_json::Value = serde_json::from_str(&by_channel).unwrap();
    assert_eq!((status, &tag["key"], &tag["get_count"]), (200, &"0267".into(), &3.into()));
    assert_eq!(
        (&tag["nodes"][0]["leader_id"], &tag["nodes"][0]["uids"]),
        (&23.into(), &serde_json::json!(["u1", "u2"]))
    );
    assert_eq!(tag["nodes"][0].get("uid_count"), None);
    assert_eq!(server.get("/tag?tag_key=0267").await, (200, by_channel));
    for query in ["", "?tag_key=x", "?tag_key=0268", "?channel_id=h&channel_type=2"] {
        assert_eq!(server.get(&format!("/tag{query}")).await, refusal("tag not found"), "{query}");
    }
    let (_, all) = server.get("/tags").await;
    let all: serde_json::Value = serde_json::from_str(&all).unwrap();
    assert_eq!((&all[0]["key"], &all[0]["nodes"][0]["uid_count"]), (&"0267".into(), &2.into()));
    assert_eq!(
        (&all[0]["last_get_at"], &all[0]["expire_at"]),
        (&"1970-01-01 00:01".into(), &"1970-01-01 00:21".into())
    );
    assert_eq!(server.get("/tags?tag_key=x").await, (200, "[]".into()));
    assert_eq!(server.get("/tags?node_id=7").await, refusal("node not found"));
    assert_eq!(server.post("/tag/remove", r#"{"tag_key":"0267"}"#).await, (200, OK_BODY.into()));
    assert_eq!(server.post("/tag/remove", r#"{"tag_key":"x"}"#).await, (200, OK_BODY.into()));
    assert_eq!(*admin.dropped_tags.lock(), ["g"]);
}

#[tokio::test]
async fn tag_key_selects_receivers_of_online_command() {
    let server = test_server(test_config());
    let body = r#"{"channel_id":"systemcmdonline","channel_type":8,"payload":"eA==","tag_key":"0267","header":{"no_persist":1}}"#;
    assert_eq!(server.post("/message/send", body).await.0, 200);
    let sent = server.node.sent_items.lock().remove(0);
    assert_eq!(ChannelSend::decode(&sent).unwrap().receivers.iter().collect::<Vec<_>>(), ["u1", "u2"]);
    // For other channels, the members are the receivers.
    assert_eq!(server.post("/message/send", &body.replace("systemcmdonline", "other")).await.0, 200);
    assert!(ChannelSend::decode(&server.node.sent_items.lock()[0]).unwrap().receivers.is_empty());
}
