//! Values of the rows of a channel group. Stored format: a version byte, then fixed little-endian fields.
//!
//! Golden vectors: `testdata/rows/v<N>` (channel rows 1 to 3, journal rows 1 to 4). A row of an unknown version is an error.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use wk_link::body;
use wk_link::codec::{DecodeError, Reader, put_text};
use wk_store::StoreError;

use super::changes::ChangeRow;
use super::senders::{SENDERS, Senders};

/// Format of a row: version 1, then these fields in this order.
macro_rules! row {
    ($type:ty, $what:literal: $($field:ident),+) => {
        wk_link::body!($type: $($field),+);

        impl $type {
            /// Encodes the row.
            pub fn encode(&self) -> bytes::BytesMut {
                let mut out = bytes::BytesMut::from(&[1_u8][..]);
                wk_link::codec::Body::encode(self, &mut out);
                out
            }

            /// Decodes the row.
            pub fn decode(value: &[u8]) -> Result<Self, wk_store::StoreError> {
                $crate::channel::rows::decode(value, $what, |r| wk_link::codec::Body::read(r, $what))
            }
        }
    };
}
pub(crate) use row;

const VERSION: u8 = 1;
/// Version of journal rows without [`JournalItem::named`]. Version 1 also lacks [`JournalItem::senders`].
const JOURNAL_VERSION: u8 = 2;
/// Version of journal rows with [`JournalItem::named`]. Used only if that field is not empty.
const NAMED_JOURNAL_VERSION: u8 = 3;

/// Version of channel rows with the last senders.
const SENDERS_VERSION: u8 = 2;
/// Version of channel rows with the time of the last edit. Used only if a message of the channel was edited.
const EDITED_VERSION: u8 = 3;

/// State of one channel: value of a `chan` row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChanRow {
    /// Number of the channel in the keys of its messages. Unique in its group.
    pub number: u64,
    /// Sequence number of the newest message. 0: none yet.
    pub last_seq: u64,
    /// Sequence number of the oldest kept message.
    pub first_seq: u64,
    /// Time of the newest message. It may decrease when the clock is set back. Unit: ms since 1970.
    pub last_ms: i64,
    pub last_message_id: i64,
    /// An import has claimed the channel, so it accepts no other messages.
    pub claimed: bool,
    /// Time at which the oldest kept message was stored. 0: unknown. Unit: s since 1970.
    pub first_s: u32,
    /// Newest sequence number that was individually deleted or skipped. 0: none.
    pub gone_seq: u32,
    /// Last senders. `None`: a row of version 1, which lacks this field and the two before it.
    pub senders: Option<Senders>,
    /// Time of the last edit of a message, even if that message is gone. It never decreases. 0: none. Unit: ms since 1970.
    pub edited_ms: i64,
}

impl ChanRow {
    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        debug_assert!(self.edited_ms == 0 || self.senders.is_some(), "an edit converts the row");
        let mut out = Vec::with_capacity(59 + 12 * SENDERS);
        out.put_u8(match &self.senders {
            None => VERSION,
            Some(_) if self.edited_ms == 0 => SENDERS_VERSION,
            Some(_) => EDITED_VERSION,
        });
        out.put_u64_le(self.number);
        out.put_u64_le(self.last_seq);
        out.put_u64_le(self.first_seq);
        out.put_i64_le(self.last_ms);
        out.put_i64_le(self.last_message_id);
        out.put_u8(u8::from(self.claimed));
        if let Some(senders) = &self.senders {
            out.put_u32_le(self.first_s);
            out.put_u32_le(self.gone_seq);
            senders.encode(&mut out);
            if self.edited_ms != 0 {
                out.put_i64_le(self.edited_ms);
            }
        }
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let version = value.first().copied().filter(|version| [SENDERS_VERSION, EDITED_VERSION].contains(version)).unwrap_or(VERSION);
        decode_version(value, version, "channel row", |r| {
            let row = Self {
                number: r.u64("number")?,
                last_seq: r.u64("last_seq")?,
                first_seq: r.u64("first_seq")?,
                last_ms: r.i64("last_ms")?,
                last_message_id: r.i64("last_message_id")?,
                claimed: r.u8("claimed")? != 0,
                ..Self::default()
            };
            if version == VERSION {
                return Ok(row);
            }
            let (first_s, gone_seq) = (r.u32("first_s")?, r.u32("gone_seq")?);
            let senders = Some(Senders::read(r)?);
            let edited_ms = if version == EDITED_VERSION { r.i64("edited_ms")? } else { 0 };
            Ok(Self { first_s, gone_seq, senders, edited_ms, ..row })
        })
    }
}

/// Messages of one channel in one applied entry. Their sequence numbers have no gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalItem {
    pub bucket: u16,
    /// Channel type.
    pub kind: u8,
    /// Internal channel id.
    pub id: Box<str>,
    /// Channel number.
    pub number: u64,
    /// Sequence number of the first message.
    pub first_seq: u64,
    /// Number of messages, at least 1.
    pub count: u32,
    /// Connection that sent each message, or 0. Empty: unknown.
    pub senders: Vec<u64>,
    /// For each message, the channel id as its sender wrote it. Set only if receivers cannot derive that id. Empty list: no message needs it.
    pub named: Vec<Box<str>>,
}

/// Encodes a `jrnl` row: the messages that one applied entry has stored, by channel, in order.
pub fn encode_journal(items: &[JournalItem]) -> BytesMut {
    let mut out = BytesMut::with_capacity(5 + items.iter().map(|item| 52 + item.senders.len() * 8).sum::<usize>());
    let has_names = items.iter().any(|item| !item.named.is_empty());
    out.put_u8(if has_names { NAMED_JOURNAL_VERSION } else { JOURNAL_VERSION });
    out.put_u32_le(len_u32(items.len()));
    for item in items {
        out.put_u16_le(item.bucket);
        out.put_u8(item.kind);
        put_text(&mut out, &item.id);
        out.put_u64_le(item.number);
        out.put_u64_le(item.first_seq);
        out.put_u32_le(item.count);
        out.put_u32_le(len_u32(item.senders.len()));
        item.senders.iter().for_each(|conn| out.put_u64_le(*conn));
        if has_names {
            out.put_u32_le(len_u32(item.named.len()));
            item.named.iter().for_each(|named| put_text(&mut out, named));
        }
    }
    out
}

/// Decodes the new messages of a `jrnl` row. A [`ChangeRow`] has none.
pub fn decode_journal(value: &[u8]) -> Result<Vec<JournalItem>, StoreError> {
    if ChangeRow::decode(value)?.is_some() {
        return Ok(Vec::new());
    }
    let known = |version: &u8| [VERSION, JOURNAL_VERSION, NAMED_JOURNAL_VERSION].contains(version);
    let version = value.first().copied().filter(known).unwrap_or(JOURNAL_VERSION);
    decode_version(value, version, "journal row", |r| {
        (0..r.u32("count")?)
            .map(|_| {
                Ok(JournalItem {
                    bucket: r.u16("bucket")?,
                    kind: r.u8("kind")?,
                    id: r.text("id")?.into(),
                    number: r.u64("number")?,
                    first_seq: r.u64("first_seq")?,
                    count: r.u32("messages")?,
                    senders: if version == VERSION { Vec::new() } else { senders(r)? },
                    named: if version == NAMED_JOURNAL_VERSION { named(r)? } else { Vec::new() },
                })
            })
            .collect()
    })
}

fn senders(r: &mut Reader<'_>) -> Result<Vec<u64>, DecodeError> {
    (0..r.u32("senders")?).map(|_| r.u64("sender")).collect()
}

fn named(r: &mut Reader<'_>) -> Result<Vec<Box<str>>, DecodeError> {
    (0..r.u32("names")?).map(|_| Ok(r.text("named")?.into())).collect()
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

body!(CursorRow: consumer, bucket, index);

/// Cursors of a group: value of its `sys` row of kind Cursors.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CursorsRow {
    /// Journal rows up to this index were removed.
    pub cut: u64,
    /// Sorted by consumer, then by bucket.
    pub cursors: Vec<CursorRow>,
}

row!(CursorsRow, "cursor row": cut, cursors);

/// Newest journal row of each bucket of a group: value of its `sys` row of kind Newest.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NewestRow {
    /// Journal index up to which this summary is complete.
    pub upto: u64,
    /// Bucket and index, in ascending order.
    pub newest: Vec<(u16, u64)>,
}

row!(NewestRow, "row of the newest journal rows": upto, newest);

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
    decode(value, "row with a number", |r| r.u64("number"))
}

/// Encodes an index row by message id. Value: channel number and sequence number.
pub fn encode_place(number: u64, seq: u64) -> [u8; 16] {
    let mut out = [0; 16];
    let (a, b) = out.split_at_mut(8);
    a.copy_from_slice(&number.to_be_bytes());
    b.copy_from_slice(&seq.to_be_bytes());
    out
}

/// Decodes an index row by message id: channel number and sequence number.
pub fn decode_place(value: &[u8]) -> Result<(u64, u64), StoreError> {
    match (value.first_chunk::<8>(), value.get(8..).and_then(|rest| <[u8; 8]>::try_from(rest).ok())) {
        (Some(number), Some(seq)) => Ok((u64::from_be_bytes(*number), u64::from_be_bytes(seq))),
        _ => Err(StoreError::Shape { what: "message id index" }),
    }
}

/// Decodes an index row by client number: the sequence number.
pub fn decode_seq(value: &[u8]) -> Result<u64, StoreError> {
    <[u8; 8]>::try_from(value).map(u64::from_be_bytes).map_err(|_| StoreError::Shape { what: "client number index" })
}

/// Sequence numbers without a message. They end at the number in the key of their index row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gone {
    /// One number, whose message was deleted individually. The value is the id of that message.
    Deleted(i64),
    /// Number of sequence numbers that were skipped.
    Skipped(u32),
}

impl Gone {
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
            .map_err(|_| StoreError::Shape { what: "index of sequences without a message" })
    }

    /// Id of an individually deleted message.
    pub fn deleted(self) -> Option<i64> {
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
    fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, StoreError> {
    decode_version(value, VERSION, what, fields)
}

/// Decodes a value of the `expected` version, and checks that no bytes are left.
pub(crate) fn decode_version<'a, T>(
    value: &'a [u8],
    expected: u8,
    what: &'static str,
    fields: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<T, StoreError> {
    let mut r = Reader::new(value);
    let version = r.u8("version").map_err(|_| StoreError::Shape { what })?;
    let decoded = fields(&mut r).map_err(|_| StoreError::Shape { what })?;
    if version == expected && r.is_empty() { Ok(decoded) } else { Err(StoreError::Shape { what }) }
}

/// Converts a sequence number. It fits, because [`MESSAGE_SEQ_MAX`](crate::limits::MESSAGE_SEQ_MAX) has 32 bits.
pub(crate) fn seq_u32(seq: u64) -> u32 {
    u32::try_from(seq).unwrap_or(u32::MAX)
}

/// Converts a count whose bound is far below 2^32.
pub(crate) fn len_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channel::senders::Sender;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn item() -> JournalItem {
        let (id, senders) = ("bob@ann".into(), vec![5, 0]);
        JournalItem { bucket: 513, kind: 1, id, number: 7, first_seq: 9, count: 2, senders, named: Vec::new() }
    }

    fn cursors() -> CursorsRow {
        CursorsRow { cut: 3, cursors: vec![CursorRow { consumer: "dispatch".into(), bucket: 5, index: 70 }] }
    }

    fn chan() -> ChanRow {
        let (last_ms, last_message_id) = (1_700_000_000_123, 99);
        ChanRow { number: 1, last_seq: 2, first_seq: 1, last_ms, last_message_id, ..ChanRow::default() }
    }

    #[test]
    fn golden_channel_v2() {
        let mut senders = Senders::default();
        assert_eq!(senders.wrote(Sender { uid: 7, seq: 1 }), None);
        assert_eq!(senders.wrote(Sender { uid: 8, seq: 2 }), None);
        let row = ChanRow { first_s: 1_700_000_000, gone_seq: 1, senders: Some(senders), ..chan() };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v2/channel.hex").trim());
        assert_eq!(row.encode().len(), chan().encode().len() + 33, "extra bytes for two senders");
        assert_eq!(ChanRow::decode(&row.encode()).expect("own row"), row);
        for cut in 0..row.encode().len() {
            assert!(ChanRow::decode(&row.encode()[..cut]).is_err());
        }
    }

    #[test]
    fn golden_channel_v3() {
        let row = ChanRow { senders: Some(Senders::default()), edited_ms: 1_789_300_800_000, ..chan() };
        assert_eq!(hex(&row.encode()), include_str!("../../testdata/rows/v3/channel.hex").trim());
        assert_eq!(ChanRow::decode(&row.encode()).expect("own row"), row);
        for cut in 0..row.encode().len() {
            assert!(ChanRow::decode(&row.encode()[..cut]).is_err());
        }
    }

    #[test]
    fn golden_rows_v1() {
        let chan = chan();
        let rows = [
            hex(&chan.encode()),
            // Journal rows are written in version 2.
            include_str!("../../testdata/rows/v1/channel.hex").lines().nth(1).expect("a line").to_owned(),
            hex(&cursors().encode()),
            hex(&encode_number(17)),
            hex(&encode_place(1, 2)),
        ];
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/channel.hex").lines().collect();
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(ChanRow::decode(&chan.encode()).expect("own row"), chan);
        let silent = JournalItem { senders: Vec::new(), ..item() };
        assert_eq!(decode_journal(&unhex(&rows[1])).expect("a row of version 1"), [silent]);
        assert_eq!(CursorsRow::decode(&cursors().encode()).expect("own row"), cursors());
        assert_eq!(decode_number(&encode_number(17)).expect("own row"), 17);
        assert_eq!(decode_place(&encode_place(1, 2)).expect("own row"), (1, 2));
    }

    #[test]
    fn golden_rows_of_retention_v1() {
        let newest = NewestRow { upto: 9, newest: vec![(5, 7), (513, 9)] };
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/retention.hex").lines().collect();
        assert_eq!([hex(&newest.encode()), hex(&Gone::Deleted(99).encode())], *golden);
        assert_eq!(NewestRow::decode(&newest.encode()).expect("own row"), newest);
        assert_eq!(Gone::decode(&Gone::Deleted(99).encode()).expect("own row"), Gone::Deleted(99));
        assert!(NewestRow::decode(&[1, 2]).is_err() && Gone::decode(&[1]).is_err());
    }

    #[test]
    fn golden_rows_of_imports_v2() {
        let claimed = ChanRow { claimed: true, gone_seq: 2, senders: Some(Senders::default()), ..chan() };
        let golden: Vec<&str> = include_str!("../../testdata/rows/v2/import.hex").lines().collect();
        assert_eq!([hex(&claimed.encode()), hex(&Gone::Skipped(7).encode())], *golden);
        assert_eq!(ChanRow::decode(&claimed.encode()).expect("own row"), claimed);
        assert_eq!(Gone::decode(&Gone::Skipped(7).encode()).expect("own row"), Gone::Skipped(7));
        assert_eq!((Gone::Skipped(7).seqs(10), Gone::Deleted(5).seqs(10)), (4..11, 10..11));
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

    fn named_item() -> JournalItem {
        JournalItem { kind: 11, id: "ann@bot".into(), named: vec!["bot".into(), "".into()], ..item() }
    }

    #[test]
    fn golden_journal_v3() {
        let items = [item(), named_item()];
        assert_eq!(hex(&encode_journal(&items)), include_str!("../../testdata/rows/v3/journal.hex").trim());
        assert_eq!(decode_journal(&encode_journal(&items)).expect("own row"), items);
    }

    #[test]
    fn foreign_bytes_are_errors() {
        for row in [encode_journal(&[item()]), encode_journal(&[named_item()])] {
            for cut in 0..row.len() {
                assert!(decode_journal(&row[..cut]).is_err());
            }
            for version in [0, 4] {
                let mut other = row.to_vec();
                other[0] = version;
                assert!(decode_journal(&other).is_err());
            }
        }
        assert!(ChanRow::decode(b"").is_err() && CursorsRow::decode(&[1, 2]).is_err() && decode_place(&[0; 17]).is_err());
    }
}
