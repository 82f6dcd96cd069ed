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
use crate::types::{LogId, Types, raw_node};

impl Group {
    /// Adds a node that does not vote. It gets the log in the background.
    pub async fn add_learner(&self, node: NodeId) -> Result<(), GroupError> {
        self.leave_solitude();
        self.inner.raft.add_learner(raw_node(node), (), false).await.map(drop).map_err(|error| self.member_error(&error))
    }

    /// Sets the voters. Each must already be a voter or a learner. Previous voters that are not in the list leave the group.
    pub async fn change_voters(&self, voters: &[NodeId]) -> Result<(), GroupError> {
        self.leave_solitude();
        let voters: BTreeSet<u64> = voters.iter().map(|node| raw_node(*node)).collect();
        self.inner.raft.change_membership(voters, false).await.map(drop).map_err(|error| self.member_error(&error))
    }

    /// Removes a node that does not vote.
    pub async fn remove_learner(&self, node: NodeId) -> Result<(), GroupError> {
        let gone = openraft::ChangeMembers::RemoveNodes(BTreeSet::from([raw_node(node)]));
        self.inner.raft.change_membership(gone, false).await.map(drop).map_err(|error| self.member_error(&error))
    }

    /// Whether this node may vote for a new leader. After a restart it must wait for one lease, because an earlier process may have promised a leader
    /// not to vote for others.
    pub(crate) fn may_vote(&self) -> bool {
        self.inner.woke.is_none_or(|woke| woke.elapsed() >= self.inner.options.election_max)
    }

    /// Whether a candidate is the leader that this node follows. Then that leader has restarted. This node may vote for it at once, because
    /// it has only promised not to vote for others.
    pub(crate) fn follows(&self, candidate: u64) -> bool {
        self.leader().map(raw_node) == Some(candidate)
    }

    /// Answers whether this node would vote for a candidate, ignoring promises to the current leader.
    pub(crate) fn would_vote(&self, request: &VoteRequest<Types>) -> VoteResponse<Types> {
        let (vote, last) = (self.inner.log.vote().unwrap_or(request.vote), self.inner.log.last());
        VoteResponse::new(vote, last, request.last_log_id >= last && request.vote >= vote)
    }

    /// Whether this node may vote for a candidate whose log ends with `last`. It must not if it has lost confirmed entries that the
    /// candidate lacks too, or if its own entries differ from those of the other nodes.
    pub(crate) fn may_follow(&self, last: Option<&LogId>) -> bool {
        self.inner.log.suffices(last) && !self.differs()
    }

    /// Whether this node has applied entries that the leader does not have.
    pub(crate) fn differs(&self) -> bool {
        self.inner.progress.differs.load(Ordering::Relaxed)
    }

    /// Whether this node has all entries that it had confirmed, and none that the other nodes do not have.
    pub fn is_trusted(&self) -> bool {
        !self.inner.log.lacks() && !self.differs()
    }

    /// When this node was found to have entries that the other nodes had lost. `None`: never. Unit: ms since 1970.
    pub fn lost_ms(&self) -> Option<i64> {
        Some(self.inner.log.mark().lost_ms).filter(|at| *at > 0)
    }

    /// Sets whether a raft timer starts an election when the leader is silent.
    pub fn stand_alone(&self, may: bool) {
        self.inner.raft.runtime_config().elect(may);
    }

    /// Time since this node last heard from a leader.
    ///
    /// # Errors
    /// [`GroupError::Fatal`].
    pub async fn leader_silence(&self) -> Result<Duration, GroupError> {
        let heard = self.inner.raft.with_raft_state(|state| state.vote_last_modified().map(|at| at.elapsed())).await;
        let heard = heard.map_err(|_| GroupError::Fatal)?;
        Ok(heard.or_else(|| self.inner.woke.map(|woke| woke.elapsed())).unwrap_or_default())
    }

    /// Starts an election now. This has no effect while the other nodes hear from a leader, or if they have more entries.
    ///
    /// # Errors
    /// [`GroupError::Fatal`].
    pub async fn stand(&self) -> Result<(), GroupError> {
        if !self.may_vote() || !self.is_trusted() || self.is_leader() {
            return Ok(());
        }
        self.inner.raft.trigger().elect(true).await.map_err(|_| GroupError::Fatal)
    }

    /// Whether this node has applied everything that was acknowledged before the current term.
    #[must_use]
    pub fn has_settled(&self) -> bool {
        let term = self.inner.raft.metrics().borrow_watched().current_term;
        self.inner.progress.applied.lock().log_id.is_some_and(|id| id.leader_id.term == term)
    }

    /// Transfers the leadership to `node`, which becomes the leader as soon as its log is complete. Returns before that.
    ///
    /// # Errors
    /// [`GroupError::NotLeader`], [`GroupError::Fatal`].
    pub async fn transfer_leader(&self, node: NodeId) -> Result<(), GroupError> {
        if !self.is_leader() {
            return Err(GroupError::NotLeader { hint: self.leader() });
        }
        self.inner.raft.trigger().transfer_leader(raw_node(node)).await.map_err(|_| GroupError::Fatal)
    }

    /// Enables the timers, which a group with several members needs.
    pub(crate) fn leave_solitude(&self) {
        self.inner.alone.store(false, Ordering::Relaxed);
        self.inner.raft.runtime_config().tick(true);
    }

    fn member_error(&self, error: &RaftError<Types, ClientWriteError<Types>>) -> GroupError {
        match error {
            RaftError::Fatal(_) => GroupError::Fatal,
            RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)) => {
                GroupError::NotLeader { hint: self.leader() }
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))) => GroupError::Busy,
            RaftError::APIError(_) => GroupError::Members,
        }
    }
}
