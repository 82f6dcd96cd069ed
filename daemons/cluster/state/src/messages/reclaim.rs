//! Frees the disk space of removed messages. Neighbouring buckets form a range. A range is compacted when enough of its
//! data was removed. Ranges are compacted one at a time, the smallest first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use wk_store::{Cf, DataDb};
use wk_telemetry::{IntCounter, IntGauge};
use wk_types::Bucket;

use crate::flush::blocking_flush;
use crate::limits::{RECLAIM_BYTES_MIN, RECLAIM_BYTES_PER_S, RECLAIM_STEP_BYTES, RECLAIM_THRESHOLD_BYTES};

/// Column families with rows of messages.
const MESSAGE_CFS: [Cf; 2] = [Cf::Msg, Cf::Idx];

/// Tracks the disk space that removed messages still use. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reclaimer(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Estimated space that is still to be freed, by bucket. Unit: bytes.
    garbage_bytes: Mutex<BTreeMap<Bucket, u64>>,
    wake: Notify,
    garbage_gauge: IntGauge,
    rewritten_bytes: IntCounter,
}

/// Neighbouring buckets that are rewritten together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BucketRange {
    first_bucket: Bucket,
    last_bucket: Bucket,
    bytes: u64,
    garbage_bytes: u64,
}

impl BucketRange {
    /// Whether enough data were removed to make a rewrite worthwhile.
    fn should_compact(&self) -> bool {
        self.garbage_bytes >= RECLAIM_THRESHOLD_BYTES
            || self.garbage_bytes >= RECLAIM_BYTES_MIN && self.garbage_bytes.saturating_mul(4) >= self.bytes
    }
}

impl Reclaimer {
    /// Creates a tracker without removed data. `garbage_gauge` shows the space to free, `rewritten_bytes` counts
    /// rewritten bytes.
    pub fn new(garbage_gauge: IntGauge, rewritten_bytes: IntCounter) -> Self {
        Self(Arc::new(Shared { garbage_bytes: Mutex::default(), wake: Notify::new(), garbage_gauge, rewritten_bytes }))
    }

    /// Records that this many bytes of a bucket were removed.
    pub fn add_garbage(&self, bucket: Bucket, bytes: u64) {
        *self.0.garbage_bytes.lock().entry(bucket).or_default() += bytes;
        self.update_gauge();
        self.0.wake.notify_one();
    }

    /// Total space that is still to be freed. Unit: bytes.
    #[must_use]
    pub fn garbage_bytes(&self) -> u64 {
        self.0.garbage_bytes.lock().values().sum()
    }

    /// Space that is still to be freed in one bucket. Unit: bytes.
    pub fn garbage_bytes_in(&self, bucket: Bucket) -> u64 {
        self.0.garbage_bytes.lock().get(&bucket).copied().unwrap_or(0)
    }

    fn update_gauge(&self) {
        self.0.garbage_gauge.set(i64::try_from(self.garbage_bytes()).unwrap_or(i64::MAX));
    }

    /// Frees space until `stop`.
    pub async fn run(self, db: DataDb, stop: CancellationToken) {
        loop {
            // Cancel-safe: a notification that arrives meanwhile is kept.
            tokio::select! {
                () = self.0.wake.notified() => {}
                () = stop.cancelled() => return,
            }
            while let Some(range) = self.next_range(&db).await {
                self.compact(&db, range, &stop).await;
                if stop.is_cancelled() {
                    return;
                }
            }
        }
    }

    /// The smallest range that is worth a rewrite.
    async fn next_range(&self, db: &DataDb) -> Option<BucketRange> {
        let garbage_bytes = self.0.garbage_bytes.lock().clone();
        if garbage_bytes.values().sum::<u64>() < RECLAIM_BYTES_MIN {
            return None;
        }
        let db = db.clone();
        let sizes = spawn_blocking(move || {
            Bucket::all().map(|bucket| (bucket, stored_bytes(&db, bucket, bucket))).collect::<Vec<_>>()
        })
        .await
        .ok()?;
        bucket_ranges(&sizes, &garbage_bytes)
            .into_iter()
            .filter(BucketRange::should_compact)
            .min_by_key(|range| range.bytes)
    }

    async fn compact(&self, db: &DataDb, range: BucketRange, stop: &CancellationToken) {
        let started = Instant::now();
        let garbage_bytes = self.0.garbage_bytes.lock().clone();
        // Flush first, because removals that are only in memory free no space. Index rows are dropped only after their
        // message is gone from the files.
        if let Err(err) = blocking_flush(db).await {
            tracing::warn!(err = wk_os::error::error_chain(&err), "disk space of removed messages will be freed later");
            return;
        }
        let (from, to) = key_bounds(range.first_bucket, range.last_bucket);
        for cf in MESSAGE_CFS {
            let task_db = db.clone();
            let chunks = spawn_blocking(move || split_key_range(&task_db, cf, from, to)).await.unwrap_or_default();
            for (bytes, from, to) in chunks {
                let db = db.clone();
                let started = Instant::now();
                let compaction = spawn_blocking(move || db.compact(cf, &from.to_be_bytes(), &to.to_be_bytes())).await;
                if compaction.is_err() || throttle(bytes, started.elapsed(), stop).await {
                    return;
                }
                self.0.rewritten_bytes.inc_by(bytes);
            }
        }
        // Messages that were removed during the rewrite may still use space.
        self.0.garbage_bytes.lock().retain(|bucket, remaining| {
            let freed_bytes = if (range.first_bucket..=range.last_bucket).contains(bucket) {
                garbage_bytes.get(bucket).copied()
            } else {
                None
            };
            *remaining = remaining.saturating_sub(freed_bytes.unwrap_or(0));
            *remaining > 0
        });
        self.update_gauge();
        let remaining = stored_bytes(db, range.first_bucket, range.last_bucket);
        tracing::info!(
            before = range.bytes,
            remaining,
            took_ms = started.elapsed().as_millis(),
            "disk space of removed messages was freed"
        );
    }
}

/// Sleeps as long as the rate limit requires. Returns true if the node is stopping.
async fn throttle(bytes: u64, elapsed: Duration, stop: &CancellationToken) -> bool {
    let budget = Duration::from_millis(bytes.saturating_mul(1000) / RECLAIM_BYTES_PER_S);
    tokio::time::timeout(budget.saturating_sub(elapsed), stop.cancelled()).await.is_ok() || stop.is_cancelled()
}

/// Range of keys for some buckets. Each key is represented by its first 16 bytes as a big-endian number, whose highest
/// 16 bits are the bucket.
fn key_bounds(first_bucket: Bucket, last_bucket: Bucket) -> (u128, u128) {
    let first_key = |bucket: u16| u128::from(bucket) << 112;
    (first_key(first_bucket.index()), first_key(last_bucket.index() + 1))
}

/// Size in files of the messages of some buckets. Unit: bytes.
pub fn stored_bytes(db: &DataDb, first_bucket: Bucket, last_bucket: Bucket) -> u64 {
    let (from, to) = key_bounds(first_bucket, last_bucket);
    MESSAGE_CFS.iter().map(|cf| db.range_bytes(*cf, &from.to_be_bytes(), &to.to_be_bytes())).sum()
}

/// Splits a range of keys into parts that are small enough for a shutdown to wait for. Empty parts are left out. Each
/// step halves the range, so the recursion ends after 128 steps.
fn split_key_range(db: &DataDb, cf: Cf, from: u128, to: u128) -> Vec<(u64, u128, u128)> {
    let bytes = db.range_bytes(cf, &from.to_be_bytes(), &to.to_be_bytes());
    let middle = from + (to - from) / 2;
    if bytes == 0 {
        return Vec::new();
    }
    if bytes <= RECLAIM_STEP_BYTES || middle == from {
        return vec![(bytes, from, to)];
    }
    let mut chunks = split_key_range(db, cf, from, middle);
    chunks.extend(split_key_range(db, cf, middle, to));
    chunks
}

/// Joins neighbouring buckets until a range is worth a rewrite: thousands of small ranges would leave thousands of
/// small files.
fn bucket_ranges(sizes: &[(Bucket, u64)], garbage_bytes: &BTreeMap<Bucket, u64>) -> Vec<BucketRange> {
    let mut ranges: Vec<BucketRange> = Vec::new();
    for (bucket, bytes) in sizes {
        let garbage_bytes = garbage_bytes.get(bucket).copied().unwrap_or(0);
        match ranges.last_mut().filter(|range| range.bytes < RECLAIM_THRESHOLD_BYTES) {
            Some(range) => {
                *range = BucketRange {
                    last_bucket: *bucket,
                    bytes: range.bytes + bytes,
                    garbage_bytes: range.garbage_bytes + garbage_bytes,
                    ..*range
                }
            }
            None => {
                ranges.push(BucketRange { first_bucket: *bucket, last_bucket: *bucket, bytes: *bytes, garbage_bytes })
            }
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn small_buckets_are_merged_and_compacted_only_if_worthwhile() {
        let bucket = |index| Bucket::from_index(index).unwrap();
        let sizes: Vec<_> =
            [30, 30, 30, 500, 10, 10].into_iter().zip(0..).map(|(mib, index)| (bucket(index), mib * MIB)).collect();
        let garbage_bytes = [(0, 10), (2, 20), (3, 60), (5, 6)].map(|(index, mib)| (bucket(index), mib * MIB)).into();
        let ranges = bucket_ranges(&sizes, &garbage_bytes);
        let summary: Vec<_> = ranges
            .iter()
            .map(|range| {
                (
                    range.first_bucket.index(),
                    range.last_bucket.index(),
                    range.garbage_bytes / MIB,
                    range.should_compact(),
                )
            })
            .collect();
        assert_eq!(summary, [(0, 2, 30, true), (3, 3, 60, false), (4, 5, 6, true)]);
    }

    #[test]
    fn key_bounds_cover_the_bucket_and_empty_range_has_no_chunks() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        let bucket = Bucket::for_key("g");
        assert_eq!(split_key_range(&db, Cf::Msg, key_bounds(bucket, bucket).0, key_bounds(bucket, bucket).1), []);
        let key = wk_store::keys::msg(bucket, wk_store::ChannelNumber(7), 9);
        let (from, to) = key_bounds(bucket, bucket);
        assert!(from.to_be_bytes().as_slice() <= &key[..]);
        assert!(&key[..] < to.to_be_bytes().as_slice());
    }
}
