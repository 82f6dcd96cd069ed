//! Lists channels by id, with a time limit.
//!
//! A filter may match only a few of very many channels, in any bucket. So the buckets are searched in batches. If the
//! time limit is reached, the page contains only channels of the buckets searched so far. The following pages first
//! finish these buckets, and then continue with the remaining buckets. So every channel appears exactly once.

use std::time::{Duration, Instant};

use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, StoreError};
use wk_types::Bucket;

use super::list::{
    ROW_KIND_SETTINGS, ROW_KINDS, decode_unique_channel, malformed_channel_key, parse_bucket, row_kind_prefix,
};
use super::merge::Page;
use super::sorted_scan::{BucketRange, IdKey, KeyLayout, PageCollector, SUB_ID_BYTES};
use crate::error::RequestRefusal;
use crate::limits::LIST_PAGE_TIMEOUT;
use crate::metadata::keys;

/// Number of buckets that are read between two checks of the time.
const BUCKETS_PER_BATCH: u16 = 16;
/// First byte of a page cursor that includes a range of buckets. Other cursors begin with a channel type, which is
/// never 0.
const RANGE_CURSOR_TAG: u8 = 0;

/// Sorted channels, without duplicates.
pub(super) fn list_channels(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    limit: usize,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    list_with_timeout(db, request, buckets, limit, LIST_PAGE_TIMEOUT)
}

fn list_with_timeout(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    all_buckets: &BucketRange,
    limit: usize,
    timeout: Duration,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let (BucketRange(mut bucket_range), after) = decode_cursor(&request.after, all_buckets)?;
    let mut page = PageCollector::new(limit, after.clone(), &request.prefix);
    let started = Instant::now();
    for from in bucket_range.clone().step_by(usize::from(BUCKETS_PER_BATCH)) {
        let to = from.saturating_add(BUCKETS_PER_BATCH - 1).min(*bucket_range.end());
        scan_buckets(db, request, &BucketRange(from..=to), &mut page)?;
        // Only the first page of a bucket range may stop early. Later pages must search the same buckets as the first.
        if after.is_none() && started.elapsed() >= timeout {
            bucket_range = *bucket_range.start()..=to;
            break;
        }
    }
    let end = if page.first_excluded.is_some() { page.selected.keys().next_back().cloned() } else { None };
    let page = Page { entries: page.selected.into_iter().collect(), end };
    build_reply(page, &BucketRange(bucket_range), all_buckets, db.has_scope())
}

/// `searched`: the buckets whose channels the page has; `with_keys`: the page will be merged with others.
fn build_reply(
    page: Page<IdKey, String>,
    BucketRange(searched): &BucketRange,
    BucketRange(all_buckets): &BucketRange,
    with_keys: bool,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let partial = searched != all_buckets;
    let next = match &page.end {
        Some(sort_key) if partial => encode_range_cursor(*searched.start(), *searched.end(), &encode_cursor(sort_key)?),
        Some(sort_key) => encode_cursor(sort_key)?,
        None if searched.end() < all_buckets.end() => encode_range_cursor(searched.end() + 1, *all_buckets.end(), &[]),
        None => Vec::new(),
    };
    let mut sort_keys = Vec::new();
    if with_keys {
        for (sort_key, _) in &page.entries {
            sort_keys.push(encode_cursor(sort_key)?);
        }
    }
    let channels =
        page.entries.into_iter().map(|((_, channel_type), id)| pb::ChannelRef { id, r#type: channel_type }).collect();
    Ok(pb::ChannelsReply { channels, next, partial, total: None, demo_count: 0, sort_keys })
}

/// Merges the pages of several nodes. The result covers only the buckets that all of them have reached in time.
pub(super) fn merge(
    request: &pb::ChannelsRequest,
    replies: Vec<pb::ChannelsReply>,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let all_buckets = BucketRange::new(parse_bucket(request.bucket)?, request.last_bucket)?;
    let (BucketRange(requested), _) = decode_cursor(&request.after, &all_buckets)?;
    let mut pages = Vec::new();
    let mut last_bucket = *requested.end();
    for reply in replies {
        let (BucketRange(next_buckets), end) = decode_cursor(&reply.next, &all_buckets)?;
        if !reply.next.is_empty() {
            last_bucket = last_bucket.min(if end.is_some() {
                *next_buckets.end()
            } else {
                next_buckets.start().saturating_sub(1)
            });
        }
        let entries = reply.sort_keys.iter().zip(reply.channels);
        pages.push(Page {
            entries: entries.filter_map(|(key, channel)| Some((decode_key(key)?, channel.id))).collect(),
            end,
        });
    }
    pages.iter_mut().for_each(|page| page.entries.retain(|(_, id)| keys::bucket(id).index() <= last_bucket));
    let searched = BucketRange(*requested.start()..=last_bucket);
    build_reply(Page::merge(pages, request.limit), &searched, &all_buckets, true)
}

/// Reads the channels of these buckets.
fn scan_buckets(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    page: &mut PageCollector<String>,
) -> Result<(), RequestRefusal> {
    for row_kind in 0..ROW_KINDS {
        // A channel that has only a command log is sorted by the key of that log.
        let (header_bytes, suffix_bytes) = [(1, 0), (3, 0), (2, SUB_ID_BYTES)][usize::from(row_kind)];
        let layout = KeyLayout {
            cf: row_kind_prefix(Bucket::for_key(""), row_kind).0,
            bucket_prefix: &|bucket| row_kind_prefix(bucket, row_kind).1,
            header_bytes,
            suffix_bytes,
            timeout: LIST_PAGE_TIMEOUT,
        };
        layout.scan(db, buckets, &request.prefix, &page.start_id.clone(), |bucket, key, _| {
            let (id, channel_type) = match row_kind {
                ROW_KIND_SETTINGS => keys::decode_row_key(key).ok_or_else(malformed_channel_key)?,
                _ => key
                    .split_at_checked(header_bytes)
                    .and_then(|(header, id)| Some((std::str::from_utf8(id).ok()?, u32::from(*header.first()?))))
                    .ok_or_else(malformed_channel_key)?,
            };
            if request.r#type != 0 && request.r#type != channel_type {
                // In all kinds of rows except settings, the key begins with the channel type, so the other rows of
                // this type can be skipped.
                return Ok(row_kind == ROW_KIND_SETTINGS);
            }
            page.consider(id, channel_type, id.len(), || {
                Ok(decode_unique_channel(db, bucket, row_kind, key)?.map(|(_, id)| id))
            })
        })?;
    }
    Ok(())
}

/// Decodes a page cursor: the buckets to search, and the name after which the page begins.
fn decode_cursor(cursor: &[u8], all_buckets: &BucketRange) -> Result<(BucketRange, Option<IdKey>), RequestRefusal> {
    let Some(range_bytes) = cursor.strip_prefix(&[RANGE_CURSOR_TAG]) else {
        return Ok((BucketRange(all_buckets.0.clone()), decode_key(cursor)));
    };
    let (&[a, b, c, d], after) =
        range_bytes.split_first_chunk().ok_or_else(|| RequestRefusal::rejected("the cursor is malformed"))?;
    let first = parse_bucket(u16::from_be_bytes([a, b]).into())?;
    let last = parse_bucket(u16::from_be_bytes([c, d]).into())?;
    Ok((BucketRange(first.index()..=last.index()), decode_key(after)))
}

fn decode_key(bytes: &[u8]) -> Option<IdKey> {
    let (channel_type, id) = bytes.split_first()?;
    Some((String::from_utf8_lossy(id).into_owned(), u32::from(*channel_type)))
}

fn encode_cursor((id, channel_type): &IdKey) -> Result<Vec<u8>, StoreError> {
    Ok([&[keys::stored_channel_type(*channel_type)?], id.as_bytes()].concat())
}

fn encode_range_cursor(first: u16, last: u16, after: &[u8]) -> Vec<u8> {
    [&[RANGE_CURSOR_TAG][..], &first.to_be_bytes(), &last.to_be_bytes(), after].concat()
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Cf, Options};
    use wk_types::BUCKETS;

    use super::*;

    /// All channels from all pages, and the number of pages that were partial.
    fn collect_pages(
        db: &DataDb,
        mut request: pb::ChannelsRequest,
        limit: usize,
        timeout: Duration,
    ) -> (Vec<String>, usize) {
        let all_buckets = BucketRange(0..=BUCKETS - 1);
        let mut found = Vec::new();
        let mut partial_pages = 0;
        loop {
            let reply = list_with_timeout(db, &request, &all_buckets, limit, timeout).unwrap();
            assert!(reply.channels.is_sorted_by_key(|channel| channel.id.clone()));
            assert!(reply.channels.len() <= limit);
            found.extend(reply.channels.into_iter().map(|channel| channel.id));
            partial_pages += usize::from(reply.partial);
            if reply.next.is_empty() {
                return (found, partial_pages);
            }
            request.after = reply.next;
        }
    }

    #[test]
    fn partial_pages_return_each_channel_once() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for n in 0..1_000 {
            // One channel in ten has the requested type.
            let key = pb::RowKey {
                table: pb::Table::ChannelInfo.into(),
                id: format!("g{n:03}"),
                sub: if n % 10 == 0 { 3 } else { 2 },
            };
            batch.put(Cf::Meta, keys::row(&key).unwrap(), Vec::new());
        }
        db.write(&batch).unwrap();
        let request = pb::ChannelsRequest { r#type: 3, prefix: "g".into(), ..Default::default() };
        let expected: Vec<String> = (0..1_000).step_by(10).map(|n| format!("g{n:03}")).collect();
        for limit in [9, 1_000] {
            assert_eq!(
                collect_pages(&db, request.clone(), limit, Duration::MAX),
                (expected.clone(), 0),
                "pages of {limit}"
            );
            let (mut found, partial_pages) = collect_pages(&db, request.clone(), limit, Duration::ZERO);
            found.sort_unstable();
            assert_eq!(found, expected, "pages of {limit}");
            assert!(partial_pages >= usize::from(BUCKETS / BUCKETS_PER_BATCH), "{partial_pages}");
        }
        let all_buckets = BucketRange(0..=BUCKETS - 1);
        assert!(decode_cursor(&[RANGE_CURSOR_TAG, 1], &all_buckets).is_err());
        assert!(decode_cursor(&[RANGE_CURSOR_TAG, 0, 0, 255, 255], &all_buckets).is_err());
    }
}
