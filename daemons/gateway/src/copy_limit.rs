//! Limits the senders who have many connections, while the gateway cannot keep up with its output. No I/O, no clocks.
//!
//! Each message is copied to all other connections of its sender. So the work grows with the square of a user's
//! connections, and fills the queues that the deliveries of all users share. Admission control does not notice that,
//! because such messages are still stored quickly.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::limits::{COPY_BURST_MS, COPY_COST_US, COPY_LIMIT_CONNS_MIN, COPY_LIMIT_HOLD_MS, COPY_UNIT_BYTES};

/// Shared by all reactors. Messages take its lock only while the limit applies.
#[derive(Debug, Default)]
pub struct CopyLimit {
    /// Unit: monotonic ms.
    applies_until_ms: AtomicU64,
    uid_hasher: RandomState,
    users: Mutex<Users>,
}

/// The keys are hashes of uids.
#[derive(Debug, Default)]
struct Users {
    conn_counts: HashMap<u64, u32>,
    /// For each user with many connections: the time until which the budget is spent. Unit: monotonic µs.
    spent_until_us: HashMap<u64, u64>,
}

impl CopyLimit {
    pub fn on_login(&self, uid: &str) {
        let key = self.uid_hasher.hash_one(uid);
        let users = &mut *self.users.lock();
        let count = users.conn_counts.entry(key).or_default();
        *count += 1;
        if *count == COPY_LIMIT_CONNS_MIN {
            users.spent_until_us.insert(key, 0);
        }
    }

    pub fn on_close(&self, uid: &str) {
        let key = self.uid_hasher.hash_one(uid);
        let users = &mut *self.users.lock();
        let Entry::Occupied(mut count) = users.conn_counts.entry(key) else { return };
        if *count.get() == COPY_LIMIT_CONNS_MIN {
            users.spent_until_us.remove(&key);
        }
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    /// Records that output arrives faster than the reactors write it. Users who have spent most of their budget then
    /// have to pause, because even that rate may be too high for this machine.
    pub fn on_congestion(&self, now_ms: u64) {
        for spent_until_us in self.users.lock().spent_until_us.values_mut() {
            self.applies_until_ms.fetch_max(now_ms + COPY_LIMIT_HOLD_MS, Ordering::Relaxed);
            if *spent_until_us > (now_ms + COPY_BURST_MS / 2) * 1_000 {
                *spent_until_us = (*spent_until_us).max((now_ms + 2 * COPY_BURST_MS) * 1_000);
            }
        }
    }

    /// Returns whether a message of this user is admitted.
    pub fn admit(&self, uid: &str, size_bytes: usize, now_ms: u64) -> bool {
        if now_ms >= self.applies_until_ms.load(Ordering::Relaxed) {
            return true;
        }
        let key = self.uid_hasher.hash_one(uid);
        let users = &mut *self.users.lock();
        let Some(spent_until_us) = users.spent_until_us.get_mut(&key) else { return true };
        if *spent_until_us >= (now_ms + COPY_BURST_MS) * 1_000 {
            // Without the limit, the congestion would be back at once.
            self.applies_until_ms.fetch_max(now_ms + COPY_LIMIT_HOLD_MS, Ordering::Relaxed);
            return false;
        }
        let copies = u64::from(users.conn_counts.get(&key).map_or(0, |count| count - 1));
        let cost_us = copies * size_bytes.div_ceil(COPY_UNIT_BYTES) as u64 * COPY_COST_US;
        *spent_until_us = (*spent_until_us).max(now_ms * 1_000) + cost_us;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_connections(count: u32) -> CopyLimit {
        let limit = CopyLimit::default();
        limit.on_login("ann");
        (0..count).for_each(|_| limit.on_login("eve"));
        limit
    }

    /// Offers a message in each ms of this second, and returns how many are admitted.
    fn admitted(limit: &CopyLimit, uid: &str, size_bytes: usize, second: u64) -> usize {
        (0..1_000).filter(|ms| limit.admit(uid, size_bytes, second * 1_000 + ms)).count()
    }

    #[test]
    fn limit_lasts_from_a_congestion_until_the_user_sends_less() {
        let limit = with_connections(2_001);
        assert_eq!(admitted(&limit, "eve", 100, 0), 1_000);
        limit.on_congestion(1_000);
        assert_eq!(admitted(&limit, "eve", 100, 1), 20);
        for second in 2..30 {
            assert_eq!(admitted(&limit, "eve", 100, second), 10);
            assert_eq!(admitted(&limit, "ann", 100, second), 1_000);
        }
        assert_eq!(admitted(&limit, "eve", 10 * COPY_UNIT_BYTES, 30), 1);
        assert_eq!(admitted(&limit, "eve", 100, 31 + COPY_LIMIT_HOLD_MS / 1_000), 1_000);
    }

    #[test]
    fn further_congestion_pauses_only_a_user_who_is_at_the_limit() {
        let limit = with_connections(2_001);
        limit.on_congestion(0);
        assert!(limit.admit("eve", 100, 999));
        limit.on_congestion(1_000);
        assert!(admitted(&limit, "eve", 100, 1) > 10);
        limit.on_congestion(2_000);
        assert_eq!([2, 3].map(|second| admitted(&limit, "eve", 100, second)), [0, 10]);
    }

    #[test]
    fn closed_connections_do_not_count() {
        let limit = with_connections(COPY_LIMIT_CONNS_MIN);
        limit.on_congestion(0);
        limit.on_close("eve");
        assert_eq!(admitted(&limit, "eve", 1 << 20, 0), 1_000);
        (1..COPY_LIMIT_CONNS_MIN).for_each(|_| limit.on_close("eve"));
        assert_eq!(limit.users.lock().conn_counts.len(), 1);
    }
}
