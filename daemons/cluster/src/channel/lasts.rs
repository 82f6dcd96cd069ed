//! Caches the last sequence numbers of recently requested channels. So a request for conversations need not read channels that have no new messages.

use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;
use wk_store::DataDb;

use crate::limits::LASTS_MAX;

/// Cache of last sequence numbers, by the key of the channel's row. It has a fixed number of slots, so a new entry may evict the entry of another
/// channel.
///
/// INVARIANT: an entry is valid only while the row has the same version ([`DataDb::version`]) as before the number was read. The version increases
/// before a message is acknowledged.
#[derive(Debug)]
pub struct Lasts {
    /// Hash function with a random key. Its 64 bits are enough to identify a channel.
    hashes: RandomState,
    /// Hash (64 bits), version and last sequence number (32 bits each). Slots that were never written use no physical memory.
    places: Mutex<Vec<u128>>,
}

impl Default for Lasts {
    fn default() -> Self {
        Self { hashes: RandomState::new(), places: Mutex::new(vec![0; LASTS_MAX]) }
    }
}

impl Lasts {
    /// Returns the slot index of a channel, and the value of its entry without the sequence number.
    fn place(&self, channel: &[u8], version: u32) -> (usize, u128) {
        let hash = self.hashes.hash_one(channel);
        (usize::try_from(hash).unwrap_or(0) % LASTS_MAX, u128::from(hash) << 64 | u128::from(version) << 32)
    }

    /// Last sequence number of a channel. `None`: unknown. Never waits for the lock, because a thread with low priority may hold it.
    pub fn get(&self, db: &DataDb, channel: &[u8]) -> Option<u32> {
        let (place, content) = self.place(channel, db.version(channel));
        u32::try_from(self.places.try_lock()?.get(place)? ^ content).ok()
    }

    /// Stores a last sequence number. `version`: version of the row before the number was read.
    pub fn put(&self, channel: &[u8], version: u32, last: u32) {
        let (place, content) = self.place(channel, version);
        if let Some(mut places) = self.places.try_lock()
            && let Some(place) = places.get_mut(place)
        {
            *place = content | u128::from(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Cf, Options};

    use super::*;

    #[test]
    fn a_number_is_known_until_its_row_changes() {
        let folder = tempfile::tempdir().unwrap();
        let (db, lasts) = (DataDb::open(folder.path(), &Options::default()).unwrap(), Lasts::default());
        assert_eq!(lasts.get(&db, b"a"), None);
        lasts.put(b"a", db.version(b"a"), 7);
        assert_eq!((lasts.get(&db, b"a"), lasts.get(&db, b"b")), (Some(7), None));
        let before = db.version(b"a");
        let mut batch = Batch::new();
        batch.put(Cf::Chan, b"a", b"new");
        db.write(&batch).unwrap();
        assert_eq!(lasts.get(&db, b"a"), None);
        lasts.put(b"a", before, 7);
        assert_eq!(lasts.get(&db, b"a"), None, "the row was read before it changed");
    }
}
