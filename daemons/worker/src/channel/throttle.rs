//! Slows the senders of a channel whose delivery is far behind, so that its backlog stops growing.
//!
//! A burst is accepted whole, because the throttle begins only when a message has waited for [`BACKLOG_AGE_MAX_MS`].
//! It ends when the queue is empty. If it ended earlier, the senders could add another burst each time.

use crate::limits::{BACKLOG_AGE_MAX_MS, THROTTLE_WAIT_MS_MAX, THROTTLED_MESSAGES_MAX};

const CREDITS_PER_MESSAGE: usize = 2;

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Throttle {
    #[default]
    Off,
    /// Distributed messages earn the credits that new ones need.
    On { credits: usize },
}

/// Decision about the next message of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ThrottleDecision {
    Pass,
    Wait,
    Refuse,
}

impl Throttle {
    /// Records that the oldest message has waited this long, and now waits for the deliveries of its own channel.
    pub(super) fn on_window_full(&mut self, age_ms: u64) {
        if *self == Self::Off && age_ms > BACKLOG_AGE_MAX_MS {
            *self = Self::On { credits: 0 };
        }
    }

    /// Records that a message has left the queue. While the backlog is old, two must leave for each new one.
    pub(super) fn on_distributed(&mut self, age_ms: u64) {
        if let Self::On { credits } = self {
            let earned = if age_ms > BACKLOG_AGE_MAX_MS / 2 { CREDITS_PER_MESSAGE / 2 } else { CREDITS_PER_MESSAGE };
            *credits = (*credits + earned).min(THROTTLED_MESSAGES_MAX * CREDITS_PER_MESSAGE);
        }
    }

    /// Decides about the first of `waiting` messages.
    pub(super) fn decide(self, waited_ms: u64, waiting: usize) -> ThrottleDecision {
        match self {
            Self::Off | Self::On { credits: CREDITS_PER_MESSAGE.. } => ThrottleDecision::Pass,
            _ if waited_ms >= THROTTLE_WAIT_MS_MAX || waiting > THROTTLED_MESSAGES_MAX => ThrottleDecision::Refuse,
            _ => ThrottleDecision::Wait,
        }
    }

    pub(super) fn on_accepted(&mut self) {
        if let Self::On { credits } = self {
            *credits = credits.saturating_sub(CREDITS_PER_MESSAGE);
        }
    }
}
