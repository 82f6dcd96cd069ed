//! A stored message is not refused when its client repeats it, and a refused one can be sent again.

use serde_json::json;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::moderator::FakeModerator;
use wk_testkit::node::{Node, NodeOptions};
use wk_types::Reason;

async fn send(client: &mut Client, client_msg_no: &str) -> anyhow::Result<Reason> {
    let seq = client.send("g", 2, client_msg_no, b"hi").await?;
    Ok(client.wait_ack(seq).await?.reason)
}

#[tokio::test]
async fn repetition_gets_the_outcome_of_the_log() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let connect = async || Client::connect(node.tcp_addr().await?, &Login::new("ann")).await;
    assert_eq!(send(&mut connect().await?, "stored").await?, Reason::SUCCESS);
    let user = json!({"uid": "ann"});
    let member = json!({"channel_id": "g", "channel_type": 2, "subscribers": ["ann"]});
    for (forbid, allow, body, reason) in [
        ("/user/mute", "/user/unmute", user, Reason::SEND_BAN),
        ("/channel/subscriber_remove", "/channel/subscriber_add", member, Reason::SUBSCRIBER_NOT_EXIST),
    ] {
        api.post_ok(forbid, &body).await?;
        assert_eq!(send(&mut connect().await?, "stored").await?, Reason::SUCCESS);
        let mut ann = connect().await?;
        assert_eq!(send(&mut ann, forbid).await?, reason);
        assert_eq!(send(&mut ann, "stored").await?, Reason::SUCCESS);
        api.post_ok(allow, &body).await?;
        assert_eq!(send(&mut ann, forbid).await?, Reason::SUCCESS);
    }
    assert_eq!(api.history("ben", "g", 2).await?.len(), 3);
    Ok(())
}

#[tokio::test]
async fn refusals_and_acknowledgements_arrive_in_order() -> anyhow::Result<()> {
    let moderator = FakeModerator::start()?;
    let extra_yaml = format!("hooks:\n  beforeSend:\n    url: {}\n    timeout: 3s", moderator.url());
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    node.api().await?.create_group("g", &["ann"]).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut expected = Vec::new();
    for (n, payload) in ["good", "bad"].repeat(20).into_iter().enumerate() {
        expected.push((ann.send("g", 2, &n.to_string(), payload.as_bytes()).await?, payload == "good"));
    }
    for expected in expected {
        let Event::Ack(ack) = ann.next_event().await? else { anyhow::bail!("not a SENDACK") };
        assert_eq!((ack.client_seq, ack.reason.is_success()), expected);
    }
    Ok(())
}
