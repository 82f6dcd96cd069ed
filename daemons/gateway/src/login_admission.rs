//! Admission control for logins (`docs/internals/delivery.md` §10).
//!
//! A user worker handles CONNECTs and SENDs in one queue, and cannot see that a client has left. So each worker gets
//! only a *window* of CONNECTs at a time. The others wait here, where they delay no SEND and can still be dropped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use wk_types::{Bucket, ConnId, ProcessAddr};

use crate::limits::{LOGIN_PROBE_INTERVAL_MS, LOGIN_WINDOW, LOGIN_WINDOW_PER_HUB_MIN};
use crate::wait_queue::WaitQueue;

/// User worker of each bucket, by its index. `None`: the bucket has no owner.
pub type BucketOwners = Arc<[Option<ProcessAddr>]>;

/// CONNECT that is ready for a user worker.
#[derive(Debug)]
pub struct ConnectItem {
    pub bucket: Bucket,
    /// Encoded `wk_link::item::Connect`.
    pub body: Bytes,
}

/// The logins of one hub.
#[derive(Debug)]
pub struct LoginAdmission {
    /// This hub's share of [`LOGIN_WINDOW`].
    window: usize,
    owners: BucketOwners,
    /// Each worker has its own window, so that a dead one delays only its own users.
    workers: BTreeMap<Option<ProcessAddr>, WorkerLogins>,
}

#[derive(Debug, Default)]
struct WorkerLogins {
    /// Oldest first.
    in_flight: VecDeque<AdmittedLogin>,
    admitted_count: usize,
    queued: WaitQueue<ConnectItem>,
}

/// Login that holds a place in a window.
#[derive(Debug)]
struct AdmittedLogin {
    conn: ConnId,
    /// Position in the order of admissions.
    number: usize,
    admitted_ms: u64,
}

impl LoginAdmission {
    pub fn new(hub_count: usize) -> Self {
        let window = (LOGIN_WINDOW / hub_count.max(1)).max(LOGIN_WINDOW_PER_HUB_MIN);
        Self { window, owners: Arc::default(), workers: BTreeMap::new() }
    }

    /// Adds a login. [`LoginAdmission::admit_next`] returns it when it is its turn.
    pub fn enqueue(&mut self, conn: ConnId, connect: ConnectItem, now_ms: u64) {
        self.worker_mut(connect.bucket).queued.push(conn, now_ms, connect);
    }

    /// Returns a login that may be sent to its worker now.
    pub fn admit_next(&mut self, now_ms: u64) -> Option<(ConnId, ConnectItem)> {
        for worker in self.workers.values_mut().filter(|worker| !worker.queued.is_empty()) {
            if worker.in_flight.len() >= self.window && worker.next_probe_ms().is_some_and(|due_ms| due_ms <= now_ms) {
                worker.in_flight.pop_front();
            }
            if worker.in_flight.len() < self.window
                && let Some((conn, connect)) = worker.queued.pop(now_ms)
            {
                worker.admitted_count += 1;
                worker.in_flight.push_back(AdmittedLogin { conn, number: worker.admitted_count, admitted_ms: now_ms });
                return Some((conn, connect));
            }
        }
        None
    }

    /// Frees the place of a login that a worker has answered. The end of a connection frees none, because its worker
    /// still does the work.
    pub fn on_response(&mut self, conn: ConnId) {
        for worker in self.workers.values_mut() {
            if let Some(index) = worker.in_flight.iter().position(|login| login.conn == conn)
                && let Some(answered) = worker.in_flight.remove(index)
            {
                // Much older logins are no longer in the worker's queue. They wait for a shard that is stalled.
                while worker.in_flight.front().is_some_and(|login| login.number + self.window / 2 < answered.number) {
                    worker.in_flight.pop_front();
                }
                return;
            }
        }
    }

    /// Drops a queued login whose connection has ended.
    pub fn cancel(&mut self, conn: ConnId, bucket: Bucket) {
        self.worker_mut(bucket).queued.remove(conn);
    }

    /// Moves the queued logins to the present owners of their buckets, so that a new worker helps at once.
    pub fn set_owners(&mut self, owners: BucketOwners) {
        self.owners = owners;
        let queued: Vec<_> = self.workers.values_mut().flat_map(|worker| worker.queued.take_all()).collect();
        self.workers.retain(|_, worker| !worker.in_flight.is_empty());
        for (conn, since_ms, connect) in queued {
            self.enqueue(conn, connect, since_ms);
        }
    }

    pub fn queued_count(&self) -> usize {
        self.workers.values().map(|worker| worker.queued.len()).sum()
    }

    /// Time when a queued login is admitted even if no response comes. Unit: monotonic ms.
    pub fn next_due_ms(&self) -> Option<u64> {
        let with_queue = self.workers.values().filter(|worker| !worker.queued.is_empty());
        with_queue.filter_map(WorkerLogins::next_probe_ms).min()
    }

    fn worker_mut(&mut self, bucket: Bucket) -> &mut WorkerLogins {
        let owner = self.owners.get(usize::from(bucket.index())).copied().flatten();
        self.workers.entry(owner).or_default()
    }
}

impl WorkerLogins {
    fn next_probe_ms(&self) -> Option<u64> {
        self.in_flight.back().map(|login| login.admitted_ms + LOGIN_PROBE_INTERVAL_MS)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const WINDOW: u64 = LOGIN_WINDOW as u64;

    fn bucket(index: usize) -> Bucket {
        Bucket::all().nth(index).unwrap()
    }

    fn owners(slots: [u16; 2]) -> BucketOwners {
        slots.map(|slot| Some(ProcessAddr::local(slot))).into()
    }

    fn enqueue(admission: &mut LoginAdmission, conns: Range<u64>, bucket: Bucket) {
        for conn in conns {
            admission.enqueue(ConnId(conn), ConnectItem { bucket, body: Bytes::new() }, 0);
        }
    }

    fn admit_all(admission: &mut LoginAdmission, now_ms: u64) -> Vec<u64> {
        std::iter::from_fn(|| admission.admit_next(now_ms)).map(|(conn, _)| conn.0).collect()
    }

    #[test]
    fn each_response_admits_one_login() {
        let mut admission = LoginAdmission::new(1);
        enqueue(&mut admission, 0..WINDOW + 2, bucket(0));
        assert_eq!(admit_all(&mut admission, 0).len(), LOGIN_WINDOW);
        admission.on_response(ConnId(7));
        admission.on_response(ConnId(7));
        assert_eq!(admit_all(&mut admission, 0), [WINDOW]);
        assert_eq!(admission.queued_count(), 1);
    }

    #[test]
    fn hubs_share_the_window() {
        for (hub_count, window) in [(2, LOGIN_WINDOW / 2), (64, LOGIN_WINDOW_PER_HUB_MIN)] {
            let mut admission = LoginAdmission::new(hub_count);
            enqueue(&mut admission, 0..WINDOW, bucket(0));
            assert_eq!(admit_all(&mut admission, 0).len(), window);
        }
    }

    #[test]
    fn silent_worker_delays_no_users_of_another() {
        let mut admission = LoginAdmission::new(1);
        admission.set_owners(owners([0, 1]));
        enqueue(&mut admission, 0..WINDOW + 1, bucket(0));
        admit_all(&mut admission, 0);
        enqueue(&mut admission, 900..901, bucket(1));
        assert_eq!(admit_all(&mut admission, 0), [900]);
    }

    #[test]
    fn stalled_shard_does_not_fill_the_window() {
        let mut admission = LoginAdmission::new(1);
        enqueue(&mut admission, 0..10 * WINDOW, bucket(0));
        while let Some((conn, _)) = admission.admit_next(0) {
            if conn.0 % 3 == 0 {
                admission.on_response(conn);
            }
        }
        assert_eq!(admission.queued_count(), 0);
    }

    #[test]
    fn full_window_without_responses_is_probed_by_single_logins() {
        let mut admission = LoginAdmission::new(1);
        enqueue(&mut admission, 0..2 * WINDOW, bucket(0));
        admit_all(&mut admission, 0);
        assert_eq!(admission.next_due_ms(), Some(LOGIN_PROBE_INTERVAL_MS));
        assert!(admission.admit_next(LOGIN_PROBE_INTERVAL_MS - 1).is_none());
        assert_eq!(admit_all(&mut admission, LOGIN_PROBE_INTERVAL_MS), [WINDOW]);
        assert_eq!(admission.next_due_ms(), Some(2 * LOGIN_PROBE_INTERVAL_MS));
        admission.on_response(ConnId(WINDOW));
        assert_eq!(admit_all(&mut admission, LOGIN_PROBE_INTERVAL_MS).len(), LOGIN_WINDOW / 2);
    }

    #[test]
    fn queued_logins_follow_their_bucket_to_a_new_worker() {
        let mut admission = LoginAdmission::new(1);
        admission.set_owners(owners([0, 0]));
        enqueue(&mut admission, 0..WINDOW + 1, bucket(0));
        enqueue(&mut admission, 900..902, bucket(1));
        admit_all(&mut admission, 0);
        admission.set_owners(owners([0, 1]));
        admission.cancel(ConnId(900), bucket(1));
        assert_eq!(admit_all(&mut admission, 0), [901]);
        assert_eq!(admission.queued_count(), 1);
    }
}
