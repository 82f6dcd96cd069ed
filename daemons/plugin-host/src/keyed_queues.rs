//! Work queues, one for each key. Work for the same key is done in order, and different keys do not wait for each
//! other.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use parking_lot::Mutex;

/// One queue of waiting work for each key. A key has an entry only while a task is working on it.
#[derive(Debug)]
pub(crate) struct KeyedQueues<K, T> {
    queues: Mutex<HashMap<K, VecDeque<T>>>,
}

impl<K, T> Default for KeyedQueues<K, T> {
    fn default() -> Self {
        Self { queues: Mutex::default() }
    }
}

impl<K: Hash + Eq, T> KeyedQueues<K, T> {
    /// Adds work for a key. Returns `None` if a task is already working on this key: the work is then queued. Otherwise
    /// returns the work. The caller must then do it, and call [`KeyedQueues::next`] until the queue is empty.
    pub(crate) fn start_or_enqueue(&self, key: K, work: T) -> Option<T> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get_mut(&key) {
            queue.push_back(work);
            return None;
        }
        queues.insert(key, VecDeque::new());
        Some(work)
    }

    /// Returns the next work for a key. `None`: there is no more.
    pub(crate) fn next(&self, key: &K) -> Option<T> {
        let mut queues = self.queues.lock();
        let next = queues.get_mut(key)?.pop_front();
        if next.is_none() {
            queues.remove(key);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_work_per_key_until_its_queue_is_empty() {
        let queues = KeyedQueues::default();
        assert_eq!(queues.start_or_enqueue("a", 1), Some(1));
        assert_eq!((queues.start_or_enqueue("a", 2), queues.start_or_enqueue("b", 3)), (None, Some(3)));
        assert_eq!((queues.next(&"a"), queues.next(&"a"), queues.next(&"b")), (Some(2), None, None));
        assert_eq!(queues.start_or_enqueue("a", 4), Some(4));
    }
}
