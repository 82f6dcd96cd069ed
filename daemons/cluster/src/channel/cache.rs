//! Cache of recently used channel rows, so that the hot path needs no point reads.

use hashbrown::HashMap;

use super::rows::ChanRow;

/// Bounded map from `chan` key to row, with two generations. When the young generation is full, it replaces the old one, which is dropped. So the
/// `capacity` most recently used rows always stay cached.
///
/// INVARIANT: nothing is dropped between [`ChanCache::put`] and the next [`ChanCache::trim`], so rows of a batch that is not written yet are always
/// found here.
#[derive(Debug)]
pub struct ChanCache {
    young: HashMap<Box<[u8]>, ChanRow>,
    old: HashMap<Box<[u8]>, ChanRow>,
    /// Maximum number of rows in a generation.
    capacity: usize,
}

impl ChanCache {
    /// Creates a cache that keeps the `capacity` most recently used rows, plus up to `capacity` older rows.
    pub fn new(capacity: usize) -> Self {
        Self { young: HashMap::new(), old: HashMap::new(), capacity: capacity.max(1) }
    }

    /// Cached row of a key.
    #[must_use]
    pub fn get(&mut self, key: &[u8]) -> Option<ChanRow> {
        if let Some(row) = self.young.get(key) {
            return Some(*row);
        }
        let (key, row) = self.old.remove_entry(key)?;
        self.young.insert(key, row);
        Some(row)
    }

    /// Sets the newest row of a key.
    pub fn put(&mut self, key: &[u8], row: ChanRow) {
        match self.young.get_mut(key) {
            Some(bucket) => *bucket = row,
            None => {
                self.young.insert(key.into(), row);
            }
        }
    }

    /// Drops the old generation if the young generation is full. Must be called only after the batch is written.
    pub fn trim(&mut self) {
        if self.young.len() >= self.capacity {
            self.old = std::mem::take(&mut self.young);
        }
    }

    /// Number of cached rows.
    pub fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn clear(&mut self) {
        self.young.clear();
        self.old.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_what_is_used_and_stays_bounded() {
        let mut cache = ChanCache::new(4);
        for n in 0..100_u64 {
            cache.put(&n.to_be_bytes(), ChanRow { number: n, ..ChanRow::default() });
            assert_eq!(cache.get(&n.to_be_bytes()).map(|r| r.number), Some(n));
            cache.put(b"hot", ChanRow::default());
            assert!(cache.get(b"hot").is_some());
            cache.trim();
            assert!(cache.len() <= 8, "{}", cache.len());
        }
        assert!(cache.get(&0_u64.to_be_bytes()).is_none());
    }

    #[test]
    fn channels_that_are_written_to_in_turn_stay() {
        let mut cache = ChanCache::new(100);
        for round in 0..5 {
            for n in 0..100_u64 {
                assert_eq!(cache.get(&n.to_be_bytes()).is_some(), round > 0, "channel {n} in round {round}");
                cache.put(&n.to_be_bytes(), ChanRow { number: n, ..ChanRow::default() });
                cache.trim();
            }
        }
    }
}
