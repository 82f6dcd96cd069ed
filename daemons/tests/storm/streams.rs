//! Sends texts word by word while the processes that handle them die. At the end each text must be complete.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;

/// Number of texts that are streamed at the same time. They are spread over `GROUPS` groups.
const STREAMS: usize = 100;
const GROUPS: usize = 10;
/// Number of words in a text, and the pause between two words.
const WORDS: usize = 60;
const WORD_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which an event is repeated until it is answered.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const VICTIMS: [&str; 5] = ["worker.channel@0", "api@0", "cluster@0", "worker.push@0", "worker.channel@0"];
/// Pause between two kills. Unsaved events are held by the channel worker and by the api. When one of them dies, the
/// events must be saved before the other one is killed.
const KILL_INTERVAL: Duration = Duration::from_millis(300);

/// Writes texts on one node while `kill_count` of its processes are killed.
pub(crate) async fn run(kill_count: usize) -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    for index in 0..GROUPS {
        api.create_group(&group_id(index), &["phone"]).await?;
    }
    // Phones use protocol version 4, which has no events.
    let mut phone = Client::connect(node.tcp_addr().await?, &Login { version: 4, ..Login::new("phone") }).await?;
    let kills = async {
        let mut ticker = tokio::time::interval_at(tokio::time::Instant::now() + KILL_INTERVAL, KILL_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for victim in VICTIMS.iter().cycle().take(kill_count) {
            ticker.tick().await;
            node.kill_and_wait_ready(victim).await?;
        }
        Ok(())
    };
    let writers = try_join_all((0..STREAMS).map(|index| stream_text(&api, index)));
    let scenario = async {
        let (texts, ()) = tokio::try_join!(writers, kills)?;
        check_history(&api, &texts).await?;
        wait_closed_streams(&mut phone, &texts).await?;
        node.kill_and_wait_ready("worker.channel@0").await?;
        check_history(&api, &texts).await.context("after one more death")
    };
    scenario.await.map_err(|err| err.context(node.log_tail()))
}

fn group_id(index: usize) -> String {
    format!("g{}", index % GROUPS)
}

/// Whether the test closes the stream of this text. Half of the texts stay open.
fn should_close(index: usize) -> bool {
    index % 2 == 1
}

/// Sends one text word by word, and returns it.
async fn stream_text(api: &Api, index: usize) -> anyhow::Result<String> {
    let message = json!({"channel_id": group_id(index), "channel_type": 2, "client_msg_no": format!("s{index}")});
    let body_with = |fields: Value| {
        let mut body = message.clone();
        body.as_object_mut().into_iter().for_each(|body| body.extend(fields.as_object().cloned().unwrap_or_default()));
        body
    };
    let start =
        body_with(json!({"from_uid": "robot", "is_stream": 1, "payload": STANDARD.encode(r#"{"content":""}"#)}));
    post_until_ok(api, "/message/send", &start).await?;
    let mut ticker = tokio::time::interval(WORD_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut text = String::new();
    for word in 0..WORDS {
        ticker.tick().await;
        let delta = format!("{word} ");
        let payload = json!({"kind": "text", "delta": delta});
        let event =
            body_with(json!({"event_id": format!("e{word}"), "event_type": "stream.delta", "payload": payload}));
        post_until_ok(api, "/message/event", &event).await?;
        text.push_str(&delta);
    }
    if should_close(index) {
        post_until_ok(api, "/message/event", &body_with(json!({"event_id": "end", "event_type": "stream.close"})))
            .await?;
    }
    Ok(text)
}

/// Repeats a request until it is answered with 200.
async fn post_until_ok(api: &Api, path: &str, body: &Value) -> anyhow::Result<()> {
    let post = async || api.post_ok(path, body).await.map(drop);
    Poller::new(RETRY_TIMEOUT).every(Duration::from_millis(100)).retry(post).await
}

/// Waits until a phone has all texts that have ended. The phone must never get an incomplete text.
async fn wait_closed_streams(phone: &mut Client, texts: &[String]) -> anyhow::Result<()> {
    let mut missing: BTreeSet<usize> = (0..texts.len()).filter(|index| should_close(*index)).collect();
    while !missing.is_empty() {
        let message = phone.next_message().await.with_context(|| format!("a phone lacks the texts {missing:?}"))?;
        let payload: Value = serde_json::from_slice(&message.payload)?;
        let index = message.client_msg_no.strip_prefix('s').and_then(|index| index.parse::<usize>().ok());
        let is_complete =
            index.and_then(|index| texts.get(index)).is_some_and(|text| payload["content"] == text.as_str());
        ensure!(is_complete, "a phone got {payload} as {}", message.client_msg_no);
        if let Some(index) = index {
            missing.remove(&index);
        }
    }
    Ok(())
}

/// Compares all texts with the history.
async fn check_history(api: &Api, texts: &[String]) -> anyhow::Result<()> {
    let mut found = 0;
    for group_index in 0..GROUPS {
        for message in api.history("reader", &group_id(group_index), 2).await? {
            let index =
                message["client_msg_no"].as_str().and_then(|name| name.strip_prefix('s')?.parse::<usize>().ok());
            let index = index.with_context(|| format!("a message of ours: {message}"))?;
            let text = STANDARD.decode(message["stream_data"].as_str().unwrap_or_default())?;
            let is_complete = texts.get(index).is_some_and(|written| written.as_bytes() == text)
                && (message["end"] == 1) == should_close(index);
            ensure!(is_complete, "text {index} is {:?}: {message}", String::from_utf8_lossy(&text));
            let payload: Value =
                serde_json::from_slice(&STANDARD.decode(message["payload"].as_str().unwrap_or_default())?)?;
            let expected = texts.get(index).filter(|_| should_close(index)).map_or("", String::as_str);
            ensure!(payload["content"] == expected, "the message of text {index} has {payload}");
            found += 1;
        }
    }
    ensure!(found == STREAMS, "{found} of {STREAMS} texts are there");
    Ok(())
}
