//! Backends that read numbers as doubles, such as those in JavaScript, can tell messages apart.

use std::collections::HashSet;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::message_ids::time_ms;

/// Number of messages of each sender.
const MESSAGES_PER_SENDER: usize = 30;

/// Number of different values that `JSON.parse` returns for the ids of these messages.
fn distinct_f64_ids<'a>(messages: impl IntoIterator<Item = &'a Value>) -> usize {
    messages
        .into_iter()
        .filter_map(|message| message["message_id"].as_f64())
        .map(f64::to_bits)
        .collect::<HashSet<_>>()
        .len()
}

#[tokio::test]
async fn message_ids_stay_distinct_as_f64() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let node = Node::start(&NodeOptions { extra_yaml: format!("webhook:\n  httpAddr: \"{}\"", sink.url()) }).await?;
    let api = node.api().await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    api.create_group("g1", &["ann", "ben"]).await?;
    let mut responses = Vec::new();
    for n in 0..MESSAGES_PER_SENDER {
        let before_ms = unix_ms();
        let message = json!({"from_uid": "ben", "channel_id": "g1", "channel_type": 2, "payload": "eA=="});
        responses.push(api.post_ok("/message/send", &message).await?["data"].clone());
        let seq = ann.send("g1", 2, &format!("n{n}"), b"x").await?;
        responses.push(json!({"message_id": ann.wait_ack(seq).await?.message_id}));
        for response in responses.iter().rev().take(2) {
            let id_time_ms = time_ms(response["message_id"].as_i64().context("an id")?);
            ensure!(
                (before_ms..=unix_ms()).contains(&id_time_ms),
                "the id says {id_time_ms}, it was sent after {before_ms}"
            );
        }
    }
    let notified = sink
        .wait_messages(|messages| messages.len() >= 2 * MESSAGES_PER_SENDER)
        .await
        .map_err(|e| e.context(node.log_tail()))?;
    let stored = api.history("ann", "g1", 2).await?;
    ensure!(
        (distinct_f64_ids(&responses), distinct_f64_ids(&notified), distinct_f64_ids(&stored))
            == (2 * MESSAGES_PER_SENDER, 2 * MESSAGES_PER_SENDER, 2 * MESSAGES_PER_SENDER),
        "{responses:?}"
    );
    Ok(())
}
