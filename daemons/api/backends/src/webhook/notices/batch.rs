//! Tracks notices that are being sent to an endpoint, until all are accepted or given up. Does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;
use wk_journal::batch_sizer::{BatchSizer, NextStep};
use wk_journal::poison_detector::{PoisonDetector, RequestSeqs, RetryDecision};
use wk_journal::{Failure, FailureKind};

use super::requests::{DeliveryUnit, Notice, NoticeLocation, RequestRules, can_split_receivers};

/// A list of [`DeliveryUnit`]s (messages or events) that are sent in order, as many per request as the endpoint
/// accepts. A unit *fails alone* if a request with only this unit fails. Such a unit gets a batch of its own.
pub(super) struct Batch {
    units: VecDeque<DeliveryUnit>,
    sizer: BatchSizer,
    /// Number of units in the current request, or in the next one.
    request_len: usize,
    /// Time of the next request. `None` while a request is in flight.
    resume_at: Option<Instant>,
    /// Set if the only unit of the batch has failed alone.
    poison_detector: Option<PoisonDetector>,
    /// Number of requests into which the receivers of the first message are divided.
    pub(super) chunk_count: usize,
    /// Number of notices at the front that were just compared with the stored messages.
    pub(super) refreshed_len: usize,
    /// A comparison has failed. The next ones are not shared, so that they cannot make other batches wait.
    pub(super) refreshes_alone: bool,
}

/// The batches of a queue, by id. To change one, remove it and insert it again.
#[derive(Default)]
pub(super) struct Batches {
    by_id: BTreeMap<u64, Batch>,
    /// The batches without a request in flight, by the time of their next one.
    schedule: BTreeSet<(Instant, u64)>,
    isolated_count: usize,
}

impl Batches {
    /// Drops the batch if it is empty.
    pub(super) fn insert(&mut self, id: u64, batch: Batch) {
        if !batch.is_empty() {
            self.schedule.extend(batch.resume_at.map(|at| (at, id)));
            self.isolated_count += usize::from(batch.is_isolated());
            self.by_id.insert(id, batch);
        }
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Batch> {
        let batch = self.by_id.remove(&id)?;
        if let Some(at) = batch.resume_at {
            self.schedule.remove(&(at, id));
        }
        self.isolated_count -= usize::from(batch.is_isolated());
        Some(batch)
    }

    pub(super) fn remove_all(&mut self) -> BTreeMap<u64, Batch> {
        std::mem::take(self).by_id
    }

    pub(super) fn by_id(&self) -> &BTreeMap<u64, Batch> {
        &self.by_id
    }

    pub(super) fn isolated_count(&self) -> usize {
        self.isolated_count
    }

    /// Time and batch of the next scheduled request.
    pub(super) fn next_scheduled(&self) -> Option<(Instant, u64)> {
        self.schedule.first().copied()
    }

    pub(super) fn notices_mut(&mut self) -> impl Iterator<Item = &mut Notice> {
        self.by_id.values_mut().flat_map(Batch::notices_mut)
    }
}

impl Batch {
    pub(super) fn new(units: Vec<DeliveryUnit>, rules: RequestRules) -> Self {
        let mut batch = Self {
            units: units.into(),
            sizer: BatchSizer::new(rules.units_per_request()),
            request_len: 0,
            resume_at: None,
            poison_detector: None,
            chunk_count: 1,
            refreshed_len: 0,
            refreshes_alone: false,
        };
        batch.request_len = batch.next_request_len();
        batch
    }

    pub(super) fn notices_mut(&mut self) -> impl Iterator<Item = &mut Notice> {
        self.units.iter_mut().flatten()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    /// Whether the batch is *isolated*: its only unit has failed alone.
    pub(super) fn is_isolated(&self) -> bool {
        self.poison_detector.is_some()
    }

    /// Whether probes are needed to see if the endpoint accepts anything. Later notices may then be sent first.
    pub(super) fn should_probe(&self, now: Instant) -> bool {
        self.poison_detector.as_ref().is_some_and(|detector| detector.should_probe(now))
    }

    /// Ends the backoff, because the endpoint accepts requests again.
    pub(super) fn cancel_backoff(&mut self, now: Instant) {
        self.resume_at = self.resume_at.map(|at| at.min(now));
    }

    /// All units of the batch.
    pub(super) fn into_units(self) -> impl Iterator<Item = DeliveryUnit> {
        self.units.into_iter()
    }

    /// Returns the units of the next request.
    pub(super) fn next_request(&self) -> Vec<&DeliveryUnit> {
        self.units.range(..self.request_len).collect()
    }

    /// Returns the notices of the next request that were not just compared with the stored messages.
    pub(super) fn unrefreshed(&self) -> impl Iterator<Item = &Notice> {
        self.units.range(..self.request_len).flatten().skip(self.refreshed_len)
    }

    /// Marks the request as in flight.
    pub(super) fn mark_in_flight(&mut self) {
        (self.resume_at, self.refreshed_len) = (None, 0);
    }

    /// Lets the request wait for a comparison.
    pub(super) fn pause(&mut self) {
        self.resume_at = None;
    }

    /// Sets the time of the next request, after [`Self::mark_in_flight`] or [`Self::pause`].
    pub(super) fn schedule_at(&mut self, at: Instant) {
        self.resume_at = Some(at);
    }

    /// Removes and returns the units of the next request. Used when there is nothing to send for them.
    pub(super) fn take_unsent(&mut self) -> Vec<DeliveryUnit> {
        let unsent: Vec<DeliveryUnit> = self.units.drain(..self.request_len).collect();
        self.refreshed_len = self.refreshed_len.saturating_sub(unsent.iter().map(Vec::len).sum());
        self.request_len = self.next_request_len();
        unsent
    }

    /// Uses fewer units for the next request, because it would be too long.
    pub(super) fn shrink_request(&mut self) {
        let failure = Failure { kind: FailureKind::Overloaded, reason: String::new(), retry_after: None };
        self.sizer.record_failure(self.request_len, &failure);
        self.request_len = self.next_request_len();
    }

    /// Handles an accepted request, which took `elapsed`. Returns its units.
    pub(super) fn on_accepted(&mut self, elapsed: Duration, now: Instant) -> Vec<DeliveryUnit> {
        let accepted: Vec<DeliveryUnit> = self.units.drain(..self.request_len).collect();
        self.sizer.record_success(accepted.len(), elapsed);
        self.request_len = self.next_request_len();
        self.resume_at = Some(now);
        self.chunk_count = 1;
        accepted
    }

    /// Handles a failed request. Returns true if the request had a single unit, so that either this unit or the
    /// endpoint is at fault.
    pub(super) fn on_failed(&mut self, failure: &Failure, now: Instant) -> bool {
        let is_oversized = matches!(failure.kind, FailureKind::Overloaded | FailureKind::TooLarge);
        if is_oversized
            && self.request_len == 1
            && self.units.front().is_some_and(|unit| can_split_receivers(unit, self.chunk_count))
        {
            (self.chunk_count, self.resume_at) = (self.chunk_count * 2, Some(now));
            return false;
        }
        let step = self.sizer.record_failure(self.request_len, failure);
        self.request_len = self.next_request_len();
        if let NextStep::RetryAfter(delay) = step {
            self.resume_at = Some(now + delay);
            self.poison_detector.iter_mut().for_each(|detector| detector.record_outage(now + delay));
        }
        step == NextStep::SingleMessageFailed
    }

    /// Keeps only the first unit, which failed alone, and returns the others.
    pub(super) fn split_off_rest(&mut self) -> Vec<DeliveryUnit> {
        let rest = self.units.split_off(1.min(self.units.len()));
        self.request_len = self.next_request_len();
        rest.into()
    }

    /// Handles a failure of the only unit. Returns the unit and its number of attempts if the unit is at fault.
    pub(super) fn on_isolated_failure(
        &mut self,
        failure: &Failure,
        request_seqs: RequestSeqs,
        refusals_max: u32,
        now: Instant,
    ) -> Option<(DeliveryUnit, u32)> {
        let detector = self.poison_detector.get_or_insert_with(|| PoisonDetector::new(refusals_max, now));
        match detector.record_failure(failure, request_seqs, now) {
            RetryDecision::RetryAfter(delay) => {
                self.resume_at = Some(now + delay);
                None
            }
            RetryDecision::DeadLetter => {
                let attempts = detector.tries();
                self.units.pop_front().map(|unit| (unit, attempts))
            }
        }
    }

    /// Removes units whose notices were written to the spool before `expiry_cutoff_ms`.
    pub(super) fn remove_expired(&mut self, expiry_cutoff_ms: u64, now: Instant) -> Vec<DeliveryUnit> {
        let is_expired =
            |notice: &Notice| matches!(notice.location, NoticeLocation::Spool((at, _)) if at < expiry_cutoff_ms);
        let expired_len = self.units.iter().take_while(|unit| unit.iter().any(is_expired)).count();
        let expired: Vec<DeliveryUnit> = self.units.drain(..expired_len).collect();
        if expired_len > 0 {
            self.sizer.record_removed(expired_len);
            self.request_len = self.next_request_len();
            self.resume_at.get_or_insert(now);
        }
        expired
    }

    fn next_request_len(&self) -> usize {
        self.sizer.size().min(self.units.len())
    }
}

#[cfg(test)]
mod tests {
    use wk_link::Kind;
    use wk_link::item::{Body as _, Encoder, OnlineNotice};
    use wk_types::{ConnId, DeviceFlag};

    use super::*;

    fn online_unit(conn_id: u64) -> DeliveryUnit {
        let conn = ConnId(conn_id);
        let device_flag = DeviceFlag(0);
        let event = OnlineNotice {
            conn,
            online: true,
            device_flag,
            device_conn_count: 1,
            total_conn_count: 1,
            last_spooled_ms: 0,
            uid: "u",
        };
        vec![Notice::new(
            Kind::Online,
            Encoder::default().encode(&event),
            NoticeLocation::Spool((conn_id, 1)),
            RequestRules::Online,
        )]
    }

    fn conn_ids<'a>(units: impl IntoIterator<Item = &'a DeliveryUnit>) -> Vec<u64> {
        units.into_iter().map(|unit| OnlineNotice::decode(&unit[0].body).map_or(0, |event| event.conn.0)).collect()
    }

    #[test]
    fn bisection_isolates_the_failing_unit() {
        let refused = Failure { kind: FailureKind::Refused, reason: String::new(), retry_after: None };
        for bad in 1..=9 {
            let now = Instant::now();
            let mut batch = Batch::new((1..=9).map(online_unit).collect(), RequestRules::Online);
            let mut accepted = Vec::new();
            loop {
                if !conn_ids(batch.next_request()).contains(&bad) {
                    accepted.extend(conn_ids(&batch.on_accepted(Duration::ZERO, now)));
                } else if batch.on_failed(&refused, now) {
                    break;
                }
            }
            assert_eq!((accepted, conn_ids(&batch.split_off_rest())), ((1..bad).collect(), (bad + 1..=9).collect()));
            assert!(batch.on_isolated_failure(&refused, RequestSeqs::default(), 3, now).is_none());
            assert!(batch.is_isolated());
            assert!(batch.resume_at == Some(now));
        }
    }

    #[test]
    fn expired_units_are_removed() {
        let mut batch = Batch::new((1..=4).map(online_unit).collect(), RequestRules::Online);
        assert_eq!(
            (conn_ids(&batch.remove_expired(3, Instant::now())), conn_ids(batch.next_request())),
            (vec![1, 2], vec![3, 4])
        );
    }
}
