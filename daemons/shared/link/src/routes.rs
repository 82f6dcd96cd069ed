//! Routes of a pool: the owner of each bucket, and the items that wait while buckets move. A state machine without I/O.
//!
//! States of a bucket during a move (`docs/internals/delivery.md` §8):
//! 1. *open*: items go to the old owner.
//! 2. *migrating*: new items wait here while the old owner settles the earlier ones. Before the first table every
//!    bucket is migrating.
//! 3. *open* again: the waiting items go to the new owner, in order.
//!
//! INVARIANT: an item never overtakes an earlier one of its bucket, whichever process owns the bucket.

use bytes::Bytes;
use wk_rpc::Table;
use wk_types::{BUCKETS, Bucket, Daemon, ProcessAddr};

use crate::item_header::Attempt;
use crate::outbox::{Completion, Outbox, Outgoing};

/// A set of buckets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketSet([u64; BITSET_WORDS]);

const BITSET_WORDS: usize = BUCKETS as usize / 64;

impl BucketSet {
    /// Returns the buckets for which `is_member` is true.
    #[must_use]
    pub fn from_fn(is_member: impl Fn(Bucket) -> bool) -> Self {
        let mut buckets = Bucket::all();
        let word = |_| (0..64).fold(0, |bits, bit| bits | u64::from(buckets.next().is_some_and(&is_member)) << bit);
        Self(std::array::from_fn(word))
    }

    /// Decodes the result of [`BucketSet::to_bytes`]. `None`: the length is wrong.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (words, []) = bytes.as_chunks() else { return None };
        let words: [[u8; 8]; BITSET_WORDS] = words.try_into().ok()?;
        Some(Self(words.map(u64::from_le_bytes)))
    }

    /// Encodes the set with one bit for each bucket.
    pub fn to_bytes(&self) -> Bytes {
        self.0.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Adds a bucket.
    pub fn insert(&mut self, bucket: Bucket) {
        let index = usize::from(bucket.index());
        if let Some(word) = self.0.get_mut(index / 64) {
            *word |= 1 << (index % 64);
        }
    }

    /// True when the bucket is in the set.
    pub fn contains(&self, bucket: Bucket) -> bool {
        let index = usize::from(bucket.index());
        self.0.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    /// True for an empty set.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

/// Validity of a response that a process gave about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseValidity {
    /// Valid: the process owns the key.
    Valid,
    /// Valid, but the key is moving, so the next owner must be informed.
    Moving,
    /// Invalid: the process no longer owns the key, perhaps because its node is down. The next owner decides again
    /// about everything that was not settled.
    Stale,
}

/// An item that waits for an owner.
pub type WaitingItem = (Outgoing, Completion, Attempt);

impl Routes<WaitingItem> {
    /// Takes over the items of a receiver that will not return. Items for the owners of buckets wait here, before newer
    /// ones. Returns the items that were for this receiver only.
    pub fn reclaim_from(&mut self, outbox: &mut Outbox) -> Vec<(Outgoing, Completion)> {
        self.prepend_waiting(outbox.take_routed().into_iter().map(|waiting| (waiting.0.bucket, waiting)));
        outbox.clear()
    }
}

/// Routes of one pool. `T` is a waiting item.
#[derive(Debug)]
pub struct Routes<T> {
    /// Owner of each bucket. `None` before the first table, and when the node of the owner is down.
    owners: Box<[Option<ProcessAddr>]>,
    /// True after the first table.
    has_table: bool,
    /// Buckets that are moving, in either step.
    migrating: BucketSet,
    waiting: Vec<(Bucket, T)>,
}

impl<T> Default for Routes<T> {
    fn default() -> Self {
        let owners = vec![None; usize::from(BUCKETS)].into_boxed_slice();
        Self { owners, has_table: false, migrating: BucketSet::from_fn(|_| true), waiting: Vec::new() }
    }
}

impl<T> Routes<T> {
    /// Applies a table. Returns the items that no longer wait, with their owner, in the order in which they were
    /// pushed.
    pub fn apply_table(&mut self, table: &Table, pool: Daemon) -> Vec<(ProcessAddr, T)> {
        self.has_table = table.epoch > 0;
        let mut moving = [false; BUCKETS as usize];
        for ((owner, moving), [current, next]) in self.owners.iter_mut().zip(&mut moving).zip(table.owners(pool)) {
            (*owner, *moving) = (current, !self.has_table || current != next);
        }
        if pool == Daemon::PluginHost {
            // The plugin host of the serving node owns all buckets, so its successor gets the items that it has left.
            let addr = table.serving_addr();
            let is_listed = table.row(pool, addr).is_some() && table.is_expected_active(pool, addr);
            self.owners.fill(if is_listed { Some(addr) } else { None });
        }
        self.migrating = BucketSet::from_fn(|bucket| moving.get(usize::from(bucket.index())) == Some(&true));
        let mut released = Vec::new();
        let mut still_waiting = Vec::new();
        for (bucket, item) in std::mem::take(&mut self.waiting) {
            match self.active_owner(bucket) {
                Some(addr) => released.push((addr, item)),
                None => still_waiting.push((bucket, item)),
            }
        }
        self.waiting = still_waiting;
        released
    }

    /// Returns the owner that can get an item of this bucket now. `None`: the item must wait.
    pub fn active_owner(&self, bucket: Bucket) -> Option<ProcessAddr> {
        if self.migrating.contains(bucket) { None } else { self.owner(bucket) }
    }

    /// Returns the owner, even while the bucket is migrating. `None` before the first table.
    pub fn owner(&self, bucket: Bucket) -> Option<ProcessAddr> {
        self.owners.get(usize::from(bucket.index())).copied().flatten()
    }

    /// Returns the validity of a response from `addr` about keys of this bucket.
    /// Before the first table every response is valid, because it can only be for an item that was sent before a
    /// handover.
    pub fn response_validity(&self, addr: ProcessAddr, bucket: Bucket) -> ResponseValidity {
        match self.has_table {
            true if self.owner(bucket) != Some(addr) => ResponseValidity::Stale,
            true if self.migrating.contains(bucket) => ResponseValidity::Moving,
            _ => ResponseValidity::Valid,
        }
    }

    /// Adds a waiting item.
    pub fn push_waiting(&mut self, bucket: Bucket, item: T) {
        debug_assert!(self.active_owner(bucket).is_none(), "items wait only while their bucket has no active owner");
        self.waiting.push((bucket, item));
    }

    /// Adds items of an owner that is gone. They are placed before all others, in their order.
    pub fn prepend_waiting(&mut self, items: impl IntoIterator<Item = (Bucket, T)>) {
        self.waiting.splice(0..0, items);
    }

    /// Number of waiting items.
    pub fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Buckets whose new items wait for the end of a move. Before the first table these are all buckets.
    pub fn migrating(&self) -> &BucketSet {
        &self.migrating
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use wk_proto::node::v1 as pb;
    use wk_types::Pool;

    use super::*;

    const POOL: Daemon = Daemon::Worker(Pool::User);

    fn table(slots: &[u16], next: &[u16]) -> Table {
        let to_u32s = |slots: &[u16]| slots.iter().copied().map(u32::from).collect();
        let pool =
            pb::PoolSlots { daemon: POOL.to_string(), slots: to_u32s(slots), next: to_u32s(next), draining: false };
        Table::from(pb::Table { epoch: 1, node_id: 1, pools: vec![pool], ..pb::Table::default() })
    }

    fn routed_to<T>(slot: u16, item: T) -> (ProcessAddr, T) {
        (ProcessAddr::local(slot), item)
    }

    #[test]
    fn items_wait_for_the_first_table() {
        let mut routes = Routes::default();
        assert_eq!(routes.active_owner(Bucket::for_key("a")), None);
        routes.push_waiting(Bucket::for_key("a"), 1);
        assert_eq!(routes.apply_table(&Table::default(), POOL), []);
        assert_eq!(routes.apply_table(&table(&[3], &[]), POOL), [routed_to(3, 1)]);
        assert_eq!(routes.active_owner(Bucket::for_key("a")), Some(ProcessAddr::local(3)));
    }

    #[test]
    fn reclaimed_items_go_before_newer_ones() {
        let mut routes = Routes::default();
        routes.apply_table(&table(&[0, 1], &[]), POOL);
        let bucket = Bucket::all().find(|b| routes.owner(*b) == Some(ProcessAddr::local(1))).expect("half of them");
        routes.apply_table(&table(&[0, 1], &[0]), POOL);
        routes.push_waiting(bucket, 3);
        routes.prepend_waiting([(bucket, 1), (bucket, 2)]);
        assert_eq!(routes.apply_table(&table(&[0], &[]), POOL), [routed_to(0, 1), routed_to(0, 2), routed_to(0, 3)]);
    }

    #[test]
    fn only_moving_buckets_wait_until_move_ends_or_is_cancelled() {
        let mut routes = Routes::default();
        routes.apply_table(&table(&[0], &[]), POOL);
        assert!(routes.migrating().is_empty());
        routes.apply_table(&table(&[0], &[0, 1]), POOL);
        let moving = Bucket::all().find(|b| routes.migrating().contains(*b)).expect("half of them move");
        let staying = Bucket::all().find(|b| !routes.migrating().contains(*b)).expect("half of them stay");
        assert_eq!(routes.active_owner(staying), Some(ProcessAddr::local(0)));
        assert_eq!((routes.active_owner(moving), routes.owner(moving)), (None, Some(ProcessAddr::local(0))));
        let validities =
            |slot| [staying, moving].map(|bucket| routes.response_validity(ProcessAddr::local(slot), bucket));
        assert_eq!(
            (validities(0), validities(1)),
            ([ResponseValidity::Valid, ResponseValidity::Moving], [ResponseValidity::Stale; 2]),
            "the old owner's responses stay valid during the move"
        );
        routes.push_waiting(moving, 1);
        assert_eq!(routes.apply_table(&table(&[0], &[]), POOL), [routed_to(0, 1)]);
        routes.apply_table(&table(&[0], &[0, 1]), POOL);
        routes.push_waiting(moving, 2);
        assert_eq!(routes.apply_table(&table(&[0, 1], &[]), POOL), [routed_to(1, 2)]);
    }

    proptest! {
        /// Items of a bucket are returned in the order in which they were added, each exactly once, whatever tables
        /// arrive. While one owner still has old items of a bucket, no other owner gets new ones. (A table changes an
        /// owner only after its bucket was migrating.)
        #[test]
        fn order_within_a_bucket_is_preserved(steps in prop::collection::vec((0u8..4, 0u16..6, 1u16..5), 1..120)) {
            let mut routes = Routes::default();
            let mut slots: Vec<u16> = Vec::new();
            let mut next: Vec<u16> = Vec::new();
            let mut count: u64 = 0;
            let mut out: BTreeMap<u16, Vec<u64>> = BTreeMap::new();
            let mut sent: BTreeMap<u16, u64> = BTreeMap::new();
            let bucket = |n: u16| Bucket::all().nth(usize::from(n) * 170).expect("in range");
            for (action, n, size) in steps {
                match action {
                    0 | 1 => {
                        count += 1;
                        *sent.entry(n).or_default() += 1;
                        match routes.active_owner(bucket(n)) {
                            Some(_) => out.entry(n).or_default().push(count),
                            None => routes.push_waiting(bucket(n), (n, count)),
                        }
                        continue;
                    }
                    // A move begins, or the current one is cancelled.
                    2 => next = if next.is_empty() && !slots.is_empty() { (0..size).collect() } else { Vec::new() },
                    // The move is completed, or the first table arrives.
                    _ => slots = if slots.is_empty() { (0..size)
                        .collect() } else if next.is_empty() { slots } else { std::mem::take(&mut next) },
                }
                for (owner, (n, item)) in routes.apply_table(&table(&slots, &next), POOL) {
                    prop_assert_eq!(Some(owner.slot()), wk_types::owner_slot(bucket(n), &slots));
                    out.entry(n).or_default().push(item);
                }
            }
            let slots = if slots.is_empty() { vec![0] } else { slots };
            for (_, (n, item)) in routes.apply_table(&table(&slots, &[]), POOL) {
                out.entry(n).or_default().push(item);
            }
            prop_assert_eq!(routes.waiting_count(), 0);
            for (n, items) in out {
                prop_assert!(items.is_sorted());
                prop_assert_eq!(items.len() as u64, sent[&n]);
            }
        }
    }
}
