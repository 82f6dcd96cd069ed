//! Checked conversions of numbers from other processes. Protobuf has no integers below 32 bits.

use std::fmt;

use crate::{ChannelType, NodeId};

/// A number does not fit the type of its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutOfRange {
    field: &'static str,
    value: u32,
}

impl fmt::Display for OutOfRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} is out of range", self.field, self.value)
    }
}

impl std::error::Error for OutOfRange {}

impl TryFrom<u32> for NodeId {
    type Error = OutOfRange;

    /// Accepts 0 too, which a node has until the cluster assigns its id.
    fn try_from(value: u32) -> Result<Self, OutOfRange> {
        u16::try_from(value).ok().map(Self).filter(|id| *id <= Self::MAX).ok_or(OutOfRange { field: "node id", value })
    }
}

impl TryFrom<u32> for ChannelType {
    type Error = OutOfRange;

    fn try_from(value: u32) -> Result<Self, OutOfRange> {
        u8::try_from(value).map(Self).map_err(|_| OutOfRange { field: "channel type", value })
    }
}
