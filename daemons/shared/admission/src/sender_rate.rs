//! Recent rate of one sender.

use std::time::Duration;

use crate::limits::RATE_DECAY_MS;

/// Exponentially decaying count of the messages that a sender has offered, whether they were admitted or not.
#[derive(Debug, Clone, Copy, Default)]
pub struct SenderRate {
    score: f32,
    /// Low 32 bits of the time of the last message. There is one value for each connection, so it is kept small.
    last_ms: u32,
}

impl SenderRate {
    /// Counts a message. Returns the score, which is 1 for the first message after a long pause.
    pub(crate) fn record(&mut self, now_ms: u64) -> f64 {
        let now_ms = u32::try_from(now_ms & u64::from(u32::MAX)).unwrap_or(0);
        let elapsed = Duration::from_millis(now_ms.wrapping_sub(self.last_ms).into());
        *self =
            Self { score: self.score * (-elapsed.as_secs_f32() * 1e3 / RATE_DECAY_MS).exp() + 1.0, last_ms: now_ms };
        self.score.into()
    }
}
