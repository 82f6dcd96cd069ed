//! Caches the last sequence numbers of recently requested channels. So a request for conversations need not read
//! channels that have no new messages.

use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use wk_store::DataDb;

use crate::limits::LAST_SEQ_CACHE_SLOTS;

/// Cache of last sequence numbers, by the key of the channel's row. It has a fixed number of slots, so a new entry may
/// evict the entry of another channel.
///
/// INVARIANT: an entry is valid only while the row has the same version ([`DataDb::channel_version`]) as before the
/// number was read. The version increases before a message is acknowledged.
#[derive(Debug)]
pub struct LastSeqCache {
    /// Hash function with a random key. Its 64 bits are enough to identify a channel.
    hasher: RandomState,
    /// Hash (64 bits), version and last sequence number (32 bits each). Slots that were never written use no physical
    /// memory.
    slots: Mutex<Vec<u128>>,
}

impl Default for LastSeqCache {
    fn default() -> Self {
        Self { hasher: RandomState::new(), slots: Mutex::new(vec![0; LAST_SEQ_CACHE_SLOTS]) }
    }
}

impl LastSeqCache {
    /// Returns the slot index of a channel, and the value of its entry without the sequence number.
    fn locate(&self, channel_key: &[u8], version: u32) -> (usize, u128) {
        let hash = self.hasher.hash_one(channel_key);
        (usize::try_from(hash).unwrap_or(0) % LAST_SEQ_CACHE_SLOTS, u128::from(hash) << 64 | u128::from(version) << 32)
    }

    /// Last sequence number of a channel. `None`: unknown. Never waits for the lock, because a thread with low priority
    /// may hold it.
    pub fn get(&self, db: &DataDb, channel_key: &[u8]) -> Option<u32> {
        let (slot, entry_prefix) = self.locate(channel_key, db.channel_version(channel_key));
        u32::try_from(self.slots.try_lock()?.get(slot)? ^ entry_prefix).ok()
    }

    /// Stores a last sequence number. `version`: version of the row before the number was read.
    pub fn put(&self, channel_key: &[u8], version: u32, last_seq: u32) {
        let (slot, entry_prefix) = self.locate(channel_key, version);
        if let Some(mut slots) = self.slots.try_lock()
            && let Some(slot) = slots.get_mut(slot)
        {
            *slot = entry_prefix | u128::from(last_seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Cf, Options};

    use super::*;

    #[test]
    fn entry_is_valid_until_its_row_changes() {
        let folder = tempfile::tempdir().unwrap();
        let (db, cache) = (DataDb::open(folder.path(), &Options::default()).unwrap(), LastSeqCache::default());
        assert_eq!(cache.get(&db, b"a"), None);
        cache.put(b"a", db.channel_version(b"a"), 7);
        assert_eq!((cache.get(&db, b"a"), cache.get(&db, b"b")), (Some(7), None));
        let old_version = db.channel_version(b"a");
        let mut batch = Batch::new();
        batch.put(Cf::Chan, b"a", b"new");
        db.write(&batch).unwrap();
        assert_eq!(cache.get(&db, b"a"), None);
        cache.put(b"a", old_version, 7);
        assert_eq!(cache.get(&db, b"a"), None, "the row was read before it changed");
    }
}
