//! Three nodes under stress: an outage of the backend, a burst of requests, a slow disk, and a crash.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use wk_testkit::webhook_sink::WebhookSink;

use super::*;
use crate::client_api::fixture::signed_token;

#[tokio::test]
async fn spooled_events_survive_node_drain_and_removal() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    sink.set_status(429);
    let [mut first, second, third] =
        start_three_nodes_with(&format!("webhook: {{httpAddr: '{}', focusEvents: [msg.offline]}}\n", sink.url()))
            .await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    for _ in 0..10 {
        send(&first, "b25l").await?;
    }
    let backlog = async |node: &Node| {
        let webhooks: Value =
            serde_json::from_slice(&node.wkctl(&["webhooks", "-o", "json"]).await?.stdout).unwrap_or_default();
        anyhow::Ok(webhooks.get("endpoints").unwrap_or(&webhooks)[0]["waiting"].as_u64())
    };
    POLL.until_true("stored events", async || Ok(backlog(&first).await? >= Some(10))).await?;
    first.wkctl_ok(&["nodes", "drain", "1001"]).await?;
    let successor = wait_serving_node([(&second, 1002), (&third, 1003)]).await?;
    POLL.until_true("a removal", async || Ok(successor.wkctl(&["nodes", "remove", "1001"]).await?.status.success()))
        .await?;
    first.kill_all().await?;
    POLL.until_true("the same lag on the next node", async || Ok(backlog(successor).await? >= Some(10))).await?;

    sink.set_status(200);
    let all_arrived = |events: &[Value]| (1..=10).all(|seq| events.iter().any(|event| event["message_seq"] == seq));
    POLL.until_true("all events", async || Ok(all_arrived(&sink.events("msg.offline"))))
        .await
        .with_context(|| successor.log_tail())?;
    POLL.until_true("an empty spool", async || Ok(backlog(successor).await? == Some(0))).await
}

#[tokio::test]
async fn follower_handles_3000_concurrent_syncs() -> anyhow::Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let [first, follower, _third] = start_three_nodes_with("clients: {addr: '127.0.0.1:0'}\n").await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    sync_concurrently(&follower, r#"{"msg_count":1}"#).await?;
    // A request for a page is forwarded to the serving node.
    sync_concurrently(&follower, r#"{"msg_count":1,"page":1}"#).await?;
    // So is one that names 10,000 chats with the longest ids.
    let url = format!("http://{}", follower.listener_addr("clients").await?);
    let ann = wk_testkit::http::Api::for_user(url, "ann", &signed_token("ann", &json!({})))?;
    let names: Vec<_> = (0..10_000).map(|number| format!("{number:0>512}:2:1")).collect();
    let chats = ann.post_ok("/conversation/sync", &json!({"msg_count": 1, "last_msg_seqs": names.join("|")})).await?;
    ensure!(chats[0]["channel_id"] == "g", "{chats}");
    Ok(())
}

/// 3,000 apps ask for their conversations at once, while a backend sends a message.
async fn sync_concurrently(follower: &Node, body: &str) -> anyhow::Result<()> {
    let address = follower.listener_addr("clients").await?;
    let mut connections = Vec::new();
    for index in 0..3_000 {
        let credentials = STANDARD.encode(format!("u{index}:{}", signed_token(&format!("u{index}"), &json!({}))));
        let head = format!(
            "POST /conversation/sync HTTP/1.1\r\nHost: im\r\nAuthorization: Basic {credentials}\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        connections.push((TcpStream::connect(&address).await?, head + body));
    }
    let sync_conversations = async |(mut stream, request): (TcpStream, String)| {
        let mut status = [0; 12];
        stream.write_all(request.as_bytes()).await?;
        stream.read_exact(&mut status).await?;
        std::io::Result::Ok(&status == b"HTTP/1.1 200")
    };
    let (results, send_result) =
        tokio::join!(join_all(connections.into_iter().map(sync_conversations)), send(follower, "b25l"));
    let succeeded = results.iter().filter(|result| matches!(result, Ok(true))).count();
    ensure!(succeeded == 3_000, "only {succeeded} apps got their list for {body}: {}", follower.log_tail());
    send_result.context("a backend at the same node")
}

#[tokio::test]
async fn slow_disk_replica_reports_it_and_clients_can_send() -> anyhow::Result<()> {
    let [first, _second, mut slow] = start_three_nodes().await?;
    slow.stop().await?;
    slow.set_env("WK_FAULT_WRITE_DELAY_MS", "2100");
    slow.respawn()?;
    let is_reported = |node: &Value| {
        node["id"] == 1003 && node["cannot_store"].as_str().is_some_and(|reason| reason.contains("for each write"))
    };
    POLL.until_true("a report", async || Ok(list_nodes(&first).await?.iter().any(is_reported)))
        .await
        .with_context(|| slow.log_tail())?;
    wait_spread(&first, &[1001, 1002], SHARD_COUNT).await.with_context(|| first.log_tail())?;
    let generation = slow.instance("gateway@0").await?.generation;
    let Err(error) = send_through_slow_node(&slow, &first).await else { return Ok(()) };
    // The node is marked as down once if its shard has stalled, even just after that shard has left. Its daemons then
    // restart, and clients reconnect. No other failure is accepted.
    let has_restarted = async || Ok(slow.instance("gateway@0").await?.generation > generation);
    POLL.until_true("a restart of the gateway", has_restarted).await.context(error)?;
    send_through_slow_node(&slow, &first).await
}

/// Waits until node 1003 has no shard and asks for no clients. It must still serve a client that connects.
async fn send_through_slow_node(slow: &Node, serving: &Node) -> anyhow::Result<()> {
    let is_settled = |node: &Value| node["id"] == 1003 && node["homes"] == 0 && node["down"] == false;
    for via in [slow, serving] {
        POLL.until_true("the end of the move", async || Ok(list_nodes(via).await?.iter().any(is_settled)))
            .await
            .with_context(|| via.log_tail())?;
    }
    slow.wait_state("ready").await?;
    let api = slow.api().await?;
    for path in ["/readyz", "/route"] {
        POLL.until_true(path, async || Ok(api.get(path).await?.0 == 503)).await?;
    }
    let mut ann = Client::connect(slow.tcp_addr().await?, &Login::new("ann")).await?;
    let client_seq = ann.send("bob", 1, "no1", b"one").await?;
    ensure!(ann.wait_ack(client_seq).await?.reason.is_success(), "{}", slow.log_tail());
    Ok(())
}

#[tokio::test]
async fn slow_disks_on_all_nodes_allow_a_drain_and_a_failover() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let delay_file = dir.path().join("write-delay-ms");
    let env = [("WK_FAULT_WRITE_DELAY_MS", path_str(&delay_file)?)];
    let [first, mut second, third] = start_three_nodes_with_env("", [&env; 3]).await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    std::fs::write(&delay_file, "700")?;
    let is_slow = |problem: &Value| problem["text"].as_str().is_some_and(|text| text.contains("for each write"));
    let status = async || anyhow::Ok(serde_json::from_str::<Value>(&third.wkctl_ok(&["nodes", "-o", "json"]).await?)?);
    POLL.until_true("three slow disks", async || {
        send(&first, "b25l").await.ok();
        Ok(status().await?["troubles"].as_array().into_iter().flatten().filter(|problem| is_slow(problem)).count() == 3)
    })
    .await?;

    let output = first.wkctl_ok(&["nodes", "drain", "1001"]).await?;
    ensure!(!output.contains("failed over"), "{output}");
    second.kill_all().await?;
    wait_spread(&third, &[1003], SHARD_COUNT).await.with_context(|| third.log_tail())?;
    POLL.until_true("shards that work", async || Ok(status().await?["outages"] == json!([]))).await?;
    send_during_failover(&third, "dHdv").await
}

#[tokio::test]
async fn follower_clients_survive_serving_node_restart() -> anyhow::Result<()> {
    let [mut first, second, third] = start_three_nodes().await?;
    let mut ann = Client::connect(second.tcp_addr().await?, &Login::new("ann")).await?;
    let mut bob = Client::connect(third.tcp_addr().await?, &Login::new("bob")).await?;
    first.kill_all().await?;
    first.restart().await?;
    wait_serving_node([(&first, 1001), (&second, 1002), (&third, 1003)]).await?;
    POLL.until_true("a stored message", async || {
        let client_seq = ann.send("bob", 1, "no1", b"one").await?;
        Ok(ann.wait_ack(client_seq).await?.reason.is_success())
    })
    .await?;
    wait_message(&mut bob, "one").await.with_context(|| first.log_tail())
}
