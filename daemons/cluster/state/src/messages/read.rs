//! Reads of the message log. All calls block: short ones may run anywhere, range reads belong on a reader thread.

use bytes::{Bytes, BytesMut};
use wk_link::record::{StoredMessage, decode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self, SysKind};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError};
use wk_types::Bucket;

use super::changes::ChangeRow;
use super::cursors::WHOLE_GROUP;
use super::restore_gap::RestoreHistory;
use super::rows::{ChannelRow, CursorsRow, JournalItem, decode_journal, len_u32};
use super::seq_range::SeqRange;
use super::writer::check_channel_id;
use crate::error::RequestRefusal;
use crate::limits::{JOURNAL_ENTRIES_MAX, JOURNAL_SKIPPED_ROWS_MAX, RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};

/// Bucket and row of a channel. `None`: the channel has no messages.
///
/// # Errors
/// [`RequestRefusal`]: the id is invalid, or a read has failed.
pub fn read_channel(db: &DataDb, channel: &pb::ChannelRef) -> Result<(Bucket, Option<ChannelRow>), RequestRefusal> {
    let (bucket, key) = row_key(channel)?;
    let row = db.get(Cf::Chan, key)?.map(|value| ChannelRow::decode(&value)).transpose()?;
    Ok((bucket, row))
}

/// Bucket of a channel, and the key of its row.
///
/// # Errors
/// [`RequestRefusal`]: the id or the type is invalid.
pub(crate) fn row_key(channel: &pb::ChannelRef) -> Result<(Bucket, Vec<u8>), RequestRefusal> {
    let bucket = check_channel_id(&channel.id)?;
    Ok((bucket, keys::chan(bucket, channel_type(channel)?, channel.id.as_bytes())))
}

/// Channel type of a reference.
///
/// # Errors
/// The type is above 255.
pub fn channel_type(channel: &pb::ChannelRef) -> Result<u8, RequestRefusal> {
    u8::try_from(channel.r#type).map_err(|_| RequestRefusal::rejected("channel type is out of range"))
}

/// Messages of a channel, in ascending order. Ends early when the response gets too large.
pub fn read_range(db: &DataDb, request: &pb::ReadRequest) -> Result<pb::ReadReply, RequestRefusal> {
    let channel_ref = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("read has no channel"))?;
    if request.limit == 0 || request.limit > ROWS_PER_READ_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok(pb::ReadReply::default()) };
    let seq_range = SeqRange::new(bucket, &row, request.first, if request.last == 0 { u64::MAX } else { request.last });
    let mut reply =
        pb::ReadReply { last_seq: row.last_seq, has_reactions: row.last_reaction_seq != 0, ..pb::ReadReply::default() };
    if seq_range.first > seq_range.last {
        return Ok(reply);
    }
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    let (count, records) = if request.newest {
        read_newest(db, &seq_range, limit)?
    } else {
        read_oldest(db, &seq_range, limit, RESPONSE_BYTES_MAX)?
    };
    reply.count = len_u32(count);
    reply.records = records;
    Ok(reply)
}

/// Maximum number of messages that are read individually: starting a range read costs as much as ten point reads.
const POINT_READS_MAX: usize = 8;
/// Number of additional single reads, in case some messages are missing. After them, a range read finds the rest.
const EXTRA_POINT_READS_MAX: usize = 8;

fn read_oldest(
    db: &DataDb,
    seq_range: &SeqRange,
    limit: usize,
    bytes_max: usize,
) -> Result<(usize, Bytes), StoreError> {
    let mut count = 0;
    let mut records = BytesMut::new();
    seq_range.scan(db, Direction::Forward, |seq, value| {
        if count > 0 && records.len() + value.len() > bytes_max {
            return false;
        }
        StoredMessage::encode_from_row(&mut records, seq, value);
        count += 1;
        count < limit
    })?;
    Ok((count, records.freeze()))
}

/// Reads the newest rows backwards, and returns them in ascending order.
pub(super) fn read_newest(db: &DataDb, seq_range: &SeqRange, limit: usize) -> Result<(usize, Bytes), StoreError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut add_row = |seq, row: Bytes| {
        bytes += row.len() + 12;
        let fits = rows.is_empty() || bytes <= RESPONSE_BYTES_MAX;
        if fits {
            rows.push((seq, row));
        }
        fits && rows.len() < limit
    };
    let mut next_seq = seq_range.last;
    let mut wants_more = true;
    let expected_rows = limit
        .min(usize::try_from(seq_range.last.saturating_sub(seq_range.first)).unwrap_or(usize::MAX).saturating_add(1));
    for seq in (seq_range.first..=seq_range.last).rev().take(if expected_rows <= POINT_READS_MAX {
        expected_rows + EXTRA_POINT_READS_MAX
    } else {
        0
    }) {
        next_seq = seq - 1;
        let row = db.get(Cf::Msg, keys::msg(seq_range.bucket, ChannelNumber(seq_range.channel_number), seq))?;
        wants_more = row.is_none_or(|row| add_row(seq, row));
        if !wants_more {
            break;
        }
    }
    if wants_more && next_seq >= seq_range.first {
        let rest = SeqRange { last: next_seq, ..*seq_range };
        rest.scan(db, Direction::Backward, |seq, value| add_row(seq, Bytes::copy_from_slice(value)))?;
    }
    let mut records = BytesMut::with_capacity(bytes);
    for (seq, row) in rows.iter().rev() {
        StoredMessage::encode_from_row(&mut records, *seq, row);
    }
    Ok((rows.len(), records.freeze()))
}

/// Query for journal rows of a group.
#[derive(Debug, Clone)]
pub struct JournalQuery {
    pub group: GroupId,
    /// The response begins after this index.
    pub after: u64,
    /// Maximum number of rows.
    pub limit: u32,
    /// Requested buckets, in ascending order, each with the index after which its entries begin. Empty: all buckets.
    pub buckets: Vec<(u16, u64)>,
    /// Whether to leave out the messages.
    pub omit_messages: bool,
    /// Whether to include changes of messages.
    pub include_changes: bool,
}

impl JournalQuery {
    /// Whether the query asks for changes, and for no new messages.
    pub fn wants_only_changes(&self) -> bool {
        self.include_changes && matches!(self.buckets[..], [(WHOLE_GROUP, _)])
    }
}

/// Part of a journal row that becomes one entry of a response.
enum JournalPart {
    Messages(JournalItem),
    /// An encoded [`ChangeRow`].
    Change(Bytes),
}

/// Journal entries of a group, and the log index up to which the response is complete. `applied_index`: applied index
/// of the group, read before the call. If the response reaches the end of the journal, the returned index is at least
/// `applied_index`.
pub fn read_journal(
    db: &DataDb,
    query: &JournalQuery,
    applied_index: u64,
) -> Result<(Vec<pb::JournalEntry>, u64), RequestRefusal> {
    if query.limit == 0 || query.limit > JOURNAL_ENTRIES_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let from = keys::jrnl(query.group, query.after.saturating_add(1));
    let to = keys::jrnl(query.group, u64::MAX);
    let mut parts: Vec<(u64, JournalPart)> = Vec::new();
    let mut scanned_upto = query.after;
    let mut remaining = query.limit;
    let mut result = Ok(());
    let mut reached_end = true;
    let only_changes = query.wants_only_changes();
    let mut skipped_count = 0;
    db.scan(Cf::Jrnl, &from, &to, Direction::Forward, |key, value| {
        if remaining == 0 || skipped_count == JOURNAL_SKIPPED_ROWS_MAX {
            reached_end = false;
            return false;
        }
        if only_changes
            && matches!(ChangeRow::decode(value), Ok(None))
            && let Some((_, index)) = keys::jrnl_decode(key)
        {
            scanned_upto = index;
            skipped_count += 1;
            return true;
        }
        match keys::jrnl_decode(key)
            .ok_or(StoreError::Malformed { what: "journal key" })
            .and_then(|(_, index)| Ok((index, decode_journal(value)?)))
        {
            Ok((index, row_items)) => {
                let previous_len = parts.len();
                if query.include_changes && row_items.is_empty() {
                    parts.push((index, JournalPart::Change(Bytes::copy_from_slice(value))));
                }
                for item in row_items {
                    if is_requested(query, item.bucket, index) {
                        parts.push((index, JournalPart::Messages(item)));
                    }
                }
                scanned_upto = index;
                remaining -= u32::from(parts.len() > previous_len);
                true
            }
            Err(error) => {
                result = Err(error);
                false
            }
        }
    })?;
    result?;
    let upto = if reached_end { scanned_upto.max(applied_index) } else { scanned_upto };
    let (mut entries, upto) = build_entries(db, parts, query.omit_messages, upto)?;
    let restored_upto = RestoreHistory::load(db, query.group)?.applied_index();
    entries.iter_mut().for_each(|entry| entry.delivered = entry.index <= restored_upto);
    Ok((entries, upto))
}

/// Whether a query asks for the items of a bucket in the journal row `index`.
fn is_requested(query: &JournalQuery, bucket: u16, index: u64) -> bool {
    if query.buckets.is_empty() {
        return true;
    }
    let Ok(position) = query.buckets.binary_search_by_key(&bucket, |(bucket, _)| *bucket) else { return false };
    query.buckets.get(position).is_some_and(|(_, after)| index > *after)
}

/// Journal entry without its messages. Its time is that of the first message, or of the last one if the first is
/// deleted.
fn entry_without_messages(db: &DataDb, index: u64, item: JournalItem) -> Result<pb::JournalEntry, StoreError> {
    let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Malformed { what: "journal row" })?;
    let mut timestamp = 0;
    for seq in [item.first_seq, item.first_seq + u64::from(item.count).saturating_sub(1)] {
        if timestamp == 0
            && let Some(row) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(item.channel_number), seq))?
        {
            timestamp = decode_row(&row).map_err(|_| StoreError::Malformed { what: "message row" })?.0;
        }
    }
    let channel = pb::ChannelRef { id: item.channel_id.into(), r#type: u32::from(item.channel_type) };
    Ok(pb::JournalEntry { index, channel: Some(channel), count: item.count, timestamp, ..pb::JournalEntry::default() })
}

/// Converts the items. If the response gets too large, it ends before the entry that does not fit.
fn build_entries(
    db: &DataDb,
    parts: Vec<(u64, JournalPart)>,
    omit_messages: bool,
    upto: u64,
) -> Result<(Vec<pb::JournalEntry>, u64), RequestRefusal> {
    let mut entries: Vec<pb::JournalEntry> = Vec::with_capacity(parts.len());
    let mut bytes = 0;
    for (index, part) in parts {
        let entry = match part {
            JournalPart::Messages(item) if omit_messages => entry_without_messages(db, index, item)?,
            JournalPart::Messages(item) => entry_with_messages(db, index, item)?,
            JournalPart::Change(row) => change_entry(db, index, &row, omit_messages)?,
        };
        bytes += entry.records.len();
        let first_index = entries.first().map_or(index, |entry| entry.index);
        if bytes > RESPONSE_BYTES_MAX && first_index != index {
            // Entries with the same index stay together, because `upto` cannot point between them.
            entries.retain(|entry| entry.index != index);
            return Ok((entries, index - 1));
        }
        if entry.count > 0 {
            entries.push(entry);
        }
    }
    Ok((entries, upto))
}

/// Journal entry with those of its messages that still exist.
fn entry_with_messages(db: &DataDb, index: u64, item: JournalItem) -> Result<pb::JournalEntry, StoreError> {
    let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Malformed { what: "journal row" })?;
    let last = item.first_seq + u64::from(item.count).saturating_sub(1);
    let (count, records) = read_oldest(
        db,
        &SeqRange { bucket, channel_number: item.channel_number, first: item.first_seq, last, has_indexed_gaps: false },
        usize::MAX,
        usize::MAX,
    )?;
    let (sender_conns, sender_channel_ids) = if len_u32(count) == item.count {
        (item.sender_conns, item.sender_channel_ids)
    } else {
        filter_to_remaining(&item, &records)?
    };
    let channel = Some(pb::ChannelRef { id: item.channel_id.into(), r#type: u32::from(item.channel_type) });
    let sender_channel_ids = sender_channel_ids.into_iter().map(Into::into).collect();
    Ok(pb::JournalEntry {
        index,
        channel,
        count: len_u32(count),
        records,
        senders: sender_conns,
        sender_channel_ids,
        ..pb::JournalEntry::default()
    })
}

/// Journal entry about a change. An edited message is read now, so the entry is empty if the message was deleted since.
fn change_entry(
    db: &DataDb,
    index: u64,
    value: &[u8],
    omit_messages: bool,
) -> Result<pb::JournalEntry, RequestRefusal> {
    let row = ChangeRow::decode(value)?.ok_or(StoreError::Malformed { what: "journal row" })?;
    let (count, records) = if row.change == pb::MessageChange::Delete {
        let deleted_records = StoredMessage::read_all(row.deleted_records)
            .map_err(|_| StoreError::Malformed { what: "journal row of a change" })?;
        (deleted_records.len(), Bytes::copy_from_slice(if omit_messages { &[] } else { row.deleted_records }))
    } else if omit_messages {
        (1, Bytes::new())
    } else {
        read_newest(
            db,
            &SeqRange {
                bucket: check_channel_id(row.channel_id)?,
                channel_number: row.channel_number,
                first: row.seq,
                last: row.seq,
                has_indexed_gaps: false,
            },
            1,
        )?
    };
    let channel = Some(pb::ChannelRef { id: row.channel_id.to_owned(), r#type: u32::from(row.channel_type) });
    let count = len_u32(count);
    let timestamp = row.time_s;
    let change = row.change.into();
    Ok(pb::JournalEntry { index, channel, count, records, timestamp, change, ..pb::JournalEntry::default() })
}

/// Returns `item.sender_conns` and `item.sender_channel_ids` without the elements of messages that were removed.
fn filter_to_remaining(item: &JournalItem, records: &[u8]) -> Result<(Vec<u64>, Vec<Box<str>>), StoreError> {
    let remaining = StoredMessage::read_all(records).map_err(|_| StoreError::Malformed { what: "message row" })?;
    let offsets =
        || remaining.iter().filter_map(|stored| usize::try_from(stored.message_seq.checked_sub(item.first_seq)?).ok());
    let sender_conns = offsets().filter_map(|offset| item.sender_conns.get(offset).copied());
    Ok((sender_conns.collect(), offsets().filter_map(|offset| item.sender_channel_ids.get(offset).cloned()).collect()))
}

/// Saved positions of a consumer in a group.
pub fn read_cursors(
    db: &DataDb,
    group: GroupId,
    shard: u16,
    consumer: &str,
) -> Result<Vec<pb::Cursor>, RequestRefusal> {
    let Some(value) = db.get(Cf::Sys, keys::sys(SysKind::Cursors, group))? else { return Ok(Vec::new()) };
    let row = CursorsRow::decode(&value)?;
    let mut cursors = Vec::new();
    for cursor in row.cursors.into_iter().filter(|cursor| &*cursor.consumer == consumer) {
        cursors.push(pb::Cursor {
            consumer: cursor.consumer.into(),
            group: u32::from(shard),
            bucket: u32::from(cursor.bucket),
            index: cursor.index,
            remove: false,
        });
    }
    Ok(cursors)
}
