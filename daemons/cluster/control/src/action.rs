//! Output of the controllers.

use std::time::Duration;

use wk_cluster_state::cluster::members::MemberChange;
use wk_raft::GroupId;
use wk_types::NodeId;

use crate::limits::MEMBER_CHANGE_TIMEOUT;

/// Result of one round of a controller.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub actions: Vec<Action>,
    /// Roles are changing, or soon may, so the next round is due after [`crate::limits::FAILOVER_POLL_INTERVAL`].
    pub is_urgent: bool,
}

/// Request to a local raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start an election.
    Campaign(GroupId),
    TransferLeader(GroupId, NodeId),
    ChangeMembership(GroupId, MembershipStep),
    /// Propose an entry in the node group.
    Propose(MemberChange),
    /// Like [`Action::Propose`], for the entry with which this node gives up the serving role. The text is the reason.
    StepDown(MemberChange, String),
}

/// Next change that a group needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStep {
    /// Add a member as a learner, which then gets all data.
    AddLearner(NodeId),
    /// Make these nodes the voters.
    SetVoters(Vec<NodeId>),
    /// Remove a learner that has left the cluster, or that no longer keeps the group.
    RemoveLearner(NodeId),
}

impl Action {
    /// Longest time for which the next round waits for this action. See [`crate::Observation::proposal_timeout`].
    pub fn timeout(&self, proposal_timeout: Duration) -> Duration {
        match self {
            Self::Propose(_) | Self::StepDown(..) => proposal_timeout,
            Self::Campaign(_) | Self::TransferLeader(..) | Self::ChangeMembership(..) => MEMBER_CHANGE_TIMEOUT,
        }
    }
}
