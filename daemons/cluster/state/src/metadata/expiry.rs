//! Finds metadata that has expired: conversations of users who are no members, and old changes of members. All calls
//! block.

use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Membership;
use wk_store::keys::{MetaTable, meta, meta_decode, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_types::channel::{Recipients, recipients};
use wk_types::{Bucket, ChannelType};

use super::conversation::ConversationRow;
use super::{member_changes, read};
use crate::error::RequestRefusal;
use crate::limits::EXPIRED_ROWS_MAX;

/// Commands that remove the changes of members from before `before_ms`.
pub fn member_changes(db: &DataDb, bucket: Bucket, before_ms: i64) -> Result<Vec<pb::Command>, RequestRefusal> {
    scan(db, bucket, MetaTable::MemberChanges, |key, value| {
        let (time_ms, change) = member_changes::decode(value)?;
        if time_ms >= before_ms {
            return Ok(None);
        }
        Ok(Some(expire_command(&change.channel.unwrap_or_default().id, key, None)))
    })
}

/// Commands that remove the conversations of non-members that last changed before `before_ms`: tombstones, and rows
/// that earlier releases have left behind. Rows that have only an ended mute are removed too.
pub fn conversations(db: &DataDb, bucket: Bucket, before_ms: i64) -> Result<Vec<pb::Command>, RequestRefusal> {
    scan(db, bucket, MetaTable::Conversations, |key, value| {
        let row = ConversationRow::decode(value)?;
        if row.updated_at_ms >= before_ms || matches!(row.membership, Membership::Member | Membership::Denied) {
            return Ok(None);
        }
        let (uid, channel) = split_uid(key).ok_or(StoreError::Malformed { what: "conversation key" })?;
        let (channel_type, id) = read::decode_channel(channel)?;
        let is_expired = row.membership == Membership::Left
            || row.has_only_settings() && !row.settings.has_effect_at(before_ms)
            || is_stranger(db, uid, ChannelType(channel_type), id)?;
        Ok(is_expired.then(|| expire_command(uid, key, Some(value))))
    })
}

/// Checks that a command names a row of this bucket that can expire.
pub(super) fn check(expire: &pb::ExpireRow, bucket: Bucket) -> Result<(), RequestRefusal> {
    match meta_decode(&expire.key).map(|(bucket, table, _)| (bucket, MetaTable::from_byte(table))) {
        Some((row_bucket, Some(MetaTable::Conversations | MetaTable::MemberChanges))) if row_bucket == bucket => Ok(()),
        _ => Err(RequestRefusal::rejected("row cannot expire, or does not belong to the routing id")),
    }
}

/// Whether only members may have a conversation with the channel, and the user is none.
fn is_stranger(db: &DataDb, uid: &str, kind: ChannelType, id: &str) -> Result<bool, RequestRefusal> {
    let recipients = recipients(kind, id);
    if kind.has_optional_members() || recipients.names(uid) || matches!(recipients, Recipients::Fixed(_)) {
        return Ok(false);
    }
    let channel = Some(pb::ChannelRef { id: id.to_owned(), r#type: kind.0.into() });
    let list = Some(pb::ListKey { list: pb::List::Subscribers.into(), channel });
    Ok(!read::is_member(db, &pb::MemberKey { list, member: uid.to_owned() })?)
}

/// Splits the key of a conversation into the uid and the encoded channel.
fn split_uid(key: &[u8]) -> Option<(&str, &[u8])> {
    let (len, rest) = meta_decode(key)?.2.split_first_chunk()?;
    let (uid, channel) = rest.split_at_checked(u16::from_be_bytes(*len).into())?;
    Some((std::str::from_utf8(uid).ok()?, channel))
}

fn expire_command(routing_id: &str, key: &[u8], expected_value: Option<&[u8]>) -> pb::Command {
    let expire = pb::ExpireRow { key: key.to_vec(), expected_value: expected_value.map(<[u8]>::to_vec) };
    pb::Command { routing_id: routing_id.to_owned(), change: Some(pb::command::Change::ExpireRow(expire)) }
}

fn scan(
    db: &DataDb,
    bucket: Bucket,
    table: MetaTable,
    to_command: impl Fn(&[u8], &[u8]) -> Result<Option<pb::Command>, RequestRefusal>,
) -> Result<Vec<pb::Command>, RequestRefusal> {
    let prefix = meta(bucket, table, &[]);
    let mut commands = Vec::new();
    db.without_cache_fill().scan(Cf::Meta, &prefix, &prefix_end(&prefix), Direction::Forward, |key, value| {
        commands.extend(to_command(key, value).transpose());
        commands.len() < EXPIRED_ROWS_MAX
    })?;
    commands.into_iter().collect()
}
