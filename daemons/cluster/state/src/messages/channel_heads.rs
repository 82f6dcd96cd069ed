//! Newest messages and counts of channels, from which conversations are built.

use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::message_log::{MessageLog, decode_message, id_time_ms};
use super::read::{read_channel, read_newest, row_key};
use super::rows::{ChannelRow, decode_seq, len_u32, seq_u32};
use super::seq_range::SeqRange;
use super::unread::UnreadCounter;
use super::{mentions, tombstones};
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};

/// The part of a channel's state by which a list of chats is selected and sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChannelActivity {
    /// Sequence number of the newest message that was not removed. 0: none.
    pub(crate) last_seq: u32,
    /// Time of that message. Unit: ms since 1970.
    pub(crate) last_ms: i64,
    /// Time of the last append, edit or removal. Unit: ms since 1970.
    pub(crate) changed_ms: i64,
}

impl ChannelActivity {
    pub(crate) fn read(log: &MessageLog<'_>) -> Result<Self, StoreError> {
        let row = &log.row;
        let changed_ms = row.last_time_ms.max(row.last_edit_ms).max(row.last_removal_ms);
        let empty = Self { changed_ms, ..Self::default() };
        if row.last_seq < row.first_seq.max(1) {
            return Ok(empty);
        }
        if u64::from(row.last_tombstone_seq) < row.last_seq {
            return Ok(Self { last_seq: seq_u32(row.last_seq), last_ms: row.last_time_ms, changed_ms });
        }
        let Some((seq, value)) = log.nearest(row.last_seq, Direction::Backward)? else { return Ok(empty) };
        let (time_s, message) = decode_message(&value)?;
        // A message stores only its second. Its id orders the chats within that second.
        let second_ms = time_s.saturating_mul(1000);
        let last_ms = id_time_ms(message.message_id).clamp(second_ms, second_ms.saturating_add(999));
        Ok(Self { last_seq: seq_u32(seq), last_ms, changed_ms })
    }
}

/// Everything besides the channel that determines a user's number of unread messages.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct UnreadQuery {
    pub(crate) uid_hash: u64,
    /// Sequence up to which the user has read or deleted the chat.
    pub(crate) after_seq: u32,
    pub(crate) marked_seq: u32,
    pub(crate) red_dot_only: bool,
}

pub(crate) fn count_unread(counter: &mut UnreadCounter<'_>, query: UnreadQuery) -> Result<u32, StoreError> {
    let log = counter.log();
    let last_sent_seq = last_seq_of_sender(log.db, log.bucket, &log.row, query.uid_hash)?;
    let floor = unread_floor(&log.row, query.after_seq, last_sent_seq, query.marked_seq);
    counter.count_messages(u64::from(floor) + 1).map(seq_u32)
}

/// Sequence up to which no message is unread. Writing counts as reading, unless the chat was marked as unread since.
fn unread_floor(row: &ChannelRow, after_seq: u32, last_sent_seq: u32, marked_seq: u32) -> u32 {
    let written_seq = if last_sent_seq > marked_seq { last_sent_seq } else { 0 };
    after_seq.max(written_seq).max(seq_u32(row.first_seq).saturating_sub(1))
}

/// State of a channel's log, as a user sees it.
pub fn read_head(db: &DataDb, query: &pb::HeadQuery) -> Result<pb::Head, RequestRefusal> {
    let channel_ref = query.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("query has no channel"))?;
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok(pb::Head::default()) };
    Ok(build_head(db, bucket, &row, query)?)
}

fn build_head(db: &DataDb, bucket: Bucket, row: &ChannelRow, query: &pb::HeadQuery) -> Result<pb::Head, StoreError> {
    let uid_hash = keys::hash_uid(&query.uid);
    let last_sent_seq = if query.uid.is_empty() { 0 } else { last_seq_of_sender(db, bucket, row, uid_hash)? };
    let first_seq = seq_u32(row.first_seq);
    let first_ms = i64::from(row.first_time_s) * 1000;
    let log = MessageLog { db, bucket, row: *row };
    let count_after_seq =
        unread_floor(row, query.count_after_seq.unwrap_or(query.after_seq), last_sent_seq, query.marked_seq);
    let mut counter = UnreadCounter::new(&log, query.red_dot_only);
    let missing_count = counter.count_excluded(u64::from(count_after_seq) + 1)?;
    let newest_start_seq = match query.newest_count.into() {
        0 => 0,
        count if query.red_dot_only => counter.first_seq_of_newest(count)?,
        count => tombstones::first_seq_of_newest_with_deleted(db, bucket, row, count)?,
    };
    let activity = ChannelActivity::read(&log)?;
    Ok(pb::Head {
        first: first_seq,
        last: seq_u32(row.last_seq),
        last_ms: row.last_time_ms,
        last_sent_seq,
        missing_count: seq_u32(missing_count),
        first_ms,
        newest_start_seq: seq_u32(newest_start_seq),
        remaining_ms: if u64::from(activity.last_seq) < row.last_seq { Some(activity.last_ms) } else { None },
        mention_seq: if query.find_mention { mentions::find_first(&log, uid_hash, count_after_seq)? } else { None },
        has_reactions: row.last_reaction_seq != 0,
    })
}

/// Sequence number of the sender's newest message. 0: unknown.
pub(crate) fn last_seq_of_sender(
    db: &DataDb,
    bucket: Bucket,
    row: &ChannelRow,
    sender_hash: u64,
) -> Result<u32, StoreError> {
    let Some(senders) = &row.senders else { return Ok(0) };
    match senders.last_seq_of(sender_hash) {
        Some(seq) => Ok(seq),
        None if senders.is_full() => {
            let value =
                db.get(Cf::Idx, keys::idx_sender_seq(bucket, ChannelNumber(row.channel_number), sender_hash))?;
            value.map_or(Ok(0), |value| decode_seq(&value).map(seq_u32))
        }
        None => Ok(0),
    }
}

/// States of several channels, with their newest messages. If the response gets too large, it omits the remaining
/// channels, but always contains the first one.
pub fn read_recent(db: &DataDb, request: &pb::RecentRequest) -> Result<pb::RecentReply, RequestRefusal> {
    if request.channels.is_empty()
        || len_u32(request.channels.len()) > ROWS_PER_READ_MAX
        || request.limit > ROWS_PER_READ_MAX
    {
        return Err(RequestRefusal::rejected("number of channels or limit is out of range"));
    }
    let mut reply = pb::RecentReply::default();
    let mut bytes = 0;
    for chunk in request.channels.chunks(READ_BATCH_ROWS) {
        for (query, channel_row) in chunk.iter().zip(read_channel_rows(db, chunk)?) {
            let recent = recent_for_channel(db, query, channel_row, request.limit)?;
            bytes += recent.records.len();
            if bytes > RESPONSE_BYTES_MAX && !reply.channels.is_empty() {
                return Ok(reply);
            }
            reply.channels.push(recent);
        }
    }
    Ok(reply)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::RecentRequest {
    type Reply = pb::RecentReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        read_recent(db, self)
    }
}

/// Number of channel rows per batch read. One batch costs less than single reads.
pub(crate) const READ_BATCH_ROWS: usize = 256;

/// Bucket and row of each channel. `None`: the channel has no messages.
fn read_channel_rows(
    db: &DataDb,
    queries: &[pb::HeadQuery],
) -> Result<Vec<Option<(Bucket, ChannelRow)>>, RequestRefusal> {
    let mut locations = Vec::with_capacity(queries.len());
    for query in queries {
        let channel = query.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("query has no channel"))?;
        locations.push(row_key(channel)?);
    }
    let keys: Vec<&[u8]> = locations.iter().map(|(_, key)| &key[..]).collect();
    let mut rows = Vec::with_capacity(queries.len());
    for ((bucket, _), value) in locations.iter().zip(db.multi_get(Cf::Chan, &keys)?) {
        rows.push(match value {
            Some(value) => Some((*bucket, ChannelRow::decode(&value)?)),
            None => None,
        });
    }
    Ok(rows)
}

/// State of a channel, with its newest messages.
pub(crate) fn recent_for_channel(
    db: &DataDb,
    query: &pb::HeadQuery,
    channel_row: Option<(Bucket, ChannelRow)>,
    limit: u32,
) -> Result<pb::RecentMessages, RequestRefusal> {
    let Some((bucket, row)) = channel_row else {
        return Ok(pb::RecentMessages { head: Some(pb::Head::default()), ..pb::RecentMessages::default() });
    };
    let mut recent =
        pb::RecentMessages { head: Some(build_head(db, bucket, &row, query)?), ..pb::RecentMessages::default() };
    let seq_range =
        SeqRange::new(bucket, &row, u64::from(query.after_seq) + 1, query.up_to_seq.map_or(u64::MAX, u64::from));
    if limit > 0 && seq_range.first <= seq_range.last {
        let (count, records) = read_newest(db, &seq_range, usize::try_from(limit).unwrap_or(usize::MAX))?;
        (recent.count, recent.records) = (len_u32(count), records);
    }
    Ok(recent)
}
