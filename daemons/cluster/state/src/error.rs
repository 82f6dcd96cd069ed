//! Refusals: the closed set of errors that callers of this daemon get.

use std::borrow::Cow;

use wk_os::error::error_chain;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_raft::{ProposeError, ReadError};
use wk_store::{Damage, StoreError};
use wk_telemetry::Damaged;
use wk_types::OutOfRange;

/// Suggested delay before a retry when a queue is full. Unit: ms.
const RETRY_OVERLOADED_MS: u64 = 20;
/// Suggested delay before a retry when a group has no leader or is not open yet. Unit: ms.
const RETRY_NO_LEADER_MS: u64 = 250;

/// A request was not carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code:?}: {detail}")]
pub struct RequestRefusal {
    /// Decides whether the caller retries. Closed set.
    pub code: Code,
    /// Text for the caller's log.
    pub detail: Cow<'static, str>,
    /// Suggested delay before a retry. 0: none. Unit: ms.
    pub retry_after_ms: u64,
}

impl RequestRefusal {
    /// The request is invalid, so a retry does not help.
    pub fn rejected(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Rejected, detail: detail.into(), retry_after_ms: 0 }
    }

    /// A part of the request is larger than allowed.
    pub fn too_large(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::TooLarge, detail: detail.into(), retry_after_ms: 0 }
    }

    /// A queue is full. Nothing was written.
    pub fn overloaded(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Overloaded, detail: detail.into(), retry_after_ms: RETRY_OVERLOADED_MS }
    }

    /// A disk is nearly full. Nothing was written.
    pub fn disk_full(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::DiskFull, detail: detail.into(), retry_after_ms: 0 }
    }

    /// The request needs a damaged file. Nothing was read or written.
    pub fn damaged(damage: &Damage) -> Self {
        Self { code: Code::Damaged, detail: damage.to_string().into(), retry_after_ms: 0 }
    }

    /// An import has claimed the channel. Nothing was written.
    pub fn importing() -> Self {
        Self { code: Code::Importing, detail: "an import has claimed the channel".into(), retry_after_ms: 0 }
    }

    /// The daemon is starting or stopping. Nothing was written.
    pub fn not_ready(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::NotReady, detail: detail.into(), retry_after_ms: RETRY_NO_LEADER_MS }
    }

    /// No leader of the group is available. Nothing was written.
    pub fn no_leader() -> Self {
        ProposeError::NoLeader.into()
    }

    /// Whether the request was not carried out, and may succeed when its group has a leader.
    pub fn is_no_leader(&self) -> bool {
        matches!(self.code, Code::NotLeader | Code::NoLeader)
    }

    /// Another node has sent a reply that does not fit the request.
    pub fn mismatched_reply() -> Self {
        Self::not_ready("the reply of another node does not fit the request")
    }

    /// The response of a state machine cannot be decoded.
    pub(crate) fn malformed_response() -> Self {
        Self::unknown_outcome("answer of the state machine is broken")
    }

    /// The sender does not own the bucket any more.
    pub fn fenced(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::Fenced, detail: detail.into(), retry_after_ms: 0 }
    }

    /// It is unknown whether the write happened.
    pub fn unknown_outcome(detail: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Code::UnknownOutcome, detail: detail.into(), retry_after_ms: 0 }
    }

    /// Encodes the refusal for a reply.
    pub fn to_proto(&self) -> pb::Error {
        pb::Error {
            code: self.code.into(),
            detail: self.detail.clone().into_owned(),
            retry_after_ms: self.retry_after_ms,
        }
    }
}

impl From<pb::Error> for RequestRefusal {
    fn from(error: pb::Error) -> Self {
        Self { code: error.code(), detail: error.detail.into(), retry_after_ms: error.retry_after_ms }
    }
}

impl From<OutOfRange> for RequestRefusal {
    fn from(error: OutOfRange) -> Self {
        Self::rejected(error.to_string())
    }
}

impl From<ProposeError> for RequestRefusal {
    fn from(error: ProposeError) -> Self {
        let detail = Cow::Owned(error.to_string());
        match error {
            ProposeError::NotLeader { .. } => Self { code: Code::NotLeader, detail, retry_after_ms: 0 },
            ProposeError::NoLeader => Self { code: Code::NoLeader, detail, retry_after_ms: RETRY_NO_LEADER_MS },
            ProposeError::Overloaded => Self::overloaded(detail),
            ProposeError::Damaged(damage) => Self::damaged(&damage),
            ProposeError::Fatal | ProposeError::UnknownOutcome => Self::unknown_outcome(detail),
        }
    }
}

impl From<ReadError> for RequestRefusal {
    fn from(error: ReadError) -> Self {
        let detail = Cow::Owned(error.to_string());
        match error {
            ReadError::NotLeader { .. } => Self { code: Code::NotLeader, detail, retry_after_ms: 0 },
            ReadError::NoLeader => Self { code: Code::NoLeader, detail, retry_after_ms: RETRY_NO_LEADER_MS },
            ReadError::Fatal => Self::not_ready(detail),
        }
    }
}

impl From<StoreError> for RequestRefusal {
    fn from(error: StoreError) -> Self {
        let detail = match &error {
            // It was logged and counted when it was found.
            StoreError::Damaged(damage) => return Self::damaged(damage),
            StoreError::NotInMemory => return Self::not_ready("rows are not in memory"),
            _ => error_chain(&error),
        };
        tracing::error!(err = detail, "read of the data database failed");
        if matches!(error, StoreError::Malformed { .. }) {
            Damaged::Row.increment();
            return Self { code: Code::Damaged, detail: detail.into(), retry_after_ms: 0 };
        }
        Self::not_ready(detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncertain_proposals_map_to_unknown_outcome() {
        for error in [ProposeError::Fatal, ProposeError::UnknownOutcome] {
            assert_eq!(RequestRefusal::from(error).code, Code::UnknownOutcome);
        }
        assert!(RequestRefusal::from(ProposeError::Overloaded).retry_after_ms > 0);
    }
}
