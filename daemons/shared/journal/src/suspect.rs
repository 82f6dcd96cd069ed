//! Decides whether a failed delivery is the fault of the message or of the consumer. No I/O.
//!
//! A message is faulty when the consumer refused it several times in a batch of its own ("alone"), and accepted other messages in between. Broken
//! connections, timeouts, and failures during an outage do not count as refusals. A message is also faulty when it has failed alone for an hour while
//! others were accepted. Otherwise a message that crashes its consumer would block its channel forever.
//!
//! Each attempt consists of two tries in a row. If one of the servers behind a load balancer is broken, the second try reaches another one.

use std::time::Duration;

use tokio::time::Instant;

use crate::consumer::{Failure, Trouble};
use crate::limits::{ALONE_FOR, ALONE_PAUSE_MAX, REFUSALS_ALONE, REFUSED_PAUSE, RETRY_MAX, RETRY_MIN};
use crate::trial::asked;

/// For this long after a failure, the consumer is assumed not to have recovered.
const AT_ONCE: Duration = Duration::from_secs(1);

/// Numbers of requests to a consumer. Requests are numbered from 1, in the order in which they begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    /// Newest request that has begun.
    pub begun: u64,
    /// Newest request that had succeeded when the failed request began.
    pub taken: u64,
}

/// Next step for a message that failed alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Send it alone again after this pause.
    Again(Duration),
    /// The message is faulty: store it as a dead letter.
    AtFault,
}

/// State of a message that failed alone.
#[derive(Debug)]
pub struct Suspect {
    /// The message is faulty after this many refusals; 0: never.
    refusals_max: u32,
    began: Instant,
    /// Number of requests with this message alone.
    tries: u32,
    /// Set between the two tries of an attempt: (other messages were accepted since the previous attempt, the first try was refused).
    first: Option<(bool, bool)>,
    /// Newest request that had begun when the last try ended.
    since: u64,
    ended: Instant,
    /// True when both tries of the last attempt were refused.
    is_refused: bool,
    /// Number of attempts that were refused.
    refused: u32,
    /// Number of attempts in a row between which no other message was taken.
    quiet: u32,
    /// Number of attempts since the last outage of the consumer. It determines the backoff.
    steps: u32,
    /// True when other messages were taken between two attempts.
    judged: bool,
    /// Number of refused attempts before which other messages were taken. Only these count against the message.
    refusals: u32,
    /// Total time during which this message failed while others were taken.
    failed_for: Duration,
}

impl Suspect {
    /// Creates the state of a message that fails alone for the first time.
    pub fn new(refusals_max: u32, now: Instant) -> Self {
        Self {
            refusals_max,
            began: now,
            tries: 0,
            first: None,
            since: u64::MAX,
            ended: now,
            is_refused: false,
            refused: 0,
            quiet: 0,
            steps: 0,
            judged: false,
            refusals: 0,
            failed_for: Duration::ZERO,
        }
    }

    /// Number of requests with this message alone.
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// Number of the newest request that had begun when the message last failed. If no later request succeeds, the consumer may be down.
    pub fn since(&self) -> u64 {
        self.since
    }

    /// Records that the consumer is down and nothing is sent before `until`. This time does not count against the message.
    pub fn waits(&mut self, until: Instant) {
        self.first = None;
        self.ended = until;
        self.steps = 0;
    }

    /// True when newer messages of the same channel should be sent to test the consumer.
    /// True only within [`AT_ONCE`] of a failure. Later the consumer may have recovered, and an accepted newer message would not show that this one
    /// is faulty.
    pub fn needs_others(&self, now: Instant) -> bool {
        let is_refused = self.is_refused && self.refused >= self.refusals_max.min(REFUSALS_ALONE);
        let is_now = self.ended <= now && now - self.ended < AT_ONCE;
        self.refusals_max > 0 && is_now && (is_refused || now - self.began >= ALONE_FOR)
    }

    /// Handles a failure of the message when it was sent alone. Not for [`Trouble::Away`], which says nothing about the message.
    pub fn failed(&mut self, failure: &Failure, requests: Requests, now: Instant) -> Verdict {
        self.tries = self.tries.saturating_add(1);
        let others = requests.taken > self.since;
        let refused = matches!(failure.trouble, Trouble::Refused | Trouble::TooLarge);
        self.since = requests.begun;
        let Some((others, refused_first)) = self.first.take() else {
            self.first = Some((others, refused));
            return Verdict::Again(asked(failure));
        };
        let refused = refused && refused_first;
        self.is_refused = refused;
        self.refused += u32::from(refused);
        self.steps += 1;
        if others {
            (self.judged, self.quiet) = (true, 0);
            self.refusals += u32::from(refused);
            self.failed_for += now - self.ended;
        } else {
            self.quiet += 1;
        }
        self.ended = now;
        let is_refused = refused && self.refusals >= self.refusals_max;
        if others && self.refusals_max > 0 && (is_refused || self.failed_for >= ALONE_FOR) {
            return Verdict::AtFault;
        }
        let (first, longest, steps) = match (refused, others) {
            (true, true) => (REFUSED_PAUSE, RETRY_MAX, self.refusals),
            (true, false) => (REFUSED_PAUSE, RETRY_MAX, self.quiet),
            (false, _) => (RETRY_MIN, if self.judged { ALONE_PAUSE_MAX } else { RETRY_MAX }, self.steps),
        };
        Verdict::Again((first * (1 << steps.saturating_sub(1).min(16))).min(longest).max(asked(failure)))
    }
}

#[cfg(test)]
mod tests {
    use super::Trouble::{Refused, TooLarge, TooMuch, Unclear};
    use super::*;

    /// Simulates tries of one message: the result of each, and whether another message was taken before it. Returns the number of the try after which
    /// the message counts as faulty.
    fn judge(refusals_max: u32, tries: impl IntoIterator<Item = (Trouble, bool)>) -> Option<usize> {
        let (mut now, mut requests) = (Instant::now(), Requests::default());
        let mut suspect = Suspect::new(refusals_max, now);
        for (number, (trouble, others)) in (1..).zip(tries) {
            requests.begun += 1;
            if others {
                requests.taken = requests.begun;
                requests.begun += 1;
            }
            let failure = Failure { trouble, reason: String::new(), retry_after: None };
            match suspect.failed(&failure, requests, now) {
                Verdict::AtFault => return Some(number),
                Verdict::Again(pause) => now += pause,
            }
        }
        None
    }

    /// Pairs of tries with the same result, with or without a successful message before each pair.
    fn pairs(trouble: Trouble, others: bool) -> impl Iterator<Item = (Trouble, bool)> {
        (0..4_000).map(move |number| (trouble, others && number % 2 == 0))
    }

    #[test]
    fn only_refusals_between_others_make_a_message_dead() {
        let hour = |found: Option<usize>| found.is_some_and(|tries| (20..80).contains(&tries));
        // The first attempt does not count, because it is not yet known whether other messages are accepted.
        assert_eq!(judge(5, pairs(Refused, true)), Some(12));
        assert_eq!(judge(1, pairs(TooLarge, true)), Some(4));
        assert_eq!(judge(5, pairs(Refused, false)), None, "it refuses everything");
        assert_eq!(judge(5, pairs(Unclear, false)), None, "an outage");
        assert!(
            hour(judge(5, pairs(Unclear, true))) && hour(judge(1, pairs(TooMuch, true))),
            "a message that keeps failing without a refusal is faulty after an hour"
        );
        assert_eq!((judge(0, pairs(Refused, true)), judge(0, pairs(Unclear, true))), (None, None), "none is ever put aside");
        // The first try is refused, the second has an unknown result.
        let half = (0..30).map(|number| if number % 2 == 0 { (Refused, true) } else { (Unclear, false) });
        assert_eq!(judge(5, half), None);
        // Refusals during an outage, and broken connections while others are taken, do not count.
        let mixed = pairs(Refused, false).take(40).chain(pairs(Unclear, true).take(6)).chain(pairs(Refused, true));
        assert_eq!(judge(5, mixed), Some(40 + 6 + 10));
    }

    #[test]
    fn an_hour_counts_only_while_others_are_taken() {
        // An outage of many hours, after which others are taken.
        let tries = pairs(Unclear, false).take(2_000).chain(pairs(Unclear, true));
        assert!(judge(5, tries).is_some_and(|tries| tries > 2_020));
    }
}
