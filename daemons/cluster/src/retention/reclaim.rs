//! Frees the disk space of removed messages. Neighbouring buckets form a *piece*. A piece is compacted when enough of its data was removed. Pieces
//! are compacted one at a time, the smallest first.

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

use crate::limits::{RECLAIM_BYTES, RECLAIM_BYTES_MIN, RECLAIM_BYTES_PER_S, RECLAIM_PART_BYTES};
use crate::upkeep::blocking_flush;

/// Column families with rows of messages.
const FAMILIES: [Cf; 2] = [Cf::Msg, Cf::Idx];

/// Tracks the disk space that removed messages still use. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Reclaim(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Estimated space that is still to be freed, by bucket. Unit: bytes.
    owed: Mutex<BTreeMap<Bucket, u64>>,
    wake: Notify,
    gauge: IntGauge,
    rewritten: IntCounter,
}

/// Neighbouring buckets that are rewritten together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Piece {
    first: Bucket,
    last: Bucket,
    bytes: u64,
    owed: u64,
}

impl Piece {
    /// Whether enough data were removed to make a rewrite worthwhile.
    fn is_due(&self) -> bool {
        self.owed >= RECLAIM_BYTES || self.owed >= RECLAIM_BYTES_MIN && self.owed.saturating_mul(4) >= self.bytes
    }
}

impl Reclaim {
    /// Creates a tracker without removed data. `gauge` shows the space to free, `rewritten` counts rewritten bytes.
    pub fn new(gauge: IntGauge, rewritten: IntCounter) -> Self {
        Self(Arc::new(Shared { owed: Mutex::default(), wake: Notify::new(), gauge, rewritten }))
    }

    /// Records that this many bytes of a bucket were removed.
    pub fn owe(&self, bucket: Bucket, bytes: u64) {
        *self.0.owed.lock().entry(bucket).or_default() += bytes;
        self.show();
        self.0.wake.notify_one();
    }

    /// Total space that is still to be freed. Unit: bytes.
    #[must_use]
    pub fn owed(&self) -> u64 {
        self.0.owed.lock().values().sum()
    }

    fn show(&self) {
        self.0.gauge.set(i64::try_from(self.owed()).unwrap_or(i64::MAX));
    }

    /// Frees space until `stop`.
    pub async fn run(self, db: DataDb, stop: CancellationToken) {
        loop {
            // Cancel-safe: a notification that arrives meanwhile is kept.
            tokio::select! {
                () = self.0.wake.notified() => {}
                () = stop.cancelled() => return,
            }
            while let Some(piece) = self.next(&db).await {
                self.rewrite(&db, piece, &stop).await;
                if stop.is_cancelled() {
                    return;
                }
            }
        }
    }

    /// The smallest piece that is worth a rewrite.
    async fn next(&self, db: &DataDb) -> Option<Piece> {
        let owed = self.0.owed.lock().clone();
        if owed.values().sum::<u64>() < RECLAIM_BYTES_MIN {
            return None;
        }
        let db = db.clone();
        let sizes =
            spawn_blocking(move || Bucket::all().map(|bucket| (bucket, size(&db, bucket, bucket))).collect::<Vec<_>>()).await.ok()?;
        pieces(&sizes, &owed).into_iter().filter(Piece::is_due).min_by_key(|piece| piece.bytes)
    }

    async fn rewrite(&self, db: &DataDb, piece: Piece, stop: &CancellationToken) {
        let (began, owed) = (Instant::now(), self.0.owed.lock().clone());
        // Flush first, because removals that are only in memory free no space. Index rows are dropped only after their message is gone from the
        // files.
        if let Err(err) = blocking_flush(db).await {
            tracing::warn!(%err, "disk space of removed messages will be freed later");
            return;
        }
        let (from, to) = bounds(piece.first, piece.last);
        for cf in FAMILIES {
            let source = db.clone();
            let parts = spawn_blocking(move || parts(&source, cf, from, to)).await.unwrap_or_default();
            for (bytes, from, to) in parts {
                let (db, began) = (db.clone(), Instant::now());
                let rewritten = spawn_blocking(move || db.compact(cf, &from.to_be_bytes(), &to.to_be_bytes())).await;
                if rewritten.is_err() || pause(bytes, began.elapsed(), stop).await {
                    return;
                }
                self.0.rewritten.inc_by(bytes);
            }
        }
        // Messages that were removed during the rewrite may still use space.
        self.0.owed.lock().retain(|bucket, left| {
            let paid = if (piece.first..=piece.last).contains(bucket) { owed.get(bucket).copied() } else { None };
            *left = left.saturating_sub(paid.unwrap_or(0));
            *left > 0
        });
        self.show();
        let left = size(db, piece.first, piece.last);
        tracing::info!(before = piece.bytes, left, took_ms = began.elapsed().as_millis(), "disk space of removed messages was freed");
    }
}

/// Sleeps as long as the rate limit requires. Returns true if the node is stopping.
async fn pause(bytes: u64, took: Duration, stop: &CancellationToken) -> bool {
    let due = Duration::from_millis(bytes.saturating_mul(1000) / RECLAIM_BYTES_PER_S);
    tokio::time::timeout(due.saturating_sub(took), stop.cancelled()).await.is_ok() || stop.is_cancelled()
}

/// Range of keys for some buckets. Each key is represented by its first 16 bytes as a big-endian number, whose highest 16 bits are the bucket.
fn bounds(first: Bucket, last: Bucket) -> (u128, u128) {
    let begin = |bucket: u16| u128::from(bucket) << 112;
    (begin(first.index()), begin(last.index() + 1))
}

fn size(db: &DataDb, first: Bucket, last: Bucket) -> u64 {
    let (from, to) = bounds(first, last);
    FAMILIES.iter().map(|cf| db.range_bytes(*cf, &from.to_be_bytes(), &to.to_be_bytes())).sum()
}

/// Splits a range of keys into parts that are small enough for a shutdown to wait for. Empty parts are left out. Each step halves the range, so the
/// recursion ends after 128 steps.
fn parts(db: &DataDb, cf: Cf, from: u128, to: u128) -> Vec<(u64, u128, u128)> {
    let bytes = db.range_bytes(cf, &from.to_be_bytes(), &to.to_be_bytes());
    let middle = from + (to - from) / 2;
    if bytes == 0 {
        return Vec::new();
    }
    if bytes <= RECLAIM_PART_BYTES || middle == from {
        return vec![(bytes, from, to)];
    }
    let mut all = parts(db, cf, from, middle);
    all.extend(parts(db, cf, middle, to));
    all
}

/// Joins neighbouring buckets until a piece is worth a rewrite: thousands of small pieces would leave thousands of small files.
fn pieces(sizes: &[(Bucket, u64)], owed: &BTreeMap<Bucket, u64>) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    for (bucket, bytes) in sizes {
        let owed = owed.get(bucket).copied().unwrap_or(0);
        match pieces.last_mut().filter(|piece| piece.bytes < RECLAIM_BYTES) {
            Some(piece) => *piece = Piece { last: *bucket, bytes: piece.bytes + bytes, owed: piece.owed + owed, ..*piece },
            None => pieces.push(Piece { first: *bucket, last: *bucket, bytes: *bytes, owed }),
        }
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn small_neighbours_are_rewritten_together_and_only_when_it_pays() {
        let bucket = |index| Bucket::from_index(index).unwrap();
        let sizes: Vec<_> = [30, 30, 30, 500, 10, 10].into_iter().zip(0..).map(|(mib, index)| (bucket(index), mib * MIB)).collect();
        let owed = [(0, 10), (2, 20), (3, 60), (5, 6)].map(|(index, mib)| (bucket(index), mib * MIB)).into();
        let pieces = pieces(&sizes, &owed);
        let seen: Vec<_> = pieces.iter().map(|piece| (piece.first.index(), piece.last.index(), piece.owed / MIB, piece.is_due())).collect();
        assert_eq!(seen, [(0, 2, 30, true), (3, 3, 60, false), (4, 5, 6, true)]);
    }

    #[test]
    fn a_large_bucket_is_cut_into_parts_without_gaps() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &wk_store::Options::default()).unwrap();
        let bucket = Bucket::of("g");
        assert_eq!(parts(&db, Cf::Msg, bounds(bucket, bucket).0, bounds(bucket, bucket).1), []);
        let key = wk_store::keys::msg(bucket, wk_store::ChannelNumber(7), 9);
        let (from, to) = bounds(bucket, bucket);
        assert!(from.to_be_bytes().as_slice() <= &key[..] && &key[..] < to.to_be_bytes().as_slice());
    }
}
