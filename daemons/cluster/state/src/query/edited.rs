//! Lists the messages of a channel that were edited.

use bytes::BytesMut;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{IdxKey, idx_decode, idx_edited};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};

use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};
use crate::messages::message_log::MessageLog;
use crate::messages::read::read_channel;
use crate::messages::rows::decode_seq;

/// Messages that were edited after a time, in the order of their last edits.
pub fn list_edited(db: &DataDb, request: &pb::EditedRequest) -> Result<pb::EditedReply, RequestRefusal> {
    let channel_ref = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
    if request.limit > ROWS_PER_READ_MAX || request.after_ms < 0 {
        return Err(RequestRefusal::rejected("limit or time is out of range"));
    }
    let mut reply = pb::EditedReply { last_ms: request.after_ms, ..pb::EditedReply::default() };
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok(reply) };
    if request.limit == 0 {
        return Ok(pb::EditedReply { last_ms: row.last_edit_ms, ..reply });
    }
    let log = MessageLog { db, bucket, row };
    let channel_number = ChannelNumber(row.channel_number);
    let mut records = BytesMut::new();
    let mut scanned = 0;
    let mut result = Ok(());
    let mut add_message = |key: &[u8], value: &[u8]| {
        let Some(IdxKey::Edited { time_ms, .. }) = idx_decode(key) else {
            return Err(StoreError::Malformed { what: "key of an edited message" });
        };
        // Index rows of removed messages stay until a compaction.
        if let Some((seq, row)) = log.get(decode_seq(value)?)? {
            StoredMessage::encode_from_row(&mut records, seq, &row);
            reply.count += 1;
        }
        (reply.last_ms, scanned) = (time_ms, scanned + 1);
        Ok(reply.count < request.limit && scanned < ROWS_PER_READ_MAX && records.len() <= RESPONSE_BYTES_MAX)
    };
    let mut has_capacity = true;
    let mut has_more = false;
    let from = idx_edited(bucket, channel_number, request.after_ms.saturating_add(1));
    let to = idx_edited(bucket, channel_number, i64::MAX);
    db.scan(Cf::Idx, &from, &to, Direction::Forward, |key, value| {
        if !has_capacity {
            has_more = true;
            return false;
        }
        match add_message(key, value) {
            Ok(fits_more) => has_capacity = fits_more,
            Err(error) => result = Err(error),
        }
        result.is_ok()
    })?;
    result?;
    Ok(pb::EditedReply { records: records.freeze(), more: has_more, ..reply })
}
