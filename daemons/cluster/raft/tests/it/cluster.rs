use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use wk_raft::{Group, GroupId, ProposeError, RaftOptions};
use wk_store::{DataDb, Options};
use wk_testkit::left::left_by;
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::machine::{Node, Rows, block_on, commands, hand_over, told};

const ID: GroupId = GroupId(1);
const DEADLINE: Duration = Duration::from_secs(180);

struct Cluster {
    network: Loopback,
    nodes: Vec<Node>,
    groups: Vec<Group>,
    dirs: Vec<tempfile::TempDir>,
}

fn options() -> RaftOptions {
    RaftOptions {
        heartbeat: Duration::from_millis(50),
        // The timeouts are longer than the pauses of a busy machine. An accidental change of leader would leave commands with an unknown
        // outcome.
        election_min: Duration::from_millis(1_500),
        election_max: Duration::from_millis(3_000),
        purge_step_entries: 16,
        ..RaftOptions::default()
    }
}

async fn cluster(size: u16) -> Cluster {
    let network = Loopback::default();
    let dirs: Vec<_> = (0..size).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut nodes = Vec::new();
    let mut groups = Vec::new();
    for (number, dir) in (1..=size).zip(&dirs) {
        let node = Node::open(dir.path(), number, Arc::new(network.clone()), &options());
        network.attach(NodeId(number), node.groups.clone());
        groups.push(node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap());
        nodes.push(node);
    }
    Cluster { network, nodes, groups, dirs }
}

/// Polls until `condition` holds.
async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "{what} did not happen");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Proposes a command on the nodes in `alive` until one accepts it. Returns the index of that node, which is the leader.
async fn propose_somewhere(cluster: &Cluster, alive: &[usize], command: &'static [u8]) -> usize {
    let start = Instant::now();
    loop {
        for index in alive {
            if cluster.groups[*index].propose(Bytes::from_static(command)).await.is_ok() {
                return *index;
            }
        }
        assert!(start.elapsed() < DEADLINE, "no node accepted a command");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn three_nodes_elect_replicate_and_survive_the_loss_of_the_leader() {
    block_on(async {
        let cluster = cluster(3).await;
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        cluster.groups[0].initialize(&members).await.unwrap();
        let leader = propose_somewhere(&cluster, &[0, 1, 2], b"one").await;
        until("replication", || cluster.nodes.iter().all(|node| told(&node.data, ID) == ["one"])).await;
        cluster.groups[leader].read_barrier().await.unwrap();
        until("the leader hears of both copies", || {
            let status = cluster.groups[leader].status();
            status.followers.len() == 2 && status.followers.iter().all(|copy| copy.has == status.last_index && copy.silent.is_some())
        })
        .await;
        let follower = (leader + 1) % 3;
        assert!(cluster.groups[follower].status().followers.is_empty());
        let hint = Some(cluster.nodes[leader].groups.node());
        assert_eq!(cluster.groups[follower].propose(Bytes::new()).await, Err(ProposeError::NotLeader { hint }));
        assert!(cluster.groups[follower].read_barrier().await.is_err());

        // The leader stops and is cut off.
        cluster.network.detach(cluster.nodes[leader].groups.node());
        cluster.groups[leader].shutdown().await;
        let alive: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        let second = propose_somewhere(&cluster, &alive, b"two").await;
        assert_ne!(second, leader);
        for index in &alive {
            until("second command", || told(&cluster.nodes[*index].data, ID) == ["one", "two"]).await;
        }

        // The old leader comes back and catches up.
        cluster.nodes[leader].close_group(ID).await;
        let node = &cluster.nodes[leader];
        node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap();
        cluster.network.attach(node.groups.node(), node.groups.clone());
        until("catch-up", || told(&node.data, ID) == ["one", "two"]).await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

#[test]
fn leadership_moves_on_request() {
    block_on(async {
        let cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_somewhere(&cluster, &[0, 1, 2], b"one").await;
        let target = (leader + 1) % 3;
        let wanted = cluster.nodes[target].groups.node();
        until("replication", || cluster.nodes.iter().all(|node| told(&node.data, ID) == ["one"])).await;
        hand_over(&cluster.groups.iter().collect::<Vec<_>>(), target, wanted).await;
        assert_eq!(propose_somewhere(&cluster, &[target], b"two").await, target);
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

#[test]
fn one_node_grows_to_three_and_late_nodes_get_a_snapshot() {
    block_on(async {
        let cluster = cluster(3).await;
        let first = &cluster.groups[0];
        first.initialize(&[NodeId(1)]).await.unwrap();
        for _ in 0..50 {
            first.propose(Bytes::from_static(b"x")).await.unwrap();
        }
        cluster.nodes[0].flush().await;
        first.propose(Bytes::from_static(b"y")).await.unwrap();
        assert!(first.status().purged.is_some(), "new nodes cannot catch up from the log alone");
        first.add_learner(NodeId(2)).await.unwrap();
        first.add_learner(NodeId(3)).await.unwrap();
        first.change_voters(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        until("catch-up", || cluster.nodes.iter().all(|node| commands(&node.data, ID).len() == 51)).await;
        // The log before the snapshot was purged, so after a crash now the rows must still exist.
        until("installed snapshot", || cluster.groups[1].status().flushed.is_some()).await;
        let crashed = left_by(&cluster.dirs[1].path().join("data")).unwrap();
        let left = DataDb::open(crashed.path(), &Options::default()).unwrap();
        assert!(commands(&left, ID).len() >= 50, "{} rows survive", commands(&left, ID).len());
        // A majority without the first node continues.
        cluster.network.detach(NodeId(1));
        first.shutdown().await;
        propose_somewhere(&cluster, &[1, 2], b"z").await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// Followers promise their leader not to vote for others during its lease, and the leader relies on this when it answers reads. A restarted
/// follower has forgotten whether it made this promise, so it must not vote for one lease.
#[test]
fn voters_keep_a_promise_that_they_have_forgotten() {
    block_on(async {
        let mut cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_somewhere(&cluster, &[0, 1, 2], b"one").await;
        let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        cluster.network.detach(cluster.nodes[leader].groups.node());
        cluster.groups[leader].shutdown().await;
        let restarted = Instant::now();
        for index in &others {
            let node = &cluster.nodes[*index];
            node.close_group(ID).await;
            cluster.groups[*index] = node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap();
        }
        propose_somewhere(&cluster, &others, b"two").await;
        assert!(restarted.elapsed() >= options().election_max, "a second leader after {:?}", restarted.elapsed());
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// Followers of a silent leader wait before they vote for another one. If this leader has restarted, it may ask them for votes at once.
#[test]
fn a_leader_that_restarts_leads_again_at_once() {
    block_on(async {
        let mut cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_somewhere(&cluster, &[0, 1, 2], b"one").await;
        until("replication", || cluster.nodes.iter().all(|node| told(&node.data, ID) == ["one"])).await;
        cluster.groups.iter().for_each(|group| group.stand_alone(false));
        cluster.groups[leader].shutdown().await;
        let node = &cluster.nodes[leader];
        node.close_group(ID).await;
        let restarted = Instant::now();
        let group = node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap();
        group.stand().await.unwrap();
        until("an election", || group.is_leader()).await;
        let took = restarted.elapsed();
        assert!(took < options().election_max, "it led again after {took:?}");
        cluster.groups[leader] = group;
        assert_eq!(propose_somewhere(&cluster, &[leader], b"two").await, leader);
        for node in cluster.nodes {
            node.close().await;
        }
    });
}
