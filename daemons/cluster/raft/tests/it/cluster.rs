use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use wk_raft::{Follower, Group, GroupId, ProposeError, RaftOptions};
use wk_store::{DataDb, Options};
use wk_testkit::crash_copy::copy_as_if_killed;
use wk_testkit::poll::Poller;
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::state_machine::{
    Node, RowPerCommandMachine, applied_commands, block_on, deduped_commands, transfer_leadership,
};

const GROUP: GroupId = GroupId(1);
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL: Poller = Poller::new(TIMEOUT).every(Duration::from_millis(5));

struct Cluster {
    network: Loopback,
    nodes: Vec<Node>,
    groups: Vec<Group>,
    dirs: Vec<tempfile::TempDir>,
}

fn options() -> RaftOptions {
    RaftOptions {
        heartbeat_interval: Duration::from_millis(50),
        // The timeouts are longer than the pauses of a busy machine. An accidental change of leader would leave
        // commands with an unknown outcome.
        election_timeout_min: Duration::from_millis(1_500),
        election_timeout_max: Duration::from_millis(3_000),
        purge_step_entries: 16,
        ..RaftOptions::default()
    }
}

async fn cluster(size: u16) -> Cluster {
    let network = Loopback::default();
    let dirs: Vec<_> = (0..size).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut nodes = Vec::new();
    let mut groups = Vec::new();
    for (node_id, dir) in (1..=size).zip(&dirs) {
        let node = Node::open(dir.path(), node_id, Arc::new(network.clone()), &options());
        network.attach(NodeId(node_id), node.groups.clone());
        groups.push(node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap());
        nodes.push(node);
    }
    Cluster { network, nodes, groups, dirs }
}

/// Proposes a command on the nodes in `alive` until one accepts it. Returns the index of that node, which is the
/// leader.
async fn propose_on_any(cluster: &Cluster, alive: &[usize], command: &'static [u8]) -> usize {
    let propose = async || {
        for index in alive {
            if cluster.groups[*index].propose(Bytes::from_static(command)).await.is_ok() {
                return Ok(Some(*index));
            }
        }
        Ok(None)
    };
    POLL.until("a node that accepts a command", propose).await.unwrap()
}

#[test]
fn three_nodes_elect_replicate_and_survive_leader_loss() {
    block_on(async {
        let cluster = cluster(3).await;
        let members = [NodeId(1), NodeId(2), NodeId(3)];
        cluster.groups[0].initialize(&members).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        POLL.assert("replication", async || {
            cluster.nodes.iter().all(|node| deduped_commands(&node.data, GROUP) == ["one"])
        })
        .await;
        cluster.groups[leader].read_barrier().await.unwrap();
        POLL.assert("the leader hears of both replicas", async || {
            let status = cluster.groups[leader].status();
            status.followers.len() == 2
                && status
                    .followers
                    .iter()
                    .all(|replica| replica.matched_index == status.last_index && replica.since_last_ack.is_some())
        })
        .await;
        let follower = (leader + 1) % 3;
        assert!(cluster.groups[follower].status().followers.is_empty());
        let leader_hint = Some(cluster.nodes[leader].groups.node());
        assert_eq!(cluster.groups[follower].propose(Bytes::new()).await, Err(ProposeError::NotLeader { leader_hint }));
        assert!(cluster.groups[follower].read_barrier().await.is_err());

        // The leader stops and is cut off.
        cluster.network.detach(cluster.nodes[leader].groups.node());
        cluster.groups[leader].shutdown().await;
        let alive: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        let new_leader = propose_on_any(&cluster, &alive, b"two").await;
        assert_ne!(new_leader, leader);
        for index in &alive {
            POLL.assert("second command", async || {
                deduped_commands(&cluster.nodes[*index].data, GROUP) == ["one", "two"]
            })
            .await;
        }

        // The old leader comes back and catches up.
        cluster.nodes[leader].close_group(GROUP).await;
        let node = &cluster.nodes[leader];
        node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        cluster.network.attach(node.groups.node(), node.groups.clone());
        POLL.assert("catch-up", async || deduped_commands(&node.data, GROUP) == ["one", "two"]).await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// The survivor cannot tell an entry without a quorum from an acknowledged one whose commit notice was late.
#[test]
fn forced_restart_keeps_entries_whose_commit_is_unknown() {
    block_on(async {
        let cluster = cluster(4).await;
        cluster.groups[0].initialize(&[1, 2, 3, 4].map(NodeId)).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2, 3], b"one").await;
        let survivor = (leader + 1) % 4;
        let applied = || deduped_commands(&cluster.nodes[survivor].data, GROUP);
        let lose = async |index: usize| {
            cluster.network.detach(cluster.nodes[index].groups.node());
            cluster.groups[index].shutdown().await;
        };
        POLL.assert("replication", async || applied() == ["one"]).await;
        lose((leader + 2) % 4).await;
        lose((leader + 3) % 4).await;
        let before = cluster.groups[leader].last_position();
        tokio::select! {
            result = cluster.groups[leader].propose(Bytes::from_static(b"two")) => unreachable!("{result:?}"),
            () = POLL.assert("the entry", async || cluster.groups[survivor].last_position() > before) => {}
        }
        lose(leader).await;
        assert_eq!(applied(), ["one"]);

        let survivor_id = cluster.nodes[survivor].groups.node();
        cluster.groups[survivor].force_restart(|node| node != survivor_id, None).await.unwrap();
        POLL.assert("the last entry", async || applied() == ["one", "two"]).await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

#[test]
fn leadership_transfers_on_request() {
    block_on(async {
        let cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        let target = (leader + 1) % 3;
        let target_node = cluster.nodes[target].groups.node();
        POLL.assert("replication", async || {
            cluster.nodes.iter().all(|node| deduped_commands(&node.data, GROUP) == ["one"])
        })
        .await;
        transfer_leadership(&cluster.groups.iter().collect::<Vec<_>>(), target, target_node).await;
        assert_eq!(propose_on_any(&cluster, &[target], b"two").await, target);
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
        POLL.assert("catch-up", async || {
            cluster.nodes.iter().all(|node| applied_commands(&node.data, GROUP).len() == 51)
        })
        .await;
        // The log before the snapshot was purged, so after a crash now the rows must still exist.
        POLL.assert("installed snapshot", async || cluster.groups[1].status().flushed.is_some()).await;
        let crashed = copy_as_if_killed(&cluster.dirs[1].path().join("data")).unwrap();
        let recovered = DataDb::open(crashed.path(), &Options::default()).unwrap();
        assert!(
            applied_commands(&recovered, GROUP).len() >= 50,
            "{} rows survive",
            applied_commands(&recovered, GROUP).len()
        );
        // A majority without the first node continues.
        cluster.network.detach(NodeId(1));
        first.shutdown().await;
        propose_on_any(&cluster, &[1, 2], b"z").await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// Followers promise their leader not to vote for others during its lease, and the leader relies on this when it
/// answers reads. A restarted follower has forgotten whether it made this promise, so it must not vote for one lease.
#[test]
fn restarted_voters_do_not_vote_for_one_lease() {
    block_on(async {
        let mut cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        cluster.network.detach(cluster.nodes[leader].groups.node());
        cluster.groups[leader].shutdown().await;
        let restarted = Instant::now();
        for index in &others {
            let node = &cluster.nodes[*index];
            node.close_group(GROUP).await;
            cluster.groups[*index] =
                node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        }
        propose_on_any(&cluster, &others, b"two").await;
        assert!(
            restarted.elapsed() >= options().election_timeout_max,
            "a second leader after {:?}",
            restarted.elapsed()
        );
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

#[test]
fn idle_leader_sends_heartbeats_without_the_election_timer() {
    block_on(async {
        let cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        cluster.groups.iter().for_each(|group| group.set_auto_election(false));
        // Only a heartbeat can be acknowledged this long after the last entry.
        let late = Instant::now() + 3 * options().heartbeat_interval;
        let has_acked_late = |follower: &Follower| follower.since_last_ack.is_some_and(|age| age < late.elapsed());
        let followers = || cluster.groups[leader].status().followers;
        POLL.assert("heartbeats", async || followers().into_iter().filter(has_acked_late).count() == 2).await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// The failover controller decides who campaigns, so raft must not do that on its own.
#[test]
fn silence_starts_no_election_without_the_election_timer() {
    block_on(async {
        let cluster = cluster(3).await;
        cluster.groups[0].initialize(&[1, 2, 3].map(NodeId)).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        cluster.groups.iter().for_each(|group| group.set_auto_election(false));
        POLL.assert("replication", async || cluster.groups.iter().all(Group::has_applied_current_term)).await;
        cluster.groups[leader].shutdown().await;
        let term = cluster.groups[leader].status().term;
        let others = [(leader + 1) % 3, (leader + 2) % 3];

        // The timer would fire after one lease and one election timeout.
        tokio::time::sleep(3 * options().election_timeout_max).await;
        assert_eq!(others.map(|index| cluster.groups[index].status().term), [term; 2]);

        cluster.groups.iter().for_each(|group| group.set_auto_election(true));
        propose_on_any(&cluster, &others, b"two").await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

#[test]
fn late_vote_counts() {
    block_on(async {
        let cluster = cluster(3).await;
        cluster.groups[0].initialize(&[1, 2, 3].map(NodeId)).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        cluster.groups.iter().for_each(|group| group.set_auto_election(false));
        let last_index = cluster.groups[leader].last_index();
        let successor = (leader + 1) % 3;
        POLL.assert("replication", async || cluster.groups[successor].applied_index() >= last_index).await;

        cluster.network.delay_votes(options().election_timeout_min);
        cluster.groups[leader].transfer_leader(cluster.nodes[successor].groups.node()).await.unwrap();
        POLL.assert("an election", async || cluster.groups[successor].is_leader()).await;
        for node in cluster.nodes {
            node.close().await;
        }
    });
}

/// Followers of a silent leader wait before they vote for another one. If this leader has restarted, it may ask them
/// for votes at once.
#[test]
fn restarted_leader_is_reelected_immediately() {
    block_on(async {
        let mut cluster = cluster(3).await;
        cluster.groups[0].initialize(&[NodeId(1), NodeId(2), NodeId(3)]).await.unwrap();
        let leader = propose_on_any(&cluster, &[0, 1, 2], b"one").await;
        POLL.assert("replication", async || {
            cluster.nodes.iter().all(|node| deduped_commands(&node.data, GROUP) == ["one"])
        })
        .await;
        cluster.groups.iter().for_each(|group| group.set_auto_election(false));
        cluster.groups[leader].shutdown().await;
        let node = &cluster.nodes[leader];
        node.close_group(GROUP).await;
        let restarted = Instant::now();
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        group.campaign().await.unwrap();
        POLL.assert("an election", async || group.is_leader()).await;
        let elapsed = restarted.elapsed();
        assert!(elapsed < options().election_timeout_max, "it led again after {elapsed:?}");
        cluster.groups[leader] = group;
        assert_eq!(propose_on_any(&cluster, &[leader], b"two").await, leader);
        for node in cluster.nodes {
            node.close().await;
        }
    });
}
