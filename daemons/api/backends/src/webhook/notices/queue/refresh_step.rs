//! Compares notices with the stored messages and conversations before they are sent. The batches that wait for that
//! share one call to the cluster at a time. They take turns, so that a large group does not delay the other chats.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use wk_link::Kind;
use wk_proto::cluster::v1 as pb;
use wk_rpc::client::CURRENT_RECEIVERS_MAX;

use super::{Action, CallState, NoticeQueue, Now};
use crate::webhook::notices::batch::Batch;
use crate::webhook::notices::refresh::{self, RefreshContext, RefreshTime};
use crate::webhook::notices::requests::{Notice, SilencedReceivers};

/// Delay after the cluster has not answered.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// A call with room to spare also covers this many of the notices that follow. More would be outdated before they are
/// sent.
const PAGE_NOTICES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct SharedRefresh {
    call: CallState,
    /// Batches that wait for their turn.
    waiting: VecDeque<u64>,
}

/// A comparison in flight.
pub(in super::super) struct Refresh {
    time: RefreshTime,
    is_shared: bool,
    /// Each batch, with the number of its notices that the call covers.
    batches: Vec<(u64, usize)>,
    /// The notice of each query.
    notices: Vec<NoticeId>,
}

struct NoticeId {
    ordering_key: u64,
    seq: u64,
    message_id: i64,
}

/// A call that is being filled.
struct Call {
    refresh: Refresh,
    queries: Vec<pb::MessageCopy>,
    receiver_count: usize,
}

impl Call {
    fn new(time: RefreshTime, is_shared: bool) -> Self {
        let refresh = Refresh { time, is_shared, batches: Vec::new(), notices: Vec::new() };
        Self { refresh, queries: Vec::new(), receiver_count: 0 }
    }

    /// Adds the query of a notice, if it needs one. False: there is no room for it.
    fn add_notice(&mut self, notice: &Notice) -> bool {
        if !is_stale(notice, self.refresh.time) {
            return true;
        }
        let receiver_count = self.receiver_count + notice.receiver_count().max(1);
        if receiver_count > CURRENT_RECEIVERS_MAX && !self.queries.is_empty() {
            return false;
        }
        if let Some(query) = refresh::query(&notice.body, self.refresh.time.ctx) {
            self.receiver_count = receiver_count;
            let Notice { ordering_key, seq, message_id, .. } = *notice;
            self.refresh.notices.push(NoticeId { ordering_key, seq, message_id });
            self.queries.push(query);
        }
        true
    }

    /// Adds as many notices of a batch as fit. False: none does.
    fn add_batch(&mut self, batch_id: u64, batch: &Batch) -> bool {
        let count = batch.unrefreshed().take_while(|notice| self.add_notice(notice)).count();
        if count > 0 {
            self.refresh.batches.push((batch_id, count));
        }
        count > 0
    }
}

fn is_stale(notice: &Notice, now: RefreshTime) -> bool {
    notice.kind == Kind::Offline && !notice.refreshed.is_some_and(|time| time.is_valid_at(now))
}

impl NoticeQueue {
    /// Handles the end of a comparison. `None`: it has failed.
    pub(in super::super) fn on_refreshed(
        &mut self,
        Refresh { time, is_shared, batches, notices }: Refresh,
        results: Option<&[pb::CurrentMessage]>,
        now: Now,
    ) {
        let answered = || notices.iter().zip(results.unwrap_or_default());
        let by_seq: HashMap<u64, _> = answered().map(|(id, current)| (id.seq, current)).collect();
        // An edit or deletion also applies to the parts of the message that had their turn before it.
        let mut changes = HashMap::new();
        for (id, current) in answered().filter(|(_, current)| current.deleted || !current.record.is_empty()) {
            let change =
                pb::CurrentMessage { deleted: current.deleted, record: current.record.clone(), ..Default::default() };
            changes.insert(id.message_id, change);
        }
        let apply = |notice: &mut Notice| {
            let Some(current) = by_seq.get(&notice.seq) else {
                if let Some(body) =
                    changes.get(&notice.message_id).and_then(|change| refresh::apply_changes(&notice.body, change))
                {
                    notice.body = body;
                }
                return;
            };
            notice.body = refresh::apply_changes(&notice.body, current).unwrap_or_else(|| notice.body.clone());
            notice.silenced = SilencedReceivers { muted: current.muted.clone(), hidden: current.hidden.clone() };
            notice.refreshed = Some(time);
        };
        for id in &notices {
            if let Some(notice) = self.waiting.get_mut(id.ordering_key, id.seq) {
                apply(notice);
            }
        }
        if is_shared {
            self.shared_refresh.call = CallState::Idle;
            // The page may have covered the batches that were formed meanwhile.
            for batch_id in std::mem::take(&mut self.shared_refresh.waiting) {
                let Some(mut batch) = self.batches.remove(batch_id) else { continue };
                batch.notices_mut().for_each(apply);
                if self.needs_refresh(&batch, now) {
                    self.shared_refresh.waiting.push_back(batch_id);
                } else {
                    batch.schedule_at(now.instant);
                }
                self.batches.insert(batch_id, batch);
            }
        }
        for (batch_id, count) in batches {
            // A batch that was skipped is already gone.
            let Some(mut batch) = self.batches.remove(batch_id) else { continue };
            if results.is_some() {
                batch.notices_mut().for_each(apply);
                // They are sent even if a message has changed meanwhile, because changes may never stop.
                batch.refreshed_len += count;
                batch.schedule_at(now.instant);
            } else {
                batch.refreshed_len = 0;
                batch.refreshes_alone = true;
                batch.schedule_at(now.instant + RETRY_DELAY);
            }
            self.batches.insert(batch_id, batch);
        }
    }

    pub(super) fn needs_refresh(&self, batch: &Batch, now: Now) -> bool {
        let time = self.refresh_time(now);
        batch.unrefreshed().any(|notice| is_stale(notice, time))
    }

    /// Lets a batch wait for [`Self::on_refreshed`].
    pub(super) fn queue_refresh(&mut self, batch_id: u64, mut batch: Batch, now: Now) {
        if batch.refreshes_alone {
            let mut call = Call::new(self.refresh_time(now), false);
            call.add_batch(batch_id, &batch);
            self.actions.push(Action::Refresh(call.refresh, call.queries));
        } else {
            self.shared_refresh.waiting.push_back(batch_id);
        }
        batch.pause();
        self.batches.insert(batch_id, batch);
    }

    pub(super) fn start_shared_refresh(&mut self, now: Now) {
        if self.shared_refresh.call != CallState::Idle || self.shared_refresh.waiting.is_empty() {
            return;
        }
        let mut call = Call::new(self.refresh_time(now), true);
        let batches = self.batches.by_id();
        self.shared_refresh.waiting.retain(|id| batches.get(id).is_some_and(|batch| !call.add_batch(*id, batch)));
        let mut busy_keys: Vec<u64> = call.refresh.notices.iter().map(|id| id.ordering_key).collect();
        busy_keys.sort_unstable();
        busy_keys.dedup();
        self.waiting.upcoming(&busy_keys).take(PAGE_NOTICES_MAX).all(|notice| call.add_notice(notice));
        self.shared_refresh.call = CallState::InFlight;
        self.actions.push(Action::Refresh(call.refresh, call.queries));
    }

    fn refresh_time(&self, now: Now) -> RefreshTime {
        let ctx = RefreshContext {
            now_ms: now.unix_ms.cast_signed(),
            last_change_ms: now.last_change_ms,
            unread_window: self.config.unread_window,
        };
        RefreshTime { at: now.instant, ctx, failures: self.failed_requests }
    }
}
