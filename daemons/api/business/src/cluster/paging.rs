//! Pagination of lists that are sorted newest first. The tables are sorted by key, so all rows are read, and only the
//! entries of the page are kept. The sort key of an entry is derived from its time.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use wk_proto::cluster::v1 as pb;
use wk_types::BUCKETS;
pub(super) use wk_types::hash::list_sort_key as sort_key_for;

use crate::error::{ApiError, GENERIC_FAILURE, internal_error};
use crate::limits::{LIST_BUCKET_CONCURRENCY, LIST_PAGE_SIZE_MAX, LIST_SCANNED_ROWS_MAX, ROWS_PAGE_SIZE};
use crate::node::Node;
use crate::node::NodeError;

/// Default number of entries on a page.
const DEFAULT_PAGE_SIZE: usize = 20;

/// Requested part of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paging {
    /// Maximum number of entries.
    pub limit: usize,
    /// Sort key of the entry at which the previous page ended. 0: first page.
    pub(super) cursor: i64,
    /// True: the page has the entries newer than `cursor`. False: the older ones.
    pub(super) newer: bool,
}

impl Paging {
    /// `limit` 0: the default of [`DEFAULT_PAGE_SIZE`] entries.
    pub fn new(limit: usize, cursor: i64, newer: bool) -> Self {
        let limit = if limit == 0 { DEFAULT_PAGE_SIZE } else { limit.min(LIST_PAGE_SIZE_MAX) };
        Self { limit, cursor, newer: newer && cursor != 0 }
    }
}

/// Collects the entries of a page, which may be offered in any order.
pub(super) struct PageCollector<T> {
    paging: Paging,
    /// The second number distinguishes entries with the same sort key.
    entries: BTreeMap<(i64, usize), T>,
    insert_count: usize,
}

impl<T> PageCollector<T> {
    pub(super) fn new(paging: Paging) -> Self {
        Self { paging, entries: BTreeMap::new(), insert_count: 0 }
    }

    /// Keeps an entry while it belongs to the page. One entry more than `limit` is kept, which shows that there are
    /// more pages.
    pub(super) fn insert(&mut self, sort_key: i64, entry: T) {
        let Paging { cursor, newer, limit } = self.paging;
        if cursor == 0 || if newer { sort_key > cursor } else { sort_key < cursor } {
            self.insert_count += 1;
            self.entries.insert((sort_key, self.insert_count), entry);
            if self.entries.len() > limit + 1 {
                self.drop_farthest();
            }
        }
    }

    /// Whether the page is full. If it is, entries that are farther from `cursor` cannot belong to it.
    pub(super) fn is_full(&self) -> bool {
        self.entries.len() > self.paging.limit
    }

    fn drop_farthest(&mut self) {
        drop(if self.paging.newer { self.entries.pop_last() } else { self.entries.pop_first() });
    }

    /// Returns the entries with their sort keys, newest first, and whether there are more pages.
    pub(super) fn finish(mut self) -> (Vec<(i64, T)>, bool) {
        let more = self.is_full();
        if more {
            self.drop_farthest();
        }
        (self.entries.into_iter().rev().map(|((sort_key, _), entry)| (sort_key, entry)).collect(), more)
    }
}

/// Iterates over all buckets, several at a time.
#[derive(Default)]
pub(super) struct BucketScan {
    next_bucket: u16,
    rows_scanned: usize,
}

impl BucketScan {
    /// Returns what `read_bucket` finds in the next buckets; `None` after the last bucket.
    pub(super) async fn next_batch<T, F>(&mut self, read_bucket: impl Fn(u16) -> F) -> Result<Option<Vec<T>>, ApiError>
    where
        F: Future<Output = Result<Vec<T>, NodeError>>,
    {
        if self.next_bucket == BUCKETS {
            return Ok(None);
        }
        if self.rows_scanned > LIST_SCANNED_ROWS_MAX {
            return Err(ApiError::Refused(
                format!("cannot sort more than {LIST_SCANNED_ROWS_MAX} entries: request one by its id").into(),
            ));
        }
        let buckets = self.next_bucket..(self.next_bucket + LIST_BUCKET_CONCURRENCY).min(BUCKETS);
        self.next_bucket = buckets.end;
        let found: Vec<T> = try_join_all(buckets.map(read_bucket))
            .await
            .map_err(|err| internal_error(GENERIC_FAILURE, &err))?
            .into_iter()
            .flatten()
            .collect();
        self.rows_scanned += found.len();
        Ok(Some(found))
    }
}

/// All rows of a table in one bucket.
pub async fn bucket_rows(node: &dyn Node, table: pb::Table, bucket: u16) -> Result<Vec<pb::PutRow>, NodeError> {
    let mut rows: Vec<pb::PutRow> = Vec::new();
    loop {
        let after = rows.last().and_then(|row| row.key.clone());
        let page = node
            .call(pb::RowsRequest {
                table: table.into(),
                bucket: bucket.into(),
                after,
                limit: ROWS_PAGE_SIZE,
                ..Default::default()
            })
            .await?;
        let more = page.more && !page.rows.is_empty();
        rows.extend(page.rows);
        if !more {
            return Ok(rows);
        }
    }
}

/// All channels of one bucket, each once.
pub async fn bucket_channels(node: &dyn Node, bucket: u16) -> Result<Vec<pb::ChannelRef>, NodeError> {
    let mut channels = Vec::new();
    let mut after = Vec::new();
    loop {
        let page = node
            .call(pb::ChannelsRequest { bucket: bucket.into(), after, limit: ROWS_PAGE_SIZE, ..Default::default() })
            .await?;
        channels.extend(page.channels);
        if page.next.is_empty() {
            return Ok(channels);
        }
        after = page.next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_page(sort_keys: &[i64], paging: Paging) -> (Vec<i64>, bool) {
        let mut collector = PageCollector::new(paging);
        sort_keys.iter().for_each(|sort_key| collector.insert(*sort_key, ()));
        let (entries, more) = collector.finish();
        (entries.into_iter().map(|(sort_key, ())| sort_key).collect(), more)
    }

    #[test]
    fn pages_are_contiguous_in_both_directions() {
        let sort_keys = [4, 1, 5, 3, 2];
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 0, false)), (vec![5, 4], true));
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 4, false)), (vec![3, 2], true));
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 2, false)), (vec![1], false));
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 1, true)), (vec![3, 2], true));
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 3, true)), (vec![5, 4], false));
        // There is nothing newer than the first page.
        assert_eq!(collect_page(&sort_keys, Paging::new(2, 0, true)), (vec![5, 4], true));
    }

    #[test]
    fn entries_with_equal_sort_keys_are_all_kept() {
        assert_eq!(collect_page(&[7, 7, 7], Paging::new(2, 0, false)), (vec![7, 7], true));
    }
}
