//! Cache of recently used channel rows, so that the hot path needs no point reads.

use hashbrown::HashMap;

use super::rows::ChannelRow;

/// Bounded map from `chan` key to row, with two generations. When the young generation is full, it replaces the old
/// one, which is dropped. So the `capacity` most recently used rows always stay cached.
///
/// INVARIANT: nothing is dropped between [`ChannelCache::put`] and the next [`ChannelCache::trim`], so rows of a batch
/// that is not written yet are always found here.
#[derive(Debug)]
pub struct ChannelCache {
    young: HashMap<Box<[u8]>, ChannelRow>,
    old: HashMap<Box<[u8]>, ChannelRow>,
    /// Maximum number of rows in a generation.
    capacity: usize,
}

impl ChannelCache {
    /// Creates a cache that keeps the `capacity` most recently used rows, plus up to `capacity` older rows.
    pub fn new(capacity: usize) -> Self {
        Self { young: HashMap::new(), old: HashMap::new(), capacity: capacity.max(1) }
    }

    /// Cached row of a key.
    #[must_use]
    pub fn get(&mut self, key: &[u8]) -> Option<ChannelRow> {
        if let Some(row) = self.young.get(key) {
            return Some(*row);
        }
        let (key, row) = self.old.remove_entry(key)?;
        self.young.insert(key, row);
        Some(row)
    }

    /// Sets the newest row of a key.
    pub fn put(&mut self, key: &[u8], row: ChannelRow) {
        match self.young.get_mut(key) {
            Some(cached) => *cached = row,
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
    fn keeps_hot_rows_and_stays_bounded() {
        let mut cache = ChannelCache::new(4);
        for n in 0..100_u64 {
            cache.put(&n.to_be_bytes(), ChannelRow { channel_number: n, ..ChannelRow::default() });
            assert_eq!(cache.get(&n.to_be_bytes()).map(|r| r.channel_number), Some(n));
            cache.put(b"hot", ChannelRow::default());
            assert!(cache.get(b"hot").is_some());
            cache.trim();
            assert!(cache.len() <= 8, "{}", cache.len());
        }
        assert!(cache.get(&0_u64.to_be_bytes()).is_none());
    }

    #[test]
    fn round_robin_within_capacity_always_hits() {
        let mut cache = ChannelCache::new(100);
        for round in 0..5 {
            for n in 0..100_u64 {
                assert_eq!(cache.get(&n.to_be_bytes()).is_some(), round > 0, "channel {n} in round {round}");
                cache.put(&n.to_be_bytes(), ChannelRow { channel_number: n, ..ChannelRow::default() });
                cache.trim();
            }
        }
    }
}
