//! Tokens of the I/O requests of a reactor.

/// The I/O request that a token identifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoOp {
    /// Accept of a listener.
    Accept(usize),
    /// Receive of an entry.
    Receive(EntryKey),
    /// Send of an entry.
    Send(EntryKey),
    /// Read of the eventfd that wakes the reactor.
    Wake,
    /// A cancellation. Its own completion has no effect.
    Cancel,
}

/// The index of an entry, and its generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryKey {
    pub(super) index: u32,
    /// The low 24 bits of the entry's generation.
    pub(super) generation: u32,
}

/// Only these low bits of a generation are stored and compared.
pub(super) const GENERATION_MASK: u32 = 0xff_ffff;

impl EntryKey {
    /// Packs the key into a number below 2^56, for tokens and for the timing wheel.
    pub(super) fn pack(self) -> u64 {
        u64::from(self.generation & GENERATION_MASK) << 32 | u64::from(self.index)
    }

    pub(super) fn unpack(bits: u64) -> Self {
        let index = u32::try_from(bits & 0xffff_ffff).unwrap_or(u32::MAX);
        let generation = u32::try_from(bits >> 32).unwrap_or(0) & GENERATION_MASK;
        Self { index, generation }
    }
}

impl IoOp {
    /// Token of the request.
    pub(super) fn token(self) -> u64 {
        let (kind, payload) = match self {
            Self::Accept(listener) => (1, listener as u64),
            Self::Receive(key) => (2, key.pack()),
            Self::Send(key) => (3, key.pack()),
            Self::Wake => (4, 0),
            Self::Cancel => (5, 0),
        };
        kind << 56 | payload
    }

    /// Decodes a token.
    pub(super) fn from_token(token: u64) -> Self {
        let payload = token & ((1 << 56) - 1);
        match token >> 56 {
            1 => Self::Accept(usize::try_from(payload).unwrap_or(usize::MAX)),
            2 => Self::Receive(EntryKey::unpack(payload)),
            3 => Self::Send(EntryKey::unpack(payload)),
            4 => Self::Wake,
            _ => Self::Cancel,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip() {
        let key = EntryKey { index: u32::MAX, generation: GENERATION_MASK };
        for op in [IoOp::Accept(3), IoOp::Receive(key), IoOp::Send(key), IoOp::Wake, IoOp::Cancel] {
            assert_eq!(IoOp::from_token(op.token()), op);
        }
    }
}
