//! Reads of the message log. All calls block: short ones may run anywhere, range reads belong on a reader thread.

use bytes::{Bytes, BytesMut};
use wk_link::record::{Message, Stored, decode_row, sent_payload};
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self, ClientNo, SysKind, hash_payload};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError};
use wk_types::Bucket;

use super::changes::ChangeRow;
use super::gap::Restores;
use super::gone::deleted;
use super::rows::{ChanRow, CursorsRow, JournalItem, decode_journal, decode_place, decode_seq, len_u32};
use super::store::check_channel;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, JOURNAL_ENTRIES_MAX, ROWS_MAX, SAME_NUMBER_MAX};

/// Bucket and row of a channel. `None`: the channel has no messages.
///
/// # Errors
/// [`Refusal`]: the id is invalid, or a read has failed.
pub fn channel(db: &DataDb, channel: &pb::ChannelRef) -> Result<(Bucket, Option<ChanRow>), Refusal> {
    let (bucket, key) = place(channel)?;
    let row = db.get(Cf::Chan, key)?.map(|value| ChanRow::decode(&value)).transpose()?;
    Ok((bucket, row))
}

/// Bucket of a channel, and the key of its row.
///
/// # Errors
/// [`Refusal`]: the id or the type is invalid.
pub(crate) fn place(channel: &pb::ChannelRef) -> Result<(Bucket, Vec<u8>), Refusal> {
    let bucket = check_channel(&channel.id)?;
    Ok((bucket, keys::chan(bucket, channel_type(channel)?, channel.id.as_bytes())))
}

/// Channel type of a reference.
///
/// # Errors
/// The type is above 255.
pub fn channel_type(channel: &pb::ChannelRef) -> Result<u8, Refusal> {
    u8::try_from(channel.r#type).map_err(|_| Refusal::rejected("channel type is out of range"))
}

/// Finds a stored message, and returns its id and sequence number. Returns zeros if it is not found. A query without a client number searches by
/// message id. A query with a client number and a payload ignores the id, because the message may be stored under the id of an earlier attempt.
pub fn stored(db: &DataDb, query: &pb::StoredKey) -> Result<(i64, u64), Refusal> {
    let reference = query.channel.as_ref().ok_or_else(|| Refusal::rejected("query has no channel"))?;
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok((0, 0)) };
    if query.client_msg_no.is_empty() {
        let place = db.get(Cf::Idx, keys::idx_message_id(bucket, query.message_id))?.map(|value| decode_place(&value)).transpose()?;
        let here = place.filter(|(number, seq)| *number == row.number && *seq >= row.first_seq);
        return Ok(here.map_or((0, 0), |(_, seq)| (query.message_id, seq)));
    }
    let number = ChannelNumber(row.number);
    let mut seqs = Vec::new();
    if let Some(payload) = &query.payload {
        let client = ClientNo::of(&query.from_uid, &query.client_msg_no, payload);
        let value = db.get(Cf::Idx, keys::idx_client_no(bucket, number, client))?;
        seqs.extend(value.map(|value| decode_seq(&value)).transpose()?);
    } else {
        let prefix = keys::idx_client_no_prefix(bucket, number, ClientNo::number_of(&query.from_uid, &query.client_msg_no));
        for (_, value) in db.range(Cf::Idx, prefix, keys::prefix_end(&prefix), Direction::Forward, SAME_NUMBER_MAX)? {
            seqs.push(decode_seq(&value)?);
        }
    }
    for seq in seqs.into_iter().filter(|seq| *seq >= row.first_seq) {
        // Only the id and the index rows of a deleted message remain. If the query has a payload, the index lookup above has already matched its
        // hash.
        if let Some(message_id) = deleted(db, bucket, &row, seq)? {
            if query.payload.is_some() || message_id == query.message_id {
                return Ok((message_id, seq));
            }
            continue;
        }
        let Some(value) = db.get(Cf::Msg, keys::msg(bucket, number, seq))? else { continue };
        let shape = StoreError::Shape { what: "message row" };
        let decoded = decode_row(&value).ok().and_then(|(_, bytes)| Some((Message::decode(bytes).ok()?, bytes)));
        let Some((message, bytes)) = decoded else { return Err(shape.into()) };
        let wanted = match &query.payload {
            Some(payload) => sent_payload(&message, bytes).map_or(*message.payload == **payload, |sent| sent == hash_payload(payload)),
            None => message.message_id == query.message_id,
        };
        if wanted && message.from_uid == query.from_uid && message.client_msg_no == query.client_msg_no {
            return Ok((message.message_id, seq));
        }
    }
    Ok((0, 0))
}

/// Messages of a channel, in ascending order. Ends early when the answer gets too large.
pub fn range(db: &DataDb, request: &pb::ReadRequest) -> Result<pb::ReadReply, Refusal> {
    let reference = request.channel.as_ref().ok_or_else(|| Refusal::rejected("read has no channel"))?;
    if request.limit == 0 || request.limit > ROWS_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(pb::ReadReply::default()) };
    let first = request.first.max(row.first_seq);
    let last = if request.last == 0 { row.last_seq } else { request.last.min(row.last_seq) };
    let mut reply = pb::ReadReply { last_seq: row.last_seq, ..pb::ReadReply::default() };
    if first > last {
        return Ok(reply);
    }
    let span = Span { bucket, number: row.number, first, last };
    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    let (count, records) = if request.newest { newest(db, &span, limit)? } else { oldest(db, &span, limit, ANSWER_BYTES_MAX)? };
    reply.count = len_u32(count);
    reply.records = records;
    Ok(reply)
}

/// Maximum number of messages that are read individually: starting a range read costs as much as ten point reads.
const GETS_MAX: usize = 8;
/// Number of additional single reads, in case some messages are missing. After them, a range read finds the rest.
const MISSES_MAX: usize = 8;

/// Sequence numbers of one channel, both ends included.
pub(super) struct Span {
    pub(super) bucket: Bucket,
    pub(super) number: u64,
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Span {
    fn keys(&self) -> ([u8; 18], [u8; 18]) {
        let number = ChannelNumber(self.number);
        (keys::msg(self.bucket, number, self.first), keys::msg(self.bucket, number, self.last.saturating_add(1)))
    }
}

fn oldest(db: &DataDb, span: &Span, limit: usize, bytes_max: usize) -> Result<(usize, Bytes), StoreError> {
    let (from, to) = span.keys();
    let (mut count, mut records) = (0, BytesMut::new());
    db.visit(Cf::Msg, &from, &to, Direction::Forward, |key, value| {
        if count > 0 && records.len() + value.len() > bytes_max {
            return false;
        }
        if let Some((_, _, seq)) = keys::msg_decode(key) {
            Stored::encode_from_row(&mut records, seq, value);
            count += 1;
        }
        count < limit
    })?;
    Ok((count, records.freeze()))
}

/// Reads the newest rows backwards, and returns them in ascending order.
pub(super) fn newest(db: &DataDb, span: &Span, limit: usize) -> Result<(usize, Bytes), StoreError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    let mut take = |seq, row: Bytes| {
        bytes += row.len() + 12;
        let fits = rows.is_empty() || bytes <= ANSWER_BYTES_MAX;
        if fits {
            rows.push((seq, row));
        }
        fits && rows.len() < limit
    };
    let (mut rest, mut more) = (span.last, true);
    let wanted = limit.min(usize::try_from(span.last.saturating_sub(span.first)).unwrap_or(usize::MAX).saturating_add(1));
    for seq in (span.first..=span.last).rev().take(if wanted <= GETS_MAX { wanted + MISSES_MAX } else { 0 }) {
        rest = seq - 1;
        let row = db.get(Cf::Msg, keys::msg(span.bucket, ChannelNumber(span.number), seq))?;
        more = row.is_none_or(|row| take(seq, row));
        if !more {
            break;
        }
    }
    if more && rest >= span.first {
        let (from, to) = Span { last: rest, ..*span }.keys();
        db.visit(Cf::Msg, &from, &to, Direction::Backward, |key, value| {
            keys::msg_decode(key).is_none_or(|(_, _, seq)| take(seq, Bytes::copy_from_slice(value)))
        })?;
    }
    let mut records = BytesMut::with_capacity(bytes);
    for (seq, row) in rows.iter().rev() {
        Stored::encode_from_row(&mut records, *seq, row);
    }
    Ok((rows.len(), records.freeze()))
}

/// Query for journal rows of a group.
#[derive(Debug, Clone)]
pub struct JournalQuery {
    pub group: GroupId,
    /// The answer begins after this index.
    pub after: u64,
    /// Maximum number of rows.
    pub limit: u32,
    /// Requested buckets, in ascending order, each with the index after which its entries begin. Empty: all buckets.
    pub buckets: Vec<(u16, u64)>,
    /// Whether to leave out the messages.
    pub bare: bool,
    /// Whether to include changes of messages.
    pub changes: bool,
}

/// Part of a journal row that becomes one entry of an answer.
enum Item {
    Messages(JournalItem),
    /// An encoded [`ChangeRow`].
    Change(Bytes),
}

/// Journal entries of a group, and the log index up to which the answer is complete. `applied`: applied index of the group, read before the call. If
/// the answer reaches the end of the journal, the returned index is at least `applied`.
pub fn journal(db: &DataDb, query: &JournalQuery, applied: u64) -> Result<(Vec<pb::JournalEntry>, u64), Refusal> {
    if query.limit == 0 || query.limit > JOURNAL_ENTRIES_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    let (from, to) = (keys::jrnl(query.group, query.after.saturating_add(1)), keys::jrnl(query.group, u64::MAX));
    let mut items: Vec<(u64, Item)> = Vec::new();
    let mut looked_at = query.after;
    let mut left = query.limit;
    let mut fault = Ok(());
    let mut ended = true;
    db.visit(Cf::Jrnl, &from, &to, Direction::Forward, |key, value| {
        if left == 0 {
            ended = false;
            return false;
        }
        match keys::jrnl_decode(key).ok_or(StoreError::Shape { what: "journal key" }).and_then(|(_, i)| Ok((i, decode_journal(value)?))) {
            Ok((index, row)) => {
                let after =
                    |bucket| query.buckets.binary_search_by_key(&bucket, |(bucket, _)| *bucket).ok().and_then(|at| query.buckets.get(at));
                let wanted = |item: &JournalItem| query.buckets.is_empty() || after(item.bucket).is_some_and(|(_, after)| index > *after);
                let before = items.len();
                if query.changes && row.is_empty() {
                    items.push((index, Item::Change(Bytes::copy_from_slice(value))));
                }
                items.extend(row.into_iter().filter(wanted).map(|item| (index, Item::Messages(item))));
                looked_at = index;
                left -= u32::from(items.len() > before);
                true
            }
            Err(error) => {
                fault = Err(error);
                false
            }
        }
    })?;
    fault?;
    let upto = if ended { looked_at.max(applied) } else { looked_at };
    let (mut entries, upto) = fill(db, items, query.bare, upto)?;
    let restored = Restores::read(db, query.group)?.applied();
    entries.iter_mut().for_each(|entry| entry.delivered = entry.index <= restored);
    Ok((entries, upto))
}

/// Journal entry without its messages. Its time is that of the first message, or of the last one if the first is deleted.
fn bare(db: &DataDb, index: u64, item: JournalItem) -> Result<pb::JournalEntry, StoreError> {
    let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Shape { what: "journal row" })?;
    let mut timestamp = 0;
    for seq in [item.first_seq, item.first_seq + u64::from(item.count).saturating_sub(1)] {
        if timestamp == 0
            && let Some(row) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(item.number), seq))?
        {
            timestamp = decode_row(&row).map_err(|_| StoreError::Shape { what: "message row" })?.0;
        }
    }
    let channel = pb::ChannelRef { id: item.id.into(), r#type: u32::from(item.kind) };
    Ok(pb::JournalEntry { index, channel: Some(channel), count: item.count, timestamp, ..pb::JournalEntry::default() })
}

/// Converts the items. If the answer gets too large, it ends before the entry that does not fit.
fn fill(db: &DataDb, items: Vec<(u64, Item)>, is_bare: bool, upto: u64) -> Result<(Vec<pb::JournalEntry>, u64), Refusal> {
    let mut entries: Vec<pb::JournalEntry> = Vec::with_capacity(items.len());
    let mut bytes = 0;
    for (index, item) in items {
        let entry = match item {
            Item::Messages(item) if is_bare => bare(db, index, item)?,
            Item::Messages(item) => with_messages(db, index, item)?,
            Item::Change(row) => change(db, index, &row, is_bare)?,
        };
        bytes += entry.records.len();
        let first_index = entries.first().map_or(index, |entry| entry.index);
        if bytes > ANSWER_BYTES_MAX && first_index != index {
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
fn with_messages(db: &DataDb, index: u64, item: JournalItem) -> Result<pb::JournalEntry, StoreError> {
    let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Shape { what: "journal row" })?;
    let last = item.first_seq + u64::from(item.count).saturating_sub(1);
    let (count, records) = oldest(db, &Span { bucket, number: item.number, first: item.first_seq, last }, usize::MAX, usize::MAX)?;
    let (senders, named) = if len_u32(count) == item.count { (item.senders, item.named) } else { of_left(&item, &records)? };
    let channel = Some(pb::ChannelRef { id: item.id.into(), r#type: u32::from(item.kind) });
    let named = named.into_iter().map(Into::into).collect();
    Ok(pb::JournalEntry { index, channel, count: len_u32(count), records, senders, named, ..pb::JournalEntry::default() })
}

/// Journal entry about a change. An edited message is read now, so the entry is empty if the message was deleted since.
fn change(db: &DataDb, index: u64, value: &[u8], is_bare: bool) -> Result<pb::JournalEntry, Refusal> {
    let row = ChangeRow::decode(value)?.ok_or(StoreError::Shape { what: "journal row" })?;
    let (count, records) = if row.change == pb::MessageChange::Delete {
        let deleted = Stored::read_all(row.deleted).map_err(|_| StoreError::Shape { what: "journal row of a change" })?;
        (deleted.len(), Bytes::copy_from_slice(if is_bare { &[] } else { row.deleted }))
    } else if is_bare {
        (1, Bytes::new())
    } else {
        newest(db, &Span { bucket: check_channel(row.id)?, number: row.number, first: row.seq, last: row.seq }, 1)?
    };
    let channel = Some(pb::ChannelRef { id: row.id.to_owned(), r#type: u32::from(row.kind) });
    let (count, timestamp, change) = (len_u32(count), row.time_s, row.change.into());
    Ok(pb::JournalEntry { index, channel, count, records, timestamp, change, ..pb::JournalEntry::default() })
}

/// Returns `item.senders` and `item.named` without the elements of messages that were removed.
fn of_left(item: &JournalItem, records: &[u8]) -> Result<(Vec<u64>, Vec<Box<str>>), StoreError> {
    let left = Stored::read_all(records).map_err(|_| StoreError::Shape { what: "message row" })?;
    let places = || left.iter().filter_map(|stored| usize::try_from(stored.message_seq.checked_sub(item.first_seq)?).ok());
    let senders = places().filter_map(|place| item.senders.get(place).copied());
    Ok((senders.collect(), places().filter_map(|place| item.named.get(place).cloned()).collect()))
}

/// Saved positions of a consumer in a group.
pub fn cursors(db: &DataDb, group: GroupId, shard: u16, consumer: &str) -> Result<Vec<pb::Cursor>, Refusal> {
    let Some(value) = db.get(Cf::Sys, keys::sys(SysKind::Cursors, group))? else { return Ok(Vec::new()) };
    let row = CursorsRow::decode(&value)?;
    let own = row.cursors.into_iter().filter(|cursor| &*cursor.consumer == consumer);
    let proto = |cursor: super::rows::CursorRow| pb::Cursor {
        consumer: cursor.consumer.into(),
        group: u32::from(shard),
        bucket: u32::from(cursor.bucket),
        index: cursor.index,
        remove: false,
    };
    Ok(own.map(proto).collect())
}
