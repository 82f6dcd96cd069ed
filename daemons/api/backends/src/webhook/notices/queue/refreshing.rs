//! Compares the notices of a request with the stored messages before the request is sent.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use wk_link::Kind;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_rpc::clock::unix_ms;

use super::NoticeQueue;
use crate::webhook::notices::batch::Batch;
use crate::webhook::notices::refresh::{self, Moment};

/// Pause after the cluster has not answered.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Result of a comparison.
pub(super) struct Comparison {
    batch: u64,
    /// Number of units at the front of the batch that it covers.
    units: usize,
    /// Positions of the compared notices in the batch, in ascending order.
    places: Vec<usize>,
    current: Result<Vec<pb::Current>, CallError>,
}

impl NoticeQueue {
    /// Starts a comparison if the next request of the batch needs one. Returns true then, and the batch waits for [`Self::refresh`].
    pub(super) fn compare(&mut self, number: u64, batch: &mut Batch) -> bool {
        let next = batch.next();
        let units = next.len();
        if units <= batch.refreshed {
            return false;
        }
        let at = Moment { now_ms: unix_ms(), changed_ms: self.store.changed_ms(), unread_for: self.unread_for };
        let notices = next.into_iter().flatten().enumerate().filter(|(_, notice)| notice.kind == Kind::Offline);
        let (places, copies): (Vec<_>, Vec<_>) =
            notices.filter_map(|(place, notice)| Some((place, refresh::copy(&notice.body, at)?))).unzip();
        if copies.is_empty() {
            return false;
        }
        batch.mark_sent();
        let store = Arc::clone(&self.store);
        self.comparisons.spawn(async move { Comparison { batch: number, units, places, current: store.current(&copies).await } });
        true
    }

    /// Updates the notices of a batch, which is then due.
    pub(super) fn refresh(&mut self, Comparison { batch, units, places, current }: Comparison) {
        // A batch that was skipped is already gone.
        let Some(batch) = self.batches.get_mut(&batch) else { return };
        let current = match current {
            Ok(current) => current,
            Err(err) => {
                tracing::debug!(%err, "waiting notices could not be compared with the stored messages");
                return batch.resume(Instant::now() + RETRY_PAUSE);
            }
        };
        let notices = batch.notices_mut().enumerate().filter(|(place, _)| places.binary_search(place).is_ok());
        for ((_, notice), current) in notices.zip(current) {
            if let Some(body) = refresh::refreshed(&notice.body, &current) {
                notice.body = body;
            }
        }
        batch.refreshed = units;
        batch.resume(Instant::now());
    }
}
