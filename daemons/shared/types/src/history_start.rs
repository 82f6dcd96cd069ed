//! Rows that hide old messages from a new user who has the uid of an erased one. They are in the system table.
//!
//! For each channel whose id contains the uid, a row stores the last sequence at the time of the erasure. A marker
//! row for the uid shows that such rows exist, so other users need only one extra read.

use crate::ChannelType;
use crate::channel::{Recipients, recipients};

/// Subkey (`RowKey.sub`) of the marker row. Its id is the uid.
pub const MARKER_ROW_SUBKEY: u32 = 1 << 30;
/// Flag in the subkey of a channel's row. No other row of the table has it.
const CHANNEL_ROW_FLAG: u32 = 1 << 31;

/// Subkey of the row for this uid and channel. Its id is that of the channel. `None`: the id does not contain the uid.
pub fn channel_row_subkey(uid: &str, kind: ChannelType, channel_id: &str) -> Option<u32> {
    let index = match recipients(kind, channel_id) {
        Recipients::Fixed(uids) => uids.iter().position(|embedded_uid| *embedded_uid == uid),
        Recipients::Members(embedded_uid) => embedded_uid.filter(|embedded_uid| *embedded_uid == uid).map(|_| 0),
    };
    Some(CHANNEL_ROW_FLAG | (u32::try_from(index?).ok()? << 8) | u32::from(kind.0))
}

/// Decodes the value of a channel's row: the last hidden sequence.
///
/// # Errors
/// The value has the wrong length.
pub fn decode_seq(value: &[u8]) -> Result<u32, std::array::TryFromSliceError> {
    value.try_into().map(u32::from_le_bytes)
}
