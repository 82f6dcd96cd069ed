//! Newest messages and counts of channels, from which conversations are built.

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, StoreError, keys};
use wk_types::Bucket;

use super::gone;
use super::read::{Span, channel, newest, place};
use super::rows::{ChanRow, decode_seq, len_u32, seq_u32};
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, GONE_MAX, ROWS_MAX};

/// State of a channel's log, as a user sees it.
pub fn head(db: &DataDb, query: &pb::HeadOf) -> Result<pb::Head, Refusal> {
    let reference = query.channel.as_ref().ok_or_else(|| Refusal::rejected("query has no channel"))?;
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(pb::Head::default()) };
    Ok(head_of(db, bucket, &row, query)?)
}

fn head_of(db: &DataDb, bucket: Bucket, row: &ChanRow, query: &pb::HeadOf) -> Result<pb::Head, StoreError> {
    let own = if query.uid.is_empty() { 0 } else { newest_own(db, bucket, row, keys::hash_uid(&query.uid))? };
    let (first, first_ms) = (seq_u32(row.first_seq), i64::from(row.first_s) * 1000);
    let floor = query.counted.unwrap_or(query.floor).max(own).max(first.saturating_sub(1));
    let gone = gone::count_from(db, bucket, row, u64::from(floor) + 1, GONE_MAX)?;
    let from = if query.newest == 0 { 0 } else { gone::first_of_sent(db, bucket, row, query.newest.into())? };
    Ok(pb::Head { first, last: seq_u32(row.last_seq), last_ms: row.last_ms, own, gone: seq_u32(gone), first_ms, from: seq_u32(from) })
}

/// Sequence number of the sender's newest message. 0: unknown.
pub(crate) fn newest_own(db: &DataDb, bucket: Bucket, row: &ChanRow, sender: u64) -> Result<u32, StoreError> {
    let Some(senders) = &row.senders else { return Ok(0) };
    match senders.of(sender) {
        Some(seq) => Ok(seq),
        None if senders.is_full() => {
            let value = db.get(Cf::Idx, keys::idx_own(bucket, ChannelNumber(row.number), sender))?;
            value.map_or(Ok(0), |value| decode_seq(&value).map(seq_u32))
        }
        None => Ok(0),
    }
}

/// States of several channels, with their newest messages. If the answer gets too large, it omits the remaining channels, but always contains the
/// first one.
pub fn recent(db: &DataDb, request: &pb::RecentRequest) -> Result<pb::RecentReply, Refusal> {
    if request.channels.is_empty() || len_u32(request.channels.len()) > ROWS_MAX || request.limit > ROWS_MAX {
        return Err(Refusal::rejected("number of channels or limit is out of range"));
    }
    let (mut reply, mut bytes) = (pb::RecentReply::default(), 0);
    for part in request.channels.chunks(TOGETHER) {
        for (query, log) in part.iter().zip(logs(db, part)?) {
            let one = one(db, query, log, request.limit)?;
            bytes += one.records.len();
            if bytes > ANSWER_BYTES_MAX && !reply.channels.is_empty() {
                return Ok(reply);
            }
            reply.channels.push(one);
        }
    }
    Ok(reply)
}

/// Number of channel rows per batch read. One batch costs less than single reads.
pub(crate) const TOGETHER: usize = 256;

/// Bucket and row of each channel. `None`: the channel has no messages.
fn logs(db: &DataDb, queries: &[pb::HeadOf]) -> Result<Vec<Option<(Bucket, ChanRow)>>, Refusal> {
    let place = |query: &pb::HeadOf| place(query.channel.as_ref().ok_or_else(|| Refusal::rejected("query has no channel"))?);
    let places = queries.iter().map(place).collect::<Result<Vec<_>, _>>()?;
    let keys: Vec<&[u8]> = places.iter().map(|(_, key)| &key[..]).collect();
    let rows = places.iter().zip(db.multi_get(Cf::Chan, &keys)?);
    let log = |((bucket, _), value): (&(Bucket, Vec<u8>), Option<bytes::Bytes>)| {
        value.map(|value| Ok((*bucket, ChanRow::decode(&value)?))).transpose()
    };
    Ok(rows.map(log).collect::<Result<_, StoreError>>()?)
}

/// State of a channel, with its newest messages.
pub(crate) fn one(db: &DataDb, query: &pb::HeadOf, log: Option<(Bucket, ChanRow)>, limit: u32) -> Result<pb::Recent, Refusal> {
    let Some((bucket, row)) = log else {
        return Ok(pb::Recent { head: Some(pb::Head::default()), ..pb::Recent::default() });
    };
    let mut recent = pb::Recent { head: Some(head_of(db, bucket, &row, query)?), ..pb::Recent::default() };
    let span = Span { bucket, number: row.number, first: row.first_seq.max(u64::from(query.floor) + 1), last: row.last_seq };
    if limit > 0 && span.first <= span.last {
        let (count, records) = newest(db, &span, usize::try_from(limit).unwrap_or(usize::MAX))?;
        (recent.count, recent.records) = (len_u32(count), records);
    }
    Ok(recent)
}
