//! State shared by reads of conversations. Permits limit parallel reads, so that many users who reconnect at once do not slow down messages. The
//! order of a user's conversations is kept, so that no conversation is skipped between two pages.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, Semaphore};
use wk_telemetry::IntCounter;
use wk_types::{BUCKETS, Bucket, ChannelKey};

use crate::limits::{ORDER_KEPT_FOR, ORDERED_CHANNELS_MAX, SYNCS_MAX};
use crate::room;

/// Shared by all requests. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Turns(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    all: Arc<Semaphore>,
    /// One lock for each bucket of users. So each user has one read at a time, and memory does not grow with the number of users. The last lock is
    /// for [`Turns::take_list`].
    users: Box<[tokio::sync::Mutex<()>]>,
    /// Locked for a few instructions only.
    orders: Mutex<Orders>,
    cut: IntCounter,
}

/// Permit to read. Other requests wait until it is dropped.
#[derive(Debug)]
pub struct Turn<'a> {
    _user: MutexGuard<'a, ()>,
    _all: Arc<room::Turn>,
}

impl Turns {
    /// `cut` counts reads that leave conversations out.
    pub fn new(cut: IntCounter) -> Self {
        let users = (0..=BUCKETS).map(|_| tokio::sync::Mutex::new(())).collect();
        Self(Arc::new(Shared { all: Arc::new(Semaphore::new(SYNCS_MAX)), users, orders: Mutex::default(), cut }))
    }

    /// Waits for a permit. The user's own lock comes first, so that waiting requests of one user take no permits from others.
    ///
    /// # Cancel safety
    /// Cancelling gives the place in the queue back.
    pub async fn take(&self, uid: &str) -> Turn<'_> {
        self.take_place(Bucket::of(uid).index()).await
    }

    /// Waits for the permit of lists and searches over all data. These run one at a time, so that users can still read.
    ///
    /// # Cancel safety
    /// Same as [`Turns::take`].
    pub async fn take_list(&self) -> Turn<'_> {
        self.take_place(BUCKETS).await
    }

    async fn take_place(&self, place: u16) -> Turn<'_> {
        let user = self.0.users[usize::from(place)].lock().await;
        let all = Arc::clone(&self.0.all).acquire_owned().await.expect("the semaphore is never closed");
        Turn { _user: user, _all: room::Turn::new(all) }
    }

    /// Keeps the order of a user's conversations for the next pages. `list` identifies the user, the filters and the page size.
    pub fn keep(&self, list: &str, order: Vec<ChannelKey>) {
        self.0.orders.lock().put(list, order.into(), Instant::now());
    }

    /// Returns the order that an earlier page has kept.
    pub fn kept(&self, list: &str) -> Option<Arc<[ChannelKey]>> {
        self.0.orders.lock().get(list, Instant::now())
    }

    /// Counts a read that leaves conversations out.
    pub fn cut(&self) {
        self.0.cut.inc();
    }
}

/// Kept orders, limited by age and by the total number of channels. An empty order counts as one channel.
#[derive(Debug, Default)]
struct Orders {
    by_uid: HashMap<Box<str>, (Instant, Arc<[ChannelKey]>)>,
    /// Sorted by age. A replaced order stays here until it expires.
    ages: VecDeque<(Instant, Box<str>)>,
    channels: usize,
}

impl Orders {
    fn put(&mut self, uid: &str, order: Arc<[ChannelKey]>, now: Instant) {
        self.remove(uid);
        self.channels += order.len().max(1);
        self.by_uid.insert(uid.into(), (now, order));
        self.ages.push_back((now, uid.into()));
        self.forget(now);
    }

    fn get(&mut self, uid: &str, now: Instant) -> Option<Arc<[ChannelKey]>> {
        self.forget(now);
        self.by_uid.get(uid).map(|(_, order)| Arc::clone(order))
    }

    /// Drops expired orders, and the oldest ones while there are too many channels. If a user's order was dropped, the conversations are sorted again
    /// for the next page.
    fn forget(&mut self, now: Instant) {
        while let Some((at, uid)) = self.ages.front() {
            if self.channels <= ORDERED_CHANNELS_MAX && now.saturating_duration_since(*at) < ORDER_KEPT_FOR {
                return;
            }
            let (at, uid) = (*at, uid.clone());
            if self.by_uid.get(&uid).is_some_and(|(put, _)| *put == at) {
                self.remove(&uid);
            }
            self.ages.pop_front();
        }
    }

    fn remove(&mut self, uid: &str) {
        if let Some((_, order)) = self.by_uid.remove(uid) {
            self.channels -= order.len().max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_types::ChannelType;

    use super::*;

    fn order(channels: usize) -> Arc<[ChannelKey]> {
        (0..channels).map(|n| ChannelKey::new(n.to_string(), ChannelType::GROUP)).collect()
    }

    #[test]
    fn orders_are_kept_for_a_while() {
        let (mut orders, start) = (Orders::default(), Instant::now());
        orders.put("a", order(3), start);
        orders.put("a", order(2), start + ORDER_KEPT_FOR / 2);
        orders.put("b", order(1), start + ORDER_KEPT_FOR / 2);
        assert_eq!(orders.channels, 3);
        // The first order of "a" has expired, the second has not.
        assert_eq!(orders.get("a", start + ORDER_KEPT_FOR).map(|order| order.len()), Some(2));
        assert_eq!(orders.get("a", start + ORDER_KEPT_FOR * 2), None);
        assert_eq!((orders.channels, orders.by_uid.len(), orders.ages.len()), (0, 0, 0));
    }

    #[test]
    fn too_many_channels_drive_the_oldest_out() {
        let (mut orders, now) = (Orders::default(), Instant::now());
        let third = ORDERED_CHANNELS_MAX / 3;
        for uid in ["a", "b", "c", "d"] {
            orders.put(uid, order(third), now);
        }
        assert_eq!(orders.get("a", now), None);
        assert!(orders.get("b", now).is_some() && orders.channels <= ORDERED_CHANNELS_MAX);
    }

    #[tokio::test]
    async fn one_user_has_one_turn() {
        let turns = Turns::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let first = turns.take("a").await;
        let second = tokio::time::timeout(Duration::from_millis(20), turns.take("a")).await;
        assert!(second.is_err(), "the first one reads");
        drop(turns.take("b").await);
        drop(first);
        drop(turns.take("a").await);
    }

    #[tokio::test]
    async fn a_list_holds_up_no_user() {
        let turns = Turns::new(wk_telemetry::Metrics::new().counter("wk_test_cut_total", "For a test."));
        let _list = turns.take_list().await;
        for bucket in 0..BUCKETS {
            drop(turns.take_place(bucket).await);
        }
        assert!(tokio::time::timeout(Duration::from_millis(20), turns.take_list()).await.is_err(), "one at a time");
    }
}
