//! Types of all openraft groups, and the callback for the outcome of a proposal.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use openraft::RaftTypeConfig;
use openraft::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::impls::leader_id_std;
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use wk_types::NodeId;

use crate::error::ProposeError;
use crate::proposal::{AppliedProposal, ProposeCallback};

/// Command as openraft stores it: opaque bytes. Debug output shows only the length.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Command(pub(crate) Bytes);

impl std::fmt::Debug for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// openraft types of all groups. A term has only one leader, so term and index identify an entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Command;
    type R = Bytes;
    type NodeId = u64;
    type Node = ();
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, ()>;
    type Payload = openraft::EntryPayload<Self::D, Membership>;
    type Entry = openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = openraft::TokioRuntime;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LogId = LogIdOf<TypeConfig>;
pub(crate) type Vote = VoteOf<TypeConfig>;
pub(crate) type RawEntry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, ()>;
pub(crate) type StoredMembership = StoredMembershipOf<TypeConfig>;

/// Converts a node id to openraft's number.
pub(crate) fn to_raw_node_id(node: NodeId) -> u64 {
    u64::from(node.0)
}

/// Converts openraft's number to a node id. `None`: it is out of range.
pub(crate) fn from_raw_node_id(raw: u64) -> Option<NodeId> {
    u16::try_from(raw).ok().map(NodeId)
}

/// Number and size of a group's proposals in flight.
#[derive(Debug, Default)]
pub(crate) struct InFlight {
    count: AtomicUsize,
    bytes: AtomicUsize,
}

impl InFlight {
    /// Reserves capacity for one command, until the returned permit is dropped. `None`: a limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, bytes: usize, count_max: usize, bytes_max: usize) -> Option<Permit> {
        // Count before the check, because other threads may enter at the same moment. If the permit is refused,
        // dropping it here corrects the counters.
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let in_flight_bytes = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = Permit { owner: Arc::clone(self), bytes };
        if count < count_max && (count == 0 || in_flight_bytes + bytes <= bytes_max) { Some(permit) } else { None }
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}

/// Capacity for one proposal in flight.
pub(crate) struct Permit {
    owner: Arc<InFlight>,
    bytes: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.owner.count.fetch_sub(1, Ordering::Relaxed);
        self.owner.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Passes the outcome of a proposal to its callback. If it is dropped without an outcome, because the group has
/// stopped, it reports an unknown outcome.
pub(crate) struct ProposalResponder<T> {
    callback: Option<ProposeCallback>,
    convert: fn(T) -> Result<AppliedProposal, ProposeError>,
    permit: Option<Permit>,
}

impl ProposalResponder<ClientWriteResult<TypeConfig>> {
    pub(crate) fn new(callback: ProposeCallback, permit: Permit) -> Self {
        Self { callback: Some(callback), convert: to_outcome, permit: Some(permit) }
    }
}

impl<T> ProposalResponder<T> {
    /// Reports the outcome once. The permit is dropped first, because the caller may propose again immediately, on
    /// another thread.
    fn complete(&mut self, outcome: Result<AppliedProposal, ProposeError>) {
        if let Some(callback) = self.callback.take() {
            drop(self.permit.take());
            callback(outcome);
        }
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_complete(mut self, result: T) {
        let outcome = (self.convert)(result);
        self.complete(outcome);
    }
}

impl<T> Drop for ProposalResponder<T> {
    fn drop(&mut self) {
        self.complete(Err(ProposeError::UnknownOutcome));
    }
}

fn to_outcome(result: ClientWriteResult<TypeConfig>) -> Result<AppliedProposal, ProposeError> {
    match result {
        Ok(written) => Ok(AppliedProposal { index: written.log_id.index, response: written.data }),
        Err(ClientWriteError::ForwardToLeader(forward)) => Err(match leader_hint_from(&forward) {
            Some(leader_hint) => ProposeError::NotLeader { leader_hint },
            None => ProposeError::NoLeader,
        }),
        Err(ClientWriteError::LogEntryDiscarded(_)) => Err(ProposeError::UnknownOutcome),
        // Only membership changes and conditional writes return these errors. Neither of them is proposed here.
        Err(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)) => {
            Err(ProposeError::UnknownOutcome)
        }
    }
}

/// The leader that the caller should ask instead. `None`: there is no leader. `Some(None)`: the leader's id is invalid.
pub(crate) fn leader_hint_from(forward: &ForwardToLeader<TypeConfig>) -> Option<Option<NodeId>> {
    match (forward.reason, forward.leader_id) {
        (ForwardReason::LeaseExpired, _) | (_, None) => None,
        (_, Some(leader)) => Some(from_raw_node_id(leader)),
    }
}
