//! Estimates the size of a log from a given entry on. The error is at most 1 MiB.

use std::collections::VecDeque;

/// Distance between two recorded positions. Unit: bytes.
const SAMPLE_STEP_BYTES: u64 = 1 << 20;

/// Sizes of the parts of a group's log.
#[derive(Debug, Default)]
pub(super) struct SizeIndex {
    written_bytes: u64,
    /// Some log indexes, each with the number of bytes that were written before it.
    samples: VecDeque<(u64, u64)>,
}

impl SizeIndex {
    /// Records the size of a new entry. When the log is opened, a single call records all existing entries, with the
    /// index of the first one.
    pub(super) fn add(&mut self, index: u64, bytes: u64) {
        if self.samples.back().is_none_or(|(_, offset)| self.written_bytes - offset >= SAMPLE_STEP_BYTES) {
            self.samples.push_back((index, self.written_bytes));
        }
        self.written_bytes += bytes;
    }

    /// Size of the entries from an index on, at most 1 MiB too large. Unit: bytes.
    pub(super) fn bytes_since(&self, index: u64) -> u64 {
        let next = self.samples.partition_point(|(first, _)| *first <= index);
        let sample = self.samples.get(next.saturating_sub(1));
        sample.map_or(0, |(_, offset)| self.written_bytes - offset)
    }

    /// Removes entries up to `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.samples.get(1).is_some_and(|(first, _)| *first <= index + 1) {
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_within_one_step_and_drops_purged_samples() {
        let mut sizes = SizeIndex::default();
        assert_eq!(sizes.bytes_since(7), 0);
        (10..30).for_each(|index| sizes.add(index, SAMPLE_STEP_BYTES / 2));
        assert_eq!(
            [0, 10, 11, 12, 29, 99].map(|index| sizes.bytes_since(index) * 2 / SAMPLE_STEP_BYTES),
            [20, 20, 20, 18, 2, 2]
        );
        sizes.purge(19);
        assert_eq!((sizes.samples.len(), sizes.bytes_since(20) * 2 / SAMPLE_STEP_BYTES), (5, 10));
    }
}
