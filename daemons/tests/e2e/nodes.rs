//! Three whole nodes, set up as in `docs/cluster.md`. One node serves requests, and the others keep copies of its data.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use wk_lifecycle::Home;
use wk_testkit::client::{Client, Login};
use wk_testkit::node::{Node, Options};

mod stress;

/// Longer than usual, because all three nodes start on one machine, next to other tests.
const PATIENCE: Duration = Duration::from_secs(180);
/// Held by tests that need most of the machine.
pub(crate) static MACHINE: Mutex<()> = Mutex::const_new(());
const TOKEN: &str = "token: sixteen letters.";
/// Raft timeouts so long that a busy machine does not lose its leader.
const CALM: &str = "raft:\n  heartbeat: 500ms\n  electionMin: 2s\n  electionMax: 5s\n";
/// Few groups, because the programs of the development profile need much time for each.
const FEW: &str = "slotGroupCount: 4";

/// Returns ports for other nodes. The kernel does not use this range for outgoing connections.
fn ports() -> impl Iterator<Item = u16> {
    let first = 10_200 + u16::try_from(std::process::id() % 900).unwrap_or(0) * 10;
    (first..).filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
}

fn cluster(id: u16, port: u16, more: &str) -> Options {
    Options { extra: format!("{CALM}cluster:\n  nodeId: {id}\n  {FEW}\n  addr: tcp://127.0.0.1:{port}\n{more}") }
}

async fn until(what: &str, mut ask: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let began = Instant::now();
    while !ask().await? {
        ensure!(began.elapsed() < PATIENCE, "{what}: not in time");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Changes the configuration file of a node, like an operator.
fn edit(node: &Node, from: &str, to: &str) -> anyhow::Result<()> {
    let file = node.dir().join("wukongim.yaml");
    let text = std::fs::read_to_string(&file)?;
    ensure!(text.contains(from), "{from} is missing in {text}");
    Ok(std::fs::write(file, text.replacen(from, to, 1))?)
}

async fn send(node: &Node, text: &str) -> anyhow::Result<()> {
    let message = json!({ "channel_id": "g", "channel_type": 2, "from_uid": "ann", "payload": text });
    node.api().await?.must("/message/send", &message).await.map(drop)
}

/// Returns the nodes in the output of `wkctl nodes`.
async fn nodes(node: &Node) -> anyhow::Result<Vec<Value>> {
    let all: Value = serde_json::from_str(&node.must_wkctl(&["nodes", "-o", "json"]).await?)?;
    all["nodes"].as_array().cloned().context("nodes")
}

/// Whether this node serves.
fn serves(node: &Node, id: u16) -> bool {
    Home::read(&node.runtime()).is_some_and(|home| home.serves(id))
}

/// Starts the nodes 1001 to 1003, and waits until each has all data. The first one serves.
pub(crate) async fn three() -> anyhow::Result<[Node; 3]> {
    three_with("").await
}

/// Like [`three`], with these lines in the configuration of each node.
async fn three_with(more: &str) -> anyhow::Result<[Node; 3]> {
    let mut ports = ports();
    let mut port = || ports.next().context("a free port");
    let first_port = port()?;
    let first = Node::start(&cluster(1001, first_port, &format!("  {TOKEN}\n{more}"))).await?;
    let joins = format!("  {TOKEN}\n  seed: 1001@127.0.0.1:{first_port}\n{more}");
    let all = [first, Node::start(&cluster(1002, port()?, &joins)).await?, Node::start(&cluster(1003, port()?, &joins)).await?];
    let whole = until("whole copies", async || {
        let nodes = nodes(&all[0]).await?;
        let whole = |node: &Value| node["state"] == "up" && node["waits_for"] == json!([]) && node["entries_behind"] == 0;
        Ok(nodes.len() == 3 && nodes.iter().all(whole))
    });
    whole.await.with_context(|| all[0].story())?;
    Ok(all)
}

/// Waits for the node that serves.
pub(crate) async fn served<const N: usize>(nodes: [(&Node, u16); N]) -> anyhow::Result<&Node> {
    let began = Instant::now();
    loop {
        for (node, id) in nodes {
            if serves(node, id) && node.api().await?.get("/health").await.is_ok_and(|answer| answer.0 == 200) {
                return Ok(node);
            }
        }
        ensure!(began.elapsed() < PATIENCE, "no node serves");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn a_node_with_data_gets_two_copies_and_each_of_them_brings_all_back() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let mut ports = ports();
    let mut port = || ports.next().context("a free port");
    let first_port = port()?;
    let mut first = Node::start(&cluster(1001, first_port, "external:\n  tcpAddr: im.example.com:5100\n")).await?;
    first.api().await?.group("g", &["ann", "bob"]).await?;
    send(&first, "b25l").await?;
    ensure!(first.must_wkctl(&["nodes"]).await?.contains("This node is alone"));
    let before = first.dir().join("before.tar");
    first.must_wkctl(&["backup", path(&before)?]).await?;
    edit(&first, "  nodeId: 1001\n", &format!("  nodeId: 1001\n  {TOKEN}\n"))?;
    first.must_wkctl(&["reload", "--apply"]).await?;

    let joins = |token: &str| format!("  {token}\n  seed: 1001@127.0.0.1:{first_port}\nexternal:\n  tcpAddr: copy.example.com:5100\n");
    let second = Node::spawn(&cluster(1002, port()?, &joins("token: of another cluster.")))?;
    let said = until("a reason", async || {
        let why = second.wkctl(&["why", "cluster"]).await?;
        Ok(String::from_utf8_lossy(&why.stdout).contains("cluster.token differs between the two nodes"))
    });
    said.await.with_context(|| second.story())?;
    let refused = second.wkctl(&["nodes"]).await?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("this node has not started yet: it waits for other nodes"), "{refused:?}");
    edit(&second, "token: of another cluster.", TOKEN)?;
    second.must_wkctl(&["reload", "--apply"]).await?;
    second.wait_overall("ready").await?;
    let third = Node::start(&cluster(1003, port()?, &joins(TOKEN))).await?;
    send(&first, "dHdv").await?;
    let whole = until("three whole copies", async || {
        let all = nodes(&first).await?;
        Ok(all.len() == 3
            && all.iter().all(|node| {
                node["state"] == "up" && node["waits_for"] == json!([]) && node["groups_missing"] == 0 && node["entries_behind"] == 0
            }))
    });
    whole.await.with_context(|| format!("{}{}{}", first.story(), second.story(), third.story()))?;

    for copy in [&second, &third] {
        let api = copy.api().await?;
        let (code, route) = api.get("/route").await?;
        ensure!(code == 200 && route.contains("copy.example.com:5100"), "each node names itself: {code} {route}");
        ensure!(api.get("/health").await?.0 == 200 && api.history("ann", "g", 2).await?.len() == 2, "a copy forwards requests");
        ensure!(copy.must_wkctl(&["nodes"]).await?.contains("keeps a copy"));
        for list in ["webhooks", "plugins"] {
            copy.must_wkctl(&[list]).await.context("the node that serves answers")?;
        }
    }
    ensure!(first.api().await?.history("ann", "g", 2).await?.len() == 2);

    first.api().await?.must("/user/erase", &json!({ "uid": "cat" })).await?;
    let proof = first.api().await?.get("/user/erase?uid=cat").await?;
    ensure!(proof.1.contains("\"done\":true"), "{proof:?}");
    let kept = |node: &Node, name: &str| std::fs::read(node.dir().join("data/api").join(name)).ok();
    until("what the api keeps on all nodes", async || {
        let alike = |name| [&second, &third].iter().all(|copy| kept(copy, name).is_some_and(|text| kept(&first, name) == Some(text)));
        Ok(["ledger", "jwt.secret"].into_iter().all(alike))
    })
    .await?;

    // The machine that served is lost permanently. Another node serves, with all stored data.
    first.kill_all().await?;
    let successor = served([(&second, 1002), (&third, 1003)]).await.with_context(|| format!("{}{}", second.story(), third.story()))?;
    ensure!(successor.api().await?.history("ann", "g", 2).await?.len() == 2);
    ensure!(successor.api().await?.get("/user/erase?uid=cat").await? == proof, "an erasure has its proof on each node");
    send(successor, "dHJl").await?;
    // The lost node comes back, and keeps a copy.
    first.restart().await?;
    until("the one that is back rests", async || Ok(!serves(&first, 1001) && first.api().await?.get("/route").await?.0 == 200)).await?;
    first.stop().await?;
    let after = third.dir().join("after.tar");
    third.must_wkctl(&["backup", path(&after)?]).await?;
    drop((first, second));
    let again = Node::start_restored(&[&after], &Options { extra: format!("cluster:\n  {FEW}\n") }).await?;
    ensure!(again.api().await?.history("ann", "g", 2).await?.len() == 3, "{}", again.story());
    Ok(())
}

/// Waits for a message. Messages from the last moment before a crash may arrive twice, with the same id.
async fn hears(person: &mut Client, text: &str) -> anyhow::Result<()> {
    while person.message().await?.payload != text.as_bytes() {}
    Ok(())
}

/// Uses only the commands in `docs/cluster.md`.
#[tokio::test]
async fn a_copy_that_is_lost_for_good_is_replaced_by_a_new_node() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let mut ports = ports();
    let mut port = || ports.next().context("a free port");
    let first_port = port()?;
    let first = Node::start(&cluster(1001, first_port, &format!("  {TOKEN}\n"))).await?;
    first.api().await?.group("g", &["ann", "bob"]).await?;
    send(&first, "b25l").await?;
    let joins = format!("  {TOKEN}\n  seed: 1001@127.0.0.1:{first_port}\n");
    let whole = async |story: &dyn Fn() -> String, ids: [u16; 2]| {
        let all = until("whole copies", async || {
            let all = nodes(&first).await?;
            let whole = |node: &Value| node["state"] == "up" && node["groups_missing"] == 0 && node["entries_behind"] == 0;
            Ok(all.iter().map(|node| node["id"].as_u64()).eq(ids.map(|id| Some(id.into()))) && all.iter().all(whole))
        });
        all.await.with_context(|| format!("{}{}", first.story(), story()))
    };
    let mut lost = Node::start(&cluster(1002, port()?, &joins)).await?;
    whole(&|| lost.story(), [1001, 1002]).await?;
    lost.kill_all().await?;
    until("the loss", async || Ok(nodes(&first).await?.iter().any(|node| node["id"] == 1002 && node["state"] == "away"))).await?;

    let refused = first.wkctl(&["nodes", "upgrade"]).await?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("wkctl nodes remove 1002"), "{said}");
    first.must_wkctl(&["nodes", "remove", "1002"]).await?;
    let unknown = first.wkctl(&["nodes", "remove", "1002"]).await?;
    ensure!(!unknown.status.success() && String::from_utf8_lossy(&unknown.stderr).contains("there is no node 1002"));
    send(&first, "dHdv").await?;

    let second = Node::start(&cluster(1003, port()?, &format!("{joins}connIdleTime: 5m\n"))).await?;
    whole(&|| second.story(), [1001, 1003]).await?;
    let unlike = async |keys: Value| {
        let said = until("settings that differ", async || {
            let all = nodes(&first).await?;
            Ok(all.iter().map(|node| &node["settings_unlike"]).eq([&json!([]), &keys]))
        });
        said.await.with_context(|| format!("{}{}", first.story(), second.story()))
    };
    unlike(json!(["connIdleTime"])).await?;
    edit(&second, "connIdleTime: 5m\n", "")?;
    second.must_wkctl(&["reload", "--apply"]).await?;
    unlike(json!([])).await?;
    let upgraded = first.must_wkctl(&["nodes", "upgrade"]).await?;
    ensure!(upgraded.contains("already uses all available features"), "{upgraded}");
    ensure!(first.api().await?.history("ann", "g", 2).await?.len() == 2);
    Ok(())
}

/// Two of five nodes may die at once, even the one that serves. An operator then removes the lost nodes, and the others continue as three.
#[tokio::test]
async fn three_nodes_grow_to_five_and_go_back_to_three_while_people_chat() -> anyhow::Result<()> {
    let _machine = MACHINE.lock().await;
    let mut ports = ports();
    let mut port = || ports.next().context("a free port");
    let first_port = port()?;
    let mut first = Node::start(&cluster(1001, first_port, &format!("  {TOKEN}\n"))).await?;
    first.api().await?.group("g", &["ann", "bob"]).await?;
    let joins = format!("  {TOKEN}\n  seed: 1001@127.0.0.1:{first_port}\n");
    // The nodes in `votes` are the only voters, and have complete copies.
    let whole = async |node: &Node, votes: &[u16]| {
        until("whole copies", async || {
            let all: Value = serde_json::from_str(&node.must_wkctl(&["nodes", "-o", "json"]).await?)?;
            let nodes = all["nodes"].as_array().context("nodes")?;
            let whole = |node: &Value| node["state"] == "up" && node["waits_for"] == json!([]) && node["entries_behind"] == 0;
            Ok(all["votes"] == json!(votes) && nodes.len() == votes.len() && nodes.iter().all(whole))
        })
        .await
        .with_context(|| node.story())
    };
    let second = Node::start(&cluster(1002, port()?, &joins)).await?;
    let third = Node::start(&cluster(1003, port()?, &joins)).await?;
    whole(&first, &[1001, 1002, 1003]).await?;
    let mut bob = Client::connect(third.tcp().await?, &Login::new("bob")).await?;
    send(&first, "b25l").await?;

    let mut fourth = Node::start(&cluster(1004, port()?, &joins)).await?;
    let fifth = Node::start(&cluster(1005, port()?, &joins)).await?;
    send(&fourth, "dHdv").await?;
    whole(&first, &[1001, 1002, 1003, 1004, 1005]).await?;
    ensure!(fifth.instance("gateway@0").await?.generation == 1, "a joining node must not restart its gateway: {}", fifth.story());

    tokio::try_join!(first.kill_all(), fourth.kill_all())?;
    let successor = served([(&second, 1002), (&third, 1003), (&fifth, 1005)]).await.with_context(|| second.story())?;
    send(&second, "dHJl").await?;
    let living = if serves(&fifth, 1005) { "1002" } else { "1005" };
    let refused = successor.wkctl(&["nodes", "remove", living]).await?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("take it out first with `wkctl nodes remove 100"), "{said}");
    for lost in ["1001", "1004"] {
        successor.must_wkctl(&["nodes", "remove", lost]).await?;
    }
    whole(successor, &[1002, 1003, 1005]).await?;
    send(&fifth, "Zm91cg==").await?;
    for text in ["one", "two", "tre", "four"] {
        hears(&mut bob, text).await.with_context(|| third.story())?;
    }
    let history = fifth.api().await?.history("ann", "g", 2).await?;
    let texts: Vec<&str> = history.iter().filter_map(|message| message["payload"].as_str()).collect();
    ensure!(texts == ["b25l", "dHdv", "dHJl", "Zm91cg=="], "{texts:?}");
    Ok(())
}

fn path(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a path")
}
