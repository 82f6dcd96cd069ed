//! Rows of a table, newest first. Normally the cluster daemon sorts them by age.

use wk_proto::cluster::v1 as pb;

use super::Sources;
use super::listed::{Nearest, Paging, Walk, rows};
use crate::error::{ApiError, INTERNAL, internal};
use crate::limits::LISTED_PAGE_MAX;
use crate::node::NodeError;

/// Reads rows of a table in parts until a page is full.
pub(super) struct Newest<'a> {
    from: Sources<'a>,
    table: pb::Table,
    /// Request for the next part.
    next: Option<pb::NewestRequest>,
    has_begun: bool,
    /// Fallback when the cluster daemon cannot sort the rows: reads all of them, in any order.
    walk: Option<Walk>,
}

impl<'a> Newest<'a> {
    /// `wanted` names the table, and may have filters.
    pub(super) fn of(from: Sources<'a>, wanted: pb::NewestRequest, page: Paging) -> Self {
        // One row more than the page holds, which shows that there are more pages.
        let limit = u32::try_from(page.limit).unwrap_or(u32::MAX).saturating_add(1);
        let beside = Some(pb::AgePage { beside: page.offset, newer: page.newer });
        let next = Some(pb::NewestRequest { page: beside, limit, ..wanted });
        Self { from, table: wanted.table(), next, has_begun: false, walk: None }
    }

    /// Returns the next rows. `None`: the page is complete.
    pub(super) async fn rows<T>(&mut self, nearest: &Nearest<T>) -> Result<Option<Vec<pb::PutRow>>, ApiError> {
        if let Some(request) = self.next.take() {
            if nearest.is_full() {
                return Ok(None);
            }
            match self.from.monitor.newest(request).await {
                Ok(reply) => {
                    self.has_begun = true;
                    let page = request.page.map(|page| pb::AgePage { beside: reply.beside, ..page });
                    // Read more rows each time, because few of them match the filters.
                    let limit = request.limit.saturating_mul(2).min(u32::try_from(LISTED_PAGE_MAX).unwrap_or(u32::MAX));
                    self.next = reply.more.then_some(pb::NewestRequest { page, limit, ..request });
                    return Ok(Some(reply.rows));
                }
                Err(err) if !self.has_begun && cannot(&err) => self.walk = Some(Walk::default()),
                Err(err) => return Err(internal(INTERNAL, &err)),
            }
        }
        match &mut self.walk {
            Some(walk) => walk.step(|bucket| rows(self.from.monitor, self.table, bucket)).await,
            None => Ok(None),
        }
    }
}

/// Whether the cluster daemon cannot sort the rows: there are too many, it is overloaded, or it is of an earlier release.
pub(super) fn cannot(err: &NodeError) -> bool {
    match err {
        NodeError::Cluster(call) => matches!(call.code(), pb::Code::TooLarge | pb::Code::Overloaded),
        err => matches!(err, NodeError::OlderCluster),
    }
}
