//! Stores a queue's data in the cluster: waiting notices in the *spool*, and notices that were given up as *dead letters*.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tokio::time::Instant;
use wk_journal::limits::BACKLOG_AGE;
use wk_journal::spool::{Item, Oldest, Place, Row, Unwritten, rows};
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;

use super::{Dead, FAILURES, NoticeQueue, millis, now_ms};
use crate::limits::{SPOOL_AGE_MAX, SPOOL_BYTES_MAX, SPOOL_HELD_BYTES_MAX, SPOOL_PAGE_ROWS};
use crate::webhook::notices::body::{Encoded, Keeper, Notice};

/// Pause before the store is used again after a failure.
const STORE_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);
/// Rows removed in one call.
const REMOVED_MAX: usize = 500;
/// Rows that are checked together when the oldest have to be removed.
const CUT_ROWS: u32 = 500;
/// Largest body in a dead letter. The cluster refuses letters of more than 3 MiB. Unit: bytes.
const LETTER_BYTES_MAX: usize = 2 << 20;

impl NoticeQueue {
    /// Writes notices to the spool when workers have kept them for too long. Notices in flight also stay in memory; the others are dropped from
    /// memory.
    pub(super) async fn keep(&mut self, held_max: std::time::Duration) {
        let now = Instant::now();
        let under_way = || self.batches.values().flat_map(|batch| batch.notices()).chain(self.dead.iter().flat_map(|dead| &dead.unit));
        let all = || under_way().chain(&self.queue).chain(&self.later);
        let oldest = all().filter_map(|notice| if let Keeper::Worker(held) = &notice.keeper { Some(held.since) } else { None }).min();
        self.held_since = oldest;
        if oldest.is_none_or(|since| since + held_max > now) {
            return;
        }
        let items = |notices: &mut dyn Iterator<Item = &Notice>| -> Vec<Item> {
            notices.filter(|notice| matches!(notice.keeper, Keeper::Worker(_))).map(|notice| (notice.kind, notice.body.clone())).collect()
        };
        let under_way = items(&mut under_way());
        let waiting = items(&mut self.queue.iter().chain(&self.later));
        let (first, second) = (rows(&under_way), rows(&waiting));
        match self.store.put(&[first.as_slice(), second.as_slice()].concat()).await {
            Ok(places) => {
                let places = first.iter().zip(places).flat_map(|(row, place)| std::iter::repeat_n(place, row.len()));
                self.mark_stored(places.collect());
                self.behind |= !waiting.is_empty();
                self.held_since = None;
            }
            Err(Unwritten { err, places }) => {
                // Remove the rows that were written, and keep their notices in memory. If these rows were read later, old events would be sent after
                // newer ones.
                self.open.extend(places.iter().map(|place| (*place, 0)));
                self.gone.extend(places);
                self.keep_at = self.refused(&err);
                self.drop_surplus();
            }
        }
    }

    /// Records the `places` of notices in flight that are now in the spool.
    fn mark_stored(&mut self, places: Vec<Place>) {
        let mut places = places.into_iter();
        let batches = self.batches.values_mut().flat_map(|batch| batch.notices_mut());
        for notice in batches.chain(self.dead.iter_mut().flat_map(|dead| &mut dead.unit)) {
            if matches!(notice.keeper, Keeper::Row(_)) {
                continue;
            }
            let Some(place) = places.next() else { break };
            *self.open.entry(place).or_default() += 1;
            if let Keeper::Worker(held) = std::mem::replace(&mut notice.keeper, Keeper::Row(place)) {
                (held.settle)();
            }
        }
        for queue in [&mut self.queue, &mut self.later] {
            for notice in std::mem::take(queue) {
                match notice.keeper {
                    Keeper::Worker(held) => (held.settle)(),
                    Keeper::Row(_) => queue.push_back(notice),
                }
            }
        }
    }

    /// Drops the oldest notices above the memory limit, while the spool cannot be written.
    fn drop_surplus(&mut self) {
        let mut bytes: usize = self.queue.iter().chain(&self.later).map(|notice| notice.body.len()).sum();
        while bytes > SPOOL_HELD_BYTES_MAX {
            let Some(notice) = self.queue.pop_front().or_else(|| self.later.pop_front()) else { return };
            bytes -= notice.body.len();
            self.metrics.webhook_lost.inc();
            self.done(vec![vec![notice]]);
        }
    }

    /// Stores dead letters. Until that succeeds, their notices are kept like all others.
    pub(super) async fn store_dead(&mut self) {
        if self.dead.is_empty() {
            return;
        }
        let letters = self.dead.iter().flat_map(|dead| self.letters(dead)).collect();
        match self.store.put_dead(letters).await {
            Ok(()) => {
                for Dead { unit, attempts, reason } in std::mem::take(&mut self.dead) {
                    let (endpoint, event) = (self.endpoint.name(), self.event);
                    tracing::warn!(endpoint, event, attempts, reason, "an event became a dead letter: others are accepted");
                    self.done(vec![unit]);
                }
            }
            Err(err) => self.store_dead_at = self.refused(&err),
        }
    }

    /// Returns the dead letter of an event, or several for a message with many receivers.
    fn letters(&self, dead: &Dead) -> Vec<pb::DeadLetter> {
        let (Encoded::Bodies(bodies), _) = self.rules.encode(&[&dead.unit], 1, LETTER_BYTES_MAX) else { return Vec::new() };
        let row = dead.unit.iter().find_map(|notice| if let Keeper::Row((at, _)) = notice.keeper { Some(at) } else { None });
        let (time_ms, given_up_ms) = (row.unwrap_or_else(now_ms), now_ms());
        let letter = |body: Bytes| {
            // The key is derived from the event, so that storing it again after a crash is idempotent.
            let number = digest(&SHA256, &body).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
            pb::DeadLetter {
                key: Some(pb::DeadKey { endpoint: self.endpoint.name().to_owned(), time_ms, number }),
                event: self.event.to_owned(),
                reason: dead.reason.clone(),
                attempts: dead.attempts,
                given_up_ms,
                what: Some(pb::dead_letter::What::Body(body.to_vec())),
            }
        };
        bodies.into_iter().map(letter).collect()
    }

    pub(super) async fn remove(&mut self) {
        while !self.gone.is_empty() && Instant::now() >= self.store_at {
            let count = self.gone.len().min(REMOVED_MAX);
            let places = self.gone.get(..count).unwrap_or_default();
            match self.store.remove(places).await {
                Ok(()) => {
                    for place in self.gone.drain(..count) {
                        self.open.remove(&place);
                    }
                }
                Err(err) => self.failed(&err),
            }
        }
    }

    /// Reads more rows of the spool. When there are none left, continues with the notices that arrived later.
    pub(super) async fn refill(&mut self) {
        self.remove().await;
        self.read().await;
        if !self.behind {
            self.queue.append(&mut self.later);
        }
    }

    /// Removes rows that are too old, and the oldest rows if the spool exceeds its size limit. While the disk is nearly full, each call shrinks the
    /// spool by a tenth, but keeps rows younger than `BACKLOG_AGE`.
    pub(super) async fn cut(&mut self) {
        let backlog = now_ms().saturating_sub(millis(BACKLOG_AGE));
        let mut bytes_max = None;
        let mut lost = 0;
        while Instant::now() >= self.store_at {
            let oldest = match self.oldest(None, CUT_ROWS).await {
                Ok(oldest) => oldest,
                Err(err) => {
                    self.failed(&err);
                    break;
                }
            };
            let short = || if self.store.disk_is_short() { oldest.bytes / 10 * 9 } else { SPOOL_BYTES_MAX };
            let bytes_max = *bytes_max.get_or_insert_with(short);
            let mut bytes = oldest.bytes;
            let before = self.gone.len();
            for row in oldest.rows {
                let is_surplus = bytes > SPOOL_BYTES_MAX || bytes > bytes_max && row.place.0 < backlog;
                if !is_surplus && row.place.0 >= self.too_old_ms {
                    break;
                }
                // Rows that are in memory are removed when their request has ended.
                if let Entry::Vacant(open) = self.open.entry(row.place) {
                    bytes = bytes.saturating_sub(row.bytes);
                    lost += row.items.map_or(1, |items| u64::try_from(items.len()).unwrap_or(0));
                    open.insert(0);
                    self.gone.push(row.place);
                }
            }
            if self.gone.len() == before {
                break;
            }
            self.remove().await;
        }
        if lost > 0 {
            self.metrics.webhook_lost.inc_by(lost);
            let endpoint = self.endpoint.name();
            let event = self.event;
            let disk_is_short = self.store.disk_is_short();
            tracing::warn!(endpoint, event, lost, disk_is_short, "the oldest events that waited are dropped");
        }
    }

    /// Reads rows, and updates the time before which rows have expired. None expires while the clock of this node may be wrong.
    async fn oldest(&mut self, after: Option<Place>, limit: u32) -> Result<Oldest, CallError> {
        let oldest = self.store.oldest(after, limit).await?;
        self.too_old_ms = if oldest.clocks_differ { 0 } else { now_ms().saturating_sub(millis(SPOOL_AGE_MAX)) };
        Ok(oldest)
    }

    /// Reads the next rows. Removes rows that are too old or above the limit, and queues the others.
    async fn read(&mut self) {
        let open = self.open.keys().filter(|place| Some(**place) > self.read_upto).count();
        let limit = SPOOL_PAGE_ROWS + u32::try_from(open).unwrap_or(0);
        let oldest = match self.oldest(self.read_upto, limit.min(1_000)).await {
            Ok(oldest) => oldest,
            Err(err) => return self.failed(&err),
        };
        let mut bytes = oldest.bytes;
        let (mut found, last) = (false, oldest.rows.last().map(|row| row.place));
        for row in oldest.rows.into_iter().filter(|row| !self.open.contains_key(&row.place)).collect::<Vec<_>>() {
            found = true;
            if bytes > SPOOL_BYTES_MAX || row.place.0 < self.too_old_ms {
                bytes = bytes.saturating_sub(row.bytes);
                self.metrics.webhook_lost.inc_by(row.items.map_or(1, |items| u64::try_from(items.len()).unwrap_or(0)));
                self.open.insert(row.place, 0);
                self.gone.push(row.place);
            } else {
                self.take(row);
            }
        }
        self.behind = found || oldest.more;
        if let Some(last) = last {
            self.store.is_behind(last.0);
            if !found && oldest.more {
                // All rows of the page are in memory.
                self.store_at = Instant::now() + STORE_PAUSE;
            }
        }
        // UNTIL 0.4: a cluster daemon of an earlier release returns only the oldest rows. Then there is no last row, and the next read begins anew.
        if last.is_some() || oldest.more {
            self.read_upto = last;
        }
    }

    fn take(&mut self, row: Row) {
        match row.items {
            Ok(items) => {
                self.open.insert(row.place, items.len());
                let notice = |(kind, body)| Notice::new(kind, body, Keeper::Row(row.place), self.rules);
                self.queue.extend(items.into_iter().map(notice));
            }
            Err(err) => {
                // Keep the row until it expires: another release may be able to read it.
                tracing::error!(event = self.event, %err, "notices in the spool cannot be read");
                self.open.insert(row.place, 1);
            }
        }
    }

    /// Handles a failed write. Returns the time of the next attempt. If the write was refused, reads and removals continue, because they make room.
    fn refused(&mut self, err: &CallError) -> Instant {
        let before = self.store_at;
        self.failed(err);
        let again = self.store_at;
        if matches!(err, CallError::Refused { .. }) {
            self.store_at = before;
        }
        again
    }

    fn failed(&mut self, err: &CallError) {
        self.store_at = Instant::now() + STORE_PAUSE;
        if let Some(suppressed) = FAILURES.pass() {
            tracing::warn!(event = self.event, %err, suppressed, "webhook spool failed");
        }
    }
}
