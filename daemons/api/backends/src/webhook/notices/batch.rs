//! Tracks notices that are being sent to an endpoint, until all are accepted or given up. Does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use wk_journal::suspect::{Requests, Suspect, Verdict};
use wk_journal::trial::{Next, Trial};
use wk_journal::{Failure, Trouble};

use super::body::{Keeper, Notice, Rules, Unit, can_divide};

/// A list of [`Unit`]s (messages or events) that are sent in order, as many per request as the endpoint accepts. A unit *fails alone* if a request
/// with only this unit fails. Such a unit gets a batch of its own.
pub(super) struct Batch {
    units: VecDeque<Unit>,
    trial: Trial,
    /// Number of units in the current request, or in the next one.
    sent: usize,
    /// Time of the next request. `None` while a request is in flight.
    resume_at: Option<Instant>,
    /// Set if the only unit of the batch has failed alone.
    suspect: Option<Suspect>,
    /// Number of requests into which the receivers of the first message are divided.
    pub(super) pieces: usize,
    /// Number of units at the front that were just compared with the stored messages.
    pub(super) refreshed: usize,
}

impl Batch {
    pub(super) fn new(units: Vec<Unit>, rules: Rules) -> Self {
        let mut batch = Self {
            units: units.into(),
            trial: Trial::new(rules.units()),
            sent: 0,
            resume_at: None,
            suspect: None,
            pieces: 1,
            refreshed: 0,
        };
        batch.sent = batch.first();
        batch
    }

    /// All notices of the batch.
    pub(super) fn notices(&self) -> impl Iterator<Item = &Notice> {
        self.units.iter().flatten()
    }

    /// See [`Self::notices`].
    pub(super) fn notices_mut(&mut self) -> impl Iterator<Item = &mut Notice> {
        self.units.iter_mut().flatten()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.units.is_empty()
    }

    /// Whether the only unit of the batch has failed alone.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect.is_some()
    }

    /// Whether other requests are needed to see if the endpoint accepts anything. Later notices may then be sent first.
    pub(super) fn needs_others(&self, now: Instant) -> bool {
        self.suspect.as_ref().is_some_and(|suspect| suspect.needs_others(now))
    }

    pub(super) fn resume_at(&self) -> Option<Instant> {
        self.resume_at
    }

    /// Ends the pause, because the endpoint accepts requests again.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.resume_at = self.resume_at.map(|at| at.min(now));
    }

    /// All units of the batch.
    pub(super) fn into_units(self) -> impl Iterator<Item = Unit> {
        self.units.into_iter()
    }

    /// Returns the units of the next request.
    pub(super) fn next(&self) -> Vec<&Unit> {
        self.units.range(..self.sent).collect()
    }

    /// Marks the request as in flight.
    pub(super) fn mark_sent(&mut self) {
        (self.resume_at, self.refreshed) = (None, 0);
    }

    /// Sets the time of the next request, after [`Self::mark_sent`].
    pub(super) fn resume(&mut self, at: Instant) {
        self.resume_at = Some(at);
    }

    /// Removes and returns the units of the next request. Used when there is nothing to send for them.
    pub(super) fn take_unsent(&mut self) -> Vec<Unit> {
        let silent = self.units.drain(..self.sent).collect();
        self.refreshed = self.refreshed.saturating_sub(self.sent);
        self.sent = self.first();
        silent
    }

    /// Uses fewer units for the next request, because it would be too long.
    pub(super) fn send_fewer(&mut self) {
        let failure = Failure { trouble: Trouble::TooMuch, reason: String::new(), retry_after: None };
        self.trial.failed(self.sent, &failure);
        self.sent = self.first();
    }

    /// Handles an accepted request, which took `took`. Returns its units.
    pub(super) fn taken(&mut self, took: Duration, now: Instant) -> Vec<Unit> {
        let taken: Vec<Unit> = self.units.drain(..self.sent).collect();
        self.trial.done(taken.len(), took);
        self.sent = self.first();
        self.resume_at = Some(now);
        self.pieces = 1;
        taken
    }

    /// Handles a failed request. Returns true if the request had a single unit, so that either this unit or the endpoint is at fault.
    pub(super) fn failed(&mut self, failure: &Failure, now: Instant) -> bool {
        let is_long = matches!(failure.trouble, Trouble::TooMuch | Trouble::TooLarge);
        if is_long && self.sent == 1 && self.units.front().is_some_and(|unit| can_divide(unit, self.pieces)) {
            (self.pieces, self.resume_at) = (self.pieces * 2, Some(now));
            return false;
        }
        let next = self.trial.failed(self.sent, failure);
        self.sent = self.first();
        if let Next::Again(pause) = next {
            self.resume_at = Some(now + pause);
            self.suspect.iter_mut().for_each(|suspect| suspect.waits(now + pause));
        }
        next == Next::Alone
    }

    /// Keeps only the first unit, which failed alone, and returns the others.
    pub(super) fn others(&mut self) -> Vec<Unit> {
        let others = self.units.split_off(1.min(self.units.len()));
        self.sent = self.first();
        others.into()
    }

    /// Handles a failure of the only unit. Returns the unit and its number of attempts if the unit is at fault.
    pub(super) fn judge(&mut self, failure: &Failure, requests: Requests, refusals_max: u32, now: Instant) -> Option<(Unit, u32)> {
        let suspect = self.suspect.get_or_insert_with(|| Suspect::new(refusals_max, now));
        match suspect.failed(failure, requests, now) {
            Verdict::Again(pause) => {
                self.resume_at = Some(now + pause);
                None
            }
            Verdict::AtFault => {
                let tries = suspect.tries();
                self.units.pop_front().map(|unit| (unit, tries))
            }
        }
    }

    /// Removes units whose notices were written to the spool before `too_old_ms`.
    pub(super) fn expired(&mut self, too_old_ms: u64, now: Instant) -> Vec<Unit> {
        let is_old = |notice: &Notice| matches!(notice.keeper, Keeper::Row((at, _)) if at < too_old_ms);
        let old = self.units.iter().take_while(|unit| unit.iter().any(is_old)).count();
        let expired: Vec<Unit> = self.units.drain(..old).collect();
        if old > 0 {
            self.trial.gone(old);
            self.sent = self.first();
            self.resume_at.get_or_insert(now);
        }
        expired
    }

    fn first(&self) -> usize {
        self.trial.size().min(self.units.len())
    }
}

#[cfg(test)]
mod tests {
    use wk_link::Kind;
    use wk_link::item::{Body as _, Encoder, Online};
    use wk_types::{ConnId, DeviceFlag};

    use super::*;

    fn unit(number: u64) -> Unit {
        let (conn, device_flag) = (ConnId(number), DeviceFlag(0));
        let event = Online { conn, online: true, device_flag, same_flag: 1, total: 1, behind_ms: 0, uid: "u" };
        vec![Notice::new(Kind::Online, Encoder::default().encode(&event), Keeper::Row((number, 1)), Rules::Online)]
    }

    fn numbers<'a>(units: impl IntoIterator<Item = &'a Unit>) -> Vec<u64> {
        units.into_iter().map(|unit| Online::decode(&unit[0].body).map_or(0, |event| event.conn.0)).collect()
    }

    #[test]
    fn one_that_fails_is_alone_in_the_end() {
        let refused = Failure { trouble: Trouble::Refused, reason: String::new(), retry_after: None };
        for bad in 1..=9 {
            let now = Instant::now();
            let mut batch = Batch::new((1..=9).map(unit).collect(), Rules::Online);
            let mut taken = Vec::new();
            loop {
                if !numbers(batch.next()).contains(&bad) {
                    taken.extend(numbers(&batch.taken(Duration::ZERO, now)));
                } else if batch.failed(&refused, now) {
                    break;
                }
            }
            assert_eq!((taken, numbers(&batch.others())), ((1..bad).collect(), (bad + 1..=9).collect()));
            assert!(batch.judge(&refused, Requests::default(), 3, now).is_none() && batch.is_suspect() && batch.resume_at() == Some(now));
        }
    }

    #[test]
    fn what_is_too_old_goes() {
        let mut batch = Batch::new((1..=4).map(unit).collect(), Rules::Online);
        assert_eq!((numbers(&batch.expired(3, Instant::now())), numbers(batch.next())), (vec![1, 2], vec![3, 4]));
    }
}
