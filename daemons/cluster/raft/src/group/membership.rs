//! Membership, elections and leadership of a group.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use wk_types::NodeId;

use super::Group;
use crate::error::GroupError;
use crate::types::{LogId, TypeConfig, from_raw_node_id, to_raw_node_id};

/// Members of a group, as a committed entry has set them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommittedMembers {
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
    /// In ascending order. During a change, these are the old and the new voters.
    pub voters: Vec<NodeId>,
    /// In ascending order.
    pub learners: Vec<NodeId>,
}

impl CommittedMembers {
    /// Whether a node is a voter or a learner.
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

impl Group {
    /// Members as of the last applied entry. `None`: nothing is applied yet.
    pub fn committed_members(&self) -> Option<CommittedMembers> {
        let applied = self.inner.progress.applied.lock();
        let log_id = applied.membership.log_id().as_ref()?;
        let membership = applied.membership.membership();
        Some(CommittedMembers {
            term: log_id.leader_id.term,
            index: log_id.index,
            voters: membership.voter_ids().filter_map(from_raw_node_id).collect(),
            learners: membership.non_write_voter_ids().filter_map(from_raw_node_id).collect(),
        })
    }

    /// Index of the newest entry in the local log that changes the members. It may not be committed.
    pub fn membership_index(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().membership_config.log_id().map_or(0, |id| id.index)
    }

    /// Adds a node that does not vote. It gets the log in the background.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), GroupError> {
        self.set_has_peers(true);
        self.inner
            .raft
            .add_learner(to_raw_node_id(node), (), false)
            .await
            .map(drop)
            .map_err(|error| self.map_membership_error(&error))
    }

    /// Sets the voters. Each must already be a voter or a learner. Previous voters that are not in the list become
    /// learners.
    ///
    /// Not cancel-safe: the group may stay in a [joint configuration](super::Status::is_joint) until the next call.
    pub async fn change_voters(&self, voters: &[NodeId]) -> Result<(), GroupError> {
        self.set_has_peers(true);
        let voters: BTreeSet<u64> = voters.iter().map(|node| to_raw_node_id(*node)).collect();
        self.inner
            .raft
            .change_membership(voters, true)
            .await
            .map(drop)
            .map_err(|error| self.map_membership_error(&error))
    }

    /// Removes a node that does not vote.
    pub async fn remove_learner(&self, node: NodeId) -> Result<(), GroupError> {
        let change = openraft::impls::ChangeMembers::RemoveNodes(BTreeSet::from([to_raw_node_id(node)]));
        self.inner
            .raft
            .change_membership(change, false)
            .await
            .map(drop)
            .map_err(|error| self.map_membership_error(&error))
    }

    /// Voters, in ascending order.
    pub fn voters(&self) -> Vec<NodeId> {
        let metrics_rx = self.inner.raft.metrics();
        let metrics = metrics_rx.borrow_watched();
        metrics.membership_config.membership().voter_ids().filter_map(from_raw_node_id).collect()
    }

    /// Whether this node may vote for a new leader. After a restart it must wait for one lease, because an earlier
    /// process may have promised a leader not to vote for others.
    pub(crate) fn can_vote(&self) -> bool {
        self.inner
            .restarted_at
            .is_none_or(|restarted_at| restarted_at.elapsed() >= self.inner.options.election_timeout_max)
    }

    /// Whether a candidate is the leader that this node follows. Then that leader has restarted. This node may vote for
    /// it at once, because it has only promised not to vote for others.
    pub(crate) fn is_current_leader(&self, candidate: u64) -> bool {
        self.leader().map(to_raw_node_id) == Some(candidate)
    }

    /// Answers whether this node would vote for a candidate, ignoring promises to the current leader.
    pub(crate) fn pre_vote_response(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let vote = self.inner.log.vote().unwrap_or(request.vote);
        let last_log_id = self.inner.log.last();
        VoteResponse::new(vote, last_log_id, request.last_log_id >= last_log_id && request.vote >= vote)
    }

    /// Whether this node may vote for a candidate whose log ends with `last_log_id`. It must not if it has lost
    /// confirmed entries that the candidate lacks too, or if its own entries differ from those of the other nodes.
    pub(crate) fn can_vote_for(&self, last_log_id: Option<&LogId>) -> bool {
        self.inner.log.has_required_entries(last_log_id) && !self.has_diverged()
    }

    /// Whether this node has applied entries that the leader does not have.
    pub(crate) fn has_diverged(&self) -> bool {
        self.inner.progress.diverged.load(Ordering::Relaxed)
    }

    /// Whether this node has all entries that it had confirmed, and none that the other nodes do not have, and can
    /// apply them.
    pub fn is_replica_intact(&self) -> bool {
        !self.inner.log.has_lost_entries() && !self.has_diverged() && self.stall().is_none()
    }

    /// When this node was found to have entries that the other nodes had lost. `None`: never. Unit: ms since 1970.
    pub fn diverged_at_ms(&self) -> Option<i64> {
        Some(self.inner.log.defects().diverged_at_ms).filter(|at| *at > 0)
    }

    /// Time since this node last heard from a leader.
    ///
    /// # Errors
    /// [`GroupError::Fatal`].
    pub async fn since_leader_contact(&self) -> Result<Duration, GroupError> {
        // `with_raft_state` would log an error whenever the caller has timed out.
        let (elapsed_tx, elapsed_rx) = tokio::sync::oneshot::channel();
        let request = self
            .inner
            .raft
            .external_request(|state| _ = elapsed_tx.send(state.vote_last_modified().map(|at| at.elapsed())));
        request.await.map_err(|_| GroupError::Fatal)?;
        let elapsed = elapsed_rx.await.map_err(|_| GroupError::Fatal)?;
        Ok(elapsed.or_else(|| self.inner.restarted_at.map(|restarted_at| restarted_at.elapsed())).unwrap_or_default())
    }

    /// Starts an election now. This has no effect while the other nodes hear from a leader, or if they have more
    /// entries.
    ///
    /// # Errors
    /// [`GroupError::Fatal`].
    pub async fn campaign(&self) -> Result<(), GroupError> {
        if !self.can_vote() || !self.is_replica_intact() || self.is_leader() {
            return Ok(());
        }
        self.inner.raft.trigger().elect(true).await.map_err(|_| GroupError::Fatal)
    }

    /// Whether this node has applied everything that was acknowledged before the current term.
    #[must_use]
    pub fn has_applied_current_term(&self) -> bool {
        let term = self.current_term();
        self.inner.progress.applied.lock().log_id.is_some_and(|id| id.leader_id.term == term)
    }

    /// Transfers the leadership to `node`, which becomes the leader as soon as its log is complete. Returns before
    /// that.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Fatal`].
    pub async fn transfer_leader(&self, node: NodeId) -> Result<(), GroupError> {
        if !self.is_leader() {
            return Err(GroupError::NotLeader { leader_hint: self.leader() });
        }
        self.inner.transfer_term.store(self.current_term(), Ordering::Release);
        self.inner.raft.trigger().transfer_leader(to_raw_node_id(node)).await.map_err(|_| GroupError::Fatal)
    }

    /// Whether this node has begun to transfer the leadership. It accepts no proposals until another node leads.
    pub fn is_transferring(&self) -> bool {
        self.is_leader() && self.current_term() == self.inner.transfer_term.load(Ordering::Acquire)
    }

    fn current_term(&self) -> u64 {
        self.inner.raft.metrics().borrow_watched().current_term
    }

    fn map_membership_error(&self, error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> GroupError {
        match error {
            RaftError::Fatal(_) => GroupError::Fatal,
            RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)) => {
                GroupError::NotLeader { leader_hint: self.leader() }
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            )) => GroupError::ChangeInProgress,
            RaftError::APIError(_) => GroupError::InvalidMembers,
        }
    }
}
