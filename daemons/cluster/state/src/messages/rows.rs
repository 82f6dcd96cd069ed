//! Values of the rows of a channel group. Stored format: a version byte, then fixed little-endian fields.
//!
//! Golden vectors: `testdata/rows/v<N>` (channel rows 1 to 7, journal rows 1 to 4). A row of an unknown version is an
//! error.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_link::impl_body;
use wk_store::StoreError;

use super::changes::ChangeRow;
use super::senders::{RecentSenders, SENDERS_MAX};

/// Format of a row: version 1, then these fields in this order.
macro_rules! row {
    ($type:ty, $what:literal: $($field:ident),+) => {
        wk_link::impl_body!($type: $($field),+);

        impl $type {
            /// Encodes the row.
            pub fn encode(&self) -> bytes::BytesMut {
                let mut out = bytes::BytesMut::from(&[1_u8][..]);
                wk_link::codec::Body::encode(self, &mut out);
                out
            }

            /// Decodes the row.
            pub fn decode(value: &[u8]) -> Result<Self, wk_store::StoreError> {
                $crate::messages::rows::decode(value, $what, |r| wk_link::codec::Body::read(r, $what))
            }
        }
    };
}
pub(crate) use row;

const VERSION: u8 = 1;
/// Version of journal rows without [`JournalItem::sender_channel_ids`]. Version 1 also lacks
/// [`JournalItem::sender_conns`].
const JOURNAL_VERSION: u8 = 2;
/// Version of journal rows with [`JournalItem::sender_channel_ids`]. Used only if that field is not empty.
const SENDER_CHANNEL_IDS_VERSION: u8 = 3;

/// Version of channel rows with the last senders.
const RECENT_SENDERS_VERSION: u8 = 2;
/// Version of channel rows with the time of the last edit. Used only if a message of the channel was edited.
const EDITED_VERSION: u8 = 3;
/// Version of channel rows with the time of the last removal and a [`SilentRun`]. Used only if one of them is set.
const CHAT_STATE_VERSION: u8 = 4;
/// Version of channel rows with [`LastMentions`]. Used only if the channel has had a mention.
const MENTIONS_VERSION: u8 = 5;
/// Version of channel rows with the last change of a reaction. Used only if the channel has had one.
const REACTIONS_VERSION: u8 = 6;
/// Version of channel rows with [`ChannelRow::has_counts`]. It has the fields of the previous version.
const COUNTS_VERSION: u8 = 7;

/// Consecutive messages without the red dot. Both ends are inclusive. 0: there are none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SilentRun {
    pub first_seq: u32,
    pub last_seq: u32,
}

/// Upper bounds for the sequences in the index of mentions, so that most chats need no search. 0: there are none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LastMentions {
    pub named_seq: u32,
    pub everyone_seq: u32,
}

impl LastMentions {
    pub(super) fn newest_seq(self) -> u32 {
        self.named_seq.max(self.everyone_seq)
    }
}

/// State of one channel: value of a `chan` row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChannelRow {
    /// Number of the channel in the keys of its messages. Unique in its group.
    pub channel_number: u64,
    /// Sequence number of the newest message. 0: none yet.
    pub last_seq: u64,
    /// Sequence number of the oldest kept message.
    pub first_seq: u64,
    /// Time of the newest message. It may decrease when the clock is set back. Unit: ms since 1970.
    pub last_time_ms: i64,
    pub last_message_id: i64,
    /// An import has claimed the channel, so it accepts no other messages.
    pub claimed_by_import: bool,
    /// Time at which the oldest kept message was stored. 0: unknown. Unit: s since 1970.
    pub first_time_s: u32,
    /// Newest sequence number that was individually deleted or skipped. 0: none.
    pub last_tombstone_seq: u32,
    /// Last senders. `None`: a row of version 1, which lacks this field and the two before it.
    pub senders: Option<RecentSenders>,
    /// Time of the last edit of a message, even if that message is gone. It never decreases. 0: none. Unit: ms
    /// since 1970.
    pub last_edit_ms: i64,
    /// Time at which messages were last deleted or trimmed. 0: never, or below feature level 10. Unit: ms since 1970.
    pub last_removal_ms: i64,
    /// Newest messages without the red dot. Earlier runs have index rows.
    pub silent_run: SilentRun,
    pub last_mentions: LastMentions,
    /// Position of the last change of a reaction, even if that reaction is gone. 0: none.
    pub last_reaction_seq: u64,
    /// The [counts](super::counts) of the channel are complete, so readers may use them.
    pub has_counts: bool,
}

impl ChannelRow {
    /// Whether the channel has ever had something that its [counts](super::counts) must include.
    pub(super) fn needs_counts(&self) -> bool {
        self.last_tombstone_seq != 0 || self.silent_run.last_seq != 0 || self.last_reaction_seq != 0
    }

    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        debug_assert!(self.last_edit_ms == 0 || self.senders.is_some(), "an edit converts the row");
        let mut out = Vec::with_capacity(91 + 12 * SENDERS_MAX);
        let version = match &self.senders {
            None => VERSION,
            Some(_) if self.has_counts => COUNTS_VERSION,
            Some(_) if self.last_reaction_seq != 0 => REACTIONS_VERSION,
            Some(_) if self.last_mentions.newest_seq() != 0 => MENTIONS_VERSION,
            Some(_) if self.last_removal_ms != 0 || self.silent_run.last_seq != 0 => CHAT_STATE_VERSION,
            Some(_) if self.last_edit_ms == 0 => RECENT_SENDERS_VERSION,
            Some(_) => EDITED_VERSION,
        };
        out.put_u8(version);
        out.put_u64_le(self.channel_number);
        out.put_u64_le(self.last_seq);
        out.put_u64_le(self.first_seq);
        out.put_i64_le(self.last_time_ms);
        out.put_i64_le(self.last_message_id);
        out.put_u8(u8::from(self.claimed_by_import));
        if let Some(senders) = &self.senders {
            out.put_u32_le(self.first_time_s);
            out.put_u32_le(self.last_tombstone_seq);
            senders.encode(&mut out);
        }
        if version >= EDITED_VERSION {
            out.put_i64_le(self.last_edit_ms);
        }
        if version >= CHAT_STATE_VERSION {
            out.put_i64_le(self.last_removal_ms);
            out.put_u32_le(self.silent_run.first_seq);
            out.put_u32_le(self.silent_run.last_seq);
        }
        if version >= MENTIONS_VERSION {
            out.put_u32_le(self.last_mentions.named_seq);
            out.put_u32_le(self.last_mentions.everyone_seq);
        }
        if version >= REACTIONS_VERSION {
            out.put_u64_le(self.last_reaction_seq);
        }
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let version = value
            .first()
            .copied()
            .filter(|version| (RECENT_SENDERS_VERSION..=COUNTS_VERSION).contains(version))
            .unwrap_or(VERSION);
        decode_version(value, version, "channel row", |reader| {
            let row = Self {
                channel_number: reader.u64("number")?,
                last_seq: reader.u64("last_seq")?,
                first_seq: reader.u64("first_seq")?,
                last_time_ms: reader.i64("last_ms")?,
                last_message_id: reader.i64("last_message_id")?,
                claimed_by_import: reader.u8("claimed")? != 0,
                ..Self::default()
            };
            if version == VERSION {
                return Ok(row);
            }
            let first_time_s = reader.u32("first_time_s")?;
            let last_tombstone_seq = reader.u32("last_tombstone_seq")?;
            let senders = Some(RecentSenders::read(reader)?);
            let last_edit_ms = if version >= EDITED_VERSION { reader.i64("edited_ms")? } else { 0 };
            let mut row = Self { first_time_s, last_tombstone_seq, senders, last_edit_ms, ..row };
            if version >= CHAT_STATE_VERSION {
                row.last_removal_ms = reader.i64("last_removal_ms")?;
                row.silent_run =
                    SilentRun { first_seq: reader.u32("silent_first")?, last_seq: reader.u32("silent_last")? };
            }
            if version >= MENTIONS_VERSION {
                row.last_mentions =
                    LastMentions { named_seq: reader.u32("named_seq")?, everyone_seq: reader.u32("everyone_seq")? };
            }
            if version >= REACTIONS_VERSION {
                row.last_reaction_seq = reader.u64("last_reaction_seq")?;
            }
            row.has_counts = version >= COUNTS_VERSION;
            Ok(row)
        })
    }
}

/// Messages of one channel in one applied entry. Their sequence numbers have no gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalItem {
    pub bucket: u16,
    /// Channel type.
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: Box<str>,
    /// Channel number.
    pub channel_number: u64,
    /// Sequence number of the first message.
    pub first_seq: u64,
    /// Number of messages, at least 1.
    pub count: u32,
    /// Connection that sent each message, or 0. Empty: unknown.
    pub sender_conns: Vec<u64>,
    /// For each message, the channel id as its sender wrote it. Set only if receivers cannot derive that id. Empty
    /// list: no message needs it.
    pub sender_channel_ids: Vec<Box<str>>,
}

/// Encodes a `jrnl` row: the messages that one applied entry has stored, by channel, in order.
pub fn encode_journal(items: &[JournalItem]) -> BytesMut {
    let mut out = BytesMut::with_capacity(5 + items.iter().map(|item| 52 + item.sender_conns.len() * 8).sum::<usize>());
    let has_sender_channel_ids = items.iter().any(|item| !item.sender_channel_ids.is_empty());
    out.put_u8(if has_sender_channel_ids { SENDER_CHANNEL_IDS_VERSION } else { JOURNAL_VERSION });
    out.put_u32_le(len_u32(items.len()));
    for item in items {
        out.put_u16_le(item.bucket);
        out.put_u8(item.channel_type);
        put_text(&mut out, &item.channel_id);
        out.put_u64_le(item.channel_number);
        out.put_u64_le(item.first_seq);
        out.put_u32_le(item.count);
        out.put_u32_le(len_u32(item.sender_conns.len()));
        item.sender_conns.iter().for_each(|conn| out.put_u64_le(*conn));
        if has_sender_channel_ids {
            out.put_u32_le(len_u32(item.sender_channel_ids.len()));
            item.sender_channel_ids.iter().for_each(|channel_id| put_text(&mut out, channel_id));
        }
    }
    out
}

/// Decodes the new messages of a `jrnl` row. A [`ChangeRow`] has none.
pub fn decode_journal(value: &[u8]) -> Result<Vec<JournalItem>, StoreError> {
    if ChangeRow::decode(value)?.is_some() {
        return Ok(Vec::new());
    }
    let is_supported = |version: &u8| [VERSION, JOURNAL_VERSION, SENDER_CHANNEL_IDS_VERSION].contains(version);
    let version = value.first().copied().filter(is_supported).unwrap_or(JOURNAL_VERSION);
    decode_version(value, version, "journal row", |reader| {
        (0..reader.u32("count")?)
            .map(|_| {
                Ok(JournalItem {
                    bucket: reader.u16("bucket")?,
                    channel_type: reader.u8("kind")?,
                    channel_id: reader.text("id")?.into(),
                    channel_number: reader.u64("number")?,
                    first_seq: reader.u64("first_seq")?,
                    count: reader.u32("messages")?,
                    sender_conns: if version == VERSION { Vec::new() } else { read_sender_conns(reader)? },
                    sender_channel_ids: if version == SENDER_CHANNEL_IDS_VERSION {
                        read_sender_channel_ids(reader)?
                    } else {
                        Vec::new()
                    },
                })
            })
            .collect()
    })
}

fn read_sender_conns(reader: &mut Reader<'_>) -> Result<Vec<u64>, DecodeError> {
    (0..reader.u32("senders")?).map(|_| reader.u64("sender")).collect()
}

fn read_sender_channel_ids(reader: &mut Reader<'_>) -> Result<Vec<Box<str>>, DecodeError> {
    (0..reader.u32("sender_channel_ids")?).map(|_| Ok(reader.text("sender_channel_id")?.into())).collect()
}

/// Position of a consumer in a group's journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CursorRow {
    /// Name of the consumer, such as "dispatch" or "webhook".
    pub consumer: Box<str>,
    /// Bucket, or 0xffff for the whole group.
    pub bucket: u16,
    /// Log index up to which the consumer has processed everything.
    pub index: u64,
}

impl_body!(CursorRow: consumer, bucket, index);

/// Cursors of a group: value of its `sys` row of kind Cursors.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CursorsRow {
    /// Journal rows up to this index were removed.
    pub truncated_upto: u64,
    /// Sorted by consumer, then by bucket.
    pub cursors: Vec<CursorRow>,
}

row!(CursorsRow, "cursor row": truncated_upto, cursors);

/// Newest journal row of each bucket of a group: value of its `sys` row of kind JournalHeads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JournalSummaryRow {
    /// Journal index up to which this summary is complete.
    pub upto: u64,
    /// Bucket and index, in ascending order.
    pub newest: Vec<(u16, u64)>,
}

row!(JournalSummaryRow, "row of the newest journal rows": upto, newest);

/// Encodes a row with one number: the next number of an allocator, or a counter.
pub fn encode_number(number: u64) -> [u8; 9] {
    let mut out = [VERSION; 9];
    if let Some(tail) = out.get_mut(1..) {
        tail.copy_from_slice(&number.to_le_bytes());
    }
    out
}

/// Decodes a row with one number.
pub fn decode_number(value: &[u8]) -> Result<u64, StoreError> {
    decode(value, "row with a number", |reader| reader.u64("number"))
}

/// Encodes an index row by message id. Value: channel number and sequence number. The index of changed reactions uses
/// the same format for its two numbers.
pub fn encode_location(channel_number: u64, seq: u64) -> [u8; 16] {
    let mut out = [0; 16];
    let (a, b) = out.split_at_mut(8);
    a.copy_from_slice(&channel_number.to_be_bytes());
    b.copy_from_slice(&seq.to_be_bytes());
    out
}

/// Decodes an index row by message id: channel number and sequence number.
pub fn decode_location(value: &[u8]) -> Result<(u64, u64), StoreError> {
    match (value.first_chunk::<8>(), value.get(8..).and_then(|rest| <[u8; 8]>::try_from(rest).ok())) {
        (Some(channel_number), Some(seq)) => Ok((u64::from_be_bytes(*channel_number), u64::from_be_bytes(seq))),
        _ => Err(StoreError::Malformed { what: "message id index" }),
    }
}

/// Decodes an index row by `client_msg_no`: the sequence number.
pub fn decode_seq(value: &[u8]) -> Result<u64, StoreError> {
    <[u8; 8]>::try_from(value)
        .map(u64::from_be_bytes)
        .map_err(|_| StoreError::Malformed { what: "client_msg_no index" })
}

/// Sequence numbers without a message. They end at the number in the key of their index row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tombstone {
    /// One number, whose message was deleted individually. The value is the id of that message.
    Deleted(i64),
    /// Number of sequence numbers that were skipped.
    Skipped(u32),
}

impl Tombstone {
    /// Encodes the row: the id of the deleted message, or the count of skipped numbers.
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Deleted(message_id) => message_id.to_be_bytes().to_vec(),
            Self::Skipped(count) => count.to_be_bytes().to_vec(),
        }
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let deleted = <[u8; 8]>::try_from(value).map(|id| Self::Deleted(i64::from_be_bytes(id)));
        deleted
            .or_else(|_| value.try_into().map(|count| Self::Skipped(u32::from_be_bytes(count))))
            .map_err(|_| StoreError::Malformed { what: "index of sequences without a message" })
    }

    /// Id of an individually deleted message.
    pub fn deleted_id(self) -> Option<i64> {
        match self {
            Self::Deleted(message_id) => Some(message_id),
            Self::Skipped(_) => None,
        }
    }

    /// Sequence numbers that the row covers. `last`: the sequence number in the key of the row.
    pub fn seqs(self, last: u64) -> Range<u64> {
        let count = match self {
            Self::Deleted(_) => 1,
            Self::Skipped(count) => u64::from(count),
        };
        (last + 1).saturating_sub(count)..last + 1
    }
}

/// Decodes a value of version 1, and checks that no bytes are left.
pub(crate) fn decode<'a, T>(
    value: &'a [u8],
    what: &'static str,
    read_fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, StoreError> {
    decode_version(value, VERSION, what, read_fields)
}

/// Decodes a value of the `expected` version, and checks that no bytes are left.
pub(crate) fn decode_version<'a, T>(
    value: &'a [u8],
    expected: u8,
    what: &'static str,
    read_fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, StoreError> {
    let mut reader = Reader::new(value);
    let version = reader.u8("version").map_err(|_| StoreError::Malformed { what })?;
    let decoded = read_fields(&mut reader).map_err(|_| StoreError::Malformed { what })?;
    if version == expected && reader.is_empty() { Ok(decoded) } else { Err(StoreError::Malformed { what }) }
}

/// Converts a sequence number. It fits, because [`MESSAGE_SEQ_MAX`](crate::limits::MESSAGE_SEQ_MAX) has 32 bits.
pub(crate) fn seq_u32(seq: u64) -> u32 {
    u32::try_from(seq).unwrap_or(u32::MAX)
}

/// Converts a count whose bound is far below 2^32.
pub fn len_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::senders::LastSent;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn item() -> JournalItem {
        let channel_id = "bob@ann".into();
        let sender_conns = vec![5, 0];
        JournalItem {
            bucket: 513,
            channel_type: 1,
            channel_id,
            channel_number: 7,
            first_seq: 9,
            count: 2,
            sender_conns,
            sender_channel_ids: Vec::new(),
        }
    }

    fn cursors() -> CursorsRow {
        CursorsRow { truncated_upto: 3, cursors: vec![CursorRow { consumer: "dispatch".into(), bucket: 5, index: 70 }] }
    }

    fn channel_row() -> ChannelRow {
        let last_time_ms = 1_700_000_000_123;
        let last_message_id = 99;
        ChannelRow {
            channel_number: 1,
            last_seq: 2,
            first_seq: 1,
            last_time_ms,
            last_message_id,
            ..ChannelRow::default()
        }
    }

    #[test]
    fn golden_channel_rows_v4_to_v7() {
        let row = ChannelRow {
            channel_number: 7,
            last_seq: 9,
            first_seq: 1,
            senders: Some(RecentSenders::default()),
            last_removal_ms: 5,
            silent_run: SilentRun { first_seq: 3, last_seq: 4 },
            ..ChannelRow::default()
        };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v4/channel.hex").trim());
        assert_eq!(ChannelRow::decode(&row.encode()).unwrap(), row);
        let row = ChannelRow { last_mentions: LastMentions { named_seq: 8, everyone_seq: 2 }, ..row };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v5/channel.hex").trim());
        assert_eq!(ChannelRow::decode(&row.encode()).unwrap(), row);
        let row = ChannelRow { last_reaction_seq: 6, ..row };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v6/channel.hex").trim());
        assert_eq!(ChannelRow::decode(&row.encode()).unwrap(), row);
        let row = ChannelRow { has_counts: true, ..row };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v7/channel.hex").trim());
        assert_eq!(ChannelRow::decode(&row.encode()).unwrap(), row);
    }

    #[test]
    fn golden_channel_v2() {
        let mut senders = RecentSenders::default();
        assert_eq!(senders.record(LastSent { uid_hash: 7, seq: 1 }), None);
        assert_eq!(senders.record(LastSent { uid_hash: 8, seq: 2 }), None);
        let row =
            ChannelRow { first_time_s: 1_700_000_000, last_tombstone_seq: 1, senders: Some(senders), ..channel_row() };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v2/channel.hex").trim());
        assert_eq!(row.encode().len(), channel_row().encode().len() + 33, "extra bytes for two senders");
        assert_eq!(ChannelRow::decode(&row.encode()).expect("own row"), row);
        for len in 0..row.encode().len() {
            assert!(ChannelRow::decode(&row.encode()[..len]).is_err());
        }
    }

    #[test]
    fn golden_channel_v3() {
        let row =
            ChannelRow { senders: Some(RecentSenders::default()), last_edit_ms: 1_789_300_800_000, ..channel_row() };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v3/channel.hex").trim());
        assert_eq!(ChannelRow::decode(&row.encode()).expect("own row"), row);
        for len in 0..row.encode().len() {
            assert!(ChannelRow::decode(&row.encode()[..len]).is_err());
        }
    }

    #[test]
    fn golden_rows_v1() {
        let channel = channel_row();
        let rows = [
            hex(&channel.encode()),
            // Journal rows are written in version 2.
            include_str!("../../testdata/rows/v1/channel.hex").lines().nth(1).expect("a line").to_owned(),
            hex(&cursors().encode()),
            hex(&encode_number(17)),
            hex(&encode_location(1, 2)),
        ];
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/channel.hex").lines().collect();
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(ChannelRow::decode(&channel.encode()).expect("own row"), channel);
        let without_senders = JournalItem { sender_conns: Vec::new(), ..item() };
        assert_eq!(decode_journal(&unhex(&rows[1])).expect("a row of version 1"), [without_senders]);
        assert_eq!(CursorsRow::decode(&cursors().encode()).expect("own row"), cursors());
        assert_eq!(decode_number(&encode_number(17)).expect("own row"), 17);
        assert_eq!(decode_location(&encode_location(1, 2)).expect("own row"), (1, 2));
    }

    #[test]
    fn golden_rows_of_retention_v1() {
        let summary = JournalSummaryRow { upto: 9, newest: vec![(5, 7), (513, 9)] };
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/retention.hex").lines().collect();
        assert_eq!([hex(&summary.encode()), hex(&Tombstone::Deleted(99).encode())], *golden);
        assert_eq!(JournalSummaryRow::decode(&summary.encode()).expect("own row"), summary);
        assert_eq!(Tombstone::decode(&Tombstone::Deleted(99).encode()).expect("own row"), Tombstone::Deleted(99));
        assert!(JournalSummaryRow::decode(&[1, 2]).is_err());
        assert!(Tombstone::decode(&[1]).is_err());
    }

    #[test]
    fn golden_rows_of_imports_v2() {
        let claimed = ChannelRow {
            claimed_by_import: true,
            last_tombstone_seq: 2,
            senders: Some(RecentSenders::default()),
            ..channel_row()
        };
        let golden: Vec<&str> = include_str!("../../testdata/rows/v2/import.hex").lines().collect();
        assert_eq!([hex(&claimed.encode()), hex(&Tombstone::Skipped(7).encode())], *golden);
        assert_eq!(ChannelRow::decode(&claimed.encode()).expect("own row"), claimed);
        assert_eq!(Tombstone::decode(&Tombstone::Skipped(7).encode()).expect("own row"), Tombstone::Skipped(7));
        assert_eq!((Tombstone::Skipped(7).seqs(10), Tombstone::Deleted(5).seqs(10)), (4..11, 10..11));
    }

    fn unhex(text: &str) -> Vec<u8> {
        let digit = |b: u8| u8::try_from(char::from(b).to_digit(16).expect("hex")).expect("a digit");
        text.as_bytes().chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
    }

    #[test]
    fn golden_journal_v2() {
        assert_eq!(hex(&encode_journal(&[item()])), include_str!("../../testdata/rows/v2/journal.hex").trim());
        assert_eq!(decode_journal(&encode_journal(&[item()])).expect("own row"), [item()]);
    }

    fn item_with_sender_channel_ids() -> JournalItem {
        JournalItem {
            channel_type: 11,
            channel_id: "ann@bot".into(),
            sender_channel_ids: vec!["bot".into(), "".into()],
            ..item()
        }
    }

    #[test]
    fn golden_journal_v3() {
        let items = [item(), item_with_sender_channel_ids()];
        assert_eq!(hex(&encode_journal(&items)), include_str!("../../testdata/rows/v3/journal.hex").trim());
        assert_eq!(decode_journal(&encode_journal(&items)).expect("own row"), items);
    }

    #[test]
    fn rejects_truncated_rows_and_unknown_versions() {
        for row in [encode_journal(&[item()]), encode_journal(&[item_with_sender_channel_ids()])] {
            for len in 0..row.len() {
                assert!(decode_journal(&row[..len]).is_err());
            }
            for version in [0, 4] {
                let mut other = row.to_vec();
                other[0] = version;
                assert!(decode_journal(&other).is_err());
            }
        }
        assert!(ChannelRow::decode(b"").is_err());
        assert!(CursorsRow::decode(&[1, 2]).is_err());
        assert!(decode_location(&[0; 17]).is_err());
    }
}
