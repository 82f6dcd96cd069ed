//! A backend decides about messages before they are sent. It refuses and changes messages. It also hangs, dies and comes back, while clients send and
//! daemons die.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use wk_testkit::PATIENCE;
use wk_testkit::client::{Client, Login};
use wk_testkit::moderator::Moderator;
use wk_testkit::node::{Node, Options};

/// Reasons of SENDACKs.
const SUCCESS: u8 = 1;
const NOT_ALLOWED: u8 = 11;
const TRY_AGAIN: u8 = 15;

fn options(moderator: &Moderator, more: &str) -> Options {
    Options { extra: format!("hooks:\n  beforeSend:\n    url: {}\n{more}", moderator.url()) }
}

/// Returns the payloads of a group, in order.
async fn texts(node: &Node, group: &str) -> anyhow::Result<Vec<String>> {
    let history = node.api().await?.history("ann", group, 2).await?;
    let text = |message: &Value| STANDARD.decode(message["payload"].as_str().unwrap_or_default()).map(String::from_utf8);
    history.iter().map(|message| Ok(text(message)??)).collect()
}

async fn send(client: &mut Client, number: &str, payload: &[u8]) -> anyhow::Result<(u8, i64)> {
    let seq = client.send("g", 2, number, payload).await?;
    let ack = client.ack(seq).await?;
    Ok((ack.reason.0, ack.message_id))
}

/// Sends until there is a decision. A busy machine may answer "try again" after a timeout.
async fn outcome(client: &mut Client, number: &str, payload: &[u8]) -> anyhow::Result<(u8, i64)> {
    loop {
        match send(client, number, payload).await? {
            (TRY_AGAIN, _) => {}
            outcome => return Ok(outcome),
        }
    }
}

#[tokio::test]
async fn the_backend_refuses_and_changes_messages() -> anyhow::Result<()> {
    let moderator = Moderator::start()?;
    let node = Node::start(&options(&moderator, "    channelTypes: [2]\n    timeout: 3s\n    onTimeout: refuse")).await?;
    let api = node.api().await?;
    api.group("g", &["ann", "ben"]).await?;
    let mut ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp().await?, &Login::new("ben")).await?;
    assert_eq!(outcome(&mut ann, "n1", b"hi").await?.0, SUCCESS);
    assert_eq!(outcome(&mut ann, "n2", b"bad").await?.0, NOT_ALLOWED);
    let (reason, id) = outcome(&mut ann, "n3", b"damn").await?;
    assert_eq!(reason, SUCCESS);
    let asked = moderator.asked("n3");
    // The client did not get the answer and sends the message again.
    assert_eq!(outcome(&mut ann, "n3", b"damn").await?, (SUCCESS, id));
    assert_eq!(moderator.asked("n3"), asked);
    let got = [ben.message().await?, ben.message().await?].map(|message| message.payload);
    assert_eq!(got, [b"hi".to_vec(), b"****".to_vec()]);
    // Messages of the backend itself, and messages in channels for which the hook is off.
    for payload in ["bad", "good"] {
        let message = json!({"channel_id": "g", "channel_type": 2, "from_uid": "ben", "payload": STANDARD.encode(payload)});
        api.must("/message/send", &message).await?;
    }
    let seq = ann.send("ben", 1, "n4", b"bad").await?;
    assert_eq!((ann.ack(seq).await?.reason.0, moderator.asked("n4")), (SUCCESS, 0));
    assert_eq!(texts(&node, "g").await?, ["hi", "****", "good"]);
    Ok(())
}

#[tokio::test]
async fn a_hook_that_is_away_decides_as_configured() -> anyhow::Result<()> {
    let mut moderator = Moderator::start()?;
    let node = Node::start(&options(&moderator, "    timeout: 200ms")).await?;
    node.api().await?.group("g", &["ann"]).await?;
    let mut ann = Client::connect(node.tcp().await?, &Login::new("ann")).await?;
    moderator.hold(true);
    assert_eq!(send(&mut ann, "n0", b"bad 0").await?.0, SUCCESS);
    moderator.die();
    let mut n = 0;
    let mut next = async || {
        n += 1;
        anyhow::Ok(send(&mut ann, &format!("n{n}"), b"bad").await?.0)
    };
    let given_up = async || {
        assert_eq!(next().await?, SUCCESS);
        Ok((metric(&node, "wk_api_hook_away").await? == 1).then_some(()))
    };
    wk_testkit::until("a hook that is given up", given_up).await?;
    let (requests, start) = (metric(&node, "wk_api_hook_seconds_count").await?, Instant::now());
    assert!(requests >= 20, "given up after {requests} requests");
    for _ in 0..20 {
        assert_eq!(next().await?, SUCCESS);
    }
    let tests = metric(&node, "wk_api_hook_seconds_count").await? - requests;
    assert!(tests <= 1 + start.elapsed().as_secs() / 5, "it is tested every 5 s, not {tests} times in {:?}", start.elapsed());
    moderator.hold(false);
    moderator.live()?;
    wk_testkit::until("a hook that is back", async || Ok((next().await? == NOT_ALLOWED).then_some(()))).await
}

/// Returns a metric of the api.
async fn metric(node: &Node, name: &str) -> anyhow::Result<u64> {
    let manager = node.manager().await?;
    let number = async || {
        let (_, page) = manager.get("/metrics").await?;
        let line = page.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
        line.and_then(|line| line.rsplit(' ').next()).map(|number| Ok(number.parse()?)).transpose()
    };
    wk_testkit::until(name, number).await
}

/// Sends `count` messages one after the other, each until there is a decision.
async fn talk(mut client: Client, uid: &str, count: u32) -> anyhow::Result<()> {
    for n in 0..count {
        let (payload, expected) = match n % 5 {
            3 => (format!("bad {uid} {n}"), NOT_ALLOWED),
            _ => (format!("{uid} {n}"), SUCCESS),
        };
        let (reason, _) = outcome(&mut client, &format!("{uid}-{n}"), payload.as_bytes()).await?;
        anyhow::ensure!(reason == expected, "{payload}: reason {reason}");
    }
    Ok(())
}

#[tokio::test]
async fn nothing_is_lost_doubled_or_let_through_whoever_dies() -> anyhow::Result<()> {
    const USERS: [&str; 6] = ["ann", "ben", "cat", "dan", "eve", "fay"];
    const EACH: u32 = 250;
    let mut moderator = Moderator::start()?;
    let node = Node::start(&options(&moderator, "    onTimeout: refuse")).await?;
    node.api().await?.group("g", &USERS).await?;
    let mut talks = Vec::new();
    for uid in USERS {
        let client = Client::connect(node.tcp().await?, &Login::new(uid)).await?;
        talks.push(tokio::spawn(talk(client, uid, EACH)));
    }
    let count = moderator.count();
    let reaches = async |messages: usize| {
        let reached = timeout(PATIENCE, count.clone().wait_for(|count| *count >= messages)).await.map(drop);
        reached.with_context(|| format!("not asked about {messages} messages\n{}", node.story()))
    };
    reaches(100).await?;
    node.kill_and_wait("worker.channel@0").await?;
    reaches(300).await?;
    node.kill_and_wait("api@0").await?;
    reaches(500).await?;
    moderator.die();
    tokio::time::sleep(Duration::from_millis(300)).await;
    moderator.live()?;
    reaches(700).await?;
    node.kill_and_wait("api@0").await?;
    node.kill_and_wait("worker.channel@0").await?;
    for talk in talks {
        talk.await?.map_err(|err| err.context(node.story()))?;
    }
    let texts = texts(&node, "g").await?;
    for uid in USERS {
        let own: Vec<&String> = texts.iter().filter(|text| text.starts_with(uid)).collect();
        let expected: Vec<String> = (0..EACH).filter(|n| n % 5 != 3).map(|n| format!("{uid} {n}")).collect();
        assert_eq!(own, expected.iter().collect::<Vec<_>>());
    }
    assert_eq!(texts.iter().filter(|text| text.starts_with("bad")).count(), 0);
    Ok(())
}
