//! Caches the last sequence numbers of recently requested channels, and their unread counts. So a request for
//! conversations or badges need not read channels that have not changed.

use std::hash::{BuildHasher, Hash, RandomState};

use parking_lot::Mutex;
use wk_store::DataDb;

use super::channel_heads::{ChannelActivity, UnreadQuery};
use crate::limits::ACTIVITY_CACHE_ENTRIES;

/// Cache by the key of the channel's row. It has a fixed number of entries, so a new one may evict that of another
/// channel.
///
/// INVARIANT: an entry is valid only while the row has the same version ([`DataDb::channel_version`]) as before the
/// number was read. The version increases before a message is acknowledged.
#[derive(Debug)]
pub struct ActivityCache {
    /// Hash function with a random key. Its 64 bits are enough to identify a channel.
    hasher: RandomState,
    table: Mutex<CacheTable>,
}

/// Entries that were never written use no physical memory.
#[derive(Debug)]
struct CacheTable {
    /// Hash (64 bits), version, and last sequence number or unread count (32 bits each).
    entries: Vec<u128>,
    /// Time of the last change of each entry's channel. Unit: s since 1970.
    changed_s: Vec<u32>,
}

impl CacheTable {
    fn get(&self, (index, entry_prefix): (usize, u128)) -> Option<u32> {
        u32::try_from(self.entries[index] ^ entry_prefix).ok()
    }
}

impl Default for ActivityCache {
    fn default() -> Self {
        let table = CacheTable { entries: vec![0; ACTIVITY_CACHE_ENTRIES], changed_s: vec![0; ACTIVITY_CACHE_ENTRIES] };
        Self { hasher: RandomState::new(), table: Mutex::new(table) }
    }
}

impl ActivityCache {
    /// Returns the index of a key, and the value of its entry without the cached number.
    fn locate(&self, key: impl Hash, version: u32) -> (usize, u128) {
        let hash = self.hasher.hash_one(key);
        (
            usize::try_from(hash).unwrap_or(0) % ACTIVITY_CACHE_ENTRIES,
            u128::from(hash) << 64 | u128::from(version) << 32,
        )
    }

    /// Whether a channel is known to have no message after `seq`, and no change from `since_ms` on (0: ignore changes).
    /// Never waits for the lock, because a thread with low priority may hold it.
    pub(crate) fn is_unchanged(&self, db: &DataDb, channel_key: &[u8], seq: u32, since_ms: i64) -> bool {
        let (index, entry_prefix) = self.locate(channel_key, db.channel_version(channel_key));
        self.table.try_lock().is_some_and(|table| {
            table.get((index, entry_prefix)).is_some_and(|last_seq| last_seq <= seq)
                && (since_ms == 0 || i64::from(table.changed_s[index]) < since_ms / 1000)
        })
    }

    /// Stores the activity of a channel. `version`: version of its row before the row was read.
    pub(crate) fn put(&self, channel_key: &[u8], version: u32, activity: ChannelActivity) {
        let (index, entry_prefix) = self.locate(channel_key, version);
        if let Some(mut table) = self.table.try_lock() {
            table.entries[index] = entry_prefix | u128::from(activity.last_seq);
            table.changed_s[index] = u32::try_from(activity.changed_ms / 1000).unwrap_or(u32::MAX);
        }
    }

    /// Returns the known unread counts, for the key and version of each channel. Unlike the other methods, it waits for
    /// the lock. All entries are read in one loop, so that the processor's cache misses overlap.
    pub(crate) fn unread_counts<'a>(
        &self,
        chats: impl Iterator<Item = (&'a [u8], u32, UnreadQuery)>,
    ) -> Vec<Option<u32>> {
        let lookups: Vec<_> = chats
            .map(|(key, version, query)| {
                (self.locate(key, version), self.locate((key, query), version), query.after_seq)
            })
            .collect();
        let table = self.table.lock();
        let counts = lookups.into_iter().map(|(channel, count, after_seq)| match table.get(channel) {
            Some(last_seq) if last_seq <= after_seq => Some(0),
            _ => table.get(count),
        });
        counts.collect()
    }

    pub(crate) fn put_unread_count(&self, channel_key: &[u8], version: u32, query: UnreadQuery, count: u32) {
        let (index, entry_prefix) = self.locate((channel_key, query), version);
        if let Some(mut table) = self.table.try_lock() {
            table.entries[index] = entry_prefix | u128::from(count);
        }
    }
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Cf, Options};

    use super::*;

    #[test]
    fn entry_is_valid_until_its_row_changes() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let cache = ActivityCache::default();
        let activity = ChannelActivity { last_seq: 7, last_ms: 1_000, changed_ms: 2_500 };
        assert!(!cache.is_unchanged(&db, b"a", 7, 0));
        cache.put(b"a", db.channel_version(b"a"), activity);
        let is_unchanged = |(seq, since_ms)| cache.is_unchanged(&db, b"a", seq, since_ms);
        assert_eq!([(7, 0), (6, 0), (7, 2_500), (7, 3_000)].map(is_unchanged), [true, false, false, true]);
        assert!(!cache.is_unchanged(&db, b"b", 7, 0));
        let old_version = db.channel_version(b"a");
        let mut batch = Batch::new();
        batch.put(Cf::Chan, b"a", b"new");
        db.write(&batch).unwrap();
        assert!(!is_unchanged((7, 0)));
        cache.put(b"a", old_version, activity);
        assert!(!is_unchanged((7, 0)), "the row was read before it changed");
    }
}
