//! Tokens of outgoing items. A link returns the token of an item when the item is done.

use crate::types::SettleToken;

/// Top bit of the raw token of every Deliver. A [`SettleToken`] never has it.
const DELIVER_BIT: u64 = 1 << 63;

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
}

impl LinkToken {
    /// The token as the links carry it.
    pub fn to_raw(self) -> u64 {
        match self {
            Self::None => 0,
            Self::Response(settle_token) => settle_token.to_raw(),
            Self::Deliver(InFlightId(key)) => DELIVER_BIT | key as u64,
        }
    }

    /// Inverse of [`LinkToken::to_raw`].
    pub fn from_raw(raw: u64) -> Self {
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
        for token in [LinkToken::None, response, LinkToken::Deliver(InFlightId(0)), LinkToken::Deliver(InFlightId(7))] {
            assert_eq!(LinkToken::from_raw(token.to_raw()), token);
        }
    }
}
