//! Stores a queue's data in the cluster: waiting notices in the *spool*, and notices that were given up as *dead
//! letters*.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tokio::time::Instant;
use wk_base::clock::{millis, unix_ms_u64};
use wk_journal::limits::BACKLOG_AGE_MIN;
use wk_journal::spool::{Row, RowPage, RowPosition, SpoolItem, WriteError, split_into_rows};
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_telemetry::Damaged;

use super::{AbandonedUnit, FAILURE_LOG_LIMIT, NoticeQueue};
use crate::limits::{SPOOL_AGE_MAX, SPOOL_BYTES_MAX, SPOOL_PAGE_ROWS, UNSPOOLED_BYTES_MAX};
use crate::webhook::notices::requests::{EncodeResult, Notice, NoticeLocation};

/// Delay before the store is used again after a failure.
const STORE_RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// Rows removed in one call.
const DELETE_BATCH_ROWS: usize = 500;
/// Rows that are checked together when the oldest have to be removed.
const EVICT_PAGE_ROWS: u32 = 500;
/// Largest body in a dead letter. The cluster refuses dead letters of more than 3 MiB. Unit: bytes.
const DEAD_LETTER_BYTES_MAX: usize = 2 << 20;

impl NoticeQueue {
    /// Writes notices to the spool when workers have kept them for too long. Notices in flight also stay in memory; the
    /// others are dropped from memory.
    pub(super) async fn spill(&mut self, spill_delay: std::time::Duration) {
        let now = Instant::now();
        let in_flight = || {
            self.batches
                .values()
                .flat_map(|batch| batch.notices())
                .chain(self.abandoned.iter().flat_map(|abandoned| &abandoned.notices))
        };
        let all = || in_flight().chain(&self.queue).chain(&self.deferred);
        let oldest = all()
            .filter_map(|notice| {
                if let NoticeLocation::Worker(unsettled) = &notice.location {
                    Some(unsettled.received_at)
                } else {
                    None
                }
            })
            .min();
        self.oldest_unsettled_at = oldest;
        if oldest.is_none_or(|received_at| received_at + spill_delay > now) {
            return;
        }
        let unsettled_items = |notices: &mut dyn Iterator<Item = &Notice>| -> Vec<SpoolItem> {
            notices
                .filter(|notice| matches!(notice.location, NoticeLocation::Worker(_)))
                .map(|notice| (notice.kind, notice.body.clone()))
                .collect()
        };
        let in_flight = unsettled_items(&mut in_flight());
        let waiting = unsettled_items(&mut self.queue.iter().chain(&self.deferred));
        let (in_flight_rows, waiting_rows) = (split_into_rows(&in_flight), split_into_rows(&waiting));
        match self.store.put(&[in_flight_rows.as_slice(), waiting_rows.as_slice()].concat()).await {
            Ok(positions) => {
                let positions = in_flight_rows
                    .iter()
                    .zip(positions)
                    .flat_map(|(row, position)| std::iter::repeat_n(position, row.len()));
                self.mark_spooled(positions.collect());
                self.has_spool_backlog |= !waiting.is_empty();
                self.oldest_unsettled_at = None;
            }
            Err(WriteError { err, positions }) => {
                // Remove the rows that were written, and keep their notices in memory. If these rows were read later,
                // old events would be sent after newer ones.
                self.row_refcounts.extend(positions.iter().map(|position| (*position, 0)));
                self.rows_to_delete.extend(positions);
                self.spill_retry_at = self.on_write_error(&err);
                self.enforce_memory_limit();
            }
        }
    }

    /// Records the `positions` of notices in flight that are now in the spool.
    fn mark_spooled(&mut self, positions: Vec<RowPosition>) {
        let mut positions = positions.into_iter();
        let batches = self.batches.values_mut().flat_map(|batch| batch.notices_mut());
        for notice in batches.chain(self.abandoned.iter_mut().flat_map(|abandoned| &mut abandoned.notices)) {
            if matches!(notice.location, NoticeLocation::Spool(_)) {
                continue;
            }
            let Some(position) = positions.next() else { break };
            *self.row_refcounts.entry(position).or_default() += 1;
            if let NoticeLocation::Worker(unsettled) =
                std::mem::replace(&mut notice.location, NoticeLocation::Spool(position))
            {
                (unsettled.settle)();
            }
        }
        for queue in [&mut self.queue, &mut self.deferred] {
            for notice in std::mem::take(queue) {
                match notice.location {
                    NoticeLocation::Worker(unsettled) => (unsettled.settle)(),
                    NoticeLocation::Spool(_) => queue.push_back(notice),
                }
            }
        }
    }

    /// Drops the oldest notices above the memory limit, while the spool cannot be written.
    fn enforce_memory_limit(&mut self) {
        let mut bytes: usize = self.queue.iter().chain(&self.deferred).map(|notice| notice.body.len()).sum();
        while bytes > UNSPOOLED_BYTES_MAX.get() {
            let Some(notice) = self.queue.pop_front().or_else(|| self.deferred.pop_front()) else { return };
            bytes -= notice.body.len();
            self.metrics.webhook_notices_dropped.inc();
            self.complete_units(vec![vec![notice]]);
        }
    }

    /// Stores dead letters. Until that succeeds, their notices are kept like all others.
    pub(super) async fn store_dead_letters(&mut self) {
        if self.abandoned.is_empty() {
            return;
        }
        let dead_letters = self.abandoned.iter().flat_map(|abandoned| self.to_dead_letters(abandoned)).collect();
        match self.store.put_dead_letters(dead_letters).await {
            Ok(()) => {
                for AbandonedUnit { notices: unit, attempts, reason } in std::mem::take(&mut self.abandoned) {
                    let (endpoint, event) = (self.endpoint.name(), self.event);
                    tracing::warn!(
                        endpoint,
                        event,
                        attempts,
                        reason,
                        "an event became a dead letter, because the backend accepts the others"
                    );
                    self.complete_units(vec![unit]);
                }
            }
            Err(err) => self.dead_letter_retry_at = self.on_write_error(&err),
        }
    }

    /// Returns the dead letter of an event, or several for a message with many receivers.
    fn to_dead_letters(&self, abandoned: &AbandonedUnit) -> Vec<pb::DeadLetter> {
        let (EncodeResult::Bodies(bodies), _) = self.rules.encode(&[&abandoned.notices], 1, DEAD_LETTER_BYTES_MAX)
        else {
            return Vec::new();
        };
        let spooled_ms = abandoned
            .notices
            .iter()
            .find_map(|notice| if let NoticeLocation::Spool((time, _)) = notice.location { Some(time) } else { None });
        let (time_ms, given_up_ms) = (spooled_ms.unwrap_or_else(unix_ms_u64), unix_ms_u64());
        let dead_letter = |body: Bytes| {
            // The key is derived from the event, so that storing it again after a crash is idempotent.
            let body_hash = digest(&SHA256, &body).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
            pb::DeadLetter {
                key: Some(pb::DeadLetterKey { endpoint: self.endpoint.name().to_owned(), time_ms, number: body_hash }),
                event: self.event.to_owned(),
                reason: abandoned.reason.clone(),
                attempts: abandoned.attempts,
                given_up_ms,
                content: Some(pb::dead_letter::Content::Body(body.to_vec())),
            }
        };
        bodies.into_iter().map(dead_letter).collect()
    }

    pub(super) async fn delete_finished_rows(&mut self) {
        while !self.rows_to_delete.is_empty() && Instant::now() >= self.store_retry_at {
            let count = self.rows_to_delete.len().min(DELETE_BATCH_ROWS);
            let positions = self.rows_to_delete.get(..count).unwrap_or_default();
            match self.store.remove(positions).await {
                Ok(()) => {
                    for position in self.rows_to_delete.drain(..count) {
                        self.row_refcounts.remove(&position);
                    }
                }
                Err(err) => self.on_store_error(&err),
            }
        }
    }

    /// Reads more rows of the spool. When there are none left, continues with the notices that arrived later.
    pub(super) async fn refill(&mut self) {
        self.delete_finished_rows().await;
        self.read_next_page().await;
        if !self.has_spool_backlog {
            self.queue.append(&mut self.deferred);
        }
    }

    /// Removes rows that are too old, and the oldest rows if the spool exceeds its size limit. While the disk is nearly
    /// full, each call shrinks the spool by a tenth, but keeps rows younger than `BACKLOG_AGE_MIN`.
    pub(super) async fn evict(&mut self) {
        let backlog_cutoff_ms = unix_ms_u64().saturating_sub(millis(BACKLOG_AGE_MIN));
        let mut bytes_max = None;
        let mut lost = 0;
        while Instant::now() >= self.store_retry_at {
            let page = match self.fetch_oldest(None, EVICT_PAGE_ROWS).await {
                Ok(page) => page,
                Err(err) => {
                    self.on_store_error(&err);
                    break;
                }
            };
            let size_limit = || if self.store.is_disk_low() { page.total_bytes / 10 * 9 } else { SPOOL_BYTES_MAX };
            let bytes_max = *bytes_max.get_or_insert_with(size_limit);
            let mut bytes = page.total_bytes;
            let len_before = self.rows_to_delete.len();
            for row in page.rows {
                let is_surplus = bytes > SPOOL_BYTES_MAX || bytes > bytes_max && row.position.0 < backlog_cutoff_ms;
                if !is_surplus && row.position.0 >= self.expiry_cutoff_ms {
                    break;
                }
                // Rows that are in memory are removed when their request has ended.
                if let Entry::Vacant(entry) = self.row_refcounts.entry(row.position) {
                    bytes = bytes.saturating_sub(row.bytes);
                    lost += row.items.map_or(1, |items| u64::try_from(items.len()).unwrap_or(0));
                    entry.insert(0);
                    self.rows_to_delete.push(row.position);
                }
            }
            if self.rows_to_delete.len() == len_before {
                break;
            }
            self.delete_finished_rows().await;
        }
        if lost > 0 {
            self.metrics.webhook_notices_dropped.inc_by(lost);
            let endpoint = self.endpoint.name();
            let event = self.event;
            let disk_is_short = self.store.is_disk_low();
            tracing::warn!(endpoint, event, lost, disk_is_short, "the oldest waiting events were dropped");
        }
    }

    /// Reads rows, and updates the time before which rows have expired. None expires while the clock of this node may
    /// be wrong.
    async fn fetch_oldest(&mut self, after: Option<RowPosition>, limit: u32) -> Result<RowPage, CallError> {
        let page = self.store.read_oldest(after, limit).await?;
        self.expiry_cutoff_ms =
            if page.clocks_differ { 0 } else { unix_ms_u64().saturating_sub(millis(SPOOL_AGE_MAX)) };
        Ok(page)
    }

    /// Reads the next rows. Removes rows that are too old or above the limit, and queues the others.
    async fn read_next_page(&mut self) {
        let loaded_rows = self.row_refcounts.keys().filter(|position| Some(**position) > self.read_cursor).count();
        let limit = SPOOL_PAGE_ROWS + u32::try_from(loaded_rows).unwrap_or(0);
        let page = match self.fetch_oldest(self.read_cursor, limit.min(1_000)).await {
            Ok(page) => page,
            Err(err) => return self.on_store_error(&err),
        };
        let mut bytes = page.total_bytes;
        let (mut has_new_rows, last_position) = (false, page.rows.last().map(|row| row.position));
        for row in
            page.rows.into_iter().filter(|row| !self.row_refcounts.contains_key(&row.position)).collect::<Vec<_>>()
        {
            has_new_rows = true;
            if bytes > SPOOL_BYTES_MAX || row.position.0 < self.expiry_cutoff_ms {
                bytes = bytes.saturating_sub(row.bytes);
                self.metrics
                    .webhook_notices_dropped
                    .inc_by(row.items.map_or(1, |items| u64::try_from(items.len()).unwrap_or(0)));
                self.row_refcounts.insert(row.position, 0);
                self.rows_to_delete.push(row.position);
            } else {
                self.enqueue_row(row);
            }
        }
        self.has_spool_backlog = has_new_rows || page.has_more;
        if let Some(last_position) = last_position {
            self.store.advance_past(last_position.0);
            if !has_new_rows && page.has_more {
                // All rows of the page are in memory.
                self.store_retry_at = Instant::now() + STORE_RETRY_DELAY;
            }
            self.read_cursor = Some(last_position);
        }
    }

    fn enqueue_row(&mut self, row: Row) {
        match row.items {
            Ok(items) => {
                self.row_refcounts.insert(row.position, items.len());
                let notice = |(kind, body)| Notice::new(kind, body, NoticeLocation::Spool(row.position), self.rules);
                self.queue.extend(items.into_iter().map(notice));
            }
            Err(err) => {
                // An unknown version or kind is not damage.
                if !matches!(err, wk_link::codec::DecodeError::OutOfRange(_)) {
                    Damaged::Row.increment();
                }
                // Keep the row until it expires: another release may be able to read it.
                tracing::error!(event = self.event, %err, "notices in the spool cannot be read");
                self.row_refcounts.insert(row.position, 1);
            }
        }
    }

    /// Handles a failed write. Returns the time of the next attempt. If the write was refused, reads and removals
    /// continue, because they free disk space.
    fn on_write_error(&mut self, err: &CallError) -> Instant {
        let previous = self.store_retry_at;
        self.on_store_error(err);
        let retry_at = self.store_retry_at;
        if matches!(err, CallError::Refused { .. }) {
            self.store_retry_at = previous;
        }
        retry_at
    }

    fn on_store_error(&mut self, err: &CallError) {
        self.store_retry_at = Instant::now() + STORE_RETRY_DELAY;
        if let Some(suppressed) = FAILURE_LOG_LIMIT.check() {
            tracing::warn!(event = self.event, %err, suppressed, "webhook spool failed");
        }
    }
}
