//! Tests who hears of an edit or a deletion, that no old text leaves the node afterwards, and that moderation holds.

use anyhow::ensure;
use serde_json::{Value, json};
use wk_testkit::wait_until;
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::Reason;
use wk_wire::Flags;

use super::fixture::{
    ExtraConfig, Fixture, TEST_GROUP, channel_body, delete_message, edit_message, message_text, payload_text,
    send_text, text_payload,
};

const EDIT_WINDOW_CONFIG: &str = "editFor: 15m,";
const EDIT_OK: (u16, String) = (200, String::new());

#[tokio::test]
async fn updates_reach_subscribed_endpoints_and_survive_crash() -> anyhow::Result<()> {
    let default_events_sink = WebhookSink::start().await?;
    let webhook = format!("endpoints: [{{name: plain, url: '{}'}}],", default_events_sink.url());
    let fixture =
        Fixture::start(ExtraConfig { clients: EDIT_WINDOW_CONFIG, webhook: &webhook, ..ExtraConfig::default() })
            .await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let mut ben = fixture.connect_phone("ben").await?;
    let id = send_text(&mut ann, TEST_GROUP, "first").await?;
    ensure!(payload_text(&ben.next_message().await?.payload) == "first");

    ensure!(edit_message(&fixture.user_api("ann")?, TEST_GROUP, id, 0, "second").await? == EDIT_OK);
    let command: Value = serde_json::from_slice(&ben.next_message().await?.payload)?;
    ensure!(
        command == json!({"type": 99, "cmd": "syncMessageExtra", "param": {"channel_id": "team", "channel_type": 2}}),
        "{command}"
    );
    let event = fixture.wait_webhook("msg.updated", "second").await?;
    ensure!(
        (&event["change"], &event["version"], &event["message_id"]) == (&json!("user_edit"), &json!("1"), &json!(id)),
        "{event}"
    );
    ensure!(fixture.sink.events("msg.notify").len() == 1, "msg.notify comes first");

    fixture.sink.set_status(503);
    ensure!(edit_message(&fixture.api, TEST_GROUP, id, 1, "third").await? == EDIT_OK);
    fixture.node.kill_and_wait_ready("cluster@0").await?;
    fixture.node.kill_and_wait_ready("api@0").await?;
    fixture.sink.set_status(200);
    ensure!(fixture.wait_webhook("msg.updated", "third").await?["change"] == "backend_edit");
    delete_message(&fixture.api, TEST_GROUP, id).await?;
    let event = fixture.wait_webhook("msg.updated", "").await?;
    ensure!(
        (&event["change"], &event["version"], &event["from_uid"]) == (&json!("delete"), &json!("3"), &json!("ann")),
        "{event}"
    );

    // In a personal chat, each side is told the channel under its own name for it.
    let id = send_text(&mut ann, ("ben", 1), "hello").await?;
    ensure!(edit_message(&fixture.user_api("ann")?, ("ben", 1), id, 0, "hello!").await? == EDIT_OK);
    ben.next_message().await?;
    ensure!(serde_json::from_slice::<Value>(&ben.next_message().await?.payload)?["param"]["channel_id"] == "ann");

    send_text(&mut ann, TEST_GROUP, "last").await?;
    default_events_sink
        .wait_events("msg.offline", |events| events.iter().any(|item| message_text(item) == "last"))
        .await?;
    default_events_sink
        .wait_events("msg.notify", |events| events.iter().any(|item| message_text(item) == "last"))
        .await?;
    ensure!(default_events_sink.events("msg.updated").is_empty());
    ensure!(
        default_events_sink.events("msg.offline").iter().all(|item| item["header"]["sync_once"] == 0),
        "the command for phones causes no push"
    );
    Ok(())
}

#[tokio::test]
async fn queued_webhook_events_carry_current_text() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    fixture.sink.set_status(503);
    let edited = send_text(&mut ann, TEST_GROUP, "old one").await?;
    let deleted = send_text(&mut ann, TEST_GROUP, "old two").await?;
    send_text(&mut ann, TEST_GROUP, "kept").await?;
    wait_until("both events have failed", async || {
        let list = fixture.node.wkctl_ok(&["webhooks", "-o", "json"]).await?;
        Ok((list.contains("503") && !list.replace(' ', "").contains("\"notices\":0")).then_some(()))
    })
    .await?;
    ensure!(edit_message(&fixture.api, TEST_GROUP, edited, 0, "new").await? == EDIT_OK);
    delete_message(&fixture.api, TEST_GROUP, deleted).await?;
    fixture.sink.set_status(200);
    for event in ["msg.notify", "msg.offline"] {
        fixture.wait_webhook(event, "kept").await?;
        fixture.wait_webhook(event, "new").await?;
        let texts: Vec<String> = fixture.sink.events(event).iter().map(message_text).collect();
        ensure!(texts.iter().all(|text| ["new", "kept"].contains(&&**text)), "{event}: {texts:?}");
    }
    Ok(())
}

#[tokio::test]
async fn redelivery_and_offline_notice_use_current_text() -> anyhow::Result<()> {
    let top_level = "messageRetry: {interval: 5s, scanInterval: 1s}";
    let fixture =
        Fixture::start(ExtraConfig { webhook: "offlineAfter: 5s,", top_level, ..ExtraConfig::default() }).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let mut ben = fixture.connect_phone("ben").await?;
    let chat = ("ben", 1);
    ben.auto_ack = false;
    send_text(&mut ann, chat, "read").await?;
    fixture
        .user_api("ben")?
        .post_ok("/conversations/setUnread", &channel_body(("ann", 1), &json!({"read_to_msg_seq": 1})))
        .await?;
    let deleted = send_text(&mut ann, chat, "deleted").await?;
    delete_message(&fixture.api, chat, deleted).await?;
    let edited = send_text(&mut ann, chat, "old").await?;
    ensure!(edit_message(&fixture.api, chat, edited, 0, "new").await? == EDIT_OK);
    let mut texts = Vec::new();
    while texts.last().is_none_or(|last| last != "new") {
        // The command `unreadClear` has no text.
        texts.extend(Some(payload_text(&ben.next_message().await?.payload)).filter(|text| !text.is_empty()));
    }
    ensure!(texts == ["read", "deleted", "old", "read", "new"], "{texts:?}");
    fixture.wait_webhook("msg.offline", "new").await?;
    ensure!(fixture.sink.events("msg.offline").len() == 1, "{:?}", fixture.sink.events("msg.offline"));
    Ok(())
}

#[tokio::test]
async fn retried_dead_letter_carries_current_text_and_mutes() -> anyhow::Result<()> {
    let fixture =
        Fixture::start(ExtraConfig { webhook: "msgNotifyEventRetryMaxCount: 1,", ..ExtraConfig::default() }).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    fixture.sink.refuse_containing(Some("poison"));
    ann.send("eve", 1, "poison 2", br#"{"content":"@Eve","mention":{"uids":["eve"]}}"#).await?;
    let client_seq = ann.send("ben", 1, "poison", br#"{"content":"old","mention":{"uids":["ben"]}}"#).await?;
    let id = ann.wait_ack(client_seq).await?.message_id;
    let mut filler_count = 0;
    wait_until("both dead letters of msg.offline", async || {
        filler_count += 1;
        fixture
            .api
            .post_ok(
                "/message/send",
                &channel_body(
                    TEST_GROUP,
                    &json!({"payload": "e30=", "client_msg_no": format!("other {filler_count}")}),
                ),
            )
            .await?;
        let dead_letters = fixture.node.wkctl_ok(&["webhook", "dead", "default"]).await?;
        Ok((dead_letters.matches("msg.offline").count() == 2).then_some(()))
    })
    .await?;
    fixture.sink.refuse_containing(None);
    ensure!(edit_message(&fixture.api, ("ben", 1), id, 0, "new").await? == EDIT_OK);
    for uid in ["ben", "eve"] {
        let mute = json!({"uid": uid, "channel_id": "ann", "channel_type": 1, "muted_until": -1});
        fixture.api.post_ok("/conversations/settings", &mute).await?;
    }
    fixture.node.wkctl_ok(&["webhook", "retry-dead", "default"]).await?;
    let event = fixture.wait_webhook("msg.offline", "new").await?;
    assert_eq!(event["to_uids"], json!([]));
    assert_eq!(event["muted_uids"], json!(["ben"]));
    let event = fixture.wait_webhook("msg.offline", "@Eve").await?;
    assert_eq!(event["to_uids"], json!(["eve"]));
    assert_eq!(event.get("muted_uids"), None);
    Ok(())
}

#[tokio::test]
async fn author_cannot_undo_or_evade_moderation() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig { clients: EDIT_WINDOW_CONFIG, ..ExtraConfig::default() }).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let user_api = fixture.user_api("ann")?;
    let id = send_text(&mut ann, TEST_GROUP, "rude").await?;
    ensure!(edit_message(&user_api, TEST_GROUP, id, 0, "ruder").await? == EDIT_OK);
    ensure!(
        edit_message(&user_api, TEST_GROUP, id, u32::MAX, "from the future").await? == (409, "version_conflict".into())
    );
    ensure!(edit_message(&fixture.api, TEST_GROUP, id, 1, "removed").await? == EDIT_OK);
    ensure!(edit_message(&user_api, TEST_GROUP, id, 2, "rude again").await? == (403, "edited_by_backend".into()));

    let client_seq =
        ann.send_with_flags(Flags::SYNC_ONCE, TEST_GROUP.0, TEST_GROUP.1, "flagged", &text_payload("rude")).await?;
    let id = ann.wait_ack(client_seq).await?.message_id;
    ensure!(
        edit_message(&fixture.api, TEST_GROUP, id, 0, "removed").await? == EDIT_OK,
        "a client's flag makes no command"
    );
    Ok(())
}

#[tokio::test]
async fn edit_retry_is_idempotent_after_edit_window() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig { clients: "editFor: 3s,", ..ExtraConfig::default() }).await?;
    let mut ann = fixture.connect_phone("ann").await?;
    let user_api = fixture.user_api("ann")?;
    let id = send_text(&mut ann, TEST_GROUP, "old").await?;
    ensure!(edit_message(&user_api, TEST_GROUP, id, 0, "new").await? == EDIT_OK);
    wait_until("the time limit", async || {
        Ok((edit_message(&user_api, TEST_GROUP, id, 9, "late").await?.1 == "too_late").then_some(()))
    })
    .await?;
    ensure!(edit_message(&user_api, TEST_GROUP, id, 0, "new").await? == EDIT_OK);
    ensure!(edit_message(&user_api, TEST_GROUP, id, 0, "other").await? == (403, "too_late".into()));
    Ok(())
}

#[tokio::test]
async fn deny_list_applies_to_all_owner_channel_types() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    fixture.api.post_ok("/channel", &channel_body(("ann", 10), &json!({"subscribers": ["eve"]}))).await?;
    let mut eve = fixture.connect_phone("eve").await?;
    for (change, expected) in [("remove", Reason::SUCCESS), ("add", Reason::IN_BLACKLIST), ("remove", Reason::SUCCESS)]
    {
        fixture
            .api
            .post_ok(&format!("/channel/blacklist_{change}"), &channel_body(("ann", 1), &json!({"uids": ["eve"]})))
            .await?;
        for (id, channel_type) in [("ann", 1), ("ann|x", 3), ("ann", 10), ("ann", 11), ("ann@eve", 11)] {
            let client_seq = eve.send(id, channel_type, "", &text_payload("hello")).await?;
            let reason = eve.wait_ack(client_seq).await?.reason;
            ensure!(reason == expected, "{id} of type {channel_type} after {change}: {reason:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn reloaded_allow_list_rule_applies_to_edits() -> anyhow::Result<()> {
    let top_level = "whitelistOffOfPerson: true";
    let fixture = Fixture::start(ExtraConfig { clients: EDIT_WINDOW_CONFIG, top_level, webhook: "" }).await?;
    let chat = ("ben", 1);
    let id = send_text(&mut fixture.connect_phone("ann").await?, chat, "old").await?;
    ensure!(edit_message(&fixture.user_api("ann")?, chat, id, 0, "new").await? == EDIT_OK);

    let file = fixture.node.dir().join("wukongim.yaml");
    std::fs::write(&file, std::fs::read_to_string(&file)?.replace(top_level, "whitelistOffOfPerson: false"))?;
    fixture.node.wkctl_ok(&["reload", "--apply"]).await?;
    let (status, code) = edit_message(&fixture.user_api("ann")?, chat, id, 1, "newer").await?;
    ensure!(status == 403, "{status} {code}");
    Ok(())
}
