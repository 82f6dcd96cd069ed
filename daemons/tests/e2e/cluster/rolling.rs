//! What a rolling update relies on: the probes, and a change of `cluster.token` without an outage.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::node::Node;

use super::{POLL, TOKEN_CONFIG, edit_config, free_ports, node_options, send_during_failover, start_three_nodes};

const WHOLE: &str = "/readyz?copy=whole";

/// Status of a probe on the manager port.
async fn probe(node: &Node, path: &str) -> anyhow::Result<u16> {
    Ok(node.manager_api().await?.get(path).await.with_context(|| node.log_tail())?.0)
}

/// Waits until the node says that it is whole. Returns `wkctl nodes` of that moment.
async fn wait_whole(node: &Node) -> anyhow::Result<Value> {
    node.wait_status("listening", |status| !status.addresses.is_empty()).await?;
    POLL.until_true("a node in sync", async || Ok(probe(node, WHOLE).await? == 200))
        .await
        .with_context(|| node.log_tail())?;
    let status: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
    let nodes = status["nodes"].as_array().context("nodes")?;
    let own = nodes.iter().find(|row| row["id"] == status["node"]).context("this node")?;
    ensure!(own["state"] == "up", "{status}");
    Ok(status)
}

/// Checks the probes of a node that waits for other nodes.
async fn check_waiting(node: &Node) -> anyhow::Result<()> {
    node.wait_status("waiting", |status| status.instances.iter().any(|instance| instance.waits_for_nodes)).await?;
    let statuses = [probe(node, "/healthz").await?, probe(node, "/readyz").await?, probe(node, WHOLE).await?];
    ensure!(statuses == [200, 503, 503], "{statuses:?}");
    node.wkctl_ok(&["status", "--alive"]).await.map(drop)
}

#[tokio::test]
async fn probes_tell_waiting_from_whole_as_nodes_join() -> anyhow::Result<()> {
    let ports: Vec<u16> = free_ports().take(4).collect();
    let joiner = |index: u16| {
        let yaml = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{}\n", ports[0]);
        Node::spawn(&node_options(1001 + index, ports[usize::from(index)], &yaml))
    };
    let mut second = joiner(1)?;
    check_waiting(&second).await?;
    ensure!(probe(&second, "/readyz?copy=half").await? == 400);

    let first = Node::spawn(&node_options(1001, ports[0], &format!("  {TOKEN_CONFIG}\n")))?;
    wait_whole(&first).await?;
    let of_two = wait_whole(&second).await?;
    ensure!(of_two["votes"] == json!([1001]), "the second of two nodes is whole without a vote: {of_two}");
    let third = joiner(2)?;
    let of_three = wait_whole(&third).await?;
    ensure!(of_three["votes"] == json!([1001, 1002, 1003]) && of_three["may_fail"] == 1, "{of_three}");

    first.wkctl_ok(&["nodes", "copies", "3", "--yes"]).await?;
    let fourth = joiner(3)?;
    wait_whole(&fourth).await?;
    ensure!(fourth.api().await?.get(WHOLE).await?.0 == 200);
    second.stop().await?;
    second.respawn()?;
    wait_whole(&second).await.map(drop)
}

#[tokio::test]
async fn token_changes_in_three_rolls_while_messages_are_stored() -> anyhow::Result<()> {
    let mut nodes = start_three_nodes().await?;
    nodes[0].api().await?.create_group("g", &["ann", "bob"]).await?;
    let steps = [
        TOKEN_CONFIG,
        "token: [sixteen letters., the token from now on]",
        "token: [the token from now on, sixteen letters.]",
        "token: the token from now on",
    ];
    let mut sent = 0;
    for change in steps.windows(2) {
        for index in 0..nodes.len() {
            edit_config(&nodes[index], change[0], change[1])?;
            nodes[index].stop().await?;
            // Only the two others can store it, one of which has just been restarted with its new tokens.
            send_during_failover(&nodes[(index + 1) % 3], &format!("AAA{sent}")).await?;
            sent += 1;
            nodes[index].respawn()?;
            wait_whole(&nodes[index]).await?;
        }
    }
    ensure!(nodes[2].api().await?.history("ann", "g", 2).await?.len() == sent);
    for log in nodes.iter().map(Node::log_tail) {
        ensure!(!log.contains("cluster.token differs") && !log.contains("from now on"), "{log}");
    }
    Ok(())
}
