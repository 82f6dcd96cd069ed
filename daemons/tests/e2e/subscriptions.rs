//! A subscriber of a data channel gets all its messages, whichever process dies.

use serde_json::json;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Event, Login};
use wk_testkit::http::Api;
use wk_testkit::json_client::JsonClient;
use wk_testkit::node::{Node, NodeOptions};

const DATA_CHANNEL: u8 = 7;

async fn publish(api: &Api, channel_id: &str, payload: &str) -> anyhow::Result<()> {
    let body = json!({"from_uid": "robot", "channel_id": channel_id, "channel_type": DATA_CHANNEL, "payload": payload});
    api.post_ok("/message/send", &body).await.map(drop)
}

/// Returns channels and payloads of all messages up to this payload. After a crash messages may arrive again.
async fn receive_until(client: &mut JsonClient, payload: &[u8]) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut received = Vec::new();
    while received.last().is_none_or(|(_, last)| last != payload) {
        match client.next_event_within(TEST_TIMEOUT).await? {
            Some(Event::Message(message)) => received.push((message.channel_id, message.payload)),
            other => anyhow::bail!("no message after {received:?}, but {other:?}"),
        }
    }
    Ok(received)
}

#[tokio::test]
async fn subscription_survives_crashes_until_unsubscribe() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "workers: {push: 2}".into() }).await?;
    let api = node.api().await?;
    let mut ann = JsonClient::connect(&node.ws_url().await?, &Login::new("ann")).await?;
    assert_eq!(ann.subscribe("subscribe", "g1", 2).await?, 23);
    for channel_id in ["d1", "d2?interval=5"] {
        assert_eq!(ann.subscribe("subscribe", channel_id, DATA_CHANNEL).await?, 1);
    }
    // "1", "2", "3" and "4" as base64.
    publish(&api, "d1", "MQ==").await?;
    assert_eq!(receive_until(&mut ann, b"1").await?, [("d1".into(), b"1".to_vec())]);
    for worker in ["worker.push@0", "worker.push@1", "worker.channel@0"] {
        node.kill_and_wait_ready(worker).await?;
    }
    publish(&api, "d2", "Mg==").await?;
    assert_eq!(receive_until(&mut ann, b"2").await?.last(), Some(&("d2".into(), b"2".to_vec())));
    assert_eq!(ann.subscribe("unsubscribe", "d1", DATA_CHANNEL).await?, 1);
    publish(&api, "d1", "Mw==").await?;
    publish(&api, "d2", "NA==").await?;
    let received = receive_until(&mut ann, b"4").await?;
    assert!(received.iter().all(|(_, payload)| payload != b"3"), "nobody subscribes to it any more: {received:?}");
    Ok(())
}
