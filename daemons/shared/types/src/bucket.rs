//! Buckets: the units in which users and channels are distributed over workers and nodes.
//!
//! The bucket of a key is `crc32(key) mod 1024`. Each worker of a pool has a number, its *slot*. The worker that owns a
//! bucket is found by rendezvous hashing over the slots of the pool. So when a worker is added, buckets move only to
//! the new worker.

/// Number of buckets, fixed for the life of a cluster (`docs/internals/delivery.md` §7).
pub const BUCKETS: u16 = 1024;

/// One of the [`BUCKETS`] partitions of the key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Bucket(u16);

impl Bucket {
    /// The bucket of a routing key: a uid, or the base id of a channel (`ChannelKey::routing_id`).
    pub fn for_key(key: &str) -> Self {
        let index = crc32fast::hash(key.as_bytes()) % u32::from(BUCKETS);
        Self(u16::try_from(index).unwrap_or(0))
    }

    /// The bucket with this index, or `None` when it is not below [`BUCKETS`].
    pub fn from_index(index: u16) -> Option<Self> {
        (index < BUCKETS).then_some(Self(index))
    }

    /// Index in `0..BUCKETS`.
    pub fn index(self) -> u16 {
        self.0
    }

    /// All buckets in ascending order.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..BUCKETS).map(Self)
    }
}

/// Returns the slot of the worker that owns `bucket`: the one among `slots` with the highest rendezvous score.
///
/// Returns `None` for an empty pool. The result depends only on the set of slots, never on their order.
pub fn owner_slot(bucket: Bucket, slots: &[u16]) -> Option<u16> {
    slots.iter().copied().max_by_key(|&slot| (score(bucket, slot), slot))
}

/// Rendezvous score of a bucket and a slot: a 64-bit hash of both numbers.
fn score(bucket: Bucket, slot: u16) -> u64 {
    let mut x = (u64::from(bucket.0) << 16 | u64::from(slot)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_follow_crc32() {
        assert_eq!(u32::from(Bucket::for_key("u1").index()) % 64, 54);
        assert_eq!(u32::from(Bucket::for_key("u2@u1").index()) % 64, 1);
    }

    #[test]
    fn adding_a_slot_moves_buckets_only_to_it() {
        for bucket in Bucket::all() {
            let before = owner_slot(bucket, &[0, 1, 2]);
            let after = owner_slot(bucket, &[3, 2, 1, 0]);
            assert!(after == before || after == Some(3));
        }
        assert_eq!(owner_slot(Bucket::for_key("x"), &[]), None);
    }

    #[test]
    fn buckets_are_evenly_distributed() {
        let mut counts = [0_u32; 4];
        for bucket in Bucket::all() {
            let slot = owner_slot(bucket, &[0, 1, 2, 3]).expect("the pool is not empty");
            counts[usize::from(slot)] += 1;
        }
        assert!(counts.iter().all(|&n| (180..330).contains(&n)), "{counts:?}");
    }
}
