//! Tests the assistant with a real node and a mock endpoint. Its long timeouts are tested in its own crate.
//!
//! Requests and answers arrive in order. So a test shows that a message was ignored by expecting the next one.

mod endpoint;
mod failures;
mod fixture;
mod limits;
mod measure;
mod member;
mod settings;

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use wk_config::Env;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::tokens::token_for;
use wk_wire::Flags;

use endpoint::{event, last_event};
use fixture::{Fixture, KEY, PLUGIN_NO, text};

#[tokio::test]
async fn phone_gets_each_answer_once_and_the_chat_is_remembered() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["instructions=Be brief."]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    ann.ask("hi").await?;
    let mut call = endpoint.expect(&["system: Be brief.", "user: hi"]).await?;
    ensure!(call.head.starts_with("POST /v1/chat/completions "), "{}", call.head);
    ensure!(call.head.contains(&format!("authorization: Bearer {KEY}\r\n")), "{}", call.head);
    ensure!(call.body["stream"] == true && call.body["model"] == "small" && call.body["max_tokens"] == 16_000);
    // The first read ends inside a character, and the answer ends without `[DONE]`.
    let second_event = event("好");
    let (first_part, second_part) = second_event.as_bytes().split_at(second_event.find('好').context("no text")? + 1);
    call.begin("你").await?;
    call.write(first_part).await?;
    fixture.wait_words("ann", "你").await?;
    call.write(second_part).await?;
    call.write(last_event("stop")).await?;
    ensure!(ann.expect("你好").await?.flags == Flags::RED_DOT.get());

    // This endpoint ignores `stream`.
    ann.ask("again").await?;
    let call = endpoint.expect(&["system: Be brief.", "user: hi", "assistant: 你好", "user: again"]).await?;
    call.respond("200 OK", &json!({"choices": [{"message": {"content": "at once"}}]})).await?;
    ann.expect("at once").await?;

    fixture.configure(&["instructions=", "key="]).await?;
    ann.ask("/new").await?;
    fixture.send("ann", ("bot", 1), &json!({"type": 2, "content": "a picture"})).await?;
    ann.expect("Sorry, I can only read text, not pictures, voice messages or files.").await?;
    fixture.send("ann", ("bot", 1), &json!({"type": 1000, "content": "a notice"})).await?;
    fixture.send("", ("bot", 1), &text("of the system account")).await?;
    fixture.send("bot", ("bot", 1), &text("to itself")).await?;
    ann.ask("anew").await?;
    let call = endpoint.expect(&["user: anew"]).await?;
    ensure!(!call.head.contains("authorization"), "{}", call.head);
    call.answer("done").await?;
    ann.expect("done").await?;
    fixture.wait_status(&json!({"questions_today": 3, "users_today": 1, "running": 0, "last_error": null})).await?;

    fixture.configure(&["name=helper"]).await?;
    fixture.wait_status(&json!({"name": "helper"})).await?;
    let bindings: Value = serde_json::from_str(&fixture.api.get("/plugin/bind").await?.1)?;
    ensure!(bindings[0]["uid"] == "helper" && bindings[0]["plugin_no"] == PLUGIN_NO && bindings[1].is_null());
    fixture.ask("ann", "to the former name").await?;
    fixture.send("ann", ("helper", 1), &text("to the new name")).await?;
    endpoint.expect(&["user: to the new name"]).await.map(drop)
}

#[tokio::test]
async fn model_gets_the_chat_as_it_is_now() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let first = fixture.ask("ann", "first").await?;
    let call = endpoint.expect(&["user: first"]).await?;
    // These questions are changed while they wait.
    let recalled = fixture.ask("ann", "recalled").await?;
    let deleted = fixture.ask("ann", "deleted").await?;
    let edited = fixture.ask("ann", "secnod").await?;
    fixture.ask("ann", "third").await?;
    fixture.wait_status(&json!({"running": 1, "waiting": 4})).await?;
    let recall = json!({"type": 1999, "content": "{0} recalled a message", "revoke": 1});
    fixture.edit("ann", &recalled, &recall).await?;
    fixture.edit("ann", &edited, &text("second")).await?;
    let request = json!({"login_uid": "ann", "channel_id": "bot", "channel_type": 1, "message_ids": [deleted]});
    fixture.api.post_ok("/messages/delete", &request).await?;
    call.answer("one").await?;
    ann.expect("one").await?;
    let call = endpoint.expect(&["user: first", "assistant: one", "user: second"]).await?;
    fixture.edit("ann", &first, &recall).await?;
    call.answer("two").await?;
    ann.expect("two").await?;
    endpoint.expect(&["user: second", "assistant: one\n\ntwo", "user: third"]).await?.answer("three").await?;
    fixture.wait_status(&json!({"questions_today": 3, "running": 0})).await.map(drop)
}

#[tokio::test]
async fn group_shares_only_messages_that_name_the_assistant() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ben = fixture.phone("ben").await?;
    let group = ("g", 2);
    fixture.api.create_group("g", &["ann", "ben", "bot"]).await?;
    fixture.send("ann", group, &text("mail me: ann@bot")).await?;
    fixture.send("ann", group, &text("@bot hi")).await?;
    endpoint.expect(&["user: @bot hi"]).await?.answer("hello").await?;
    ensure!(ben.expect("hello").await?.channel_id == "g");
    // More than one page of the history.
    for number in 0..60 {
        fixture.send("ann", group, &text(&format!("among us {number}"))).await?;
    }
    fixture.send("ann", group, &json!({"type": 1, "content": "and me?", "mention": {"uids": ["bot"]}})).await?;
    endpoint.expect(&["user: @bot hi", "assistant: hello", "user: and me?"]).await?.answer("you too").await?;
    ben.expect("you too").await?;
    fixture.send("ben", group, &text("@bot /new")).await?;
    fixture.send("ann", group, &text("@bot anew")).await?;
    endpoint.expect(&["user: @bot anew"]).await.map(drop)
}

#[tokio::test]
async fn erasure_deletes_the_answers_in_a_chat_of_two() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let api = &fixture.api;
    let endpoint = &fixture.endpoint;
    api.create_group("g", &["ann", "bot"]).await?;
    api.post_ok("/user/update_plugin_no", &json!({"uid": "other", "plugin_no": "com.example.other"})).await?;
    fixture.send("other", ("ann", 1), &text("of another plugin")).await?;
    fixture.send("ann", ("g", 2), &text("@bot hi")).await?;
    endpoint.expect(&["user: @bot hi"]).await?.answer("hello").await?;
    fixture.ask("ann", "4711").await?;
    endpoint.expect(&["user: 4711"]).await?.answer("you said 4711").await?;
    fixture.wait_status(&json!({"running": 0})).await?;
    fixture.ask("ann", "slow").await?;
    let mut late_call = endpoint.next_call().await?;

    wk_testkit::wait_until("the erasure", async || {
        Ok((api.post_ok("/user/erase", &json!({"uid": "ann"})).await?["done"] == true).then_some(()))
    })
    .await?;
    late_call.begin("4711 again").await?;
    late_call.wait_cancelled().await?;
    let stored = api.history("bot", "ann", 1).await?;
    ensure!(stored.is_empty(), "{stored:?}");
    ensure!(api.history("bot", "g", 2).await?.len() == 1 && api.history("other", "ann", 1).await?.len() == 1);
    fixture.ask("ann", "I am new").await?;
    endpoint.expect(&["user: I am new"]).await.map(drop)
}

#[tokio::test]
async fn sdk_for_browsers_shows_the_words_while_they_come() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let env = Env::from_process();
    let sdk_dir = Path::new(env.get("WK_SDK_DIR").context("WK_SDK_DIR is not set: eval \"$(scripts/sdks)\" first")?);
    let mut browser = Command::new(sdk_dir.join("node"))
        .args(["--input-type=module", "--eval", include_str!("assistant/browser.mjs"), &fixture.node.ws_url().await?])
        .arg(token_for("ann", 1))
        .current_dir(sdk_dir)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(browser.stdout.take().context("stdout was piped")?).lines();
    let mut call = fixture.endpoint.expect(&["user: hi"]).await?;
    call.begin("").await?;
    for (word, expected) in [("It", "It"), (" is", "It is"), (" noon.", "It is noon.")] {
        call.write(event(word)).await?;
        let shown = tokio::time::timeout(TEST_TIMEOUT, lines.next_line()).await.context(expected)??;
        ensure!(shown.as_deref() == Some(expected), "{shown:?}");
    }
    Ok(())
}
