//! A backend decides about messages before they are sent. It refuses and changes messages. It also hangs, dies and
//! comes back, while clients send and daemons die.

use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Client, Login};
use wk_testkit::moderator::FakeModerator;
use wk_testkit::node::{Node, NodeOptions};

/// Reasons of SENDACKs.
const SUCCESS: u8 = 1;
const NOT_ALLOWED: u8 = 11;
const TRY_AGAIN: u8 = 15;

fn hook_options(moderator: &FakeModerator, extra_yaml: &str) -> NodeOptions {
    NodeOptions { extra_yaml: format!("hooks:\n  beforeSend:\n    url: {}\n{extra_yaml}", moderator.url()) }
}

/// Returns the payloads of a group, in order.
async fn history_texts(node: &Node, group: &str) -> anyhow::Result<Vec<String>> {
    let history = node.api().await?.history("ann", group, 2).await?;
    let text =
        |message: &Value| STANDARD.decode(message["payload"].as_str().unwrap_or_default()).map(String::from_utf8);
    history.iter().map(|message| Ok(text(message)??)).collect()
}

async fn send(client: &mut Client, client_msg_no: &str, payload: &[u8]) -> anyhow::Result<(u8, i64)> {
    let seq = client.send("g", 2, client_msg_no, payload).await?;
    let ack = client.wait_ack(seq).await?;
    Ok((ack.reason.0, ack.message_id))
}

/// Sends until there is a decision. A busy machine may answer "try again" after a timeout.
async fn send_until_decided(client: &mut Client, client_msg_no: &str, payload: &[u8]) -> anyhow::Result<(u8, i64)> {
    loop {
        match send(client, client_msg_no, payload).await? {
            (TRY_AGAIN, _) => {}
            outcome => return Ok(outcome),
        }
    }
}

#[tokio::test]
async fn hook_refuses_and_rewrites_messages() -> anyhow::Result<()> {
    let moderator = FakeModerator::start()?;
    let node =
        Node::start(&hook_options(&moderator, "    channelTypes: [2]\n    timeout: 3s\n    onTimeout: refuse")).await?;
    let api = node.api().await?;
    api.create_group("g", &["ann", "ben"]).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;
    assert_eq!(send_until_decided(&mut ann, "n1", b"hi").await?.0, SUCCESS);
    assert_eq!(send_until_decided(&mut ann, "n2", b"bad").await?.0, NOT_ALLOWED);
    let (reason, id) = send_until_decided(&mut ann, "n3", b"damn").await?;
    assert_eq!(reason, SUCCESS);
    let request_count = moderator.request_count("n3");
    // The client did not get the answer and sends the message again.
    assert_eq!(send_until_decided(&mut ann, "n3", b"damn").await?, (SUCCESS, id));
    assert_eq!(moderator.request_count("n3"), request_count);
    let received = [ben.next_message().await?, ben.next_message().await?].map(|message| message.payload);
    assert_eq!(received, [b"hi".to_vec(), b"****".to_vec()]);
    // Messages of the backend itself, and messages in channels for which the hook is off.
    for payload in ["bad", "good"] {
        let message =
            json!({"channel_id": "g", "channel_type": 2, "from_uid": "ben", "payload": STANDARD.encode(payload)});
        api.post_ok("/message/send", &message).await?;
    }
    let seq = ann.send("ben", 1, "n4", b"bad").await?;
    assert_eq!((ann.wait_ack(seq).await?.reason.0, moderator.request_count("n4")), (SUCCESS, 0));
    assert_eq!(history_texts(&node, "g").await?, ["hi", "****", "good"]);
    Ok(())
}

#[tokio::test]
async fn unavailable_hook_uses_configured_fallback() -> anyhow::Result<()> {
    let mut moderator = FakeModerator::start()?;
    let node = Node::start(&hook_options(&moderator, "    timeout: 200ms")).await?;
    node.api().await?.create_group("g", &["ann"]).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    moderator.set_hanging(true);
    assert_eq!(send(&mut ann, "n0", b"bad 0").await?.0, SUCCESS);
    moderator.stop();
    let mut n = 0;
    let mut send_next = async || {
        n += 1;
        anyhow::Ok(send(&mut ann, &format!("n{n}"), b"bad").await?.0)
    };
    let is_hook_down = async || {
        assert_eq!(send_next().await?, SUCCESS);
        Ok((metric(&node, "wk_api_hook_away").await? == 1).then_some(()))
    };
    wk_testkit::wait_until("a hook that is given up", is_hook_down).await?;
    let requests = metric(&node, "wk_api_hook_seconds_count").await?;
    let start = Instant::now();
    assert!(requests >= 20, "given up after {requests} requests");
    for _ in 0..20 {
        assert_eq!(send_next().await?, SUCCESS);
    }
    let probes = metric(&node, "wk_api_hook_seconds_count").await? - requests;
    assert!(
        probes <= 1 + start.elapsed().as_secs() / 5,
        "it is tested every 5 s, not {probes} times in {:?}",
        start.elapsed()
    );
    moderator.set_hanging(false);
    moderator.listen()?;
    wk_testkit::wait_until("a hook that is back", async || Ok((send_next().await? == NOT_ALLOWED).then_some(()))).await
}

/// Returns a metric of the api.
async fn metric(node: &Node, name: &str) -> anyhow::Result<u64> {
    let manager = node.manager_api().await?;
    let read_value = async || {
        let (_, page) = manager.get("/metrics").await?;
        let line = page.lines().find(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
        line.and_then(|line| line.rsplit(' ').next()).map(|value| Ok(value.parse()?)).transpose()
    };
    wk_testkit::wait_until(name, read_value).await
}

/// Sends `count` messages one after the other, each until there is a decision.
async fn send_many(mut client: Client, uid: &str, count: u32) -> anyhow::Result<()> {
    for n in 0..count {
        let (payload, expected) = match n % 5 {
            3 => (format!("bad {uid} {n}"), NOT_ALLOWED),
            _ => (format!("{uid} {n}"), SUCCESS),
        };
        let (reason, _) = send_until_decided(&mut client, &format!("{uid}-{n}"), payload.as_bytes()).await?;
        anyhow::ensure!(reason == expected, "{payload}: reason {reason}");
    }
    Ok(())
}

#[tokio::test]
async fn hook_verdicts_hold_exactly_once_despite_kills() -> anyhow::Result<()> {
    const USERS: [&str; 6] = ["ann", "ben", "cat", "dan", "eve", "fay"];
    const MESSAGES_PER_USER: u32 = 250;
    let mut moderator = FakeModerator::start()?;
    let node = Node::start(&hook_options(&moderator, "    onTimeout: refuse")).await?;
    node.api().await?.create_group("g", &USERS).await?;
    let mut senders = Vec::new();
    for uid in USERS {
        let client = Client::connect(node.tcp_addr().await?, &Login::new(uid)).await?;
        senders.push(tokio::spawn(send_many(client, uid, MESSAGES_PER_USER)));
    }
    let count_rx = moderator.watch_message_count();
    let wait_count = async |messages: usize| {
        let reached = timeout(TEST_TIMEOUT, count_rx.clone().wait_for(|count| *count >= messages)).await.map(drop);
        reached.with_context(|| format!("not asked about {messages} messages\n{}", node.log_tail()))
    };
    wait_count(100).await?;
    node.kill_and_wait_ready("worker.channel@0").await?;
    wait_count(300).await?;
    node.kill_and_wait_ready("api@0").await?;
    wait_count(500).await?;
    moderator.stop();
    tokio::time::sleep(Duration::from_millis(300)).await;
    moderator.listen()?;
    wait_count(700).await?;
    node.kill_and_wait_ready("api@0").await?;
    node.kill_and_wait_ready("worker.channel@0").await?;
    for sender in senders {
        sender.await?.map_err(|err| err.context(node.log_tail()))?;
    }
    let texts = history_texts(&node, "g").await?;
    for uid in USERS {
        let user_texts: Vec<&String> = texts.iter().filter(|text| text.starts_with(uid)).collect();
        let expected: Vec<String> =
            (0..MESSAGES_PER_USER).filter(|n| n % 5 != 3).map(|n| format!("{uid} {n}")).collect();
        assert_eq!(user_texts, expected.iter().collect::<Vec<_>>());
    }
    assert_eq!(texts.iter().filter(|text| text.starts_with("bad")).count(), 0);
    Ok(())
}
