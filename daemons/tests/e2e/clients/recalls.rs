//! Tests who hears of an edit or a deletion, that no old text leaves the node afterwards, and that moderation holds.

use anyhow::ensure;
use serde_json::{Value, json};
use wk_testkit::sink::Sink;
use wk_testkit::until;
use wk_types::Reason;
use wk_wire::Flags;

use super::lab::{Lab, Settings, TEAM, content, delete, edit, say, text, text_of, with};

const EDITS: &str = "editFor: 15m,";
const OK: (u16, String) = (200, String::new());

#[tokio::test]
async fn changes_reach_the_endpoints_that_name_them_in_order_and_survive_a_crash() -> anyhow::Result<()> {
    let plain = Sink::start().await?;
    let webhook = format!("endpoints: [{{name: plain, url: '{}'}}],", plain.url());
    let lab = Lab::start(Settings { clients: EDITS, webhook: &webhook, ..Settings::default() }).await?;
    let (mut ann, mut ben) = (lab.phone("ann").await?, lab.phone("ben").await?);
    let id = say(&mut ann, TEAM, "first").await?;
    ensure!(content(&ben.message().await?.payload) == "first");

    ensure!(edit(&lab.user("ann")?, TEAM, id, 0, "second").await? == OK);
    let command: Value = serde_json::from_slice(&ben.message().await?.payload)?;
    ensure!(command == json!({"type": 99, "cmd": "syncMessageExtra", "param": {"channel_id": "team", "channel_type": 2}}), "{command}");
    let event = lab.hears("msg.updated", "second").await?;
    ensure!((&event["change"], &event["version"], &event["message_id"]) == (&json!("user_edit"), &json!("1"), &json!(id)), "{event}");
    ensure!(lab.sink.events("msg.notify").len() == 1, "msg.notify comes first");

    lab.sink.answer(503);
    ensure!(edit(&lab.api, TEAM, id, 1, "third").await? == OK);
    lab.node.kill_and_wait("cluster@0").await?;
    lab.node.kill_and_wait("api@0").await?;
    lab.sink.answer(200);
    ensure!(lab.hears("msg.updated", "third").await?["change"] == "backend_edit");
    delete(&lab.api, TEAM, id).await?;
    let event = lab.hears("msg.updated", "").await?;
    ensure!((&event["change"], &event["version"], &event["from_uid"]) == (&json!("delete"), &json!("3"), &json!("ann")), "{event}");

    // In a personal chat, each side is told the channel under its own name for it.
    let id = say(&mut ann, ("ben", 1), "hello").await?;
    ensure!(edit(&lab.user("ann")?, ("ben", 1), id, 0, "hello!").await? == OK);
    ben.message().await?;
    ensure!(serde_json::from_slice::<Value>(&ben.message().await?.payload)?["param"]["channel_id"] == "ann");

    say(&mut ann, TEAM, "last").await?;
    plain.wait_for("msg.offline", |all| all.iter().any(|one| text_of(one) == "last")).await?;
    plain.wait_for("msg.notify", |all| all.iter().any(|one| text_of(one) == "last")).await?;
    ensure!(plain.events("msg.updated").is_empty());
    ensure!(plain.events("msg.offline").iter().all(|one| one["header"]["sync_once"] == 0), "the command for phones causes no push");
    Ok(())
}

#[tokio::test]
async fn events_that_wait_for_a_backend_carry_the_present_text() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    let mut ann = lab.phone("ann").await?;
    lab.sink.answer(503);
    let (edited, deleted) = (say(&mut ann, TEAM, "old one").await?, say(&mut ann, TEAM, "old two").await?);
    say(&mut ann, TEAM, "kept").await?;
    until("both events have failed", async || {
        let list = lab.node.must_wkctl(&["webhooks", "-o", "json"]).await?;
        Ok((list.contains("503") && !list.replace(' ', "").contains("\"notices\":0")).then_some(()))
    })
    .await?;
    ensure!(edit(&lab.api, TEAM, edited, 0, "new").await? == OK);
    delete(&lab.api, TEAM, deleted).await?;
    lab.sink.answer(200);
    for event in ["msg.notify", "msg.offline"] {
        lab.hears(event, "kept").await?;
        lab.hears(event, "new").await?;
        let texts: Vec<String> = lab.sink.events(event).iter().map(text_of).collect();
        ensure!(texts.iter().all(|text| ["new", "kept"].contains(&&**text)), "{event}: {texts:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_suspended_phone_gets_and_rings_with_the_present_text_unless_it_was_read() -> anyhow::Result<()> {
    let other = "messageRetry: {interval: 5s, scanInterval: 1s}";
    let lab = Lab::start(Settings { webhook: "offlineAfter: 5s,", other, ..Settings::default() }).await?;
    let (mut ann, mut ben, chat) = (lab.phone("ann").await?, lab.phone("ben").await?, ("ben", 1));
    ben.acknowledge = false;
    say(&mut ann, chat, "read").await?;
    lab.user("ben")?.must("/conversations/setUnread", &with(("ann", 1), &json!({"read_to_msg_seq": 1}))).await?;
    let deleted = say(&mut ann, chat, "deleted").await?;
    delete(&lab.api, chat, deleted).await?;
    let edited = say(&mut ann, chat, "old").await?;
    ensure!(edit(&lab.api, chat, edited, 0, "new").await? == OK);
    let mut texts = Vec::new();
    while texts.last().is_none_or(|last| last != "new") {
        // The command `unreadClear` has no text.
        texts.extend(Some(content(&ben.message().await?.payload)).filter(|text| !text.is_empty()));
    }
    ensure!(texts == ["read", "deleted", "old", "read", "new"], "{texts:?}");
    lab.hears("msg.offline", "new").await?;
    ensure!(lab.sink.events("msg.offline").len() == 1, "{:?}", lab.sink.events("msg.offline"));
    Ok(())
}

#[tokio::test]
async fn a_dead_letter_is_sent_again_with_the_present_text() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { webhook: "msgNotifyEventRetryMaxCount: 1,", ..Settings::default() }).await?;
    let mut ann = lab.phone("ann").await?;
    lab.sink.refuse(Some("poison"));
    let sent = ann.send("ben", 1, "poison", &text("old")).await?;
    let id = ann.ack(sent).await?.message_id;
    let mut others = 0;
    until("a dead letter of msg.offline", async || {
        others += 1;
        lab.api.must("/message/send", &with(TEAM, &json!({"payload": "e30=", "client_msg_no": format!("other {others}")}))).await?;
        Ok(lab.node.must_wkctl(&["webhook", "dead", "default"]).await?.contains("msg.offline").then_some(()))
    })
    .await?;
    lab.sink.refuse(None);
    ensure!(edit(&lab.api, ("ben", 1), id, 0, "new").await? == OK);
    lab.node.must_wkctl(&["webhook", "retry-dead", "default"]).await?;
    ensure!(lab.hears("msg.offline", "new").await?["to_uids"] == json!(["ben"]));
    Ok(())
}

#[tokio::test]
async fn an_author_cannot_undo_or_evade_moderation() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { clients: EDITS, ..Settings::default() }).await?;
    let (mut ann, own) = (lab.phone("ann").await?, lab.user("ann")?);
    let id = say(&mut ann, TEAM, "rude").await?;
    ensure!(edit(&own, TEAM, id, 0, "ruder").await? == OK);
    ensure!(edit(&own, TEAM, id, u32::MAX, "from the future").await? == (409, "version_conflict".into()));
    ensure!(edit(&lab.api, TEAM, id, 1, "removed").await? == OK);
    ensure!(edit(&own, TEAM, id, 2, "rude again").await? == (403, "edited_by_backend".into()));

    let sent = ann.send_with(Flags::SYNC_ONCE, TEAM.0, TEAM.1, "flagged", &text("rude")).await?;
    let id = ann.ack(sent).await?.message_id;
    ensure!(edit(&lab.api, TEAM, id, 0, "removed").await? == OK, "a client's flag makes no command");
    Ok(())
}

#[tokio::test]
async fn an_edit_whose_answer_was_lost_can_be_repeated_after_the_time_limit() -> anyhow::Result<()> {
    let lab = Lab::start(Settings { clients: "editFor: 3s,", ..Settings::default() }).await?;
    let (mut ann, own) = (lab.phone("ann").await?, lab.user("ann")?);
    let id = say(&mut ann, TEAM, "old").await?;
    ensure!(edit(&own, TEAM, id, 0, "new").await? == OK);
    until("the time limit", async || Ok((edit(&own, TEAM, id, 9, "late").await?.1 == "too_late").then_some(()))).await?;
    ensure!(edit(&own, TEAM, id, 0, "new").await? == OK);
    ensure!(edit(&own, TEAM, id, 0, "other").await? == (403, "too_late".into()));
    Ok(())
}

#[tokio::test]
async fn a_deny_list_holds_in_every_channel_type_that_names_its_owner() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    lab.api.must("/channel", &with(("ann", 10), &json!({"subscribers": ["eve"]}))).await?;
    let mut eve = lab.phone("eve").await?;
    for (change, expected) in [("remove", Reason::SUCCESS), ("add", Reason::IN_BLACKLIST), ("remove", Reason::SUCCESS)] {
        lab.api.must(&format!("/channel/blacklist_{change}"), &with(("ann", 1), &json!({"uids": ["eve"]}))).await?;
        for (id, kind) in [("ann", 1), ("ann|x", 3), ("ann", 10), ("ann", 11), ("ann@eve", 11)] {
            let sent = eve.send(id, kind, "", &text("hello")).await?;
            let reason = eve.ack(sent).await?.reason;
            ensure!(reason == expected, "{id} of type {kind} after {change}: {reason:?}");
        }
    }
    Ok(())
}
