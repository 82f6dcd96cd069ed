//! Tests read receipts when members change, and what the routes for readers keep private.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use serde_json::{Value, json};
use wk_testkit::{sink, until};

use super::lab::{Lab, Settings, TEAM, say, with};

/// Counts and names of the readers of ann's message 1: read, unread, names.
async fn readers(lab: &Lab) -> anyhow::Result<Value> {
    let counted = lab.api.must("/message/readers", &with(TEAM, &json!({"message_seqs": [1]}))).await?;
    let page: Value =
        serde_json::from_str(&lab.user("ann")?.get("/channel/readers?channel_id=team&channel_type=2&traceId=7&_=1").await?.1)?;
    let has_read = |one: &&Value| one["uid"] != "ann" && one["read_to_msg_seq"].as_u64() >= Some(1);
    let names: Vec<_> = page["members"].as_array().into_iter().flatten().filter(has_read).map(|one| one["uid"].clone()).collect();
    Ok(json!([counted["messages"][0]["readed_count"], counted["messages"][0]["unread_count"], names]))
}

#[tokio::test]
async fn joining_is_not_reading_and_the_same_list_changes_nothing() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    say(&mut lab.phone("ann").await?, TEAM, "hello").await?;
    let (ben, kim, request) = (lab.user("ben")?, lab.user("kim")?, with(TEAM, &json!({"limit": 9, "msg_count": 1})));
    lab.api.must("/channel/subscriber_add", &with(TEAM, &json!({"subscribers": ["kim"]}))).await?;
    lab.api.must("/conversations/delete", &with(TEAM, &json!({"uid": "kim"}))).await?;
    ensure!(readers(&lab).await? == json!([0, 2, []]));
    ensure!(ben.must("/conversation/sync", &request).await?[0]["unread"] == 1);

    let members = with(TEAM, &json!({"subscribers": ["ann", "ben", "eve", "kim"], "reset": 1}));
    let denied = with(TEAM, &json!({"uids": ["kim"]}));
    for (path, body) in [("", &members), ("/subscriber_add", &members), ("/blacklist_add", &denied), ("/blacklist_remove", &denied)] {
        lab.api.must(&format!("/channel{path}"), body).await?;
        let now = readers(&lab).await?;
        ensure!(now == json!([0, 2, []]), "{path}: {now}");
        let history = kim.post("/channel/messagesync", &request).await?;
        ensure!(history.0 == 403 || history.1["messages"] == json!([]), "{path}: {history:?}");
    }
    ensure!(ben.must("/conversation/sync", &request).await?[0]["unread"] == 0, "unread counts are cleared, as in the original");
    ben.must("/conversations/clearUnread", &request).await?;
    ensure!(readers(&lab).await? == json!([1, 1, ["ben"]]));
    Ok(())
}

#[tokio::test]
async fn readers_show_neither_the_receivers_of_a_command_nor_the_chat_of_an_erased_user() -> anyhow::Result<()> {
    let lab = Lab::start(Settings::default()).await?;
    lab.api.must("/message/send", &json!({"header": {"sync_once": 1}, "subscribers": ["ann", "ben"], "payload": "e30="})).await?;
    let commands = lab.api.must("/message/sync", &json!({"uid": "ann", "limit": 9})).await?;
    let id = commands[0]["channel_id"].as_str().unwrap_or_default().trim_end_matches("____cmd");
    let (status, answer) = lab.user("ann")?.get(&format!("/channel/readers?channel_id={id}&channel_type=8")).await?;
    ensure!(!id.is_empty() && status == 403, "{id}: {answer}");

    let mut ben = lab.phone("ben").await?;
    say(&mut ben, ("eve", 1), "hello").await?;
    lab.api.must("/user/erase", &json!({"uid": "eve"})).await?;
    let page = until("the end of the erasure", async || {
        let (status, page) = lab.user("eve")?.get("/channel/readers?channel_id=ben&channel_type=1").await?;
        Ok((status == 200).then_some(page))
    })
    .await?;
    let page: Value = serde_json::from_str(&page)?;
    let partner = page["members"].as_array().into_iter().flatten().find(|one| one["uid"] == "ben");
    ensure!(page["last_msg_seq"] == 0 && partner == Some(&json!({"uid": "ben"})), "{page}");
    Ok(())
}

#[tokio::test]
async fn a_read_asks_the_datasource_for_the_members() -> anyhow::Result<()> {
    let is_replaced = Arc::new(AtomicBool::new(false));
    let replaced = Arc::clone(&is_replaced);
    let url = sink::source(move |_| Some(json!(["ann", if replaced.load(Ordering::Relaxed) { "kim" } else { "eve" }]))).await?;
    let lab = Lab::start(Settings { other: &format!("datasource: {{addr: '{url}', pull: [subscribers]}}"), ..Settings::default() }).await?;
    let status = async |uid, id| anyhow::Ok(lab.user(uid)?.post("/channel/messagesync", &with((id, 2), &json!({}))).await?.0);
    ensure!(status("eve", "empty").await? == 200, "a group without messages");
    say(&mut lab.phone("ann").await?, ("quiet", 2), "hello").await?;
    is_replaced.store(true, Ordering::Relaxed);
    ensure!((status("eve", "quiet").await?, status("kim", "quiet").await?) == (403, 200));
    Ok(())
}
