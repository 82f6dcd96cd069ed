//! Reads of metadata. All calls block: point reads may run anywhere, scans belong on a reader thread.

use bytes::Bytes;
use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::strip_cmd_suffix;

use super::command_syncs::UnackedCommandSyncs;
use super::conversation::ConversationRow;
use super::keys::{self, ListKeys};
use super::member_changes;
use super::rows::{MemberRow, decode_pending_updates};
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};
use crate::messages::rows::decode_number;

pub fn row(db: &DataDb, key: &pb::RowKey) -> Result<Option<Bytes>, RequestRefusal> {
    Ok(db.get(Cf::Meta, keys::row(key)?)?)
}

pub fn is_member(db: &DataDb, key: &pb::MemberKey) -> Result<bool, RequestRefusal> {
    let list = key.list.as_ref().ok_or_else(|| RequestRefusal::rejected("query has no list"))?;
    Ok(db.get(Cf::Meta, ListKeys::new(list)?.member_key(&key.member)?)?.is_some())
}

/// Exact number of members in a list.
pub fn member_count(db: &DataDb, list: &pb::ListKey) -> Result<u64, RequestRefusal> {
    let row = db.get(Cf::Meta, ListKeys::new(list)?.count_key())?;
    Ok(row.map_or(Ok(0), |value| decode_number(&value))?)
}

/// Members of a list, sorted by key.
pub fn scan_members(db: &DataDb, request: &pb::ScanRequest) -> Result<pb::ScanReply, RequestRefusal> {
    let list = request.list.as_ref().ok_or_else(|| RequestRefusal::rejected("scan has no list"))?;
    let limit = check_limit(request.limit)?;
    let list_keys = ListKeys::new(list)?;
    let prefix = list_keys.members_prefix();
    let from =
        if request.after.is_empty() { prefix.clone() } else { key_after([&prefix, request.after.as_bytes()].concat()) };
    let mut reply = pb::ScanReply::default();
    let mut outcome = Ok(());
    db.scan(Cf::Meta, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        if reply.members.len() == limit {
            reply.more = true;
            return false;
        }
        match decode_member(key.get(prefix.len()..).unwrap_or_default(), value) {
            Ok(member) => reply.members.push(member),
            Err(error) => outcome = Err(error),
        }
        outcome.is_ok()
    })?;
    outcome?;
    if !reply.more
        && let Some(message) = &request.changes_after
    {
        reply.changes = member_changes::read_after(db, message)?;
    }
    Ok(reply)
}

fn decode_member(uid: &[u8], value: &[u8]) -> Result<pb::Member, StoreError> {
    let row = MemberRow::decode(value)?;
    let uid = std::str::from_utf8(uid).map_err(|_| StoreError::Malformed { what: "member key" })?;
    Ok(pb::Member { uid: uid.to_owned(), created_at_ms: row.created_at_ms, updated_at_ms: row.updated_at_ms })
}

pub fn conversation(db: &DataDb, key: &pb::ConversationKey) -> Result<Option<pb::Conversation>, RequestRefusal> {
    let channel = key.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("query has no channel"))?;
    let Some(value) = db.get(Cf::Meta, keys::conversation(&key.uid, channel)?)? else { return Ok(None) };
    let base_channel = pb::ChannelRef { id: strip_cmd_suffix(&channel.id).to_owned(), r#type: channel.r#type };
    Ok(Some(ConversationRow::decode(&value)?.to_proto(base_channel)))
}

/// Conversations of a user, sorted by key.
pub fn conversations(
    db: &DataDb,
    request: &pb::ConversationsRequest,
) -> Result<pb::ConversationsReply, RequestRefusal> {
    let limit = check_limit(request.limit)?;
    let mut conversations = Vec::new();
    let mut row_count = 0;
    scan_conversations(db, &request.uid, request.after.as_ref(), |channel_type, id, row| {
        row_count += 1;
        let is_wanted = !request.only_with_settings || !row.settings.is_empty();
        if row_count == limit || row_count < limit && is_wanted {
            conversations.push(row.to_proto(pb::ChannelRef { id: id.to_owned(), r#type: channel_type.into() }));
        }
        Ok(row_count <= limit)
    })?;
    Ok(pb::ConversationsReply { conversations, more: row_count > limit })
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::ConversationsRequest {
    type Reply = pb::ConversationsReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        conversations(db, self)
    }
}

/// Passes the type and id of the channel, and the row of each conversation after `after` to `visit`, until it returns
/// false.
pub(super) fn scan_conversations(
    db: &DataDb,
    uid: &str,
    after: Option<&pb::ChannelRef>,
    mut visit: impl FnMut(u8, &str, ConversationRow) -> Result<bool, RequestRefusal>,
) -> Result<(), RequestRefusal> {
    let prefix = keys::conversations_prefix(uid)?;
    let from = after.map(|channel| keys::conversation(uid, channel).map(key_after)).transpose()?;
    let mut decode_and_visit = |key: &[u8], value: &[u8]| {
        let (channel_type, id) = decode_channel(key.get(prefix.len()..).unwrap_or_default())?;
        visit(channel_type, id, ConversationRow::decode(value)?)
    };
    let mut outcome = Ok(true);
    let from = from.as_ref().unwrap_or(&prefix);
    db.scan(Cf::Meta, from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        outcome = decode_and_visit(key, value);
        matches!(outcome, Ok(true))
    })?;
    outcome.map(drop)
}

/// Type and id of the channel in the key of a conversation. `key_suffix`: the key without the prefix of the user.
pub(super) fn decode_channel(key_suffix: &[u8]) -> Result<(u8, &str), StoreError> {
    let malformed = || StoreError::Malformed { what: "conversation key" };
    let (channel_type, id) = key_suffix.split_first().ok_or_else(malformed)?;
    Ok((*channel_type, std::str::from_utf8(id).map_err(|_| malformed())?))
}

/// Syncs of offline commands that a user has not acknowledged.
pub fn unacked_command_syncs(db: &DataDb, uid: &str) -> Result<UnackedCommandSyncs, RequestRefusal> {
    let row = db.get(Cf::Meta, keys::unacked_command_syncs(uid)?)?;
    Ok(row.map_or(Ok(UnackedCommandSyncs::default()), |value| UnackedCommandSyncs::decode(&value))?)
}

/// Pending conversation changes of the channels in some buckets.
pub fn pending_updates(
    db: &DataDb,
    request: &pb::PendingUpdatesRequest,
) -> Result<pb::PendingUpdatesReply, RequestRefusal> {
    let mut reply = pb::PendingUpdatesReply::default();
    let mut bytes = 0;
    let mut outcome = Ok(());
    for bucket in &request.buckets {
        let bucket = u16::try_from(*bucket).ok().and_then(Bucket::from_index);
        let prefix =
            keys::pending_updates_prefix(bucket.ok_or_else(|| RequestRefusal::rejected("bucket is out of range"))?);
        db.scan(Cf::Meta, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            bytes += value.len();
            reply.more = !reply.updates.is_empty() && bytes > RESPONSE_BYTES_MAX;
            if reply.more {
                return false;
            }
            let index = key
                .last_chunk()
                .map(|index| u64::from_be_bytes(*index))
                .ok_or(StoreError::Malformed { what: "owed key" });
            match index.and_then(|index| Ok((index, decode_pending_updates(value)?))) {
                Ok((index, updates)) => reply
                    .updates
                    .extend(updates.into_iter().map(|update| pb::PendingUpdate { index, update: Some(update) })),
                Err(error) => outcome = Err(error),
            }
            outcome.is_ok()
        })?;
        std::mem::replace(&mut outcome, Ok(()))?;
        if reply.more {
            break;
        }
    }
    Ok(reply)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::PendingUpdatesRequest {
    type Reply = pb::PendingUpdatesReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        pending_updates(db, self)
    }
}

/// Checks the maximum number of rows in an answer.
fn check_limit(limit: u32) -> Result<usize, RequestRefusal> {
    if limit == 0 || limit > ROWS_PER_READ_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    Ok(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// The next possible key after `key`.
pub(super) fn key_after(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}
