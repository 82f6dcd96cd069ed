//! Refusals that return to the sender as the settlement of a message (`docs/internals/delivery.md` §9).
//!
//! The sender either gets the refusal and never replays the item, or replays it and never gets the refusal.

use bytes::Bytes;
use wk_proto::cluster::v1::Code;
use wk_proto::link::v1 as pb;
use wk_types::{Bucket, MessageId, Reason};

use crate::item::{Kind, Sendack};

/// Why a message is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendRefusal {
    /// Reason code for the client.
    pub reason: Reason,
    /// Error of the cluster; `Unspecified`: there was none.
    pub code: Code,
}

/// An item that its receiver has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedItem {
    /// Kind of the item.
    pub kind: Kind,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
    /// Token of the item; 0: none.
    pub token: u64,
    /// Response of the receiver.
    pub refusal: SendRefusal,
}

impl SendRefusal {
    /// Reason 15 without an error of the cluster.
    pub const SYSTEM_ERROR: Self = Self::new(Reason::SYSTEM_ERROR);

    /// A refusal without an error of the cluster.
    pub const fn new(reason: Reason) -> Self {
        Self { reason, code: Code::Unspecified }
    }

    /// Reason 15, caused by an error of the cluster.
    pub const fn for_error(code: Code) -> Self {
        Self { reason: Reason::SYSTEM_ERROR, code }
    }

    /// Response to the message with this id.
    pub fn to_sendack(self, message_id: MessageId) -> Sendack {
        Sendack { message_id, stored_id: message_id, message_seq: 0, reason: self.reason }
    }

    pub(crate) fn to_proto(self, position: u64) -> pb::Refused {
        pb::Refused { position, reason: self.reason.0.into(), code: self.code.into() }
    }

    pub(crate) fn from_proto(refused: &pb::Refused) -> Self {
        let reason = u8::try_from(refused.reason).map_or(Reason::SYSTEM_ERROR, Reason);
        Self { reason, code: Code::try_from(refused.code).unwrap_or_default() }
    }
}
