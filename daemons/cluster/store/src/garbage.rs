//! Drops index rows of removed messages. Finding these rows during the removal would require reading each message, so a later compaction drops them
//! instead. Readers always check the first sequence number of a channel before they use an index row, so leftover rows do no harm.

use std::collections::HashMap;
use std::ffi::CStr;
use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::keys::{ChannelNumber, RowOf, row_of};
use wk_types::Bucket;

/// First kept sequence number of each trimmed channel. Each entry takes 24 bytes.
type FirstKept = HashMap<(Bucket, ChannelNumber), u64>;

/// Shared record of *trimmed* channels: those whose oldest messages were removed. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Garbage(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Trimmed channels as of the last flush. After a crash the log is replayed from there, so the index rows of messages that were trimmed later are
    /// still needed.
    flushed: Mutex<Arc<FirstKept>>,
    /// Channels that were trimmed since the last flush.
    fresh: Mutex<Vec<((Bucket, ChannelNumber), u64)>>,
    /// Has a further reference for each [`Garbage::freeze`] that is in effect.
    frozen: Arc<()>,
}

impl Garbage {
    /// Records that messages of the channel below `first` were removed.
    pub(crate) fn below(&self, bucket: Bucket, channel: ChannelNumber, first: u64) {
        self.0.fresh.lock().push(((bucket, channel), first));
    }

    /// Keeps the index rows of messages that are trimmed from now on, until the result is dropped. Compaction filters ignore snapshots, so a reader
    /// of a snapshot calls this before it takes the snapshot.
    pub(crate) fn freeze(&self) -> impl Sized + use<> {
        Arc::clone(&self.0.frozen)
    }

    /// Called when a flush begins. Returns the changes that it makes durable.
    pub(crate) fn flushing(&self) -> Vec<((Bucket, ChannelNumber), u64)> {
        std::mem::take(&mut *self.0.fresh.lock())
    }

    /// Called when the flush has succeeded.
    pub(crate) fn flushed(&self, durable: Vec<((Bucket, ChannelNumber), u64)>) {
        if durable.is_empty() || Arc::strong_count(&self.0.frozen) > 1 {
            return self.not_flushed(durable);
        }
        let mut flushed = self.0.flushed.lock();
        // A running compaction keeps the state with which it began.
        let known = Arc::make_mut(&mut flushed);
        for (channel, first) in durable {
            let kept = known.entry(channel).or_default();
            *kept = first.max(*kept);
        }
    }

    /// Called when the flush has failed. The changes wait for the next one.
    pub(crate) fn not_flushed(&self, mut still_fresh: Vec<((Bucket, ChannelNumber), u64)>) {
        self.0.fresh.lock().append(&mut still_fresh);
    }
}

impl CompactionFilterFactory for Garbage {
    type Filter = Filter;

    fn create(&mut self, _: CompactionFilterContext) -> Filter {
        Filter(Arc::clone(&self.0.flushed.lock()))
    }

    fn name(&self) -> &CStr {
        c"wk-index-of-gone-messages"
    }
}

/// Filter of one compaction of index rows.
#[derive(Debug)]
pub(crate) struct Filter(Arc<FirstKept>);

impl Filter {
    fn is_garbage(&self, key: &[u8], value: &[u8]) -> bool {
        let of = if self.0.is_empty() { None } else { row_of(key, value) };
        of.is_some_and(|RowOf { bucket, channel, seq }| self.0.get(&(bucket, channel)).is_some_and(|first| seq < *first))
    }
}

impl CompactionFilter for Filter {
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
    use crate::keys::{ClientNo, idx_client_no, idx_edited, idx_gone, idx_message_id, idx_own};

    #[test]
    fn only_rows_of_messages_below_the_flushed_first_one_are_garbage() {
        let garbage = Garbage::default();
        let bucket = Bucket::of("g");
        let channel = ChannelNumber(7);
        let client = ClientNo { number: 1, payload: 2 };
        let place = |seq: u64| [7_u64.to_be_bytes(), seq.to_be_bytes()].concat();
        let dropped = |seq: u64| {
            let filter = garbage.clone().create_filter();
            [
                filter.is_garbage(&idx_client_no(bucket, channel, client), &seq.to_be_bytes()),
                filter.is_garbage(&idx_message_id(bucket, 5), &place(seq)),
                filter.is_garbage(&idx_gone(bucket, channel, seq), &[0; 8]),
                filter.is_garbage(&idx_edited(bucket, channel, 99), &seq.to_be_bytes()),
                // The newest message of a user shows what the user has read, so its index row is kept after the message is removed.
                filter.is_garbage(&idx_own(bucket, channel, 9), &seq.to_be_bytes()),
            ]
        };
        garbage.below(bucket, channel, 10);
        assert_eq!(dropped(1), [false; 5], "a crash would bring it back");
        let failed = garbage.flushing();
        garbage.not_flushed(failed);
        let durable = garbage.flushing();
        garbage.flushed(durable);
        assert_eq!(dropped(9), [true, true, true, true, false]);
        assert_eq!(dropped(10), [false; 5]);
    }

    impl Garbage {
        fn create_filter(&self) -> Filter {
            Filter(Arc::clone(&self.0.flushed.lock()))
        }
    }
}
