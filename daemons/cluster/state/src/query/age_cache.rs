//! Lists sorted by age, the newest entry first: channels by their oldest message, rows of a table by a time in them,
//! and all bans and mutes.
//!
//! Rows are stored by id, so the newest ones cannot be found directly. [`AgeCache`] reads the ids and times of a list
//! on the first request, and keeps them in memory. [`DataDb::list_version`] tells in which buckets rows were added or
//! removed since then, and only these are read again. So a page costs a pass through the cached times, and reads of the
//! rows that it shows. Writes have no extra cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Direction, ListKind, StoreError, keys as store_keys};
use wk_telemetry::OkOrReport as _;
use wk_types::channel::CMD_SUFFIX;
use wk_types::hash::list_sort_key;
use wk_types::{BUCKETS, Bucket};

use super::list::{ROW_KIND_LOG, row_kind_prefix};
use crate::error::RequestRefusal;
use crate::limits::{AGE_CACHE_BYTES_MAX, RESPONSE_BYTES_MAX, ROWS_PER_READ_MAX, SEARCH_TIMEOUT};
use crate::messages::rows::ChannelRow;
use crate::metadata::keys;

/// Flag of a banned channel.
const FLAG_BAN: u8 = 1;
/// Flag of a disbanded channel.
const FLAG_DISBAND: u8 = 2;

/// Cached fields of a list entry.
#[derive(Debug, Clone, Copy)]
struct CachedEntry {
    /// Sort key, see [`list_sort_key`].
    sort_key: i64,
    /// Position of the id in the `ids` of its bucket.
    id_offset: u32,
    id_bytes: u16,
    /// Channel type or device flag.
    sub_id: u8,
    flags: u8,
}

/// Cached entries of a bucket.
#[derive(Debug, Default)]
pub(super) struct BucketEntries {
    /// Value of [`DataDb::list_version`] before the entries were read. `None`: they were never read.
    list_version: Option<u64>,
    entries: Vec<CachedEntry>,
    ids: String,
    /// For channels with messages: time of the newest message. Unit: ms since 1970.
    newest_ms: i64,
    /// For bans and mutes: time at which each entry expires. [`i64::MAX`]: never. Unit: ms since 1970.
    expiry_times_ms: Vec<i64>,
}

impl BucketEntries {
    fn load(db: &DataDb, list_kind: ListKind, bucket: Bucket) -> Result<Self, RequestRefusal> {
        let mut cached = Self { list_version: Some(db.list_version(list_kind, bucket)), ..Self::default() };
        let mut result = Ok(());
        let (cf, prefix) = match keys::table_of_list(list_kind) {
            Some(table) => (Cf::Meta, keys::table_prefix(bucket, keys::row_table(table)?)),
            None => row_kind_prefix(bucket, ROW_KIND_LOG),
        };
        db.scan(cf, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            match summarize_row(list_kind, key.get(prefix.len()..).unwrap_or_default(), value) {
                Ok(Some(row)) => {
                    cached.newest_ms = cached.newest_ms.max(row.last_message_ms);
                    cached.push(&row);
                }
                Ok(None) => {}
                Err(error) => result = Err(error),
            }
            result.is_ok()
        })?;
        result?;
        cached.entries.shrink_to_fit();
        cached.ids.shrink_to_fit();
        cached.expiry_times_ms.shrink_to_fit();
        Ok(cached)
    }

    fn push(&mut self, row: &RowSummary<'_>) {
        let id_offset = u32::try_from(self.ids.len());
        let id_bytes = u16::try_from(row.id.len());
        if let Ok(id_offset) = id_offset
            && let Ok(id_bytes) = id_bytes
        {
            let sort_key = list_sort_key(row.time_ms, row.id, row.sub_id.into());
            self.entries.push(CachedEntry { sort_key, id_offset, id_bytes, sub_id: row.sub_id, flags: row.flags });
            self.ids.push_str(row.id);
            self.expiry_times_ms.extend(row.expires_at_ms);
        }
    }

    /// Whether an entry is still valid. The check is needed because expired bans and mutes are not deleted from the
    /// database.
    fn is_active(&self, index: usize, now_ms: i64) -> bool {
        self.expiry_times_ms.get(index).is_none_or(|expires_at_ms| *expires_at_ms > now_ms)
    }

    fn id(&self, entry: &CachedEntry) -> &str {
        let id_offset = usize::try_from(entry.id_offset).unwrap_or(usize::MAX);
        self.ids.get(id_offset..id_offset.saturating_add(entry.id_bytes.into())).unwrap_or_default()
    }

    /// Ids and channel types of the entries.
    pub(super) fn ids_and_types(&self) -> impl Iterator<Item = (&str, u8)> {
        self.entries.iter().map(|entry| (self.id(entry), entry.sub_id))
    }

    /// For channels with messages: whether the list contains this channel. The entries are sorted by type and id, as
    /// their rows are.
    pub(super) fn contains(&self, id: &str, channel_type: u8) -> bool {
        self.entries.binary_search_by(|entry| (entry.sub_id, self.id(entry)).cmp(&(channel_type, id))).is_ok()
    }

    /// Id, channel type and creation time of each entry. Unit: ms since 1970.
    pub(super) fn creation_times(&self) -> impl Iterator<Item = (&str, u8, i64)> {
        self.entries.iter().map(|entry| (self.id(entry), entry.sub_id, entry.sort_key.div_euclid(1_000_000)))
    }

    /// Time of the newest message when the entries were read. Unit: ms since 1970.
    pub(super) fn newest_ms(&self) -> i64 {
        self.newest_ms
    }

    fn memory_bytes(&self) -> usize {
        self.ids.len() + size_of_val(&*self.entries) + size_of_val(&*self.expiry_times_ms)
    }
}

/// Fields of an entry, as read from its row.
#[derive(Default)]
struct RowSummary<'a> {
    id: &'a str,
    sub_id: u8,
    time_ms: i64,
    flags: u8,
    /// See [`BucketEntries::newest_ms`].
    last_message_ms: i64,
    /// See [`BucketEntries::expiry_times_ms`].
    expires_at_ms: Option<i64>,
}

/// Decodes a row. `None`: it belongs to no list.
fn summarize_row<'a>(list_kind: ListKind, key: &'a [u8], value: &[u8]) -> Result<Option<RowSummary<'a>>, StoreError> {
    let malformed = || StoreError::Malformed { what: "key of a list" };
    if list_kind == ListKind::ChannelLogs {
        let (sub_id, id) = key
            .split_first()
            .and_then(|(sub_id, id)| Some((*sub_id, std::str::from_utf8(id).ok()?)))
            .ok_or_else(malformed)?;
        let row = ChannelRow::decode(value)?;
        if id.ends_with(CMD_SUFFIX) {
            return Ok(None);
        }
        let summary = RowSummary {
            id,
            sub_id,
            time_ms: i64::from(row.first_time_s) * 1000,
            last_message_ms: row.last_time_ms,
            ..RowSummary::default()
        };
        return Ok(Some(summary));
    }
    let (id, sub_id) = keys::decode_row_key(key).ok_or_else(malformed)?;
    let with_time = |time_ms| RowSummary { time_ms, ..RowSummary::default() };
    let row = match list_kind {
        ListKind::Users => {
            pb::UserRow::decode(value).ok_or_report_row("user row", id).map(|row| with_time(row.created_at_ms))
        }
        ListKind::Devices => {
            pb::DeviceRow::decode(value).ok_or_report_row("device row", id).map(|row| with_time(row.updated_at_ms))
        }
        ListKind::ChannelSettings | ListKind::ChannelLogs => {
            // A row that cannot be decoded is treated as empty, because the channel exists. The next write replaces it.
            let row = pb::ChannelInfoRow::decode(value).ok_or_report_row("channel row", id).unwrap_or_default();
            Some(RowSummary {
                flags: (u8::from(row.ban) * FLAG_BAN) | (u8::from(row.disband) * FLAG_DISBAND),
                ..with_time(row.created_at_ms)
            })
        }
        ListKind::Restricted => pb::ChannelInfoRow::decode(value)
            .ok_or_report_row("channel row", id)
            .filter(|row| row.ban || row.send_ban)
            .map(|row| summarize_restrictions(&row)),
    };
    Ok(row.and_then(|row| Some(RowSummary { id, sub_id: u8::try_from(sub_id).ok()?, ..row })))
}

/// Combines a ban and a mute: the later start and the later end.
fn summarize_restrictions(row: &pb::ChannelInfoRow) -> RowSummary<'static> {
    let restrictions =
        [(row.ban, &row.banned), (row.send_ban, &row.muted)].into_iter().filter(|(is_active, _)| *is_active);
    // Bans and mutes that were set through the first version of the HTTP API have no times.
    let times = restrictions.map(|(_, restriction)| {
        restriction.as_ref().map_or((row.updated_at_ms, 0), |restriction| (restriction.since_ms, restriction.until_ms))
    });
    times.fold(RowSummary { expires_at_ms: Some(0), ..RowSummary::default() }, |combined, (since_ms, until_ms)| {
        let expires_at_ms = if until_ms == 0 { i64::MAX } else { until_ms };
        RowSummary {
            time_ms: combined.time_ms.max(since_ms),
            expires_at_ms: combined.expires_at_ms.max(Some(expires_at_ms)),
            ..combined
        }
    })
}

/// Page of a list: ids with their channel types or device flags, sorted by their distance from the start of the page.
struct KeyPage {
    keys: Vec<(String, u8)>,
    /// Position of each entry.
    sort_keys: Vec<i64>,
    /// Number of matching entries on all pages.
    total: u64,
    /// More entries follow.
    has_more: bool,
}

type CachedLists = BTreeMap<ListKind, Vec<BucketEntries>>;

/// Cached ids and times of the lists that were requested.
#[derive(Debug, Default)]
pub struct AgeCache {
    lists: Mutex<CachedLists>,
}

impl AgeCache {
    /// Returns a page of a list.
    ///
    /// # Errors
    /// [`RequestRefusal`], also when there are too many entries, or when the table has no times.
    pub fn list_newest(&self, db: &DataDb, request: &pb::NewestRequest) -> Result<pb::NewestReply, RequestRefusal> {
        let list_kind = match request.table() {
            pb::Table::Unspecified => ListKind::ChannelLogs,
            pb::Table::User => ListKind::Users,
            pb::Table::Device => ListKind::Devices,
            pb::Table::ChannelInfo => ListKind::ChannelSettings,
            pb::Table::Restricted => ListKind::Restricted,
            _ => return Err(RequestRefusal::rejected("rows of this table have no age")),
        };
        let table = keys::table_of_list(list_kind);
        let KeyPage { keys: page_keys, mut sort_keys, total, has_more } = self.select_page(db, list_kind, request)?;
        let next_cursor = sort_keys.last().copied().unwrap_or(0);
        if !db.has_scope() {
            sort_keys.clear();
        }
        let mut row_keys = Vec::with_capacity(page_keys.len());
        for (id, sub_id) in page_keys {
            row_keys.push(pb::RowKey { table: table.map_or(0, Into::into), id, sub: sub_id.into() });
        }
        let stored = match table {
            Some(_) => db.multi_get(Cf::Meta, &row_keys.iter().map(keys::row).collect::<Result<Vec<_>, _>>()?)?,
            None => vec![Some(Bytes::new()); row_keys.len()],
        };
        if stored.iter().flatten().map(Bytes::len).sum::<usize>() > RESPONSE_BYTES_MAX {
            return Err(RequestRefusal::too_large("the rows of the page are too large"));
        }
        let mut rows = Vec::new();
        for (key, value) in row_keys.into_iter().zip(stored) {
            // A row may have been removed since its id was cached.
            if let Some(value) = value {
                rows.push(pb::PutRow { key: Some(key), value: value.into() });
            }
        }
        if request.page.is_some_and(|page| page.newer) {
            rows.reverse();
            sort_keys.reverse();
        }
        Ok(pb::NewestReply { rows, more: has_more, total, next_cursor, sort_keys })
    }

    /// Passes the cached channels with messages, and those with settings, to `read_lists`.
    ///
    /// # Errors
    /// [`RequestRefusal`]: there are too many channels, or the time ran out while the cache was updated. In the second
    /// case, the next request continues the update.
    pub(super) fn with_channel_lists<T>(
        &self,
        db: &DataDb,
        timeout: Duration,
        read_lists: impl FnOnce((&[BucketEntries], &[BucketEntries])) -> T,
    ) -> Result<T, RequestRefusal> {
        let mut lists = self.lists.lock();
        let deadline = Instant::now() + timeout;
        refresh(&mut lists, db, ListKind::ChannelLogs, deadline)?;
        refresh(&mut lists, db, ListKind::ChannelSettings, deadline)?;
        match (lists.get(&ListKind::ChannelLogs), lists.get(&ListKind::ChannelSettings)) {
            (Some(with_messages), Some(with_settings)) => Ok(read_lists((with_messages, with_settings))),
            _ => Err(RequestRefusal::too_large("there are too many channels to keep their list in memory")),
        }
    }

    fn select_page(
        &self,
        db: &DataDb,
        list_kind: ListKind,
        request: &pb::NewestRequest,
    ) -> Result<KeyPage, RequestRefusal> {
        let limit = match usize::try_from(request.limit) {
            Ok(limit) if (1..=ROWS_PER_READ_MAX).contains(&request.limit) => limit,
            _ => return Err(RequestRefusal::rejected("limit is out of range")),
        };
        let page = request.page.unwrap_or_default();
        let mut lists = self.lists.lock();
        refresh(&mut lists, db, list_kind, Instant::now() + SEARCH_TIMEOUT)?;
        let cached = lists.get(&list_kind).map_or(&[][..], Vec::as_slice);
        let now_ms = unix_ms();
        // Keeps the entries nearest to the start of the page, as (distance, bucket, index). One entry more than the
        // limit shows that a next page exists.
        let mut selected = BTreeSet::new();
        let mut total = 0;
        for ((bucket, cached), _) in cached.iter().enumerate().zip(Bucket::all()).filter(|(_, id)| db.covers(*id)) {
            for (index, entry) in cached
                .entries
                .iter()
                .enumerate()
                .filter(|(index, entry)| matches_request(entry, request) && cached.is_active(*index, now_ms))
            {
                total += 1;
                let distance = |sort_key: i64| if page.newer { sort_key } else { sort_key.saturating_neg() };
                if page.cursor != 0 && distance(entry.sort_key) <= distance(page.cursor) {
                    continue;
                }
                let candidate = (distance(entry.sort_key), bucket, index);
                if selected.len() <= limit || selected.last().is_some_and(|last_key| candidate < *last_key) {
                    selected.insert(candidate);
                }
                if selected.len() > limit + 1 {
                    selected.pop_last();
                }
            }
        }
        let mut keys = Vec::new();
        let mut sort_keys = Vec::new();
        for &(distance, bucket, index) in selected.iter().take(limit) {
            if let Some(cached) = cached.get(bucket)
                && let Some(entry) = cached.entries.get(index)
            {
                keys.push((cached.id(entry).to_owned(), entry.sub_id));
            }
            sort_keys.push(if page.newer { distance } else { -distance });
        }
        Ok(KeyPage { keys, sort_keys, total, has_more: selected.len() > limit })
    }
}

fn matches_request(entry: &CachedEntry, request: &pb::NewestRequest) -> bool {
    let flags = (u8::from(request.ban) * FLAG_BAN) | (u8::from(request.disband) * FLAG_DISBAND);
    request.sub.is_none_or(|sub_id| sub_id == u32::from(entry.sub_id)) && entry.flags & flags == flags
}

/// Reloads the buckets that have changed, and returns their number. If the deadline passes, fails but keeps the buckets
/// that were already reloaded.
fn refresh(
    cached_lists: &mut CachedLists,
    db: &DataDb,
    list_kind: ListKind,
    deadline: Instant,
) -> Result<usize, RequestRefusal> {
    let buckets = cached_lists.entry(list_kind).or_default();
    let mut reloaded = 0;
    buckets.resize_with(usize::from(BUCKETS), BucketEntries::default);
    let mut bytes: usize = buckets.iter().map(BucketEntries::memory_bytes).sum();
    for (bucket, cached) in (0..BUCKETS).filter_map(Bucket::from_index).zip(buckets.iter_mut()) {
        if cached.list_version == Some(db.list_version(list_kind, bucket)) {
            continue;
        }
        if Instant::now() > deadline {
            return Err(RequestRefusal::too_large("the list took too long: repeat the request to continue"));
        }
        bytes -= cached.memory_bytes();
        *cached = BucketEntries::load(db, list_kind, bucket)?;
        bytes += cached.memory_bytes();
        reloaded += 1;
        if bytes > AGE_CACHE_BYTES_MAX.get() {
            cached_lists.clear();
            return Err(RequestRefusal::too_large("there are too many entries to sort them by time"));
        }
    }
    // The memory limit also applies to all lists together. If it is exceeded, the other lists are dropped.
    if cached_lists.values().flatten().map(BucketEntries::memory_bytes).sum::<usize>() > AGE_CACHE_BYTES_MAX.get() {
        cached_lists.retain(|other, _| *other == list_kind);
    }
    Ok(reloaded)
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};

    use super::*;

    fn db() -> (tempfile::TempDir, DataDb) {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        (dir, db)
    }

    #[test]
    fn pages_are_contiguous_in_both_directions() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        for n in 0..300_u32 {
            // Three channels for each second, and as many command channels.
            let first_time_s = 1 + n / 3;
            let row = ChannelRow {
                channel_number: 1,
                first_seq: 1,
                last_seq: 1,
                first_time_s,
                senders: Some(Default::default()),
                ..Default::default()
            };
            for id in [format!("g{n}"), format!("g{n}{CMD_SUFFIX}")] {
                let key =
                    store_keys::chan(Bucket::for_key(&format!("g{n}")), if n % 2 == 0 { 2 } else { 3 }, id.as_bytes());
                batch.put(Cf::Chan, key, row.encode());
            }
        }
        db.write(&batch).unwrap();
        let sort_key = |(id, sub_id): &(String, u32)| {
            let n: i64 = id.trim_start_matches('g').parse().unwrap();
            list_sort_key((1 + n / 3) * 1000, id, *sub_id)
        };
        let age_cache = AgeCache::default();
        let fetch_page = |sub_id, page| {
            let reply = age_cache
                .list_newest(&db, &pb::NewestRequest { sub: sub_id, page: Some(page), limit: 7, ..Default::default() })
                .unwrap();
            let ids: Vec<_> = reply.rows.into_iter().filter_map(|row| row.key).map(|key| (key.id, key.sub)).collect();
            (ids, reply.more, reply.total)
        };
        for (sub_id, count) in [(None, 300), (Some(2), 150), (Some(4), 0)] {
            let mut pages = Vec::new();
            let mut page = pb::AgePage::default();
            loop {
                let (ids, has_more, total) = fetch_page(sub_id, page);
                assert_eq!(total, count);
                pages.push(ids);
                if !has_more {
                    break;
                }
                page.cursor = sort_key(&pages[pages.len() - 1][6]);
            }
            let all = pages.concat();
            assert!(all.len() as u64 == count, "{all:?}");
            assert!(all.is_sorted_by(|a, b| sort_key(a) > sort_key(b)), "{all:?}");
            if let Some(third) = pages.get(2) {
                let previous_page = fetch_page(sub_id, pb::AgePage { cursor: sort_key(&third[0]), newer: true });
                assert_eq!((previous_page.0, previous_page.1), (pages[1].clone(), true));
            }
        }
    }

    fn put_channel_info(batch: &mut Batch, id: &str, sub_id: u32, row: &pb::ChannelInfoRow) {
        let key = keys::row(&pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.into(), sub: sub_id }).unwrap();
        batch.put(Cf::Meta, &key, row.encode_to_vec());
        let (list_kind, bucket) = keys::list_of_key(&key).unwrap();
        batch.mark_list_changed(list_kind, bucket);
    }

    #[test]
    fn lists_active_restrictions_once_newest_first() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        let now_ms = unix_ms();
        let restriction =
            |since_ms, until_ms| Some(pb::RestrictionDetails { since_ms, until_ms, ..Default::default() });
        for n in 0..2_000 {
            put_channel_info(
                &mut batch,
                &format!("u{n}"),
                1,
                &pb::ChannelInfoRow { large: true, created_at_ms: n, ..Default::default() },
            );
        }
        let both = pb::ChannelInfoRow {
            ban: true,
            send_ban: true,
            banned: restriction(5, now_ms - 1),
            muted: restriction(9, 0),
            ..Default::default()
        };
        put_channel_info(&mut batch, "both", 1, &both);
        put_channel_info(
            &mut batch,
            "over",
            1,
            &pb::ChannelInfoRow { ban: true, banned: restriction(7, now_ms - 1), ..Default::default() },
        );
        put_channel_info(
            &mut batch,
            "day",
            2,
            &pb::ChannelInfoRow { ban: true, banned: restriction(8, now_ms + 86_400_000), ..Default::default() },
        );
        put_channel_info(
            &mut batch,
            "first",
            1,
            &pb::ChannelInfoRow { ban: true, updated_at_ms: 6, ..Default::default() },
        );
        db.write(&batch).unwrap();
        let age_cache = AgeCache::default();
        let fetch_page = |request| {
            let reply = age_cache
                .list_newest(&db, &pb::NewestRequest { table: pb::Table::Restricted.into(), limit: 2, ..request })
                .unwrap();
            let ids: Vec<String> = reply.rows.into_iter().map(|row| row.key.unwrap().id).collect();
            (ids.join(" "), reply.more, reply.total, reply.next_cursor)
        };
        let (ids, has_more, total, cursor) = fetch_page(pb::NewestRequest::default());
        assert_eq!((ids.as_str(), has_more, total), ("both day", true, 3));
        let page = Some(pb::AgePage { cursor, newer: false });
        let (ids, has_more, ..) = fetch_page(pb::NewestRequest { page, ..Default::default() });
        assert_eq!((ids.as_str(), has_more), ("first", false));
        assert_eq!(fetch_page(pb::NewestRequest { sub: Some(1), ..Default::default() }).0, "both first");
        let key = pb::RowKey { table: pb::Table::Restricted.into(), id: "both".into(), sub: 1 };
        assert!(keys::row(&key).is_err(), "this table cannot be written");
    }

    #[test]
    fn reloads_only_changed_buckets() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        for n in 0..5_000 {
            let row = pb::ChannelInfoRow { created_at_ms: 1 + n, ban: n % 1_000 == 0, ..Default::default() };
            put_channel_info(&mut batch, &format!("g{n}"), 2, &row);
        }
        db.write(&batch).unwrap();
        let age_cache = AgeCache::default();
        let fetch_page = |request| {
            let reply = age_cache
                .list_newest(&db, &pb::NewestRequest { table: pb::Table::ChannelInfo.into(), limit: 3, ..request })
                .unwrap();
            let ids: Vec<String> = reply.rows.into_iter().map(|row| row.key.unwrap().id).collect();
            (ids.join(" "), reply.more, reply.total)
        };
        let reload = || {
            refresh(&mut age_cache.lists.lock(), &db, ListKind::ChannelSettings, Instant::now() + SEARCH_TIMEOUT)
                .unwrap()
        };
        assert_eq!(fetch_page(pb::NewestRequest::default()), ("g4999 g4998 g4997".into(), true, 5_000));
        assert_eq!(reload(), 0);
        // One channel is banned, one is removed, and one is new.
        let mut batch = Batch::new();
        put_channel_info(
            &mut batch,
            "g77",
            2,
            &pb::ChannelInfoRow { created_at_ms: 78, ban: true, ..Default::default() },
        );
        put_channel_info(&mut batch, "new", 3, &pb::ChannelInfoRow { created_at_ms: 9_999, ..Default::default() });
        let removed_key =
            keys::row(&pb::RowKey { table: pb::Table::ChannelInfo.into(), id: "g4999".into(), sub: 2 }).unwrap();
        batch.delete(Cf::Meta, &removed_key);
        batch.mark_list_changed(ListKind::ChannelSettings, Bucket::for_key("g4999"));
        db.write(&batch).unwrap();
        assert_eq!(reload(), 3);
        assert_eq!(fetch_page(pb::NewestRequest::default()), ("new g4998 g4997".into(), true, 5_000));
        let banned = pb::NewestRequest { ban: true, ..Default::default() };
        assert_eq!(fetch_page(banned), ("g4000 g3000 g2000".into(), true, 6));
        let page = Some(pb::AgePage { cursor: list_sort_key(2_001, "g2000", 2), newer: false });
        assert_eq!(fetch_page(pb::NewestRequest { page, ..banned }), ("g1000 g77 g0".into(), false, 6));
        assert_eq!(fetch_page(pb::NewestRequest { sub: Some(3), ..Default::default() }), ("new".into(), false, 1));
    }

    /// `cargo test --release -p wk-cluster --lib browse::age_cache -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn measure_page_cost() {
        let (_dir, db) = db();
        let mut batch = Batch::new();
        (0..100_000).for_each(|n| {
            put_channel_info(
                &mut batch,
                &format!("group{n}"),
                2,
                &pb::ChannelInfoRow { created_at_ms: n, ..Default::default() },
            )
        });
        db.write(&batch).unwrap();
        let age_cache = AgeCache::default();
        for limit in [20, 20, 1_000] {
            let started = Instant::now();
            let request = pb::NewestRequest { table: pb::Table::ChannelInfo.into(), limit, ..Default::default() };
            let found = age_cache.list_newest(&db, &request).unwrap().rows.len();
            println!("{found} of 100,000 rows in {:?}", started.elapsed());
        }
    }
}
