//! Bounded maps that drop entries which were not used for a long time.

use std::hash::Hash;

use hashbrown::{Equivalent, HashMap};

/// Map with two generations. When the young one holds half of the capacity, the old one is dropped and the young one
/// becomes the old one. A read moves an entry to the young generation, so an entry survives at least `capacity / 2`
/// other insertions after its last use.
#[derive(Debug)]
pub struct TwoGenCache<K, V> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
    young_capacity: usize,
}

impl<K: Eq + Hash, V: Clone> TwoGenCache<K, V> {
    pub fn new(capacity: usize) -> Self {
        Self { young: HashMap::new(), old: HashMap::new(), young_capacity: (capacity / 2).max(1) }
    }

    /// Returns the value of `key` and marks it as used.
    pub fn get<Q: Hash + Equivalent<K> + ?Sized>(&mut self, key: &Q) -> Option<V> {
        if let Some(value) = self.young.get(key) {
            return Some(value.clone());
        }
        let (key, value) = self.old.remove_entry(key)?;
        let cloned = value.clone();
        self.insert(key, value);
        Some(cloned)
    }

    pub fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= self.young_capacity {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, value);
    }

    pub fn remove<Q: Hash + Equivalent<K> + ?Sized>(&mut self, key: &Q) {
        self.young.remove(key);
        self.old.remove(key);
    }

    pub fn clear(&mut self) {
        self.young.clear();
        self.old.clear();
    }

    pub fn len(&self) -> usize {
        self.young.len() + self.old.len()
    }

    pub fn is_empty(&self) -> bool {
        self.young.is_empty() && self.old.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_unused_entries_and_keeps_used_ones() {
        let mut map = TwoGenCache::new(8);
        map.insert("kept".to_owned(), 0);
        for n in 1..100 {
            map.insert(format!("k{n}"), n);
            assert_eq!(map.get("kept"), Some(0));
            assert!(map.len() <= 8);
        }
        assert_eq!(map.get("k1"), None);
        map.remove("kept");
        assert_eq!(map.get("kept"), None);
    }
}
