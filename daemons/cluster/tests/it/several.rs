//! Tests clusters of several nodes, in which one node serves and the others keep copies.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use wk_cluster::config::{Config, Peers};
use wk_cluster::engine::{Engine, Stage};
use wk_cluster::metrics::Metrics;
use wk_cluster::peer::{Links, Settings};
use wk_cluster::retention::Settings as Retention;
use wk_config::{HostPort, ListenAddr, PeerNode, Secret};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::node::v1::{self as node, Instance};
use wk_proto::peer::v1::JoinRequest;
use wk_raft::RaftOptions;
use wk_rpc::clock::unix_ms;
use wk_rpc::{Table, TableWatch};
use wk_store::{Cf, DataDb, Direction, Options};
use wk_types::message_ids::first_id;
use wk_types::{NodeId, features};

use crate::client::{Client, Text, append};
use crate::node::Node;
use crate::release;
use crate::retention::{clear, removed};
use crate::start::Daemon;

const DEADLINE: Duration = Duration::from_secs(180);
pub(crate) const GROUPS: u16 = 2;
const TOKEN: &str = "sixteen letters.";

/// Returns a free port that a node can also use after a restart. It is below the ephemeral range, so no outgoing connection takes it.
pub(crate) fn port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = 20_000 + u16::try_from(std::process::id() % 100).unwrap() * 100;
    let free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    std::iter::repeat_with(|| first + NEXT.fetch_add(1, Ordering::Relaxed)).find(free).unwrap()
}

fn at(id: u16, port: u16) -> PeerNode {
    PeerNode { id, addr: HostPort { host: "127.0.0.1".into(), port } }
}

/// Configuration of the first node. The election timeouts are long, so that a short pause of the machine does not change the leaders.
pub(crate) fn serves(folder: &Path, port: u16) -> Config {
    let config = crate::node::config(folder, GROUPS);
    let (election_min, election_max) = (Duration::from_millis(1_500), Duration::from_secs(3));
    let raft = RaftOptions { election_min, election_max, ..config.raft.clone() };
    let peers = Peers { listen: ListenAddr::local(port), token: Secret::new(TOKEN), ..Peers::default() };
    Config { raft, peers, ..config }
}

/// Configuration of a node that joins through the first one.
pub(crate) fn joins(folder: &Path, id: u16, first: u16) -> Config {
    let config = serves(folder, port());
    Config { node: NodeId(id), peers: Peers { seeds: vec![at(1001, first)], ..config.peers.clone() }, ..config }
}

pub(crate) async fn write(node: &Node, from: i64) {
    write_to(&node.socket, from).await;
}

async fn write_to(socket: &Path, from: i64) {
    let mut client = Client::connect(socket).await;
    for id in from..from + 40 {
        let began = Instant::now();
        // Retry, because on a busy machine another node may lead for a moment. A repeated message is recognised by its id.
        while let Some(error) =
            client.append(append(&[(&format!("h{}", id % 7), vec![Text::new(id, "ann", "", b"text")])])).await.unwrap().remove(0).error
        {
            assert!(error.code().retryable() && began.elapsed() < DEADLINE, "message {id}: {error:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// All rows except those that describe the node itself.
pub(crate) fn rows(db: &DataDb) -> Vec<Vec<(Bytes, Bytes)>> {
    let all = |cf| db.range(cf, [], [0xff; 64], Direction::Forward, usize::MAX).unwrap();
    [Cf::Chan, Cf::Msg, Cf::Idx, Cf::Jrnl, Cf::Meta].map(all).to_vec()
}

pub(crate) async fn nodes(node: &Node) -> pb::NodesReply {
    let mut nodes = NodesClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    nodes.list(pb::NodesRequest {}).await.unwrap().into_inner()
}

pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < DEADLINE, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn equal(nodes: &[&Node]) {
    until("equal copies", async || nodes.iter().all(|node| rows(node.engine().db()) == rows(nodes[0].engine().db()))).await;
}

/// Waits until `first` leads every group, and each group has three voters.
pub(crate) async fn three_votes(first: &Node) {
    until("three votes in each group", async || {
        let groups = first.engine().dispatch().shards.groups().list();
        groups.len() == 1 + 2 * usize::from(GROUPS) && groups.iter().all(|group| group.is_leader() && group.status().voters.len() == 3)
    })
    .await;
}

#[tokio::test]
async fn a_folder_of_the_first_release_grows_to_three_nodes() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    release::copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2"), folders[0].path());
    let young = Config { raise_after: Duration::from_secs(3600), ..serves(folders[0].path(), port()) };
    let alone = Node::open_with(folders[0].path(), &Config { peers: Peers::default(), ..young.clone() }).await.unwrap();
    write(&alone, 1_001).await;
    assert!(alone.engine().steward().is_none(), "a node alone opens no port");
    assert_eq!((alone.features(), nodes(&alone).await.nodes.len()), (features::FIRST, 1));
    alone.close().await;

    let first = Node::open_with(folders[0].path(), &young).await.unwrap();
    assert_eq!(first.features(), features::FIRST, "nothing has joined yet");
    let first_port = young.peers.listen.port();
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    assert_eq!([first.features(), second.features()], [features::NODES; 2]);
    write(&first, 1_101).await;
    let third_config = joins(folders[2].path(), 1003, first_port);
    let third = Node::open_with(folders[2].path(), &third_config).await.unwrap();
    write(&first, 1_201).await;
    equal(&[&first, &second, &third]).await;
    release::check_messages(&mut Client::connect(&first.socket).await).await;
    three_votes(&first).await;
    until("a whole cluster, as a copy sees it", async || {
        let seen = nodes(&second).await;
        (seen.home, seen.nodes.len()) == (1001, 3) && seen.nodes.iter().all(|node| node.whole && node.waits_for.is_empty())
    })
    .await;

    // Several workers report that the network to a node is too slow. Its clients must be given up only once.
    let cluster = Instance { name: "cluster@0".into(), link_socket: first.socket.display().to_string(), ..Instance::default() };
    let table = Table::from(node::Table { epoch: 1, instances: vec![cluster], ..node::Table::default() });
    let table = TableWatch::from_channel(watch::channel(Arc::new(table)).1);
    let losses = |node: &Node| node.engine().steward().unwrap().home().losses;
    join_all([1003, 1003, 1001].map(|id| table.report_behind(NodeId(id), Duration::from_secs(10)))).await;
    until("node 1003 learning that its clients count as lost", async || losses(&third) == 1).await;
    assert_eq!([&first, &second].map(losses), [0, 0]);

    // The third node is down for a while, and comes back with another address.
    third.close().await;
    write(&first, 1_301).await;
    let listen = ListenAddr::local(port());
    let third_config = Config { peers: Peers { listen, ..third_config.peers.clone() }, ..third_config };
    let third = Node::open_with(folders[2].path(), &third_config).await.unwrap();
    equal(&[&first, &second, &third]).await;

    // The serving node restarts. On a slow machine, another node may have taken over by then.
    first.close().await;
    let first = Node::open_with(folders[0].path(), &young).await.unwrap();
    write(serving(&[&first, &second, &third]).await, 1_401).await;
    equal(&[&first, &second, &third]).await;
    for node in [third, second, first] {
        node.close().await;
    }
}

/// Waits until one of the nodes serves, and returns it.
pub(crate) async fn serving<'a>(nodes: &[&'a Node]) -> &'a Node {
    let began = Instant::now();
    loop {
        for node in nodes {
            if node.engine().takeover().unwrap().serves().await.is_ok() {
                return node;
            }
        }
        assert!(began.elapsed() < DEADLINE, "no node serves");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a node in a separate process, without blocking the nodes that run on this thread.
async fn daemon(folder: &Path, text: &str) -> Daemon {
    let (folder, text) = (folder.to_owned(), text.to_owned());
    spawn_blocking(move || Daemon::start(&folder, &text)).await.unwrap()
}

#[tokio::test]
async fn another_node_serves_when_the_one_that_did_is_gone_or_is_to_rest() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let text = format!(
        "cluster:\n  nodeId: 1001\n  addr: tcp://127.0.0.1:{first_port}\n  token: {TOKEN}\n  slotGroupCount: {GROUPS}\nraft:\n  \
         electionMin: 1500ms\n  electionMax: 3s\n"
    );
    let first = daemon(folders[0].path(), &text).await;
    let second = Node::open_with(folders[1].path(), &joins(folders[1].path(), 1002, first_port)).await.unwrap();
    let third = Node::open_with(folders[2].path(), &joins(folders[2].path(), 1003, first_port)).await.unwrap();
    until("three whole copies", async || {
        let seen = nodes(&third).await;
        let votes = |node: &Node| node.engine().dispatch().shards.groups().list().iter().all(|group| group.status().voters.len() == 3);
        seen.nodes.len() == 3 && seen.nodes.iter().all(|node| node.whole) && votes(&second) && votes(&third)
    })
    .await;
    write_to(&first.socket, 1).await;
    // On a slow machine one of them may serve by now.
    let copy = if nodes(&second).await.home == 1002 { &third } else { &second };
    let refused = Client::connect(&copy.socket).await.append(append(&[("g", vec![Text::new(99, "ann", "", b"text")])])).await.unwrap();
    assert!(refused[0].error.is_some(), "a copy stores nothing");

    // Store messages with ids from a clock that is a day ahead.
    let ahead = first_id(unix_ms() + 86_400_000, NodeId(1001), 0);
    write_to(&first.socket, ahead).await;
    let knows = |node: &Node| !node.engine().dispatch().shards.newest().is_behind();
    until("copies that know the newest id", async || knows(&second) && knows(&third)).await;

    first.kill();
    // The first node dies again after each start. The others must take over, although they hear from each new process.
    let died = Instant::now();
    while nodes(&second).await.home == 1001 {
        assert!(died.elapsed() < DEADLINE, "the others wait for a node that never serves");
        let (life, began) = (Daemon::spawn(folders[0].path(), &text), Instant::now());
        let silent = || second.engine().steward().unwrap().links().seen(NodeId(1001)).silent;
        until("a message from the restarted node", async || silent().is_some_and(|silent| silent < began.elapsed())).await;
        life.kill();
    }
    let successor = serving(&[&second, &third]).await;
    assert!(Client::connect(&successor.socket).await.alloc(1).await[0] > ahead, "ids go on above those of the old node");
    write(successor, 100).await;
    let first = daemon(folders[0].path(), &text).await;
    until("the node that is back has all", async || {
        let seen = nodes(successor).await;
        let first = seen.nodes.iter().find(|node| node.id == 1001).unwrap();
        seen.home != 1001 && first.silent_ms.is_some_and(|silent| silent < 1_000) && first.behind == 0
    })
    .await;
    equal(&[&second, &third]).await;

    let mut service = NodesClient::new(wk_rpc::dial(&successor.socket).await.unwrap());
    let home = nodes(successor).await.home;
    service.drain(pb::DrainRequest { node: home, drained: true }).await.unwrap();
    until("a takeover from the drained node", async || nodes(successor).await.home != home).await;
    let lies = service.remove(pb::RemoveRequest { node: nodes(successor).await.home }).await.unwrap_err();
    assert!(lies.message().contains("wkctl nodes drain"), "{lies}");
    until("all groups have one leader", async || {
        let home = NodeId(u16::try_from(nodes(successor).await.home).unwrap());
        successor.engine().dispatch().shards.groups().list().iter().all(|group| group.leader() == Some(home))
    })
    .await;

    let others = |reply: &pb::NodesReply| reply.nodes.len() == 2 && reply.votes == [reply.home];
    let gone = nodes(successor).await.node;
    // The leader of the node group may still be moving, so the answer can be "try again".
    let must_retry = |status: tonic::Status| status.code() == tonic::Code::Unavailable;
    until("a final answer", async || !service.remove(pb::RemoveRequest { node: gone }).await.is_err_and(must_retry)).await;
    until("it knows that it was taken out", async || nodes(successor).await.left).await;
    let stays = if gone == 1002 { &third } else { &second };
    until("the others do without it", async || others(&nodes(stays).await)).await;
    let late = service.drain(pb::DrainRequest { node: 1001, drained: false }).await.unwrap_err();
    assert!(late.message().contains("no member any more"), "{late}");
    assert_eq!(first.stop().await, 0);
    for node in [third, second] {
        node.close().await;
    }
}

#[tokio::test]
async fn a_copy_dies_under_load_and_nothing_waits_for_it() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    // The timeouts are too long for an election during the test. So any pause can only be caused by the dead follower.
    let steady = |config: Config| {
        let (election_min, election_max) = (Duration::from_secs(50), Duration::from_secs(60));
        Config { raft: RaftOptions { election_min, election_max, ..config.raft.clone() }, ..config }
    };
    let first_port = port();
    let first = Node::open_with(folders[0].path(), &steady(serves(folders[0].path(), first_port))).await.unwrap();
    let second = Node::open_with(folders[1].path(), &steady(joins(folders[1].path(), 1002, first_port))).await.unwrap();
    let text = format!(
        "cluster:\n  nodeId: 1003\n  addr: tcp://127.0.0.1:{}\n  seed: 1001@127.0.0.1:{first_port}\n  token: {TOKEN}\n  slotGroupCount: {GROUPS}\nraft:\n  \
         electionMin: 50s\n  electionMax: 60s\n",
        port()
    );
    let start = async || daemon(folders[2].path(), &text).await;
    let third = start().await;
    three_votes(&first).await;

    let mut client = Client::connect(&first.socket).await;
    let (mut third, mut longest) = (Some(third), Duration::ZERO);
    for id in 1..=600 {
        if id == 200 {
            third.take().unwrap().kill();
        }
        let began = Instant::now();
        let stored = client.append(append(&[(&format!("g{}", id % 7), vec![Text::new(id, "ann", "", b"text")])])).await.unwrap();
        assert_eq!(stored[0].error, None, "message {id}");
        longest = longest.max(began.elapsed());
    }
    // The connection of a dead node is given up after 10 s at the latest.
    assert!(longest < Duration::from_secs(10), "a message took {longest:?}");

    let third = start().await;
    until("the copy has all again", async || {
        let seen = nodes(&first).await.nodes.into_iter().find(|node| node.id == 1003).unwrap();
        seen.whole && seen.behind == 0 && seen.groups_missing == 0 && seen.silent_ms.is_some_and(|silent| silent < 1_000)
    })
    .await;
    assert_eq!(third.stop().await, 0);
    let copy = DataDb::open(&folders[2].path().join("data/cluster/data"), &Options::default()).unwrap();
    assert!(rows(&copy) == rows(first.engine().db()), "the copies differ");
    for node in [second, first] {
        node.close().await;
    }
}

/// Uses a configuration like that of the original: the same list of nodes everywhere, and no token.
#[tokio::test]
async fn new_nodes_with_one_list_make_a_cluster() {
    let folders: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let list: Vec<PeerNode> = (1001..=1003).map(|id| at(id, port())).collect();
    let configs = folders.iter().zip(&list).map(|(folder, own)| {
        let peers = Peers { listen: ListenAddr::local(own.addr.port), list: list.clone(), ..Peers::default() };
        Config { node: NodeId(own.id), peers, ..serves(folder.path(), 0) }
    });
    let configs: Vec<Config> = configs.collect();
    let opening = folders.iter().zip(&configs).map(|(folder, config)| Node::open_with(folder.path(), config));
    let opened: Vec<Node> = join_all(opening).await.into_iter().map(Result::unwrap).collect();
    write(&opened[0], 1).await;
    equal(&opened.iter().collect::<Vec<_>>()).await;
    assert_eq!(nodes(&opened[2]).await.home, 1001);
    for node in opened.into_iter().rev() {
        node.close().await;
    }
}

/// Starts a node until it says that it waits for this reason.
async fn waits(config: &Config, words: &str) {
    let (metrics, heard) = (Metrics::register(&wk_telemetry::Metrics::new()), Notify::new());
    let reached = |stage| {
        if matches!(stage, Stage::Waits(why) if why.contains(words)) {
            heard.notify_one();
        }
    };
    tokio::select! {
        _ = Engine::open(config, &metrics, reached) => unreachable!("it did not wait: {words}"),
        heard = tokio::time::timeout(DEADLINE, heard.notified()) => heard.expect(words),
    }
}

#[tokio::test]
async fn a_node_that_cannot_join_is_told_what_to_do() {
    let folders: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    let (joins, nowhere) = (joins(folders[1].path(), 1002, first_port), port());
    for (peers, words) in [
        (Peers { token: Secret::new("another, as long"), ..joins.peers.clone() }, "cluster.token differs"),
        (Peers { insecure: true, ..joins.peers.clone() }, "cluster.insecure differs"),
        (Peers { seeds: vec![at(1001, nowhere)], ..joins.peers.clone() }, "nothing listens there: start the node"),
    ] {
        waits(&Config { peers, ..joins.clone() }, words).await;
    }
    let [server_addr, taken] = [nowhere, first_port].map(|port| Some(at(1002, port).addr));
    for (config, words) in [
        (Config { node: NodeId(1001), ..joins.clone() }, "cluster.seed names only node 1001, which is this one"),
        (Config { peers: Peers { server_addr, ..joins.peers.clone() }, ..joins.clone() }, "set cluster.serverAddr there"),
        (Config { peers: Peers { server_addr: taken, ..joins.peers.clone() }, ..joins.clone() }, "node 1001 answers there, not 1002"),
        // In this last case the first node can reach the new one.
        (Config { slot_groups: 4, ..joins.clone() }, "cluster.slotGroupCount is 4 there and 2 in the cluster"),
    ] {
        let refused = Node::open_with(folders[1].path(), &config).await.err().expect(words);
        let text = format!("{refused}");
        assert!(text.contains(words), "{text}");
    }

    let settings = Settings {
        node: NodeId(1002),
        listen: ListenAddr::local(0).0,
        token: Secret::new(TOKEN),
        insecure: false,
        lease: joins.raft.election_max,
        list: Vec::new(),
        seeds: Vec::new(),
        server_addr: None,
        places: None,
    };
    let links = Links::open(settings, "").unwrap();
    let request = JoinRequest {
        node: 1002,
        address: String::new(),
        born: 1,
        features: features::NEWEST,
        unix_ms: wk_rpc::clock::unix_ms() - 60_000,
        slot_groups: GROUPS.into(),
    };
    let reply = links.ask_to_join(&format!("127.0.0.1:{first_port}"), request).await.unwrap();
    assert!(reply.refusal.contains("s behind that of node 1001: set both by NTP"), "{reply:?}");
    assert_eq!(nodes(&first).await.nodes.len(), 1, "none of them was let in");
    first.close().await;
}

#[tokio::test]
async fn a_folder_of_another_cluster_is_not_served_beside_the_one_that_it_is_to_join() {
    let folders: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    let joins = joins(folders[1].path(), 1002, first_port);
    let alone = Config { peers: Peers { seeds: Vec::new(), ..joins.peers.clone() }, ..joins.clone() };
    let other = Node::open_with(folders[1].path(), &alone).await.unwrap();
    write(&other, 1).await;
    other.close().await;
    let refused = Node::open_with(folders[1].path(), &joins).await.err().expect("another cluster answers").to_string();
    assert!(refused.contains("start with an empty data folder") && refused.contains("remove cluster.seed"), "{refused}");

    first.close().await;
    let other = Node::open_with(folders[1].path(), &joins).await.unwrap();
    write(&other, 101).await;
    other.close().await;
}

#[tokio::test]
async fn a_copy_frees_the_space_of_removed_messages() {
    let folders: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = port();
    let first = Node::open_with(folders[0].path(), &serves(folders[0].path(), first_port)).await.unwrap();
    // The first retention check also finds removed messages, so it is postponed.
    let retention = Retention { hour: DEADLINE * 1_000, ..Retention::default() };
    let copy = Node::open_with(folders[1].path(), &Config { retention, ..joins(folders[1].path(), 1002, first_port) }).await.unwrap();
    let mut client = Client::connect(&first.socket).await;
    let mut payload = vec![0; 500_000];
    for id in 1..=9 {
        getrandom::fill(&mut payload).unwrap();
        client.append(append(&[("g", vec![Text::new(id, "ann", "", &payload)])])).await.unwrap();
    }
    let size = || copy.engine().db().stats().files_bytes;
    until("a flush of all messages", async || size() > 4_500_000).await;
    assert_eq!(removed(&mut client, clear("g", Some(pb::clear_request::Before::Seq(5)))).await, Ok(4));
    until("a compaction on the copy", async || size() < 3_500_000).await;
    copy.close().await;
    first.close().await;
}
