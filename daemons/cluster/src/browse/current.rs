//! Compares copies of messages with the stored ones, so that webhooks and resends never carry a text that was edited or deleted.

use bytes::BytesMut;
use wk_link::record::{Edited, Message, Stored, decode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, StoreError, keys};
use wk_types::Bucket;
use wk_types::channel::CMD_SUFFIX;

use crate::channel::heads::newest_own;
use crate::channel::read::place;
use crate::channel::rows::ChanRow;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, QUERIES_MAX};
use crate::shard::conversation::ConversationRow;

/// Returns the state of each message. Ends early when the answer gets too large.
pub fn current(db: &DataDb, request: &pb::CurrentRequest) -> Result<pb::CurrentReply, Refusal> {
    let (mut reply, mut bytes) = (pb::CurrentReply::default(), 0);
    for copy in request.copies.iter().take(QUERIES_MAX) {
        let current = compare(db, copy)?;
        bytes += current.record.len();
        if bytes > ANSWER_BYTES_MAX && !reply.messages.is_empty() {
            break;
        }
        reply.messages.push(current);
    }
    Ok(reply)
}

fn compare(db: &DataDb, copy: &pb::MessageCopy) -> Result<pb::Current, StoreError> {
    let mut current = pb::Current::default();
    let Some(reference) = &copy.channel else { return Ok(current) };
    let Ok((bucket, key)) = place(reference) else { return Ok(current) };
    let row = db.get(Cf::Chan, key)?.map(|value| ChanRow::decode(&value)).transpose()?;
    // If nothing is known about the message, its copy stays valid.
    let Some(row) = row.filter(|row| (1..=row.last_seq).contains(&copy.seq)) else { return Ok(current) };
    // In most channels the row shows that the message is unchanged.
    if row.edited_ms != 0 || copy.seq < row.first_seq || copy.seq <= u64::from(row.gone_seq) {
        let Some(value) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(row.number), copy.seq))? else {
            return Ok(pb::Current { deleted: true, ..current });
        };
        if version(&value)? != copy.version {
            let mut record = BytesMut::new();
            Stored::encode_from_row(&mut record, copy.seq, &value);
            current.record = record.freeze();
        }
    }
    for uid in copy.receivers.iter().filter(|_| !reference.id.ends_with(CMD_SUFFIX)) {
        if u64::from(read_up_to(db, reference, (bucket, &row), uid)?) >= copy.seq {
            current.readers.push(uid.clone());
        }
    }
    Ok(current)
}

fn version(row: &[u8]) -> Result<u32, StoreError> {
    let shape = |_| StoreError::Shape { what: "message row" };
    let (_, bytes) = decode_row(row).map_err(shape)?;
    let behind = bytes.get(Message::decode(bytes).map_err(shape)?.encoded_len()..).unwrap_or_default();
    Ok(Edited::read(behind).map_or(0, |edited| edited.version))
}

/// Newest sequence number that the user has read or written.
fn read_up_to(db: &DataDb, channel: &pb::ChannelRef, (bucket, row): (Bucket, &ChanRow), uid: &str) -> Result<u32, StoreError> {
    let Ok(key) = crate::shard::keys::conversation(uid, channel) else { return Ok(0) };
    let conversation = db.get(Cf::Meta, key)?.map(|value| ConversationRow::decode(&value)).transpose()?;
    Ok(conversation.map_or(0, |row| row.seen).max(newest_own(db, bucket, row, keys::hash_uid(uid))?))
}
