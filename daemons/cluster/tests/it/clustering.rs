//! Tests clusters of several nodes, while they join, fail and leave.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use wk_cluster::config::{Config, RetentionSettings};
use wk_cluster::metrics::Metrics;
use wk_cluster::startup::engine::{Engine, StartupStage};
use wk_cluster_control::lease::ServingProof;
use wk_cluster_peer::{LinkSettings, PeerConfig, PeerLinks};
use wk_config::{ClusterTokens, HostPort, ListenAddr, PeerNode};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::node::v1::{self as node, Instance};
use wk_proto::peer::v1::JoinRequest;
use wk_raft::RaftOptions;
use wk_rpc::{NodeTableWatch, Table};
use wk_store::{Cf, DataDb, Direction, Options};
use wk_testkit::poll::{Attempt, Poller};
use wk_testkit::reserved_port::ReservedPort;
use wk_types::message_ids::first_id;
use wk_types::{NodeId, features};

use crate::client::{Client, TestMessage, append_request};
use crate::node::Node;
use crate::retention::{clear_op, remove_messages};
use crate::startup::Daemon;
use crate::upgrade;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
pub(crate) const POLL: Poller = Poller::new(WAIT_TIMEOUT);
pub(crate) const SLOT_GROUPS: u16 = 2;
const TOKEN: &str = "sixteen letters.";

/// Returns a free port that a node can also use after a restart.
pub(crate) fn free_port() -> u16 {
    ReservedPort::new().unwrap().leak()
}

fn peer_node(id: u16, port: u16) -> PeerNode {
    PeerNode { id, addr: HostPort { host: "127.0.0.1".into(), port } }
}

/// Configuration of the first node. The election timeouts are long, so that a short pause of the machine does not
/// change the leaders.
pub(crate) fn first_node_config(dir: &Path, port: u16) -> Config {
    let config = crate::node::node_config(dir, SLOT_GROUPS);
    let election_timeout_min = Duration::from_millis(1_500);
    let election_timeout_max = Duration::from_secs(3);
    let raft = RaftOptions { election_timeout_min, election_timeout_max, ..config.raft.clone() };
    let peers =
        PeerConfig { listen: ListenAddr::local(port), token: ClusterTokens::new([TOKEN]), ..PeerConfig::default() };
    Config { raft, peers, ..config }
}

/// Configuration of a node that joins through the first one.
pub(crate) fn joining_config(dir: &Path, id: u16, seed_port: u16) -> Config {
    let config = first_node_config(dir, free_port());
    Config {
        node: NodeId(id),
        peers: PeerConfig { seeds: vec![peer_node(1001, seed_port)], ..config.peers.clone() },
        ..config
    }
}

pub(crate) async fn write_messages(node: &Node, first_id: i64) {
    write_messages_to(&[&node.socket], first_id).await;
}

/// Stores 40 messages, each on the node that leads its group.
pub(crate) async fn write_messages_to(sockets: &[&Path], first_id: i64) {
    let mut clients = join_all(sockets.iter().map(|socket| Client::connect(socket))).await;
    for id in first_id..first_id + 40 {
        append_on_leader(&mut clients, &format!("h{}", id % 7), id).await;
    }
}

/// Tries one node after the other until the message is stored. A repeated message is recognised by its id.
pub(crate) async fn append_on_leader(clients: &mut [Client], channel: &str, id: i64) {
    let request = append_request(&[(channel, vec![TestMessage::new(id, "ann", "", b"text")])]);
    let append = async || {
        let mut errors = Vec::new();
        for client in &mut *clients {
            let Some(error) = client.append(request.clone()).await.unwrap().remove(0).error else {
                return Ok(Attempt::Ready(()));
            };
            assert!(error.code().is_retryable(), "message {id}: {error:?}");
            errors.push(error);
        }
        Ok(Attempt::Pending(format!("message {id}: {errors:?}")))
    };
    POLL.poll(append).await.unwrap();
}

/// All rows except those that describe the node itself.
pub(crate) fn replicated_rows(db: &DataDb) -> Vec<Vec<(Bytes, Bytes)>> {
    let all = |cf| db.range(cf, [], [0xff; 64], Direction::Forward, usize::MAX).unwrap();
    [Cf::Chan, Cf::Msg, Cf::Idx, Cf::Jrnl, Cf::Meta].map(all).to_vec()
}

pub(crate) async fn list_nodes(node: &Node) -> pb::NodesReply {
    let mut client = NodesClient::new(wk_rpc::dial(&node.socket).await.unwrap());
    client.list(pb::NodesRequest {}).await.unwrap().into_inner()
}

pub(crate) async fn wait_for_equal_replicas(nodes: &[&Node]) {
    POLL.assert("equal replicas", async || {
        nodes.iter().all(|node| replicated_rows(node.engine().db()) == replicated_rows(nodes[0].engine().db()))
    })
    .await;
}

/// Waits until `first` leads every group, and each group has three voters.
pub(crate) async fn wait_for_three_voters(first: &Node) {
    POLL.assert("three votes in each group", async || {
        let groups = first.engine().dispatcher().shards.groups().list();
        groups.len() == 1 + 2 * usize::from(SLOT_GROUPS)
            && groups.iter().all(|group| group.is_leader() && group.status().voters.len() == 3)
    })
    .await;
}

#[tokio::test]
async fn first_release_data_grows_to_three_nodes() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    upgrade::copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/folder/v2"), dirs[0].path());
    let old_features_config =
        Config { feature_raise_delay: Duration::from_secs(3600), ..first_node_config(dirs[0].path(), free_port()) };
    let single =
        Node::open_with(dirs[0].path(), &Config { peers: PeerConfig::default(), ..old_features_config.clone() })
            .await
            .unwrap();
    write_messages(&single, 1_001).await;
    assert!(single.engine().reconciler().is_none(), "a node alone opens no port");
    assert_eq!((single.features(), list_nodes(&single).await.nodes.len()), (features::LEVEL_INITIAL, 1));
    single.close().await;

    let first = Node::open_with(dirs[0].path(), &old_features_config).await.unwrap();
    assert_eq!(first.features(), features::LEVEL_INITIAL, "nothing has joined yet");
    let first_port = old_features_config.peers.listen.port();
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    assert_eq!([first.features(), second.features()], [features::LEVEL_MULTI_NODE; 2]);
    write_messages(&first, 1_101).await;
    let third_config = joining_config(dirs[2].path(), 1003, first_port);
    let third = Node::open_with(dirs[2].path(), &third_config).await.unwrap();
    write_messages(&first, 1_201).await;
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    upgrade::check_messages(&mut Client::connect(&first.socket).await).await;
    wait_for_three_voters(&first).await;
    POLL.assert("a whole cluster, as a follower sees it", async || {
        let listing = list_nodes(&second).await;
        (listing.serving_node, listing.nodes.len()) == (1001, 3)
            && listing.nodes.iter().all(|node| node.has_all_replicas && node.waits_for.is_empty())
    })
    .await;

    // Several workers report that the network to a node is too slow. Its clients must be given up only once.
    let cluster =
        Instance { name: "cluster@0".into(), link_socket: first.socket.display().to_string(), ..Instance::default() };
    let table = Table::from(node::Table { epoch: 1, instances: vec![cluster], ..node::Table::default() });
    let table = NodeTableWatch::from_channel(watch::channel(Arc::new(table)).1);
    let session_losses = |node: &Node| node.engine().reconciler().unwrap().node_lease().session_losses;
    join_all([1003, 1003, 1001].map(|id| table.report_lag(NodeId(id), Duration::from_secs(10)))).await;
    POLL.assert("node 1003 learning that its clients count as lost", async || session_losses(&third) == 1).await;
    assert_eq!([&first, &second].map(session_losses), [0, 0]);

    // The third node is down for a while, and comes back with another address.
    third.close().await;
    write_messages(&first, 1_301).await;
    let listen = ListenAddr::local(free_port());
    let third_config = Config { peers: PeerConfig { listen, ..third_config.peers.clone() }, ..third_config };
    let third = Node::open_with(dirs[2].path(), &third_config).await.unwrap();
    wait_for_equal_replicas(&[&first, &second, &third]).await;

    // The serving node restarts. On a slow machine, another node may have taken over by then.
    first.close().await;
    let first = Node::open_with(dirs[0].path(), &old_features_config).await.unwrap();
    write_messages(wait_for_serving_node(&[&first, &second, &third]).await, 1_401).await;
    wait_for_equal_replicas(&[&first, &second, &third]).await;
    for node in [third, second, first] {
        node.close().await;
    }
}

/// Waits until one of the nodes serves, and returns it.
pub(crate) async fn wait_for_serving_node<'a>(nodes: &[&'a Node]) -> &'a Node {
    let find = async || {
        for node in nodes {
            if node.engine().failover().unwrap().confirm_serving().await == ServingProof::Current {
                return Ok(Some(*node));
            }
        }
        Ok(None)
    };
    POLL.until("a node that serves", find).await.unwrap()
}

/// Starts a node in a separate process, without blocking the nodes that run on this thread.
async fn start_daemon(dir: &Path, yaml: &str) -> Daemon {
    let dir = dir.to_owned();
    let yaml = yaml.to_owned();
    spawn_blocking(move || Daemon::start(&dir, &yaml)).await.unwrap()
}

#[tokio::test]
async fn fails_over_when_serving_node_dies_or_is_drained() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let yaml = format!(
        "cluster:\n  nodeId: 1001\n  addr: tcp://127.0.0.1:{first_port}\n  token: {TOKEN}\n  slotGroupCount: \
         {SLOT_GROUPS}\n\
         raft:\n  electionMin: 1500ms\n  electionMax: 3s\n"
    );
    let first = start_daemon(dirs[0].path(), &yaml).await;
    let second = Node::open_with(dirs[1].path(), &joining_config(dirs[1].path(), 1002, first_port)).await.unwrap();
    let third = Node::open_with(dirs[2].path(), &joining_config(dirs[2].path(), 1003, first_port)).await.unwrap();
    POLL.assert("three nodes in sync", async || {
        let listing = list_nodes(&third).await;
        let has_three_voters = |node: &Node| {
            node.engine().dispatcher().shards.groups().list().iter().all(|group| group.status().voters.len() == 3)
        };
        listing.nodes.len() == 3
            && listing.nodes.iter().all(|node| node.has_all_replicas)
            && has_three_voters(&second)
            && has_three_voters(&third)
    })
    .await;
    write_messages_to(&[&first.socket, &second.socket, &third.socket], 1).await;
    // On a slow machine one of them may have shards by now.
    let leads_g = |node: &Node| {
        let shard = wk_types::Bucket::for_key("g").index() % SLOT_GROUPS;
        node.engine().dispatcher().shards.channel_groups()[usize::from(shard)].raft_group().unwrap().is_leader()
    };
    let follower = if leads_g(&second) { &third } else { &second };
    let refused = Client::connect(&follower.socket)
        .await
        .append(append_request(&[("g", vec![TestMessage::new(99, "ann", "", b"text")])]))
        .await
        .unwrap();
    assert!(refused[0].error.is_some(), "a follower stores nothing");

    // Store messages with ids from a clock that is a day ahead.
    let future_id = first_id(unix_ms() + 86_400_000, NodeId(1001), 0);
    write_messages_to(&[&first.socket, &second.socket, &third.socket], future_id).await;
    let knows_newest_id = |node: &Node| !node.engine().dispatcher().shards.newest_id().has_unscanned();
    POLL.assert("followers that know the newest id", async || knows_newest_id(&second) && knows_newest_id(&third))
        .await;

    first.kill();
    // The first node dies again after each start. The others must take over, although they hear from each new process.
    let died_at = Instant::now();
    while list_nodes(&second).await.serving_node == 1001 {
        assert!(died_at.elapsed() < WAIT_TIMEOUT, "the others wait for a node that never serves");
        let mut process = Daemon::spawn(dirs[0].path(), &yaml);
        let started = Instant::now();
        let silence = || second.engine().reconciler().unwrap().links().peer_status(NodeId(1001)).silence;
        POLL.assert("a message from the restarted node", async || {
            process.assert_running();
            silence().is_some_and(|silence| silence < started.elapsed())
        })
        .await;
        process.kill();
    }
    let successor = wait_for_serving_node(&[&second, &third]).await;
    assert!(
        Client::connect(&successor.socket).await.alloc_ids(1).await[0] > future_id,
        "ids go on above those of the old node"
    );
    write_messages_to(&[&second.socket, &third.socket], 100).await;
    let first = start_daemon(dirs[0].path(), &yaml).await;
    POLL.assert("the node that is back has all", async || {
        let listing = list_nodes(successor).await;
        let first = listing.nodes.iter().find(|node| node.id == 1001).unwrap();
        listing.serving_node != 1001 && first.silent_ms.is_some_and(|silence| silence < 1_000) && first.lag_entries == 0
    })
    .await;
    wait_for_equal_replicas(&[&second, &third]).await;

    let mut nodes_client = NodesClient::new(wk_rpc::dial(&successor.socket).await.unwrap());
    let serving_node = list_nodes(successor).await.serving_node;
    // Node 1001 has no workers, so it could not take the shards if it were the serving node of the last two.
    for node in [1001, serving_node] {
        nodes_client.drain(pb::DrainRequest { node, drained: true }).await.unwrap();
    }
    POLL.assert("a takeover from the drained node", async || list_nodes(successor).await.serving_node != serving_node)
        .await;
    let refusal = nodes_client
        .remove(pb::RemoveRequest { node: list_nodes(successor).await.serving_node, ..Default::default() })
        .await
        .unwrap_err();
    assert!(refusal.message().contains("wkctl nodes drain"), "{refusal}");
    POLL.assert("the drained node leads no group", async || {
        let is_other = |leader: NodeId| u32::from(leader.0) != serving_node;
        successor.engine().dispatcher().shards.groups().list().iter().all(|group| group.leader().is_some_and(is_other))
    })
    .await;

    let has_two_members = |reply: &pb::NodesReply| reply.nodes.len() == 2 && reply.voters == [reply.serving_node];
    let removed_id = list_nodes(successor).await.node;
    // The leader of the node group may still be moving, so the response can be "try again".
    let must_retry = |status: tonic::Status| status.code() == tonic::Code::Unavailable;
    POLL.assert("a final answer", async || {
        !nodes_client.remove(pb::RemoveRequest { node: removed_id, ..Default::default() }).await.is_err_and(must_retry)
    })
    .await;
    POLL.assert("it knows that it was taken out", async || list_nodes(successor).await.removed).await;
    let survivor = if removed_id == 1002 { &third } else { &second };
    POLL.assert("the others do without it", async || has_two_members(&list_nodes(survivor).await)).await;
    let late_refusal = nodes_client.drain(pb::DrainRequest { node: 1001, drained: false }).await.unwrap_err();
    assert!(late_refusal.message().contains("no member any more"), "{late_refusal}");
    assert_eq!(first.stop().await, 0);
    for node in [third, second] {
        node.close().await;
    }
}

#[tokio::test]
async fn follower_crash_under_load_does_not_stall_writes() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    // The timeouts are too long for an election during the test. So any pause can only be caused by the dead follower.
    let no_elections = |config: Config| {
        let election_timeout_min = Duration::from_secs(50);
        let election_timeout_max = Duration::from_secs(60);
        Config { raft: RaftOptions { election_timeout_min, election_timeout_max, ..config.raft.clone() }, ..config }
    };
    let first_port = free_port();
    let first =
        Node::open_with(dirs[0].path(), &no_elections(first_node_config(dirs[0].path(), first_port))).await.unwrap();
    let second =
        Node::open_with(dirs[1].path(), &no_elections(joining_config(dirs[1].path(), 1002, first_port))).await.unwrap();
    let yaml = format!(
        "cluster:\n  nodeId: 1003\n  addr: tcp://127.0.0.1:{}\n  seed: 1001@127.0.0.1:{first_port}\n  token: \
         {TOKEN}\n  slotGroupCount: {SLOT_GROUPS}\nraft:\n  electionMin: 50s\n  electionMax: 60s\n",
        free_port()
    );
    let start = async || start_daemon(dirs[2].path(), &yaml).await;
    let third = start().await;
    wait_for_three_voters(&first).await;

    let mut client = Client::connect(&first.socket).await;
    let mut third = Some(third);
    let mut longest = Duration::ZERO;
    for id in 1..=600 {
        if id == 200 {
            third.take().unwrap().kill();
        }
        let started = Instant::now();
        let stored = client
            .append(append_request(&[(&format!("g{}", id % 7), vec![TestMessage::new(id, "ann", "", b"text")])]))
            .await
            .unwrap();
        assert_eq!(stored[0].error, None, "message {id}");
        longest = longest.max(started.elapsed());
    }
    // The connection of a dead node is given up after 10 s at the latest.
    assert!(longest < Duration::from_secs(10), "a message took {longest:?}");

    let third = start().await;
    POLL.assert("the follower has all again", async || {
        let state = list_nodes(&first).await.nodes.into_iter().find(|node| node.id == 1003).unwrap();
        state.has_all_replicas
            && state.lag_entries == 0
            && state.groups_missing == 0
            && state.silent_ms.is_some_and(|silence| silence < 1_000)
    })
    .await;
    assert_eq!(third.stop().await, 0);
    let follower_db = DataDb::open(&dirs[2].path().join("data/cluster/data"), &Options::default()).unwrap();
    assert!(replicated_rows(&follower_db) == replicated_rows(first.engine().db()), "the replicas differ");
    for node in [second, first] {
        node.close().await;
    }
}

/// Uses a configuration like that of the original: the same list of nodes everywhere.
#[tokio::test]
async fn nodes_with_same_static_list_form_a_cluster() {
    let dirs: [TempDir; 3] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let init_nodes: Vec<PeerNode> = (1001..=1003).map(|id| peer_node(id, free_port())).collect();
    let configs = dirs.iter().zip(&init_nodes).map(|(dir, entry)| {
        let peers = PeerConfig {
            listen: ListenAddr::local(entry.addr.port),
            token: ClusterTokens::new([TOKEN]),
            init_nodes: init_nodes.clone(),
            ..PeerConfig::default()
        };
        Config { node: NodeId(entry.id), peers, ..first_node_config(dir.path(), 0) }
    });
    let configs: Vec<Config> = configs.collect();
    let opening = dirs.iter().zip(&configs).map(|(dir, config)| Node::open_with(dir.path(), config));
    let opened: Vec<Node> = join_all(opening).await.into_iter().map(Result::unwrap).collect();
    write_messages(&opened[0], 1).await;
    wait_for_equal_replicas(&opened.iter().collect::<Vec<_>>()).await;
    assert_eq!(list_nodes(&opened[2]).await.serving_node, 1001);
    for node in opened.into_iter().rev() {
        node.close().await;
    }
}

/// Starts a node until it says that it waits for this reason.
async fn assert_start_waits(config: &Config, expected_text: &str) {
    let metrics = Metrics::register(&wk_telemetry::Metrics::new());
    let reported = Notify::new();
    let on_stage = |stage| {
        if matches!(stage, StartupStage::Waiting(reason) if reason.contains(expected_text)) {
            reported.notify_one();
        }
    };
    tokio::select! {
        _ = Engine::open(config, &metrics, on_stage) => unreachable!("it did not wait: {expected_text}"),
        reported = tokio::time::timeout(WAIT_TIMEOUT, reported.notified()) => reported.expect(expected_text),
    }
}

#[tokio::test]
async fn join_failure_explains_the_fix() {
    let dirs: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    let join_config = joining_config(dirs[1].path(), 1002, first_port);
    let unused_port = free_port();
    for (peers, expected_text) in [
        (
            PeerConfig { token: ClusterTokens::new(["another, as long"]), ..join_config.peers.clone() },
            "cluster.token differs",
        ),
        (PeerConfig { insecure: true, ..join_config.peers.clone() }, "cluster.insecure differs"),
        (
            PeerConfig { seeds: vec![peer_node(1001, unused_port)], ..join_config.peers.clone() },
            "nothing listens there: start the node",
        ),
    ] {
        assert_start_waits(&Config { peers, ..join_config.clone() }, expected_text).await;
    }
    let [server_addr, occupied_addr] = [unused_port, first_port].map(|port| Some(peer_node(1002, port).addr));
    for (config, expected_text) in [
        (Config { node: NodeId(1001), ..join_config.clone() }, "cluster.seed names only node 1001, which is this one"),
        (
            Config { peers: PeerConfig { server_addr, ..join_config.peers.clone() }, ..join_config.clone() },
            "set cluster.serverAddr there",
        ),
        (
            Config {
                peers: PeerConfig { server_addr: occupied_addr, ..join_config.peers.clone() },
                ..join_config.clone()
            },
            "node 1001 answers there, not 1002",
        ),
        // In this last case the first node can reach the new one.
        (Config { slot_groups: 4, ..join_config.clone() }, "cluster.slotGroupCount is 4 there and 2 in the cluster"),
    ] {
        let refused = Node::open_with(dirs[1].path(), &config).await.err().expect(expected_text);
        let error_text = format!("{refused}");
        assert!(error_text.contains(expected_text), "{error_text}");
    }

    let link_settings = LinkSettings {
        node: NodeId(1002),
        listen: ListenAddr::local(0).0,
        token: ClusterTokens::new([TOKEN]),
        insecure: false,
        raft_lease: join_config.raft.election_timeout_max,
        init_nodes: Vec::new(),
        seeds: Vec::new(),
        server_addr: None,
        address_file: None,
    };
    let links = PeerLinks::open(link_settings, "").unwrap();
    let request = JoinRequest {
        node: 1002,
        join_nonce: 1,
        features: features::LEVEL_NEWEST,
        unix_ms: wk_os::clock::unix_ms() - 60_000,
        slot_groups: SLOT_GROUPS.into(),
        ..JoinRequest::default()
    };
    let reply = links.request_join(&format!("127.0.0.1:{first_port}"), request).await.unwrap();
    assert!(reply.refusal.contains("s behind that of node 1001: set both by NTP"), "{reply:?}");
    assert_eq!(list_nodes(&first).await.nodes.len(), 1, "none of them was let in");
    first.close().await;
}

#[tokio::test]
async fn data_of_another_cluster_is_refused_on_join() {
    let dirs: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    let join_config = joining_config(dirs[1].path(), 1002, first_port);
    let standalone_config =
        Config { peers: PeerConfig { seeds: Vec::new(), ..join_config.peers.clone() }, ..join_config.clone() };
    let other = Node::open_with(dirs[1].path(), &standalone_config).await.unwrap();
    write_messages(&other, 1).await;
    other.close().await;
    let refused =
        Node::open_with(dirs[1].path(), &join_config).await.err().expect("another cluster answers").to_string();
    assert!(refused.contains("start with an empty data folder"), "{refused}");
    assert!(refused.contains("remove cluster.seed"), "{refused}");

    first.close().await;
    let other = Node::open_with(dirs[1].path(), &join_config).await.unwrap();
    write_messages(&other, 101).await;
    other.close().await;
}

#[tokio::test]
async fn follower_compacts_removed_messages() {
    let dirs: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let first_port = free_port();
    let first = Node::open_with(dirs[0].path(), &first_node_config(dirs[0].path(), first_port)).await.unwrap();
    // The first retention check also finds removed messages, so it is postponed.
    let retention = RetentionSettings { min_age: WAIT_TIMEOUT * 1_000, ..RetentionSettings::default() };
    let follower =
        Node::open_with(dirs[1].path(), &Config { retention, ..joining_config(dirs[1].path(), 1002, first_port) })
            .await
            .unwrap();
    let mut client = Client::connect(&first.socket).await;
    let mut payload = vec![0; 500_000];
    for id in 1..=9 {
        getrandom::fill(&mut payload).unwrap();
        client.append(append_request(&[("g", vec![TestMessage::new(id, "ann", "", &payload)])])).await.unwrap();
    }
    let size = || follower.engine().db().stats().files_bytes;
    POLL.assert("a flush of all messages", async || size() > 4_500_000).await;
    assert_eq!(remove_messages(&mut client, clear_op("g", Some(pb::clear_request::Before::Seq(5)))).await, Ok(4));
    POLL.assert("a compaction on the follower", async || size() < 3_500_000).await;
    follower.close().await;
    first.close().await;
}
