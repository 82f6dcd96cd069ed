//! Tests `datasource.pull`: the node reads the members of channels from the backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink;

/// Answer of the backend to each command. A command without an entry fails.
type Responses = Arc<Mutex<BTreeMap<&'static str, Value>>>;

async fn send_once(client: &mut Client, group: &str, client_msg_no: &str) -> anyhow::Result<u8> {
    let seq = client.send(group, 2, client_msg_no, b"hi").await?;
    Ok(client.wait_ack(seq).await?.reason.0)
}

/// Like [`send_once`], but repeats the message while a busy machine answers "try again".
async fn send_until_decided(client: &mut Client, group: &str, client_msg_no: &str) -> anyhow::Result<u8> {
    loop {
        match send_once(client, group, client_msg_no).await? {
            15 => {}
            reason => return Ok(reason),
        }
    }
}

#[tokio::test]
async fn members_are_pulled_from_datasource() -> anyhow::Result<()> {
    let responses: Responses = Arc::default();
    let handler_responses = Arc::clone(&responses);
    let handler = move |request: &Value| {
        let responses = handler_responses.lock();
        let is_known = request["data"]["channel_id"] == "g" || request["cmd"] == "getSystemUIDs";
        let response = responses.get(request["cmd"].as_str()?).cloned();
        response.map(|response| if is_known { response } else { Value::Null })
    };
    let url = webhook_sink::start_datasource(handler).await?;
    let extra_yaml = format!("datasource:\n  addr: {url}\n  pull: [channelInfo, subscribers, blacklist]");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;
    let mut eve = Client::connect(node.tcp_addr().await?, &Login::new("eve")).await?;
    assert_eq!(send_once(&mut ann, "g", "n0").await?, 15, "a failing backend gives \"try again\", not \"no member\"");

    let responses_for = |uids: Value| {
        BTreeMap::from([
            ("getSystemUIDs", json!([])),
            ("getChannelInfo", json!({"large": 0, "ban": 0, "disband": 0})),
            ("getSubscribers", uids),
            ("getBlacklist", json!(["eve"])),
        ])
    };
    *responses.lock() = responses_for(json!(["ann", "ben", "eve"]));
    let mut counter = 0;
    let try_send = async || {
        counter += 1;
        Ok(Some(send_once(&mut ann, "g", &format!("a{counter}")).await?).filter(|reason| *reason != 15))
    };
    assert_eq!(wk_testkit::wait_until("an answer of the backend", try_send).await?, 1);
    assert_eq!(ben.next_message().await?.from_uid, "ann");
    assert_eq!(
        [send_until_decided(&mut ben, "g", "n1").await?, send_until_decided(&mut eve, "g", "n2").await?],
        [1, 4]
    );
    assert_eq!(send_until_decided(&mut ann, "unknown", "n3").await?, 3);

    // The stored rows remain when the backend fails. A restarted worker asks again, and only differences are written.
    responses.lock().clear();
    node.kill_and_wait_ready("worker.channel@0").await?;
    assert_eq!(send_until_decided(&mut ben, "g", "n4").await?, 1);
    *responses.lock() = responses_for(json!(["ann"]));
    node.kill_and_wait_ready("worker.channel@0").await?;
    let is_ben_removed = async || {
        counter += 1;
        Ok((send_once(&mut ben, "g", &format!("b{counter}")).await? == 3).then_some(()))
    };
    wk_testkit::wait_until("the new list", is_ben_removed).await?;
    assert_eq!(send_until_decided(&mut ann, "g", "n5").await?, 1);
    Ok(())
}
