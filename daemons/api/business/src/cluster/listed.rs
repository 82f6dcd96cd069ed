//! Pagination of lists that are sorted newest first. The tables are sorted by key, so all rows are read, and only the entries of the page are kept.
//! The *place* of an entry is its sort key, which is derived from its time.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use wk_proto::cluster::v1 as pb;
use wk_types::BUCKETS;
pub(super) use wk_types::hash::listed_place as place;

use crate::error::{ApiError, INTERNAL, internal};
use crate::limits::{LISTED_BUCKETS_AT_ONCE, LISTED_PAGE_MAX, LISTED_ROWS_MAX, ROWS_PAGE};
use crate::node::NodeError;
use crate::node::monitor::Monitor;

/// Default number of entries on a page.
const PAGE: usize = 20;

/// Requested part of a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paging {
    /// Maximum number of entries.
    pub limit: usize,
    /// Place of the entry at which the previous page ended. 0: first page.
    pub(super) offset: i64,
    /// True: the page has the entries newer than `offset`. False: the older ones.
    pub(super) newer: bool,
}

impl Paging {
    /// `limit` 0: the default of [`PAGE`] entries.
    pub fn new(limit: usize, offset: i64, newer: bool) -> Self {
        let limit = if limit == 0 { PAGE } else { limit.min(LISTED_PAGE_MAX) };
        Self { limit, offset, newer: newer && offset != 0 }
    }
}

/// Collects the entries of a page, which may be offered in any order.
pub(super) struct Nearest<T> {
    page: Paging,
    /// Sorted by place. The number distinguishes entries with the same place.
    kept: BTreeMap<(i64, usize), T>,
    offered: usize,
}

impl<T> Nearest<T> {
    pub(super) fn to(page: Paging) -> Self {
        Self { page, kept: BTreeMap::new(), offered: 0 }
    }

    /// Keeps an entry while it belongs to the page. One entry more than `limit` is kept, which shows that there are more pages.
    pub(super) fn offer(&mut self, place: i64, entry: T) {
        let Paging { offset, newer, limit } = self.page;
        if offset == 0 || if newer { place > offset } else { place < offset } {
            self.offered += 1;
            self.kept.insert((place, self.offered), entry);
            if self.kept.len() > limit + 1 {
                self.drop_farthest();
            }
        }
    }

    /// Whether the page is full. If it is, entries that are farther from `offset` cannot belong to it.
    pub(super) fn is_full(&self) -> bool {
        self.kept.len() > self.page.limit
    }

    fn drop_farthest(&mut self) {
        drop(if self.page.newer { self.kept.pop_last() } else { self.kept.pop_first() });
    }

    /// Returns the entries with their places, newest first, and whether there are more pages.
    pub(super) fn listed(mut self) -> (Vec<(i64, T)>, bool) {
        let more = self.is_full();
        if more {
            self.drop_farthest();
        }
        (self.kept.into_iter().rev().map(|((place, _), entry)| (place, entry)).collect(), more)
    }
}

/// Iterates over all buckets, several at a time.
#[derive(Default)]
pub(super) struct Walk {
    next: u16,
    looked: usize,
}

impl Walk {
    /// Returns what `of` finds in the next buckets; `None` after the last bucket.
    pub(super) async fn step<T, F>(&mut self, of: impl Fn(u16) -> F) -> Result<Option<Vec<T>>, ApiError>
    where
        F: Future<Output = Result<Vec<T>, NodeError>>,
    {
        if self.next == BUCKETS {
            return Ok(None);
        }
        if self.looked > LISTED_ROWS_MAX {
            return Err(ApiError::Refused(format!("more than {LISTED_ROWS_MAX} entries are not sorted: ask for one by its id").into()));
        }
        let buckets = self.next..(self.next + LISTED_BUCKETS_AT_ONCE).min(BUCKETS);
        self.next = buckets.end;
        let found: Vec<T> = try_join_all(buckets.map(of)).await.map_err(|err| internal(INTERNAL, &err))?.into_iter().flatten().collect();
        self.looked += found.len();
        Ok(Some(found))
    }
}

/// All rows of a table in one bucket.
pub async fn rows(monitor: &dyn Monitor, table: pb::Table, bucket: u16) -> Result<Vec<pb::PutRow>, NodeError> {
    let mut rows: Vec<pb::PutRow> = Vec::new();
    loop {
        let after = rows.last().and_then(|row| row.key.clone());
        let page = monitor
            .rows(pb::RowsRequest { table: table.into(), bucket: bucket.into(), after, limit: ROWS_PAGE, ..Default::default() })
            .await?;
        let more = page.more && !page.rows.is_empty();
        rows.extend(page.rows);
        if !more {
            return Ok(rows);
        }
    }
}

/// All channels of one bucket, each once.
pub async fn channels(monitor: &dyn Monitor, bucket: u16) -> Result<Vec<pb::ChannelRef>, NodeError> {
    let (mut channels, mut after) = (Vec::new(), Vec::new());
    loop {
        let page = monitor.channels(pb::ChannelsRequest { bucket: bucket.into(), after, limit: ROWS_PAGE, ..Default::default() }).await?;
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

    fn page(places: &[i64], page: Paging) -> (Vec<i64>, bool) {
        let mut nearest = Nearest::to(page);
        places.iter().for_each(|place| nearest.offer(*place, ()));
        let (entries, more) = nearest.listed();
        (entries.into_iter().map(|(place, ())| place).collect(), more)
    }

    #[test]
    fn pages_lie_side_by_side() {
        let places = [4, 1, 5, 3, 2];
        assert_eq!(page(&places, Paging::new(2, 0, false)), (vec![5, 4], true));
        assert_eq!(page(&places, Paging::new(2, 4, false)), (vec![3, 2], true));
        assert_eq!(page(&places, Paging::new(2, 2, false)), (vec![1], false));
        assert_eq!(page(&places, Paging::new(2, 1, true)), (vec![3, 2], true));
        assert_eq!(page(&places, Paging::new(2, 3, true)), (vec![5, 4], false));
        // There is nothing newer than the first page.
        assert_eq!(page(&places, Paging::new(2, 0, true)), (vec![5, 4], true));
    }

    #[test]
    fn entries_that_share_a_place_are_all_kept() {
        assert_eq!(page(&[7, 7, 7], Paging::new(2, 0, false)), (vec![7, 7], true));
    }
}
