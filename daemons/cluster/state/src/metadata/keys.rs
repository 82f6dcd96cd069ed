//! Keys of the `meta` rows. This module builds the primary key, and `wk_store::keys::meta` adds bucket and table.
//! Golden vectors: `testdata/rows/v1`.

use wk_proto::cluster::v1 as pb;
use wk_store::keys::{MetaTable, meta, meta_decode};
use wk_store::{ListKind, StoreError};
use wk_types::Bucket;
use wk_types::channel::strip_cmd_suffix;
use wk_types::limits::ID_BYTES_MAX;

use crate::error::RequestRefusal;
use crate::limits::CHANNEL_ID_BYTES_MAX;
use crate::messages::read::channel_type;

/// Bucket of a routing id.
pub fn bucket(routing_id: &str) -> Bucket {
    Bucket::for_key(strip_cmd_suffix(routing_id))
}

/// Key of a row.
///
/// # Errors
/// The table is unknown, or the id is empty or too long.
pub fn row(key: &pb::RowKey) -> Result<Vec<u8>, RequestRefusal> {
    let table = row_table(key.table())?;
    let mut primary_key = Vec::with_capacity(6 + key.id.len());
    put_id(&mut primary_key, &key.id)?;
    primary_key.extend_from_slice(&key.sub.to_be_bytes());
    Ok(meta(bucket(&key.id), table, &primary_key))
}

/// Stored table with the rows of a table of the protocol.
///
/// # Errors
/// The table has no rows of its own.
pub fn row_table(table: pb::Table) -> Result<MetaTable, RequestRefusal> {
    match table {
        pb::Table::Unspecified | pb::Table::Restricted => Err(RequestRefusal::rejected("unknown table")),
        pb::Table::User => Ok(MetaTable::Users),
        pb::Table::Device => Ok(MetaTable::Devices),
        pb::Table::ChannelInfo => Ok(MetaTable::ChannelInfo),
        pb::Table::System => Ok(MetaTable::System),
        pb::Table::Retention => Ok(MetaTable::Retention),
        pb::Table::Stream => Ok(MetaTable::Streams),
    }
}

fn list_table(list: pb::List) -> Result<MetaTable, RequestRefusal> {
    match list {
        pb::List::Unspecified => Err(RequestRefusal::rejected("unknown list")),
        pb::List::Subscribers => Ok(MetaTable::Subscribers),
        pb::List::Deny => Ok(MetaTable::DenyList),
        pb::List::Allow => Ok(MetaTable::AllowList),
        pb::List::SystemUids => Ok(MetaTable::SystemUids),
        pb::List::Plugins => Ok(MetaTable::PluginBindings),
        pb::List::OpenStreams => Ok(MetaTable::OpenStreams),
    }
}

/// Prefix of the keys of a table's rows in one bucket.
pub fn table_prefix(bucket: Bucket, table: MetaTable) -> Vec<u8> {
    meta(bucket, table, &[])
}

/// Table of a list that can be sorted by age. `None`: its rows are in another column family.
pub fn table_of_list(list: ListKind) -> Option<pb::Table> {
    match list {
        ListKind::ChannelLogs => None,
        ListKind::Users => Some(pb::Table::User),
        ListKind::Devices => Some(pb::Table::Device),
        ListKind::ChannelSettings | ListKind::Restricted => Some(pb::Table::ChannelInfo),
    }
}

/// Returns the [`ListKind`] to which the row with this key always belongs, and the bucket of the key. The result is
/// never [`ListKind::Restricted`], because a row belongs to that list only while it has a ban or mute.
pub fn list_of_key(key: &[u8]) -> Option<(ListKind, Bucket)> {
    let (bucket, table, _) = meta_decode(key)?;
    for list in ListKind::ALL {
        if list != ListKind::Restricted && table_of_list(list).map(i32::from) == Some(i32::from(table)) {
            return Some((list, bucket));
        }
    }
    None
}

/// Decodes the id and the sub number in a row's key. `key`: the key without the prefix of its table.
pub fn decode_row_key(key: &[u8]) -> Option<(&str, u32)> {
    let (id, sub_id) = key.get(2..)?.split_last_chunk()?;
    Some((std::str::from_utf8(id).ok()?, u32::from_be_bytes(*sub_id)))
}

/// Narrows a channel type that was read from the database.
pub fn stored_channel_type(value: u32) -> Result<u8, StoreError> {
    u8::try_from(value).map_err(|_| StoreError::Malformed { what: "channel type" })
}

/// Prefix of the keys of subscriber counts in one bucket. After it come channel type, length of the id, and id.
pub fn subscriber_counts_prefix(bucket: Bucket) -> Vec<u8> {
    meta(bucket, MetaTable::Counts, &[pb::List::Subscribers as u8])
}

/// Keys of a list: bucket, list, channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListKeys {
    bucket: Bucket,
    table: MetaTable,
    /// Number of the list in the protocol.
    list: u8,
    encoded_channel: Vec<u8>,
}

impl ListKeys {
    /// Finds the keys of a list.
    ///
    /// # Errors
    /// The list is unknown, or the channel is invalid.
    pub fn new(key: &pb::ListKey) -> Result<Self, RequestRefusal> {
        let table = list_table(key.list())?;
        let list = u8::try_from(key.list).map_err(|_| RequestRefusal::rejected("unknown list"))?;
        let channel = key.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("list has no channel"))?;
        let mut bytes = Vec::with_capacity(3 + channel.id.len());
        bytes.push(channel_type(channel)?);
        if key.list() == pb::List::SystemUids && channel.id.is_empty() {
            bytes.extend_from_slice(&[0, 0]);
        } else {
            put_id(&mut bytes, &channel.id)?;
        }
        Ok(Self { bucket: bucket(&channel.id), table, list, encoded_channel: bytes })
    }

    pub fn bucket(&self) -> Bucket {
        self.bucket
    }

    /// Prefix of the members' keys. The key of a member is the prefix and its uid.
    pub fn members_prefix(&self) -> Vec<u8> {
        meta(self.bucket, self.table, &self.encoded_channel)
    }

    /// Key of a member.
    ///
    /// # Errors
    /// The uid is empty or too long.
    pub fn member_key(&self, uid: &str) -> Result<Vec<u8>, RequestRefusal> {
        let mut key = self.members_prefix();
        key.extend_from_slice(check_uid(uid)?.as_bytes());
        Ok(key)
    }

    /// Key of the row with the number of members.
    pub fn count_key(&self) -> Vec<u8> {
        let mut primary_key = vec![self.list];
        primary_key.extend_from_slice(&self.encoded_channel);
        meta(self.bucket, MetaTable::Counts, &primary_key)
    }
}

/// Prefix of the keys of a user's conversations. The rest of a key identifies the channel, see [`conversation`].
///
/// # Errors
/// The uid is empty or too long.
pub fn conversations_prefix(uid: &str) -> Result<Vec<u8>, RequestRefusal> {
    uid_key(MetaTable::Conversations, uid)
}

/// Key of one conversation. A command channel shares the conversation of its base channel.
///
/// # Errors
/// The uid or the channel is invalid.
pub fn conversation(uid: &str, channel: &pb::ChannelRef) -> Result<Vec<u8>, RequestRefusal> {
    let mut key = conversations_prefix(uid)?;
    key.push(channel_type(channel)?);
    key.extend_from_slice(check_id(strip_cmd_suffix(&channel.id))?.as_bytes());
    Ok(key)
}

/// Key of the row with the unacknowledged syncs of a user.
///
/// # Errors
/// The uid is empty or too long.
pub fn unacked_command_syncs(uid: &str) -> Result<Vec<u8>, RequestRefusal> {
    uid_key(MetaTable::CommandSyncs, uid)
}

/// Prefix of the keys of all pending conversation changes in a bucket.
pub fn pending_updates_prefix(bucket: Bucket) -> Vec<u8> {
    meta(bucket, MetaTable::PendingUpdates, &[])
}

/// Key of a channel's pending conversation changes from the log entry `index`.
///
/// # Errors
/// The channel is invalid.
pub fn pending_update(channel: &pb::ChannelRef, index: u64) -> Result<Vec<u8>, RequestRefusal> {
    channel_key(MetaTable::PendingUpdates, channel, &[index])
}

/// Key that consists of a base channel and numbers.
pub(super) fn channel_key(
    table: MetaTable,
    channel: &pb::ChannelRef,
    numbers: &[u64],
) -> Result<Vec<u8>, RequestRefusal> {
    let id = strip_cmd_suffix(&channel.id);
    let mut primary_key = vec![channel_type(channel)?];
    put_id(&mut primary_key, id)?;
    primary_key.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    Ok(meta(bucket(id), table, &primary_key))
}

fn uid_key(table: MetaTable, uid: &str) -> Result<Vec<u8>, RequestRefusal> {
    check_uid(uid)?;
    let mut primary_key = Vec::with_capacity(2 + uid.len());
    put_id(&mut primary_key, uid)?;
    Ok(meta(bucket(uid), table, &primary_key))
}

/// Checks a uid, and returns it.
///
/// # Errors
/// The uid is empty or too long.
pub fn check_uid(uid: &str) -> Result<&str, RequestRefusal> {
    if uid.is_empty() {
        return Err(RequestRefusal::rejected("uid is empty"));
    }
    if uid.len() > ID_BYTES_MAX { Err(RequestRefusal::too_large("uid is too long")) } else { Ok(uid) }
}

pub(super) fn put_id(out: &mut Vec<u8>, id: &str) -> Result<(), RequestRefusal> {
    let len = u16::try_from(check_id(id)?.len()).map_err(|_| RequestRefusal::too_large("id is too long"))?;
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(id.as_bytes());
    Ok(())
}

fn check_id(id: &str) -> Result<&str, RequestRefusal> {
    if id.is_empty() {
        return Err(RequestRefusal::rejected("id is empty"));
    }
    if id.len() > CHANNEL_ID_BYTES_MAX { Err(RequestRefusal::too_large("id is too long")) } else { Ok(id) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_tables_follow_the_numbers_of_the_protocol() {
        for number in 0..=u8::MAX {
            if let Ok(Ok(table)) = pb::Table::try_from(i32::from(number)).map(row_table) {
                assert_eq!(table as u8, number, "{table:?}");
            }
            if let Ok(Ok(table)) = pb::List::try_from(i32::from(number)).map(list_table) {
                assert_eq!(table as u8, 0x10 + number, "{table:?}");
            }
        }
    }
}
