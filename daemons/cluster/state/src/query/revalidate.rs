//! Compares copies of messages with the stored ones, so that webhooks and resends never carry a text that was edited or
//! deleted. Also finds the receivers who have read a message, or must get no push for it.

use bytes::BytesMut;
use wk_link::record::{EditInfo, Message, StoredMessage, decode_row};
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, StoreError, keys};
use wk_types::ChannelType;
use wk_types::channel::CMD_SUFFIX;

use crate::error::RequestRefusal;
use crate::limits::{QUERIES_PER_LOOKUP_MAX, RESPONSE_BYTES_MAX};
use crate::messages::channel_heads::last_seq_of_sender;
use crate::messages::message_log::malformed_row;
use crate::messages::read::row_key;
use crate::messages::rows::ChannelRow;
use crate::metadata::attention::UserChat;
use crate::metadata::conversation::ConversationRow;

/// Returns the state of each message. Ends early when the response gets too large.
pub fn revalidate(db: &DataDb, request: &pb::CurrentRequest, now_ms: i64) -> Result<pb::CurrentReply, RequestRefusal> {
    let mut reply = pb::CurrentReply::default();
    let mut bytes = 0;
    for message in request.messages.iter().take(QUERIES_PER_LOOKUP_MAX) {
        let state = revalidate_one(db, message, now_ms)?;
        bytes += state.record.len();
        if bytes > RESPONSE_BYTES_MAX && !reply.messages.is_empty() {
            break;
        }
        reply.messages.push(state);
    }
    Ok(reply)
}

fn revalidate_one(db: &DataDb, message: &pb::MessageCopy, now_ms: i64) -> Result<pb::CurrentMessage, RequestRefusal> {
    let mut state = pb::CurrentMessage::default();
    let Some(channel_ref) = &message.channel else { return Ok(state) };
    let Ok((bucket, key)) = row_key(channel_ref) else { return Ok(state) };
    let row = db.get(Cf::Chan, key)?.map(|value| ChannelRow::decode(&value)).transpose()?;
    // If nothing is known about the message, its copy stays valid.
    let row = row.filter(|row| (1..=row.last_seq).contains(&message.seq));
    // In most channels the row shows that the message is unchanged.
    if let Some(row) = &row
        && (row.last_edit_ms != 0 || message.seq < row.first_seq || message.seq <= u64::from(row.last_tombstone_seq))
    {
        let Some(value) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(row.channel_number), message.seq))? else {
            return Ok(pb::CurrentMessage { deleted: true, ..state });
        };
        if edit_version(&value)? != message.version {
            let mut record = BytesMut::new();
            StoredMessage::encode_from_row(&mut record, message.seq, &value);
            state.record = record.freeze();
        }
    }
    let row_for_readers = if message.skip_readers || channel_ref.id.ends_with(CMD_SUFFIX) { None } else { row };
    if row_for_readers.is_none() && !message.find_muted {
        return Ok(state);
    }
    let Ok(kind) = u8::try_from(channel_ref.r#type).map(ChannelType) else { return Ok(state) };
    for uid in &message.receivers {
        let Ok(key) = crate::metadata::keys::conversation(uid, channel_ref) else { continue };
        let conversation = db.get(Cf::Meta, key)?.map(|value| ConversationRow::decode(&value)).transpose()?;
        let conversation = conversation.unwrap_or_default();
        if let Some(row) = &row_for_readers
            && u64::from(conversation.receipt_seq.max(last_seq_of_sender(db, bucket, row, keys::hash_uid(uid))?))
                >= message.seq
        {
            state.readers.push(uid.clone());
        } else if message.find_muted {
            if conversation.settings.is_muted_at(now_ms) {
                state.muted.push(uid.clone());
            }
            let chat = UserChat { uid, kind, id: &channel_ref.id };
            if chat.hides_message(db, &conversation, message.seq)? {
                state.hidden.push(uid.clone());
            }
        }
    }
    Ok(state)
}

fn edit_version(row: &[u8]) -> Result<u32, StoreError> {
    let (_, bytes) = decode_row(row).map_err(malformed_row)?;
    let trailer = bytes.get(Message::decode(bytes).map_err(malformed_row)?.encoded_len()..).unwrap_or_default();
    Ok(EditInfo::read(trailer).map_or(0, |edit_info| edit_info.version))
}
