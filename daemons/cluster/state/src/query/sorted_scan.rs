//! Lists rows of many buckets, sorted by id and optionally filtered by an id prefix.
//!
//! In a bucket, keys begin with a header of fixed size (channel type or length of the id), and are then sorted by id.
//! For each header, the search seeks to the first wanted id and stops at the first id that is not needed. So the cost
//! is one seek per bucket and header, and does not grow with the number of rows.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, ScanStep, StoreError, keys as store_keys};
use wk_types::Bucket;

use super::list::parse_bucket;
use crate::error::RequestRefusal;
use crate::limits::{LIST_PAGE_TIMEOUT, RESPONSE_BYTES_MAX};
use crate::metadata::keys;

/// Bytes after the id in a row's key.
pub(super) const SUB_ID_BYTES: usize = 4;

/// Id, then channel type or device flag: the sort order of a response.
pub(super) type IdKey = (String, u32);

pub(super) struct BucketRange(pub(super) RangeInclusive<u16>);

impl BucketRange {
    pub(super) fn new(first: Bucket, through: Option<u32>) -> Result<Self, RequestRefusal> {
        let last = through.map_or(Ok(first), parse_bucket)?;
        Ok(Self(first.index()..=last.index()))
    }
}

pub(super) fn list_rows(
    db: &DataDb,
    request: &pb::RowsRequest,
    buckets: &BucketRange,
    limit: usize,
) -> Result<pb::RowsReply, RequestRefusal> {
    let table = keys::row_table(request.table())?;
    let after = request.after.as_ref().map(|key| (key.id.clone(), key.sub));
    let mut page = PageCollector::new(limit, after, &request.prefix);
    let layout = KeyLayout {
        cf: Cf::Meta,
        bucket_prefix: &|bucket| keys::table_prefix(bucket, table),
        header_bytes: 2,
        suffix_bytes: SUB_ID_BYTES,
        timeout: LIST_PAGE_TIMEOUT,
    };
    layout.scan(db, buckets, &request.prefix, &page.start_id.clone(), |_, key, value| {
        let (id, sub_id) = keys::decode_row_key(key).ok_or(StoreError::Malformed { what: "row key" })?;
        page.consider(id, sub_id, value.len(), || Ok(Some(value.to_vec())))
    })?;
    let mut rows = Vec::with_capacity(page.selected.len());
    for ((id, sub_id), value) in page.selected {
        rows.push(pb::PutRow { key: Some(pb::RowKey { table: request.table, id, sub: sub_id }), value });
    }
    Ok(pb::RowsReply { more: page.first_excluded.is_some(), rows })
}

/// Collects the first `limit` entries that are sorted after the name `after`.
pub(super) struct PageCollector<T> {
    limit: usize,
    after: Option<IdKey>,
    /// Smallest id that can be needed.
    pub(super) start_id: String,
    pub(super) selected: BTreeMap<IdKey, T>,
    bytes: usize,
    /// First entry that did not fit.
    pub(super) first_excluded: Option<IdKey>,
}

impl<T> PageCollector<T> {
    pub(super) fn new(limit: usize, after: Option<IdKey>, prefix: &str) -> Self {
        let start_id = after.as_ref().map_or("", |(id, _)| id).max(prefix).to_owned();
        Self { limit, after, start_id, selected: BTreeMap::new(), bytes: 0, first_excluded: None }
    }

    /// Keeps an entry if it belongs to the response. Returns `false` if the response has no space for this entry or any
    /// later one.
    pub(super) fn consider(
        &mut self,
        id: &str,
        sub_id: u32,
        bytes: usize,
        entry: impl FnOnce() -> Result<Option<T>, RequestRefusal>,
    ) -> Result<bool, RequestRefusal> {
        let is_at_or_after = |id_key: &IdKey| (id, sub_id) >= (id_key.0.as_str(), id_key.1);
        if self.first_excluded.as_ref().is_some_and(is_at_or_after) {
            return Ok(false);
        }
        let id_key = (id.to_owned(), sub_id);
        if self.after.as_ref().is_some_and(|after| id_key <= *after) {
            return Ok(true);
        }
        let Some(entry) = entry()? else { return Ok(true) };
        self.selected.insert(id_key, entry);
        self.bytes += id.len() + bytes;
        if self.selected.len() > self.limit || self.selected.len() > 1 && self.bytes > RESPONSE_BYTES_MAX {
            self.first_excluded = self.selected.pop_last().map(|(id_key, _)| id_key);
        }
        Ok(true)
    }
}

/// Format of the keys in a list: a prefix for each bucket, a header, the id, a suffix.
pub(super) struct KeyLayout<'a> {
    pub(super) cf: Cf,
    pub(super) bucket_prefix: &'a dyn Fn(Bucket) -> Vec<u8>,
    pub(super) header_bytes: usize,
    pub(super) suffix_bytes: usize,
    /// Time limit of a scan.
    pub(super) timeout: Duration,
}

impl KeyLayout<'_> {
    /// Passes each key, without the prefix of its bucket, to `on_row`, if its id begins with `prefix` and is not below
    /// `start`. `on_row` returns `false` to skip the rest of the ids with this header.
    pub(super) fn scan(
        &self,
        db: &DataDb,
        buckets: &BucketRange,
        prefix: &str,
        start: &str,
        mut on_row: impl FnMut(Bucket, &[u8], &[u8]) -> Result<bool, RequestRefusal>,
    ) -> Result<(), RequestRefusal> {
        let deadline = Instant::now() + self.timeout;
        let mut result = Ok(());
        let mut index = *buckets.0.start();
        let prefix_for = |index| Bucket::from_index(index).map(|bucket| (bucket, (self.bucket_prefix)(bucket)));
        let first_key = |bucket_prefix: &[u8]| [bucket_prefix, &vec![0; self.header_bytes], start.as_bytes()].concat();
        let Some(mut current) = prefix_for(index) else {
            return Ok(());
        };
        let Some((_, last_prefix)) = prefix_for(*buckets.0.end()) else {
            return Ok(());
        };
        db.scan_with_seek(self.cf, &first_key(&current.1), &store_keys::prefix_end(&last_prefix), |key, value| {
            let Some(rest) = key.strip_prefix(&current.1[..]) else {
                if Instant::now() > deadline {
                    result = Err(RequestRefusal::too_large("the list took too long: use a longer id prefix"));
                    return ScanStep::Stop;
                }
                index += 1;
                let Some(next) = prefix_for(index) else { return ScanStep::Stop };
                current = next;
                return ScanStep::Seek(first_key(&current.1));
            };
            if !db.covers(current.0) {
                return ScanStep::Seek(store_keys::prefix_end(&current.1));
            }
            let Some((header, id)) = rest
                .split_at_checked(self.header_bytes)
                .and_then(|(header, id)| Some((header, id.get(..id.len().checked_sub(self.suffix_bytes)?)?)))
            else {
                result = Err(StoreError::Malformed { what: "key of a list" }.into());
                return ScanStep::Stop;
            };
            let seek_key = |header: &[u8]| [&current.1[..], header, start.as_bytes()].concat();
            if id < start.as_bytes() {
                // Because of the bytes after the id, this key may already be sorted after the seek target. Seek only
                // forwards, to avoid an endless loop.
                let target = seek_key(header);
                return if key < &target[..] { ScanStep::Seek(target) } else { ScanStep::Next };
            }
            let should_continue =
                if id.starts_with(prefix.as_bytes()) { on_row(current.0, rest, value) } else { Ok(false) };
            match should_continue {
                Ok(true) => ScanStep::Next,
                Ok(false) => {
                    let mut next = store_keys::prefix_end(header);
                    next.resize(next.len().max(self.header_bytes), 0);
                    ScanStep::Seek(seek_key(&next))
                }
                Err(refusal) => {
                    result = Err(refusal);
                    ScanStep::Stop
                }
            }
        })?;
        result
    }
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};
    use wk_types::BUCKETS;

    use super::*;

    const INFO_TABLE: pb::Table = pb::Table::ChannelInfo;

    fn db(ids: &[String]) -> (tempfile::TempDir, DataDb) {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for id in ids {
            for sub_id in [1, 2] {
                let key = pb::RowKey { table: INFO_TABLE.into(), id: id.clone(), sub: sub_id };
                batch.put(Cf::Meta, keys::row(&key).unwrap(), id.clone().into_bytes());
            }
        }
        db.write(&batch).unwrap();
        (dir, db)
    }

    fn rows_request(prefix: &str, limit: u32) -> pb::RowsRequest {
        pb::RowsRequest {
            table: INFO_TABLE.into(),
            prefix: prefix.into(),
            last_bucket: Some(u32::from(BUCKETS) - 1),
            limit,
            ..Default::default()
        }
    }

    /// All pages of a list.
    fn collect_pages(db: &DataDb, mut request: pb::RowsRequest) -> Vec<(String, u32)> {
        let mut names = Vec::new();
        loop {
            let reply = crate::query::list_rows(db, &request).unwrap();
            names.extend(
                reply
                    .rows
                    .iter()
                    .map(|row| (String::from_utf8(row.value.clone()).unwrap(), row.key.as_ref().unwrap().sub)),
            );
            request.after = reply.rows.last().and_then(|row| row.key.clone());
            if !reply.more {
                return names;
            }
        }
    }

    #[test]
    fn prefix_scan_returns_each_row_once_in_order() {
        let unusual = ["", "u", "u\0", "u\0\0\0\0\u{1}", "U1", "u1 <b>", "群", "群1", "u\u{10ffff}", "v"];
        let mut ids: Vec<String> =
            (0..500).map(|n| format!("u{n}")).chain(unusual.iter().skip(1).map(ToString::to_string)).collect();
        let (_dir, db) = db(&ids);
        ids.sort_unstable();
        for prefix in ["", "u", "u1", "u49", "u499", "群", "u\0", "x"] {
            let expected: Vec<_> = ids
                .iter()
                .filter(|id| id.starts_with(prefix))
                .flat_map(|id| [(id.clone(), 1), (id.clone(), 2)])
                .collect();
            for limit in [1, 7, 10_000] {
                assert_eq!(collect_pages(&db, rows_request(prefix, limit)), expected, "{prefix:?}, pages of {limit}");
            }
        }
    }

    /// `cargo test --release -p wk-cluster --lib browse::sorted_scan -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn measure_page_cost() {
        let ids: Vec<String> = (0..100_000).map(|n| format!("user{n}")).collect();
        let (_dir, db) = db(&ids);
        for prefix in ["", "u", "user5", "user9999", "user99999", "x"] {
            let started = Instant::now();
            let found = crate::query::list_rows(&db, &rows_request(prefix, 20)).unwrap().rows.len();
            println!("{prefix:?}: {found} rows in {:?}", started.elapsed());
        }
    }
}
