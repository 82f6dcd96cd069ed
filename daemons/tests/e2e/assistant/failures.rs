//! Endpoints that refuse, break off, hang or flood, and a plugin host that dies.

use anyhow::ensure;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use wk_proto::plugin::v1::Status;
use wk_testkit::plugin::wait_plugin;

use super::endpoint::{Endpoint, event, last_event};
use super::fixture::{Fixture, KEY, PLUGIN_NO, SORRY};

#[tokio::test]
async fn some_refusals_are_retried() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let error = json!({"error": {"message": "Use 'max_completion_tokens' instead."}});
    ann.ask("a").await?;
    endpoint.expect(&["user: a"]).await?.respond("400 Bad Request", &error).await?;
    // The other field does not use up the second attempt.
    endpoint.expect(&["user: a"]).await?.respond("429 Slow Down\r\nRetry-After: 0", &json!({})).await?;
    endpoint.expect(&["user: a"]).await?.answer("1").await?;
    ann.expect("1").await?;

    ann.ask("b").await?;
    let call = endpoint.expect(&["user: a", "assistant: 1", "user: b"]).await?;
    ensure!(call.body["max_completion_tokens"] == 16_000 && call.body.get("max_tokens").is_none(), "{}", call.body);
    call.respond("400 Bad Request", &json!({"error": {"type": "exceed_context_size_error"}})).await?;
    endpoint.expect(&["user: b"]).await?.answer("2").await?;
    ann.expect("2").await?;

    // The connection is closed without a response.
    ann.ask("c").await?;
    drop(endpoint.next_call().await?);
    endpoint.next_call().await?.answer("3").await?;
    ann.expect("3").await?;

    // A 400 is retried with half the chat each time, and then with fewer tokens.
    for (status, attempts) in [("503 Unavailable\r\nRetry-After: 0", 2), ("400 Bad Request", 5)] {
        ann.ask("d").await?;
        for _ in 0..attempts {
            endpoint.next_call().await?.respond(status, &json!({})).await?;
        }
        ann.expect(SORRY).await?;
    }
    Ok(())
}

#[tokio::test]
async fn failures_end_with_an_apology_and_log_no_secrets() -> anyhow::Result<()> {
    let fixture = Fixture::start(&["sorry=抱歉"]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let error = json!({"error": {"code": "invalid_api_key", "message": format!("{KEY} may not ask for 4711")}});
    // If the redirect were followed, the assistant would wait for this endpoint.
    let elsewhere = Endpoint::start().await?;
    let redirect = format!("307 Moved\r\nLocation: {}/chat/completions", elsewhere.address()?);
    for status in [&redirect, "404 Not Found", "200 OK", "401 Unauthorized"] {
        ann.ask("4711").await?;
        endpoint.next_call().await?.respond(status, &error).await?;
        ann.expect("抱歉").await?;
    }
    let status = fixture.wait_status(&json!({"running": 0})).await?;
    ensure!(status["last_error"]["reason"] == "the endpoint answered 401 (invalid_api_key): check `key`", "{status}");

    ann.ask("/new").await?;
    ann.ask("a").await?;
    let mut call = endpoint.expect(&["user: a"]).await?;
    call.begin("half").await?;
    call.write(format!("data: {error}\n\n")).await?;
    ann.expect("half\n\n抱歉").await?;

    // The connection breaks before the announced end.
    ann.ask("b").await?;
    let mut call = endpoint.expect(&["user: a", "assistant: half", "user: b"]).await?;
    call.write("HTTP/1.1 200 OK\r\nContent-Length: 9999\r\n\r\n".to_owned() + &event("cut")).await?;
    drop(call);
    ann.expect("cut\n\n抱歉").await?;

    fixture.wait_status(&json!({"questions_today": 0})).await?;
    let log = fixture.node.wkctl_ok(&["plugin", "log", PLUGIN_NO]).await?;
    ensure!(log.contains("answered 404") && !log.contains(KEY) && !log.contains("ask for 4711"), "{log}");
    Ok(())
}

#[tokio::test]
async fn hangs_and_floods_harm_no_other_chat() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    let mut ben = fixture.phone("ben").await?;
    fixture.ask("eve", "hangs").await?;
    let _hanging = endpoint.expect(&["user: hangs"]).await?;
    let filler = "x".repeat(1 << 16);
    let reasoning = format!("data: {}\n\n", json!({"choices": [{"delta": {"reasoning_content": filler}}]}));
    for flood in [format!(": {filler}\n"), reasoning, filler] {
        ann.ask("floods").await?;
        let mut flooding = endpoint.next_call().await?;
        flooding.begin("").await?;
        let other_chat = async {
            ben.ask("hi").await?;
            endpoint.next_call().await?.answer("hello").await?;
            ben.expect("hello").await
        };
        tokio::try_join!(flooding.flood(&flood), other_chat)?;
        ann.expect(SORRY).await?;
    }
    fixture.wait_status(&json!({"running": 1})).await.map(drop)
}

#[tokio::test]
async fn words_stay_when_the_host_dies_in_mid_answer() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    ann.ask("a").await?;
    let mut call = endpoint.expect(&["user: a"]).await?;
    call.begin("so far").await?;
    fixture.wait_words("ann", "so far").await?;
    fixture.node.kill_and_wait_ready("plugin-host@0").await?;
    call.wait_cancelled().await?;
    fixture.wait_status(&json!({"name": "bot", "questions_today": 1})).await?;

    // The first question is not answered again. The next one waits until the plugin is back.
    let pid = wait_plugin(&fixture.node, PLUGIN_NO, |plugin| plugin.pid != 0).await?.pid;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)?;
    wait_plugin(&fixture.node, PLUGIN_NO, |plugin| plugin.status() != Status::Running || plugin.pid != pid).await?;
    ann.ask("b").await?;
    endpoint.expect(&["user: a", "assistant: so far", "user: b"]).await?.answer("2").await?;
    ann.expect("2").await.map(drop)
}

#[tokio::test]
async fn reasoning_is_removed_and_a_full_context_loses_its_oldest_texts() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[r#"extraBody={"reasoning_effort":"low","model":null}"#]).await?;
    let endpoint = &fixture.endpoint;
    let mut ann = fixture.phone("ann").await?;
    for (question, reason, mark) in [("a", "content_filter", SORRY), ("b", "length", "[This answer was cut off.]")] {
        ann.ask(question).await?;
        let mut call = endpoint.next_call().await?;
        ensure!(call.body["reasoning_effort"] == "low" && call.body.get("model").is_none(), "{}", call.body);
        call.begin("<th").await?;
        call.write(["ink>hmm</", "think>", "Never"].map(event).concat() + &last_event(reason)).await?;
        ann.expect(&format!("Never\n\n{mark}")).await?;
    }
    ann.ask("c").await?;
    let chat = ["user: a", "assistant: Never", "user: b", "assistant: Never", "user: c"];
    endpoint.expect(&chat).await?.respond("400 Bad Request", &json!({})).await?;
    endpoint.expect(&chat[2..]).await.map(drop)
}
