//! State shared by reads of conversations. Permits limit parallel reads, so that many users who reconnect at once do
//! not slow down messages. The order of a user's conversations is cached, so that no conversation is skipped between
//! two pages.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher as _;
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit};
use wk_telemetry::IntCounter;
use wk_types::ChannelKey;

use crate::infra::adaptive_semaphore::AdaptiveSemaphore;
use crate::infra::memory_budget;
use crate::limits::{CONCURRENT_SYNCS_MAX, CONCURRENT_UNREAD_TOTALS_MAX, ORDER_CACHE_CHANNELS_MAX, ORDER_CACHE_TTL};

/// Allows one read at a time.
type ReadLock = tokio::sync::Mutex<()>;

/// Shared by all requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ReadPermits(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    semaphore: AdaptiveSemaphore,
    /// Locks of the users who read or wait, by the hash of the uid. Users share no lock, because its queue would serve
    /// the oldest first.
    user_locks: Mutex<HashMap<u64, Weak<ReadLock>>>,
    scan_lock: Arc<ReadLock>,
    /// One permit for each user whose unread messages are being added up.
    totals: Semaphore,
    /// Locked for a few instructions only.
    order_cache: Mutex<OrderCache>,
    truncated_reads: IntCounter,
}

/// Permit to read. Other requests wait until it is dropped.
#[derive(Debug)]
pub struct ReadPermit {
    _guard: OwnedMutexGuard<()>,
    _permit: Arc<memory_budget::YieldablePermit>,
}

/// The conversations that the first page of a sync has selected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) channels: Vec<ChannelKey>,
    /// A limit has left out further ones.
    pub(super) is_cut: bool,
}

impl ReadPermits {
    /// `truncated_reads` counts reads that leave conversations out.
    pub fn new(truncated_reads: IntCounter) -> Self {
        Self(Arc::new(Shared {
            semaphore: AdaptiveSemaphore::new(CONCURRENT_SYNCS_MAX),
            user_locks: Mutex::default(),
            scan_lock: Arc::default(),
            totals: Semaphore::new(CONCURRENT_UNREAD_TOTALS_MAX),
            order_cache: Mutex::default(),
            truncated_reads,
        }))
    }

    /// Waits for a permit. The user's own lock comes first, so that waiting requests of one user take no permits from
    /// others.
    ///
    /// # Cancel safety
    /// Cancelling gives the place in the queue back.
    pub async fn acquire(&self, uid: &str) -> ReadPermit {
        self.acquire_with(self.user_lock(uid)).await
    }

    /// Waits for the permit of lists and searches over all data. These run one at a time, so that users can still read.
    ///
    /// # Cancel safety
    /// Same as [`ReadPermits::acquire`].
    pub async fn acquire_for_scan(&self) -> ReadPermit {
        self.acquire_with(Arc::clone(&self.0.scan_lock)).await
    }

    /// Waits until the unread messages of this many users may be added up.
    pub(super) async fn acquire_for_totals(&self, user_count: usize) -> SemaphorePermit<'_> {
        let count = u32::try_from(user_count.min(CONCURRENT_UNREAD_TOTALS_MAX)).expect("the limit fits in u32");
        self.0.totals.acquire_many(count).await.expect("the semaphore is never closed")
    }

    async fn acquire_with(&self, lock: Arc<ReadLock>) -> ReadPermit {
        let guard = lock.lock_owned().await;
        let permit = self.0.semaphore.acquire().await;
        ReadPermit { _guard: guard, _permit: memory_budget::YieldablePermit::new(permit) }
    }

    fn user_lock(&self, uid: &str) -> Arc<ReadLock> {
        let mut locks = self.0.user_locks.lock();
        let key = locks.hasher().hash_one(uid);
        if let Some(lock) = locks.get(&key).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            // Remove the unused locks, and leave enough room that this is rare.
            locks.retain(|_, lock| lock.strong_count() > 0);
            let used = locks.len();
            locks.reserve(used);
        }
        let lock = Arc::default();
        locks.insert(key, Arc::downgrade(&lock));
        lock
    }

    /// Caches the order of a user's conversations for the next pages. `cache_key` identifies the user, the filters and
    /// the page size.
    pub(super) fn cache_order(&self, cache_key: &str, order: Order) {
        self.0.order_cache.lock().put(cache_key, order.into(), Instant::now());
    }

    /// Returns the order that an earlier page has cached.
    pub(super) fn cached_order(&self, cache_key: &str) -> Option<Arc<Order>> {
        self.0.order_cache.lock().get(cache_key, Instant::now())
    }

    /// Counts a read that leaves conversations out.
    pub fn count_truncated(&self) {
        self.0.truncated_reads.inc();
    }
}

/// Cached orders, limited by age and by the total number of channels. An empty order counts as one channel.
#[derive(Debug, Default)]
struct OrderCache {
    by_key: HashMap<Box<str>, (Instant, Arc<Order>)>,
    /// Sorted by age. A replaced order stays here until it expires.
    expiry_queue: VecDeque<(Instant, Box<str>)>,
    channel_count: usize,
}

impl OrderCache {
    fn put(&mut self, key: &str, order: Arc<Order>, now: Instant) {
        self.remove(key);
        self.channel_count += order.channels.len().max(1);
        self.by_key.insert(key.into(), (now, order));
        self.expiry_queue.push_back((now, key.into()));
        self.evict(now);
    }

    fn get(&mut self, key: &str, now: Instant) -> Option<Arc<Order>> {
        self.evict(now);
        self.by_key.get(key).map(|(_, order)| Arc::clone(order))
    }

    /// Drops expired orders, and the oldest ones while there are too many channels. If a user's order was dropped, the
    /// conversations are sorted again for the next page.
    fn evict(&mut self, now: Instant) {
        while let Some((queued_at, key)) = self.expiry_queue.front() {
            if self.channel_count <= ORDER_CACHE_CHANNELS_MAX
                && now.saturating_duration_since(*queued_at) < ORDER_CACHE_TTL
            {
                return;
            }
            let queued_at = *queued_at;
            let key = key.clone();
            if self.by_key.get(&key).is_some_and(|(stored_at, _)| *stored_at == queued_at) {
                self.remove(&key);
            }
            self.expiry_queue.pop_front();
        }
    }

    fn remove(&mut self, key: &str) {
        if let Some((_, order)) = self.by_key.remove(key) {
            self.channel_count -= order.channels.len().max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_types::ChannelType;

    use super::*;

    fn order(channels: usize) -> Arc<Order> {
        let channels = (0..channels).map(|n| ChannelKey::new(n.to_string(), ChannelType::GROUP)).collect();
        Arc::new(Order { channels, is_cut: false })
    }

    #[test]
    fn cached_orders_expire() {
        let mut cache = OrderCache::default();
        let start = Instant::now();
        cache.put("a", order(3), start);
        cache.put("a", order(2), start + ORDER_CACHE_TTL / 2);
        cache.put("b", order(1), start + ORDER_CACHE_TTL / 2);
        assert_eq!(cache.channel_count, 3);
        // The first order of "a" has expired, the second has not.
        assert_eq!(cache.get("a", start + ORDER_CACHE_TTL).map(|order| order.channels.len()), Some(2));
        assert_eq!(cache.get("a", start + ORDER_CACHE_TTL * 2), None);
        assert_eq!((cache.channel_count, cache.by_key.len(), cache.expiry_queue.len()), (0, 0, 0));
    }

    #[test]
    fn oldest_order_is_evicted_over_channel_limit() {
        let mut cache = OrderCache::default();
        let now = Instant::now();
        let third = ORDER_CACHE_CHANNELS_MAX / 3;
        for uid in ["a", "b", "c", "d"] {
            cache.put(uid, order(third), now);
        }
        assert_eq!(cache.get("a", now), None);
        assert!(cache.get("b", now).is_some());
        assert!(cache.channel_count <= ORDER_CACHE_CHANNELS_MAX);
    }

    #[tokio::test]
    async fn each_user_holds_one_permit_at_a_time() {
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let first = permits.acquire("a").await;
        let second = tokio::time::timeout(Duration::from_millis(20), permits.acquire("a")).await;
        assert!(second.is_err(), "the first one reads");
        drop(permits.acquire("b").await);
        drop(first);
        drop(permits.acquire("a").await);
    }

    #[tokio::test]
    async fn locks_of_finished_reads_are_removed() {
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        for number in 0..1_000 {
            drop(permits.acquire(&number.to_string()).await);
        }
        assert!(permits.0.user_locks.lock().len() < 10);
    }

    /// A read takes a second, and clients give up after 10 s. Five times as many arrive as can be served.
    #[tokio::test(start_paused = true)]
    async fn reads_keep_their_throughput_while_clients_give_up() {
        const SECONDS: usize = 40;
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let mut clients = tokio::task::JoinSet::new();
        for number in 0..5 * CONCURRENT_SYNCS_MAX * SECONDS {
            let permits = permits.clone();
            clients.spawn(tokio::time::timeout(Duration::from_secs(10), async move {
                let _permit = permits.acquire(&number.to_string()).await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }));
            if number % (CONCURRENT_SYNCS_MAX / 2) == 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        let served = clients.join_all().await.into_iter().filter(Result::is_ok).count();
        assert!(served >= CONCURRENT_SYNCS_MAX * SECONDS, "{served}");
    }

    #[tokio::test]
    async fn scan_permit_blocks_only_other_scans() {
        let permits = ReadPermits::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let _scan = permits.acquire_for_scan().await;
        drop(permits.acquire("a").await);
        assert!(
            tokio::time::timeout(Duration::from_millis(20), permits.acquire_for_scan()).await.is_err(),
            "one at a time"
        );
    }
}
