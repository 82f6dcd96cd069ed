//! Finds out whether a message is stored already.

use wk_link::record::{Message, decode_row, original_payload_hash};
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{self, ClientMsgHash, hash_payload};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::message_ids::is_same_lane;

use super::channel_heads::last_seq_of_sender;
use super::read::read_channel;
use super::rows::{decode_location, decode_seq};
use super::tombstones::deleted_message_id;
use crate::error::RequestRefusal;
use crate::limits::SAME_MSG_NO_ROWS_MAX;

/// Answers the query `stored`.
pub fn query_stored(db: &DataDb, query: &pb::StoredKey) -> Result<pb::QueryResult, RequestRefusal> {
    let (message_id, seq) = find_stored(db, query)?;
    let overtaken = query.check_order && seq == 0 && is_overtaken(db, query)?;
    Ok(pb::QueryResult { number: seq, message_id, overtaken, ..pb::QueryResult::default() })
}

/// Whether the sender's newest message has a later id of the same process. Other ids say nothing about the order.
fn is_overtaken(db: &DataDb, query: &pb::StoredKey) -> Result<bool, RequestRefusal> {
    let Some(channel) = &query.channel else { return Ok(false) };
    let (bucket, Some(row)) = read_channel(db, channel)? else { return Ok(false) };
    let seq = last_seq_of_sender(db, bucket, &row, keys::hash_uid(&query.from_uid))?;
    let key = keys::msg(bucket, ChannelNumber(row.channel_number), seq.into());
    let Some(value) = db.get(Cf::Msg, key)? else { return Ok(false) };
    let newest = decode_row(&value).and_then(|(_, bytes)| Message::decode(bytes));
    let newest_id = newest.map_err(|_| StoreError::Malformed { what: "message row" })?.message_id;
    Ok(newest_id > query.message_id && is_same_lane(newest_id, query.message_id))
}

/// Finds a stored message, and returns its id and sequence number. Returns zeros if it is not found. A query without a
/// `client_msg_no` searches by message id. A query with a `client_msg_no` and a payload ignores the id, because the
/// message may be stored under the id of an earlier attempt.
fn find_stored(db: &DataDb, query: &pb::StoredKey) -> Result<(i64, u64), RequestRefusal> {
    let channel_ref = query.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("query has no channel"))?;
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok((0, 0)) };
    if query.client_msg_no.is_empty() {
        let location = db
            .get(Cf::Idx, keys::idx_message_id(bucket, query.message_id))?
            .map(|value| decode_location(&value))
            .transpose()?;
        let in_channel =
            location.filter(|(channel_number, seq)| *channel_number == row.channel_number && *seq >= row.first_seq);
        return Ok(in_channel.map_or((0, 0), |(_, seq)| (query.message_id, seq)));
    }
    let channel_number = ChannelNumber(row.channel_number);
    let mut seqs = Vec::new();
    if let Some(payload) = &query.payload {
        let hash = ClientMsgHash::for_message(&query.from_uid, &query.client_msg_no, payload);
        let value = db.get(Cf::Idx, keys::idx_client_msg_no(bucket, channel_number, hash))?;
        seqs.extend(value.map(|value| decode_seq(&value)).transpose()?);
    } else {
        let prefix = keys::idx_client_msg_no_prefix(
            bucket,
            channel_number,
            ClientMsgHash::hash_msg_no(&query.from_uid, &query.client_msg_no),
        );
        for (_, value) in
            db.range(Cf::Idx, prefix, keys::prefix_end(&prefix), Direction::Forward, SAME_MSG_NO_ROWS_MAX)?
        {
            seqs.push(decode_seq(&value)?);
        }
    }
    for seq in seqs.into_iter().filter(|seq| *seq >= row.first_seq) {
        // Only the id and the index rows of a deleted message remain. If the query has a payload, the index lookup
        // above has already matched its hash.
        if let Some(message_id) = deleted_message_id(db, bucket, &row, seq)? {
            if query.payload.is_some() || message_id == query.message_id {
                return Ok((message_id, seq));
            }
            continue;
        }
        let Some(value) = db.get(Cf::Msg, keys::msg(bucket, channel_number, seq))? else { continue };
        let malformed = StoreError::Malformed { what: "message row" };
        let decoded = decode_row(&value).ok().and_then(|(_, bytes)| Some((Message::decode(bytes).ok()?, bytes)));
        let Some((message, bytes)) = decoded else { return Err(malformed.into()) };
        let is_match = match &query.payload {
            Some(payload) => original_payload_hash(&message, bytes)
                .map_or(*message.payload == **payload, |sent_hash| sent_hash == hash_payload(payload)),
            None => message.message_id == query.message_id,
        };
        if is_match && message.from_uid == query.from_uid && message.client_msg_no == query.client_msg_no {
            return Ok((message.message_id, seq));
        }
    }
    Ok((0, 0))
}
