//! Tokens of the items for workers. A link knows a token only as a number, and returns it when the item is done. 0
//! means that nothing waits for the item.

use wk_types::{ConnId, MessageId};

/// Token of a SEND on the link to a user worker. Other items on that link have no token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendToken(pub MessageId);

impl SendToken {
    pub fn to_raw(self) -> u64 {
        self.0.cast_unsigned()
    }

    pub fn from_raw(raw: u64) -> Self {
        Self(raw.cast_signed())
    }
}

/// Number of a SUB or UNSUB in this process, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SubId(pub u64);

/// Token on the link to a push worker. It names the response that waits until the worker has received the item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PushToken {
    /// The CONNACK of this connection.
    Session(ConnId),
    /// The response to this SUB.
    Sub(SubId),
}

impl PushToken {
    pub fn to_raw(self) -> u64 {
        match self {
            Self::Session(conn) => conn.0,
            Self::Sub(sub) => sub.0,
        }
    }

    /// Inverse of [`PushToken::to_raw`]; `None` for 0. `last_sub` is the newest SUB. The two kinds cannot collide: SUB
    /// ids are small, and connection ids have the node number in their high bits.
    pub fn from_raw(raw: u64, last_sub: SubId) -> Option<Self> {
        match raw {
            0 => None,
            _ if raw <= last_sub.0 => Some(Self::Sub(SubId(raw))),
            _ => Some(Self::Session(ConnId(raw))),
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;

    use super::*;

    #[test]
    fn push_tokens_round_trip() {
        let last_sub = SubId(9);
        let conn = ConnId::new(NodeId(1), 0, 9);
        for token in [PushToken::Sub(SubId(1)), PushToken::Sub(last_sub), PushToken::Session(conn)] {
            assert_eq!(PushToken::from_raw(token.to_raw(), last_sub), Some(token));
        }
        assert_eq!(PushToken::from_raw(0, last_sub), None);
    }
}
