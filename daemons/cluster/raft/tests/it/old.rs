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
use wk_testkit::left::left_by;
use wk_types::NodeId;

use crate::loopback::Loopback;
use crate::machine::{Node, Rows, block_on, told};

const ID: GroupId = GroupId(1);
const ALL: [u16; 3] = [1, 2, 3];

fn options() -> RaftOptions {
    RaftOptions {
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(1_500),
        election_max: Duration::from_millis(3_000),
        purge_step_entries: 16,
        log_budget_bytes: 0,
        ..RaftOptions::default()
    }
}

/// Larger than a heartbeat, but smaller than a command in these tests.
const HEARTBEAT_BYTES_MAX: usize = 100;

struct Machine {
    node: Node,
    group: Group,
    disk: TempDir,
}

/// Three machines, some of which may be switched off.
struct Lab {
    network: Loopback,
    /// While this is set, the network transports heartbeats but no entries.
    thin: Arc<AtomicBool>,
    on: BTreeMap<u16, Machine>,
    stored: Vec<Bytes>,
}

impl Lab {
    async fn new() -> Self {
        let thin = Arc::new(AtomicBool::new(false));
        let is_thin = Arc::clone(&thin);
        let network = Loopback::through(move |_, frames| {
            let is_thin = Arc::clone(&is_thin);
            Box::pin(frames.take_while(move |frame| ready(frame.len() < HEARTBEAT_BYTES_MAX || !is_thin.load(Ordering::Relaxed))))
        });
        let mut lab = Self { network, thin, on: BTreeMap::new(), stored: Vec::new() };
        for number in ALL {
            lab.start(number, tempfile::tempdir().unwrap()).await;
        }
        lab.on[&1].group.initialize(&ALL.map(NodeId)).await.unwrap();
        lab.write(10).await;
        lab.until("three copies", |lab| ALL.iter().all(|number| lab.has_all(*number))).await;
        lab
    }

    async fn start(&mut self, number: u16, disk: TempDir) {
        let node = Node::open(disk.path(), number, Arc::new(self.network.clone()), &options());
        let group = node.groups.open(ID, Rows::boxed(&node.data, ID)).await.unwrap();
        self.network.attach(NodeId(number), node.groups.clone());
        self.on.insert(number, Machine { node, group, disk });
    }

    /// Switches a node off, and returns its disk.
    async fn stop(&mut self, number: u16) -> TempDir {
        self.network.detach(NodeId(number));
        let Machine { node, group, disk } = self.on.remove(&number).unwrap();
        let left = left_by(disk.path()).unwrap();
        drop(group);
        node.close().await;
        left
    }

    fn disk(&self, number: u16) -> &Path {
        self.on[&number].disk.path()
    }

    async fn until(&self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let began = Instant::now();
        while !condition(self) {
            assert!(began.elapsed() < wk_testkit::PATIENCE, "{what} did not happen");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Stores commands through the current leader.
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let command = Bytes::from(format!("{:0200}", self.stored.len()));
            let began = Instant::now();
            while !self.store(&command).await {
                assert!(began.elapsed() < wk_testkit::PATIENCE, "no node accepts a command");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            self.stored.push(command);
        }
    }

    async fn store(&self, command: &Bytes) -> bool {
        for machine in self.on.values() {
            if machine.group.propose(command.clone()).await.is_ok() {
                return true;
            }
        }
        false
    }

    fn has_all(&self, number: u16) -> bool {
        told(&self.on[&number].node.data, ID) == self.stored
    }

    fn trusts(&self, number: u16) -> bool {
        self.on[&number].group.is_trusted()
    }

    /// Flushes until the beginning of the log is purged. This takes several attempts, because a node that was just switched off still
    /// counts as reachable for a while, and its entries are kept.
    async fn purge(&self, number: u16) {
        let (Machine { node, group, .. }, began) = (&self.on[&number], Instant::now());
        while group.status().purged.is_none() {
            assert!(began.elapsed() < wk_testkit::PATIENCE, "the log keeps its beginning");
            node.flush().await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The leader and the other nodes.
    async fn roles(&self) -> [u16; 3] {
        self.until("a leader", |lab| lab.on.values().any(|machine| machine.group.is_leader())).await;
        let leader = *self.on.iter().find(|(_, machine)| machine.group.is_leader()).unwrap().0;
        let others: Vec<u16> = ALL.into_iter().filter(|number| *number != leader).collect();
        [leader, others[0], others[1]]
    }

    async fn close(self) {
        for machine in self.on.into_values() {
            machine.node.close().await;
        }
    }
}

#[test]
fn a_follower_that_is_set_back_gets_everything_again_also_twice() {
    block_on(async {
        let mut lab = Lab::new().await;
        let [leader, other, back] = lab.roles().await;
        for purged in [false, true] {
            let old = left_by(lab.disk(back)).unwrap();
            // With `other` switched off, the leader needs `back` to confirm everything that is stored from now on.
            let away = lab.stop(other).await;
            lab.write(40).await;
            if purged {
                lab.purge(leader).await;
            }
            for _ in 0..2 {
                drop(lab.stop(back).await);
                lab.start(back, left_by(old.path()).unwrap()).await;
                lab.until("everything on the disk that was set back", |lab| lab.has_all(back) && lab.trusts(back)).await;
            }
            lab.start(other, away).await;
            lab.until("three copies", |lab| lab.has_all(other)).await;
        }
        lab.close().await;
    });
}

#[test]
fn a_follower_that_is_set_back_gives_no_vote_to_a_node_with_less_than_it_had() {
    block_on(async {
        let mut lab = Lab::new().await;
        let [leader, other, back] = lab.roles().await;
        let (old, behind) = (left_by(lab.disk(back)).unwrap(), lab.stop(other).await);
        lab.write(40).await;
        drop(lab.stop(back).await);
        lab.thin.store(true, Ordering::Relaxed);
        lab.start(back, old).await;
        lab.until("a node that knows what it lacks", |lab| !lab.trusts(back)).await;
        let best = lab.stop(leader).await;
        lab.thin.store(false, Ordering::Relaxed);
        // The node must remember this after a restart.
        let old = lab.stop(back).await;
        lab.start(back, old).await;
        assert!(!lab.trusts(back));
        lab.start(other, behind).await;
        let began = Instant::now();
        while began.elapsed() < options().election_max * 3 {
            assert!(lab.on.values().all(|machine| !machine.group.is_leader()), "what was acknowledged is lost");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        lab.start(leader, best).await;
        lab.write(1).await;
        lab.until("three copies", |lab| ALL.iter().all(|number| lab.has_all(*number) && lab.trusts(*number))).await;
        lab.close().await;
    });
}

#[test]
fn a_follower_that_is_set_back_votes_for_a_node_that_has_everything() {
    block_on(async {
        let mut lab = Lab::new().await;
        let [leader, other, back] = lab.roles().await;
        let old = left_by(lab.disk(back)).unwrap();
        lab.write(40).await;
        lab.until("three copies", |lab| lab.has_all(other)).await;
        drop(lab.stop(back).await);
        lab.thin.store(true, Ordering::Relaxed);
        lab.start(back, old).await;
        lab.until("a node that knows what it lacks", |lab| !lab.trusts(back)).await;
        drop(lab.stop(leader).await);
        lab.thin.store(false, Ordering::Relaxed);
        lab.write(1).await;
        lab.until("two copies", |lab| lab.has_all(other) && lab.has_all(back) && lab.trusts(back)).await;
        lab.close().await;
    });
}

#[test]
fn a_node_with_more_than_the_others_have_left_takes_their_copy() {
    block_on(async {
        let mut lab = Lab::new().await;
        let [best, back, away] = lab.roles().await;
        let old = left_by(lab.disk(back)).unwrap();
        let third = lab.stop(away).await;
        let kept = lab.stored.len();
        lab.write(40).await;
        drop(lab.stop(back).await);
        let more = lab.stop(best).await;
        // Both have disks from before the last acknowledged command, and no node that has this command is running.
        lab.stored.truncate(kept);
        lab.start(back, old).await;
        lab.start(away, third).await;
        lab.stored.push(Bytes::from(vec![b'n'; 200]));
        let began = Instant::now();
        while !lab.store(&lab.stored[kept]).await {
            assert!(began.elapsed() < wk_testkit::PATIENCE, "the two do not agree");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }

        lab.start(best, more).await;
        lab.until("the difference is found", |lab| lab.on[&best].node.groups.any_differs()).await;
        assert!(!lab.trusts(best));
        lab.on[&best].node.groups.give_up(77).await.unwrap();
        let more = lab.stop(best).await;
        lab.start(best, more).await;
        lab.write(1).await;
        lab.until("three copies", |lab| ALL.iter().all(|number| lab.has_all(*number) && lab.trusts(*number))).await;
        assert_eq!(ALL.map(|number| lab.on[&number].group.lost_ms()), ALL.map(|number| (number == best).then_some(77)));
        lab.close().await;
    });
}

#[test]
fn a_node_that_has_lost_its_log_waits_for_the_word_of_a_leader() {
    block_on(async {
        let mut lab = Lab::new().await;
        let [_, other, back] = lab.roles().await;
        lab.on[&back].node.flush().await;
        let disk = lab.stop(back).await;
        std::fs::remove_dir_all(disk.path().join("raft")).unwrap();
        let away = lab.stop(other).await;
        lab.thin.store(true, Ordering::Relaxed);
        lab.start(back, disk).await;
        assert!(!lab.trusts(back), "nobody knows yet how much it had confirmed");
        lab.thin.store(false, Ordering::Relaxed);
        lab.write(10).await;
        lab.until("everything without a log", |lab| lab.has_all(back) && lab.trusts(back)).await;
        lab.start(other, away).await;
        lab.until("three copies", |lab| lab.has_all(other)).await;
        lab.close().await;
    });
}
