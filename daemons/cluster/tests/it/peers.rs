//! Tests consensus between three nodes over real sockets, and how nodes find and accept each other.
#![expect(clippy::unwrap_used, reason = "helpers of tests: a failure here is a failure of the test")]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use machine::{Node, Rows, block_on, commands, hand_over, told};
use tempfile::TempDir;
use wk_cluster::peer::{Links, Neighbour, Settings};
use wk_config::{HostPort, PeerNode, Secret};
use wk_raft::{Group, GroupId, RaftOptions};
use wk_store::{DataDb, Options};
use wk_types::NodeId;

use crate::several::port;

#[path = "../../raft/tests/it/machine.rs"]
#[expect(dead_code, clippy::unwrap_used, reason = "the machine of the tests of wk-raft, which use more of it")]
mod machine;

const ID: GroupId = GroupId(1);
const DEADLINE: Duration = Duration::from_secs(180);
const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn options() -> RaftOptions {
    // The timeouts are longer than the pauses of a busy machine, so that the leader does not change by accident.
    let (election_min, election_max) = (Duration::from_millis(1_500), Duration::from_secs(3));
    RaftOptions {
        heartbeat: Duration::from_millis(100),
        election_min,
        election_max,
        purge_step_entries: 16,
        log_budget_bytes: 0,
        ..RaftOptions::default()
    }
}

fn settings(node: NodeId, listen: SocketAddr) -> Settings {
    Settings {
        node,
        listen,
        token: Secret::new("sixteen letters."),
        insecure: false,
        lease: options().election_max,
        list: Vec::new(),
        seeds: Vec::new(),
        server_addr: None,
        places: None,
    }
}

fn any_port() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// One node: its databases, its connections, its copy of the group.
struct Engine {
    node: Node,
    links: Links,
    group: Group,
}

impl Engine {
    async fn open(folder: &Path, id: NodeId, listen: SocketAddr) -> Self {
        // The previous instance of this node may still be answering a request, and so keep the database open.
        until("free files", || DataDb::open(&folder.join("data"), &Options::new(8 << 20)).is_ok()).await;
        let links = Links::open(settings(id, listen), "c").unwrap();
        let node = Node::open(folder, id.0, links.network(), &options());
        links.serve(node.groups.clone());
        let group = node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap();
        Self { node, links, group }
    }

    /// Id and address of this node, for the other nodes.
    fn neighbour(&self) -> Neighbour {
        Neighbour { node: self.node.groups.node(), address: self.links.address().to_string() }
    }

    async fn close(self) {
        self.node.close().await;
    }
}

async fn engines() -> (Vec<Engine>, Vec<TempDir>) {
    let folders: Vec<TempDir> = ALL.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    let mut engines = Vec::new();
    for (id, folder) in ALL.into_iter().zip(&folders) {
        engines.push(Engine::open(folder.path(), id, any_port()).await);
    }
    meet(&engines);
    (engines, folders)
}

fn meet(engines: &[Engine]) {
    let all: Vec<Neighbour> = engines.iter().map(Engine::neighbour).collect();
    for engine in engines {
        let us = engine.node.groups.node();
        engine.links.meet(all.iter().filter(|other| other.node != us).cloned().collect());
    }
}

async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < DEADLINE, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Proposes a command until an engine accepts it. Returns the index of that engine, and how long it took.
async fn propose(engines: &[Engine], command: &'static [u8]) -> (usize, Duration) {
    let began = Instant::now();
    loop {
        for (index, engine) in engines.iter().enumerate() {
            if engine.group.propose(Bytes::from_static(command)).await.is_ok() {
                return (index, began.elapsed());
            }
        }
        assert!(began.elapsed() < DEADLINE, "no engine took {command:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
fn leaders_are_handed_over_lost_and_come_back_over_sockets() {
    block_on(async {
        let (mut engines, folders) = engines().await;
        engines[0].group.initialize(&ALL).await.unwrap();
        let (leader, took) = propose(&engines, b"one").await;
        eprintln!("first leader after {took:?}");
        until("replication", || engines.iter().all(|engine| told(&engine.node.data, ID) == ["one"])).await;

        let target = (leader + 1) % 3;
        let began = Instant::now();
        hand_over(&engines.iter().map(|engine| &engine.group).collect::<Vec<_>>(), target, ALL[target]).await;
        eprintln!("handed over in {:?}", began.elapsed());
        propose(&engines, b"two").await;

        // The new leader dies.
        let dead = engines.remove(target);
        let listen = dead.links.address();
        dead.close().await;
        let (_, took) = propose(&engines, b"three").await;
        eprintln!("next leader after {took:?}");

        // The dead node comes back on the same port. Then the other two restart, one after the other.
        engines.insert(target, Engine::open(folders[target].path(), ALL[target], listen).await);
        meet(&engines);
        until("catch-up", || told(&engines[target].node.data, ID) == ["one", "two", "three"]).await;
        for (index, command) in [((target + 1) % 3, b"four"), ((target + 2) % 3, b"five")] {
            let old = engines.remove(index);
            let listen = old.links.address();
            old.close().await;
            engines.insert(index, Engine::open(folders[index].path(), ALL[index], listen).await);
            meet(&engines);
            propose(&engines, command).await;
        }
        until("equal copies", || engines.iter().all(|engine| told(&engine.node.data, ID) == ["one", "two", "three", "four", "five"])).await;
        for engine in engines {
            engine.close().await;
        }
    });
}

/// The follower is cut off until the entries that it needs are purged. It then gets a snapshot while new entries are applied.
#[test]
fn copies_arrive_while_entries_are_applied() {
    block_on(async {
        let (engines, _folders) = engines().await;
        let (first, late) = (&engines[0], &engines[1]);
        first.group.initialize(&ALL[..1]).await.unwrap();
        for node in &ALL[1..] {
            first.group.add_learner(*node).await.unwrap();
        }
        let stop = Arc::new(AtomicBool::new(false));
        let writer = {
            let (group, stop) = (first.group.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut written = 0;
                while !stop.load(Ordering::Relaxed) {
                    written += usize::from(group.propose(Bytes::from_static(b"entry")).await.is_ok());
                }
                written
            })
        };
        for round in 0..5 {
            first.links.meet(vec![engines[2].neighbour()]);
            let has = late.group.status().last_index;
            let began = Instant::now();
            while first.group.status().purged <= has.map(|has| has + 1) {
                assert!(began.elapsed() < DEADLINE, "the log was not cut in round {round}");
                first.node.flush().await;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let cut = first.group.status().purged;
            first.links.meet(vec![engines[2].neighbour(), late.neighbour()]);
            until("a copy", || late.group.status().purged >= cut).await;
            until("entries behind the copy", || late.group.status().applied > late.group.status().purged).await;
        }
        stop.store(true, Ordering::Relaxed);
        let written = writer.await.unwrap();
        let all = commands(&first.node.data, ID);
        assert!(all.len() >= written && written > 0, "{} rows of {written}", all.len());
        until("equal copies", || engines[1..].iter().all(|engine| commands(&engine.node.data, ID) == commands(&first.node.data, ID))).await;
        for engine in engines {
            engine.close().await;
        }
    });
}

/// Each command has 1 MiB, so the snapshot does not fit into one batch, and the rate limit makes its transfer slow.
#[test]
fn a_large_group_travels_again_when_its_node_dies_and_holds_nothing_up() {
    block_on(async {
        let (mut engines, folders) = engines().await;
        let first = engines[0].group.clone();
        first.initialize(&ALL[..1]).await.unwrap();
        for number in 0..40_u8 {
            first.propose(vec![number; 1 << 20].into()).await.unwrap();
        }
        engines[0].node.flush().await;
        assert!(first.status().purged.is_some(), "a new node must need a snapshot");
        first.add_learner(ALL[1]).await.unwrap();
        let arrives = |engine: &Engine| engine.node.data.stats().files_bytes < engine.node.data.arrived_bytes();
        until("a part of the copy", || arrives(&engines[1])).await;
        let dead = engines.remove(1);
        let listen = dead.links.address();
        dead.close().await;
        first.propose(Bytes::from_static(b"meanwhile")).await.unwrap();
        engines.insert(1, Engine::open(folders[1].path(), ALL[1], listen).await);
        assert!(!arrives(&engines[1]), "the incomplete snapshot is removed");
        meet(&engines);
        until("another part of a copy", || arrives(&engines[1])).await;

        let mut longest = Duration::ZERO;
        while engines[1].group.status().applied.is_none() {
            let began = Instant::now();
            first.propose(Bytes::from_static(b"beside it")).await.unwrap();
            longest = longest.max(began.elapsed());
            engines[0].node.flush().await;
        }
        eprintln!("a command beside the copy took {longest:?} at most");
        first.add_learner(ALL[2]).await.unwrap();
        until("equal copies", || engines[1..].iter().all(|engine| commands(&engine.node.data, ID) == commands(&engines[0].node.data, ID)))
            .await;
        for engine in engines {
            engine.close().await;
        }
    });
}

#[tokio::test]
async fn nodes_that_do_not_fit_are_told_why() {
    let here = Links::open(settings(NodeId(1), any_port()), "c").unwrap();
    // Reserve a port on which nothing listens.
    let silent = tokio::net::TcpSocket::new_v4().unwrap();
    silent.bind(any_port()).unwrap();
    here.meet(vec![Neighbour { node: NodeId(2), address: silent.local_addr().unwrap().to_string() }]);
    let two = || settings(NodeId(2), any_port());
    for (there, cluster, target, words) in [
        (Settings { token: Secret::new("another, as long"), ..two() }, "c", 1, "cluster.token differs"),
        (Settings { insecure: true, ..two() }, "c", 1, "cluster.insecure differs"),
        (Settings { lease: Duration::from_secs(9), ..two() }, "c", 1, "raft.electionMax is 3000ms on node 1 and 9000ms on node 2"),
        (settings(NodeId(1), any_port()), "c", 1, "both nodes have the number 1"),
        (settings(NodeId(3), any_port()), "c", 1, "node 3 is no member any more"),
        (two(), "d", 1, "node 2 belongs to another cluster"),
        (two(), "c", 7, "node 1 answers there, not 7. If node 7 is lost for good: `wkctl nodes remove 7`"),
    ] {
        let links = Links::open(there, cluster).unwrap();
        links.meet(vec![Neighbour { node: NodeId(target), address: here.address().to_string() }]);
        until(words, || links.seen(NodeId(target)).unreached.contains(words)).await;
    }
    let links = Links::open(two(), "c").unwrap();
    links.meet(vec![Neighbour { node: NodeId(1), address: here.address().to_string() }]);
    until("a word of the other node", || here.seen(NodeId(2)).said.is_some()).await;
    assert_eq!(links.seen(NodeId(1)).unreached, "");
    here.meet(Vec::new());
    until("a node that was taken out", || links.seen(NodeId(1)).unreached.contains("node 2 is no member any more")).await;
    let joining = Links::open(settings(NodeId(4), any_port()), "").unwrap();
    links.meet(vec![Neighbour { node: NodeId(4), address: joining.address().to_string() }]);
    until("a node that is not there yet", || links.seen(NodeId(4)).unreached.contains("node 4 is only joining")).await;
}

/// Addresses on which nothing listens, like the old addresses of machines that have moved. The sockets stay bound, so that no other process
/// gets these ports.
struct Left(Vec<tokio::net::TcpSocket>);

impl Left {
    fn address(&mut self) -> String {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(any_port()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        self.0.push(socket);
        address
    }
}

/// Waits until all nodes exchange their states in both directions.
async fn all_meet(all: &[&Links]) {
    let meets = |us: &Links, other: &Links| {
        let seen = us.seen(other.node());
        seen.unreached.is_empty() && seen.silent.is_some_and(|silent| silent < Duration::from_secs(1))
    };
    let all_meet = || all.iter().all(|us| all.iter().all(|other| us.node() == other.node() || meets(us, other)));
    until("connections between all", all_meet).await;
}

#[tokio::test]
async fn nodes_that_have_moved_are_found() {
    let (folder, mut left) = (tempfile::tempdir().unwrap(), Left(Vec::new()));
    let open = |id: NodeId| {
        let places = Some(folder.path().join(id.to_string()));
        Links::open(Settings { places, ..settings(id, any_port()) }, "c").unwrap()
    };
    let at = |links: &Links| Neighbour { node: links.node(), address: links.address().to_string() };
    let mut gone = |id| Neighbour { node: NodeId(id), address: left.address() };

    // Nodes 1 and 2 have moved at the same time. Only node 3 still has its old address.
    let [one, two, three] = ALL.map(open);
    one.meet(vec![gone(2), at(&three)]);
    two.meet(vec![gone(1), at(&three)]);
    three.meet(vec![gone(1), gone(2)]);
    all_meet(&[&one, &two, &three]).await;
    let address = two.address().to_string();
    assert_eq!((one.address_of(NodeId(2)), one.seen(NodeId(2)).said.unwrap().address), (Some(address.clone()), address));

    // Later node 3 moves too. Now all addresses in the list of members are outdated.
    let kept = || std::fs::read_to_string(folder.path().join("3")).is_ok_and(|text| text.lines().count() == 2);
    until("addresses for the next life", kept).await;
    drop(three);
    let three = open(NodeId(3));
    three.meet(vec![gone(1), gone(2)]);
    all_meet(&[&one, &two, &three]).await;
}

#[tokio::test]
async fn settings_say_where_nodes_are_when_all_have_moved() {
    let mut left = Left(Vec::new());
    let ports = ALL.map(|_| port());
    let list: Vec<PeerNode> =
        ALL.iter().zip(ports).map(|(id, port)| PeerNode { id: id.0, addr: HostPort { host: "localhost".into(), port } }).collect();
    let open = |id: NodeId| {
        let listen = SocketAddr::from(([127, 0, 0, 1], ports[usize::from(id.0) - 1]));
        Links::open(Settings { list: list.clone(), ..settings(id, listen) }, "c").unwrap()
    };
    let all = ALL.map(open);
    for links in &all {
        let others = ALL.into_iter().filter(|id| *id != links.node());
        links.meet(others.map(|node| Neighbour { node, address: left.address() }).collect());
    }
    all_meet(&all.iter().collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn a_node_that_is_wrong_about_its_address_is_reached_where_it_was() {
    let mut left = Left(Vec::new());
    let one = Links::open(settings(NodeId(1), any_port()), "c").unwrap();
    let wrong = Some(HostPort { host: "127.0.0.1".into(), port: left.address().parse::<SocketAddr>().unwrap().port() });
    let listen = SocketAddr::from(([127, 0, 0, 1], port()));
    one.meet(vec![Neighbour { node: NodeId(2), address: listen.to_string() }]);
    for _ in 0..2 {
        let two = Links::open(Settings { server_addr: wrong.clone(), ..settings(NodeId(2), listen) }, "c").unwrap();
        two.meet(vec![Neighbour { node: NodeId(1), address: one.address().to_string() }]);
        all_meet(&[&one, &two]).await;
        assert_eq!(one.address_of(NodeId(2)), Some(listen.to_string()));
    }
}

#[tokio::test]
async fn of_two_machines_with_one_number_the_one_at_its_address_is_the_node() {
    let here = Links::open(settings(NodeId(1), any_port()), "c").unwrap();
    let begin = |listen| {
        let links = Links::open(settings(NodeId(2), listen), "c").unwrap();
        links.meet(vec![Neighbour { node: NodeId(1), address: here.address().to_string() }]);
        links
    };
    let life = || here.seen(NodeId(2)).said.map_or(0, |said| said.life);
    let refused = |links: &Links| links.seen(NodeId(1)).unreached.contains("another machine has the same number");
    let node = begin(any_port());
    let address = node.address();
    here.meet(vec![Neighbour { node: NodeId(2), address: address.to_string() }]);
    until("a word of the node", || life() != 0).await;
    until("a word to its address", || node.seen(NodeId(1)).said.is_some()).await;
    let first = life();
    let clone = begin(any_port());
    until("a refusal", || refused(&clone)).await;
    assert_eq!(life(), first, "nothing of the clone was heard");

    // While the node is down, its clone is accepted. When the clone stops too, the node is accepted again.
    drop(node);
    until("a word of the clone", || life() != first).await;
    let clones = life();
    drop(clone);
    let node = begin(address);
    until("a word of the node", || ![first, clones].contains(&life())).await;
    assert!(!refused(&node));
}
