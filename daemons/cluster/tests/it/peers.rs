//! Tests consensus between three nodes over real sockets, and how nodes find and accept each other.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tempfile::TempDir;
use wk_cluster_peer::{LinkSettings, PeerAddress, PeerLinks};
use wk_config::{ClusterTokens, HostPort, PeerNode};
use wk_raft::{Group, GroupId, RaftOptions};
use wk_store::{DataDb, Options};
use wk_testkit::poll::Poller;
use wk_types::NodeId;

use crate::clustering::free_port;

use state_machine::{Node, RowPerCommandMachine, applied_commands, block_on, deduped_commands, transfer_leadership};

#[path = "../../raft/tests/it/state_machine.rs"]
#[expect(dead_code, clippy::unwrap_used, reason = "the machine of the tests of wk-raft, which use more of it")]
mod state_machine;

const GROUP: GroupId = GroupId(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Poller = Poller::new(WAIT_TIMEOUT).every(Duration::from_millis(5));
const NODE_IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn options() -> RaftOptions {
    // The timeouts are longer than the pauses of a busy machine, so that the leader does not change by accident.
    let election_timeout_min = Duration::from_millis(1_500);
    let election_timeout_max = Duration::from_secs(3);
    RaftOptions {
        heartbeat_interval: Duration::from_millis(100),
        election_timeout_min,
        election_timeout_max,
        purge_step_entries: 16,
        log_budget_bytes: 0,
        ..RaftOptions::default()
    }
}

fn settings(node: NodeId, listen: SocketAddr) -> LinkSettings {
    LinkSettings {
        node,
        listen,
        token: ClusterTokens::new(["sixteen letters."]),
        insecure: false,
        raft_lease: options().election_timeout_max,
        init_nodes: Vec::new(),
        seeds: Vec::new(),
        server_addr: None,
        address_file: None,
    }
}

fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// One node: its databases, its connections, its replica of the group.
struct TestPeer {
    node: Node,
    links: PeerLinks,
    group: Group,
}

impl TestPeer {
    async fn open(dir: &Path, id: NodeId, listen: SocketAddr) -> Self {
        // The previous instance of this node may still be answering a request, and so keep the database open.
        POLL.assert("free files", async || DataDb::open(&dir.join("data"), &Options::new(8 << 20)).is_ok()).await;
        let links = PeerLinks::open(settings(id, listen), "c").unwrap();
        let node = Node::open(dir, id.0, links.network(), &options());
        links.set_groups(node.groups.clone());
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        Self { node, links, group }
    }

    /// Id and address of this node, for the other nodes.
    fn peer_address(&self) -> PeerAddress {
        PeerAddress { node: self.node.groups.node(), address: self.links.listen_addr().to_string() }
    }

    async fn close(self) {
        self.node.close().await;
    }
}

async fn start_peers() -> (Vec<TestPeer>, Vec<TempDir>) {
    let dirs: Vec<TempDir> = NODE_IDS.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    let mut peers = Vec::new();
    for (id, dir) in NODE_IDS.into_iter().zip(&dirs) {
        peers.push(TestPeer::open(dir.path(), id, any_port()).await);
    }
    connect_all(&peers);
    (peers, dirs)
}

fn connect_all(peers: &[TestPeer]) {
    let all: Vec<PeerAddress> = peers.iter().map(TestPeer::peer_address).collect();
    for peer in peers {
        let local_id = peer.node.groups.node();
        peer.links.set_peers(all.iter().filter(|other| other.node != local_id).cloned().collect());
    }
}

/// Proposes a command until a peer accepts it. Returns the index of that peer, and how long it took.
async fn propose(peers: &[TestPeer], command: &'static [u8]) -> (usize, Duration) {
    let started = Instant::now();
    let propose = async || {
        for (index, peer) in peers.iter().enumerate() {
            if peer.group.propose(Bytes::from_static(command)).await.is_ok() {
                return Ok(Some((index, started.elapsed())));
            }
        }
        Ok(None)
    };
    POLL.until(&format!("an engine that takes {command:?}"), propose).await.unwrap()
}

#[test]
fn leader_transfer_crash_and_restart_over_sockets() {
    block_on(async {
        let (mut peers, dirs) = start_peers().await;
        peers[0].group.initialize(&NODE_IDS).await.unwrap();
        let (leader, elapsed) = propose(&peers, b"one").await;
        eprintln!("first leader after {elapsed:?}");
        POLL.assert("replication", async || {
            peers.iter().all(|peer| deduped_commands(&peer.node.data, GROUP) == ["one"])
        })
        .await;

        let target = (leader + 1) % 3;
        let started = Instant::now();
        transfer_leadership(&peers.iter().map(|peer| &peer.group).collect::<Vec<_>>(), target, NODE_IDS[target]).await;
        eprintln!("handed over in {:?}", started.elapsed());
        propose(&peers, b"two").await;

        // The new leader dies.
        let dead = peers.remove(target);
        let listen = dead.links.listen_addr();
        dead.close().await;
        let (_, elapsed) = propose(&peers, b"three").await;
        eprintln!("next leader after {elapsed:?}");

        // The dead node comes back on the same port. Then the other two restart, one after the other.
        peers.insert(target, TestPeer::open(dirs[target].path(), NODE_IDS[target], listen).await);
        connect_all(&peers);
        POLL.assert("catch-up", async || deduped_commands(&peers[target].node.data, GROUP) == ["one", "two", "three"])
            .await;
        for (index, command) in [((target + 1) % 3, b"four"), ((target + 2) % 3, b"five")] {
            let old = peers.remove(index);
            let listen = old.links.listen_addr();
            old.close().await;
            peers.insert(index, TestPeer::open(dirs[index].path(), NODE_IDS[index], listen).await);
            connect_all(&peers);
            propose(&peers, command).await;
        }
        POLL.assert("equal replicas", async || {
            peers.iter().all(|peer| deduped_commands(&peer.node.data, GROUP) == ["one", "two", "three", "four", "five"])
        })
        .await;
        for peer in peers {
            peer.close().await;
        }
    });
}

/// The follower is cut off until the entries that it needs are purged. It then gets a snapshot while new entries are
/// applied.
#[test]
fn snapshots_install_while_entries_are_applied() {
    block_on(async {
        let (peers, _dirs) = start_peers().await;
        let first = &peers[0];
        let lagging = &peers[1];
        first.group.initialize(&NODE_IDS[..1]).await.unwrap();
        for node in &NODE_IDS[1..] {
            first.group.add_learner(*node).await.unwrap();
        }
        let stop = Arc::new(AtomicBool::new(false));
        let writer = {
            let group = first.group.clone();
            let stop = Arc::clone(&stop);
            tokio::spawn(async move {
                let mut written = 0;
                while !stop.load(Ordering::Relaxed) {
                    written += usize::from(group.propose(Bytes::from_static(b"entry")).await.is_ok());
                }
                written
            })
        };
        for round in 0..5 {
            first.links.set_peers(vec![peers[2].peer_address()]);
            let last_index = lagging.group.status().last_index;
            let started = Instant::now();
            while first.group.status().purged <= last_index.map(|last_index| last_index + 1) {
                assert!(started.elapsed() < WAIT_TIMEOUT, "the log was not cut in round {round}");
                first.node.flush().await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let purged = first.group.status().purged;
            first.links.set_peers(vec![peers[2].peer_address(), lagging.peer_address()]);
            POLL.assert("a copy", async || lagging.group.status().purged >= purged).await;
            POLL.assert("entries behind the copy", async || {
                lagging.group.status().applied > lagging.group.status().purged
            })
            .await;
        }
        stop.store(true, Ordering::Relaxed);
        let written = writer.await.unwrap();
        let all = applied_commands(&first.node.data, GROUP);
        assert!(all.len() >= written, "{} rows of {written}", all.len());
        assert!(written > 0, "{} rows of {written}", all.len());
        POLL.assert("equal replicas", async || {
            peers[1..]
                .iter()
                .all(|peer| applied_commands(&peer.node.data, GROUP) == applied_commands(&first.node.data, GROUP))
        })
        .await;
        for peer in peers {
            peer.close().await;
        }
    });
}

/// Each command has 1 MiB, so the snapshot does not fit into one batch, and the rate limit makes its transfer slow.
#[test]
fn large_snapshot_restarts_after_crash_without_blocking_writes() {
    block_on(async {
        let (mut peers, dirs) = start_peers().await;
        let first = peers[0].group.clone();
        first.initialize(&NODE_IDS[..1]).await.unwrap();
        for number in 0..40_u8 {
            first.propose(vec![number; 1 << 20].into()).await.unwrap();
        }
        peers[0].node.flush().await;
        assert!(first.status().purged.is_some(), "a new node must need a snapshot");
        first.add_learner(NODE_IDS[1]).await.unwrap();
        let is_receiving =
            |peer: &TestPeer| peer.node.data.stats().files_bytes < peer.node.data.stored_and_staged_bytes();
        POLL.assert("a part of the copy", async || is_receiving(&peers[1])).await;
        let dead = peers.remove(1);
        let listen = dead.links.listen_addr();
        dead.close().await;
        first.propose(Bytes::from_static(b"meanwhile")).await.unwrap();
        peers.insert(1, TestPeer::open(dirs[1].path(), NODE_IDS[1], listen).await);
        assert!(!is_receiving(&peers[1]), "the incomplete snapshot is removed");
        connect_all(&peers);
        POLL.assert("another part of a copy", async || is_receiving(&peers[1])).await;

        let mut longest = Duration::ZERO;
        while peers[1].group.status().applied.is_none() {
            let started = Instant::now();
            first.propose(Bytes::from_static(b"beside it")).await.unwrap();
            longest = longest.max(started.elapsed());
            peers[0].node.flush().await;
        }
        eprintln!("a command beside the copy took {longest:?} at most");
        first.add_learner(NODE_IDS[2]).await.unwrap();
        POLL.assert("equal replicas", async || {
            peers[1..]
                .iter()
                .all(|peer| applied_commands(&peer.node.data, GROUP) == applied_commands(&peers[0].node.data, GROUP))
        })
        .await;
        for peer in peers {
            peer.close().await;
        }
    });
}

#[tokio::test]
async fn handshake_refusal_states_the_mismatch() {
    let local = PeerLinks::open(settings(NodeId(1), any_port()), "c").unwrap();
    // Reserve a port on which nothing listens.
    let unused_socket = tokio::net::TcpSocket::new_v4().unwrap();
    unused_socket.bind(any_port()).unwrap();
    local.set_peers(vec![PeerAddress { node: NodeId(2), address: unused_socket.local_addr().unwrap().to_string() }]);
    let node2_settings = || settings(NodeId(2), any_port());
    for (remote_settings, cluster, target, expected_text) in [
        (
            LinkSettings { token: ClusterTokens::new(["another, as long"]), ..node2_settings() },
            "c",
            1,
            "cluster.token differs",
        ),
        (LinkSettings { insecure: true, ..node2_settings() }, "c", 1, "cluster.insecure differs"),
        (
            LinkSettings { raft_lease: Duration::from_secs(9), ..node2_settings() },
            "c",
            1,
            "raft.electionMax is 3000ms on node 1 and 9000ms on node 2",
        ),
        (settings(NodeId(1), any_port()), "c", 1, "both nodes have the id 1"),
        (settings(NodeId(3), any_port()), "c", 1, "node 3 is no member any more"),
        (node2_settings(), "d", 1, "node 2 belongs to another cluster"),
        (node2_settings(), "c", 7, "node 1 answers there, not 7. If node 7 is lost for good: `wkctl nodes remove 7`"),
    ] {
        let links = PeerLinks::open(remote_settings, cluster).unwrap();
        links.set_peers(vec![PeerAddress { node: NodeId(target), address: local.listen_addr().to_string() }]);
        POLL.assert(expected_text, async || links.peer_status(NodeId(target)).connect_error.contains(expected_text))
            .await;
    }
    let links = PeerLinks::open(node2_settings(), "c").unwrap();
    links.set_peers(vec![PeerAddress { node: NodeId(1), address: local.listen_addr().to_string() }]);
    POLL.assert("a word of the other node", async || local.peer_status(NodeId(2)).last_state.is_some()).await;
    assert_eq!(links.peer_status(NodeId(1)).connect_error, "");
    local.set_peers(Vec::new());
    POLL.assert("a node that was taken out", async || {
        links.peer_status(NodeId(1)).connect_error.contains("node 2 is no member any more")
    })
    .await;
    let joining = PeerLinks::open(settings(NodeId(4), any_port()), "").unwrap();
    links.set_peers(vec![PeerAddress { node: NodeId(4), address: joining.listen_addr().to_string() }]);
    POLL.assert("a node that is not there yet", async || {
        links.peer_status(NodeId(4)).connect_error.contains("node 4 is still joining")
    })
    .await;
}

/// Addresses on which nothing listens, like the old addresses of machines that have moved. The sockets stay bound, so
/// that no other process gets these ports.
struct DeadAddresses(Vec<tokio::net::TcpSocket>);

impl DeadAddresses {
    fn allocate(&mut self) -> String {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(any_port()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        self.0.push(socket);
        address
    }
}

/// Waits until all nodes exchange their states in both directions.
async fn wait_for_full_mesh(all: &[&PeerLinks]) {
    let is_connected = |local: &PeerLinks, other: &PeerLinks| {
        let status = local.peer_status(other.node());
        status.connect_error.is_empty() && status.silence.is_some_and(|silence| silence < Duration::from_secs(1))
    };
    let is_full_mesh =
        || all.iter().all(|local| all.iter().all(|other| local.node() == other.node() || is_connected(local, other)));
    POLL.assert("connections between all", async || is_full_mesh()).await;
}

#[tokio::test]
async fn peers_are_found_after_address_change() {
    let dir = tempfile::tempdir().unwrap();
    let mut dead_addresses = DeadAddresses(Vec::new());
    let open = |id: NodeId| {
        let address_file = Some(dir.path().join(id.to_string()));
        PeerLinks::open(LinkSettings { address_file, ..settings(id, any_port()) }, "c").unwrap()
    };
    let address_of = |links: &PeerLinks| PeerAddress { node: links.node(), address: links.listen_addr().to_string() };
    let mut stale = |id| PeerAddress { node: NodeId(id), address: dead_addresses.allocate() };

    // Nodes 1 and 2 have moved at the same time. Only node 3 still has its old address.
    let [one, two, three] = NODE_IDS.map(open);
    one.set_peers(vec![stale(2), address_of(&three)]);
    two.set_peers(vec![stale(1), address_of(&three)]);
    three.set_peers(vec![stale(1), stale(2)]);
    wait_for_full_mesh(&[&one, &two, &three]).await;
    let address = two.listen_addr().to_string();
    assert_eq!(
        (one.address_of(NodeId(2)), one.peer_status(NodeId(2)).last_state.unwrap().address.clone()),
        (Some(address.clone()), address)
    );

    // Later node 3 moves too. Now all addresses in the list of members are outdated.
    let is_persisted = || std::fs::read_to_string(dir.path().join("3")).is_ok_and(|text| text.lines().count() == 2);
    POLL.assert("addresses for the next life", async || is_persisted()).await;
    drop(three);
    let three = open(NodeId(3));
    three.set_peers(vec![stale(1), stale(2)]);
    wait_for_full_mesh(&[&one, &two, &three]).await;
}

#[tokio::test]
async fn configured_list_locates_peers_when_all_addresses_change() {
    let mut dead_addresses = DeadAddresses(Vec::new());
    let ports = NODE_IDS.map(|_| free_port());
    let init_nodes: Vec<PeerNode> = NODE_IDS
        .iter()
        .zip(ports)
        .map(|(id, port)| PeerNode { id: id.0, addr: HostPort { host: "localhost".into(), port } })
        .collect();
    let open = |id: NodeId| {
        let listen = SocketAddr::from(([127, 0, 0, 1], ports[usize::from(id.0) - 1]));
        PeerLinks::open(LinkSettings { init_nodes: init_nodes.clone(), ..settings(id, listen) }, "c").unwrap()
    };
    let all = NODE_IDS.map(open);
    for links in &all {
        let others = NODE_IDS.into_iter().filter(|id| *id != links.node());
        links.set_peers(others.map(|node| PeerAddress { node, address: dead_addresses.allocate() }).collect());
    }
    wait_for_full_mesh(&all.iter().collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn wrong_advertised_address_does_not_replace_working_one() {
    let mut dead_addresses = DeadAddresses(Vec::new());
    let one = PeerLinks::open(settings(NodeId(1), any_port()), "c").unwrap();
    let wrong_address = Some(HostPort {
        host: "127.0.0.1".into(),
        port: dead_addresses.allocate().parse::<SocketAddr>().unwrap().port(),
    });
    let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
    one.set_peers(vec![PeerAddress { node: NodeId(2), address: listen.to_string() }]);
    for _ in 0..2 {
        let two =
            PeerLinks::open(LinkSettings { server_addr: wrong_address.clone(), ..settings(NodeId(2), listen) }, "c")
                .unwrap();
        two.set_peers(vec![PeerAddress { node: NodeId(1), address: one.listen_addr().to_string() }]);
        wait_for_full_mesh(&[&one, &two]).await;
        assert_eq!(one.address_of(NodeId(2)), Some(listen.to_string()));
    }
}

#[tokio::test]
async fn duplicate_node_id_is_refused_while_original_is_up() {
    let local = PeerLinks::open(settings(NodeId(1), any_port()), "c").unwrap();
    let start = |listen| {
        let links = PeerLinks::open(settings(NodeId(2), listen), "c").unwrap();
        links.set_peers(vec![PeerAddress { node: NodeId(1), address: local.listen_addr().to_string() }]);
        links
    };
    let incarnation = || local.peer_status(NodeId(2)).last_state.map_or(0, |state| state.incarnation);
    let is_refused =
        |links: &PeerLinks| links.peer_status(NodeId(1)).connect_error.contains("another machine has the same id");
    let node = start(any_port());
    let address = node.listen_addr();
    local.set_peers(vec![PeerAddress { node: NodeId(2), address: address.to_string() }]);
    POLL.assert("a word of the node", async || incarnation() != 0).await;
    POLL.assert("a word to its address", async || node.peer_status(NodeId(1)).last_state.is_some()).await;
    let first = incarnation();
    let clone = start(any_port());
    POLL.assert("a refusal", async || is_refused(&clone)).await;
    assert_eq!(incarnation(), first, "nothing of the clone was heard");

    // While the node is down, its clone is accepted. When the clone stops too, the node is accepted again.
    drop(node);
    POLL.assert("a word of the clone", async || incarnation() != first).await;
    let clone_incarnation = incarnation();
    drop(clone);
    let node = start(address);
    POLL.assert("a word of the node", async || ![first, clone_incarnation].contains(&incarnation())).await;
    assert!(!is_refused(&node));
}
