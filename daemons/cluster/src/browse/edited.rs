//! Lists the messages of a channel that were edited.

use bytes::BytesMut;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{IdxKey, idx_decode, idx_edited};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};

use super::log::Log;
use crate::channel::read::channel;
use crate::channel::rows::decode_seq;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, ROWS_MAX};

/// Messages that were edited after a time, in the order of their last edits.
pub fn edited(db: &DataDb, request: &pb::EditedRequest) -> Result<pb::EditedReply, Refusal> {
    let reference = request.channel.as_ref().ok_or_else(|| Refusal::rejected("request has no channel"))?;
    if request.limit > ROWS_MAX || request.after_ms < 0 {
        return Err(Refusal::rejected("limit or time is out of range"));
    }
    let mut reply = pb::EditedReply { last_ms: request.after_ms, ..pb::EditedReply::default() };
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(reply) };
    if request.limit == 0 {
        return Ok(pb::EditedReply { last_ms: row.edited_ms, ..reply });
    }
    let (log, number) = (Log { db, bucket, row }, ChannelNumber(row.number));
    let mut records = BytesMut::new();
    let mut looked = 0;
    let mut fault = Ok(());
    let mut take = |key: &[u8], value: &[u8]| {
        let Some(IdxKey::Edited { time_ms, .. }) = idx_decode(key) else {
            return Err(StoreError::Shape { what: "key of an edited message" });
        };
        // Index rows of removed messages stay until a compaction.
        if let Some((seq, row)) = log.get(decode_seq(value)?)? {
            Stored::encode_from_row(&mut records, seq, &row);
            reply.count += 1;
        }
        (reply.last_ms, looked) = (time_ms, looked + 1);
        Ok(reply.count < request.limit && looked < ROWS_MAX && records.len() <= ANSWER_BYTES_MAX)
    };
    let (mut has_room, mut more) = (true, false);
    let (from, to) = (idx_edited(bucket, number, request.after_ms.saturating_add(1)), idx_edited(bucket, number, i64::MAX));
    db.visit(Cf::Idx, &from, &to, Direction::Forward, |key, value| {
        if !has_room {
            more = true;
            return false;
        }
        match take(key, value) {
            Ok(room) => has_room = room,
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault?;
    Ok(pb::EditedReply { records: records.freeze(), more, ..reply })
}
