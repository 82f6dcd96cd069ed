//! Chooses the size of the next batch and the pause before it. No I/O.
//!
//! A failed batch is halved repeatedly until it has only one message. [`crate::suspect`] then decides whether that message is faulty.

use std::time::Duration;

use crate::consumer::{Failure, Trouble};
use crate::limits::{RETRY_AFTER_MAX, RETRY_MAX, RETRY_MIN, SLOW};

/// State of the batch sizes and pauses for a consumer.
#[derive(Debug)]
pub struct Trial {
    /// Maximum number of messages in a batch.
    most: usize,
    /// Largest batch that the consumer currently accepts.
    fits: usize,
    /// Number of messages at the front of the queue that failed together, so that one of them may be faulty; 0: none.
    suspects: usize,
    pause: Option<Duration>,
}

/// Next step after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Continue after a pause.
    Again(Duration),
    /// The message was sent alone: either the message or the consumer is at fault.
    Alone,
}

impl Trial {
    /// Creates the state for a consumer that takes up to `most` messages at once.
    pub fn new(most: usize) -> Self {
        let most = most.max(1);
        Self { most, fits: most, suspects: 0, pause: None }
    }

    /// Maximum number of messages in the next batch.
    pub fn size(&self) -> usize {
        let half = if self.suspects == 0 { self.most } else { self.suspects.div_ceil(2) };
        half.min(self.fits)
    }

    /// Records that the first `messages` messages were taken, and how long that took.
    pub fn done(&mut self, messages: usize, took: Duration) {
        if took < SLOW {
            // Grow slowly, because every batch above the consumer's limit costs a failed request.
            self.fits = (self.fits + self.fits.div_ceil(8)).min(self.most);
        }
        self.gone(messages);
        self.answers();
    }

    /// Resets the backoff, because the consumer accepts messages again.
    pub fn answers(&mut self) {
        self.pause = None;
    }

    /// Records that the first `messages` messages were removed or blocked. The backoff is not changed.
    pub fn gone(&mut self, messages: usize) {
        self.suspects = self.suspects.saturating_sub(messages);
    }

    /// Records that the first `messages` messages were not taken.
    pub fn failed(&mut self, messages: usize, failure: &Failure) -> Next {
        match failure.trouble {
            Trouble::Away => Next::Again(self.longer(failure)),
            _ if messages <= 1 => Next::Alone,
            Trouble::TooMuch | Trouble::TooLarge => {
                self.fits = messages / 2;
                Next::Again(Duration::ZERO)
            }
            Trouble::Refused | Trouble::Unclear => {
                self.suspects = messages;
                Next::Again(Duration::ZERO)
            }
        }
    }

    /// Doubles the backoff and returns the next pause. The pause is at least as long as the consumer asked for.
    pub fn longer(&mut self, failure: &Failure) -> Duration {
        let pause = self.pause.map_or(RETRY_MIN, |last| (last * 2).min(RETRY_MAX));
        self.pause = Some(pause);
        pause.max(asked(failure))
    }
}

/// Returns the pause that the consumer asked for, up to a maximum.
pub(crate) fn asked(failure: &Failure) -> Duration {
    failure.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(trouble: Trouble) -> Failure {
        Failure { trouble, reason: String::new(), retry_after: None }
    }

    /// Searches for the bad message among `count`. Returns the number of requests needed, and the position that was found.
    fn search(count: usize, bad: usize, trouble: Trouble) -> (usize, usize) {
        let mut trial = Trial::new(count);
        let mut first = 0;
        let mut requests = 0;
        loop {
            let size = trial.size().min(count - first);
            requests += 1;
            if !(first..first + size).contains(&bad) {
                trial.done(size, Duration::ZERO);
                first += size;
            } else if trial.failed(size, &failure(trouble)) == Next::Alone {
                return (requests, first);
            }
        }
    }

    #[test]
    fn the_message_at_fault_is_found_by_halves() {
        for bad in 0..100 {
            for trouble in [Trouble::Refused, Trouble::Unclear] {
                let (requests, found) = search(100, bad, trouble);
                assert!(found == bad && requests <= 9, "{bad}: {found} after {requests}");
            }
            assert_eq!(search(100, bad, Trouble::TooMuch).1, bad);
        }
    }

    #[test]
    fn pauses_grow_and_heed_what_is_asked() {
        let mut trial = Trial::new(10);
        let mut pause = |failure: &Failure| if let Next::Again(pause) = trial.failed(10, failure) { pause.as_secs() } else { 0 };
        let away = failure(Trouble::Away);
        assert_eq!([0; 7].map(|_| pause(&away)), [1, 2, 4, 8, 16, 30, 30]);
        let asked = |secs| Failure { retry_after: Some(Duration::from_secs(secs)), ..failure(Trouble::Away) };
        assert_eq!((pause(&asked(120)), pause(&asked(u64::MAX))), (120, RETRY_AFTER_MAX.as_secs()));
    }
}
