//! Decides whether a failed delivery is the fault of the message (a poison message) or of the consumer. No I/O.
//!
//! A message is faulty when the consumer refused it several times in a batch of its own ("alone"), and accepted other
//! messages in between. Broken connections, timeouts, and failures during an outage do not count as refusals. A message
//! is also faulty when it has failed alone for an hour while others were accepted. Otherwise a message that crashes its
//! consumer would block its channel forever.
//!
//! Each attempt consists of two tries in a row. If one of the servers behind a load balancer is broken, the second try
//! reaches another one.

use std::time::Duration;

use tokio::time::Instant;
use wk_os::backoff::Backoff;

use crate::batch_sizer::requested_delay;
use crate::consumer::{Failure, FailureKind};
use crate::limits::{
    POISON_BACKOFF_MAX, POISON_FAILURE_TIME_MAX, REFUSAL_BACKOFF_MIN, REFUSALS_BEFORE_PROBE, RETRY_BACKOFF_MAX,
    RETRY_BACKOFF_MIN,
};

/// For this long after a failure, the consumer is assumed not to have recovered.
const PROBE_WINDOW: Duration = Duration::from_secs(1);

/// Numbers of requests to a consumer. Requests are numbered from 1, in the order in which they begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestSeqs {
    /// Newest request that has begun.
    pub last_started: u64,
    /// Newest request that had succeeded when the failed request began.
    pub last_accepted: u64,
}

/// Next step for a message that failed alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// Send it alone again after this delay.
    RetryAfter(Duration),
    /// The message is faulty: store it as a dead letter.
    DeadLetter,
}

/// State of a message that failed alone.
#[derive(Debug)]
pub struct PoisonDetector {
    /// The message is faulty after this many refusals; 0: never.
    refusals_max: u32,
    started_at: Instant,
    /// Number of requests with this message alone.
    tries: u32,
    /// Set between the two tries of an attempt: (other messages were accepted since the previous attempt, the first try
    /// was refused).
    first_try: Option<(bool, bool)>,
    /// Newest request that had begun when the last try ended.
    last_failure_seq: u64,
    last_attempt_at: Instant,
    /// True when both tries of the last attempt were refused.
    last_attempt_refused: bool,
    /// Number of attempts that were refused.
    refused_attempts: u32,
    /// Number of attempts in a row between which no other message was accepted.
    attempts_without_progress: u32,
    /// Number of attempts since the last outage of the consumer. It determines the backoff.
    backoff_steps: u32,
    /// True when other messages were accepted between two attempts.
    others_succeeded: bool,
    /// Number of refused attempts before which other messages were accepted. Only these count against the message.
    counted_refusals: u32,
    /// Total time during which this message failed while others were accepted.
    failed_for: Duration,
}

impl PoisonDetector {
    /// Creates the state of a message that fails alone for the first time.
    pub fn new(refusals_max: u32, now: Instant) -> Self {
        Self {
            refusals_max,
            started_at: now,
            tries: 0,
            first_try: None,
            last_failure_seq: u64::MAX,
            last_attempt_at: now,
            last_attempt_refused: false,
            refused_attempts: 0,
            attempts_without_progress: 0,
            backoff_steps: 0,
            others_succeeded: false,
            counted_refusals: 0,
            failed_for: Duration::ZERO,
        }
    }

    /// Number of requests with this message alone.
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// Number of the newest request that had begun when the message last failed. If no later request succeeds, the
    /// consumer may be down.
    pub fn last_failure_seq(&self) -> u64 {
        self.last_failure_seq
    }

    /// Records that the consumer is down and nothing is sent before `until`. This time does not count against the
    /// message.
    pub fn record_outage(&mut self, until: Instant) {
        self.first_try = None;
        self.last_attempt_at = until;
        self.backoff_steps = 0;
    }

    /// True when newer messages of the same channel should be sent to test the consumer.
    /// True only within [`PROBE_WINDOW`] of a failure. Later the consumer may have recovered, and an accepted newer
    /// message would not show that this one is faulty.
    pub fn should_probe(&self, now: Instant) -> bool {
        let is_refused_often =
            self.last_attempt_refused && self.refused_attempts >= self.refusals_max.min(REFUSALS_BEFORE_PROBE);
        let is_recent = self.last_attempt_at <= now && now - self.last_attempt_at < PROBE_WINDOW;
        self.refusals_max > 0 && is_recent && (is_refused_often || now - self.started_at >= POISON_FAILURE_TIME_MAX)
    }

    /// Handles a failure of the message when it was sent alone. Not for [`FailureKind::Unavailable`], which says
    /// nothing about the message.
    pub fn record_failure(&mut self, failure: &Failure, request_seqs: RequestSeqs, now: Instant) -> RetryDecision {
        self.tries = self.tries.saturating_add(1);
        let others_accepted = request_seqs.last_accepted > self.last_failure_seq;
        let was_refused = matches!(failure.kind, FailureKind::Refused | FailureKind::TooLarge);
        self.last_failure_seq = request_seqs.last_started;
        let Some((others_accepted, first_refused)) = self.first_try.take() else {
            self.first_try = Some((others_accepted, was_refused));
            return RetryDecision::RetryAfter(requested_delay(failure));
        };
        let was_refused = was_refused && first_refused;
        self.last_attempt_refused = was_refused;
        self.refused_attempts += u32::from(was_refused);
        self.backoff_steps += 1;
        if others_accepted {
            (self.others_succeeded, self.attempts_without_progress) = (true, 0);
            self.counted_refusals += u32::from(was_refused);
            self.failed_for += now - self.last_attempt_at;
        } else {
            self.attempts_without_progress += 1;
        }
        self.last_attempt_at = now;
        let is_over_limit = was_refused && self.counted_refusals >= self.refusals_max;
        if others_accepted && self.refusals_max > 0 && (is_over_limit || self.failed_for >= POISON_FAILURE_TIME_MAX) {
            return RetryDecision::DeadLetter;
        }
        let (backoff_min, backoff_max, backoff_steps) = match (was_refused, others_accepted) {
            (true, true) => (REFUSAL_BACKOFF_MIN, RETRY_BACKOFF_MAX, self.counted_refusals),
            (true, false) => (REFUSAL_BACKOFF_MIN, RETRY_BACKOFF_MAX, self.attempts_without_progress),
            (false, _) => (
                RETRY_BACKOFF_MIN,
                if self.others_succeeded { POISON_BACKOFF_MAX } else { RETRY_BACKOFF_MAX },
                self.backoff_steps,
            ),
        };
        let delay = Backoff::new(backoff_min, backoff_max).delay_after(backoff_steps);
        RetryDecision::RetryAfter(delay.max(requested_delay(failure)))
    }
}

#[cfg(test)]
mod tests {
    use super::FailureKind::{Overloaded, Refused, TooLarge, UnknownOutcome};
    use super::*;

    /// Simulates tries of one message: the result of each, and whether another message was accepted before it. Returns
    /// the number of the try after which the message counts as faulty.
    fn tries_until_dead_letter(
        refusals_max: u32,
        tries: impl IntoIterator<Item = (FailureKind, bool)>,
    ) -> Option<usize> {
        let mut now = Instant::now();
        let mut request_seqs = RequestSeqs::default();
        let mut detector = PoisonDetector::new(refusals_max, now);
        for (index, (kind, others_accepted)) in (1..).zip(tries) {
            request_seqs.last_started += 1;
            if others_accepted {
                request_seqs.last_accepted = request_seqs.last_started;
                request_seqs.last_started += 1;
            }
            let failure = Failure { kind, reason: String::new(), retry_after: None };
            match detector.record_failure(&failure, request_seqs, now) {
                RetryDecision::DeadLetter => return Some(index),
                RetryDecision::RetryAfter(delay) => now += delay,
            }
        }
        None
    }

    /// Pairs of tries with the same result, with or without a successful message before each pair.
    fn attempts(kind: FailureKind, others_accepted: bool) -> impl Iterator<Item = (FailureKind, bool)> {
        (0..4_000).map(move |index| (kind, others_accepted && index % 2 == 0))
    }

    #[test]
    fn refusals_count_only_while_others_are_accepted() {
        let is_about_an_hour = |found: Option<usize>| found.is_some_and(|tries| (20..80).contains(&tries));
        // The first attempt does not count, because it is not yet known whether other messages are accepted.
        assert_eq!(tries_until_dead_letter(5, attempts(Refused, true)), Some(12));
        assert_eq!(tries_until_dead_letter(1, attempts(TooLarge, true)), Some(4));
        assert_eq!(tries_until_dead_letter(5, attempts(Refused, false)), None, "it refuses everything");
        assert_eq!(tries_until_dead_letter(5, attempts(UnknownOutcome, false)), None, "an outage");
        assert!(
            is_about_an_hour(tries_until_dead_letter(5, attempts(UnknownOutcome, true))),
            "a message that keeps failing without a refusal is faulty after an hour"
        );
        assert!(
            is_about_an_hour(tries_until_dead_letter(1, attempts(Overloaded, true))),
            "a message that keeps failing without a refusal is faulty after an hour"
        );
        assert_eq!(
            (
                tries_until_dead_letter(0, attempts(Refused, true)),
                tries_until_dead_letter(0, attempts(UnknownOutcome, true))
            ),
            (None, None),
            "no message becomes a dead letter"
        );
        // The first try is refused, the second has an unknown result.
        let half_refused = (0..30).map(|index| if index % 2 == 0 { (Refused, true) } else { (UnknownOutcome, false) });
        assert_eq!(tries_until_dead_letter(5, half_refused), None);
        // Refusals during an outage, and broken connections while others are accepted, do not count.
        let mixed = attempts(Refused, false)
            .take(40)
            .chain(attempts(UnknownOutcome, true).take(6))
            .chain(attempts(Refused, true));
        assert_eq!(tries_until_dead_letter(5, mixed), Some(40 + 6 + 10));
    }

    #[test]
    fn failing_time_counts_only_while_others_are_accepted() {
        // An outage of many hours, after which others are accepted.
        let tries = attempts(UnknownOutcome, false).take(2_000).chain(attempts(UnknownOutcome, true));
        assert!(tries_until_dead_letter(5, tries).is_some_and(|tries| tries > 2_020));
    }
}
