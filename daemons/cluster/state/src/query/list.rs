//! Lists the channels of a bucket, and the rows of a table.

use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::{CMD_SUFFIX, strip_cmd_suffix};

use super::sorted_scan::{self, BucketRange};
use super::{by_age, by_id, import_claims};
use crate::error::RequestRefusal;
use crate::limits::{RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX};
use crate::metadata::keys::{self, ListKeys};

/// Number of kinds of rows in which a channel can appear. The kind is part of a page cursor.
pub(super) const ROW_KINDS: u8 = 3;
/// The channel's row in the message log.
pub(super) const ROW_KIND_LOG: u8 = 0;
const ROW_KIND_SUBSCRIBER_COUNT: u8 = 1;
pub(super) const ROW_KIND_SETTINGS: u8 = 2;

/// Channel type and id.
pub(super) type TypeAndId = (u8, String);

/// Channels of a bucket, without duplicates. [`super::list_by_activity`] lists them by their newest message.
pub fn list_channels(db: &DataDb, request: &pb::ChannelsRequest) -> Result<pb::ChannelsReply, RequestRefusal> {
    let (bucket, limit) = check_bucket_and_limit(request.bucket, request.limit)?;
    if request.claimed {
        return import_claims::list_claimed_by_import(db, request, bucket, limit);
    }
    if request.last_bucket.is_some() || !request.prefix.is_empty() {
        let buckets = BucketRange::new(bucket, request.last_bucket)?;
        if let Some(page) = request.by_age {
            return by_age::list_channels(db, request, &buckets, page, limit);
        }
        return by_id::list_channels(db, request, &buckets, limit);
    }
    let (first_row_kind, mut after) = match request.after.split_first() {
        Some((row_kind, key)) => (*row_kind, Some(key.to_vec())),
        None => (0, None),
    };
    let mut reply = pb::ChannelsReply::default();
    for row_kind in first_row_kind..ROW_KINDS {
        let (cf, prefix) = row_kind_prefix(bucket, row_kind);
        let from = after
            .take()
            .filter(|key| key.starts_with(&prefix))
            .map_or_else(|| prefix.clone(), |key| [&key[..], &[0]].concat());
        let mut result = Ok(());
        db.scan(cf, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, _| {
            match decode_unique_channel(db, bucket, row_kind, key.get(prefix.len()..).unwrap_or_default()) {
                Ok(Some((channel_type, id))) => {
                    reply.channels.push(pb::ChannelRef { id, r#type: u32::from(channel_type) })
                }
                Ok(None) => {}
                Err(refusal) => result = Err(refusal),
            }
            if reply.channels.len() == limit {
                reply.next = [&[row_kind], key].concat();
            }
            result.is_ok() && reply.next.is_empty()
        })?;
        result?;
        if !reply.next.is_empty() {
            break;
        }
    }
    Ok(reply)
}

/// Column family and key prefix of the rows of one kind, see [`ROW_KINDS`].
pub(super) fn row_kind_prefix(bucket: Bucket, row_kind: u8) -> (Cf, Vec<u8>) {
    match row_kind {
        ROW_KIND_LOG => (Cf::Chan, bucket.index().to_be_bytes().to_vec()),
        ROW_KIND_SUBSCRIBER_COUNT => (Cf::Meta, keys::subscriber_counts_prefix(bucket)),
        _ => (Cf::Meta, keys::table_prefix(bucket, store_keys::MetaTable::ChannelInfo)),
    }
}

/// Returns the channel of a key. `key`: the key without its prefix. `None`: the key is a duplicate, because the channel
/// also appears in an earlier kind of row, or because this is the command log of a channel that also has a normal log.
pub(super) fn decode_unique_channel(
    db: &DataDb,
    bucket: Bucket,
    row_kind: u8,
    key: &[u8],
) -> Result<Option<TypeAndId>, RequestRefusal> {
    let found = match row_kind {
        ROW_KIND_LOG => key.split_first().map(|(channel_type, id)| (*channel_type, id)),
        ROW_KIND_SUBSCRIBER_COUNT => {
            key.split_first().and_then(|(channel_type, id)| Some((*channel_type, id.get(2..)?)))
        }
        _ => keys::decode_row_key(key).and_then(|(id, sub_id)| Some((u8::try_from(sub_id).ok()?, id.as_bytes()))),
    };
    let (channel_type, id) = found
        .and_then(|(channel_type, id)| Some((channel_type, std::str::from_utf8(id).ok()?)))
        .ok_or_else(malformed_channel_key)?;
    let has_channel_row =
        |id: &str| db.get(Cf::Chan, store_keys::chan(bucket, channel_type, id.as_bytes())).map(|row| row.is_some());
    let base = strip_cmd_suffix(id);
    let is_duplicate = match row_kind {
        ROW_KIND_LOG => base != id && has_channel_row(base)?,
        _ => {
            has_channel_row(base)?
                || has_channel_row(&format!("{base}{CMD_SUFFIX}"))?
                || row_kind == ROW_KIND_SETTINGS && has_subscribers(db, channel_type, base)?
        }
    };
    if is_duplicate || base.is_empty() {
        return Ok(None);
    }
    Ok(Some((channel_type, base.to_owned())))
}

pub(super) fn malformed_channel_key() -> StoreError {
    StoreError::Malformed { what: "key of a channel" }
}

fn has_subscribers(db: &DataDb, channel_type: u8, id: &str) -> Result<bool, RequestRefusal> {
    let channel = Some(pb::ChannelRef { id: id.to_owned(), r#type: u32::from(channel_type) });
    let list = ListKeys::new(&pb::ListKey { list: pb::List::Subscribers.into(), channel })?;
    Ok(db.get(Cf::Meta, list.count_key())?.is_some())
}

/// Rows of a table in one bucket.
pub fn list_rows(db: &DataDb, request: &pb::RowsRequest) -> Result<pb::RowsReply, RequestRefusal> {
    let (bucket, limit) = check_bucket_and_limit(request.bucket, request.limit)?;
    let table = keys::row_table(request.table())?;
    if request.last_bucket.is_some() || !request.prefix.is_empty() {
        return sorted_scan::list_rows(db, request, &BucketRange::new(bucket, request.last_bucket)?, limit);
    }
    let prefix = keys::table_prefix(bucket, table);
    let from = match &request.after {
        Some(key) => [&keys::row(&pb::RowKey { table: request.table, ..key.clone() })?[..], &[0]].concat(),
        None => prefix.clone(),
    };
    let mut reply = pb::RowsReply::default();
    let mut bytes = 0;
    let mut result = Ok(());
    db.scan(Cf::Meta, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        bytes += key.len() + value.len();
        reply.more = reply.rows.len() == limit || !reply.rows.is_empty() && bytes > RESPONSE_BYTES_MAX;
        if reply.more {
            return false;
        }
        match keys::decode_row_key(key.get(prefix.len()..).unwrap_or_default()) {
            Some((id, sub_id)) => {
                let key = Some(pb::RowKey { table: request.table, id: id.to_owned(), sub: sub_id });
                reply.rows.push(pb::PutRow { key, value: value.to_vec() });
            }
            None => result = Err(StoreError::Malformed { what: "row key" }),
        }
        result.is_ok()
    })?;
    result?;
    Ok(reply)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::RowsRequest {
    type Reply = pb::RowsReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        list_rows(db, self)
    }
}

pub(super) fn parse_bucket(index: u32) -> Result<Bucket, RequestRefusal> {
    u16::try_from(index)
        .ok()
        .and_then(Bucket::from_index)
        .ok_or_else(|| RequestRefusal::rejected("bucket is out of range"))
}

pub(super) fn check_bucket_and_limit(bucket: u32, limit: u32) -> Result<(Bucket, usize), RequestRefusal> {
    let bucket = parse_bucket(bucket)?;
    if limit == 0 || limit > ROWS_PER_READ_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    Ok((bucket, usize::try_from(limit).unwrap_or(usize::MAX)))
}
