//! Headers of the items in a batch: length, kind, flags, bucket, gap.

use bytes::{BufMut, BytesMut};
use wk_types::Bucket;

/// Size of an item's header in a batch: length, kind, flags, bucket, gap. Unit: bytes.
const ITEM_HEADER_BYTES: usize = 4 + 1 + 1 + 2 + 2;
/// Flag: a receiver may have seen this item before.
const FLAG_REPLAY: u8 = 1;
/// Flag: the sender is waiting for the item to be received, so the receiver acknowledges that at once.
pub(crate) const FLAG_ACK_ON_RECEIVE: u8 = 2;
/// Flag: the sender is waiting for the item to be settled, so the receiver acknowledges that at once.
pub(crate) const FLAG_ACK_ON_SETTLE: u8 = 4;
/// Flag: see [`Attempt::PossibleRetry`].
const FLAG_POSSIBLE_RETRY: u8 = 8;
/// Kind number of a gap: a header without an item, which skips the number of positions in its `gap` field.
pub(crate) const KIND_GAP: u8 = 0;

/// Whether an item may have been handled before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    /// This is the only copy.
    First,
    /// This is the only copy of a SEND, but its client may have sent the same message on an earlier connection.
    PossibleRetry,
    /// A receiver may have seen this item before.
    Replay,
}

impl Attempt {
    /// True for [`Attempt::Replay`].
    pub fn is_replay(self) -> bool {
        self == Self::Replay
    }

    pub(crate) fn to_flags(self) -> u8 {
        match self {
            Self::First => 0,
            Self::PossibleRetry => FLAG_POSSIBLE_RETRY,
            Self::Replay => FLAG_REPLAY,
        }
    }

    pub(crate) fn from_flags(flags: u8) -> Self {
        match flags & (FLAG_REPLAY | FLAG_POSSIBLE_RETRY) {
            0 => Self::First,
            FLAG_POSSIBLE_RETRY => Self::PossibleRetry,
            _ => Self::Replay,
        }
    }
}

/// Appends one item frame: `u32` body length, kind, flags, bucket, `u16` gap (0), body.
pub fn put_item(out: &mut BytesMut, kind: u8, flags: u8, bucket: Bucket, body: &[u8]) {
    out.reserve(ITEM_HEADER_BYTES + body.len());
    out.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
    out.put_u8(kind);
    out.put_u8(flags);
    out.put_u16_le(bucket.index());
    out.put_u16_le(0);
    out.put_slice(body);
}

/// Appends a gap of one position, or extends the gap at the end of the batch. `gap_offset` is the offset of that gap,
/// if there is one. It cannot be found from the bytes, because the end of a body may look like a gap.
pub(crate) fn put_gap(out: &mut BytesMut, gap_offset: &mut Option<usize>) {
    if let Some(tail) = gap_offset.and_then(|offset| out.get_mut(offset..))
        && let Some(count) = tail.last_chunk_mut::<2>()
        && let Some(extended) = u16::from_le_bytes(*count).checked_add(1)
    {
        *count = extended.to_le_bytes();
        return;
    }
    *gap_offset = Some(out.len());
    out.put_slice(&[0; ITEM_HEADER_BYTES - 2]);
    out.put_u16_le(1);
}
