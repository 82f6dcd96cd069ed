//! Fencing: only the newest known owner of a bucket may append (`docs/internals/delivery.md` §7).
//!
//! A channel worker claims its buckets before it reads their journal. From then on, appends of older owners are refused
//! here. Appends that were accepted earlier are ahead of the claim in the queue, so they are also ahead of it in the
//! log.
//!
//! Owners are kept only in memory, so a restart of the cluster daemon forgets them. This is safe, because requests of
//! dead owners were in the daemon's sockets and queues, and are lost too. Only living owners connect again, and a
//! restarted worker claims its buckets before it reads.
//!
//! A worker that is refused as a former owner closes only that bucket. It claims the bucket again while the node table
//! names it as the owner.

use parking_lot::Mutex;
use wk_proto::cluster::v1::Owner;
use wk_types::{BUCKETS, Bucket};

/// Newest known owner of each bucket.
#[derive(Debug)]
pub struct Fences {
    owners: Mutex<Vec<Option<Owner>>>,
}

impl Default for Fences {
    fn default() -> Self {
        Self { owners: Mutex::new(vec![None; usize::from(BUCKETS)]) }
    }
}

impl Fences {
    /// Returns true if `owner` is at least as new as the newest known owner, which it then replaces. Only the epoch at
    /// which an owner was first seen counts. So an owner that has lost the bucket does not become newer when it learns
    /// a later epoch.
    pub fn try_claim(&self, bucket: Bucket, owner: &Owner) -> bool {
        let mut owners = self.owners.lock();
        let Some(newest) = owners.get_mut(usize::from(bucket.index())) else { return false };
        if newest.as_ref().is_some_and(|current| is_same_incarnation(owner, current)) {
            return true;
        }
        let supersedes = newest.as_ref().is_none_or(|current| is_newer(owner, current));
        if supersedes {
            *newest = Some(*owner);
        }
        supersedes
    }
}

fn is_same_incarnation(owner: &Owner, current: &Owner) -> bool {
    (owner.slot, owner.first_epoch, owner.generation, owner.incarnation)
        == (current.slot, current.first_epoch, current.generation, current.incarnation)
}

/// Compares two owners. A *slot* is a position in the pool of workers. In the same slot, the process that started later
/// is newer, regardless of the epochs. For different slots, the owner with the higher epoch is newer, because in each
/// epoch a bucket belongs to only one slot.
fn is_newer(owner: &Owner, current: &Owner) -> bool {
    if owner.slot == current.slot {
        (owner.first_epoch, owner.generation) > (current.first_epoch, current.generation)
    } else {
        owner.epoch > current.epoch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner(slot: u32, generation: u64, epoch: u64) -> Owner {
        Owner { slot, generation, epoch, first_epoch: 5, incarnation: u64::from(slot) << 32 | generation }
    }

    #[test]
    fn older_owners_are_refused() {
        let fences = Fences::default();
        let bucket = Bucket::for_key("g");
        assert!(fences.try_claim(bucket, &owner(0, 3, 5)));
        assert!(fences.try_claim(bucket, &owner(0, 3, 5)), "the same owner again");
        assert!(!fences.try_claim(bucket, &owner(0, 2, 5)), "an earlier process");
        assert!(!fences.try_claim(bucket, &owner(0, 2, 6)), "an earlier process with a newer table");
        assert!(!fences.try_claim(bucket, &owner(1, 9, 5)), "another slot at the same epoch");
        assert!(!fences.try_claim(bucket, &owner(1, 9, 4)));
        assert!(fences.try_claim(bucket, &owner(1, 1, 6)), "the bucket moved");
        assert!(!fences.try_claim(bucket, &owner(0, 3, 5)), "the old owner is refused");
        assert!(fences.try_claim(bucket, &owner(1, 2, 6)), "the next process of the slot");
        assert!(fences.try_claim(Bucket::for_key("other"), &owner(0, 1, 1)), "buckets are independent");
    }

    /// A slot that has lost a bucket still sends its queued appends, with the epoch at which it got the bucket.
    #[test]
    fn late_appends_of_old_slot_do_not_fence_the_new_owner() {
        let fences = Fences::default();
        let bucket = Bucket::for_key("g");
        assert!(fences.try_claim(bucket, &owner(0, 1, 5)));
        assert!(fences.try_claim(bucket, &owner(0, 1, 5)), "after the scale, before the new owner is up");
        assert!(fences.try_claim(bucket, &owner(2, 1, 6)));
        assert!(!fences.try_claim(bucket, &owner(0, 1, 5)));
    }

    #[test]
    fn later_epoch_does_not_make_the_old_owner_newer() {
        let fences = Fences::default();
        let bucket = Bucket::for_key("g");
        assert!(fences.try_claim(bucket, &owner(0, 1, 5)));
        assert!(fences.try_claim(bucket, &owner(0, 1, 6)), "the owner has seen the table that moves its bucket");
        assert!(fences.try_claim(bucket, &owner(1, 1, 6)), "the next owner");
        assert!(!fences.try_claim(bucket, &owner(0, 1, 6)), "the former owner is refused from now on");
        assert!(fences.try_claim(bucket, &owner(0, 1, 9)), "until it gets the bucket back");
    }

    #[test]
    fn owners_under_a_restarted_supervisor_are_newer() {
        let fences = Fences::default();
        let bucket = Bucket::for_key("g");
        assert!(fences.try_claim(bucket, &owner(0, 7, 5)));
        let next = Owner { first_epoch: 6, ..owner(0, 1, 6) };
        assert!(fences.try_claim(bucket, &next), "first process under the new supervisor");
        assert!(!fences.try_claim(bucket, &owner(0, 7, 6)), "the old process, which has seen the new epoch");
        let impostor = Owner { incarnation: 99, ..next };
        assert!(!fences.try_claim(bucket, &impostor), "two processes cannot have the same generation");
    }
}
