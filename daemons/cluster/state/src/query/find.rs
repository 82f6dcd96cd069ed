//! Finds messages of one channel by sequence number, id or `client_msg_no`.

use bytes::BytesMut;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, Direction};

use super::msg_no_lookup::find_by_client_msg_nos;
use crate::error::RequestRefusal;
use crate::limits::{
    EXACT_SIZE_ROWS_MAX, LOOKUP_ROWS_MAX, QUICK_LOOKUP_ROWS_MAX, RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX,
};
use crate::messages::message_log::MessageLog;
use crate::messages::read::read_channel;
use crate::messages::rows::len_u32;

/// Finds single messages.
pub fn find_messages(db: &DataDb, request: &pb::FindRequest) -> Result<pb::FindReply, RequestRefusal> {
    Ok(find_with_limit(db, request, LOOKUP_ROWS_MAX)?.unwrap_or_default())
}

/// Like [`find_messages()`], but compares fewer than [`QUICK_LOOKUP_ROWS_MAX`] messages. Returns `None` if that is not
/// enough. Then [`find_messages()`] must be used.
pub fn try_find_quickly(db: &DataDb, request: &pb::FindRequest) -> Result<Option<pb::FindReply>, RequestRefusal> {
    find_with_limit(db, request, QUICK_LOOKUP_ROWS_MAX)
}

/// Size of a channel's messages. Unit: bytes.
pub fn channel_size_bytes(db: &DataDb, channel_ref: &pb::ChannelRef) -> Result<u64, RequestRefusal> {
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok(0) };
    let log = MessageLog { db, bucket, row };
    let end = row.last_seq + 1;
    if end.saturating_sub(row.first_seq) > EXACT_SIZE_ROWS_MAX {
        return Ok(log.estimate_bytes(row.first_seq, end));
    }
    let mut total = 0;
    log.scan(0, Direction::Forward, |_, row| {
        total += row.len() as u64;
        true
    })?;
    Ok(total)
}

fn find_with_limit(
    db: &DataDb,
    request: &pb::FindRequest,
    scan_limit: usize,
) -> Result<Option<pb::FindReply>, RequestRefusal> {
    let channel_ref = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
    let pb::FindRequest { seqs, message_ids, client_msg_nos, ranges, .. } = request;
    let key_count = len_u32(seqs.len() + message_ids.len() + client_msg_nos.len() + ranges.len());
    if key_count == 0 || key_count > ROWS_PER_READ_MAX {
        return Err(RequestRefusal::rejected("request names no message or too many"));
    }
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else {
        return Ok(Some(pb::FindReply { done: key_count, ..pb::FindReply::default() }));
    };
    let log = MessageLog { db, bucket, row };
    let mut builder = ReplyBuilder::default();
    if !ranges.is_empty() {
        let found =
            log.find_in_ranges(ranges.iter().map(|range| range.first..=range.last).collect(), LOOKUP_ROWS_MAX)?;
        let ids = found.into_iter().map(|(id, _)| id).collect();
        return Ok(Some(pb::FindReply { ids, done: key_count, ..pb::FindReply::default() }));
    }
    let mut is_full = builder.add(&log, seqs.iter().map(|seq| Some(u64::from(*seq))))?;
    if !is_full && !message_ids.is_empty() {
        let lookup = log.find_by_ids(message_ids, scan_limit)?;
        if scan_limit < LOOKUP_ROWS_MAX && (lookup.is_truncated || lookup.keys_searched < message_ids.len()) {
            return Ok(None);
        }
        is_full =
            builder.add(&log, message_ids.iter().take(lookup.keys_searched).map(|id| lookup.found.get(id).copied()))?;
        is_full |= lookup.keys_searched < message_ids.len();
    }
    if !is_full && !client_msg_nos.is_empty() {
        let lookup = find_by_client_msg_nos(&log, channel_ref, client_msg_nos, scan_limit)?;
        if scan_limit < LOOKUP_ROWS_MAX && lookup.is_truncated {
            return Ok(None);
        }
        builder
            .add(&log, client_msg_nos.iter().map(|client_msg_no| lookup.found.get(client_msg_no.as_str()).copied()))?;
    }
    Ok(Some(builder.build()))
}

/// Messages of a response, up to its maximum size.
#[derive(Default)]
struct ReplyBuilder {
    records: BytesMut,
    count: u32,
    keys_done: u32,
}

impl ReplyBuilder {
    /// Adds the messages with these sequence numbers. `None` in `seqs` stands for a message that was not found. Returns
    /// true if the response is full.
    fn add(&mut self, log: &MessageLog<'_>, seqs: impl Iterator<Item = Option<u64>>) -> Result<bool, RequestRefusal> {
        for seq in seqs {
            if let Some((seq, row)) = seq.map(|seq| log.get(seq)).transpose()?.flatten() {
                StoredMessage::encode_from_row(&mut self.records, seq, &row);
                self.count += 1;
            }
            self.keys_done += 1;
            if self.records.len() > RESPONSE_BYTES_MAX {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn build(self) -> pb::FindReply {
        pb::FindReply { count: self.count, records: self.records.freeze(), done: self.keys_done, ids: Vec::new() }
    }
}
