//! A subscriber of a data channel gets all its messages, whichever process dies.

use serde_json::json;
use wk_testkit::PATIENCE;
use wk_testkit::client::{Event, Login};
use wk_testkit::http::Api;
use wk_testkit::json::JsonClient;
use wk_testkit::node::{Node, Options};

const DATA: u8 = 7;

async fn publish(api: &Api, channel_id: &str, payload: &str) -> anyhow::Result<()> {
    let body = json!({"from_uid": "robot", "channel_id": channel_id, "channel_type": DATA, "payload": payload});
    api.must("/message/send", &body).await.map(drop)
}

/// Returns channels and payloads of all messages up to this payload. After a crash messages may arrive again.
async fn upto(client: &mut JsonClient, payload: &[u8]) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut got = Vec::new();
    while got.last().is_none_or(|(_, last)| last != payload) {
        match client.next_within(PATIENCE).await? {
            Some(Event::Message(message)) => got.push((message.channel_id, message.payload)),
            other => anyhow::bail!("no message after {got:?}, but {other:?}"),
        }
    }
    Ok(got)
}

#[tokio::test]
async fn subscribers_get_data_through_crashes_until_they_unsubscribe() -> anyhow::Result<()> {
    let node = Node::start(&Options { extra: "workers: {push: 2}".into() }).await?;
    let api = node.api().await?;
    let mut ann = JsonClient::connect(&node.ws().await?, &Login::new("ann")).await?;
    assert_eq!(ann.subscribe("subscribe", "g1", 2).await?, 23);
    for channel_id in ["d1", "d2?interval=5"] {
        assert_eq!(ann.subscribe("subscribe", channel_id, DATA).await?, 1);
    }
    // "1", "2", "3" and "4" as base64.
    publish(&api, "d1", "MQ==").await?;
    assert_eq!(upto(&mut ann, b"1").await?, [("d1".into(), b"1".to_vec())]);
    for worker in ["worker.push@0", "worker.push@1", "worker.channel@0"] {
        node.kill_and_wait(worker).await?;
    }
    publish(&api, "d2", "Mg==").await?;
    assert_eq!(upto(&mut ann, b"2").await?.last(), Some(&("d2".into(), b"2".to_vec())));
    assert_eq!(ann.subscribe("unsubscribe", "d1", DATA).await?, 1);
    publish(&api, "d1", "Mw==").await?;
    publish(&api, "d2", "NA==").await?;
    let got = upto(&mut ann, b"4").await?;
    assert!(got.iter().all(|(_, payload)| payload != b"3"), "nobody subscribes to it any more: {got:?}");
    Ok(())
}
