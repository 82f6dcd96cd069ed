//! Rows of a table, newest first. Normally the cluster daemon sorts them by age.

use wk_proto::cluster::v1 as pb;

use super::Services;
use super::paging::{BucketScan, PageCollector, Paging, bucket_rows};
use crate::error::{ApiError, GENERIC_FAILURE, internal_error};
use crate::limits::LIST_PAGE_SIZE_MAX;
use crate::node::NodeError;

/// Reads rows of a table in parts until a page is full.
pub(super) struct NewestFirstReader<'a> {
    services: Services<'a>,
    table: pb::Table,
    /// Request for the next part.
    next_request: Option<pb::NewestRequest>,
    has_started: bool,
    /// Fallback when the cluster daemon cannot sort the rows: reads all of them, in any order.
    fallback_scan: Option<BucketScan>,
}

impl<'a> NewestFirstReader<'a> {
    /// `filter` names the table, and may have filters.
    pub(super) fn new(services: Services<'a>, filter: pb::NewestRequest, paging: Paging) -> Self {
        // One row more than the page holds, which shows that there are more pages.
        let limit = u32::try_from(paging.limit).unwrap_or(u32::MAX).saturating_add(1);
        let age_page = Some(pb::AgePage { cursor: paging.cursor, newer: paging.newer });
        let next_request = Some(pb::NewestRequest { page: age_page, limit, ..filter });
        Self { services, table: filter.table(), next_request, has_started: false, fallback_scan: None }
    }

    /// Returns the next rows. `None`: the page is complete.
    pub(super) async fn next_rows<T>(
        &mut self,
        collector: &PageCollector<T>,
    ) -> Result<Option<Vec<pb::PutRow>>, ApiError> {
        if let Some(request) = self.next_request.take() {
            if collector.is_full() {
                return Ok(None);
            }
            match self.services.node.call(request).await {
                Ok(reply) => {
                    self.has_started = true;
                    let page = request.page.map(|page| pb::AgePage { cursor: reply.next_cursor, ..page });
                    // Read more rows each time, because few of them match the filters.
                    let limit =
                        request.limit.saturating_mul(2).min(u32::try_from(LIST_PAGE_SIZE_MAX).unwrap_or(u32::MAX));
                    self.next_request = reply.more.then_some(pb::NewestRequest { page, limit, ..request });
                    return Ok(Some(reply.rows));
                }
                Err(err) if !self.has_started && is_sort_unavailable(&err) => {
                    self.fallback_scan = Some(BucketScan::default())
                }
                Err(err) => return Err(internal_error(GENERIC_FAILURE, &err)),
            }
        }
        match &mut self.fallback_scan {
            Some(fallback_scan) => {
                fallback_scan.next_batch(|bucket| bucket_rows(self.services.node, self.table, bucket)).await
            }
            None => Ok(None),
        }
    }
}

/// Whether the cluster daemon cannot sort the rows: there are too many, or it is overloaded.
pub(super) fn is_sort_unavailable(err: &NodeError) -> bool {
    matches!(err, NodeError::Cluster(call) if matches!(call.code(), pb::Code::TooLarge | pb::Code::Overloaded))
}
