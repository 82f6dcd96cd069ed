//! Tokens of outgoing items. A link returns the token of an item when the item is done.

use crate::types::SettleToken;

/// Top bit of the raw token of every Deliver. A [`SettleToken`] never has it.
const DELIVER_BIT: u64 = 1 << 63;

/// Raw token of a Recall. No Deliver has it, because that many messages are never in flight.
const RECALL: u64 = u64::MAX - 1;

/// Names a message whose Delivers are in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlightId(pub(super) usize);

/// What waits for an outgoing item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkToken {
    /// Nothing waits.
    None,
    /// The item is a response. The received item that it answers is settled next.
    Response(SettleToken),
    /// The item is a Deliver of this message.
    Deliver(InFlightId),
    /// The item asks a push worker for its backlog.
    Recall,
}

impl LinkToken {
    /// The token as the links carry it.
    pub fn to_raw(self) -> u64 {
        match self {
            Self::None => 0,
            Self::Response(settle_token) => settle_token.to_raw(),
            Self::Deliver(InFlightId(key)) => DELIVER_BIT | key as u64,
            Self::Recall => RECALL,
        }
    }

    /// Inverse of [`LinkToken::to_raw`].
    pub fn from_raw(raw: u64) -> Self {
        if raw == RECALL {
            return Self::Recall;
        }
        if raw & DELIVER_BIT != 0 {
            return Self::Deliver(InFlightId(usize::try_from(raw & !DELIVER_BIT).unwrap_or(usize::MAX)));
        }
        SettleToken::from_raw(raw).map_or(Self::None, Self::Response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{PEER_ID_MAX, PeerId};

    #[test]
    fn each_kind_survives_the_round_trip() {
        let response = LinkToken::Response(SettleToken::new(PeerId(PEER_ID_MAX), u64::MAX));
        let delivers = [0, 7].map(|key| LinkToken::Deliver(InFlightId(key)));
        for token in [LinkToken::None, response, LinkToken::Recall].into_iter().chain(delivers) {
            assert_eq!(LinkToken::from_raw(token.to_raw()), token);
        }
    }
}
