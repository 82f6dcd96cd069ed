//! Messages that expire while their shard has no leader. A slow disk makes their deletion take a while.

use anyhow::ensure;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use wk_os::clock::unix_ms;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::webhook_sink::WebhookSink;

use super::{message, send, texts, wait_history};
use crate::cluster::start_three_nodes_with_env;

const WRITE_DELAY_ENV: &str = "WK_FAULT_WRITE_DELAY_MS";

/// Sum of the series of a counter that have this label. The counter must exist.
async fn counter(node: &Node, name: &str, label: &str) -> anyhow::Result<u64> {
    let page = node.manager_api().await?.get("/metrics").await?.1;
    let series = page.lines().filter(|line| line.starts_with(name) && line.contains(label));
    let values: Vec<u64> = series.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
    ensure!(!values.is_empty(), "there is no {name} with {label}");
    Ok(values.iter().sum())
}

/// On a busy machine the deletions can take longer than reads wait. Such reads must be counted.
async fn late_reads(node: &Node) -> anyhow::Result<u64> {
    Poller::DEFAULT.retry(async || counter(node, "wk_cluster_expiry_late_reads_total", "kind=\"read\"").await).await
}

/// Waits until the messages that are stored now with this lifetime have expired.
async fn outlast(expire_s: u32) -> anyhow::Result<()> {
    let deadline_ms = unix_ms() + i64::from(expire_s) * 1_000;
    Poller::DEFAULT.until_true("the deadline", async || Ok(unix_ms() > deadline_ms)).await
}

#[tokio::test]
async fn start_serves_no_overdue_message() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    sink.set_status(503);
    let webhook = format!("webhook: {{httpAddr: '{}', focusEvents: [msg.notify, msg.offline]}}", sink.url());
    let extra_yaml = format!("mode: test\ncluster: {{slotGroupCount: 1}}\n{webhook}");
    let mut node = Node::start(&NodeOptions { extra_yaml }).await?;
    let api = node.api().await?;
    let to_ben = |from_uid: &str, text: &str, expire_s| {
        let mut body = message("ben", text, expire_s);
        body["from_uid"] = json!(from_uid);
        body["channel_type"] = json!(1);
        body
    };
    let codes: Vec<Value> = (0..100).map(|shop| to_ben(&format!("shop{shop}"), "secret", 3)).collect();
    try_join_all(codes.iter().map(|code| api.post_ok("/message/send", code))).await?;
    let sync = json!({"uid": "ben", "msg_count": 1});
    api.post_ok("/conversation/sync", &sync).await?;
    node.kill_all().await?;
    outlast(3).await?;

    sink.set_status(200);
    node.set_env(WRITE_DELAY_ENV, "100");
    node.restart().await?;
    let api = node.api().await?;
    Poller::DEFAULT.until_true("readiness", async || Ok(api.get("/readyz").await?.0 == 200)).await?;
    let chats = api.post_ok("/conversation/sync", &sync).await?;
    assert!(!chats.to_string().contains("secret") || late_reads(&node).await? > 0, "{chats}");

    api.post_ok("/message/send", &to_ben("ann", "last", 86_400)).await?;
    for event in ["msg.notify", "msg.offline"] {
        let events = sink.wait_events(event, |events| texts(events).contains(&"last")).await?;
        assert!(!texts(&events).contains(&"secret"), "{event}");
    }
    let late_before = late_reads(&node).await?;
    assert!(!api.post_ok("/conversation/sync", &sync).await?.to_string().contains("secret"));
    assert_eq!(late_reads(&node).await?, late_before, "the shard has caught up");
    assert_eq!(counter(&node, "wk_cluster_expiry_late_reads_total", "kind=\"event\"").await?, 0);
    Ok(())
}

#[tokio::test]
async fn failover_serves_no_overdue_message() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let delay_file = dir.path().join("write-delay-ms");
    let env = [(WRITE_DELAY_ENV, &*delay_file.to_string_lossy())];
    let [mut first, second, mut third] = start_three_nodes_with_env("", [&[], &env, &env]).await?;
    let api = second.api().await?;
    let groups: Vec<String> = (0..8).map(|number| format!("group{number}")).collect();
    let mut groups_of_first = Vec::new();
    let count_appends = async || counter(&first, "wk_cluster_requests_total", "kind=\"append\"").await;
    for group in &groups {
        let appends_before = count_appends().await?;
        Poller::DEFAULT.retry(async || send(&api, group, "lasting", 86_400).await).await?;
        if count_appends().await? > appends_before {
            groups_of_first.push(group);
        }
    }
    ensure!(!groups_of_first.is_empty(), "the first node leads none of the groups");
    try_join_all(groups.iter().map(|group| send(&api, group, "brief", 1))).await?;
    // No other node may lead before the deadline.
    second.signal_all(Signal::SIGSTOP)?;
    third.signal_all(Signal::SIGSTOP)?;
    first.kill_all().await?;
    std::fs::write(&delay_file, "200")?;
    outlast(1).await?;
    second.signal_all(Signal::SIGCONT)?;
    third.signal_all(Signal::SIGCONT)?;

    // For each group, one of the two nodes is a follower.
    check_first_histories(&[&second, &third], &groups_of_first).await?;
    std::fs::remove_file(&delay_file)?;
    for group in &groups {
        wait_history(&third.api().await?, group, &["lasting"]).await?;
    }

    // The second node keeps its terms while it has no quorum.
    for group in &groups {
        Poller::DEFAULT.retry(async || send(&api, group, "later", 2).await).await?;
    }
    third.kill_all().await?;
    std::fs::write(&delay_file, "200")?;
    // Its leases last 5 s.
    outlast(7).await?;
    let groups: Vec<&String> = groups.iter().collect();
    let survivors = [&second];
    // The reads are already waiting when the quorum returns.
    tokio::try_join!(third.restart(), check_first_histories(&survivors, &groups))?;
    Ok(())
}

/// The first history that each node serves has no overdue message, unless a late read was counted.
async fn check_first_histories(nodes: &[&Node], groups: &[&String]) -> anyhow::Result<()> {
    let check = async |node: &Node, group: &str| {
        let history = Poller::DEFAULT.retry(async || node.api().await?.history("ben", group, 2).await).await?;
        if texts(&history) != ["lasting"] {
            let late_counts = try_join_all(nodes.iter().map(|node| late_reads(node))).await?;
            ensure!(late_counts.iter().any(|count| *count > 0), "{group} has {:?}", texts(&history));
        }
        anyhow::Ok(())
    };
    try_join_all(groups.iter().flat_map(|group| nodes.iter().map(|node| check(node, group)))).await?;
    Ok(())
}
