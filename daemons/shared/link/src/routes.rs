//! Routes of a pool: the owner of each bucket, and the items that wait while buckets move. A state machine without I/O.
//!
//! States of a bucket during a move (`docs/links-and-moves.md` §8):
//! 1. *open*: items go to the old owner.
//! 2. *held*: new items wait here while the old owner settles the earlier ones. Before the first table every bucket is held.
//! 3. *open* again: the waiting items go to the new owner, in order.
//!
//! INVARIANT: an item never overtakes an earlier one of its bucket, whichever process owns the bucket.

use wk_rpc::Table;
use wk_types::{BUCKETS, Bucket, Daemon, Place};

use crate::ring::{Outgoing, Ring, Then};

/// A set of buckets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketSet([u64; WORDS]);

const WORDS: usize = BUCKETS as usize / 64;

impl BucketSet {
    /// Returns the buckets for which `member` is true.
    #[must_use]
    pub fn of(member: impl Fn(Bucket) -> bool) -> Self {
        let mut buckets = Bucket::all();
        let word = |_| (0..64).fold(0, |bits, bit| bits | u64::from(buckets.next().is_some_and(&member)) << bit);
        Self(std::array::from_fn(word))
    }

    /// True when the bucket is in the set.
    pub fn has(&self, bucket: Bucket) -> bool {
        let index = usize::from(bucket.index());
        self.0.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    /// True for an empty set.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

/// Validity of an answer that a process gave about a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Word {
    /// Valid: the process owns the key.
    Good,
    /// Valid, but the key is moving, so the next owner must be informed.
    Last,
    /// Invalid: the process no longer owns the key, perhaps because its node is down. The next owner decides again about everything that was not
    /// settled.
    Void,
}

/// An item that waits for an owner. The flag is true when a previous owner may have seen it.
pub(crate) type Waiting = (Outgoing, Then, bool);

impl Routes<Waiting> {
    /// Takes over the items of a receiver that will not return. Items for the owners of buckets wait here, before newer ones. Returns the items that
    /// were for this receiver only.
    pub(crate) fn inherit(&mut self, ring: &mut Ring) -> Vec<(Outgoing, Then)> {
        self.wait_first(ring.take_back().into_iter().map(|waiting| (waiting.0.bucket, waiting)));
        ring.clear()
    }
}

/// Routes of one pool. `T` is a waiting item.
#[derive(Debug)]
pub(crate) struct Routes<T> {
    /// Owner of each bucket. `None` before the first table, and when the node of the owner is down.
    owners: Box<[Option<Place>]>,
    /// True after the first table.
    known: bool,
    /// Buckets that are moving, in either step.
    held: BucketSet,
    waiting: Vec<(Bucket, T)>,
}

impl<T> Default for Routes<T> {
    fn default() -> Self {
        let owners = vec![None; usize::from(BUCKETS)].into_boxed_slice();
        Self { owners, known: false, held: BucketSet::of(|_| true), waiting: Vec::new() }
    }
}

impl<T> Routes<T> {
    /// Applies a table. Returns the items that no longer wait, with their owner, in the order in which they were pushed.
    pub(crate) fn take(&mut self, table: &Table, pool: Daemon) -> Vec<(Place, T)> {
        self.known = table.epoch > 0;
        let mut moves = [false; BUCKETS as usize];
        for ((owner, moves), [now, next]) in self.owners.iter_mut().zip(&mut moves).zip(table.owners(pool)) {
            (*owner, *moves) = (now, !self.known || now != next);
        }
        self.held = BucketSet::of(|bucket| moves.get(usize::from(bucket.index())) == Some(&true));
        let (mut free, mut still) = (Vec::new(), Vec::new());
        for (bucket, item) in std::mem::take(&mut self.waiting) {
            match self.open_owner(bucket) {
                Some(place) => free.push((place, item)),
                None => still.push((bucket, item)),
            }
        }
        self.waiting = still;
        free
    }

    /// Returns the owner that can get an item of this bucket now. `None`: the item must wait.
    pub(crate) fn open_owner(&self, bucket: Bucket) -> Option<Place> {
        self.owner(bucket).filter(|_| !self.held.has(bucket))
    }

    /// Returns the owner, even while the bucket is held. `None` before the first table.
    pub(crate) fn owner(&self, bucket: Bucket) -> Option<Place> {
        self.owners.get(usize::from(bucket.index())).copied().flatten()
    }

    /// Returns the validity of an answer from `place` about keys of this bucket.
    /// Before the first table every answer is valid, because it can only be for an item that was sent before a handover.
    pub(crate) fn word(&self, place: Place, bucket: Bucket) -> Word {
        match self.known {
            true if self.owner(bucket) != Some(place) => Word::Void,
            true if self.held.has(bucket) => Word::Last,
            _ => Word::Good,
        }
    }

    /// Adds a waiting item.
    pub(crate) fn wait(&mut self, bucket: Bucket, item: T) {
        debug_assert!(self.open_owner(bucket).is_none(), "an open bucket keeps nothing back");
        self.waiting.push((bucket, item));
    }

    /// Adds items of an owner that is gone. They are placed before all others, in their order.
    pub(crate) fn wait_first(&mut self, items: impl IntoIterator<Item = (Bucket, T)>) {
        self.waiting.splice(0..0, items);
    }

    /// Number of waiting items.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Buckets that are held for a move. Before the first table these are all buckets.
    pub(crate) fn held(&self) -> &BucketSet {
        &self.held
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
        let numbers = |slots: &[u16]| slots.iter().copied().map(u32::from).collect();
        let pool = pb::PoolSlots { daemon: POOL.to_string(), slots: numbers(slots), next: numbers(next), held: false };
        Table::from(pb::Table { epoch: 1, node_id: 1, pools: vec![pool], ..pb::Table::default() })
    }

    fn at<T>(slot: u16, item: T) -> (Place, T) {
        (Place::here(slot), item)
    }

    #[test]
    fn nothing_leaves_before_the_first_table() {
        let mut routes = Routes::default();
        assert_eq!(routes.open_owner(Bucket::of("a")), None);
        routes.wait(Bucket::of("a"), 1);
        assert_eq!(routes.take(&Table::default(), POOL), []);
        assert_eq!(routes.take(&table(&[3], &[]), POOL), [at(3, 1)]);
        assert_eq!(routes.open_owner(Bucket::of("a")), Some(Place::here(3)));
    }

    #[test]
    fn what_an_owner_left_behind_goes_first() {
        let mut routes = Routes::default();
        routes.take(&table(&[0, 1], &[]), POOL);
        let bucket = Bucket::all().find(|b| routes.owner(*b) == Some(Place::here(1))).expect("half of them");
        routes.take(&table(&[0, 1], &[0]), POOL);
        routes.wait(bucket, 3);
        routes.wait_first([(bucket, 1), (bucket, 2)]);
        assert_eq!(routes.take(&table(&[0], &[]), POOL), [at(0, 1), at(0, 2), at(0, 3)]);
    }

    #[test]
    fn only_moving_buckets_wait_and_a_move_that_is_called_off_gives_them_back() {
        let mut routes = Routes::default();
        routes.take(&table(&[0], &[]), POOL);
        assert!(routes.held().is_empty());
        routes.take(&table(&[0], &[0, 1]), POOL);
        let moving = Bucket::all().find(|b| routes.held().has(*b)).expect("half of them move");
        let resting = Bucket::all().find(|b| !routes.held().has(*b)).expect("half of them stay");
        assert_eq!(routes.open_owner(resting), Some(Place::here(0)));
        assert_eq!((routes.open_owner(moving), routes.owner(moving)), (None, Some(Place::here(0))));
        let words = |place| [resting, moving].map(|bucket| routes.word(Place::here(place), bucket));
        assert_eq!((words(0), words(1)), ([Word::Good, Word::Last], [Word::Void; 2]), "what the owner was sent is still to be answered");
        routes.wait(moving, 1);
        assert_eq!(routes.take(&table(&[0], &[]), POOL), [at(0, 1)]);
        routes.take(&table(&[0], &[0, 1]), POOL);
        routes.wait(moving, 2);
        assert_eq!(routes.take(&table(&[0, 1], &[]), POOL), [at(1, 2)]);
    }

    proptest! {
        /// Items of a bucket are returned in the order in which they were added, each exactly once, whatever tables arrive. While one owner still has
        /// old items of a bucket, no other owner gets new ones. (A table changes an owner only after the held step.)
        #[test]
        fn order_is_kept(steps in prop::collection::vec((0u8..4, 0u16..6, 1u16..5), 1..120)) {
            let mut routes = Routes::default();
            let (mut slots, mut next): (Vec<u16>, Vec<u16>) = (Vec::new(), Vec::new());
            let (mut count, mut out): (u64, BTreeMap<u16, Vec<u64>>) = (0, BTreeMap::new());
            let mut sent: BTreeMap<u16, u64> = BTreeMap::new();
            let bucket = |n: u16| Bucket::all().nth(usize::from(n) * 170).expect("in range");
            for (what, n, size) in steps {
                match what {
                    0 | 1 => {
                        count += 1;
                        *sent.entry(n).or_default() += 1;
                        match routes.open_owner(bucket(n)) {
                            Some(_) => out.entry(n).or_default().push(count),
                            None => routes.wait(bucket(n), (n, count)),
                        }
                        continue;
                    }
                    // A move begins, or the current one is cancelled.
                    2 => next = if next.is_empty() && !slots.is_empty() { (0..size).collect() } else { Vec::new() },
                    // The move is completed, or the first table arrives.
                    _ => slots = if slots.is_empty() { (0..size).collect() } else if next.is_empty() { slots } else { std::mem::take(&mut next) },
                }
                for (owner, (n, item)) in routes.take(&table(&slots, &next), POOL) {
                    prop_assert_eq!(Some(owner.slot()), wk_types::owner_slot(bucket(n), &slots));
                    out.entry(n).or_default().push(item);
                }
            }
            let slots = if slots.is_empty() { vec![0] } else { slots };
            for (_, (n, item)) in routes.take(&table(&slots, &[]), POOL) {
                out.entry(n).or_default().push(item);
            }
            prop_assert_eq!(routes.waiting(), 0);
            for (n, items) in out {
                prop_assert!(items.is_sorted());
                prop_assert_eq!(items.len() as u64, sent[&n]);
            }
        }
    }
}
