//! Measures the delay and the memory of the assistant while it writes as many answers as it can at once.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use wk_testkit::client::{Client, Login};
use wk_testkit::json_client::JsonClient;

use super::endpoint::{Call, event};
use super::fixture::Fixture;

const ANSWERS: usize = 32;
const WORDS: usize = 250;
const WORD_INTERVAL: Duration = Duration::from_millis(20);

#[tokio::test]
#[ignore = "measures; docs/reference/performance.md names the command"]
async fn measure_assistant() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let addr = fixture.node.tcp_addr().await?;
    let ws_url = fixture.node.ws_url().await?;
    let mut other_user = Client::connect(addr, &Login::new("other")).await?;
    let idle_sendack = median_sendack_beside(&mut other_user, &mut []).await?;

    let mut askers = Vec::new();
    let mut calls = Vec::new();
    let mut first_words = Vec::new();
    for uid in (0..ANSWERS).map(|n| format!("asker{n}")) {
        let mut asker = JsonClient::connect(&ws_url, &Login::new(&uid)).await?;
        fixture.ask(&uid, "hi").await?;
        let mut call = fixture.endpoint.next_call().await?;
        let start = Instant::now();
        call.begin("first word").await?;
        asker.skip_to_text("first word").await?;
        first_words.push(start.elapsed());
        askers.push(asker);
        calls.push(call);
    }
    let busy_sendack = median_sendack_beside(&mut other_user, &mut calls).await?;
    for (asker, call) in askers.iter_mut().zip(&mut calls) {
        call.write(event("last word")).await?;
        asker.skip_to_text("last word").await?;
    }

    let plugins: Value = serde_json::from_str(&fixture.node.wkctl_ok(&["plugins", "-o", "json"]).await?)?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", plugins[0]["pid"]))?;
    let peak_memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak memory")?;
    first_words.sort_unstable();
    eprintln!("first word: median {:.1?}, longest {:.1?}", first_words[ANSWERS / 2], first_words[ANSWERS - 1]);
    eprintln!("median SENDACK: {idle_sendack:.1?} alone, {busy_sendack:.1?} beside the answers");
    eprintln!("peak memory: {}", peak_memory.trim());
    Ok(())
}

/// Sends a message after each word of the answers. Returns the median time to its SENDACK.
async fn median_sendack_beside(client: &mut Client, calls: &mut [Call]) -> anyhow::Result<Duration> {
    let mut interval = tokio::time::interval(WORD_INTERVAL);
    let mut delays = Vec::new();
    for _ in 0..WORDS {
        interval.tick().await;
        for call in &mut *calls {
            call.write(event(" word")).await?;
        }
        let start = Instant::now();
        let client_seq = client.send("friend", 1, "", b"hi").await?;
        ensure!(client.wait_ack(client_seq).await?.reason.is_success());
        delays.push(start.elapsed());
    }
    delays.sort_unstable();
    Ok(delays[WORDS / 2])
}
