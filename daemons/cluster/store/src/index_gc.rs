//! Drops index rows of removed messages. Finding these rows during the removal would require reading each message, so a
//! later compaction drops them instead. Readers always check the first sequence number of a channel before they use an
//! index row, so leftover rows do no harm.
//!
//! A compaction drops only rows that were trimmed before the last flush, because after a crash the log is applied again
//! from there. It drops no rows of newly removed messages while a snapshot is being sent, because compaction filters
//! ignore the snapshots of RocksDB.

use std::collections::HashMap;
use std::ffi::CStr;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::keys::{ChannelNumber, MessageRef, indexed_message};
use wk_types::Bucket;

/// First kept sequence number of each trimmed channel. Each entry takes 24 bytes.
type FirstSeqByChannel = HashMap<(Bucket, ChannelNumber), u64>;

/// Shared record of *trimmed* channels: those whose oldest messages were removed. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndexGc(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Trimmed channels as of the last flush. After a crash the log is replayed from there, so the index rows of
    /// messages that were trimmed later are still needed.
    durable_trims: Mutex<Arc<FirstSeqByChannel>>,
    /// Channels that were trimmed since the last flush.
    pending_trims: Mutex<Vec<((Bucket, ChannelNumber), u64)>>,
    /// Has a further reference for each [`IndexGc::freeze`] that is in effect.
    freeze_refs: Arc<()>,
}

impl IndexGc {
    /// Records that messages of the channel below `first_seq` were removed.
    pub(crate) fn record_trim(&self, bucket: Bucket, channel: ChannelNumber, first_seq: u64) {
        self.0.pending_trims.lock().push(((bucket, channel), first_seq));
    }

    /// Keeps the index rows of messages that are trimmed from now on, until the result is dropped. Compaction filters
    /// ignore snapshots, so a reader of a snapshot calls this before it takes the snapshot.
    pub(crate) fn freeze(&self) -> impl Sized + use<> {
        Arc::clone(&self.0.freeze_refs)
    }

    /// Called when a flush begins. Returns the changes that it makes durable.
    pub(crate) fn begin_flush(&self) -> Vec<((Bucket, ChannelNumber), u64)> {
        std::mem::take(&mut *self.0.pending_trims.lock())
    }

    /// Called when the flush has succeeded.
    pub(crate) fn commit_flush(&self, trims: Vec<((Bucket, ChannelNumber), u64)>) {
        if trims.is_empty() || Arc::strong_count(&self.0.freeze_refs) > 1 {
            return self.abort_flush(trims);
        }
        let mut durable = self.0.durable_trims.lock();
        // A running compaction keeps the state with which it began.
        let first_seqs = Arc::make_mut(&mut durable);
        for (channel, first_seq) in trims {
            let current = first_seqs.entry(channel).or_default();
            *current = first_seq.max(*current);
        }
    }

    /// Forgets the trims in these buckets, because their rows are gone. They may be written again from an old log.
    pub(crate) fn forget(&self, buckets: &[Bucket]) {
        self.0.pending_trims.lock().retain(|((bucket, _), _)| !buckets.contains(bucket));
        Arc::make_mut(&mut self.0.durable_trims.lock()).retain(|(bucket, _), _| !buckets.contains(bucket));
    }

    /// Called when the flush has failed. The changes wait for the next one.
    pub(crate) fn abort_flush(&self, mut trims: Vec<((Bucket, ChannelNumber), u64)>) {
        self.0.pending_trims.lock().append(&mut trims);
    }
}

impl CompactionFilterFactory for IndexGc {
    type Filter = IndexFilter;

    fn create(&mut self, _: CompactionFilterContext) -> IndexFilter {
        IndexFilter(Arc::clone(&self.0.durable_trims.lock()))
    }

    fn name(&self) -> &CStr {
        c"wk-index-of-gone-messages"
    }
}

/// Filter of one compaction of index rows.
#[derive(Debug)]
pub(crate) struct IndexFilter(Arc<FirstSeqByChannel>);

impl IndexFilter {
    fn is_garbage(&self, key: &[u8], value: &[u8]) -> bool {
        let message = if self.0.is_empty() { None } else { indexed_message(key, value) };
        message.is_some_and(|MessageRef { bucket, channel, seq }| {
            self.0.get(&(bucket, channel)).is_some_and(|first_seq| seq < *first_seq)
        })
    }
}

impl CompactionFilter for IndexFilter {
    fn filter(&mut self, _: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        if self.is_garbage(key, value) { CompactionDecision::Remove } else { CompactionDecision::Keep }
    }

    fn name(&self) -> &CStr {
        c"wk-index-of-gone-messages"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{
        ClientMsgHash, idx_client_msg_no, idx_edited, idx_expiry, idx_mention, idx_mention_targets, idx_message_id,
        idx_reaction, idx_reaction_change, idx_sender_seq, idx_tombstone,
    };

    #[test]
    fn drops_only_index_rows_below_flushed_first_seq() {
        let index_gc = IndexGc::default();
        let bucket = Bucket::for_key("g");
        let channel = ChannelNumber(7);
        let hash = ClientMsgHash { msg_no_hash: 1, payload_hash: 2 };
        let location = |seq: u64| [7_u64.to_be_bytes(), seq.to_be_bytes()].concat();
        let garbage_flags = |seq: u64| {
            let filter = index_gc.clone().create_filter();
            [
                filter.is_garbage(&idx_client_msg_no(bucket, channel, hash), &seq.to_be_bytes()),
                filter.is_garbage(&idx_message_id(bucket, 5), &location(seq)),
                filter.is_garbage(&idx_tombstone(bucket, channel, seq), &[0; 8]),
                filter.is_garbage(&idx_edited(bucket, channel, 99), &seq.to_be_bytes()),
                filter.is_garbage(&idx_mention(bucket, channel, 9, seq), &[0; 8]),
                filter.is_garbage(&idx_mention_targets(bucket, channel, seq), &[0; 8]),
                filter.is_garbage(&idx_reaction(bucket, channel, seq, 99), &[]),
                filter.is_garbage(&idx_reaction_change(bucket, channel, 99), &[seq.to_be_bytes(), [9; 8]].concat()),
                filter.is_garbage(&idx_expiry(bucket, 99, channel, seq), &[]),
                // The newest message of a user shows what the user has read, so its index row is kept after the message
                // is removed.
                filter.is_garbage(&idx_sender_seq(bucket, channel, 9), &seq.to_be_bytes()),
            ]
        };
        index_gc.record_trim(bucket, channel, 10);
        assert_eq!(garbage_flags(1), [false; 10], "a crash would bring it back");
        let failed = index_gc.begin_flush();
        index_gc.abort_flush(failed);
        let durable = index_gc.begin_flush();
        index_gc.commit_flush(durable);
        assert_eq!(garbage_flags(9), [true, true, true, true, true, true, true, true, true, false]);
        assert_eq!(garbage_flags(10), [false; 10]);
    }

    impl IndexGc {
        fn create_filter(&self) -> IndexFilter {
            IndexFilter(Arc::clone(&self.0.durable_trims.lock()))
        }
    }
}
