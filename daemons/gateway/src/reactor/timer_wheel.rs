//! Timing wheel: returns keys when they are due, in ticks of [`TIMER_TICK`].
//!
//! It does not read a clock: the caller passes the time. Timers cannot be cancelled or moved. When a key expires, its
//! connection checks its real deadline, and inserts the key again if that deadline is later. So activity on a
//! connection causes no work in the wheel.

use wk_os::clock::millis;

use crate::limits::TIMER_TICK;

/// Number of slots, one per tick. A key that is due more than `SLOTS` ticks ahead stays in its slot for several
/// revolutions.
const SLOTS: usize = 512;

#[derive(Debug)]
pub struct TimerWheel {
    slots: Box<[Vec<Entry>]>,
    /// Last tick that was handled.
    tick: u64,
    len: usize,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    due_tick: u64,
    key: u64,
}

fn tick_ms() -> u64 {
    millis(TIMER_TICK)
}

fn slot_index(tick: u64) -> usize {
    usize::try_from(tick % SLOTS as u64).unwrap_or(0)
}

impl TimerWheel {
    /// Creates an empty wheel that starts at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self { slots: vec![Vec::new(); SLOTS].into_boxed_slice(), tick: now_ms / tick_ms(), len: 0 }
    }

    /// Inserts a key. [`TimerWheel::expire`] returns it at `due_ms`, or up to one tick later.
    pub fn insert(&mut self, due_ms: u64, key: u64) {
        let due_tick = due_ms.div_ceil(tick_ms()).max(self.tick + 1);
        if let Some(slot) = self.slots.get_mut(slot_index(due_tick)) {
            slot.push(Entry { due_tick, key });
            self.len += 1;
        }
    }

    /// Appends the keys that are due at `now_ms`.
    pub fn expire(&mut self, now_ms: u64, expired: &mut Vec<u64>) {
        let now = now_ms / tick_ms();
        // After a long pause, look at each slot only once.
        let first = self.tick + 1;
        let last = now.min(self.tick + SLOTS as u64);
        self.tick = now.max(self.tick);
        if self.len == 0 {
            return;
        }
        for tick in first..=last {
            let Some(slot) = self.slots.get_mut(slot_index(tick)) else { continue };
            let len_before = slot.len();
            slot.retain(|entry| {
                let not_due = entry.due_tick > now;
                if !not_due {
                    expired.push(entry.key);
                }
                not_due
            });
            self.len -= len_before - slot.len();
            // Timers of clients that connected together move from slot to slot, and would leave each of them large.
            slot.shrink_to(2 * slot.len());
        }
    }

    /// Time by which [`TimerWheel::expire`] must be called again; `None`: the wheel is empty.
    pub fn next_due_ms(&self) -> Option<u64> {
        if self.len == 0 {
            return None;
        }
        let ticks = self.tick + 1..=self.tick + SLOTS as u64;
        let next = ticks.into_iter().find(|tick| self.slots.get(slot_index(*tick)).is_some_and(|s| !s.is_empty()))?;
        Some(next * tick_ms())
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_never_expire_early_or_get_lost() {
        let mut wheel = TimerWheel::new(1_000);
        wheel.insert(1_000, 1);
        wheel.insert(500_000, 2);
        let mut due = Vec::new();
        wheel.expire(1_000, &mut due);
        assert!(due.is_empty());
        wheel.expire(1_000 + tick_ms(), &mut due);
        assert_eq!(due, [1]);
        wheel.expire(499_000, &mut due);
        assert_eq!(due, [1]);
        wheel.expire(500_000 + tick_ms(), &mut due);
        assert_eq!(due, [1, 2]);
        assert_eq!(wheel.next_due_ms(), None);
    }

    #[test]
    fn expired_slot_frees_its_memory() {
        let mut wheel = TimerWheel::new(0);
        for key in 0..200 {
            wheel.insert(1_000, key);
        }
        wheel.expire(2_000, &mut Vec::new());
        assert!(wheel.slots.iter().all(|slot| slot.capacity() == 0));
    }

    proptest! {
        #[test]
        fn every_key_expires_once_within_a_tick(deadlines in prop::collection::vec(0u64..200_000, 1..100),
            steps in prop::collection::vec(1u64..5_000, 1..200)) {
            let mut wheel = TimerWheel::new(0);
            for (key, due) in deadlines.iter().enumerate() {
                wheel.insert(*due, key as u64);
            }
            let mut now = 0;
            let mut fired = std::collections::HashMap::new();
            for step in steps.into_iter().chain([400_000]) {
                let before = now;
                now += step;
                let mut due = Vec::new();
                if let Some(next) = wheel.next_due_ms() {
                    prop_assert!(next > before / tick_ms() * tick_ms());
                }
                wheel.expire(now, &mut due);
                for key in due {
                    prop_assert!(fired.insert(key, (before, now)).is_none());
                }
            }
            for (key, due) in deadlines.iter().enumerate() {
                let (before, fired_at) = fired[&(key as u64)];
                prop_assert!(fired_at >= *due, "early");
                prop_assert!(before < due + 2 * tick_ms(), "late: due {} seen between {} and {}", due, before,
                    fired_at);
            }
            prop_assert!(wheel.is_empty());
        }
    }
}
