//! Limits the number of messages that a plugin has in progress, because the Go kit silently drops messages above its
//! own limit. Plugins do not report when they have finished a message. So each message counts as in progress for a
//! fixed time, the longest that it may take.

use std::collections::{HashMap, VecDeque};

use tokio::time::Instant;

use crate::limits::{RECEIVE_IN_PROGRESS_MAX, RECEIVE_IN_PROGRESS_RESERVE, RECEIVE_SENDER_SHARE};

/// The messages that one plugin has in progress.
#[derive(Debug, Default)]
pub(crate) struct ReceiveLimiter {
    /// End time and sender of each message, oldest first.
    in_progress: VecDeque<(Instant, String)>,
    counts_by_sender: HashMap<String, usize>,
}

impl ReceiveLimiter {
    /// Counts a message as in progress until `end`, if its sender may have another one.
    pub(crate) fn try_start(&mut self, sender: &str, now: Instant, end: Instant) -> bool {
        self.expire(now);
        let is_heavy = self.counts_by_sender.get(sender).is_some_and(|count| *count >= RECEIVE_SENDER_SHARE);
        let limit = RECEIVE_IN_PROGRESS_MAX - if is_heavy { RECEIVE_IN_PROGRESS_RESERVE } else { 0 };
        if self.in_progress.len() >= limit {
            return false;
        }
        self.in_progress.push_back((end, sender.to_owned()));
        *self.counts_by_sender.entry(sender.to_owned()).or_default() += 1;
        true
    }

    fn expire(&mut self, now: Instant) {
        let ended = self.in_progress.partition_point(|(end, _)| *end <= now);
        for (_, sender) in self.in_progress.drain(..ended) {
            match self.counts_by_sender.get_mut(&sender) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.counts_by_sender.remove(&sender)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn one_sender_cannot_use_the_whole_limit() {
        let mut limiter = ReceiveLimiter::default();
        let now = Instant::now();
        let end = now + Duration::from_secs(10);
        let mut burst = |sender: &str| (0..9_999).take_while(|_| limiter.try_start(sender, now, end)).count();
        assert_eq!(burst("eve"), RECEIVE_IN_PROGRESS_MAX - RECEIVE_IN_PROGRESS_RESERVE);
        assert_eq!(burst("ann"), RECEIVE_SENDER_SHARE);
        let others: usize = (0..100).map(|sender| burst(&sender.to_string())).sum();
        assert_eq!(others, RECEIVE_IN_PROGRESS_RESERVE - RECEIVE_SENDER_SHARE);
        assert!(limiter.try_start("eve", end, end));
        assert_eq!(limiter.counts_by_sender.len(), 1);
    }
}
