//! Work queues, one for each key. Work for the same key is done in order, and different keys do not wait for each other.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use parking_lot::Mutex;

/// One queue of waiting work for each key. A key has an entry only while a task is working on it.
#[derive(Debug)]
pub(crate) struct Lanes<K, T> {
    waiting: Mutex<HashMap<K, VecDeque<T>>>,
}

impl<K, T> Default for Lanes<K, T> {
    fn default() -> Self {
        Self { waiting: Mutex::default() }
    }
}

impl<K: Hash + Eq, T> Lanes<K, T> {
    /// Adds work for a key. Returns `None` if a task is already working on this key: the work is then queued. Otherwise returns the work. The caller
    /// must then do it, and call [`Lanes::next`] until the queue is empty.
    pub(crate) fn begin(&self, key: K, work: T) -> Option<T> {
        let mut waiting = self.waiting.lock();
        if let Some(lane) = waiting.get_mut(&key) {
            lane.push_back(work);
            return None;
        }
        waiting.insert(key, VecDeque::new());
        Some(work)
    }

    /// Returns the next work for a key. `None`: there is no more.
    pub(crate) fn next(&self, key: &K) -> Option<T> {
        let mut waiting = self.waiting.lock();
        let next = waiting.get_mut(key)?.pop_front();
        if next.is_none() {
            waiting.remove(key);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_works_on_a_key_until_nothing_is_left() {
        let lanes = Lanes::default();
        assert_eq!(lanes.begin("a", 1), Some(1));
        assert_eq!((lanes.begin("a", 2), lanes.begin("b", 3)), (None, Some(3)));
        assert_eq!((lanes.next(&"a"), lanes.next(&"a"), lanes.next(&"b")), (Some(2), None, None));
        assert_eq!(lanes.begin("a", 4), Some(4));
    }
}
