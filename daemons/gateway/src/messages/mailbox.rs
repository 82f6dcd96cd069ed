//! Queue whose receiver sleeps in a system call, such as `epoll_wait`. Senders wake it through a callback.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// Queue with one receiving thread.
pub struct Mailbox<T> {
    queue: Mutex<Vec<T>>,
    /// The receiver sleeps or is about to, so it must be woken.
    asleep: AtomicBool,
    wake: Box<dyn Fn() + Send + Sync>,
}

impl<T> std::fmt::Debug for Mailbox<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mailbox").field("asleep", &self.asleep).finish_non_exhaustive()
    }
}

impl<T> Mailbox<T> {
    /// Creates an empty queue. `wake` wakes the sleeping receiver. It may be called from any thread.
    pub fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self { queue: Mutex::new(Vec::new()), asleep: AtomicBool::new(false), wake: Box::new(wake) }
    }

    /// Adds a batch. `batch` is empty afterwards.
    pub fn post(&self, batch: &mut Vec<T>) {
        if batch.is_empty() {
            return;
        }
        {
            let mut queue = self.queue.lock();
            if queue.is_empty() {
                std::mem::swap(&mut *queue, batch);
            } else {
                queue.append(batch);
            }
        }
        self.wake();
    }

    /// Adds one item.
    pub fn post_one(&self, item: impl Into<T>) {
        self.queue.lock().push(item.into());
        self.wake();
    }

    /// Adds several items, and converts each one to `T`.
    pub fn post_all(&self, items: Vec<impl Into<T>>) {
        if !items.is_empty() {
            self.queue.lock().extend(items.into_iter().map(Into::into));
            self.wake();
        }
    }

    /// Moves all items into `out`, which must be empty.
    pub fn take_all(&self, out: &mut Vec<T>) {
        debug_assert!(out.is_empty(), "the previous messages must be drained");
        std::mem::swap(&mut *self.queue.lock(), out);
    }

    /// Announces that the receiver is about to sleep. Returns false if it must not sleep, because the queue has items.
    /// Call [`Mailbox::mark_awake`] after the sleep.
    pub fn prepare_sleep(&self) -> bool {
        self.asleep.store(true, Ordering::SeqCst);
        let empty = self.queue.lock().is_empty();
        if !empty {
            self.mark_awake();
        }
        empty
    }

    /// Notes that the receiver is awake.
    pub fn mark_awake(&self) {
        self.asleep.store(false, Ordering::SeqCst);
    }

    /// Number of waiting items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queue.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn wake(&self) {
        if self.asleep.swap(false, Ordering::SeqCst) {
            (self.wake)();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU32;

    use super::*;

    #[test]
    fn wakes_only_a_sleeping_receiver_and_only_once() {
        let wakes = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&wakes);
        let mailbox = Mailbox::new(move || {
            count.fetch_add(1, Ordering::SeqCst);
        });
        mailbox.post(&mut vec![1]);
        assert_eq!(wakes.load(Ordering::SeqCst), 0);
        assert!(!mailbox.prepare_sleep(), "something waits");
        let mut received = Vec::new();
        mailbox.take_all(&mut received);
        assert!(mailbox.prepare_sleep());
        mailbox.post(&mut vec![2]);
        mailbox.post_one(3);
        assert_eq!(wakes.load(Ordering::SeqCst), 1);
        received.clear();
        mailbox.take_all(&mut received);
        assert_eq!(received, [2, 3]);
    }
}
