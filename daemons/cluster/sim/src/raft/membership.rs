//! Voters and learners.

use std::collections::BTreeSet;
use std::rc::Rc;

use wk_cluster_control::MembershipStep;
use wk_raft::CommittedMembers;
use wk_types::NodeId;

use super::{Io, Payload, Replica};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Membership {
    /// One set, or during a change the old and the new one.
    pub(crate) voter_sets: Vec<Vec<NodeId>>,
    /// Voters and learners.
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl Membership {
    pub(crate) fn is_voter(&self, id: NodeId) -> bool {
        self.voter_sets.iter().any(|voters| voters.contains(&id))
    }

    pub(crate) fn is_quorum(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.voter_sets.iter().all(|voters| voters.iter().filter(|id| agrees(**id)).count() > voters.len() / 2)
    }

    pub(super) fn voters_and_learners(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        self.nodes.iter().partition(|id| self.is_voter(**id))
    }
}

impl Replica {
    /// The newest membership in the log, which may not be committed.
    pub(super) fn membership(&self) -> &Rc<Membership> {
        &self.memberships[self.memberships.len() - 1].1
    }

    pub(crate) fn membership_index(&self) -> usize {
        self.memberships[self.memberships.len() - 1].0
    }

    pub(crate) fn committed_members(&self) -> Option<CommittedMembers> {
        let (index, membership) = self.memberships.iter().rfind(|(index, _)| *index <= self.applied)?;
        let (voters, learners) = membership.voters_and_learners();
        Some(CommittedMembers { term: self.log_id(*index).0, index: *index as u64, voters, learners })
    }

    /// Returns the index of the first entry of the change. `None`: it is refused.
    pub(crate) fn change_membership(&mut self, io: &mut Io<'_>, step: MembershipStep) -> Option<usize> {
        if self.membership_index() > self.committed || self.log_id(self.committed).0 != self.term {
            return None;
        }
        let mut next = Membership::clone(self.membership());
        match step {
            MembershipStep::AddLearner(id) => _ = next.nodes.insert(id),
            MembershipStep::RemoveLearner(id) => _ = next.nodes.remove(&id),
            MembershipStep::SetVoters(voters) if next.voter_sets.contains(&voters) => next.voter_sets = vec![voters],
            MembershipStep::SetVoters(voters) => next.voter_sets = vec![next.voter_sets.pop()?, voters],
        }
        self.propose(io, Payload::Membership(next.into()))
    }

    /// Leaves a committed joint configuration. As in openraft, only the leader that has entered it does that.
    pub(super) fn finish_voter_change(&mut self, io: &mut Io<'_>) {
        if let [_, voters] = self.membership().voter_sets.as_slice()
            && self.log_id(self.membership_index()).0 == self.term
        {
            self.change_membership(io, MembershipStep::SetVoters(voters.clone()));
        }
    }
}
