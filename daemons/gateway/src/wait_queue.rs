//! Order in which connections get an expensive step of their login, when they cannot all get it at once.
//!
//! A short queue is served oldest first. A long one is served newest first: clients give up after some seconds, so
//! serving the oldest would spend all work on clients that are about to leave.

use std::collections::BTreeMap;

use wk_types::ConnId;

use crate::limits::LOGIN_FIFO_WAIT_MS_MAX;

/// Waiting connections of one reactor. Their ids grow in the order in which they were accepted.
#[derive(Debug)]
pub struct WaitQueue<T> {
    /// Each value with the time since which it waits. Unit: monotonic ms.
    entries: BTreeMap<ConnId, (u64, T)>,
}

impl<T> Default for WaitQueue<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new() }
    }
}

impl<T> WaitQueue<T> {
    pub fn push(&mut self, conn: ConnId, since_ms: u64, value: T) {
        self.entries.insert(conn, (since_ms, value));
    }

    /// Takes the connection whose turn it is.
    pub fn pop(&mut self, now_ms: u64) -> Option<(ConnId, T)> {
        let (_, (since_ms, _)) = self.entries.first_key_value()?;
        let is_long = now_ms > since_ms + LOGIN_FIFO_WAIT_MS_MAX;
        let (conn, (_, value)) = if is_long { self.entries.pop_last()? } else { self.entries.pop_first()? };
        Some((conn, value))
    }

    /// Removes a connection that has ended.
    pub fn remove(&mut self, conn: ConnId) {
        self.entries.remove(&conn);
    }

    /// Takes all entries, as the arguments of [`WaitQueue::push`].
    pub fn take_all(&mut self) -> impl Iterator<Item = (ConnId, u64, T)> + use<T> {
        std::mem::take(&mut self.entries).into_iter().map(|(conn, (since_ms, value))| (conn, since_ms, value))
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serves_the_newest_only_while_the_oldest_has_waited_long() {
        let mut queue = WaitQueue::default();
        for (conn, since_ms) in [(1, 0), (2, 0), (3, 900), (4, 900), (5, 900)] {
            queue.push(ConnId(conn), since_ms, ());
        }
        assert_eq!(queue.pop(LOGIN_FIFO_WAIT_MS_MAX), Some((ConnId(1), ())));
        assert_eq!(queue.pop(LOGIN_FIFO_WAIT_MS_MAX + 1), Some((ConnId(5), ())));
        queue.remove(ConnId(2));
        assert_eq!(queue.pop(LOGIN_FIFO_WAIT_MS_MAX + 1), Some((ConnId(3), ())));
        assert_eq!(queue.len(), 1);
    }
}
