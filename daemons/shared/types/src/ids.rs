//! Numbers that identify nodes, connections and messages.

use std::fmt;

/// Cluster node, 1..=1023. It is also the node part of message ids and of connection ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct NodeId(pub u16);

impl NodeId {
    /// All valid ids, ascending.
    pub fn all() -> impl Iterator<Item = Self> {
        (1..=1023).map(Self)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Message id: a snowflake, always positive ([`crate::message_ids`]). 0 means "none".
pub type MessageId = i64;

/// Position of a message in its channel's log. It counts from 1 without gaps. It is 0 for messages that are not stored.
pub type MessageSeq = u64;

/// Random id of one run of a process, by which its peers on a link detect a restart. It is never 0.
pub type Incarnation = u64;

/// Address of a daemon's process, relative to this node. It has the node (10 bits) and the *slot*, the instance number of the daemon (6 bits), like
/// the upper bits of a connection id. Node 0 means this node, so the place of a local process equals its slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Place(u16);

impl Place {
    const SLOT_BITS: u32 = 6;
    const SLOT_MASK: u16 = (1 << Self::SLOT_BITS) - 1;

    /// Creates the place of a process on this node.
    pub const fn here(slot: u16) -> Self {
        debug_assert!(slot <= Self::SLOT_MASK, "a daemon has 64 slots at most");
        Self(slot & Self::SLOT_MASK)
    }

    /// Creates the place of a process on another node.
    pub const fn new(node: NodeId, slot: u16) -> Self {
        Self(node.0 << Self::SLOT_BITS | Self::here(slot).0)
    }

    /// Creates a place from its number.
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }

    /// Returns the place as a number. For a process on this node, this is its slot.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Node of the process; 0 means this node.
    pub const fn node(self) -> NodeId {
        NodeId(self.0 >> Self::SLOT_BITS)
    }

    /// True for a process on this node.
    pub const fn is_here(self) -> bool {
        self.node().0 == 0
    }

    /// Slot of the process on its node.
    pub const fn slot(self) -> u16 {
        self.0 & Self::SLOT_MASK
    }
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_here() { write!(f, "{}", self.slot()) } else { write!(f, "{}.{}", self.node(), self.slot()) }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Id of a client connection. From the highest bit down: node (10 bits), gateway slot (6 bits), counter (48 bits) (`docs/links-and-moves.md` §1). 0
/// means no connection, as for a message from the HTTP API.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ConnId(pub u64);

impl ConnId {
    /// No connection: the sender is the HTTP API or the system.
    pub const NONE: Self = Self(0);
    /// Largest counter value.
    pub const COUNTER_MAX: u64 = (1 << 48) - 1;

    /// Packs the parts. Each one is cut to its width.
    pub fn new(node: NodeId, gateway_slot: u16, counter: u64) -> Self {
        Self(u64::from(node.0 & 0x3ff) << 54 | u64::from(gateway_slot & 0x3f) << 48 | (counter & Self::COUNTER_MAX))
    }

    /// Node that holds the socket.
    pub fn node(self) -> NodeId {
        NodeId(u16::try_from(self.0 >> 54).unwrap_or(0))
    }

    /// Slot of the gateway that holds the socket.
    pub fn gateway_slot(self) -> u16 {
        u16::try_from(self.0 >> 48 & 0x3f).unwrap_or(0)
    }

    /// Place of the gateway that holds the socket, seen from node `me`. With `me` = 0 (a single node), all connections are local.
    pub fn place(self, me: NodeId) -> Place {
        if me.0 == 0 || self.node() == me { Place::here(self.gateway_slot()) } else { Place::new(self.node(), self.gateway_slot()) }
    }

    /// Counter within the gateway slot.
    pub fn counter(self) -> u64 {
        self.0 & Self::COUNTER_MAX
    }

    /// Number of the connection on its node, as backends see it. For the first 32 gateways of a node it is below 2^53, so it is exact in JavaScript.
    pub fn on_node(self) -> u64 {
        self.0 & ((1 << 54) - 1)
    }

    /// Converts a connection number from a backend to a connection id. The number is either a whole id, or a result of [`ConnId::on_node`]. In the
    /// second case `node` is added.
    pub fn named(node: NodeId, number: u64) -> Self {
        let own = Self(number);
        Self::new(if own.node().0 == 0 { node } else { own.node() }, own.gateway_slot(), own.counter())
    }

    /// True for [`ConnId::NONE`].
    pub fn is_none(self) -> bool {
        self.0 == 0
    }
}

impl fmt::Debug for ConnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node(), self.gateway_slot(), self.counter())
    }
}

impl fmt::Display for ConnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conn_id_keeps_its_parts() {
        let id = ConnId::new(NodeId(1001), 63, ConnId::COUNTER_MAX);
        assert_eq!((id.node(), id.gateway_slot(), id.counter()), (NodeId(1001), 63, ConnId::COUNTER_MAX));
        assert_eq!(id.to_string(), "1001.63.281474976710655");
        assert_eq!((ConnId::named(NodeId(1001), id.on_node()), ConnId::named(NodeId(7), id.0)), (id, id));
        assert!(ConnId::new(NodeId(1001), 31, ConnId::COUNTER_MAX).on_node() < 1 << 53);
    }

    #[test]
    fn a_place_on_this_node_is_a_slot() {
        let id = ConnId::new(NodeId(1001), 5, 9);
        assert_eq!((id.place(NodeId(1001)), id.place(NodeId(0))), (Place::here(5), Place::here(5)));
        assert_eq!((Place::here(5).number(), Place::here(5).to_string()), (5, "5".to_owned()));
        let other = id.place(NodeId(7));
        assert_eq!((other.node(), other.slot(), other.is_here()), (NodeId(1001), 5, false));
        assert_eq!((Place::from_number(other.number()), other.to_string()), (other, "1001.5".to_owned()));
    }
}
