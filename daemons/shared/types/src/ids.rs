//! Numbers that identify nodes, connections and messages.

use std::fmt;

/// Cluster node, 1..=1023. It is also the node part of message ids and of connection ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct NodeId(pub u16);

impl NodeId {
    /// Largest valid id.
    pub const MAX: Self = Self(1023);

    /// All valid ids, ascending.
    pub fn all() -> impl Iterator<Item = Self> {
        (1..=Self::MAX.0).map(Self)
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

/// Address of a daemon's process, relative to this node. It has the node (10 bits) and the *slot*, the instance number
/// of the daemon (6 bits), like the upper bits of a connection id. Node 0 means this node, so the address of a local
/// process equals its slot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ProcessAddr(u16);

impl ProcessAddr {
    const SLOT_BITS: u32 = 6;
    const SLOT_MASK: u16 = (1 << Self::SLOT_BITS) - 1;

    /// Creates the address of a process on this node.
    pub const fn local(slot: u16) -> Self {
        debug_assert!(slot <= Self::SLOT_MASK, "a daemon has 64 slots at most");
        Self(slot & Self::SLOT_MASK)
    }

    /// Creates the address of a process on another node.
    pub const fn new(node: NodeId, slot: u16) -> Self {
        Self(node.0 << Self::SLOT_BITS | Self::local(slot).0)
    }

    /// Creates an address from its number.
    pub const fn from_raw(raw: u16) -> Self {
        Self(raw)
    }

    /// Returns the address as a number. For a process on this node, this is its slot.
    pub const fn to_raw(self) -> u16 {
        self.0
    }

    /// Node of the process; 0 means this node.
    pub const fn node(self) -> NodeId {
        NodeId(self.0 >> Self::SLOT_BITS)
    }

    /// True for a process on this node.
    pub const fn is_local(self) -> bool {
        self.node().0 == 0
    }

    /// Slot of the process on its node.
    pub const fn slot(self) -> u16 {
        self.0 & Self::SLOT_MASK
    }
}

impl fmt::Debug for ProcessAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_local() { write!(f, "{}", self.slot()) } else { write!(f, "{}.{}", self.node(), self.slot()) }
    }
}

impl fmt::Display for ProcessAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Id of a client connection. From the highest bit down: node (10 bits), gateway slot (6 bits), counter (48 bits)
/// (`docs/internals/delivery.md` §1). 0 means no connection, as for a message from the HTTP API.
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

    /// Address of the gateway that holds the socket, seen from node `local_node`. With `local_node` = 0 (a single
    /// node), all connections are local.
    pub fn gateway_addr(self, local_node: NodeId) -> ProcessAddr {
        if local_node.0 == 0 || self.node() == local_node {
            ProcessAddr::local(self.gateway_slot())
        } else {
            ProcessAddr::new(self.node(), self.gateway_slot())
        }
    }

    /// Counter within the gateway slot.
    pub fn counter(self) -> u64 {
        self.0 & Self::COUNTER_MAX
    }

    /// Number of the connection on its node, as backends see it. For the first 32 gateways of a node it is below 2^53,
    /// so it is exact in JavaScript.
    pub fn node_local_id(self) -> u64 {
        self.0 & ((1 << 54) - 1)
    }

    /// Converts a connection number from a backend to a connection id. The number is either a whole id, or a result of
    /// [`ConnId::node_local_id`]. In the second case `node` is added.
    pub fn from_backend_id(node: NodeId, backend_id: u64) -> Self {
        let id = Self(backend_id);
        Self::new(if id.node().0 == 0 { node } else { id.node() }, id.gateway_slot(), id.counter())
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
    fn conn_id_round_trips_its_parts() {
        let id = ConnId::new(NodeId(1001), 63, ConnId::COUNTER_MAX);
        assert_eq!((id.node(), id.gateway_slot(), id.counter()), (NodeId(1001), 63, ConnId::COUNTER_MAX));
        assert_eq!(id.to_string(), "1001.63.281474976710655");
        assert_eq!(
            (ConnId::from_backend_id(NodeId(1001), id.node_local_id()), ConnId::from_backend_id(NodeId(7), id.0)),
            (id, id)
        );
        assert!(ConnId::new(NodeId(1001), 31, ConnId::COUNTER_MAX).node_local_id() < 1 << 53);
    }

    #[test]
    fn local_process_addr_equals_its_slot() {
        let id = ConnId::new(NodeId(1001), 5, 9);
        assert_eq!(
            (id.gateway_addr(NodeId(1001)), id.gateway_addr(NodeId(0))),
            (ProcessAddr::local(5), ProcessAddr::local(5))
        );
        assert_eq!((ProcessAddr::local(5).to_raw(), ProcessAddr::local(5).to_string()), (5, "5".to_owned()));
        let remote = id.gateway_addr(NodeId(7));
        assert_eq!((remote.node(), remote.slot(), remote.is_local()), (NodeId(1001), 5, false));
        assert_eq!((ProcessAddr::from_raw(remote.to_raw()), remote.to_string()), (remote, "1001.5".to_owned()));
    }
}
