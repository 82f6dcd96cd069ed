//! Recent rates of the senders.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};

use crate::detector::to_f64;
use crate::limits::{RATE_DECAY_MS, SENDER_IDLE_MS};

/// Exponentially decaying counts of the messages that senders have offered, whether they were admitted or not.
#[derive(Debug, Default)]
pub(crate) struct SenderRates {
    /// The key is a hash of the sender, so that a new sender needs no allocation.
    by_sender: HashMap<u64, Rate>,
    next_cleanup_ms: u64,
}

#[derive(Debug, Default)]
struct Rate {
    score: f64,
    last_ms: u64,
}

impl SenderRates {
    /// Counts a message. Returns the score of its sender, which is 1 for the first message after a long pause.
    pub(crate) fn record(&mut self, sender: impl Hash, now_ms: u64) -> f64 {
        if now_ms >= self.next_cleanup_ms {
            self.next_cleanup_ms = now_ms + SENDER_IDLE_MS;
            self.by_sender.retain(|_, rate| now_ms < rate.last_ms + SENDER_IDLE_MS);
        }
        let rate = self.by_sender.entry(self.by_sender.hasher().hash_one(sender)).or_default();
        let decay = (-to_f64(now_ms.saturating_sub(rate.last_ms)) / RATE_DECAY_MS).exp();
        *rate = Rate { score: rate.score * decay + 1.0, last_ms: now_ms };
        rate.score
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_count_for_their_sender_until_it_is_idle() {
        let mut rates = SenderRates::default();
        assert_eq!(["eve", "eve", "ann", "eve"].map(|uid| rates.record(uid, 0)), [1.0, 2.0, 1.0, 3.0]);
        rates.record("ben", SENDER_IDLE_MS);
        assert_eq!(rates.by_sender.len(), 1);
    }
}
