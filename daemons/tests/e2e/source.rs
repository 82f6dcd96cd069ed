//! Tests `datasource.pull`: the node reads the members of channels from the backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};
use wk_testkit::sink;

/// Answer of the backend to each command. A command without an entry fails.
type Lists = Arc<Mutex<BTreeMap<&'static str, Value>>>;

async fn reason(client: &mut Client, group: &str, number: &str) -> anyhow::Result<u8> {
    let seq = client.send(group, 2, number, b"hi").await?;
    Ok(client.ack(seq).await?.reason.0)
}

/// Like [`reason`], but repeats the message while a busy machine answers "try again".
async fn outcome(client: &mut Client, group: &str, number: &str) -> anyhow::Result<u8> {
    loop {
        match reason(client, group, number).await? {
            15 => {}
            outcome => return Ok(outcome),
        }
    }
}

#[tokio::test]
async fn members_come_from_the_backend() -> anyhow::Result<()> {
    let lists: Lists = Arc::default();
    let known = Arc::clone(&lists);
    let answer = move |question: &Value| {
        let lists = known.lock();
        let mine = question["data"]["channel_id"] == "g" || question["cmd"] == "getSystemUIDs";
        let answer = lists.get(question["cmd"].as_str()?).cloned();
        answer.map(|answer| if mine { answer } else { Value::Null })
    };
    let url = sink::source(answer).await?;
    let extra = format!("datasource:\n  addr: {url}\n  pull: [channelInfo, subscribers, blacklist]");
    let node = Node::start(&Options { extra }).await?;
    let mut ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp().await?, &Login::new("ben")).await?;
    let mut eve = Client::connect(node.tcp().await?, &Login::new("eve")).await?;
    assert_eq!(reason(&mut ann, "g", "n0").await?, 15, "a failing backend gives \"try again\", not \"no member\"");

    let members = |uids: Value| {
        BTreeMap::from([
            ("getSystemUIDs", json!([])),
            ("getChannelInfo", json!({"large": 0, "ban": 0, "disband": 0})),
            ("getSubscribers", uids),
            ("getBlacklist", json!(["eve"])),
        ])
    };
    *lists.lock() = members(json!(["ann", "ben", "eve"]));
    let mut number = 0;
    let answered = async || {
        number += 1;
        Ok(Some(reason(&mut ann, "g", &format!("a{number}")).await?).filter(|reason| *reason != 15))
    };
    assert_eq!(wk_testkit::until("an answer of the backend", answered).await?, 1);
    assert_eq!(ben.message().await?.from_uid, "ann");
    assert_eq!([outcome(&mut ben, "g", "n1").await?, outcome(&mut eve, "g", "n2").await?], [1, 4]);
    assert_eq!(outcome(&mut ann, "unknown", "n3").await?, 3);

    // The stored rows remain when the backend fails. A restarted worker asks again, and only differences are written.
    lists.lock().clear();
    node.kill_and_wait("worker.channel@0").await?;
    assert_eq!(outcome(&mut ben, "g", "n4").await?, 1);
    *lists.lock() = members(json!(["ann"]));
    node.kill_and_wait("worker.channel@0").await?;
    let gone = async || {
        number += 1;
        Ok((reason(&mut ben, "g", &format!("b{number}")).await? == 3).then_some(()))
    };
    wk_testkit::until("the new list", gone).await?;
    assert_eq!(outcome(&mut ann, "g", "n5").await?, 1);
    Ok(())
}
