//! Compares late notices with the stored messages before they are sent. One call to the cluster covers all batches that
//! wait for it, and a page of the notices that follow them.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use wk_link::Kind;
use wk_proto::cluster::v1 as pb;

use super::{Action, CallState, NoticeQueue, Now};
use crate::webhook::notices::batch::Batch;
use crate::webhook::notices::refresh::{self, RefreshContext, RefreshTime};
use crate::webhook::notices::requests::{Notice, SilencedReceivers};

/// Delay after the cluster has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Limits of the page. A larger one would be outdated before its notices are sent.
const PAGE_NOTICES_MAX: usize = 64;
const PAGE_RECEIVERS_MAX: usize = 1_000;

#[derive(Default)]
pub(super) struct SharedRefresh {
    call: CallState,
    /// Batches that wait for the next call.
    waiting: Vec<u64>,
}

/// A comparison in flight.
pub(in super::super) struct Refresh {
    time: RefreshTime,
    is_shared: bool,
    batch_ids: Vec<u64>,
    /// Ordering key and `seq` of the notice of each query.
    notices: Vec<(u64, u64)>,
}

fn query_if_stale(notice: &Notice, now: RefreshTime) -> Option<((u64, u64), pb::MessageCopy)> {
    if notice.kind != Kind::Offline || notice.refreshed.is_some_and(|time| time.is_valid_at(now)) {
        return None;
    }
    Some(((notice.ordering_key, notice.seq), refresh::query_if_stale(&notice.body, now.ctx)?))
}

impl NoticeQueue {
    /// Handles the end of a comparison. `None`: it has failed.
    pub(in super::super) fn on_refreshed(
        &mut self,
        Refresh { time, is_shared, batch_ids, notices }: Refresh,
        results: Option<&[pb::CurrentMessage]>,
        now: Instant,
    ) {
        let by_seq: HashMap<u64, _> = notices.iter().map(|(_, seq)| *seq).zip(results.unwrap_or_default()).collect();
        let apply = |notice: &mut Notice| {
            let Some(current) = by_seq.get(&notice.seq) else { return };
            notice.body = refresh::apply_changes(&notice.body, current).unwrap_or_else(|| notice.body.clone());
            if time.ctx.wants_muted_uids {
                notice.silenced =
                    Some(SilencedReceivers { muted: current.muted.clone(), hidden: current.hidden.clone() });
            }
            notice.refreshed = Some(time);
        };
        for (key, seq) in notices {
            if let Some(notice) = self.waiting.get_mut(key, seq) {
                apply(notice);
            }
        }
        let mut resumed: Vec<(u64, bool)> = batch_ids.into_iter().map(|id| (id, true)).collect();
        if is_shared {
            // The page may have covered the batches that were formed meanwhile.
            resumed.extend(std::mem::take(&mut self.shared_refresh).waiting.into_iter().map(|id| (id, false)));
        }
        for (batch_id, was_requested) in resumed {
            // A batch that was skipped is already gone.
            let Some(mut batch) = self.batches.remove(batch_id) else { continue };
            batch.notices_mut().for_each(apply);
            batch.schedule_at(now);
            if was_requested && results.is_some() {
                // It is sent even if a message has changed meanwhile, because changes may never stop.
                batch.refreshed_len = batch.next_request().len();
            } else if was_requested {
                batch.refreshes_alone = true;
                batch.schedule_at(now + RETRY_DELAY);
            }
            self.batches.insert(batch_id, batch);
        }
    }

    pub(super) fn needs_refresh(&self, batch: &Batch, now: Now) -> bool {
        let time = self.refresh_time(now);
        let mut notices = batch.next_request().into_iter().skip(batch.refreshed_len).flatten();
        notices.any(|notice| query_if_stale(notice, time).is_some())
    }

    /// Lets a batch wait for [`Self::on_refreshed`].
    pub(super) fn queue_refresh(&mut self, batch_id: u64, mut batch: Batch, now: Now) {
        let is_shared = !batch.refreshes_alone;
        batch.mark_in_flight();
        self.batches.insert(batch_id, batch);
        if is_shared { self.shared_refresh.waiting.push(batch_id) } else { self.refresh(vec![batch_id], false, now) }
    }

    pub(super) fn start_shared_refresh(&mut self, now: Now) {
        if self.shared_refresh.call == CallState::Idle && !self.shared_refresh.waiting.is_empty() {
            self.shared_refresh.call = CallState::InFlight;
            let batch_ids = std::mem::take(&mut self.shared_refresh.waiting);
            self.refresh(batch_ids, true, now);
        }
    }

    fn refresh(&mut self, batch_ids: Vec<u64>, is_shared: bool, now: Now) {
        let time = self.refresh_time(now);
        let units = batch_ids.iter().filter_map(|id| self.batches.by_id().get(id)).flat_map(Batch::next_request);
        let mut queries: Vec<_> = units.flatten().filter_map(|notice| query_if_stale(notice, time)).collect();
        if is_shared {
            let mut busy_keys: Vec<u64> = queries.iter().map(|((key, _), _)| *key).collect();
            busy_keys.sort_unstable();
            busy_keys.dedup();
            let page = self.waiting.upcoming(&busy_keys).take(PAGE_NOTICES_MAX);
            let mut receivers = 0;
            queries.extend(page.filter_map(|notice| query_if_stale(notice, time)).take_while(|(_, query)| {
                receivers += query.receivers.len();
                receivers <= PAGE_RECEIVERS_MAX
            }));
        }
        let (notices, queries) = queries.into_iter().unzip();
        self.actions.push(Action::Refresh(Refresh { time, is_shared, batch_ids, notices }, queries));
    }

    fn refresh_time(&self, now: Now) -> RefreshTime {
        let ctx = RefreshContext {
            now_ms: now.unix_ms.cast_signed(),
            last_change_ms: now.last_change_ms,
            unread_window: self.config.unread_window,
            wants_muted_uids: self.config.wants_muted_uids,
        };
        RefreshTime { at: now.instant, ctx, failures: self.failed_requests }
    }
}
