//! Limits of questions and answers.

use anyhow::ensure;
use serde_json::json;

use super::endpoint::event;
use super::fixture::{Fixture, PLUGIN_NO, SORRY, text};

const LIMIT_REACHED: &str = "Sorry, I cannot answer more questions today.";

#[tokio::test]
async fn daily_limits_survive_a_restart() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["daily=1", "dailyAll= 2", "sorryLong=too long"]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let mut eve = fixture.phone("eve").await?;
    ann.ask("a").await?;
    endpoint.expect(&["user: a"]).await?.answer("1").await?;
    ann.expect("1").await?;
    ann.ask("b").await?;
    ann.expect(LIMIT_REACHED).await?;
    fixture.node.wkctl_ok(&["plugin", "restart", PLUGIN_NO]).await?;
    // She is not told again.
    ann.ask("c").await?;
    ann.ask(&"好".repeat(16_001)).await?;
    ann.expect("too long").await?;
    fixture.ask("ben", "d").await?;
    endpoint.expect(&["user: d"]).await?.answer("2").await?;
    eve.ask("e").await?;
    eve.expect(LIMIT_REACHED).await?;
    fixture.wait_status(&json!({"questions_today": 2, "users_today": 2})).await.map(drop)
}

#[tokio::test]
async fn long_chats_and_answers_are_cut() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["answerTokens=3", "sorryCut=cut"]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    ann.ask("a").await?;
    let mut call = endpoint.next_call().await?;
    ensure!(call.body["max_tokens"] == 3, "{}", call.body);
    call.begin("1").await?;
    call.flood(&event("2")).await?;
    ann.expect("122\n\ncut").await?;

    let question = "好".repeat(15_999);
    ann.ask(&question).await?;
    let mut call = endpoint.expect(&[&format!("user: {question}")]).await?;
    call.begin(&"x".repeat(40_000)).await?;
    call.wait_cancelled().await?;
    ann.expect(&("x".repeat(32 << 10) + "\n\ncut")).await.map(drop)
}

#[tokio::test]
async fn questions_wait_up_to_a_limit() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let mut calls = Vec::new();
    for number in 0..32 {
        fixture.ask(&format!("running{number}"), "a").await?;
        calls.push(endpoint.next_call().await?);
    }
    fixture.ask("ben", "waits").await?;
    fixture.wait_status(&json!({"running": 32, "waiting": 1})).await?;
    let uids: Vec<_> = (1..256).map(|number| format!("waiting{number}")).collect();
    for uids in uids.chunks(32) {
        futures_util::future::try_join_all(uids.iter().map(|uid| fixture.ask(uid, "b"))).await?;
    }
    fixture.wait_status(&json!({"running": 32, "waiting": 256})).await?;
    ann.ask("c").await?;
    ann.expect("Sorry, I am busy. Please ask again in a minute.").await?;
    fixture.wait_status(&json!({"questions_today": 32 + 256})).await?;
    calls.swap_remove(0).answer("1").await?;
    endpoint.expect(&["user: waits"]).await.map(drop)
}

#[tokio::test]
async fn user_with_many_chats_leaves_room_for_others() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    for chat in 0..32 {
        fixture.send("eve", (&format!("bot|{chat}"), 3), &text("@bot hi")).await?;
    }
    let _running = [fixture.endpoint.next_call().await?, fixture.endpoint.next_call().await?];
    fixture.wait_status(&json!({"running": 2, "waiting": 8})).await?;
    fixture.ask("ann", "me too").await?;
    fixture.endpoint.expect(&["user: me too"]).await.map(drop)
}

#[tokio::test]
async fn small_local_model_is_not_overloaded_or_reported_as_failing() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["answerTokens=1000", "concurrency=1", "sorryLong=too long"]).await?;
    let endpoint = &fixture.endpoint;
    let ask_too_much = async |uid: &str, reply: &str| {
        let mut phone = fixture.phone(uid).await?;
        phone.ask("a long question").await?;
        let error = json!({"error": {"code": 400, "type": "exceed_context_size_error"}});
        endpoint.next_call().await?.respond("400 Bad Request", &error).await?;
        phone.expect(reply).await
    };
    for uid in ["ann", "ben", "eve"] {
        ask_too_much(uid, "too long").await?;
    }
    fixture.wait_status(&json!({"running": 0, "questions_today": 0, "last_error": null})).await?;

    fixture.ask("first", "a").await?;
    let call = endpoint.expect(&["user: a"]).await?;
    fixture.ask("second", "b").await?;
    fixture.wait_status(&json!({"running": 1, "waiting": 1})).await?;
    call.answer("1").await?;
    endpoint.expect(&["user: b"]).await?.answer("2").await?;

    ensure!(fixture.configure(&["concurrency=0"]).await.is_err());
    fixture.configure(&["instructions=These fill most of the context."]).await?;
    ask_too_much("vic", SORRY).await.map(drop)
}
