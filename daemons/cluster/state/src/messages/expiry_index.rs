//! Index of the messages that have the field `expire`, sorted by deadline within each bucket.
//!
//! The state machine writes it whatever the configuration says, because all replicas must be equal. It never compares a
//! deadline with a clock. The leader does that, and proposes ordinary deletions. A row may outlive its message.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use wk_link::impl_body;
use wk_store::keys::{self, IdxKey};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::{BUCKETS, Bucket};

use super::rows::row;

/// Value of an [`idx_expiry`](keys::idx_expiry) row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiryRow {
    /// `expire` of the message. Unit: s.
    pub lifetime_s: u32,
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: Box<str>,
}

row!(ExpiryRow, "expiry row": lifetime_s, channel_type, channel_id);

/// Key and value of an index row, without the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiryEntry {
    /// Unit: ms since 1970.
    pub deadline_ms: i64,
    pub channel_number: u64,
    pub seq: u64,
    pub row: ExpiryRow,
}

impl_body!(ExpiryEntry: deadline_ms, channel_number, seq, row);

impl ExpiryEntry {
    /// Creates the entry of a message that was stored at `stored_ms`.
    pub fn new(stored_ms: i64, channel_number: u64, seq: u64, row: ExpiryRow) -> Self {
        Self { deadline_ms: stored_ms.saturating_add(i64::from(row.lifetime_s) * 1000), channel_number, seq, row }
    }

    /// Time at which the message was stored. Unit: ms since 1970.
    pub fn stored_ms(&self) -> i64 {
        self.deadline_ms - i64::from(self.row.lifetime_s) * 1000
    }

    pub fn key(&self, bucket: Bucket) -> [u8; 27] {
        keys::idx_expiry(bucket, self.deadline_ms, ChannelNumber(self.channel_number), self.seq)
    }
}

/// Latest moment of a second. It stands for the time of a message whose milliseconds are unknown, so that the message
/// never expires early. Unit: ms since 1970.
pub fn end_of_second_ms(time_s: i64) -> i64 {
    time_s.saturating_mul(1000).saturating_add(999)
}

/// Command of the leader that changes the index of a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpiryIndexChange {
    pub bucket: u16,
    /// Messages from before feature level 10.
    pub added: Vec<ExpiryEntry>,
    /// Messages that are gone.
    pub removed: Vec<ExpiryEntry>,
    /// With `added`, the index covers all messages of the bucket.
    pub completes_backfill: bool,
}

impl_body!(ExpiryIndexChange: bucket, added, removed, completes_backfill);

/// Changes the index, and collects the deadlines of the current batch for the [`ExpirySchedule`].
#[derive(Debug, Default)]
pub(super) struct ExpiryWriter {
    deadlines: Vec<(Bucket, i64)>,
}

impl ExpiryWriter {
    pub(super) fn add(&mut self, batch: &mut Batch, bucket: Bucket, entry: &ExpiryEntry) {
        batch.put(Cf::Idx, entry.key(bucket), entry.row.encode());
        self.deadlines.push((bucket, entry.deadline_ms));
    }

    pub(super) fn apply(&mut self, batch: &mut Batch, bucket: Bucket, change: &ExpiryIndexChange) {
        change.added.iter().for_each(|entry| self.add(batch, bucket, entry));
        change.removed.iter().for_each(|entry| batch.delete(Cf::Idx, entry.key(bucket)));
        if change.completes_backfill {
            batch.put(Cf::Idx, keys::idx_expiry_backfilled(bucket), []);
        }
    }

    /// Call it when the batch can be read.
    pub(super) fn publish(&mut self, schedule: &ExpirySchedule) {
        self.deadlines.drain(..).for_each(|(bucket, deadline_ms)| schedule.add(bucket, deadline_ms));
    }
}

/// For each bucket, the deadline at which the next scan of its index must begin. So a bucket without due messages
/// costs no read, and a scan skips the tombstones of earlier rows. Clones share it. Unit: ms since 1970.
#[derive(Debug, Clone)]
pub struct ExpirySchedule(Arc<[AtomicI64]>);

impl Default for ExpirySchedule {
    fn default() -> Self {
        Self((0..BUCKETS).map(|_| AtomicI64::new(0)).collect())
    }
}

impl ExpirySchedule {
    /// Makes the next scan begin at this deadline, or earlier. 0: it covers the whole index.
    pub fn add(&self, bucket: Bucket, deadline_ms: i64) {
        self.cell(bucket).fetch_min(deadline_ms, Ordering::AcqRel);
    }

    /// `i64::MAX`: the bucket needs no scan.
    pub fn next_ms(&self, bucket: Bucket) -> i64 {
        self.cell(bucket).load(Ordering::Acquire)
    }

    /// Returns the start of a scan, which must [add](Self::add) the first deadline that it leaves.
    pub fn take(&self, bucket: Bucket) -> i64 {
        self.cell(bucket).swap(i64::MAX, Ordering::AcqRel)
    }

    fn cell(&self, bucket: Bucket) -> &AtomicI64 {
        &self.0[usize::from(bucket.index())]
    }
}

/// Passes the entries of a bucket from the key `from` on to `on_entry`, until it returns false.
pub fn scan(
    db: &DataDb,
    bucket: Bucket,
    from: &[u8],
    mut on_entry: impl FnMut(ExpiryEntry) -> bool,
) -> Result<(), StoreError> {
    let to = keys::idx_expiry(bucket, i64::MAX, ChannelNumber(0), 0);
    let mut outcome = Ok(());
    db.scan(Cf::Idx, from, &to, Direction::Forward, |key, value| {
        match (keys::idx_decode(key), ExpiryRow::decode(value)) {
            (Some(IdxKey::Expiry { deadline_ms, channel, seq, .. }), Ok(row)) => {
                on_entry(ExpiryEntry { deadline_ms, channel_number: channel.0, seq, row })
            }
            _ => {
                outcome = Err(StoreError::Malformed { what: "index of expiring messages" });
                false
            }
        }
    })?;
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_expiry_row() {
        let row = ExpiryRow { lifetime_s: 60, channel_type: 2, channel_id: "g".into() };
        let hex: String = row.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/expiry.hex").trim());
        assert_eq!(ExpiryRow::decode(&row.encode()).unwrap(), row);
    }
}
