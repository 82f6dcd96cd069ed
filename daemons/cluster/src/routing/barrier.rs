//! Read barrier: waits until the local replicas have everything that was acknowledged before a read arrived.
//!
//! For a group that this node leads, its lease proves that at once. For other groups the leader is asked for its
//! applied index, and the read waits until the local replica has reached it. One request to each node is in flight, and
//! all reads that arrive meanwhile share the next one.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until, timeout};
use wk_cluster_peer::PeerCalls;
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::shard_of_group;
use wk_proto::peer::v1::BarrierReply;
use wk_raft::Group;
use wk_store::GroupId;
use wk_types::NodeId;

use super::waiters::{Confirmation, Waiters};
use super::{ReadSet, groups_of, usable_leader};
use crate::groups::Shards;
use crate::limits::{BARRIER_STEP_TIMEOUT, LEADER_POLL_INTERVAL, PARTIAL_LOOKUP_ROUND_TRIPS};
use crate::metrics::ClusterMetrics;

/// The read barrier of a node that may have other nodes.
#[derive(Debug)]
pub struct Barrier {
    shards: Shards,
    peers: PeerCalls,
    metrics: ClusterMetrics,
    waiters: Mutex<Waiters>,
    /// Signals a new read.
    wake: Notify,
}

impl Barrier {
    /// Does nothing until [`Barrier::run`] is called.
    pub fn new(shards: Shards, peers: PeerCalls, metrics: ClusterMetrics) -> Self {
        Self { shards, peers, metrics, waiters: Mutex::default(), wake: Notify::new() }
    }

    /// Groups of a read that this node does not lead with a valid lease. Without any, a read can run at once.
    pub fn unleased_groups(&self, read_set: &ReadSet) -> Vec<GroupId> {
        groups_of(read_set).filter(|id| !self.shards.has_lease(*id)).collect()
    }

    /// Adds the time that the network needs to a timeout that is too short for it.
    pub fn with_round_trips(&self, limit: Duration) -> Duration {
        limit + self.shards.conditions().round_trip() * PARTIAL_LOOKUP_ROUND_TRIPS
    }

    /// Like [`Barrier::wait`], for a read that needs all its groups.
    ///
    /// # Errors
    /// NO_LEADER after `limit`.
    pub async fn pass(&self, read_set: &ReadSet, limit: Duration) -> Result<(), RequestRefusal> {
        let groups = self.unleased_groups(read_set);
        if groups.is_empty() || self.wait(groups, limit).await.is_empty() {
            Ok(())
        } else {
            Err(RequestRefusal::no_leader())
        }
    }

    /// Waits until the local replicas of these groups have everything that was acknowledged before the call. Returns
    /// the shards for which that has not happened within `limit`. It does not wait for a shard without a quorum.
    ///
    /// # Cancel safety
    /// Safe.
    pub async fn wait(&self, groups: Vec<GroupId>, limit: Duration) -> Vec<u16> {
        let arrived_at = Instant::now();
        let is_stopped = |id: &GroupId| self.shards.is_stopped(*id);
        let (mut failed, awaited): (Vec<_>, Vec<_>) = groups.into_iter().partition(is_stopped);
        let done = self.waiters.lock().add(arrived_at, awaited.clone());
        self.wake.notify_one();
        let quorum_lost = async {
            while !awaited.iter().any(is_stopped) {
                sleep(PEER_STATE_INTERVAL).await;
            }
        };
        // Cancel-safe: both branches only wait.
        let is_done = tokio::select! {
            biased;
            result = timeout(limit, done) => matches!(result, Ok(Ok(()))),
            () = quorum_lost, if limit > PEER_STATE_INTERVAL => false,
        };
        self.metrics.barrier_wait.observe(arrived_at.elapsed().as_secs_f64());
        if !is_done {
            let waiters = self.waiters.lock();
            failed.extend(awaited.iter().filter(|id| !waiters.is_confirmed(**id, arrived_at)));
        }
        failed.into_iter().filter_map(shard_of_group).collect()
    }

    /// Start of the leadership of another node that had not yet deleted the overdue messages of a group, as of the last
    /// barrier that was passed for it.
    pub fn overdue_since(&self, group: GroupId) -> Option<Instant> {
        self.waiters.lock().confirmation(group)?.overdue_since
    }

    /// Serves the waiting reads. Never returns.
    pub async fn run(&self) {
        let mut requests = FuturesUnordered::new();
        let mut catch_ups = FuturesUnordered::new();
        // Nodes with a request in flight, and the earliest time of the next request to each node.
        let mut asked = HashSet::new();
        let mut next_request_at = HashMap::<NodeId, Instant>::new();
        // Groups that are catching up, with the time of the request that has shown their index.
        let mut catching_up = HashMap::new();
        loop {
            let (leaders, has_waiters) = self.release(&catching_up);
            for (node, group) in leaders.into_iter().filter(|(node, _)| asked.insert(*node)) {
                requests.push(self.ask(node, group, next_request_at.get(&node).copied()));
            }
            // Cancel-safe: the futures stay in their sets, and a notification is kept.
            tokio::select! {
                () = self.wake.notified() => {}
                Some((node, sent_at, reply)) = requests.next() => {
                    asked.remove(&node);
                    next_request_at.insert(node, sent_at + self.request_spacing(&reply));
                    for (group, index, confirmation) in self.confirm_current(node, sent_at, &reply) {
                        if let Entry::Vacant(entry) = catching_up.entry(group.id()) {
                            entry.insert(sent_at);
                            catch_ups.push(self.catch_up(group, index, confirmation));
                        }
                    }
                }
                Some(group) = catch_ups.next() => catching_up.retain(|id, _| *id != group),
                // A group may get a leader, or its lease may be renewed.
                () = sleep(LEADER_POLL_INTERVAL), if has_waiters => {}
            }
        }
    }

    /// Releases the reads that can run. Returns the leaders that have to be asked, each with one of its groups, and
    /// whether any reads still wait.
    fn release(&self, catching_up: &HashMap<GroupId, Instant>) -> (BTreeMap<NodeId, GroupId>, bool) {
        let members = self.shards.cluster_state().members();
        let local_id = self.shards.groups().node();
        let mut waiters = self.waiters.lock();
        let awaited = waiters.release();
        let now = Instant::now();
        let mut leaders = BTreeMap::new();
        let mut has_new_lease = false;
        for (id, newest_arrival) in &awaited {
            let Some(group) = self.shards.shard_group(*id) else { continue };
            if group.lease_read_index().is_some() {
                waiters.confirm(*id, Confirmation { at: now, overdue_since: None });
                has_new_lease = true;
            } else if catching_up.get(id).is_none_or(|asked_at| asked_at <= newest_arrival) {
                leaders.extend(usable_leader(&group, &members).filter(|leader| *leader != local_id).zip(Some(*id)));
            }
        }
        let awaited = if has_new_lease { waiters.release() } else { awaited };
        (leaders, !awaited.is_empty())
    }

    /// Sends one request for the awaited groups, and returns the time at which it was sent. It also names `led_group`,
    /// so that the reply is empty only after an error or a change of the leader.
    async fn ask(
        &self,
        node: NodeId,
        led_group: GroupId,
        not_before: Option<Instant>,
    ) -> (NodeId, Instant, BarrierReply) {
        if let Some(not_before) = not_before.filter(|not_before| *not_before > Instant::now()) {
            sleep_until(not_before.into()).await;
        }
        self.metrics.barrier_requests.inc();
        let sent_at = Instant::now();
        let awaited = self.waiters.lock().release().into_keys().filter(|id| *id != led_group);
        let groups: Vec<GroupId> = awaited.chain([led_group]).collect();
        let reply = timeout(BARRIER_STEP_TIMEOUT, self.peers.read_barrier(node, &groups)).await;
        (node, sent_at, reply.ok().and_then(Result::ok).unwrap_or_default())
    }

    /// Shortest time between two requests to one node, so that this node sends at most 1,000 a second in all.
    fn request_spacing(&self, previous_reply: &BarrierReply) -> Duration {
        let other_nodes = self.shards.cluster_state().members().list().len().saturating_sub(1);
        let spacing = Duration::from_millis(other_nodes as u64);
        if previous_reply.groups.is_empty() { spacing.max(LEADER_POLL_INTERVAL) } else { spacing }
    }

    /// Confirms the groups of a reply whose local replicas have reached their index. Returns the others.
    fn confirm_current(&self, node: NodeId, sent_at: Instant, reply: &BarrierReply) -> Vec<(Group, u64, Confirmation)> {
        if self.shards.cluster_state().members().is_down(node) {
            return Vec::new();
        }
        let mut behind = Vec::new();
        for (id, index) in reply.groups.iter().zip(&reply.applied) {
            let Some(group) = self.shards.shard_group(GroupId(*id)).filter(Group::is_replica_intact) else { continue };
            let overdue_for = reply.overdue_for_ms.get(id).copied().map(Duration::from_millis);
            let overdue_since = overdue_for.and_then(|age| Instant::now().checked_sub(age));
            let confirmation = Confirmation { at: sent_at, overdue_since };
            if group.applied_index() >= *index {
                self.waiters.lock().confirm(group.id(), confirmation);
            } else {
                behind.push((group, *index, confirmation));
            }
        }
        behind
    }

    async fn catch_up(&self, group: Group, index: u64, confirmation: Confirmation) -> GroupId {
        if group.wait_applied(index, BARRIER_STEP_TIMEOUT).await.is_ok() && group.is_replica_intact() {
            self.waiters.lock().confirm(group.id(), confirmation);
        }
        group.id()
    }
}
