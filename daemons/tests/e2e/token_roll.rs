//! While a reload turns tokens on, the stricter of the gateway's and the user worker's settings decides each login.

use anyhow::ensure;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_types::Reason;

const USER_WORKERS: [&str; 3] = ["worker.user@0", "worker.user@1", "worker.user@2"];
/// Number of uids that are tried, so that each user worker gets some.
const USERS: usize = 30;

async fn start_without_tokens() -> anyhow::Result<Node> {
    Node::start(&NodeOptions { extra_yaml: "tokenAuthOn: false\nworkers: {user: 3}".into() }).await
}

fn turn_tokens_on(node: &Node) -> anyhow::Result<()> {
    let file = node.dir().join("wukongim.yaml");
    let text = std::fs::read_to_string(&file)?.replace("tokenAuthOn: false", "tokenAuthOn: true");
    Ok(std::fs::write(&file, text)?)
}

async fn user_worker_generations(node: &Node) -> anyhow::Result<Vec<u64>> {
    let mut generations = Vec::new();
    for name in USER_WORKERS {
        generations.push(node.instance(name).await?.generation);
    }
    Ok(generations)
}

/// Checks that users and visitors are refused without a token, and admitted with one.
async fn check_tokens_are_required(node: &Node) -> anyhow::Result<()> {
    let api = node.api().await?;
    let addr = node.tcp_addr().await?;
    for uid in (0..USERS).flat_map(|n| [format!("u{n}"), format!("v{n}___vstr")]) {
        let stranger = Client::try_connect(addr, &Login::without_token(&uid)).await?;
        ensure!(stranger.connack.reason == Reason::AUTH_FAIL, "{uid}: {:?}", stranger.connack.reason);
        api.set_token(&uid, "key", 0).await?;
        Client::connect(addr, &Login { token: "key".into(), ..Login::new(&uid) }).await?;
    }
    Ok(())
}

#[tokio::test]
async fn new_gateway_requires_tokens_before_the_workers_are_rolled() -> anyhow::Result<()> {
    let node = start_without_tokens().await?;
    let generations = user_worker_generations(&node).await?;
    turn_tokens_on(&node)?;
    node.wkctl_ok(&["reload"]).await?;
    node.kill_and_wait_ready("gateway@0").await?;

    check_tokens_are_required(&node).await.map_err(|err| err.context(node.log_tail()))?;
    ensure!(user_worker_generations(&node).await? == generations, "a user worker has got the new settings");
    Ok(())
}

#[tokio::test]
async fn roll_to_tokens_keeps_connected_clients() -> anyhow::Result<()> {
    let node = start_without_tokens().await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::without_token("ann")).await?;
    turn_tokens_on(&node)?;
    node.wkctl_ok(&["reload", "--apply"]).await?;
    node.wait_status("up to date", |s| s.instances.iter().all(|i| i.pending_restart.is_empty())).await?;

    check_tokens_are_required(&node).await.map_err(|err| err.context(node.log_tail()))?;
    let client_seq = ann.send("ben", 1, "n", b"hi").await?;
    assert_eq!(ann.wait_ack(client_seq).await?.reason, Reason::SUCCESS);
    ann.ping().await?;
    assert_eq!(ann.next_event().await?, Event::Pong);
    Ok(())
}
