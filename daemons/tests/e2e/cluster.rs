//! Several whole nodes, set up as in `cluster.md`. Each owns some shards, and keeps replicas of all. One
//! of them is the serving node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_lifecycle::NodeLease;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::poll::Poller;
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::shards::wait_spread;

mod acknowledged_files;
mod auto_ids;
mod last_backup;
mod outage_page;
mod problems;
mod repair;
mod restore;
mod rolling;
mod scale;
mod search_index;
mod single_node;
mod spread;
mod stress;

/// Longer than usual, because all three nodes start on one machine, next to other tests.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Poller = Poller::new(CLUSTER_TIMEOUT).every(Duration::from_millis(100));
const TOKEN_CONFIG: &str = "token: sixteen letters.";
/// Raft timeouts so long that a busy machine does not lose its leader.
const SLOW_RAFT_CONFIG: &str = "raft:\n  heartbeat: 500ms\n  electionMin: 2s\n  electionMax: 5s\n";
/// Few groups, because the programs of the development profile need much time for each.
const SHARD_COUNT: u64 = 4;

/// Returns ports for other nodes. They stay reserved while their node is stopped.
fn free_ports() -> impl Iterator<Item = u16> {
    std::iter::from_fn(|| ReservedPort::new().ok()).map(ReservedPort::leak)
}

fn node_options(id: u16, port: u16, extra_yaml: &str) -> NodeOptions {
    NodeOptions {
        extra_yaml: format!(
            "mode: test\n{SLOW_RAFT_CONFIG}cluster:\n  nodeId: {id}\n  slotGroupCount: {SHARD_COUNT}\n  \
             addr: tcp://127.0.0.1:{port}\n{extra_yaml}"
        ),
    }
}

/// Changes the configuration file of a node, like an operator.
pub(crate) fn edit_config(node: &Node, from: &str, to: &str) -> anyhow::Result<()> {
    let file = node.dir().join("wukongim.yaml");
    let text = std::fs::read_to_string(&file)?;
    ensure!(text.contains(from), "{from} is missing in {text}");
    Ok(std::fs::write(file, text.replacen(from, to, 1))?)
}

async fn send(node: &Node, payload_base64: &str) -> anyhow::Result<()> {
    let message = json!({ "channel_id": "g", "channel_type": 2, "from_uid": "ann", "payload": payload_base64 });
    node.api().await?.post_ok("/message/send", &message).await.map(drop)
}

/// Like [`send`], and repeats the request while the shards of a lost node get other owners.
async fn send_during_failover(node: &Node, payload_base64: &str) -> anyhow::Result<()> {
    let message = json!({
        "channel_id": "g", "channel_type": 2, "from_uid": "ann", "payload": payload_base64,
        "client_msg_no": payload_base64,
    });
    let api = node.api().await?;
    POLL.until_true("a stored message", async || Ok(api.post("/message/send", &message).await?.0 == 200)).await
}

/// Returns the nodes in the output of `wkctl nodes`.
async fn list_nodes(node: &Node) -> anyhow::Result<Vec<Value>> {
    let status: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
    status["nodes"].as_array().cloned().context("nodes")
}

/// Whether this node serves.
fn is_serving(node: &Node, id: u16) -> bool {
    NodeLease::read(&node.runtime_dir()).is_some_and(|lease| lease.is_held_by(id))
}

/// Starts the nodes 1001 to 1003, and waits until each has all data and some shards. The first one serves.
pub(crate) async fn start_three_nodes() -> anyhow::Result<[Node; 3]> {
    start_three_nodes_with("").await
}

/// Like [`start_three_nodes`], with these lines in the configuration of each node.
async fn start_three_nodes_with(extra_yaml: &str) -> anyhow::Result<[Node; 3]> {
    start_three_nodes_with_env(extra_yaml, [&[]; 3]).await
}

/// Like [`start_three_nodes_with`], with additional environment variables for each node.
pub(crate) async fn start_three_nodes_with_env(
    extra_yaml: &str,
    env: [&[(&str, &str)]; 3],
) -> anyhow::Result<[Node; 3]> {
    let mut ports = free_ports();
    let mut next_port = || ports.next().context("a free port");
    let first_port = next_port()?;
    let first_options = node_options(1001, first_port, &format!("  {TOKEN_CONFIG}\n{extra_yaml}"));
    let join_config = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{first_port}\n{extra_yaml}");
    let all = [
        Node::start_with_env(&first_options, env[0]).await?,
        Node::start_with_env(&node_options(1002, next_port()?, &join_config), env[1]).await?,
        Node::start_with_env(&node_options(1003, next_port()?, &join_config), env[2]).await?,
    ];
    let polling = POLL.until_true("nodes in sync", async || {
        let nodes = list_nodes(&all[0]).await?;
        let is_in_sync =
            |node: &Value| node["state"] == "up" && node["waits_for"] == json!([]) && node["entries_behind"] == 0;
        Ok(nodes.len() == 3 && nodes.iter().all(is_in_sync))
    });
    polling.await.with_context(|| all[0].log_tail())?;
    wait_spread(&all[0], &[1001, 1002, 1003], SHARD_COUNT).await.with_context(|| all[0].log_tail())?;
    Ok(all)
}

/// Waits for the node that serves.
pub(crate) async fn wait_serving_node<const N: usize>(nodes: [(&Node, u16); N]) -> anyhow::Result<&Node> {
    let find = async || {
        for (node, id) in nodes {
            if is_serving(node, id) && node.api().await?.get("/health").await.is_ok_and(|response| response.0 == 200) {
                return Ok(Some(node));
            }
        }
        Ok(None)
    };
    POLL.until("a node that serves", find).await
}

#[tokio::test]
async fn replicas_join_fail_over_and_restore_all_data() -> anyhow::Result<()> {
    let mut ports = free_ports();
    let mut next_port = || ports.next().context("a free port");
    let first_port = next_port()?;
    let mut first = Node::start(&node_options(1001, first_port, "external:\n  tcpAddr: im.example.com:5100\n")).await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    send(&first, "b25l").await?;
    ensure!(first.wkctl_ok(&["nodes"]).await?.contains("This node is alone"));
    let first_backup = first.dir().join("before.tar");
    first.wkctl_ok(&["backup", path_str(&first_backup)?]).await?;
    edit_config(&first, "  nodeId: 1001\n", &format!("  nodeId: 1001\n  {TOKEN_CONFIG}\n"))?;
    first.wkctl_ok(&["reload", "--apply"]).await?;

    let join_config = |token: &str| {
        format!("  {token}\n  seed: 1001@127.0.0.1:{first_port}\nexternal:\n  tcpAddr: copy.example.com:5100\n")
    };
    let second = Node::spawn(&node_options(1002, next_port()?, &join_config("token: of another cluster.")))?;
    let wait_for_reason = POLL.until_true("a reason", async || {
        let output = second.wkctl(&["why", "cluster"]).await?;
        Ok(String::from_utf8_lossy(&output.stdout).contains("cluster.token differs between the two nodes"))
    });
    wait_for_reason.await.with_context(|| second.log_tail())?;
    let refused = second.wkctl(&["nodes"]).await?;
    ensure!(
        String::from_utf8_lossy(&refused.stderr).contains("this node has not started yet: it waits for other nodes"),
        "{refused:?}"
    );
    edit_config(&second, "token: of another cluster.", TOKEN_CONFIG)?;
    second.wkctl_ok(&["reload", "--apply"]).await?;
    second.wait_state("ready").await?;
    let third = Node::start(&node_options(1003, next_port()?, &join_config(TOKEN_CONFIG))).await?;
    send(&first, "dHdv").await?;
    let polling = POLL.until_true("three nodes in sync", async || {
        let nodes = list_nodes(&first).await?;
        Ok(nodes.len() == 3
            && nodes.iter().all(|node| {
                node["state"] == "up"
                    && node["waits_for"] == json!([])
                    && node["groups_missing"] == 0
                    && node["entries_behind"] == 0
            }))
    });
    polling.await.with_context(|| format!("{}{}{}", first.log_tail(), second.log_tail(), third.log_tail()))?;
    wait_spread(&first, &[1001, 1002, 1003], SHARD_COUNT).await.with_context(|| first.log_tail())?;

    for follower in [&second, &third] {
        let api = follower.api().await?;
        let (code, route) = api.get("/route").await?;
        ensure!(code == 200 && route.contains("copy.example.com:5100"), "each node names itself: {code} {route}");
        ensure!(
            api.get("/health").await?.0 == 200 && api.history("ann", "g", 2).await?.len() == 2,
            "a follower answers requests"
        );
        let nodes = list_nodes(follower).await?;
        let is_expected = |node: &Value| node["serves"] == (node["id"] == 1001) && node["copies"] == SHARD_COUNT;
        ensure!(nodes.len() == 3 && nodes.iter().all(is_expected), "{nodes:?}");
        for list in ["webhooks", "plugins"] {
            follower.wkctl_ok(&[list]).await.context("the node that serves answers")?;
        }
    }
    ensure!(first.api().await?.history("ann", "g", 2).await?.len() == 2);

    // On a busy machine the first response comes before the end. A repeated request waits for it.
    let erase = async || first.api().await?.post_ok("/user/erase", &json!({ "uid": "cat" })).await;
    POLL.until_true("the end of the erasure", async || Ok(erase().await?["done"] == true)).await?;
    let erasure_report = first.api().await?.get("/user/erase?uid=cat").await?;
    ensure!(erasure_report.1.contains("\"done\":true"), "{erasure_report:?}");
    let read_api_file = |node: &Node, name: &str| std::fs::read(node.dir().join("data/api").join(name)).ok();
    POLL.until_true("what the api keeps on all nodes", async || {
        let is_replicated = |name| {
            [&second, &third].iter().all(|follower| {
                read_api_file(follower, name).is_some_and(|text| read_api_file(&first, name) == Some(text))
            })
        };
        Ok(["ledger", "jwt.secret"].into_iter().all(is_replicated))
    })
    .await?;

    // The machine that served is lost permanently. Another node serves, with all stored data.
    let newest = first.api().await?.post_ok("/message/search", &json!({"uid": "ann", "limit": 1})).await?;
    let older = json!({"uid": "ann", "cursor": newest["next_cursor"]});
    let older_page = first.api().await?.post_ok("/message/search", &older).await?;
    ensure!(older_page["messages"].as_array().is_some_and(|messages| messages.len() == 1), "{older_page}");
    first.kill_all().await?;
    let successor = wait_serving_node([(&second, 1002), (&third, 1003)])
        .await
        .with_context(|| format!("{}{}", second.log_tail(), third.log_tail()))?;
    ensure!(successor.api().await?.post_ok("/message/search", &older).await? == older_page);
    ensure!(successor.api().await?.history("ann", "g", 2).await?.len() == 2);
    ensure!(
        successor.api().await?.get("/user/erase?uid=cat").await? == erasure_report,
        "an erasure has its proof on each node"
    );
    send_during_failover(successor, "dHJl").await?;
    // The lost node comes back as a follower.
    first.restart().await?;
    POLL.until_true("the one that is back rests", async || {
        Ok(!is_serving(&first, 1001) && first.api().await?.get("/route").await?.0 == 200)
    })
    .await?;
    first.stop().await?;
    let last_backup = third.dir().join("after.tar");
    third.wkctl_ok(&["backup", path_str(&last_backup)?]).await?;
    drop((first, second));
    let restored = Node::start_restored(
        &[&last_backup],
        &NodeOptions { extra_yaml: format!("cluster:\n  slotGroupCount: {SHARD_COUNT}\n") },
    )
    .await?;
    ensure!(restored.api().await?.history("ann", "g", 2).await?.len() == 3, "{}", restored.log_tail());
    Ok(())
}

/// Waits for a message. Messages from the last moment before a crash may arrive twice, with the same id.
async fn wait_message(client: &mut Client, text: &str) -> anyhow::Result<()> {
    while client.next_message().await?.payload != text.as_bytes() {}
    Ok(())
}

/// Uses only the commands in `docs/operate/cluster.md`.
#[tokio::test]
async fn lost_replica_is_replaced_by_new_node() -> anyhow::Result<()> {
    let mut ports = free_ports();
    let mut next_port = || ports.next().context("a free port");
    let first_port = next_port()?;
    let first = Node::start(&node_options(1001, first_port, &format!("  {TOKEN_CONFIG}\n"))).await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    send(&first, "b25l").await?;
    let join_config = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{first_port}\n");
    let wait_in_sync = async |log_tail: &dyn Fn() -> String, ids: [u16; 2]| {
        let polling = POLL.until_true("nodes in sync", async || {
            let nodes = list_nodes(&first).await?;
            let is_in_sync =
                |node: &Value| node["state"] == "up" && node["groups_missing"] == 0 && node["entries_behind"] == 0;
            Ok(nodes.iter().map(|node| node["id"].as_u64()).eq(ids.map(|id| Some(id.into())))
                && nodes.iter().all(is_in_sync))
        });
        polling.await.with_context(|| format!("{}{}", first.log_tail(), log_tail()))
    };
    let mut lost = Node::start(&node_options(1002, next_port()?, &join_config)).await?;
    wait_in_sync(&|| lost.log_tail(), [1001, 1002]).await?;
    lost.kill_all().await?;
    POLL.until_true("the loss", async || {
        Ok(list_nodes(&first).await?.iter().any(|node| node["id"] == 1002 && node["state"] == "away"))
    })
    .await?;

    let refused = first.wkctl(&["nodes", "upgrade"]).await?;
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && output.contains("wkctl nodes remove 1002"), "{output}");
    first.wkctl_ok(&["nodes", "remove", "1002"]).await?;
    let unknown = first.wkctl(&["nodes", "remove", "1002"]).await?;
    ensure!(!unknown.status.success() && String::from_utf8_lossy(&unknown.stderr).contains("there is no node 1002"));
    send(&first, "dHdv").await?;

    let mut second =
        Node::start(&node_options(1003, next_port()?, &format!("{join_config}connIdleTime: 5m\n"))).await?;
    wait_in_sync(&|| second.log_tail(), [1001, 1003]).await?;
    let wait_settings_diff = async |keys: Value| {
        let polling = POLL.until_true("settings that differ", async || {
            let nodes = list_nodes(&first).await?;
            Ok(nodes.iter().map(|node| &node["settings_unlike"]).eq([&json!([]), &keys]))
        });
        polling.await.with_context(|| format!("{}{}", first.log_tail(), second.log_tail()))
    };
    wait_settings_diff(json!(["connIdleTime"])).await?;
    edit_config(&second, "connIdleTime: 5m\n", "")?;
    second.wkctl_ok(&["reload", "--apply"]).await?;
    wait_settings_diff(json!([])).await?;
    let upgraded = first.wkctl_ok(&["nodes", "upgrade"]).await?;
    ensure!(upgraded.contains("already uses all available features"), "{upgraded}");
    // The second of two members does not vote, so it gets no shards.
    wait_spread(&first, &[1001], SHARD_COUNT).await?;
    ensure!(first.api().await?.history("ann", "g", 2).await?.len() == 2);

    // Only the log of the killed node has the removal. If that entry is known to be committed, the next start fails.
    // Otherwise the other node refuses it.
    first.wkctl_ok(&["nodes", "remove", "1003"]).await?;
    wait_removal_shown(&second).await?;
    second.kill_all().await?;
    second.respawn()?;
    if second.wait_started().await? {
        return wait_removal_shown(&second).await;
    }
    ensure!(second.wait_exit().await? == Some(100), "{}", second.log_tail());
    ensure!(std::fs::read_to_string(second.dir().join("supervisor.out"))?.contains("it was removed"));
    Ok(())
}

async fn wait_removal_shown(node: &Node) -> anyhow::Result<()> {
    POLL.until_true("the removal", async || Ok(node.wkctl_ok(&["nodes"]).await?.contains("was removed"))).await
}

/// Checks that the status, `drain` and `stop` of a node name the dead voters 1001 and 1004.
async fn check_stop_is_discouraged(node: &Node, id: &str) -> anyhow::Result<()> {
    let remedy = "Stop no node yet: start nodes 1001 and 1004, or remove them with `wkctl nodes remove 1001`";
    for command in ["nodes", "status"] {
        POLL.until_true(remedy, async || Ok(node.wkctl_ok(&[command]).await?.contains(remedy))).await?;
    }
    for command in [&["stop", "--dry-run"][..], &["nodes", "drain", id]] {
        let check = async || {
            let output = node.wkctl(command).await?;
            let warning = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "{output:?}");
            ensure!(warning.contains(&format!("warning: the quorum needs node {id}")), "{output:?}");
            ensure!(warning.contains(remedy), "{output:?}");
            Ok(())
        };
        POLL.retry(check).await?;
    }
    node.wkctl_ok(&["nodes", "resume", id]).await.map(drop)
}

/// The fourth and the fifth node get shards too. Two of five nodes may die at once, even the one that serves. An
/// operator then removes the lost nodes, and the others continue as three.
#[tokio::test]
async fn cluster_grows_to_five_and_shrinks_to_three() -> anyhow::Result<()> {
    let mut ports = free_ports();
    let mut next_port = || ports.next().context("a free port");
    let first_port = next_port()?;
    let mut first = Node::start(&node_options(1001, first_port, &format!("  {TOKEN_CONFIG}\n"))).await?;
    first.api().await?.create_group("g", &["ann", "bob"]).await?;
    let join_config = format!("  {TOKEN_CONFIG}\n  seed: 1001@127.0.0.1:{first_port}\n");
    // The nodes in `voters` are the only voters, and have complete replicas.
    let wait_in_sync = async |node: &Node, voters: &[u16]| {
        POLL.until_true("nodes in sync", async || {
            let status: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
            let nodes = status["nodes"].as_array().context("nodes")?;
            let is_in_sync =
                |node: &Value| node["state"] == "up" && node["waits_for"] == json!([]) && node["entries_behind"] == 0;
            Ok(status["votes"] == json!(voters) && nodes.len() == voters.len() && nodes.iter().all(is_in_sync))
        })
        .await
        .with_context(|| node.log_tail())
    };
    let second = Node::start(&node_options(1002, next_port()?, &join_config)).await?;
    let third = Node::start(&node_options(1003, next_port()?, &join_config)).await?;
    wait_in_sync(&first, &[1001, 1002, 1003]).await?;
    let mut bob = Client::connect(third.tcp_addr().await?, &Login::new("bob")).await?;
    send(&first, "b25l").await?;

    let mut fourth = Node::start(&node_options(1004, next_port()?, &join_config)).await?;
    let fifth = Node::start(&node_options(1005, next_port()?, &join_config)).await?;
    send(&fourth, "dHdv").await?;
    wait_in_sync(&first, &[1001, 1002, 1003, 1004, 1005]).await?;
    wait_spread(&first, &[1001, 1002, 1003, 1004, 1005], SHARD_COUNT).await.with_context(|| first.log_tail())?;
    ensure!(
        fifth.instance("gateway@0").await?.generation == 1,
        "a joining node must not restart its gateway: {}",
        fifth.log_tail()
    );

    tokio::try_join!(first.kill_all(), fourth.kill_all())?;
    let successor = wait_serving_node([(&second, 1002), (&third, 1003), (&fifth, 1005)])
        .await
        .with_context(|| second.log_tail())?;
    send_during_failover(&second, "dHJl").await?;
    wait_spread(successor, &[1002, 1003, 1005], SHARD_COUNT).await.with_context(|| successor.log_tail())?;
    let (live, live_id) = if is_serving(&fifth, 1005) { (&second, "1002") } else { (&fifth, "1005") };
    check_stop_is_discouraged(live, live_id).await?;
    let refused = successor.wkctl(&["nodes", "remove", live_id]).await?;
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && output.contains("remove it first with `wkctl nodes remove 100"), "{output}");
    for lost in ["1001", "1004"] {
        successor.wkctl_ok(&["nodes", "remove", lost]).await?;
    }
    wait_in_sync(successor, &[1002, 1003, 1005]).await?;
    POLL.until_true("a spare node", async || Ok(live.wkctl_ok(&["nodes"]).await?.contains("One node may fail")))
        .await?;
    let plan = live.wkctl(&["stop", "--dry-run"]).await?;
    ensure!(!String::from_utf8_lossy(&plan.stderr).contains("quorum"), "{plan:?}");
    send(&fifth, "Zm91cg==").await?;
    for text in ["one", "two", "tre", "four"] {
        wait_message(&mut bob, text).await.with_context(|| third.log_tail())?;
    }
    let history = fifth.api().await?.history("ann", "g", 2).await?;
    let payloads: Vec<&str> = history.iter().filter_map(|message| message["payload"].as_str()).collect();
    ensure!(payloads == ["b25l", "dHdv", "dHJl", "Zm91cg=="], "{payloads:?}");
    Ok(())
}

fn path_str(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path")
}
