//! Dispatch cursor of one bucket: the journal index up to which the messages of the bucket are distributed.

use std::collections::BTreeMap;

/// Dispatch cursor of a bucket. Everything up to [`CursorTracker::cursor`] is distributed and settled.
///
/// The *floor* of an append is the highest index that was known when the append was sent. The append may get any index
/// above its floor, so the cursor waits at the floor until the reply arrives. INVARIANT: the cursor never decreases
/// within one generation.
///
/// When a bucket is activated again, after a fence or a failed attempt, a new *generation* of the cursor begins. The
/// journal is then read again from the stored cursor, so messages that were in flight are delivered twice. The new
/// generation ignores settlements of the first deliveries.
#[derive(Debug, Default, Clone)]
pub struct CursorTracker {
    /// Highest known journal index of this bucket.
    max_index: u64,
    /// Number of unsettled messages, by journal index.
    unsettled: BTreeMap<u64, u32>,
    /// Number of appends in flight, by floor.
    append_floors: BTreeMap<u64, u32>,
    /// Cursor that the cluster has stored.
    saved_up_to: u64,
    generation: u32,
}

impl CursorTracker {
    /// Begins a new generation at `index`, the stored cursor. The journal is read again from there.
    pub fn restart(&mut self, index: u64) {
        *self = Self {
            max_index: index,
            saved_up_to: index,
            generation: self.generation.wrapping_add(1),
            ..Self::default()
        };
    }

    /// Number of the current generation, for [`CursorTracker::settle_message`].
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Records that an append of this bucket is sent. Pass the returned floor to [`CursorTracker::end_append`].
    pub fn begin_append(&mut self) -> u64 {
        *self.append_floors.entry(self.max_index).or_default() += 1;
        self.max_index
    }

    /// Ends an append whose index is known, or which was certainly not stored. Call [`CursorTracker::add_messages`]
    /// first.
    pub fn end_append(&mut self, floor: u64) {
        if let Some(count) = self.append_floors.get_mut(&floor) {
            *count -= 1;
            if *count == 0 {
                self.append_floors.remove(&floor);
            }
        }
    }

    /// Records that a journal entry of this bucket has `message_count` to distribute; 0: none.
    pub fn add_messages(&mut self, index: u64, message_count: u32) {
        self.max_index = self.max_index.max(index);
        if message_count > 0 {
            *self.unsettled.entry(index).or_default() += message_count;
        }
    }

    /// Records that one message of an entry is distributed and settled. `generation` is the generation in which the
    /// entry was opened.
    pub fn settle_message(&mut self, index: u64, generation: u32) {
        if generation != self.generation {
            return;
        }
        if let Some(count) = self.unsettled.get_mut(&index) {
            *count -= 1;
            if *count == 0 {
                self.unsettled.remove(&index);
            }
        }
    }

    /// Highest index up to which everything is settled.
    pub fn cursor(&self) -> u64 {
        let before_unsettled = self.unsettled.first_key_value().map_or(u64::MAX, |(index, _)| index.saturating_sub(1));
        let floor = self.append_floors.first_key_value().map_or(u64::MAX, |(index, _)| *index);
        self.max_index.min(before_unsettled).min(floor)
    }

    /// True when no append or message is in flight.
    pub fn is_idle(&self) -> bool {
        self.unsettled.is_empty() && self.append_floors.is_empty()
    }

    /// Advances the cursor of an idle bucket to `index`, the latest index of its group. This is safe, because an idle
    /// bucket has no unsettled entries.
    pub fn catch_up(&mut self, index: u64) {
        if self.is_idle() {
            self.max_index = self.max_index.max(index);
        }
    }

    /// The cursor, when it is ahead of what the cluster has stored.
    pub fn unsaved_cursor(&self) -> Option<u64> {
        Some(self.cursor()).filter(|cursor| *cursor > self.saved_up_to)
    }

    /// Records that the cluster has stored `index`.
    pub fn mark_saved(&mut self, index: u64) {
        self.saved_up_to = self.saved_up_to.max(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tracker_at(index: u64) -> CursorTracker {
        let mut tracker = CursorTracker::default();
        tracker.restart(index);
        tracker
    }

    #[test]
    fn settlements_of_earlier_generation_are_ignored() {
        let mut tracker = tracker_at(5);
        tracker.add_messages(6, 2);
        tracker.restart(5);
        tracker.add_messages(6, 2);
        tracker.settle_message(6, 1);
        tracker.settle_message(6, 2);
        assert_eq!((tracker.generation(), tracker.cursor()), (2, 5));
        tracker.settle_message(6, 2);
        assert_eq!(tracker.cursor(), 6);
    }

    #[test]
    fn waits_for_earliest_unsettled_message() {
        let mut tracker = tracker_at(5);
        tracker.add_messages(6, 2);
        tracker.add_messages(8, 1);
        tracker.settle_message(8, 1);
        assert_eq!(tracker.cursor(), 5);
        tracker.settle_message(6, 1);
        assert_eq!(tracker.cursor(), 5);
        tracker.settle_message(6, 1);
        assert_eq!((tracker.cursor(), tracker.unsaved_cursor()), (8, Some(8)));
        tracker.mark_saved(8);
        assert_eq!(tracker.unsaved_cursor(), None);
    }

    #[test]
    fn waits_for_appends_in_flight() {
        let mut tracker = tracker_at(5);
        let slow = tracker.begin_append();
        let fast = tracker.begin_append();
        tracker.add_messages(7, 1);
        tracker.end_append(fast);
        tracker.settle_message(7, 1);
        // The slow append may have got index 6.
        assert_eq!(tracker.cursor(), 5);
        tracker.catch_up(100);
        assert_eq!(tracker.cursor(), 5);
        tracker.add_messages(6, 1);
        tracker.end_append(slow);
        assert_eq!(tracker.cursor(), 5);
        tracker.settle_message(6, 1);
        assert_eq!(tracker.cursor(), 7);
        tracker.catch_up(100);
        assert_eq!(tracker.cursor(), 100);
    }

    proptest! {
        /// Appends get their indexes and settle in any order. The cursor never decreases, and never passes an unsettled
        /// message.
        #[test]
        fn never_passes_unsettled_message(steps in proptest::collection::vec((0_u8..4, any::<prop::sample::Index>()),
            1..200)) {
            let mut tracker = CursorTracker::default();
            let mut log_index: u64 = 0;
            let mut in_flight: Vec<(u64, u64)> = Vec::new();
            let mut delivering: Vec<u64> = Vec::new();
            let mut last_cursor = 0;
            for (action, pick) in steps {
                match action {
                    // The log gives the next index to an append that is sent now; its reply comes later.
                    0 => {
                        let floor = tracker.begin_append();
                        log_index += 1;
                        in_flight.push((floor, log_index));
                    }
                    1 if !in_flight.is_empty() => {
                        let (floor, index) = in_flight.swap_remove(pick.index(in_flight.len()));
                        tracker.add_messages(index, 1);
                        tracker.end_append(floor);
                        delivering.push(index);
                    }
                    2 if !delivering.is_empty() =>
                        tracker.settle_message(delivering.swap_remove(pick.index(delivering.len())), 0),
                    _ => tracker.catch_up(log_index),
                }
                let unsettled = in_flight.iter().map(|(_, entry_index)| *entry_index).chain(delivering.iter().copied())
                    .min();
                prop_assert!(unsettled.is_none_or(|entry_index| tracker.cursor() < entry_index));
                prop_assert!(tracker.cursor() >= last_cursor);
                last_cursor = tracker.cursor();
            }
        }
    }
}
