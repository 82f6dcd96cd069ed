//! Tests read receipts when members change, and what the routes for readers keep private.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use serde_json::{Value, json};
use wk_testkit::{wait_until, webhook_sink};

use super::fixture::{ExtraConfig, Fixture, TEST_GROUP, channel_body, send_text};

/// Counts and names of the readers of ann's message 1: read, unread, names.
async fn read_receipts(fixture: &Fixture) -> anyhow::Result<Value> {
    let counts =
        fixture.api.post_ok("/message/readers", &channel_body(TEST_GROUP, &json!({"message_seqs": [1]}))).await?;
    let page: Value = serde_json::from_str(
        &fixture.user_api("ann")?.get("/channel/readers?channel_id=team&channel_type=2&traceId=7&_=1").await?.1,
    )?;
    let has_read = |member: &&Value| member["uid"] != "ann" && member["read_to_msg_seq"].as_u64() >= Some(1);
    let names: Vec<_> =
        page["members"].as_array().into_iter().flatten().filter(has_read).map(|member| member["uid"].clone()).collect();
    Ok(json!([counts["messages"][0]["readed_count"], counts["messages"][0]["unread_count"], names]))
}

#[tokio::test]
async fn membership_changes_do_not_affect_read_receipts() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    send_text(&mut fixture.connect_phone("ann").await?, TEST_GROUP, "hello").await?;
    let ben = fixture.user_api("ben")?;
    let kim = fixture.user_api("kim")?;
    let request = channel_body(TEST_GROUP, &json!({"limit": 9, "msg_count": 1}));
    fixture.api.post_ok("/channel/subscriber_add", &channel_body(TEST_GROUP, &json!({"subscribers": ["kim"]}))).await?;
    fixture.api.post_ok("/conversations/delete", &channel_body(TEST_GROUP, &json!({"uid": "kim"}))).await?;
    ensure!(read_receipts(&fixture).await? == json!([0, 2, []]));
    ensure!(ben.post_ok("/conversation/sync", &request).await?[0]["unread"] == 1);

    let members = channel_body(TEST_GROUP, &json!({"subscribers": ["ann", "ben", "eve", "kim"], "reset": 1}));
    let denied = channel_body(TEST_GROUP, &json!({"uids": ["kim"]}));
    for (path, body) in
        [("", &members), ("/subscriber_add", &members), ("/blacklist_add", &denied), ("/blacklist_remove", &denied)]
    {
        fixture.api.post_ok(&format!("/channel{path}"), body).await?;
        let receipts = read_receipts(&fixture).await?;
        ensure!(receipts == json!([0, 2, []]), "{path}: {receipts}");
        let history = kim.post("/channel/messagesync", &request).await?;
        ensure!(history.0 == 403 || history.1["messages"] == json!([]), "{path}: {history:?}");
    }
    ensure!(
        ben.post_ok("/conversation/sync", &request).await?[0]["unread"] == 1,
        "a member who stays keeps the unread count"
    );
    ben.post_ok("/conversations/clearUnread", &request).await?;
    ensure!(read_receipts(&fixture).await? == json!([1, 1, ["ben"]]));
    Ok(())
}

#[tokio::test]
async fn readers_hide_command_receivers_and_erased_chats() -> anyhow::Result<()> {
    let fixture = Fixture::start(ExtraConfig::default()).await?;
    fixture
        .api
        .post_ok(
            "/message/send",
            &json!({"header": {"sync_once": 1}, "subscribers": ["ann", "ben"], "payload": "e30="}),
        )
        .await?;
    let commands = fixture.api.post_ok("/message/sync", &json!({"uid": "ann", "limit": 9})).await?;
    let id = commands[0]["channel_id"].as_str().unwrap_or_default().trim_end_matches("____cmd");
    let (status, response) =
        fixture.user_api("ann")?.get(&format!("/channel/readers?channel_id={id}&channel_type=8")).await?;
    ensure!(!id.is_empty() && status == 403, "{id}: {response}");

    let mut ben = fixture.connect_phone("ben").await?;
    send_text(&mut ben, ("eve", 1), "hello").await?;
    fixture.api.post_ok("/user/erase", &json!({"uid": "eve"})).await?;
    let page = wait_until("the end of the erasure", async || {
        let (status, page) = fixture.user_api("eve")?.get("/channel/readers?channel_id=ben&channel_type=1").await?;
        Ok((status == 200).then_some(page))
    })
    .await?;
    let page: Value = serde_json::from_str(&page)?;
    let partner = page["members"].as_array().into_iter().flatten().find(|member| member["uid"] == "ben");
    ensure!(page["last_msg_seq"] == 0 && partner == Some(&json!({"uid": "ben"})), "{page}");
    Ok(())
}

#[tokio::test]
async fn read_access_pulls_members_from_datasource() -> anyhow::Result<()> {
    let is_replaced = Arc::new(AtomicBool::new(false));
    let is_replaced_clone = Arc::clone(&is_replaced);
    let url = webhook_sink::start_datasource(move |_| {
        Some(json!(["ann", if is_replaced_clone.load(Ordering::Relaxed) { "kim" } else { "eve" }]))
    })
    .await?;
    let fixture = Fixture::start(ExtraConfig {
        top_level: &format!("datasource: {{addr: '{url}', pull: [subscribers]}}"),
        ..ExtraConfig::default()
    })
    .await?;
    let sync_status = async |uid, id| {
        anyhow::Ok(fixture.user_api(uid)?.post("/channel/messagesync", &channel_body((id, 2), &json!({}))).await?.0)
    };
    ensure!(sync_status("eve", "empty").await? == 200, "a group without messages");
    send_text(&mut fixture.connect_phone("ann").await?, ("quiet", 2), "hello").await?;
    is_replaced.store(true, Ordering::Relaxed);
    ensure!((sync_status("eve", "quiet").await?, sync_status("kim", "quiet").await?) == (403, 200));
    Ok(())
}
