//! Reads of metadata. All calls block: point reads may run anywhere, scans belong on a reader thread.

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::base_id;

use super::conversation::ConversationRow;
use super::keys::{self, ListPlace};
use super::offers::Offers;
use super::rows::{MemberRow, decode_owed};
use crate::channel::rows::decode_number;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, ROWS_MAX};

pub fn row(db: &DataDb, key: &pb::RowKey) -> Result<Option<Bytes>, Refusal> {
    Ok(db.get(Cf::Meta, keys::row(key)?)?)
}

pub fn contains(db: &DataDb, key: &pb::MemberKey) -> Result<bool, Refusal> {
    let list = key.list.as_ref().ok_or_else(|| Refusal::rejected("query has no list"))?;
    Ok(db.get(Cf::Meta, ListPlace::of(list)?.member(&key.member)?)?.is_some())
}

/// Exact number of members in a list.
pub fn count(db: &DataDb, list: &pb::ListKey) -> Result<u64, Refusal> {
    let row = db.get(Cf::Meta, ListPlace::of(list)?.count())?;
    Ok(row.map_or(Ok(0), |value| decode_number(&value))?)
}

/// Members of a list, sorted by key.
pub fn scan(db: &DataDb, request: &pb::ScanRequest) -> Result<pb::ScanReply, Refusal> {
    let list = request.list.as_ref().ok_or_else(|| Refusal::rejected("scan has no list"))?;
    let limit = check_limit(request.limit)?;
    let place = ListPlace::of(list)?;
    let prefix = place.members();
    let from = if request.after.is_empty() { prefix.clone() } else { above([&prefix, request.after.as_bytes()].concat()) };
    let (mut reply, mut fault) = (pb::ScanReply::default(), Ok(()));
    db.visit(Cf::Meta, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        if reply.members.len() == limit {
            reply.more = true;
            return false;
        }
        match member(key.get(prefix.len()..).unwrap_or_default(), value) {
            Ok(member) => reply.members.push(member),
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault?;
    Ok(reply)
}

fn member(uid: &[u8], value: &[u8]) -> Result<pb::Member, StoreError> {
    let row = MemberRow::decode(value)?;
    let uid = std::str::from_utf8(uid).map_err(|_| StoreError::Shape { what: "member key" })?;
    Ok(pb::Member { uid: uid.to_owned(), created_at_ms: row.created_at_ms, updated_at_ms: row.updated_at_ms })
}

pub fn conversation(db: &DataDb, key: &pb::ConversationKey) -> Result<Option<pb::Conversation>, Refusal> {
    let channel = key.channel.as_ref().ok_or_else(|| Refusal::rejected("query has no channel"))?;
    let value = db.get(Cf::Meta, keys::conversation(&key.uid, channel)?)?;
    let channel = || pb::ChannelRef { id: base_id(&channel.id).to_owned(), r#type: channel.r#type };
    Ok(value.map(|value| ConversationRow::decode(&value).map(|row| row.to_proto(channel()))).transpose()?)
}

/// Conversations of a user, sorted by key.
pub fn conversations(db: &DataDb, request: &pb::ConversationsRequest) -> Result<pb::ConversationsReply, Refusal> {
    let limit = check_limit(request.limit)?;
    let prefix = keys::conversations(&request.uid)?;
    let from = match &request.after {
        Some(channel) => above(keys::conversation(&request.uid, channel)?),
        None => prefix.clone(),
    };
    let (mut reply, mut fault) = (pb::ConversationsReply::default(), Ok(()));
    db.visit(Cf::Meta, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        if reply.conversations.len() == limit {
            reply.more = true;
            return false;
        }
        match one_conversation(key.get(prefix.len()..).unwrap_or_default(), value) {
            Ok(conversation) => reply.conversations.push(conversation),
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault?;
    Ok(reply)
}

fn one_conversation(channel: &[u8], value: &[u8]) -> Result<pb::Conversation, StoreError> {
    let (kind, id) = channel_of(channel)?;
    Ok(ConversationRow::decode(value)?.to_proto(pb::ChannelRef { id: id.to_owned(), r#type: kind.into() }))
}

/// Type and id of the channel in the key of a conversation. `channel`: the key without the prefix of the user.
pub(super) fn channel_of(channel: &[u8]) -> Result<(u8, &str), StoreError> {
    let shape = || StoreError::Shape { what: "conversation key" };
    let (kind, id) = channel.split_first().ok_or_else(shape)?;
    Ok((*kind, std::str::from_utf8(id).map_err(|_| shape())?))
}

/// Offline commands that were offered to a user.
pub fn offers(db: &DataDb, uid: &str) -> Result<Offers, Refusal> {
    let row = db.get(Cf::Meta, keys::offers(uid)?)?;
    Ok(row.map_or(Ok(Offers::default()), |value| Offers::decode(&value))?)
}

/// Pending conversation changes of the channels in some buckets.
pub fn owed(db: &DataDb, request: &pb::OwedRequest) -> Result<pb::OwedReply, Refusal> {
    let mut reply = pb::OwedReply::default();
    let mut bytes = 0;
    let mut fault = Ok(());
    for bucket in &request.buckets {
        let bucket = u16::try_from(*bucket).ok().and_then(Bucket::from_index);
        let prefix = keys::owed_in(bucket.ok_or_else(|| Refusal::rejected("bucket is out of range"))?);
        db.visit(Cf::Meta, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            bytes += value.len();
            reply.more = !reply.owed.is_empty() && bytes > ANSWER_BYTES_MAX;
            if reply.more {
                return false;
            }
            let index = key.last_chunk().map(|index| u64::from_be_bytes(*index)).ok_or(StoreError::Shape { what: "owed key" });
            match index.and_then(|index| Ok((index, decode_owed(value)?))) {
                Ok((index, all)) => reply.owed.extend(all.into_iter().map(|owe| pb::Owed { index, owe: Some(owe) })),
                Err(error) => fault = Err(error),
            }
            fault.is_ok()
        })?;
        std::mem::replace(&mut fault, Ok(()))?;
        if reply.more {
            break;
        }
    }
    Ok(reply)
}

/// Checks the maximum number of rows in an answer.
fn check_limit(limit: u32) -> Result<usize, Refusal> {
    if limit == 0 || limit > ROWS_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    Ok(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// The next possible key after `key`.
fn above(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}
