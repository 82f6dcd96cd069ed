//! Finds messages of one channel by sequence number, id or client number.

use bytes::BytesMut;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, Direction};

use super::log::Log;
use super::numbers::by_numbers;
use crate::channel::read::channel;
use crate::channel::rows::len_u32;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, COMPARED_MAX, COMPARED_QUICKLY, EXTENT_ROWS, ROWS_MAX};

/// Finds single messages.
pub fn find(db: &DataDb, request: &pb::FindRequest) -> Result<pb::FindReply, Refusal> {
    Ok(look(db, request, COMPARED_MAX)?.unwrap_or_default())
}

/// Like [`find()`], but compares fewer than [`COMPARED_QUICKLY`] messages. Returns `None` if that is not enough. Then [`find()`] must be used.
pub fn find_quickly(db: &DataDb, request: &pb::FindRequest) -> Result<Option<pb::FindReply>, Refusal> {
    look(db, request, COMPARED_QUICKLY)
}

/// Size of a channel's messages. Unit: bytes.
pub fn bytes(db: &DataDb, reference: &pb::ChannelRef) -> Result<u64, Refusal> {
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(0) };
    let (log, end) = (Log { db, bucket, row }, row.last_seq + 1);
    if end.saturating_sub(row.first_seq) > EXTENT_ROWS {
        return Ok(log.bytes(row.first_seq, end));
    }
    let mut bytes = 0;
    log.visit(0, Direction::Forward, |_, row| {
        bytes += row.len() as u64;
        true
    })?;
    Ok(bytes)
}

fn look(db: &DataDb, request: &pb::FindRequest, rows: usize) -> Result<Option<pb::FindReply>, Refusal> {
    let reference = request.channel.as_ref().ok_or_else(|| Refusal::rejected("request has no channel"))?;
    let pb::FindRequest { seqs, message_ids, client_msg_nos, ranges, .. } = request;
    let asked = len_u32(seqs.len() + message_ids.len() + client_msg_nos.len() + ranges.len());
    if asked == 0 || asked > ROWS_MAX {
        return Err(Refusal::rejected("request names no message or too many"));
    }
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(Some(pb::FindReply { done: asked, ..pb::FindReply::default() })) };
    let (log, mut answer) = (Log { db, bucket, row }, Answer::default());
    if !ranges.is_empty() {
        let found = log.in_ranges(ranges.iter().map(|range| range.first..=range.last).collect(), COMPARED_MAX)?;
        let ids = found.into_iter().map(|(id, _)| id).collect();
        return Ok(Some(pb::FindReply { ids, done: asked, ..pb::FindReply::default() }));
    }
    let mut is_full = answer.add(&log, seqs.iter().map(|seq| Some(u64::from(*seq))))?;
    if !is_full && !message_ids.is_empty() {
        let looked = log.by_ids(message_ids, rows)?;
        if rows < COMPARED_MAX && (looked.is_cut || looked.names < message_ids.len()) {
            return Ok(None);
        }
        is_full = answer.add(&log, message_ids.iter().take(looked.names).map(|id| looked.found.get(id).copied()))?;
        is_full |= looked.names < message_ids.len();
    }
    if !is_full && !client_msg_nos.is_empty() {
        let looked = by_numbers(&log, reference, client_msg_nos, rows)?;
        if rows < COMPARED_MAX && looked.is_cut {
            return Ok(None);
        }
        answer.add(&log, client_msg_nos.iter().map(|number| looked.found.get(number.as_str()).copied()))?;
    }
    Ok(Some(answer.reply()))
}

/// Messages of an answer, up to its maximum size.
#[derive(Default)]
struct Answer {
    records: BytesMut,
    count: u32,
    done: u32,
}

impl Answer {
    /// Adds the messages with these sequence numbers. `None` in `seqs` stands for a message that was not found. Returns true if the answer is full.
    fn add(&mut self, log: &Log<'_>, seqs: impl Iterator<Item = Option<u64>>) -> Result<bool, Refusal> {
        for seq in seqs {
            if let Some((seq, row)) = seq.map(|seq| log.get(seq)).transpose()?.flatten() {
                Stored::encode_from_row(&mut self.records, seq, &row);
                self.count += 1;
            }
            self.done += 1;
            if self.records.len() > ANSWER_BYTES_MAX {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn reply(self) -> pb::FindReply {
        pb::FindReply { count: self.count, records: self.records.freeze(), done: self.done, ids: Vec::new() }
    }
}
