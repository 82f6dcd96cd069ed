//! Estimates the size of a log from a given entry on. The error is at most 1 MiB.

use std::collections::VecDeque;

/// Distance between two recorded positions. Unit: bytes.
const STEP: u64 = 1 << 20;

/// Sizes of the parts of a group's log.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    written: u64,
    /// Some log indexes, each with the number of bytes that were written before it.
    marks: VecDeque<(u64, u64)>,
}

impl Sizes {
    /// Records the size of a new entry. When the log is opened, a single call records all existing entries, with the index of the first
    /// one.
    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        if self.marks.back().is_none_or(|(_, before)| self.written - before >= STEP) {
            self.marks.push_back((index, self.written));
        }
        self.written += bytes;
    }

    /// Size of the entries from an index on, at most 1 MiB too large. Unit: bytes.
    pub(super) fn since(&self, index: u64) -> u64 {
        let next = self.marks.partition_point(|(first, _)| *first <= index);
        let mark = self.marks.get(next.saturating_sub(1));
        mark.map_or(0, |(_, before)| self.written - before)
    }

    /// Removes entries up to `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.marks.get(1).is_some_and(|(first, _)| *first <= index + 1) {
            self.marks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_known_to_a_step_and_forgotten_with_the_log() {
        let mut sizes = Sizes::default();
        assert_eq!(sizes.since(7), 0);
        (10..30).for_each(|index| sizes.add(index, STEP / 2));
        assert_eq!([0, 10, 11, 12, 29, 99].map(|index| sizes.since(index) * 2 / STEP), [20, 20, 20, 18, 2, 2]);
        sizes.purge(19);
        assert_eq!((sizes.marks.len(), sizes.since(20) * 2 / STEP), (5, 10));
    }
}
