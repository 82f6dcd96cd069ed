//! Lists the channels of a bucket, and the rows of a table.

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::{CMD_SUFFIX, base_id};

use super::sorted::{self, Buckets};
use super::{by_age, by_id, claimed};
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, ROWS_MAX};
use crate::shard::keys::{self, ListPlace};

/// Number of *places*: kinds of rows in which a channel can appear. Place 0 is the row of its log, 1 its subscriber count, and 2 its settings.
pub(super) const PLACES: u8 = 3;

/// Channel type and id.
pub(super) type Channel = (u8, String);

/// Channels of a bucket, without duplicates. [`super::latest`] lists them by their newest message.
pub fn channels(db: &DataDb, request: &pb::ChannelsRequest) -> Result<pb::ChannelsReply, Refusal> {
    let (bucket, limit) = check(request.bucket, request.limit)?;
    if request.claimed {
        return claimed::channels(db, request, bucket, limit);
    }
    if request.through.is_some() || !request.prefix.is_empty() {
        let buckets = Buckets::new(bucket, request.through)?;
        if let Some(page) = request.by_age {
            return by_age::channels(db, request, &buckets, page, limit);
        }
        return by_id::channels(db, request, &buckets, limit);
    }
    let (first, mut after) = match request.after.split_first() {
        Some((place, key)) => (*place, Some(key.to_vec())),
        None => (0, None),
    };
    let mut reply = pb::ChannelsReply::default();
    for place in first..PLACES {
        let (cf, prefix) = range(bucket, place);
        let from = after.take().filter(|key| key.starts_with(&prefix)).map_or_else(|| prefix.clone(), |key| [&key[..], &[0]].concat());
        let mut fault = Ok(());
        db.visit(cf, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, _| {
            match fresh(db, bucket, place, key.get(prefix.len()..).unwrap_or_default()) {
                Ok(Some((kind, id))) => reply.channels.push(pb::ChannelRef { id, r#type: u32::from(kind) }),
                Ok(None) => {}
                Err(refusal) => fault = Err(refusal),
            }
            if reply.channels.len() == limit {
                reply.next = [&[place], key].concat();
            }
            fault.is_ok() && reply.next.is_empty()
        })?;
        fault?;
        if !reply.next.is_empty() {
            break;
        }
    }
    Ok(reply)
}

/// Column family and key prefix of the rows of a place, see [`PLACES`].
pub(super) fn range(bucket: Bucket, place: u8) -> (Cf, Vec<u8>) {
    match place {
        0 => (Cf::Chan, bucket.index().to_be_bytes().to_vec()),
        1 => (Cf::Meta, keys::subscriber_counts(bucket)),
        _ => (Cf::Meta, keys::table(bucket, pb::Table::ChannelInfo)),
    }
}

/// Returns the channel of a key. `key`: the key without its prefix. `None`: the key is a duplicate, because the channel also appears in an earlier
/// place, or because this is the command log of a channel that also has a normal log.
pub(super) fn fresh(db: &DataDb, bucket: Bucket, place: u8, key: &[u8]) -> Result<Option<Channel>, Refusal> {
    let shape = || StoreError::Shape { what: "key of a channel" };
    let found = match place {
        0 => key.split_first().map(|(kind, id)| (*kind, id)),
        1 => key.split_first().and_then(|(kind, id)| Some((*kind, id.get(2..)?))),
        _ => keys::row_decode(key).and_then(|(id, sub)| Some((u8::try_from(sub).ok()?, id.as_bytes()))),
    };
    let (kind, id) = found.and_then(|(kind, id)| Some((kind, std::str::from_utf8(id).ok()?))).ok_or_else(shape)?;
    let has_log = |id: &str| db.get(Cf::Chan, store_keys::chan(bucket, kind, id.as_bytes())).map(|row| row.is_some());
    let base = base_id(id);
    let known = match place {
        0 => base != id && has_log(base)?,
        _ => has_log(base)? || has_log(&format!("{base}{CMD_SUFFIX}"))? || place == 2 && has_subscribers(db, kind, base)?,
    };
    Ok((!known && !base.is_empty()).then(|| (kind, base.to_owned())))
}

fn has_subscribers(db: &DataDb, kind: u8, id: &str) -> Result<bool, Refusal> {
    let channel = Some(pb::ChannelRef { id: id.to_owned(), r#type: u32::from(kind) });
    let list = ListPlace::of(&pb::ListKey { list: pb::List::Subscribers.into(), channel })?;
    Ok(db.get(Cf::Meta, list.count())?.is_some())
}

/// Rows of a table in one bucket.
pub fn rows(db: &DataDb, request: &pb::RowsRequest) -> Result<pb::RowsReply, Refusal> {
    let (bucket, limit) = check(request.bucket, request.limit)?;
    if matches!(request.table(), pb::Table::Unspecified | pb::Table::Barred) {
        return Err(Refusal::rejected("unknown table"));
    }
    if request.through.is_some() || !request.prefix.is_empty() {
        return sorted::rows(db, request, &Buckets::new(bucket, request.through)?, limit);
    }
    let prefix = keys::table(bucket, request.table());
    let from = match &request.after {
        Some(key) => [&keys::row(&pb::RowKey { table: request.table, ..key.clone() })?[..], &[0]].concat(),
        None => prefix.clone(),
    };
    let mut reply = pb::RowsReply::default();
    let mut bytes = 0;
    let mut fault = Ok(());
    db.visit(Cf::Meta, &from, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        bytes += key.len() + value.len();
        reply.more = reply.rows.len() == limit || !reply.rows.is_empty() && bytes > ANSWER_BYTES_MAX;
        if reply.more {
            return false;
        }
        match keys::row_decode(key.get(prefix.len()..).unwrap_or_default()) {
            Some((id, sub)) => {
                let key = Some(pb::RowKey { table: request.table, id: id.to_owned(), sub });
                reply.rows.push(pb::PutRow { key, value: value.to_vec() });
            }
            None => fault = Err(StoreError::Shape { what: "row key" }),
        }
        fault.is_ok()
    })?;
    fault?;
    Ok(reply)
}

pub(super) fn bucket_of(index: u32) -> Result<Bucket, Refusal> {
    u16::try_from(index).ok().and_then(Bucket::from_index).ok_or_else(|| Refusal::rejected("bucket is out of range"))
}

pub(super) fn check(bucket: u32, limit: u32) -> Result<(Bucket, usize), Refusal> {
    let bucket = bucket_of(bucket)?;
    if limit == 0 || limit > ROWS_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    Ok((bucket, usize::try_from(limit).unwrap_or(usize::MAX)))
}
