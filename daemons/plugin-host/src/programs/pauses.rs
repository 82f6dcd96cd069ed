//! Pauses before a program is restarted.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits::{CRASH_LOOP_PAUSE, CRASHES_MAX, CRASHES_WITHIN, HEALTHY_AFTER, START_PAUSE_MAX, START_PAUSE_MIN};

/// Times of a program's recent crashes, and the pause before its next restart.
#[derive(Debug)]
pub(crate) struct Pauses {
    next: Duration,
    ends: Vec<Instant>,
}

impl Default for Pauses {
    fn default() -> Self {
        Self { next: START_PAUSE_MIN, ends: Vec::new() }
    }
}

impl Pauses {
    /// Records that the process has ended by itself. `lived`: how long it ran. Returns the pause before the restart, and whether this is a crash
    /// loop.
    pub(crate) fn after(&mut self, lived: Duration, now: Instant) -> (Duration, bool) {
        if lived >= HEALTHY_AFTER {
            self.next = START_PAUSE_MIN;
        }
        self.ends.retain(|end| now < *end + CRASHES_WITHIN);
        self.ends.push(now);
        if self.ends.len() > CRASHES_MAX {
            *self = Self::default();
            return (CRASH_LOOP_PAUSE, true);
        }
        let pause = self.next;
        self.next = (pause * 2).min(START_PAUSE_MAX);
        (pause, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_a_crash_loop_and_a_long_life_forgives() {
        let (mut pauses, now) = (Pauses::default(), Instant::now());
        let ms = |pause: (Duration, bool)| (pause.0.as_millis(), pause.1);
        let first: Vec<_> = (0..6).map(|_| ms(pauses.after(Duration::ZERO, now))).collect();
        assert_eq!(first, [(500, false), (1000, false), (2000, false), (4000, false), (8000, false), (300_000, true)]);
        assert_eq!(ms(pauses.after(Duration::ZERO, now)), (500, false));
        assert_eq!(ms(pauses.after(Duration::ZERO, now)), (1000, false));
        assert_eq!(ms(pauses.after(HEALTHY_AFTER, now + HEALTHY_AFTER)), (500, false));
    }
}
