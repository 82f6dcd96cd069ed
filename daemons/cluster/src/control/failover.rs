//! Chooses the *serving node*, replaces it when it is lost, and keeps a leader in every raft group.
//!
//! The serving node leads the node group, and the home of a shard leads its two groups. When a leader is silent, the
//! others elect a new one. The leader of the node group then proposes the next serving node, and the next homes
//! ([`super::placement`]). Proposals are entries of the raft log, so all nodes agree on them.
//!
//! No acknowledged message is lost, because each new leader has it in its log. The old node can store nothing more,
//! because it no longer leads any group.
//!
//! Only the list of members is stored. Each node regularly compares it with the leaders of the groups, and makes the
//! next step.

mod candidates;
mod leaders;
mod liveness;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_base::clock::until_next_tick;
use wk_base::error::error_chain;
use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_cluster_state::group::NODE_GROUP;
use wk_raft::{Group, GroupId, ReadError, Status};
use wk_types::NodeId;

use super::membership::can_lead_now;
use super::reconciler::{LocalNode, Reconciler};
use crate::groups::ids::IdService;
use crate::limits::{
    ANNOUNCE_STOP_TIMEOUT, CANNOT_LEAD_TIMEOUT, CLOCK_SKEW_TIMEOUT, FAILOVER_POLL_INTERVAL, LEAVE_TIMEOUT,
    MEMBER_CHANGE_CONCURRENCY, MEMBER_CHANGE_TIMEOUT, NO_QUORUM_GRACE_LEASES, PROCESS_STALL_THRESHOLD, RESTART_GRACE,
};

use candidates::{Defects, is_lost, successors};
pub(crate) use candidates::{is_restart_overdue, session_loss_change};
use leaders::{Leaders, leader_silence};
pub(crate) use liveness::Liveness;

/// Ensures that one node is always serving. Clones share their state.
#[derive(Debug, Clone)]
pub struct Failover {
    reconciler: Reconciler,
    id_service: IdService,
    /// `raft.electionMax`. Followers vote for no other node for this time after each contact with their leader.
    raft_lease: Duration,
    /// Progress of this node in its current serving term.
    term_progress: Arc<Mutex<TermProgress>>,
    /// Time at which this node began to stop.
    leaving_since: Arc<OnceLock<Instant>>,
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

/// What one round knows about the members.
struct Round<'a> {
    local_id: NodeId,
    members: &'a Members,
    liveness: &'a Liveness,
    raft_lease: Duration,
    defects: HashMap<NodeId, Defects>,
    /// The serving node, if it has restarted and cannot win the election in the node group.
    overdue_serving_node: Option<NodeId>,
}

impl Round<'_> {
    fn is_lost(&self, id: NodeId) -> bool {
        self.liveness.is_lost(id) || self.overdue_serving_node == Some(id)
    }

    fn defects_of(&self, id: NodeId) -> Defects {
        self.defects.get(&id).copied().unwrap_or_default()
    }
}

/// State kept between two rounds.
#[derive(Debug, Default)]
struct MonitorState {
    leaders: Leaders,
    /// Time since which this node has led the node group while another node is the serving node.
    leading_since: Option<Instant>,
    /// Lost nodes whose clients were already declared lost.
    declared_lost: HashSet<NodeId>,
    /// Lost nodes, each with the time from which its clients may be declared lost.
    declare_lost_at: HashMap<NodeId, Instant>,
    /// Start of the previous round.
    previous_round: Option<Instant>,
    /// Time since which the clock of this node has been wrong.
    clock_wrong_since: Option<Instant>,
}

impl Failover {
    /// Does nothing until [`Failover::run`] is called.
    pub fn new(reconciler: Reconciler, id_service: IdService) -> Self {
        let raft_lease = reconciler.links().raft_lease();
        Self { reconciler, id_service, raft_lease, term_progress: Arc::default(), leaving_since: Arc::default() }
    }

    pub fn reconciler(&self) -> &Reconciler {
        &self.reconciler
    }

    /// How long this node certainly keeps serving after contact with a majority. `None`: no other node can take over.
    pub fn serving_lease_duration(&self) -> Option<Duration> {
        (self.local().cluster_state.members().voters().len() > 1).then(|| self.raft_lease * NO_QUORUM_GRACE_LEASES)
    }

    fn local(&self) -> &LocalNode {
        self.reconciler.local()
    }

    /// Reasons why each member should not serve next.
    fn defects(&self, members: &Members, liveness: &Liveness) -> HashMap<NodeId, Defects> {
        let (LocalNode { node: local_id, write_gate, .. }, clocks) = (self.local(), self.reconciler.clock_offsets());
        let defects_of = |Member { id, drained, .. }: &Member| {
            let peer = liveness.peer(*id);
            let (cannot_store, is_leaving) = match id == local_id {
                true => (write_gate.outage_reason().is_some(), self.is_leaving()),
                false => {
                    (peer.last_state.as_ref().is_some_and(|state| !state.cannot_store.is_empty()), is_stopping(peer))
                }
            };
            Defects {
                is_down: members.is_down(*id),
                cannot_store: cannot_store || is_leaving,
                is_drained: *drained || is_leaving,
                has_wrong_clock: clocks.is_outlier(*id),
            }
        };
        members.list().iter().map(|member| (member.id, defects_of(member))).collect()
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let (mut monitor, mut liveness) = (MonitorState::default(), Liveness::default());
        let mut members_rx = self.reconciler.subscribe_members();
        let rounds = async {
            loop {
                let (round_start, members) = (Instant::now(), Arc::clone(&members_rx.borrow_and_update()));
                liveness.update(&members, self.reconciler.links());
                let is_changing = self.run_round(&members, &liveness, &mut monitor).await;
                monitor.previous_round = Some(round_start);
                let is_urgent = is_changing || liveness.has_suspects();
                let delay = if is_urgent { FAILOVER_POLL_INTERVAL } else { until_next_tick(PEER_STATE_INTERVAL) };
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
        let mut home_count = 0;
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
            let current_count = cluster_state.members().shard_map().map_or(0, |map| map.home_count(*local_id));
            if std::mem::replace(&mut home_count, current_count) < current_count {
                stop.run_until_cancelled(self.advance_message_ids()).await;
            }
        }
    }

    /// Returns whether leaders are changing.
    async fn run_round(&self, members: &Members, liveness: &Liveness, monitor: &mut MonitorState) -> bool {
        let LocalNode { node: local_id, shards, node_group, write_gate, .. } = self.local();
        write_gate.set_clocks_differ(self.reconciler.clock_offsets().has_large_skew());
        let Some(serving_node) = members.serving_node() else { return false };
        let mut groups = shards.groups().list();
        // Disable elections by raft timers, because several candidates would split the votes.
        groups.iter().for_each(|group| group.set_auto_election(false));
        // An overdue node that leads the node group keeps its serving term. The others only campaign in the groups that
        // it could not win, and hand them back.
        let has_missed_election = is_restart_overdue(liveness.peer(serving_node), self.raft_lease)
            && !self.is_led_by(node_group, serving_node).await;
        let round = Round {
            local_id: *local_id,
            members,
            liveness,
            raft_lease: self.raft_lease,
            defects: self.defects(members, liveness),
            overdue_serving_node: has_missed_election.then_some(serving_node),
        };
        let since = |previous: Option<Instant>| previous.unwrap_or_else(Instant::now);
        monitor.clock_wrong_since =
            round.defects_of(*local_id).has_wrong_clock.then(|| since(monitor.clock_wrong_since));
        let leads_for_other = serving_node != *local_id && node_group.is_leader();
        monitor.leading_since = leads_for_other.then(|| since(monitor.leading_since));
        let cannot_lead = monitor.leading_since.is_some_and(|since| since.elapsed() > CANNOT_LEAD_TIMEOUT);
        let must_replace = |next: &NodeId| {
            let fixes_storage_outage =
                round.defects_of(serving_node).cannot_store && !round.defects_of(*next).cannot_store;
            leads_for_other && (round.is_lost(serving_node) || cannot_lead || fixes_storage_outage)
        };
        let successors = successors(members, |id| !round.is_lost(id), |id| round.defects_of(id));
        let replacement = successors.first().copied().filter(must_replace);
        if replacement.is_some() {
            // Nothing is handed back to the node that is about to be replaced.
            groups.retain(|group| !group.is_leader() || !follows_serving_node(members, group));
        }
        let is_changing = monitor.leaders.step(&round, &groups).await;
        if let Some(next) = replacement {
            self.propose_serving_node(next, members, false).await;
        } else if serving_node == *local_id {
            self.declare_sessions_lost(members, |id| round.is_lost(id) && members.shard_map().is_none(), monitor).await;
            self.step_down_if_unfit(&round, &groups, monitor).await;
        }
        is_changing || replacement.is_some()
    }

    /// Declares the clients of a silent node lost, so that the cluster no longer waits for them. The node learns of it
    /// when it is back. UNTIL 0.5: remove it. With a shard map, such a node is marked as down.
    async fn declare_sessions_lost(
        &self,
        members: &Members,
        is_node_lost: impl Fn(NodeId) -> bool,
        monitor: &mut MonitorState,
    ) {
        monitor.declared_lost.retain(|id| is_node_lost(*id));
        monitor.declare_lost_at.retain(|id, _| is_node_lost(*id));
        let now = Instant::now();
        let grace =
            if monitor.previous_round.is_some_and(|previous_round| now - previous_round > PROCESS_STALL_THRESHOLD) {
                PROCESS_STALL_THRESHOLD
            } else {
                Duration::ZERO
            };
        let mut is_due =
            |id: NodeId| is_node_lost(id) && *monitor.declare_lost_at.entry(id).or_insert(now + grace) <= now;
        let silent_member =
            members.list().iter().find(|member| is_due(member.id) && !monitor.declared_lost.contains(&member.id));
        let Some(Member { id, session_losses, .. }) = silent_member else { return };
        // Propose this even if the clients already seem to be declared lost. The node's last state may not have
        // arrived, so the node may have new clients.
        let change = MemberChange::LoseSessions { node: *id, session_losses: session_losses + 1 };
        // Without a majority the proposal gets no answer. The timeout keeps it from delaying elections. If it succeeds
        // later, it still counts only once.
        match timeout(self.raft_lease, self.local().node_group.propose(change.encode())).await {
            Ok(Ok(_)) => tracing::warn!(node = %id, "a node does not respond: the others continue without its clients"),
            _ => return tracing::debug!(node = %id, "clients not declared lost yet, will retry"),
        }
        monitor.declared_lost.insert(*id);
    }

    async fn is_led_by(&self, group: &Group, node: NodeId) -> bool {
        group.leader() == Some(node) && leader_silence(group).await.is_some_and(|silence| silence <= self.raft_lease)
    }

    /// Lets another node with all data serve, if this node stops, was drained, cannot store, or has a wrong clock.
    async fn step_down_if_unfit(&self, round: &Round<'_>, groups: &[Group], monitor: &MonitorState) {
        let (LocalNode { node: local_id, write_gate, .. }, members) = (self.local(), round.members);
        let has_wrong_clock = monitor.clock_wrong_since.is_some_and(|since| since.elapsed() > CLOCK_SKEW_TIMEOUT);
        let local_defects = Defects {
            cannot_store: self.is_leaving() || write_gate.should_fail_over(),
            has_wrong_clock,
            ..round.defects_of(*local_id)
        };
        if local_defects == Defects::default() {
            return;
        }
        let is_ready = |status: &Status, id| status.voters.contains(&id) && can_lead_now(status, id, *local_id);
        let handed_over = || groups.iter().filter(|group| group.is_leader() && follows_serving_node(members, group));
        let can_serve = |id: NodeId| !round.is_lost(id) && handed_over().all(|group| is_ready(&group.status(), id));
        let defects_of = |id: NodeId| round.defects_of(id);
        if let Some(next) =
            successors(members, can_serve, defects_of).first().filter(|next| defects_of(**next) < local_defects)
        {
            if let Some(reason) = write_gate.outage_reason() {
                tracing::warn!(reason, "this node cannot store messages: failing over to another node");
            } else if has_wrong_clock {
                tracing::warn!("the clock of this node differs from all others: failing over to another node");
            }
            self.propose_serving_node(*next, members, true).await;
        }
    }

    /// Proposes that another node serves. `graceful`: this node serves now, and hands its work over.
    async fn propose_serving_node(&self, next: NodeId, members: &Members, graceful: bool) {
        let change = MemberChange::SetServing { node: next, serving_term: members.serving_term() + 1, graceful };
        match timeout(MEMBER_CHANGE_TIMEOUT, self.local().node_group.propose(change.encode())).await {
            Ok(Ok(_)) => tracing::warn!(node = %next, "failover: another node is now the serving node"),
            Ok(Err(err)) => tracing::debug!(%err, "proposal failed, will retry"),
            Err(_) => tracing::debug!("no response from a majority"),
        }
    }

    /// Number of the serving term in which this node serves now.
    ///
    /// # Errors
    /// This node does not serve, or cannot be sure that it does. The text gives the reason for the operator.
    pub async fn confirm_serving(&self) -> Result<u64, String> {
        let LocalNode { node: local_id, shards, node_group, cluster_state, .. } = self.local();
        let members = cluster_state.members();
        let serving_term = members.serving_term();
        if members.serving_node().is_some_and(|serving_node| serving_node != *local_id) {
            *self.term_progress.lock() = TermProgress::default();
            return Err("another node serves".to_owned());
        }
        let no_quorum = || {
            super::reconciler::explain_no_quorum(&members, *local_id, |node| self.reconciler.links().peer_status(node))
        };
        if self.term_progress.lock().serving_term != Some(serving_term) {
            let mut groups = shards.groups().list();
            let are_open = groups.len() > usize::from(shards.shard_count());
            groups.retain(|group| follows_serving_node(&members, group));
            let leads_all = are_open && groups.iter().all(Group::is_leader);
            if !leads_all || !self.confirm_all_groups(groups).await {
                return Err(no_quorum());
            }
            if members.serving_node().is_some() {
                self.advance_message_ids().await;
            }
            self.term_progress.lock().serving_term = Some(serving_term);
            tracing::info!(serving_term, "this node is the serving node");
        }
        let is_confirmed = match timeout(2 * self.raft_lease, node_group.read_barrier()).await {
            Ok(Ok(())) => true,
            // Another node leads the node group, and will soon hand the leadership back. This node cannot know whether
            // it still serves until it has caught up with the log.
            Ok(Err(ReadError::NotLeader { leader_hint: Some(leader) })) => {
                node_group.has_applied_current_term()
                    && !is_lost(&self.reconciler.links().peer_status(leader), self.raft_lease, Duration::MAX)
            }
            _ => false,
        };
        let current = cluster_state.members();
        if is_confirmed && (current.serving_node(), current.serving_term()) == (members.serving_node(), serving_term) {
            Ok(serving_term)
        } else {
            Err(no_quorum())
        }
    }

    /// Whether this node is confirmed to lead all these groups, with everything applied that was acknowledged before.
    async fn confirm_all_groups(&self, groups: Vec<Group>) -> bool {
        let unconfirmed: Vec<Group> = {
            let progress = self.term_progress.lock();
            groups.into_iter().filter(|group| !progress.confirmed_groups.contains(&group.id())).collect()
        };
        let (expected, mut responses) = (
            unconfirmed.len(),
            stream::iter(unconfirmed).map(confirm_leadership).buffer_unordered(MEMBER_CHANGE_CONCURRENCY),
        );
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
        self.leaving_since.get_or_init(Instant::now);
    }

    /// Whether this node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.leaving_since.get().is_some()
    }

    /// Number of shards for whose move a stop of this node should still wait.
    pub fn leaving_shards(&self) -> usize {
        let (members, links) = (self.local().cluster_state.members(), self.reconciler.links());
        let is_in_time = self.leaving_since.get().is_some_and(|since| since.elapsed() < LEAVE_TIMEOUT);
        let can_move = is_in_time && self.has_successor(&members, true);
        let is_possible = can_move && self.reconciler.reaches_majority(UNREACHABLE_AFTER, Duration::MAX);
        members.shard_map().filter(|_| is_possible).map_or(0, |map| map.home_count(links.node()))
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
        let (members, links) = (cluster_state.members(), self.reconciler.links());
        let groups = shards.groups().list();
        let has_work =
            members.shard_map().is_some() || members.has_shards(*local_id) || groups.iter().any(Group::is_leader);
        if !has_work || !self.has_successor(&members, self.is_leaving()) {
            return;
        }
        let acknowledged = async {
            if self.is_leaving() {
                // Shards that have not left by now cannot be moved any more, because their workers have ended.
                let is_handed_over = |group: &Group| {
                    let members = cluster_state.members();
                    !group.is_leader()
                        || (!follows_serving_node(&members, group)
                            && members.preferred_leader(group.id()) == Some(*local_id))
                };
                while !groups.iter().all(is_handed_over) {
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

/// Whether the serving node should lead a group.
fn follows_serving_node(members: &Members, group: &Group) -> bool {
    group.id() == NODE_GROUP || members.shard_map().is_none()
}

/// Whether a whole node is stopping.
fn is_stopping(peer: &PeerStatus) -> bool {
    peer.last_state.as_ref().and_then(|state| state.table.as_ref()).is_some_and(|table| table.quiescing)
}

/// Returns the id of the group if this node is confirmed to lead it.
async fn confirm_leadership(group: Group) -> Option<GroupId> {
    matches!(timeout(MEMBER_CHANGE_TIMEOUT, group.read_barrier()).await, Ok(Ok(()))).then(|| group.id())
}
