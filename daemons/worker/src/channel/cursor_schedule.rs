//! Decides when the cursors of the distribution are saved.
//!
//! A save is a synced log entry in every active group. After a crash, everything that was distributed since the last
//! save is distributed again. So a quiet worker saves rarely. A busy one saves often, but together with an append,
//! whose sync and network round trip the entries then share.

use wk_os::clock::millis;

use crate::limits::{BUSY_CURSOR_SAVE_INTERVAL, BUSY_RECEIVERS_MIN, CURSOR_SAVE_INTERVAL, IDLE_CURSOR_SAVE_INTERVAL};

/// Buckets whose cursors a save covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CursorScope {
    /// Buckets that have distributed messages, and idle ones that lag far behind their group.
    Active,
    All,
}

/// Times are monotonic ms.
#[derive(Debug, Default)]
pub(super) struct CursorSchedule {
    saved_ms: u64,
    idle_saved_ms: Option<u64>,
    /// Receivers of the messages that were distributed since the last save.
    receivers: u64,
}

impl CursorSchedule {
    pub(super) fn on_distributed(&mut self, receivers: u64) {
        self.receivers += receivers;
    }

    /// Returns the scope of the save that must begin now, if any.
    pub(super) fn take_due(&mut self, now_ms: u64, is_appending: bool) -> Option<CursorScope> {
        let interval = match (self.receivers >= BUSY_RECEIVERS_MIN, is_appending) {
            (true, true) => BUSY_CURSOR_SAVE_INTERVAL,
            (true, false) => 2 * BUSY_CURSOR_SAVE_INTERVAL,
            (false, _) => CURSOR_SAVE_INTERVAL,
        };
        if now_ms < self.saved_ms + millis(interval) {
            return None;
        }
        let idle_saved_ms = self.idle_saved_ms.unwrap_or(now_ms);
        let includes_idle = now_ms >= idle_saved_ms + millis(IDLE_CURSOR_SAVE_INTERVAL);
        let idle_saved_ms = Some(if includes_idle { now_ms } else { idle_saved_ms });
        *self = Self { saved_ms: now_ms, idle_saved_ms, receivers: 0 };
        Some(if includes_idle { CursorScope::All } else { CursorScope::Active })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts all saves in 40 s, and those that include idle buckets.
    fn saves(receivers_per_ms: u64, is_appending: bool) -> (usize, usize) {
        let mut schedule = CursorSchedule::default();
        let step = |now_ms| {
            schedule.on_distributed(receivers_per_ms);
            schedule.take_due(now_ms, is_appending)
        };
        let saves: Vec<CursorScope> = (1..=40_000).filter_map(step).collect();
        (saves.len(), saves.iter().filter(|scope| **scope == CursorScope::All).count())
    }

    #[test]
    fn busy_worker_saves_more_often_and_prefers_to_join_an_append() {
        assert_eq!([saves(0, false), saves(1, true)], [(40, 1); 2]);
        assert_eq!([saves(100, false), saves(100, true)], [(80, 1), (160, 1)]);
    }
}
