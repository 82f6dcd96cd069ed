//! Origin of an item: its sender and its position on the link. Both fit into 64 bits, so an origin can serve as the
//! token of the outgoing item that answers it.

use wk_link::Position;
use wk_link::gateways::GatewayIncarnation;
use wk_types::{Daemon, Incarnation, ProcessAddr};

/// Bits of a position. 2^48 items per link last 89 years at 100,000 a second.
const POSITION_BITS: u32 = 48;
/// Highest peer id; numbering starts again after it. A process meets far fewer sender incarnations.
pub const PEERS_MAX: u16 = 0x7fff;

/// Number of a sender's incarnation within this process, `1..=PEERS_MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerId(pub u16);

/// Sender and position of a received item. Never 0. The top bit is always clear, so that pools can use it to mark other
/// tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Origin(u64);

impl Origin {
    pub fn new(peer: PeerId, position: Position) -> Self {
        Self(u64::from(peer.0 & PEERS_MAX) << POSITION_BITS | (position & ((1 << POSITION_BITS) - 1)))
    }

    /// Token for an outgoing item.
    pub fn token(self) -> u64 {
        self.0
    }

    /// Origin from a token of [`Origin::token`]; `None` for 0 and for tokens with the top bit set.
    pub fn from_token(token: u64) -> Option<Self> {
        (token != 0 && token >> 63 == 0).then_some(Self(token))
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
pub struct Sender {
    /// Number in an [`Origin`].
    pub id: PeerId,
    /// Kind of daemon.
    pub daemon: Daemon,
    pub place: ProcessAddr,
    pub incarnation: Incarnation,
}

impl Sender {
    /// Identity of this sender as a gateway process: its address and incarnation.
    pub fn gateway_incarnation(&self) -> GatewayIncarnation {
        GatewayIncarnation { addr: self.place, incarnation: self.incarnation }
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
        let origin = Origin::new(PeerId(PEERS_MAX), (1 << 48) - 1);
        assert_eq!(Origin::from_token(origin.token()), Some(origin));
        assert_eq!((origin.peer(), origin.position()), (PeerId(PEERS_MAX), (1 << 48) - 1));
        assert_eq!(Origin::from_token(0), None);
        assert_eq!(Origin::from_token(1 << 63), None);
    }
}
