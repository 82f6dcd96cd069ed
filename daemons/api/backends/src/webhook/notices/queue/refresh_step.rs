//! Compares the notices of a request with the stored messages before the request is sent.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wk_base::clock::unix_ms;
use wk_link::Kind;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;

use super::NoticeQueue;
use crate::webhook::notices::batch::Batch;
use crate::webhook::notices::refresh::{self, RefreshContext};

/// Delay after the cluster has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Result of a comparison.
pub(super) struct RefreshResult {
    batch_id: u64,
    /// Number of units at the front of the batch that it covers.
    unit_count: usize,
    /// Positions of the compared notices in the batch, in ascending order.
    indexes: Vec<usize>,
    current: Result<Vec<pb::CurrentMessage>, CallError>,
}

impl NoticeQueue {
    /// Starts a comparison if the next request of the batch needs one. Returns true then, and the batch waits for
    /// [`Self::apply_refresh`].
    pub(super) fn start_refresh(&mut self, batch_id: u64, batch: &mut Batch) -> bool {
        let units = batch.next_request();
        let unit_count = units.len();
        if unit_count <= batch.refreshed_len {
            return false;
        }
        let ctx = RefreshContext {
            now_ms: unix_ms(),
            last_change_ms: self.store.last_change_ms(),
            unread_window: self.unread_window,
        };
        let notices = units.into_iter().flatten().enumerate().filter(|(_, notice)| notice.kind == Kind::Offline);
        let (indexes, queries): (Vec<_>, Vec<_>) =
            notices.filter_map(|(index, notice)| Some((index, refresh::query_if_stale(&notice.body, ctx)?))).unzip();
        if queries.is_empty() {
            return false;
        }
        batch.mark_in_flight();
        let store = Arc::clone(&self.store);
        self.refreshes.spawn(async move {
            RefreshResult { batch_id, unit_count, indexes, current: store.current_messages(&queries).await }
        });
        true
    }

    /// Updates the notices of a batch, which is then due.
    pub(super) fn apply_refresh(&mut self, RefreshResult { batch_id, unit_count, indexes, current }: RefreshResult) {
        // A batch that was skipped is already gone.
        let Some(batch) = self.batches.get_mut(&batch_id) else { return };
        let current = match current {
            Ok(current) => current,
            Err(err) => {
                tracing::debug!(%err, "waiting notices could not be compared with the stored messages");
                return batch.schedule_at(Instant::now() + RETRY_DELAY);
            }
        };
        let notices = batch.notices_mut().enumerate().filter(|(index, _)| indexes.binary_search(index).is_ok());
        for ((_, notice), current) in notices.zip(current) {
            if let Some(body) = refresh::apply_changes(&notice.body, &current) {
                notice.body = body;
            }
        }
        batch.refreshed_len = unit_count;
        batch.schedule_at(Instant::now());
    }
}
