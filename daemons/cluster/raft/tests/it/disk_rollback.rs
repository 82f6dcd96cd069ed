//! Tests nodes whose disks return in an older state.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::ready;
use tempfile::TempDir;
use wk_raft::{Group, GroupId, RaftOptions};
use wk_store::{LogBackend, MetaTag, Options, RaftDb};
use wk_testkit::crash_copy::copy_as_if_killed;
use wk_testkit::poll::Poller;
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::state_machine::{Node, RowPerCommandMachine, block_on, deduped_commands};

const GROUP: GroupId = GroupId(1);
const NODE_IDS: [u16; 3] = [1, 2, 3];
const POLL: Poller = Poller::DEFAULT.every(Duration::from_millis(5));

fn options() -> RaftOptions {
    RaftOptions {
        heartbeat_interval: Duration::from_millis(50),
        election_timeout_min: Duration::from_millis(1_500),
        election_timeout_max: Duration::from_millis(3_000),
        purge_step_entries: 16,
        log_budget_bytes: 0,
        ..RaftOptions::default()
    }
}

/// Larger than a heartbeat, but smaller than a command in these tests.
const HEARTBEAT_BYTES_MAX: usize = 100;

struct Host {
    node: Node,
    group: Group,
    disk: TempDir,
}

/// Three hosts, some of which may be switched off.
struct Harness {
    network: Loopback,
    /// While this is set, the network transports heartbeats but no entries.
    heartbeats_only: Arc<AtomicBool>,
    running: BTreeMap<u16, Host>,
    acknowledged: Vec<Bytes>,
}

impl Harness {
    async fn new() -> Self {
        let heartbeats_only = Arc::new(AtomicBool::new(false));
        let drop_entries = Arc::clone(&heartbeats_only);
        let network = Loopback::with_interceptor(move |_, frames| {
            let drop_entries = Arc::clone(&drop_entries);
            Box::pin(frames.take_while(move |frame| {
                ready(frame.len() < HEARTBEAT_BYTES_MAX || !drop_entries.load(Ordering::Relaxed))
            }))
        });
        let mut harness = Self { network, heartbeats_only, running: BTreeMap::new(), acknowledged: Vec::new() };
        for node_id in NODE_IDS {
            harness.start(node_id, tempfile::tempdir().unwrap()).await;
        }
        harness.running[&1].group.initialize(&NODE_IDS.map(NodeId)).await.unwrap();
        harness.write(10).await;
        harness
            .wait_until("three replicas", |harness| NODE_IDS.iter().all(|node_id| harness.is_caught_up(*node_id)))
            .await;
        harness
    }

    async fn start(&mut self, node_id: u16, disk: TempDir) {
        let node = Node::open(disk.path(), node_id, Arc::new(self.network.clone()), &options());
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        self.network.attach(NodeId(node_id), node.groups.clone());
        self.running.insert(node_id, Host { node, group, disk });
    }

    /// Switches a node off, and returns its disk.
    async fn stop(&mut self, node_id: u16) -> TempDir {
        self.network.detach(NodeId(node_id));
        let Host { node, group, disk } = self.running.remove(&node_id).unwrap();
        let disk_image = copy_as_if_killed(disk.path()).unwrap();
        drop(group);
        node.close().await;
        disk_image
    }

    fn disk(&self, node_id: u16) -> &Path {
        self.running[&node_id].disk.path()
    }

    async fn wait_until(&self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        POLL.assert(what, async || condition(self)).await;
    }

    /// Stores commands through the current leader.
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let command = Bytes::from(format!("{:0200}", self.acknowledged.len()));
            POLL.assert("a node that accepts a command", async || self.try_propose(&command).await).await;
            self.acknowledged.push(command);
        }
    }

    async fn try_propose(&self, command: &Bytes) -> bool {
        for host in self.running.values() {
            if host.group.propose(command.clone()).await.is_ok() {
                return true;
            }
        }
        false
    }

    fn is_caught_up(&self, node_id: u16) -> bool {
        deduped_commands(&self.running[&node_id].node.data, GROUP) == self.acknowledged
    }

    fn is_intact(&self, node_id: u16) -> bool {
        self.running[&node_id].group.is_replica_intact()
    }

    /// Flushes until the beginning of the log is purged. This takes several attempts, because a node that was just
    /// switched off still counts as reachable for a while, and its entries are kept.
    async fn purge(&self, node_id: u16) {
        let Host { node, group, .. } = &self.running[&node_id];
        let is_purged = async || {
            if group.status().purged.is_some() {
                return true;
            }
            node.flush().await;
            false
        };
        POLL.every(Duration::from_millis(50)).assert("a purge of the log", is_purged).await;
    }

    /// The leader and the other nodes.
    async fn leader_and_followers(&self) -> [u16; 3] {
        self.wait_until("a leader", |harness| harness.running.values().any(|host| host.group.is_leader())).await;
        let leader = *self.running.iter().find(|(_, host)| host.group.is_leader()).unwrap().0;
        let others: Vec<u16> = NODE_IDS.into_iter().filter(|node_id| *node_id != leader).collect();
        [leader, others[0], others[1]]
    }

    async fn close(self) {
        for host in self.running.into_values() {
            host.node.close().await;
        }
    }
}

#[test]
fn rolled_back_follower_catches_up_repeatedly() {
    block_on(async {
        let mut harness = Harness::new().await;
        let [leader, other, rolled_back] = harness.leader_and_followers().await;
        for purged in [false, true] {
            let old_disk = copy_as_if_killed(harness.disk(rolled_back)).unwrap();
            // With `other` switched off, the leader needs `rolled_back` to confirm everything that is stored from now
            // on.
            let other_disk = harness.stop(other).await;
            harness.write(40).await;
            if purged {
                harness.purge(leader).await;
            }
            for _ in 0..2 {
                drop(harness.stop(rolled_back).await);
                harness.start(rolled_back, copy_as_if_killed(old_disk.path()).unwrap()).await;
                harness
                    .wait_until("everything on the disk that was set back", |harness| {
                        harness.is_caught_up(rolled_back) && harness.is_intact(rolled_back)
                    })
                    .await;
            }
            harness.start(other, other_disk).await;
            harness.wait_until("three replicas", |harness| harness.is_caught_up(other)).await;
        }
        harness.close().await;
    });
}

#[test]
fn rolled_back_follower_refuses_vote_to_lagging_candidate() {
    block_on(async {
        let mut harness = Harness::new().await;
        let [leader, other, rolled_back] = harness.leader_and_followers().await;
        let old_disk = copy_as_if_killed(harness.disk(rolled_back)).unwrap();
        let lagging_disk = harness.stop(other).await;
        harness.write(40).await;
        drop(harness.stop(rolled_back).await);
        harness.heartbeats_only.store(true, Ordering::Relaxed);
        harness.start(rolled_back, old_disk).await;
        harness.wait_until("a node that knows what it lacks", |harness| !harness.is_intact(rolled_back)).await;
        let leader_disk = harness.stop(leader).await;
        harness.heartbeats_only.store(false, Ordering::Relaxed);
        // The node must remember this after a restart.
        let old_disk = harness.stop(rolled_back).await;
        harness.start(rolled_back, old_disk).await;
        assert!(!harness.is_intact(rolled_back));
        harness.start(other, lagging_disk).await;
        let started = Instant::now();
        while started.elapsed() < options().election_timeout_max * 3 {
            assert!(harness.running.values().all(|host| !host.group.is_leader()), "a leader would lose acked entries");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        harness.start(leader, leader_disk).await;
        harness.write(1).await;
        harness
            .wait_until("three replicas", |harness| {
                NODE_IDS.iter().all(|node_id| harness.is_caught_up(*node_id) && harness.is_intact(*node_id))
            })
            .await;
        harness.close().await;
    });
}

#[test]
fn node_that_discards_its_replica_keeps_its_vote_and_elects_no_lagging_node() {
    for discards_state in [true, false] {
        block_on(async {
            let mut harness = Harness::new().await;
            let [leader, lagging, damaged] = harness.leader_and_followers().await;
            let lagging_disk = harness.stop(lagging).await;
            harness.write(40).await;
            let disk = harness.stop(damaged).await;
            let leader_disk = harness.stop(leader).await;
            let log = RaftDb::open(&disk.path().join("raft"), &Options::default()).unwrap();
            let vote = log.meta(GROUP, MetaTag::Vote).unwrap();
            if discards_state {
                wk_raft::record_state_loss(&log, &[GROUP]).unwrap();
                std::fs::remove_dir_all(disk.path().join("data")).unwrap();
            } else {
                wk_raft::record_log_loss(&log, &[GROUP]).unwrap();
            }
            assert!(vote.is_some());
            assert!(log.meta(GROUP, MetaTag::Vote).unwrap() == vote);
            drop(log);
            harness.start(damaged, disk).await;
            harness.start(lagging, lagging_disk).await;
            let started = Instant::now();
            while started.elapsed() < options().election_timeout_max * 2 {
                assert!(
                    harness.running.values().all(|host| !host.group.is_leader()),
                    "a leader would lose acked entries"
                );
                assert!(!harness.is_intact(damaged));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            harness.start(leader, leader_disk).await;
            harness.write(1).await;
            let is_whole = |harness: &Harness, node_id| harness.is_caught_up(node_id) && harness.is_intact(node_id);
            harness.wait_until("three replicas", |harness| NODE_IDS.iter().all(|id| is_whole(harness, *id))).await;
            harness.close().await;
        });
    }
}

#[test]
fn rolled_back_follower_votes_for_up_to_date_candidate() {
    block_on(async {
        let mut harness = Harness::new().await;
        let [leader, other, rolled_back] = harness.leader_and_followers().await;
        let old_disk = copy_as_if_killed(harness.disk(rolled_back)).unwrap();
        harness.write(40).await;
        harness.wait_until("three replicas", |harness| harness.is_caught_up(other)).await;
        drop(harness.stop(rolled_back).await);
        harness.heartbeats_only.store(true, Ordering::Relaxed);
        harness.start(rolled_back, old_disk).await;
        harness.wait_until("a node that knows what it lacks", |harness| !harness.is_intact(rolled_back)).await;
        drop(harness.stop(leader).await);
        harness.heartbeats_only.store(false, Ordering::Relaxed);
        harness.write(1).await;
        harness
            .wait_until("two replicas", |harness| {
                harness.is_caught_up(other) && harness.is_caught_up(rolled_back) && harness.is_intact(rolled_back)
            })
            .await;
        harness.close().await;
    });
}

#[test]
fn diverged_node_is_reset_from_a_snapshot() {
    block_on(async {
        let mut harness = Harness::new().await;
        let [leader, rolled_back, lagging] = harness.leader_and_followers().await;
        let old_disk = copy_as_if_killed(harness.disk(rolled_back)).unwrap();
        let lagging_disk = harness.stop(lagging).await;
        let common_count = harness.acknowledged.len();
        harness.write(40).await;
        drop(harness.stop(rolled_back).await);
        let leader_disk = harness.stop(leader).await;
        // Both have disks from before the last acknowledged command, and no node that has this command is running.
        harness.acknowledged.truncate(common_count);
        harness.start(rolled_back, old_disk).await;
        harness.start(lagging, lagging_disk).await;
        harness.acknowledged.push(Bytes::from(vec![b'n'; 200]));
        POLL.assert("that the two agree", async || harness.try_propose(&harness.acknowledged[common_count]).await)
            .await;

        harness.start(leader, leader_disk).await;
        harness
            .wait_until("the difference is found", |harness| harness.running[&leader].node.groups.any_diverged())
            .await;
        assert!(!harness.is_intact(leader));
        harness.running[&leader].node.groups.mark_diverged_for_reset(77).await.unwrap();
        let leader_disk = harness.stop(leader).await;
        harness.start(leader, leader_disk).await;
        harness.write(1).await;
        harness
            .wait_until("three replicas", |harness| {
                NODE_IDS.iter().all(|node_id| harness.is_caught_up(*node_id) && harness.is_intact(*node_id))
            })
            .await;
        assert_eq!(
            NODE_IDS.map(|node_id| harness.running[&node_id].group.diverged_at_ms()),
            NODE_IDS.map(|node_id| (node_id == leader).then_some(77))
        );
        harness.close().await;
    });
}

#[test]
fn node_without_log_is_not_intact_until_leader_repairs_it() {
    block_on(async {
        let mut harness = Harness::new().await;
        let [_, other, rolled_back] = harness.leader_and_followers().await;
        harness.running[&rolled_back].node.flush().await;
        let disk = harness.stop(rolled_back).await;
        std::fs::remove_dir_all(disk.path().join("raft")).unwrap();
        let other_disk = harness.stop(other).await;
        harness.heartbeats_only.store(true, Ordering::Relaxed);
        harness.start(rolled_back, disk).await;
        assert!(!harness.is_intact(rolled_back), "its acknowledged index is still unknown");
        harness.heartbeats_only.store(false, Ordering::Relaxed);
        harness.write(10).await;
        harness
            .wait_until("everything without a log", |harness| {
                harness.is_caught_up(rolled_back) && harness.is_intact(rolled_back)
            })
            .await;
        harness.start(other, other_disk).await;
        harness.wait_until("three replicas", |harness| harness.is_caught_up(other)).await;
        harness.close().await;
    });
}

/// The lost entries may have added other voters. An only voter needs no timeout to elect itself, so the election timer
/// must be off from the start.
#[test]
fn only_known_voter_starts_no_election_after_losing_entries() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::open_single(dir.path());
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        group.initialize(&[NodeId(1)]).await.unwrap();
        node.flush().await;
        let term = group.status().term;
        let disk = copy_as_if_killed(dir.path()).unwrap();
        node.close().await;
        let log = RaftDb::open(&disk.path().join("raft"), &Options::default()).unwrap();
        wk_raft::record_log_loss(&log, &[GROUP]).unwrap();
        drop(log);

        let node = Node::open_single(disk.path());
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        tokio::time::sleep(RaftOptions::default().election_timeout_max).await;
        assert_eq!(group.voters(), [NodeId(1)]);
        assert_eq!(group.status().term, term);
        node.close().await;
    });
}
