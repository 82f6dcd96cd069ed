//! Runs the [`HealthMonitor`] and the [`FailoverController`], confirms that this node serves, and hands its roles over
//! when it stops.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_cluster_control::lease::ServingProof;
use wk_cluster_control::limits::{FAILOVER_POLL_INTERVAL, MEMBER_CHANGE_TIMEOUT, RESTART_GRACE};
use wk_cluster_control::liveness::{is_lost, is_stopping};
use wk_cluster_control::{FailoverController, HealthMonitor};
use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::Members;
use wk_os::clock::until_next_tick;
use wk_os::error::error_chain;
use wk_raft::{Group, GroupId};
use wk_types::NodeId;

use super::actions::{execute, next_round_delay};
use super::local_node::LocalNode;
use super::reconciler::Reconciler;
use crate::groups::ids::IdService;
use crate::limits::{ANNOUNCE_STOP_TIMEOUT, LEAVE_TIMEOUT, MEMBER_CHANGE_CONCURRENCY};

/// Ensures that one node is always serving. Clones share their state.
#[derive(Debug, Clone)]
pub struct Failover {
    reconciler: Reconciler,
    id_service: IdService,
    /// `raft.electionMax`. Followers vote for no other node for this time after each contact with their leader.
    raft_lease: Duration,
    /// Progress of this node in its current serving term.
    term_progress: Arc<Mutex<TermProgress>>,
}

/// Progress of a node that starts to serve.
#[derive(Debug, Default)]
struct TermProgress {
    /// Serving term in which this node serves.
    serving_term: Option<u64>,
    /// Groups that this node is confirmed to lead, with all earlier entries applied. They are collected one by one,
    /// because on a busy machine there may be no moment in which all are confirmed.
    confirmed_groups: HashSet<GroupId>,
}

impl Failover {
    /// Does nothing until [`Failover::run`] is called.
    pub fn new(reconciler: Reconciler, id_service: IdService) -> Self {
        let raft_lease = reconciler.links().raft_lease();
        Self { reconciler, id_service, raft_lease, term_progress: Arc::default() }
    }

    pub fn reconciler(&self) -> &Reconciler {
        &self.reconciler
    }

    fn local(&self) -> &LocalNode {
        self.reconciler.local()
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut monitor = HealthMonitor::default();
        let mut controller = FailoverController::default();
        let mut members_rx = self.reconciler.subscribe_members();
        let rounds = async {
            loop {
                members_rx.mark_unchanged();
                let delay = self.run_round(&mut monitor, &mut controller).await;
                // The result is ignored: the next round begins after the delay, or when the members change.
                drop(timeout(delay, members_rx.changed()).await);
            }
        };
        stop.run_until_cancelled(rounds).await;
    }

    /// Reads the newest message ids in advance, which makes a failover faster. When this node gains shards, its ids
    /// continue above them. Runs until `stop`.
    pub async fn track_newest_id(self, stop: CancellationToken) {
        let LocalNode { node: local_id, shards, cluster_state, .. } = self.local();
        let mut owned_shard_count = 0;
        while stop.run_until_cancelled(sleep(until_next_tick(PEER_STATE_INTERVAL))).await.is_some() {
            while shards.newest_id().has_unscanned()
                && cluster_state.members().serving_node().is_some()
                && !stop.is_cancelled()
            {
                let shards = shards.clone();
                if !matches!(spawn_blocking(move || shards.newest_id().scan_next(shards.db())).await, Ok(Ok(_))) {
                    // The failover itself retries this, and logs the error.
                    return;
                }
            }
            let current_count = cluster_state.members().shard_map().map_or(0, |map| map.owned_shard_count(*local_id));
            if std::mem::replace(&mut owned_shard_count, current_count) < current_count {
                stop.run_until_cancelled(self.advance_message_ids()).await;
            }
        }
    }

    /// Returns the delay until the next round.
    async fn run_round(&self, monitor: &mut HealthMonitor, controller: &mut FailoverController) -> Duration {
        let shards = &self.local().shards;
        let mut seen = self.reconciler.observe();
        seen.health = monitor.step(&seen).into();
        self.reconciler.set_health(Arc::clone(&seen.health));
        shards.conditions().update(&seen);
        if seen.members.serving_node().is_some() {
            // Disable elections by raft timers, because several candidates would split the votes.
            shards.groups().list().iter().for_each(|group| group.set_auto_election(false));
        }
        let probed = controller.groups_to_probe(&seen);
        // A group that waits for a disk does not respond. All share one deadline, so that the observation stays recent.
        let probes = seen.groups.iter_mut().filter(|state| probed.binary_search(&state.id()).is_ok());
        let probes = probes.filter_map(|state| Some((shards.groups().get(state.id())?, state)));
        let probes =
            probes.map(|(group, state)| async move { state.leader_silence = group.since_leader_contact().await.ok() });
        drop(timeout(PEER_STATE_INTERVAL, join_all(probes)).await);
        let decision = controller.step(&seen);
        execute(shards.groups(), decision.actions, seen.proposal_timeout()).await;
        next_round_delay(decision.is_urgent)
    }

    /// What raft proves about the current serving term. It waits for other nodes only when that term begins.
    pub async fn confirm_serving(&self) -> ServingProof {
        let LocalNode { node: local_id, shards, node_group, cluster_state, .. } = self.local();
        let members = cluster_state.members();
        let serving_term = members.serving_term();
        if members.serving_node().is_some_and(|serving_node| serving_node != *local_id) {
            *self.term_progress.lock() = TermProgress::default();
            return ServingProof::None;
        }
        if self.term_progress.lock().serving_term != Some(serving_term) {
            let mut groups = shards.groups().list();
            let are_open = groups.len() > usize::from(shards.shard_count());
            groups.retain(|group| members.follows_serving_node(group.id()));
            let leads_all = are_open && groups.iter().all(Group::is_leader);
            if !leads_all || !self.confirm_all_groups(groups).await {
                return ServingProof::None;
            }
            if members.serving_node().is_some() {
                self.advance_message_ids().await;
            }
            self.term_progress.lock().serving_term = Some(serving_term);
            tracing::info!(serving_term, "this node is the serving node");
        }
        if node_group.lease_read_index().is_some() { ServingProof::Current } else { ServingProof::Earlier }
    }

    /// Whether this node is confirmed to lead all these groups, with everything applied that was acknowledged before.
    async fn confirm_all_groups(&self, groups: Vec<Group>) -> bool {
        let unconfirmed: Vec<Group> = {
            let progress = self.term_progress.lock();
            groups.into_iter().filter(|group| !progress.confirmed_groups.contains(&group.id())).collect()
        };
        let expected = unconfirmed.len();
        let mut responses =
            stream::iter(unconfirmed).map(confirm_leadership).buffer_unordered(MEMBER_CHANGE_CONCURRENCY);
        let mut confirmed = HashSet::new();
        while let Some(response) = responses.next().await {
            confirmed.extend(response);
        }
        let all_confirmed = confirmed.len() == expected;
        self.term_progress.lock().confirmed_groups.extend(confirmed);
        all_confirmed
    }

    /// Makes new message ids larger than those of all stored messages, even if the clocks differ.
    async fn advance_message_ids(&self) {
        let shards = self.local().shards.clone();
        match spawn_blocking(move || shards.newest_id().get(shards.db())).await {
            Ok(Ok(newest)) => self.id_service.advance_past(newest).await,
            Ok(Err(err)) => tracing::error!(err = error_chain(&err), "the newest message id cannot be read"),
            Err(err) => tracing::error!(%err, "the newest message id was not read"),
        }
    }

    /// Announces that this node is about to stop, so that another one takes over as soon as possible.
    pub fn begin_leaving(&self) {
        self.reconciler.leaving_since().get_or_init(Instant::now);
    }

    /// Whether this node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.reconciler.leaving_since().get().is_some()
    }

    /// Number of shards for whose move a stop of this node should still wait.
    pub fn leaving_shards(&self) -> usize {
        let members = self.local().cluster_state.members();
        let links = self.reconciler.links();
        let is_in_time = self.reconciler.leaving_since().get().is_some_and(|since| since.elapsed() < LEAVE_TIMEOUT);
        let can_move = is_in_time && self.has_successor(&members, true);
        let is_possible = can_move && self.reconciler.reaches_majority(UNREACHABLE_AFTER, Duration::MAX);
        match members.shard_map() {
            Some(map) if is_possible => map.owned_shard_count(links.node()),
            _ => 0,
        }
    }

    /// Whether another voter is alive. `must_stay`: it must not be stopping either.
    fn has_successor(&self, members: &Members, must_stay: bool) -> bool {
        let links = self.reconciler.links();
        let is_alive =
            |peer: PeerStatus| !(is_lost(&peer, self.raft_lease, Duration::MAX) || (must_stay && is_stopping(&peer)));
        members.voters().into_iter().any(|id| id != links.node() && is_alive(links.peer_status(id)))
    }

    /// Prepares the end of this process: the other nodes take over, or wait for its restart. Returns when they are
    /// informed, or after [`ANNOUNCE_STOP_TIMEOUT`].
    pub async fn announce_stop(&self) {
        let LocalNode { node: local_id, shards, cluster_state, .. } = self.local();
        let members = cluster_state.members();
        let links = self.reconciler.links();
        let groups = shards.groups().list();
        let has_work =
            members.shard_map().is_some() || members.has_shards(*local_id) || groups.iter().any(Group::is_leader);
        if !has_work || !self.has_successor(&members, self.is_leaving()) {
            return;
        }
        let acknowledged = async {
            if self.is_leaving() {
                // Shards that have not left by now cannot be moved any more, because their workers have ended.
                while !groups.iter().all(|group| is_handed_over(group, &cluster_state.members(), *local_id)) {
                    sleep(FAILOVER_POLL_INTERVAL).await;
                }
            } else {
                links.announce_absence(RESTART_GRACE);
                let announced_at = Instant::now();
                while !links.is_acked_since(announced_at) {
                    sleep(FAILOVER_POLL_INTERVAL).await;
                }
            }
        };
        if timeout(ANNOUNCE_STOP_TIMEOUT, acknowledged).await.is_err() {
            tracing::warn!("this node stops before all others have confirmed the announcement");
        }
    }
}

fn is_handed_over(group: &Group, members: &Members, local_id: NodeId) -> bool {
    !group.is_leader()
        || (!members.follows_serving_node(group.id()) && members.preferred_leader(group.id()) == Some(local_id))
}

/// Returns the id of the group if this node is confirmed to lead it.
async fn confirm_leadership(group: Group) -> Option<GroupId> {
    match timeout(MEMBER_CHANGE_TIMEOUT, group.read_barrier()).await {
        Ok(Ok(())) => Some(group.id()),
        _ => None,
    }
}
