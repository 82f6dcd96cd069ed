//! Chooses the *serving node*, which does the work for the whole cluster, and replaces it when it is lost.
//!
//! The serving node leads all raft groups. When it is silent, the others elect new leaders. The leader of the node
//! group then proposes the next serving node. The proposal is an entry of the raft log, so all nodes agree on it. Such
//! an entry also moves the work away from a node that is alive but was drained by an operator.
//!
//! No acknowledged message is lost, because each new leader has it in its log. The old node can store nothing more,
//! because it no longer leads any group.
//!
//! Only the list of members is stored. Each node regularly compares it with the leaders of the groups, and makes the
//! next step.

mod candidates;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_raft::{Group, GroupId, ReadError, Status};
use wk_types::NodeId;

use super::members::{Member, MemberChange, Members};
use super::reconciler::{LocalNode, Reconciler, can_lead_now, is_caught_up};
use crate::ids::IdService;
use crate::limits::{
    ANNOUNCE_STOP_TIMEOUT, CAMPAIGN_RETRY_DELAY, CANNOT_LEAD_TIMEOUT, CLOCK_SKEW_TIMEOUT, FAILOVER_POLL_INTERVAL,
    LEADERLESS_TIMEOUT, MEMBER_CHANGE_CONCURRENCY, MEMBER_CHANGE_TIMEOUT, NO_QUORUM_GRACE_LEASES, PEER_STATE_INTERVAL,
    PROCESS_STALL_THRESHOLD, RESTART_GRACE,
};
use candidates::{CampaignScope, Defects, campaign_scope, is_lost, is_restart_overdue, leader_timeout, successors};

pub(crate) use candidates::session_loss_change;

/// Ensures that one node is always serving. Clones share their state.
#[derive(Debug, Clone)]
pub struct Failover {
    reconciler: Reconciler,
    id_service: IdService,
    /// `raft.electionMax`. Followers vote for no other node for this time after each contact with their leader.
    raft_lease: Duration,
    /// Progress of this node in its current serving term.
    term_progress: Arc<Mutex<TermProgress>>,
    /// Cancelled when this node is about to stop.
    leave_token: CancellationToken,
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

/// A group without a leader.
#[derive(Debug)]
struct LeaderlessGroup {
    since: Instant,
    /// When this node last campaigned. A new election too early would invalidate votes that are on their way.
    campaigned_at: Option<Instant>,
}

/// State kept between two rounds.
#[derive(Debug, Default)]
struct MonitorState {
    /// When the serving node was lost, or its restart became overdue.
    lost_since: Option<Instant>,
    /// Groups without a living leader.
    leaderless: HashMap<GroupId, LeaderlessGroup>,
    /// Groups whose leadership this node has begun to transfer. They accept no more writes here, so the transfer must
    /// be completed.
    transferring: HashSet<GroupId>,
    /// Time since which this node has led the node group while another node is the serving node.
    leading_since: Option<Instant>,
    /// When this process first saw each member. Silence is counted from then on, so that a new member does not count as
    /// lost at once.
    first_seen: HashMap<NodeId, Instant>,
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
        Self {
            reconciler,
            id_service,
            raft_lease,
            term_progress: Arc::default(),
            leave_token: CancellationToken::new(),
        }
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

    /// Reasons why a node should not serve next.
    fn defects_of(&self, members: &Members, id: NodeId) -> Defects {
        let LocalNode { node: local_id, write_gate, .. } = self.local();
        let cannot_store = match id == *local_id {
            true => write_gate.outage_reason().is_some(),
            false => {
                self.reconciler.links().peer_status(id).last_state.is_some_and(|state| !state.cannot_store.is_empty())
            }
        };
        let is_drained = members.get(id).is_some_and(|member| member.drained);
        Defects { cannot_store, is_drained, has_wrong_clock: self.reconciler.clock_offsets().is_outlier(id) }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let (mut monitor, started) = (MonitorState::default(), Instant::now());
        loop {
            let round_start = Instant::now();
            // Cancel-safe: an interrupted step is repeated in the next round.
            tokio::select! {
                () = self.run_round(&mut monitor, started) => {}
                () = stop.cancelled() => return,
            }
            monitor.previous_round = Some(round_start);
            let delay = if monitor.lost_since.is_some() { FAILOVER_POLL_INTERVAL } else { PEER_STATE_INTERVAL };
            tokio::select! {
                () = sleep(delay) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Reads the newest message ids in advance, which makes a failover faster. Runs until `stop`.
    pub async fn prefetch_newest_id(self, stop: CancellationToken) {
        let LocalNode { shards, cluster_state, .. } = self.local();
        while stop.run_until_cancelled(sleep(PEER_STATE_INTERVAL)).await.is_some() {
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
        }
    }

    async fn run_round(&self, monitor: &mut MonitorState, started: Instant) {
        let LocalNode { node: local_id, shards, node_group, cluster_state, write_gate } = self.local();
        let (members, groups) = (cluster_state.members(), shards.groups().list());
        write_gate.set_clocks_differ(self.reconciler.clock_offsets().has_large_skew());
        let Some(serving_node) = members.serving_node() else { return };
        // Disable elections by raft timers, because several candidates would split the votes.
        groups.iter().for_each(|group| group.set_auto_election(false));
        monitor.first_seen.retain(|id, _| members.get(*id).is_some());
        for member in members.list() {
            monitor.first_seen.entry(member.id).or_insert_with(Instant::now);
        }
        let first_seen = monitor.first_seen.clone();
        let known_for = |id: NodeId| first_seen.get(&id).unwrap_or(&started).elapsed();
        let is_serving_overdue = serving_node != *local_id
            && is_restart_overdue(&self.reconciler.links().peer_status(serving_node), self.raft_lease);
        // An overdue node that leads the node group keeps its serving term. The others only campaign in the groups that
        // it could not win, and hand them back.
        let has_missed_election = is_serving_overdue && !self.is_led_by(node_group, serving_node).await;
        let is_node_lost = |id: NodeId| {
            id != *local_id
                && (is_lost(&self.reconciler.links().peer_status(id), self.raft_lease, known_for(id))
                    || (has_missed_election && id == serving_node))
        };
        monitor.transferring.retain(|id| groups.iter().any(|group| group.id() == *id && group.is_leader()));
        let is_serving_lost = is_node_lost(serving_node);
        monitor.lost_since =
            (is_serving_lost || is_serving_overdue).then(|| monitor.lost_since.unwrap_or_else(Instant::now));
        let defects_of = |id: NodeId| self.defects_of(&members, id);
        monitor.clock_wrong_since =
            defects_of(*local_id).has_wrong_clock.then(|| monitor.clock_wrong_since.unwrap_or_else(Instant::now));
        let successors = successors(&members, |id| !is_node_lost(id), defects_of);
        let scope = if serving_node == *local_id {
            CampaignScope::All
        } else {
            campaign_scope(&successors, *local_id, monitor.lost_since.map(|since| since.elapsed()))
        };
        let mut leaderless = Vec::new();
        for group in &groups {
            let leader = group.leader();
            if leader.is_none_or(is_node_lost)
                || (leader != Some(*local_id) && self.has_stopped_leading(group, leader).await)
            {
                leaderless.push(group.clone());
            }
        }
        campaign(leaderless, scope, monitor).await;
        if serving_node == *local_id {
            monitor.leading_since = None;
            if let Some(successor) = successors.first() {
                // This node has begun to transfer these groups, so they accept no writes here. Complete the transfer
                // first. The other node then hands the groups back.
                let half_transferred: Vec<Group> =
                    groups.iter().filter(|group| monitor.transferring.contains(&group.id())).cloned().collect();
                transfer_leadership(half_transferred, *successor, monitor).await;
            }
            self.declare_sessions_lost(&members, is_node_lost, monitor).await;
            return self.step_down_if_unfit(&members, &groups, monitor).await;
        }

        monitor.leading_since = node_group.is_leader().then(|| monitor.leading_since.unwrap_or_else(Instant::now));
        let cannot_lead = monitor.leading_since.is_some_and(|since| since.elapsed() > CANNOT_LEAD_TIMEOUT);
        let fixes_storage_outage =
            |next: NodeId| defects_of(serving_node).cannot_store && !defects_of(next).cannot_store;
        match successors.first() {
            Some(next) if node_group.is_leader() && (is_serving_lost || cannot_lead || fixes_storage_outage(*next)) => {
                self.propose_serving_node(*next, &members, false).await
            }
            _ => {
                let can_transfer = |group: &&Group| {
                    let status = group.status();
                    status.voters.contains(&serving_node) && is_caught_up(&status, serving_node, *local_id)
                };
                transfer_leadership(
                    groups.iter().filter(|group| group.is_leader()).filter(can_transfer).cloned().collect(),
                    serving_node,
                    monitor,
                )
                .await;
            }
        }
    }

    /// Declares the clients of a silent node lost, so that the cluster no longer waits for them. The node learns of it
    /// when it is back.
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

    /// Whether the last known leader of a group is alive, but no longer leads. This happens if it lacks entries after a
    /// restart, because the other nodes then do not elect it.
    async fn has_stopped_leading(&self, group: &Group, leader: Option<NodeId>) -> bool {
        let Some(limit) =
            leader.and_then(|leader| leader_timeout(&self.reconciler.links().peer_status(leader), self.raft_lease))
        else {
            return false;
        };
        leader_silence(group).await.is_some_and(|silence| silence > limit)
    }

    async fn is_led_by(&self, group: &Group, node: NodeId) -> bool {
        group.leader() == Some(node) && leader_silence(group).await.is_some_and(|silence| silence <= self.raft_lease)
    }

    /// Lets another node with all data serve, if this node stops, was drained, cannot store, or has a wrong clock.
    async fn step_down_if_unfit(&self, members: &Members, groups: &[Group], monitor: &MonitorState) {
        let LocalNode { node: local_id, write_gate, .. } = self.local();
        let (is_leaving, is_drained) = (self.is_leaving(), members.get(*local_id).is_some_and(|member| member.drained));
        let has_wrong_clock = monitor.clock_wrong_since.is_some_and(|since| since.elapsed() > CLOCK_SKEW_TIMEOUT);
        let local_defects = Defects {
            cannot_store: is_leaving || write_gate.should_fail_over(),
            is_drained: is_leaving || is_drained,
            has_wrong_clock,
        };
        if local_defects == Defects::default() {
            return;
        }
        let is_ready = |status: &Status, id| status.voters.contains(&id) && can_lead_now(status, id, *local_id);
        let can_serve = |id: NodeId| groups.iter().all(|group| !group.is_leader() || is_ready(&group.status(), id));
        let defects_of = |id: NodeId| self.defects_of(members, id);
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
            let groups = shards.groups().list();
            let leads_all = groups.len() > usize::from(shards.shard_count()) && groups.iter().all(Group::is_leader);
            if !leads_all || !self.confirm_all_groups(groups).await {
                return Err(no_quorum());
            }
            if members.serving_node().is_some() {
                self.advance_message_ids().await;
            }
            self.term_progress.lock().serving_term = Some(serving_term);
            tracing::info!(serving_term, "this node is the serving node and leads all groups");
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

    /// Whether this node is confirmed to lead all groups, with everything applied that was acknowledged before.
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

    /// Makes new message ids larger than those of the previous serving node, even if the clocks differ.
    async fn advance_message_ids(&self) {
        let shards = self.local().shards.clone();
        match spawn_blocking(move || shards.newest_id().get(shards.db())).await {
            Ok(Ok(newest)) => self.id_service.advance_past(newest).await,
            Ok(Err(err)) => tracing::error!(%err, "the newest message id cannot be read"),
            Err(err) => tracing::error!(%err, "the newest message id was not read"),
        }
    }

    /// Announces that this node is about to stop, so that another one takes over as soon as possible.
    pub fn begin_leaving(&self) {
        self.leave_token.cancel();
    }

    /// Whether this node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.leave_token.is_cancelled()
    }

    /// Prepares the end of this process: the other nodes take over, or wait for its restart. Returns when they are
    /// informed, or after [`ANNOUNCE_STOP_TIMEOUT`].
    pub async fn announce_stop(&self) {
        let LocalNode { node: local_id, shards, cluster_state, .. } = self.local();
        let (members, links) = (cluster_state.members(), self.reconciler.links());
        let leads_any =
            members.serving_node() == Some(*local_id) || shards.groups().list().iter().any(Group::is_leader);
        if !leads_any
            || successors(
                &members,
                |id| !is_lost(&links.peer_status(id), self.raft_lease, Duration::MAX),
                |_| Defects::default(),
            )
            .is_empty()
        {
            return;
        }
        let acknowledged = async {
            if self.leave_token.is_cancelled() {
                while shards.groups().list().iter().any(Group::is_leader) {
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

/// Time since a group last heard from its leader. `None`: the group does not answer, because it waits for a disk.
async fn leader_silence(group: &Group) -> Option<Duration> {
    timeout(PEER_STATE_INTERVAL, group.since_leader_contact()).await.ok()?.ok()
}

/// Campaigns in groups without a leader.
async fn campaign(leaderless: Vec<Group>, scope: CampaignScope, monitor: &mut MonitorState) {
    monitor.leaderless.retain(|id, _| leaderless.iter().any(|group| group.id() == *id));
    let mut due_groups = Vec::new();
    for group in leaderless {
        let entry = monitor
            .leaderless
            .entry(group.id())
            .or_insert_with(|| LeaderlessGroup { since: Instant::now(), campaigned_at: None });
        let is_due = scope == CampaignScope::All
            || (scope == CampaignScope::LongLeaderless && entry.since.elapsed() > LEADERLESS_TIMEOUT);
        if is_due && entry.campaigned_at.is_none_or(|campaigned_at| campaigned_at.elapsed() > CAMPAIGN_RETRY_DELAY) {
            entry.campaigned_at = Some(Instant::now());
            due_groups.push(group);
        }
    }
    // The error is ignored: a failed group ends the process soon.
    stream::iter(due_groups)
        .for_each_concurrent(MEMBER_CHANGE_CONCURRENCY, |group| async move { drop(group.campaign().await) })
        .await;
}

/// Asks another node to lead these groups. Each round repeats the request, because a request may be lost, or arrive
/// before the last entries.
async fn transfer_leadership(groups: Vec<Group>, target: NodeId, monitor: &mut MonitorState) {
    monitor.transferring.extend(groups.iter().map(Group::id));
    stream::iter(groups)
        .for_each_concurrent(
            MEMBER_CHANGE_CONCURRENCY,
            |group| async move { drop(group.transfer_leader(target).await) },
        )
        .await;
}

/// Returns the id of the group if this node is confirmed to lead it.
async fn confirm_leadership(group: Group) -> Option<GroupId> {
    matches!(timeout(MEMBER_CHANGE_TIMEOUT, group.read_barrier()).await, Ok(Ok(()))).then(|| group.id())
}
