//! Outcome of a proposal.

use bytes::Bytes;

use crate::error::ProposeError;

/// An applied proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedProposal {
    pub index: u64,
    /// Response of the state machine.
    pub response: Bytes,
}

/// Called once with the outcome of a proposal. It runs on the thread of the group, inside a raft task, so it must not
/// block. It may run before the proposing call returns.
pub type ProposeCallback = Box<dyn FnOnce(Result<AppliedProposal, ProposeError>) + Send>;
