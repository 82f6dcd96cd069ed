//! Lists channels by their last activity: the newest message, or the creation of the channel.
//!
//! If an id prefix is given, all matching channels are read, up to a limit. Without a prefix, only the buckets that can
//! contribute to the page are read, because [`AgeCache`] caches the time of the newest message in each bucket. The cost
//! does not depend on the number of channels.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, StoreError, keys as store_keys};
use wk_telemetry::OkOrReport as _;
use wk_types::channel::{CMD_SUFFIX, split_person_id};
use wk_types::{BUCKETS, Bucket, demo};

use super::age_cache::{AgeCache, BucketEntries};
use super::list::{ROW_KIND_LOG, ROW_KIND_SETTINGS, check_bucket_and_limit, malformed_channel_key, row_kind_prefix};
use super::merge::Page;
use super::sorted_scan::{BucketRange, KeyLayout, SUB_ID_BYTES};
use crate::error::RequestRefusal;
use crate::limits::{ACTIVITY_SORT_CHANNELS_MAX, LIST_PAGE_TIMEOUT};
use crate::messages::rows::ChannelRow;
use crate::metadata::keys;

/// Time, id and type: the sort order of a response.
type SortKey = (Reverse<i64>, String, u32);

/// Returns one page of channels, without duplicates. The request gives the id prefix, the channel type, and the start
/// of the page.
///
/// # Errors
/// [`RequestRefusal`], also when more than [`ACTIVITY_SORT_CHANNELS_MAX`] channels have this prefix.
pub fn list_by_activity(
    db: &DataDb,
    age_cache: &AgeCache,
    request: &pb::ChannelsRequest,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let (bucket, limit) = check_bucket_and_limit(request.bucket, request.limit)?;
    let buckets = BucketRange::new(bucket, request.last_bucket)?;
    if request.prefix.is_empty() {
        return age_cache
            .with_channel_lists(db, LIST_PAGE_TIMEOUT, |lists| list_all(db, lists, request, &buckets, limit))?;
    }
    list_with_prefix(db, request, &buckets, limit, ACTIVITY_SORT_CHANNELS_MAX)
}

/// Page that is being built.
struct PageBuilder {
    after: Option<SortKey>,
    limit: usize,
    selected: BTreeMap<SortKey, ()>,
    /// More channels follow.
    has_more: bool,
}

impl PageBuilder {
    fn new(request: &pb::ChannelsRequest, limit: usize) -> Self {
        Self { after: decode_cursor(&request.after), limit, selected: BTreeMap::new(), has_more: false }
    }

    /// Time of the oldest entry on a full page. Older channels do not belong on it.
    fn cutoff_ms(&self) -> i64 {
        match self.selected.last_key_value() {
            Some(((Reverse(time_ms), ..), ())) if self.selected.len() == self.limit => *time_ms,
            _ => i64::MIN,
        }
    }

    fn consider(
        &mut self,
        time_ms: i64,
        id: &str,
        channel_type: u32,
        is_unique: impl Fn() -> Result<bool, StoreError>,
    ) -> Result<(), RequestRefusal> {
        let sort_key = (Reverse(time_ms), id, channel_type);
        if self.after.as_ref().is_some_and(|after| sort_key <= borrowed(after)) {
            return Ok(());
        }
        if self.selected.len() == self.limit
            && self.selected.last_key_value().is_none_or(|(last, ())| sort_key >= borrowed(last))
        {
            // A channel with messages is already counted, so its settings row does not count again.
            self.has_more = self.has_more || is_unique()?;
            return Ok(());
        }
        if is_unique()? {
            self.selected.insert((Reverse(time_ms), id.to_owned(), channel_type), ());
            if self.selected.len() > self.limit {
                (self.has_more, _) = (true, self.selected.pop_last());
            }
        }
        Ok(())
    }

    /// `with_keys`: the page will be merged with others.
    fn build(self, demo_count: u64, with_keys: bool) -> pb::ChannelsReply {
        let sort_keys = if with_keys { self.selected.keys().map(encode_cursor).collect() } else { Vec::new() };
        let next = match self.selected.last_key_value() {
            Some((sort_key, ())) if self.has_more => encode_cursor(sort_key),
            _ => Vec::new(),
        };
        let channels = self
            .selected
            .into_keys()
            .map(|(_, id, channel_type)| pb::ChannelRef { id, r#type: channel_type })
            .collect();
        pb::ChannelsReply { channels, next, partial: false, total: None, demo_count, sort_keys }
    }
}

fn borrowed((time_ms, id, channel_type): &SortKey) -> (Reverse<i64>, &str, u32) {
    (*time_ms, id, *channel_type)
}

/// Merges the pages of several nodes.
pub(super) fn merge(request: &pb::ChannelsRequest, replies: Vec<pb::ChannelsReply>) -> pb::ChannelsReply {
    let Page { entries, end } = Page::merge(replies.iter().map(to_page), request.limit);
    let page = PageBuilder { after: None, limit: 0, selected: entries.into_iter().collect(), has_more: end.is_some() };
    page.build(replies.iter().map(|reply| reply.demo_count).sum(), true)
}

fn to_page(reply: &pb::ChannelsReply) -> Page<SortKey, ()> {
    Page::new(reply.sort_keys.iter().filter_map(|key| Some((decode_cursor(key)?, ()))), !reply.next.is_empty())
}

/// Passes the channels with messages in these buckets to `on_channel`: time of the newest message ([`i64::MIN`] for a
/// command channel), id, type.
fn scan_channel_rows(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    mut on_channel: impl FnMut(i64, &str, u32) -> Result<(), RequestRefusal>,
) -> Result<(), RequestRefusal> {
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
        let (channel_type, id) = type_and_id.ok_or_else(malformed_channel_key)?;
        if ![0, channel_type].contains(&request.r#type) {
            return Ok(false);
        }
        on_channel(
            if id.ends_with(CMD_SUFFIX) { i64::MIN } else { ChannelRow::decode(value)?.last_time_ms },
            id,
            channel_type,
        )?;
        Ok(true)
    })
}

fn list_with_prefix(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    limit: usize,
    scan_limit: usize,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let mut page = PageBuilder::new(request, limit);
    let mut scanned = 0;
    let mut count_scanned = || {
        scanned += 1;
        if scanned > scan_limit {
            Err(RequestRefusal::too_large("there are too many channels to sort them by time: ask for them by id"))
        } else {
            Ok(())
        }
    };
    scan_channel_rows(db, request, buckets, |time_ms, id, channel_type| {
        count_scanned()?;
        if time_ms == i64::MIN { Ok(()) } else { page.consider(time_ms, id, channel_type, || Ok(true)) }
    })?;
    let layout = KeyLayout {
        cf: Cf::Meta,
        bucket_prefix: &|bucket| row_kind_prefix(bucket, ROW_KIND_SETTINGS).1,
        header_bytes: 2,
        suffix_bytes: SUB_ID_BYTES,
        timeout: LIST_PAGE_TIMEOUT,
    };
    layout.scan(db, buckets, &request.prefix, &request.prefix, |bucket, key, value| {
        let (id, channel_type) = keys::decode_row_key(key).ok_or_else(malformed_channel_key)?;
        count_scanned()?;
        if [0, channel_type].contains(&request.r#type) {
            let row = pb::ChannelInfoRow::decode(value).ok_or_report_row("channel row", id).unwrap_or_default();
            let channel_key = store_keys::chan(bucket, keys::stored_channel_type(channel_type)?, id.as_bytes());
            page.consider(row.created_at_ms, id, channel_type, || Ok(db.get(Cf::Chan, &channel_key)?.is_none()))?;
        }
        Ok(true)
    })?;
    Ok(page.build(0, db.has_scope()))
}

/// Channels with messages, and channels with settings, by bucket.
type ChannelLists<'a> = (&'a [BucketEntries], &'a [BucketEntries]);

fn list_all(
    db: &DataDb,
    channel_lists: ChannelLists<'_>,
    request: &pb::ChannelsRequest,
    buckets: &BucketRange,
    limit: usize,
) -> Result<pb::ChannelsReply, RequestRefusal> {
    let mut page = PageBuilder::new(request, limit);
    let mut demo_count = 0;
    let matches_type = |channel_type: u8| [0, u32::from(channel_type)].contains(&request.r#type);
    let is_excluded = |id: &str| request.without_demo && is_demo_channel(id);
    let cached = (0..BUCKETS).filter_map(Bucket::from_index).zip(channel_lists.0.iter().zip(channel_lists.1));
    let cached: Vec<_> =
        cached.filter(|(bucket, _)| buckets.0.contains(&bucket.index()) && db.covers(*bucket)).collect();
    // Buckets are read in order of their newest message.
    let mut buckets_by_time: Vec<(Reverse<i64>, u16)> = Vec::new();
    for (bucket, (with_messages, _)) in &cached {
        let mut has_match = false;
        let mut excluded = 0;
        for (id, _) in with_messages.ids_and_types().filter(|(_, channel_type)| matches_type(*channel_type)) {
            if is_excluded(id) { excluded += 1 } else { has_match = true }
        }
        demo_count += excluded;
        if has_match {
            buckets_by_time.push((Reverse(with_messages.newest_ms().max(db.last_message_ms(*bucket))), bucket.index()));
        }
    }
    buckets_by_time.sort_unstable();
    for (Reverse(newest_ms), bucket) in buckets_by_time {
        if newest_ms < page.cutoff_ms() {
            page.has_more = true;
            break;
        }
        scan_channel_rows(db, request, &BucketRange(bucket..=bucket), |time_ms, id, channel_type| {
            if time_ms == i64::MIN || is_excluded(id) {
                Ok(())
            } else {
                page.consider(time_ms, id, channel_type, || Ok(true))
            }
        })?;
    }
    // Adds channels that were created, but have no messages.
    let mut cutoff_ms = page.cutoff_ms();
    for (_, (with_messages, with_settings)) in &cached {
        for (id, channel_type, time_ms) in
            with_settings.creation_times().filter(|(_, channel_type, _)| matches_type(*channel_type))
        {
            let has_no_messages = || !with_messages.contains(id, channel_type);
            if is_excluded(id) {
                demo_count += u64::from(has_no_messages());
            } else if time_ms >= cutoff_ms || !page.has_more {
                page.consider(time_ms, id, channel_type.into(), || Ok(has_no_messages()))?;
                cutoff_ms = page.cutoff_ms();
            }
        }
    }
    Ok(page.build(demo_count, db.has_scope()))
}

fn is_demo_channel(id: &str) -> bool {
    // The prefix check rejects most channels quickly. The names of demo users have the same prefix.
    id.starts_with("demo-") && demo::parse_session(split_person_id(id).map_or(id, |(uid, _)| uid)).is_some()
}

fn encode_cursor((Reverse(time_ms), id, channel_type): &SortKey) -> Vec<u8> {
    [&time_ms.to_be_bytes()[..], &channel_type.to_be_bytes(), id.as_bytes()].concat()
}

fn decode_cursor(bytes: &[u8]) -> Option<SortKey> {
    let (time_ms, rest) = bytes.split_first_chunk()?;
    let (channel_type, id) = rest.split_first_chunk()?;
    Some((
        Reverse(i64::from_be_bytes(*time_ms)),
        String::from_utf8_lossy(id).into_owned(),
        u32::from_be_bytes(*channel_type),
    ))
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, ListKind, Options};

    use super::*;

    fn db() -> (tempfile::TempDir, DataDb) {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        (dir, db)
    }

    /// Stores a message in a group.
    fn put_message(batch: &mut Batch, id: &str, last_time_ms: i64) {
        let bucket = Bucket::for_key(id);
        let row = ChannelRow { channel_number: 1, first_seq: 1, last_seq: 1, last_time_ms, ..ChannelRow::default() };
        batch.put(Cf::Chan, store_keys::chan(bucket, 2, id.as_bytes()), row.encode());
        batch.mark_list_changed(ListKind::ChannelLogs, bucket);
        batch.record_message_time(bucket, last_time_ms);
    }

    fn put_channel_info(batch: &mut Batch, id: &str, created_at_ms: i64) {
        let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.into(), sub: 2 };
        batch.put(
            Cf::Meta,
            keys::row(&key).unwrap(),
            pb::ChannelInfoRow { created_at_ms, ..Default::default() }.encode_to_vec(),
        );
        batch.mark_list_changed(ListKind::ChannelSettings, Bucket::for_key(id));
    }

    #[test]
    fn prefix_with_too_many_channels_is_refused() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        (0..20).for_each(|n| put_message(&mut batch, &format!("g{n:02}"), n));
        db.write(&batch).unwrap();
        let list_ids = |prefix: &str, scan_limit| {
            let request = pb::ChannelsRequest { prefix: prefix.into(), ..Default::default() };
            let found = list_with_prefix(&db, &request, &BucketRange(0..=BUCKETS - 1), 2, scan_limit);
            found
                .map(|reply| reply.channels.into_iter().map(|channel| channel.id).collect::<Vec<_>>())
                .map_err(|refusal| refusal.code)
        };
        assert_eq!(
            (list_ids("g", 20), list_ids("g", 19)),
            (Ok(vec!["g19".into(), "g18".into()]), Err(pb::Code::TooLarge))
        );
        assert_eq!(list_ids("g0", 10), Ok(vec!["g09".into(), "g08".into()]), "others do not count");
        let ann = demo::make_id("ann", "0123456789ab");
        let ben = demo::make_id("ben", "0123456789ab");
        assert!(is_demo_channel(&ann));
        assert!(is_demo_channel(&format!("{ann}@{ben}")));
        assert!(!is_demo_channel("demo-day"));
        assert!(!is_demo_channel("ann@ben"));
    }

    /// All channels from all pages, and the number of demo channels that were left out.
    fn collect_pages(db: &DataDb, age_cache: &AgeCache, limit: u32) -> (Vec<String>, u64) {
        let mut ids = Vec::new();
        let mut request = pb::ChannelsRequest {
            limit,
            last_bucket: Some(u32::from(BUCKETS) - 1),
            without_demo: true,
            ..Default::default()
        };
        loop {
            let reply = list_by_activity(db, age_cache, &request).unwrap();
            assert!(!reply.channels.is_empty(), "no page is empty");
            ids.extend(reply.channels.into_iter().map(|channel| channel.id));
            if reply.next.is_empty() {
                return (ids, reply.demo_count);
            }
            request.after = reply.next;
        }
    }

    #[test]
    fn lists_each_channel_once_by_latest_activity() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        for n in 0..400 {
            put_message(&mut batch, &format!("g{n}"), 10 * n);
            put_channel_info(&mut batch, &format!("g{n}"), 1);
        }
        put_channel_info(&mut batch, "made", 2_005);
        put_channel_info(&mut batch, "old", 0);
        put_message(&mut batch, &demo::make_id("team", "0123456789ab"), 9_999);
        db.write(&batch).unwrap();
        let age_cache = AgeCache::default();
        let mut expected: Vec<String> = (0..400).rev().map(|n| format!("g{n}")).collect();
        expected.insert(199, "made".into());
        expected.push("old".into());
        for limit in [1, 7, 67, 402, 1_000] {
            assert_eq!(collect_pages(&db, &age_cache, limit), (expected.clone(), 1), "pages of {limit}");
        }
        let mut batch = Batch::new();
        put_message(&mut batch, "g3", 5_000);
        put_message(&mut batch, "new", 4_500);
        db.write(&batch).unwrap();
        assert_eq!(collect_pages(&db, &age_cache, 50).0[..3], ["g3", "new", "g399"]);
    }

    /// `cargo test --release -p wk-cluster --lib browse::by_activity -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn measure_page_cost() {
        for count in [1_000, 100_000] {
            let (_dir, db) = db();
            let mut batch = Batch::new();
            (0..count).for_each(|n| put_message(&mut batch, &format!("group{n}"), n));
            db.write(&batch).unwrap();
            let age_cache = AgeCache::default();
            let request = pb::ChannelsRequest { limit: 20, last_bucket: Some(1023), ..Default::default() };
            for _ in 0..3 {
                let started = std::time::Instant::now();
                let found = list_by_activity(&db, &age_cache, &request).map(|reply| reply.channels.len());
                println!("{found:?} of {count} channels in {:?}", started.elapsed());
            }
        }
    }
}
