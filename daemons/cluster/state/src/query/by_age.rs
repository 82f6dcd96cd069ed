//! Lists channels by the time of their oldest message, the newest first. This time is stored in the channel's row, so
//! only the channel rows are read, each once.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, StoreError};
use wk_types::channel::CMD_SUFFIX;
use wk_types::hash::list_sort_key;

use super::list::{ROW_KIND_LOG, row_kind_prefix};
use super::sorted_scan::{BucketRange, KeyLayout};
use crate::error::RequestRefusal;
use crate::limits::LIST_PAGE_TIMEOUT;
use crate::messages::rows::ChannelRow;

/// One page, and the total number of channels.
///
/// # Errors
/// [`RequestRefusal`], also when there are too many channels to read in [`LIST_PAGE_TIMEOUT`].
pub(super) fn list_channels(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    page: pb::AgePage,
    limit: usize,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let mut selected = BTreeMap::new();
    let mut total = 0;
    let mut has_more = false;
    let layout = KeyLayout {
        cf: Cf::Chan,
        bucket_prefix: &|bucket| row_kind_prefix(bucket, ROW_KIND_LOG).1,
        header_bytes: 1,
        suffix_bytes: 0,
        timeout: LIST_PAGE_TIMEOUT,
    };
    layout.scan(db, buckets, &request.prefix, &request.prefix, |_, key, value| {
        let type_and_id = key
            .split_first()
            .and_then(|(channel_type, id)| Some((u32::from(*channel_type), std::str::from_utf8(id).ok()?)));
        let (channel_type, id) = type_and_id.ok_or(StoreError::Malformed { what: "key of a channel" })?;
        if ![0, channel_type].contains(&request.r#type) {
            return Ok(false);
        }
        if id.ends_with(CMD_SUFFIX) {
            return Ok(true);
        }
        total += 1;
        let sort_key = list_sort_key(i64::from(ChannelRow::decode(value)?.first_time_s) * 1000, id, channel_type);
        if page.cursor != 0 && if page.newer { sort_key <= page.cursor } else { sort_key >= page.cursor } {
            return Ok(true);
        }
        let farthest = if page.newer { selected.last_key_value() } else { selected.first_key_value() };
        let is_farther = |((farthest_key, ..), ()): (&(i64, String, u32), &())| {
            if page.newer { sort_key > *farthest_key } else { sort_key < *farthest_key }
        };
        if selected.len() == limit && farthest.is_some_and(is_farther) {
            has_more = true;
            return Ok(true);
        }
        selected.insert((sort_key, id.to_owned(), channel_type), ());
        if selected.len() > limit {
            has_more = true;
            drop(if page.newer { selected.pop_last() } else { selected.pop_first() });
        }
        Ok(true)
    })?;
    let sort_keys = if db.has_scope() {
        selected.keys().rev().map(|(key, ..)| key.to_be_bytes().to_vec()).collect()
    } else {
        Vec::new()
    };
    let channels =
        selected.into_keys().rev().map(|(_, id, channel_type)| pb::ChannelRef { id, r#type: channel_type }).collect();
    Ok(pb::ChannelsReply {
        channels,
        next: vec![1; usize::from(has_more)],
        partial: false,
        total: Some(total),
        demo_count: 0,
        sort_keys,
    })
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options, keys};
    use wk_types::{BUCKETS, Bucket};

    use super::*;

    #[test]
    fn pages_are_contiguous_in_both_directions() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for n in 0..300_u32 {
            // Three channels for each second, and as many command channels.
            let row = ChannelRow {
                channel_number: 1,
                first_seq: 1,
                last_seq: 1,
                first_time_s: 1 + n / 3,
                senders: Some(Default::default()),
                ..Default::default()
            };
            for id in [format!("g{n}"), format!("g{n}{CMD_SUFFIX}")] {
                batch.put(
                    Cf::Chan,
                    keys::chan(Bucket::for_key(&format!("g{n}")), if n % 2 == 0 { 2 } else { 3 }, id.as_bytes()),
                    row.encode(),
                );
            }
        }
        db.write(&batch).unwrap();
        let sort_key = |channel: &pb::ChannelRef| {
            let n: i64 = channel.id.trim_start_matches('g').parse().unwrap();
            list_sort_key((1 + n / 3) * 1000, &channel.id, channel.r#type)
        };
        let fetch_page = |r#type, page| {
            let request = pb::ChannelsRequest { r#type, ..Default::default() };
            list_channels(&db, &request, &BucketRange(0..=BUCKETS - 1), page, 7).unwrap()
        };
        for (channel_type, count) in [(0, 300), (2, 150), (4, 0)] {
            let mut pages = Vec::new();
            let mut page = pb::AgePage::default();
            loop {
                let reply = fetch_page(channel_type, page);
                assert_eq!(reply.total, Some(count));
                pages.push(reply.channels);
                if reply.next.is_empty() {
                    break;
                }
                page.cursor = sort_key(&pages[pages.len() - 1][6]);
            }
            let all = pages.concat();
            assert!(all.len() as u64 == count, "{all:?}");
            assert!(all.is_sorted_by(|a, b| sort_key(a) > sort_key(b)), "{all:?}");
            if let Some(third) = pages.get(2) {
                let previous_page = fetch_page(channel_type, pb::AgePage { cursor: sort_key(&third[0]), newer: true });
                assert_eq!((previous_page.channels, previous_page.next.is_empty()), (pages[1].clone(), false));
            }
        }
    }
}
