//! The command `messagesExpired`.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::client::{Client, Login};
use wk_testkit::moderator::FakeModerator;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::webhook_sink::WebhookSink;

use super::{message, send, texts};
use crate::cluster::start_three_nodes_with_env;

/// Waits until exactly these messages were announced, each as `id/type/sequence`. Returns the `client_msg_no`s of the
/// commands.
async fn wait_expired(client: &mut Client, expected: &[&str]) -> anyhow::Result<Vec<String>> {
    let mut missing: BTreeSet<&str> = expected.iter().copied().collect();
    let mut msg_nos = Vec::new();
    while !missing.is_empty() {
        let received = client.next_message().await?;
        let payload: Value = serde_json::from_slice(&received.payload)?;
        if payload["cmd"] != "messagesExpired" {
            continue;
        }
        assert_eq!(received.message_seq, 0, "it is not stored");
        let param = &payload["param"];
        for seq in param["message_seqs"].as_array().into_iter().flatten() {
            let name = format!("{}/{}/{seq}", param["channel_id"].as_str().unwrap_or_default(), param["channel_type"]);
            assert!(expected.contains(&&*name), "{name} is not in {expected:?}");
            missing.remove(&*name);
        }
        msg_nos.push(received.client_msg_no);
    }
    Ok(msg_nos)
}

#[tokio::test]
async fn online_members_learn_of_expired_messages_also_after_a_crash() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let moderator = FakeModerator::start()?;
    let extra_yaml = format!(
        "webhook: {{httpAddr: '{}', focusEvents: [msg.offline]}}\nhooks: {{beforeSend: {{url: '{}'}}}}",
        sink.url(),
        moderator.url()
    );
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    api.create_group("team", &["ann", "ben", "eve"]).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;

    // Neither a deletion before the deadline nor an expired command is announced.
    send(&api, "team", "deleted", 3_600).await?;
    api.post_ok("/messages/delete", &json!({"channel_id": "team", "channel_type": 2, "message_seqs": [1]})).await?;
    let mut command = message("team", "command", 1);
    command["header"]["sync_once"] = json!(1);
    api.post_ok("/message/send", &command).await?;
    send(&api, "team", "second", 1).await?;
    send(&api, "team", "third", 1).await?;
    for channel_type in [1, 10, 11] {
        let mut to_ben = message("ben", "brief", 1);
        to_ben["channel_type"] = json!(channel_type);
        api.post_ok("/message/send", &to_ben).await?;
    }
    let for_ben = ["team/2/2", "team/2/3", "ann/1/1", "ben/10/1", "ann@ben/11/1"];
    wait_expired(&mut ann, &["team/2/2", "team/2/3", "ben/1/1", "ben/11/1"]).await?;
    for msg_no in wait_expired(&mut ben, &for_ben).await? {
        assert_eq!(moderator.request_count(&msg_no), 0);
    }
    assert_eq!(api.post_ok("/conversation/sync", &json!({"uid": "eve", "msg_count": 1})).await?, json!([]));

    // The number alone does not keep a command from the hook.
    let mut lookalike = message("team", "wk.reaction.expiry.1", 0);
    lookalike["header"] = json!({"no_persist": 1, "sync_once": 1});
    api.post_ok("/message/send", &lookalike).await?;
    let is_checked = async || Ok(moderator.request_count("wk.reaction.expiry.1") > 0);
    Poller::DEFAULT.until_true("the request to the hook", is_checked).await?;

    // The message expires while the api hangs. The next api may repeat the last commands.
    send(&api, "team", "unnoticed", 1).await?;
    let deleted_ms = unix_ms() + 1_500;
    let hung_pid = Pid::from_raw(node.instance("api@0").await?.pid.try_into()?);
    kill(hung_pid, Signal::SIGSTOP)?;
    Poller::DEFAULT.until_true("the deadline", async || Ok(unix_ms() > deleted_ms)).await?;
    // The supervisor may have found the hang, and killed the process already.
    kill(hung_pid, Signal::SIGKILL).ok();
    loop {
        let payload: Value = serde_json::from_slice(&ben.next_message().await?.payload)?;
        if payload["param"]["message_seqs"].as_array().is_some_and(|seqs| seqs.contains(&json!(4))) {
            break;
        }
    }

    Poller::DEFAULT.retry(async || send(&api, "team", "last", 0).await).await?;
    let pushed = sink.wait_events("msg.offline", |events| texts(events).contains(&"last")).await?;
    assert!(texts(&pushed).iter().all(|msg_no| !msg_no.starts_with("wk.")), "{pushed:?}");
    Ok(())
}

#[tokio::test]
async fn messages_that_expire_during_a_failover_are_announced() -> anyhow::Result<()> {
    let [mut first, second, third] = start_three_nodes_with_env("", [&[], &[], &[]]).await?;
    let api = second.api().await?;
    let groups: Vec<String> = (0..8).map(|number| format!("group{number}")).collect();
    for group in &groups {
        Poller::DEFAULT.retry(async || api.create_group(group, &["ben"]).await).await?;
    }
    let mut ben = Client::connect(third.tcp_addr().await?, &Login::new("ben")).await?;
    try_join_all(groups.iter().map(|group| send(&api, group, "brief", 2))).await?;
    first.kill_all().await?;
    let expected: Vec<String> = groups.iter().map(|group| format!("{group}/2/1")).collect();
    wait_expired(&mut ben, &expected.iter().map(String::as_str).collect::<Vec<_>>()).await.map(drop)
}
