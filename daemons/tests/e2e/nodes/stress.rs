//! Three nodes under stress: an outage of the backend, a burst of requests, a slow disk, and a crash.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use wk_testkit::sink::Sink;

use super::*;
use crate::clients::lab::{SECRET, token};

#[tokio::test]
async fn waiting_events_survive_the_drain_and_removal_of_their_node() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let sink = Sink::start().await?;
    sink.answer(429);
    let [mut first, second, third] = three_with(&format!("webhook: {{httpAddr: '{}', focusEvents: [msg.offline]}}\n", sink.url())).await?;
    first.api().await?.group("g", &["ann", "bob"]).await?;
    for _ in 0..10 {
        send(&first, "b25l").await?;
    }
    let waiting = async |node: &Node| {
        let shown: Value = serde_json::from_slice(&node.wkctl(&["webhooks", "-o", "json"]).await?.stdout).unwrap_or_default();
        anyhow::Ok(shown.get("endpoints").unwrap_or(&shown)[0]["waiting"].as_u64())
    };
    until("stored events", async || Ok(waiting(&first).await? >= Some(10))).await?;
    first.must_wkctl(&["nodes", "drain", "1001"]).await?;
    let successor = served([(&second, 1002), (&third, 1003)]).await?;
    until("a removal", async || Ok(successor.wkctl(&["nodes", "remove", "1001"]).await?.status.success())).await?;
    first.kill_all().await?;
    until("the same lag on the next node", async || Ok(waiting(successor).await? >= Some(10))).await?;

    sink.answer(200);
    let all_arrived = |events: &[Value]| (1..=10).all(|seq| events.iter().any(|event| event["message_seq"] == seq));
    until("all events", async || Ok(all_arrived(&sink.events("msg.offline")))).await.with_context(|| successor.story())?;
    until("an empty spool", async || Ok(waiting(successor).await? == Some(0))).await
}

#[tokio::test]
async fn three_thousand_lists_at_once_are_answered_by_a_node_that_forwards_them() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let [first, copy, _third] = three_with(&format!("tokenAuthOn: true\nclients: {{addr: '127.0.0.1:0', secret: {SECRET}}}\n")).await?;
    first.api().await?.group("g", &["ann", "bob"]).await?;
    let (address, mut apps) = (copy.address("clients").await?, Vec::new());
    for number in 0..3_000 {
        let login = STANDARD.encode(format!("u{number}:{}", token(&format!("u{number}"), &json!({}))));
        let head = format!("POST /conversation/sync HTTP/1.1\r\nHost: im\r\nAuthorization: Basic {login}\r\nContent-Length: 15\r\n\r\n");
        apps.push((TcpStream::connect(&address).await?, head + r#"{"msg_count":1}"#));
    }
    let list = async |(mut app, request): (TcpStream, String)| {
        let mut status = [0; 12];
        app.write_all(request.as_bytes()).await?;
        app.read_exact(&mut status).await?;
        std::io::Result::Ok(&status == b"HTTP/1.1 200")
    };
    let (lists, sent) = tokio::join!(join_all(apps.into_iter().map(list)), send(&copy, "b25l"));
    let answered = lists.iter().filter(|list| matches!(list, Ok(true))).count();
    ensure!(answered == 3_000, "only {answered} apps got their list: {}", copy.story());
    sent.context("a backend at the same node")
}

#[tokio::test]
async fn a_copy_with_a_slow_disk_reports_it_and_its_clients_can_still_send() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let [first, _second, mut slow] = three_with("mode: test\n").await?;
    slow.stop().await?;
    slow.set_env("WK_FAULT_WRITE_DELAY_MS", "2100");
    slow.spawn_again()?;
    let reported = |node: &Value| node["id"] == 1003 && node["cannot_store"].as_str().is_some_and(|why| why.contains("for each write"));
    until("a report", async || Ok(nodes(&first).await?.iter().any(reported))).await.with_context(|| slow.story())?;
    slow.wait_overall("ready").await?;
    let api = slow.api().await?;
    for path in ["/readyz", "/route"] {
        until(path, async || Ok(api.get(path).await?.0 == 503)).await?;
    }
    let mut ann = Client::connect(slow.tcp().await?, &Login::new("ann")).await?;
    let sent = ann.send("bob", 1, "no1", b"one").await?;
    ensure!(ann.ack(sent).await?.reason.is_success(), "{}", slow.story());
    Ok(())
}

#[tokio::test]
async fn clients_of_other_nodes_stay_connected_when_the_serving_node_crashes_and_starts_again() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let [mut first, second, third] = three().await?;
    let mut ann = Client::connect(second.tcp().await?, &Login::new("ann")).await?;
    let mut bob = Client::connect(third.tcp().await?, &Login::new("bob")).await?;
    first.kill_all().await?;
    first.restart().await?;
    served([(&first, 1001), (&second, 1002), (&third, 1003)]).await?;
    until("a stored message", async || {
        let sent = ann.send("bob", 1, "no1", b"one").await?;
        Ok(ann.ack(sent).await?.reason.is_success())
    })
    .await?;
    hears(&mut bob, "one").await.with_context(|| first.story())
}
