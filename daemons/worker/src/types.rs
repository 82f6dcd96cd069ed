//! Types that the handlers of all pools get with an item: its settle token, its sender, and the time.

use wk_link::Position;
use wk_link::gateways::GatewayIncarnation;
use wk_types::{Daemon, Incarnation, ProcessAddr};

/// Bits of a position. 2^48 items per link last 89 years at 100,000 a second.
const POSITION_BITS: u32 = 48;
/// Highest peer id; numbering starts again after it. A process meets far fewer sender incarnations.
pub const PEER_ID_MAX: u16 = 0x7fff;

/// Number of a sender's incarnation within this process, from 1 to [`PEER_ID_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerId(pub u16);

/// Identifies a received item for settling: its sender and its position on the link. Both fit into 64 bits, so it can
/// serve as the token of the outgoing item that answers it. Never 0. The top bit is always clear, so that pools can use
/// it to mark other tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SettleToken(u64);

impl SettleToken {
    pub fn new(peer: PeerId, position: Position) -> Self {
        Self(u64::from(peer.0 & PEER_ID_MAX) << POSITION_BITS | (position & ((1 << POSITION_BITS) - 1)))
    }

    /// Token for an outgoing item.
    pub fn to_raw(self) -> u64 {
        self.0
    }

    /// Inverse of [`SettleToken::to_raw`]; `None` for 0 and for tokens with the top bit set.
    pub fn from_raw(raw: u64) -> Option<Self> {
        if raw == 0 || raw >> 63 != 0 { None } else { Some(Self(raw)) }
    }

    pub fn peer(self) -> PeerId {
        PeerId(u16::try_from(self.0 >> POSITION_BITS).unwrap_or(0))
    }

    /// Position on the sender's link.
    pub fn position(self) -> Position {
        self.0 & ((1 << POSITION_BITS) - 1)
    }
}

/// Sender of an item, in the form that decisions use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SenderInfo {
    /// Part of each [`SettleToken`] of its items.
    pub id: PeerId,
    /// Kind of daemon.
    pub daemon: Daemon,
    pub addr: ProcessAddr,
    pub incarnation: Incarnation,
}

impl SenderInfo {
    /// Identity of this sender as a gateway process: its address and incarnation.
    pub fn gateway_incarnation(&self) -> GatewayIncarnation {
        GatewayIncarnation { addr: self.addr, incarnation: self.incarnation }
    }
}

/// Time handed to decisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock of the node. Unit: ms.
    pub mono_ms: u64,
    /// Unit: ms since 1970.
    pub unix_ms: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_round_trip() {
        let settle_token = SettleToken::new(PeerId(PEER_ID_MAX), (1 << 48) - 1);
        assert_eq!(SettleToken::from_raw(settle_token.to_raw()), Some(settle_token));
        assert_eq!((settle_token.peer(), settle_token.position()), (PeerId(PEER_ID_MAX), (1 << 48) - 1));
        assert_eq!(SettleToken::from_raw(0), None);
        assert_eq!(SettleToken::from_raw(1 << 63), None);
    }
}
