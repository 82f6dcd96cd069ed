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
use wk_testkit::node::{Node, Options};

/// Number of texts that are streamed at the same time. They are spread over `GROUPS` groups.
const STREAMS: usize = 100;
const GROUPS: usize = 10;
/// Number of words in a text, and the pause between two words.
const WORDS: usize = 60;
const PAUSE: Duration = Duration::from_millis(100);
/// Time for which an event is repeated until it is answered.
const ANSWERED_WITHIN: Duration = Duration::from_secs(60);
const VICTIMS: [&str; 5] = ["worker.channel@0", "api@0", "cluster@0", "worker.push@0", "worker.channel@0"];
/// Pause between two kills. Unsaved events are held by the channel worker and by the api. When one of them dies, the events must be saved before the
/// other one is killed.
const APART: Duration = Duration::from_millis(300);

/// Writes texts on one node while `deaths` of its processes are killed.
pub(crate) async fn run(deaths: usize) -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let api = node.api().await?;
    for number in 0..GROUPS {
        api.group(&group(number), &["phone"]).await?;
    }
    // Phones use protocol version 4, which has no events.
    let mut phone = Client::connect(node.tcp().await?, &Login { version: 4, ..Login::new("phone") }).await?;
    let kills = async {
        let mut pace = tokio::time::interval_at(tokio::time::Instant::now() + APART, APART);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for victim in VICTIMS.iter().cycle().take(deaths) {
            pace.tick().await;
            node.kill_and_wait(victim).await?;
        }
        Ok(())
    };
    let writers = try_join_all((0..STREAMS).map(|number| write(&api, number)));
    let all = async {
        let (texts, ()) = tokio::try_join!(writers, kills)?;
        check(&api, &texts).await?;
        hear(&mut phone, &texts).await?;
        node.kill_and_wait("worker.channel@0").await?;
        check(&api, &texts).await.context("after one more death")
    };
    all.await.map_err(|err| err.context(node.story()))
}

fn group(number: usize) -> String {
    format!("g{}", number % GROUPS)
}

/// Whether the test closes the stream of this text. Half of the texts stay open.
fn ends(number: usize) -> bool {
    number % 2 == 1
}

/// Sends one text word by word, and returns it.
async fn write(api: &Api, number: usize) -> anyhow::Result<String> {
    let message = json!({"channel_id": group(number), "channel_type": 2, "client_msg_no": format!("s{number}")});
    let with = |more: Value| {
        let mut body = message.clone();
        body.as_object_mut().into_iter().for_each(|body| body.extend(more.as_object().cloned().unwrap_or_default()));
        body
    };
    let start = with(json!({"from_uid": "robot", "is_stream": 1, "payload": STANDARD.encode(r#"{"content":""}"#)}));
    until_answered(api, "/message/send", &start).await?;
    let mut pace = tokio::time::interval(PAUSE);
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut text = String::new();
    for word in 0..WORDS {
        pace.tick().await;
        let delta = format!("{word} ");
        let payload = json!({"kind": "text", "delta": delta});
        let event = with(json!({"event_id": format!("e{word}"), "event_type": "stream.delta", "payload": payload}));
        until_answered(api, "/message/event", &event).await?;
        text.push_str(&delta);
    }
    if ends(number) {
        until_answered(api, "/message/event", &with(json!({"event_id": "end", "event_type": "stream.close"}))).await?;
    }
    Ok(text)
}

/// Repeats a request until it is answered with 200.
async fn until_answered(api: &Api, path: &str, body: &Value) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + ANSWERED_WITHIN;
    let mut again = tokio::time::interval(Duration::from_millis(100));
    loop {
        again.tick().await;
        match api.post(path, body).await {
            Ok((200, _)) => return Ok(()),
            answer => ensure!(tokio::time::Instant::now() < deadline, "POST {path} {body} still answers {answer:?}"),
        }
    }
}

/// Waits until a phone has all texts that have ended. The phone must never get an incomplete text.
async fn hear(phone: &mut Client, texts: &[String]) -> anyhow::Result<()> {
    let mut missing: BTreeSet<usize> = (0..texts.len()).filter(|number| ends(*number)).collect();
    while !missing.is_empty() {
        let message = phone.message().await.with_context(|| format!("a phone lacks the texts {missing:?}"))?;
        let payload: Value = serde_json::from_slice(&message.payload)?;
        let number = message.client_msg_no.strip_prefix('s').and_then(|number| number.parse::<usize>().ok());
        let whole = number.and_then(|number| texts.get(number)).is_some_and(|text| payload["content"] == text.as_str());
        ensure!(whole, "a phone got {payload} as {}", message.client_msg_no);
        if let Some(number) = number {
            missing.remove(&number);
        }
    }
    Ok(())
}

/// Compares all texts with the history.
async fn check(api: &Api, texts: &[String]) -> anyhow::Result<()> {
    let mut seen = 0;
    for first in 0..GROUPS {
        for message in api.history("reader", &group(first), 2).await? {
            let number = message["client_msg_no"].as_str().and_then(|name| name.strip_prefix('s')?.parse::<usize>().ok());
            let number = number.with_context(|| format!("a message of ours: {message}"))?;
            let text = STANDARD.decode(message["stream_data"].as_str().unwrap_or_default())?;
            let whole = texts.get(number).is_some_and(|written| written.as_bytes() == text) && (message["end"] == 1) == ends(number);
            ensure!(whole, "text {number} is {:?}: {message}", String::from_utf8_lossy(&text));
            let payload: Value = serde_json::from_slice(&STANDARD.decode(message["payload"].as_str().unwrap_or_default())?)?;
            let expected = texts.get(number).filter(|_| ends(number)).map_or("", String::as_str);
            ensure!(payload["content"] == expected, "the message of text {number} has {payload}");
            seen += 1;
        }
    }
    ensure!(seen == STREAMS, "{seen} of {STREAMS} texts are there");
    Ok(())
}
