//! A response that a limit has cut says so, and only the smallest nodes have a lower limit.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::tokens::STORED_TOKENS_ONLY;

/// Creates the group `g` of ann and ben, in which ann has sent messages of 1 MB.
async fn fill_group(api: &Api, count: usize, sync_once: u8) -> anyhow::Result<()> {
    api.create_group("g", &["ann", "ben"]).await?;
    let mut message = short_message("g");
    message["payload"] = "eHh4".repeat(333_333).into();
    message["header"] = json!({"sync_once": sync_once});
    for _ in 0..count {
        api.post_ok("/message/send", &message).await?;
    }
    Ok(())
}

#[tokio::test]
async fn only_the_smallest_node_cuts_a_response_of_22_mb() -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        wk_testkit::skip("a mount namespace needs root");
        return Ok(());
    }
    let options = NodeOptions::default();
    for (memory_mib, should_cut) in [(1024, false), (512, true)] {
        let node = Node::spawn_in(Node::create_dir_with_memory_limit(memory_mib << 20)?, None, &options, &[])?;
        node.wait_state("ready").await?;
        fill_group(&node.api().await?, 1, 0).await?;
        let request = json!({"channel_id": "g", "channel_type": 2, "message_seqs": vec![1; 22]});
        let (response, is_truncated) = node.api().await?.post_and_check_truncation("/messages", &request).await?;
        let count = response["messages"].as_array().context("messages")?.len();
        assert_eq!(count < 22, should_cut, "{count} messages with {memory_mib} MiB");
        assert_eq!(response["more"], u8::from(should_cut));
        assert_eq!(is_truncated, should_cut);
    }
    Ok(())
}

/// Uses the port for clients where it can, because its limit is only 4 MiB.
#[tokio::test]
async fn cut_responses_have_a_header() -> anyhow::Result<()> {
    let extra_yaml = format!("{STORED_TOKENS_ONLY}clients: {{addr: '127.0.0.1:0'}}\nconversation: {{userMaxCount: 2}}");
    let node = Node::start(&NodeOptions { extra_yaml }).await?;
    let backend = node.api().await?;
    backend.set_token("ben", "key", 1).await?;
    let client = Api::for_user(format!("http://{}", node.listener_addr("clients").await?), "ben", "key")?;
    fill_group(&backend, 7, 0).await?;
    fill_group(&backend, 7, 1).await?;
    let has_commands =
        async || Ok(backend.post_ok("/message/sync", &json!({"uid": "ben", "limit": 1})).await? != json!([]));
    Poller::DEFAULT.until_true("waiting commands", has_commands).await?;
    let is_cut = async |api: &Api, path: &str, count: u32| {
        let request = json!({"uid": "ben", "channel_id": "g", "channel_type": 2, "limit": count, "msg_count": count,
            "channels": [{"channel_id": "g", "channel_type": 2}], "order_by_last": 1});
        api.post_and_check_truncation(path, &request).await.map(|(_, is_truncated)| is_truncated)
    };
    for (api, path) in [
        (&client, "/channel/messagesync"),
        (&client, "/message/sync"),
        (&client, "/conversation/sync"),
        (&backend, "/conversation/syncByChannels"),
        (&backend, "/conversation/syncMessages"),
    ] {
        ensure!(!is_cut(api, path, 1).await?, "{path} is complete");
        ensure!(is_cut(api, path, 7).await?, "{path} is cut");
    }

    for number in 0..5 {
        let mut request = short_message("g");
        request["is_stream"] = 1.into();
        request["client_msg_no"] = format!("stream{number}").into();
        backend.post_ok("/message/send", &request).await?;
        request["event_id"] = "1".into();
        request["event_type"] = "stream.delta".into();
        request["payload"] = json!({"kind": "text", "delta": "x".repeat(900_000)});
        backend.post_ok("/message/event", &request).await?;
    }
    ensure!(!is_cut(&client, "/channel/messagesync", 1).await?, "the text of one stream fits");
    ensure!(is_cut(&client, "/channel/messagesync", 5).await?, "the text of a stream is left out");

    for (group, should_cut) in [("second", false), ("third", true)] {
        backend.create_group(group, &["ann", "ben"]).await?;
        backend.post_ok("/message/send", &short_message(group)).await?;
        for path in ["/conversation/sync", "/conversation/channels"] {
            assert_eq!(is_cut(&backend, path, 1).await?, should_cut, "{path} with the {group} chat");
        }
    }
    Ok(())
}

fn short_message(group: &str) -> Value {
    json!({"from_uid": "ann", "channel_id": group, "channel_type": 2, "payload": "aGk="})
}
