//! Chooses the size of the next batch and the delay before it. No I/O.
//!
//! A failed batch is halved repeatedly until it has only one message. [`crate::poison_detector`] then decides whether
//! that message is faulty.

use std::time::Duration;

use wk_os::backoff::Backoff;

use crate::consumer::{Failure, FailureKind};
use crate::limits::{RETRY_AFTER_MAX, RETRY_BACKOFF_MAX, RETRY_BACKOFF_MIN, SLOW_BATCH_THRESHOLD};

/// State of the batch size and backoff for a consumer.
#[derive(Debug)]
pub struct BatchSizer {
    /// Maximum number of messages in a batch.
    size_max: usize,
    /// Largest batch that the consumer currently accepts.
    current_limit: usize,
    /// Number of messages at the front of the queue that failed together, so that one of them may be faulty; 0: none.
    bisect_count: usize,
    backoff: Backoff,
}

/// Next step after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Continue after a delay.
    RetryAfter(Duration),
    /// The message was sent alone: either the message or the consumer is at fault.
    SingleMessageFailed,
}

impl BatchSizer {
    /// Creates the state for a consumer that accepts up to `size_max` messages at once.
    pub fn new(size_max: usize) -> Self {
        let size_max = size_max.max(1);
        Self {
            size_max,
            current_limit: size_max,
            bisect_count: 0,
            backoff: Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX),
        }
    }

    /// Maximum number of messages in the next batch.
    pub fn size(&self) -> usize {
        let half = if self.bisect_count == 0 { self.size_max } else { self.bisect_count.div_ceil(2) };
        half.min(self.current_limit)
    }

    /// Records that the first `messages` messages were accepted, and how long that took.
    pub fn record_success(&mut self, messages: usize, elapsed: Duration) {
        if elapsed < SLOW_BATCH_THRESHOLD {
            // Grow slowly, because every batch above the consumer's limit costs a failed request.
            self.current_limit = (self.current_limit + self.current_limit.div_ceil(8)).min(self.size_max);
        }
        self.record_removed(messages);
        self.reset_backoff();
    }

    /// Resets the backoff, because the consumer accepts messages again.
    pub fn reset_backoff(&mut self) {
        self.backoff.reset();
    }

    /// Records that the first `messages` messages were removed or blocked. The backoff is not changed.
    pub fn record_removed(&mut self, messages: usize) {
        self.bisect_count = self.bisect_count.saturating_sub(messages);
    }

    /// Records that the first `messages` messages were not accepted.
    pub fn record_failure(&mut self, messages: usize, failure: &Failure) -> NextStep {
        match failure.kind {
            FailureKind::Unavailable => NextStep::RetryAfter(self.next_backoff(failure)),
            _ if messages <= 1 => NextStep::SingleMessageFailed,
            FailureKind::Overloaded | FailureKind::TooLarge => {
                self.current_limit = messages / 2;
                NextStep::RetryAfter(Duration::ZERO)
            }
            FailureKind::Refused | FailureKind::UnknownOutcome => {
                self.bisect_count = messages;
                NextStep::RetryAfter(Duration::ZERO)
            }
        }
    }

    /// Doubles the backoff and returns the next delay. The delay is at least as long as the consumer asked for.
    pub fn next_backoff(&mut self, failure: &Failure) -> Duration {
        self.backoff.next_delay().max(requested_delay(failure))
    }
}

/// Returns the delay that the consumer asked for, up to a maximum.
pub(crate) fn requested_delay(failure: &Failure) -> Duration {
    failure.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(kind: FailureKind) -> Failure {
        Failure { kind, reason: String::new(), retry_after: None }
    }

    /// Searches for the bad message among `count`. Returns the number of requests needed, and the position that was
    /// found.
    fn bisect(count: usize, bad: usize, kind: FailureKind) -> (usize, usize) {
        let mut sizer = BatchSizer::new(count);
        let mut first = 0;
        let mut requests = 0;
        loop {
            let size = sizer.size().min(count - first);
            requests += 1;
            if !(first..first + size).contains(&bad) {
                sizer.record_success(size, Duration::ZERO);
                first += size;
            } else if sizer.record_failure(size, &failure(kind)) == NextStep::SingleMessageFailed {
                return (requests, first);
            }
        }
    }

    #[test]
    fn bisection_finds_the_faulty_message() {
        for bad in 0..100 {
            for kind in [FailureKind::Refused, FailureKind::UnknownOutcome] {
                let (requests, found) = bisect(100, bad, kind);
                assert!(found == bad, "{bad}: {found} after {requests}");
                assert!(requests <= 9, "{bad}: {found} after {requests}");
            }
            assert_eq!(bisect(100, bad, FailureKind::Overloaded).1, bad);
        }
    }

    #[test]
    fn backoff_grows_and_honors_retry_after() {
        let mut sizer = BatchSizer::new(10);
        let mut delay_s = |failure: &Failure| {
            if let NextStep::RetryAfter(delay) = sizer.record_failure(10, failure) { delay.as_secs() } else { 0 }
        };
        let unavailable = failure(FailureKind::Unavailable);
        assert_eq!([0; 7].map(|_| delay_s(&unavailable)), [1, 2, 4, 8, 16, 30, 30]);
        let with_retry_after =
            |secs| Failure { retry_after: Some(Duration::from_secs(secs)), ..failure(FailureKind::Unavailable) };
        assert_eq!(
            (delay_s(&with_retry_after(120)), delay_s(&with_retry_after(u64::MAX))),
            (120, RETRY_AFTER_MAX.as_secs())
        );
    }
}
