//! Generates message ids locally, from a range that is leased from the cluster daemon. The lease is renewed before it
//! runs out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_types::limits::ID_LEASE_RENEW_INTERVAL;
use wk_types::{IdGenerator, IdLease, Incarnation, MessageId};

use crate::client::{CallError, ClusterDataClient};
use crate::limits::RECONNECT_DELAY_MIN;

/// Minimum delay between two renewals, even if many ids are needed.
const RENEW_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// Kind of process that generates ids. Ids of the two kinds stay distinct even when JavaScript rounds them to doubles,
/// except at very high rates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdSource {
    /// Messages of clients.
    Gateway = 0,
    /// Messages of backends.
    Api = 1,
}

/// Creates message ids. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IdAllocator {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    generator: IdGenerator,
    owner: Incarnation,
    source: IdSource,
    /// Number of ids since the last lease.
    generated_count: AtomicU64,
    /// Set when an id was needed and none was available.
    exhausted: AtomicBool,
    /// Wakes the task that renews the lease.
    renewal_needed: Notify,
    /// Wakes waiting callers after a renewal.
    renewed: Notify,
}

impl IdAllocator {
    /// Creates an allocator without a lease, for one run of a process.
    pub fn new(owner: Incarnation, source: IdSource) -> Self {
        Self::starting_after(0, owner, source)
    }

    /// Like [`IdAllocator::new`], after a handover. `last_id` is the newest id of the previous program; all new ids are
    /// larger.
    pub fn starting_after(last_id: MessageId, owner: Incarnation, source: IdSource) -> Self {
        let generator = IdGenerator::starting_after(last_id);
        let generated_count = AtomicU64::new(0);
        let exhausted = AtomicBool::new(false);
        Self {
            shared: Arc::new(Shared {
                generator,
                owner,
                source,
                generated_count,
                exhausted,
                renewal_needed: Notify::new(),
                renewed: Notify::new(),
            }),
        }
    }

    /// Renews the lease forever. Calls `on_renewal` with the result of each renewal; `Ok(true)` means that the ids had
    /// run out before it.
    ///
    /// # Cancel safety
    /// If a lease was granted and its reply is lost, there is a gap in the ids, which is allowed.
    pub async fn run_lease_renewal(&self, cluster: &ClusterDataClient, on_renewal: impl Fn(Result<bool, &CallError>)) {
        let shared = &self.shared;
        loop {
            let started = Instant::now();
            let generated_count = shared.generated_count.swap(0, Ordering::Relaxed);
            let request = pb::AllocIdsRequest {
                owner: shared.owner,
                side: shared.source as u32,
                last: shared.generator.last(),
                created_count: generated_count,
            };
            match cluster.call(request).await {
                Ok(reply) => {
                    if let Some(pb::IdLease { first, end }) = reply.lease {
                        self.renew(IdLease { first, end });
                    }
                    on_renewal(Ok(shared.exhausted.swap(false, Ordering::AcqRel)));
                }
                Err(err) => {
                    tracing::debug!(%err, "the lease of message ids was not renewed");
                    shared.generated_count.fetch_add(generated_count, Ordering::Relaxed);
                    on_renewal(Err(&err));
                    sleep(RECONNECT_DELAY_MIN).await;
                    continue;
                }
            }
            sleep(RENEW_INTERVAL_MIN).await;
            // Wait until the next renewal is due, or until the ids run low. If this renewal was slow, the next one
            // begins earlier.
            let _timed_out = timeout(
                ID_LEASE_RENEW_INTERVAL.saturating_sub(started.elapsed() * 2),
                shared.renewal_needed.notified(),
            )
            .await;
        }
    }

    /// Installs a new lease.
    pub fn renew(&self, lease: IdLease) {
        self.shared.generator.renew(lease);
        self.shared.renewed.notify_waiters();
    }

    /// Returns a new id for a message that arrives now. `None`: no id is available before the next renewal.
    ///
    /// Each call reads the clock. With cached times, one thread could push the ids of other threads ahead of the clock.
    #[must_use]
    pub fn generate(&self) -> Option<MessageId> {
        let shared = &self.shared;
        let id = shared.generator.generate(unix_ms());
        match id {
            Some(_) => drop(shared.generated_count.fetch_add(1, Ordering::Relaxed)),
            None => shared.exhausted.store(true, Ordering::Release),
        }
        if id.is_none() || shared.generator.needs_renewal() {
            shared.renewal_needed.notify_one();
        }
        id
    }

    /// Returns a new id. Waits up to `wait_max` if none is available.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn generate_or_wait(&self, wait_max: Duration) -> Option<MessageId> {
        let deadline = Instant::now() + wait_max;
        loop {
            let renewed = self.shared.renewed.notified();
            let id = self.generate();
            if id.is_some() {
                return id;
            }
            timeout_at(deadline, renewed).await.ok()?;
        }
    }

    /// Returns the newest id; 0: there is none.
    pub fn last_id(&self) -> MessageId {
        self.shared.generator.last()
    }

    /// Number of ids that can be created before the next renewal.
    pub fn remaining(&self) -> i64 {
        self.shared.generator.remaining()
    }
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;
    use wk_types::message_ids::{first_id, time_ms};

    use super::*;

    #[tokio::test]
    async fn generate_or_wait_waits_for_a_lease() {
        let ids = IdAllocator::new(1, IdSource::Api);
        assert_eq!(ids.generate_or_wait(Duration::from_millis(1)).await, None);
        let waiter = tokio::spawn({
            let ids = ids.clone();
            async move { ids.generate_or_wait(Duration::from_secs(20)).await }
        });
        tokio::task::yield_now().await;
        let before = unix_ms();
        let id = |ms| first_id(ms, NodeId(1), 1);
        ids.renew(IdLease { first: id(before), end: id(before + 60_000) });
        let id_time_ms = time_ms(waiter.await.expect("the waiter completes").expect("the lease has free ids"));
        assert!((before..=unix_ms()).contains(&id_time_ms));
    }

    #[test]
    fn ids_keep_increasing_after_reexec() {
        let id = |ms| first_id(ms, NodeId(1), 0);
        // The existing ids are ahead of the clock, and the new lease begins before them.
        let lease = IdLease { first: id(unix_ms()), end: id(unix_ms() + 600_000) };
        let old_allocator = IdAllocator::new(1, IdSource::Gateway);
        old_allocator.renew(IdLease { first: id(unix_ms() + 300_000), ..lease });
        let last_id = old_allocator.generate().expect("the lease has free ids");
        assert_eq!(old_allocator.last_id(), last_id);
        let new_allocator = IdAllocator::starting_after(last_id, 1, IdSource::Gateway);
        assert_eq!(new_allocator.generate(), None, "it has no lease of its own");
        new_allocator.renew(lease);
        assert!(new_allocator.generate().expect("the lease has free ids") > last_id);
    }
}
