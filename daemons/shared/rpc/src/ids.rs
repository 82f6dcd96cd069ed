//! Generates message ids locally, from a range that is leased from the cluster daemon. The lease is renewed before it runs out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use wk_proto::cluster::v1 as pb;
use wk_types::limits::ID_LEASE_RENEW;
use wk_types::{IdLease, IdMaker, Incarnation, MessageId};

use crate::client::{CallError, ClusterData};
use crate::clock::unix_ms;
use crate::limits::RECONNECT_MIN;

/// Minimum pause between two renewals, even if many ids are needed.
const PAUSE: Duration = Duration::from_millis(5);

/// Kind of process that generates ids. Ids of the two kinds stay distinct even when JavaScript rounds them to doubles, except at very high rates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdSide {
    /// Messages of clients.
    Gateway = 0,
    /// Messages of backends.
    Api = 1,
}

/// Creates message ids. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IdSupply {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    maker: IdMaker,
    owner: Incarnation,
    side: IdSide,
    /// Number of ids since the last lease.
    made: AtomicU64,
    /// Set when an id was needed and none was available.
    missed: AtomicBool,
    /// Wakes the task that renews the lease.
    wanted: Notify,
    /// Wakes waiting callers after a renewal.
    renewed: Notify,
}

impl IdSupply {
    /// Creates a supply without a lease, for one run of a process.
    pub fn new(owner: Incarnation, side: IdSide) -> Self {
        Self::behind(0, owner, side)
    }

    /// Like [`IdSupply::new`], after a handover. `last` is the newest id of the previous program; all new ids are larger.
    pub fn behind(last: MessageId, owner: Incarnation, side: IdSide) -> Self {
        let maker = IdMaker::behind(last);
        let made = AtomicU64::new(0);
        let missed = AtomicBool::new(false);
        Self { shared: Arc::new(Shared { maker, owner, side, made, missed, wanted: Notify::new(), renewed: Notify::new() }) }
    }

    /// Renews the lease forever. Calls `heard` with the result of each renewal; `Ok(true)` means that the ids had run out before it.
    ///
    /// # Cancel safety
    /// If a lease was granted and its reply is lost, there is a gap in the ids, which is allowed.
    pub async fn keep_leased(&self, cluster: &ClusterData, heard: impl Fn(Result<bool, &CallError>)) {
        let shared = &self.shared;
        loop {
            let (at, made) = (Instant::now(), shared.made.swap(0, Ordering::Relaxed));
            // UNTIL 0.4: remove `count`. It is only set because a cluster daemon of an earlier release refuses 0.
            let request = pb::AllocIdsRequest { count: 1, owner: shared.owner, side: shared.side as u32, last: shared.maker.last(), made };
            match cluster.alloc_ids(request).await {
                Ok(reply) => {
                    if let Some(pb::IdLease { first, end }) = reply.lease {
                        self.renew(IdLease { first, end });
                    }
                    heard(Ok(shared.missed.swap(false, Ordering::AcqRel)));
                }
                Err(err) => {
                    tracing::debug!(%err, "the lease of message ids was not renewed");
                    shared.made.fetch_add(made, Ordering::Relaxed);
                    heard(Err(&err));
                    sleep(RECONNECT_MIN).await;
                    continue;
                }
            }
            sleep(PAUSE).await;
            // Wait until the next renewal is due, or until the ids run low. If this renewal was slow, the next one begins earlier.
            let _due = timeout(ID_LEASE_RENEW.saturating_sub(at.elapsed() * 2), shared.wanted.notified()).await;
        }
    }

    /// Installs a new lease.
    pub fn renew(&self, lease: IdLease) {
        self.shared.maker.renew(lease);
        self.shared.renewed.notify_waiters();
    }

    /// Returns a new id for a message that arrives now. `None`: no id is available before the next renewal.
    ///
    /// Each call reads the clock. With cached times, one thread could push the ids of other threads ahead of the clock.
    #[must_use]
    pub fn make(&self) -> Option<MessageId> {
        let shared = &self.shared;
        let id = shared.maker.make(unix_ms());
        match id {
            Some(_) => drop(shared.made.fetch_add(1, Ordering::Relaxed)),
            None => shared.missed.store(true, Ordering::Release),
        }
        if id.is_none() || shared.maker.is_low() {
            shared.wanted.notify_one();
        }
        id
    }

    /// Returns a new id. Waits up to `within` if none is available.
    ///
    /// # Cancel safety
    /// Cancelling loses nothing.
    pub async fn take(&self, within: Duration) -> Option<MessageId> {
        let until = Instant::now() + within;
        loop {
            let renewed = self.shared.renewed.notified();
            let id = self.make();
            if id.is_some() {
                return id;
            }
            timeout_at(until, renewed).await.ok()?;
        }
    }

    /// Returns the newest id; 0: there is none.
    pub fn last(&self) -> MessageId {
        self.shared.maker.last()
    }

    /// Number of ids that can be created before the next renewal.
    pub fn room(&self) -> i64 {
        self.shared.maker.room()
    }
}

#[cfg(test)]
mod tests {
    use wk_types::NodeId;
    use wk_types::message_ids::{first_id, time_ms};

    use super::*;

    #[tokio::test]
    async fn a_taker_waits_for_a_lease() {
        let ids = IdSupply::new(1, IdSide::Api);
        assert_eq!(ids.take(Duration::from_millis(1)).await, None);
        let taker = tokio::spawn({
            let ids = ids.clone();
            async move { ids.take(Duration::from_secs(20)).await }
        });
        tokio::task::yield_now().await;
        let before = unix_ms();
        let id = |ms| first_id(ms, NodeId(1), 1);
        ids.renew(IdLease { first: id(before), end: id(before + 60_000) });
        let made_ms = time_ms(taker.await.expect("it ends").expect("there is room"));
        assert!((before..=unix_ms()).contains(&made_ms));
    }

    #[test]
    fn another_program_of_the_same_life_goes_on_behind_the_ids_of_the_first() {
        let id = |ms| first_id(ms, NodeId(1), 0);
        // The existing ids are ahead of the clock, and the new lease begins before them.
        let lease = IdLease { first: id(unix_ms()), end: id(unix_ms() + 600_000) };
        let before = IdSupply::new(1, IdSide::Gateway);
        before.renew(IdLease { first: id(unix_ms() + 300_000), ..lease });
        let last = before.make().expect("there is room");
        assert_eq!(before.last(), last);
        let next = IdSupply::behind(last, 1, IdSide::Gateway);
        assert_eq!(next.make(), None, "it has no lease of its own");
        next.renew(lease);
        assert!(next.make().expect("there is room") > last);
    }
}
