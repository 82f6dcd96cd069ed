//! Lists channels by id, with a time limit.
//!
//! A filter may match only a few of very many channels, in any bucket. So the buckets are searched in batches. If the time limit is reached, the page
//! contains only channels of the buckets searched so far. The following pages first finish these buckets, and then continue with the remaining
//! buckets. So every channel appears exactly once.

use std::time::{Duration, Instant};

use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, StoreError};
use wk_types::Bucket;

use super::list::{PLACES, bucket_of, fresh, range};
use super::sorted::{Buckets, First, Keys, Name, SUB_BYTES};
use crate::error::Refusal;
use crate::limits::SORTED_TIME;
use crate::shard::keys;

/// Number of buckets that are read between two checks of the time.
const TOGETHER: u16 = 16;
/// First byte of a page cursor that includes a range of buckets. Other cursors begin with a channel type, which is never 0.
const PART: u8 = 0;

/// Sorted channels, without duplicates.
pub(super) fn channels(db: &DataDb, request: &pb::ChannelsRequest, buckets: &Buckets, limit: usize) -> Result<pb::ChannelsReply, Refusal> {
    within(db, request, buckets, limit, SORTED_TIME)
}

fn within(db: &DataDb, request: &pb::ChannelsRequest, all: &Buckets, limit: usize, time: Duration) -> Result<pb::ChannelsReply, Refusal> {
    let (Buckets(mut part), after) = decode(&request.after, all)?;
    let (mut first, begun) = (First::new(limit, after.clone(), &request.prefix), Instant::now());
    for from in part.clone().step_by(usize::from(TOGETHER)) {
        let to = from.saturating_add(TOGETHER - 1).min(*part.end());
        look(db, request, &Buckets(from..=to), &mut first)?;
        // Only the first page of a bucket range may stop early. Later pages must search the same buckets as the first.
        if after.is_none() && begun.elapsed() >= time {
            part = *part.start()..=to;
            break;
        }
    }
    let (last, partial) = (first.kept.last_key_value().map(|(name, _)| name), part != all.0);
    let next = match last.filter(|_| first.bound.is_some()) {
        Some(name) if partial => encode_part(*part.start(), *part.end(), Some(name)),
        Some(name) => encode(name),
        None if part.end() < all.0.end() => encode_part(part.end() + 1, *all.0.end(), None),
        None => Vec::new(),
    };
    let channels = first.kept.into_iter().map(|((_, kind), id)| pb::ChannelRef { id, r#type: kind }).collect();
    Ok(pb::ChannelsReply { channels, next, sorted: true, partial, total: None, of_demo: 0 })
}

/// Reads the channels of these buckets.
fn look(db: &DataDb, request: &pb::ChannelsRequest, buckets: &Buckets, first: &mut First<String>) -> Result<(), Refusal> {
    for place in 0..PLACES {
        // A channel that has only a command log is sorted by the key of that log.
        let (lead, tail) = [(1, 0), (3, 0), (2, SUB_BYTES)][usize::from(place)];
        let keys = Keys { cf: range(Bucket::of(""), place).0, table: &|bucket| range(bucket, place).1, lead, tail, time: SORTED_TIME };
        keys.walk(db, buckets, &request.prefix, &first.start.clone(), |bucket, key, _| {
            let shape = || StoreError::Shape { what: "key of a channel" };
            let (id, kind) = match place {
                2 => keys::row_decode(key).ok_or_else(shape)?,
                _ => key
                    .split_at_checked(lead)
                    .and_then(|(lead, id)| Some((std::str::from_utf8(id).ok()?, u32::from(*lead.first()?))))
                    .ok_or_else(shape)?,
            };
            if request.r#type != 0 && request.r#type != kind {
                // In places 0 and 1 (see `PLACES`) the key begins with the channel type, so the other rows of this type can be skipped.
                return Ok(place == 2);
            }
            first.offer(id, kind, id.len(), || Ok(fresh(db, bucket, place, key)?.map(|(_, id)| id)))
        })?;
    }
    Ok(())
}

/// Decodes a page cursor: the buckets to search, and the name after which the page begins.
fn decode(place: &[u8], all: &Buckets) -> Result<(Buckets, Option<Name>), Refusal> {
    let name = |bytes: &[u8]| bytes.split_first().map(|(kind, id)| (String::from_utf8_lossy(id).into_owned(), u32::from(*kind)));
    let Some(part) = place.strip_prefix(&[PART]) else { return Ok((Buckets(all.0.clone()), name(place))) };
    let (&[a, b, c, d], after) = part.split_first_chunk().ok_or_else(|| Refusal::rejected("after is no place"))?;
    let bucket = |high, low| Ok::<_, Refusal>(bucket_of(u16::from_be_bytes([high, low]).into())?.index());
    Ok((Buckets(bucket(a, b)?..=bucket(c, d)?), name(after)))
}

fn encode((id, kind): &Name) -> Vec<u8> {
    [&[u8::try_from(*kind).unwrap_or(0)], id.as_bytes()].concat()
}

fn encode_part(first: u16, last: u16, after: Option<&Name>) -> Vec<u8> {
    [&[PART][..], &first.to_be_bytes(), &last.to_be_bytes(), &after.map(encode).unwrap_or_default()].concat()
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Cf, Options};
    use wk_types::BUCKETS;

    use super::*;

    /// All channels from all pages, and the number of pages that were partial.
    fn pages(db: &DataDb, mut request: pb::ChannelsRequest, limit: usize, time: Duration) -> (Vec<String>, usize) {
        let all = Buckets(0..=BUCKETS - 1);
        let mut found = Vec::new();
        let mut parts = 0;
        loop {
            let reply = within(db, &request, &all, limit, time).unwrap();
            assert!(reply.sorted && reply.channels.is_sorted_by_key(|channel| channel.id.clone()) && reply.channels.len() <= limit);
            found.extend(reply.channels.into_iter().map(|channel| channel.id));
            parts += usize::from(reply.partial);
            if reply.next.is_empty() {
                return (found, parts);
            }
            request.after = reply.next;
        }
    }

    #[test]
    fn without_time_for_all_buckets_every_channel_still_comes_once() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for n in 0..1_000 {
            // One channel in ten has the requested type.
            let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: format!("g{n:03}"), sub: if n % 10 == 0 { 3 } else { 2 } };
            batch.put(Cf::Meta, keys::row(&key).unwrap(), Vec::new());
        }
        db.write(&batch).unwrap();
        let request = pb::ChannelsRequest { r#type: 3, prefix: "g".into(), ..Default::default() };
        let wanted: Vec<String> = (0..1_000).step_by(10).map(|n| format!("g{n:03}")).collect();
        for limit in [9, 1_000] {
            assert_eq!(pages(&db, request.clone(), limit, Duration::MAX), (wanted.clone(), 0), "pages of {limit}");
            let (mut found, parts) = pages(&db, request.clone(), limit, Duration::ZERO);
            found.sort_unstable();
            assert_eq!(found, wanted, "pages of {limit}");
            assert!(parts >= usize::from(BUCKETS / TOGETHER), "{parts}");
        }
        let all = Buckets(0..=BUCKETS - 1);
        assert!(decode(&[PART, 1], &all).is_err() && decode(&[PART, 0, 0, 255, 255], &all).is_err());
    }
}
