//! Counts changes, so that readers know whether their cached data are still current. There are counters for the lists that are sorted by age, and for
//! the rows of channels. Also records the time of the newest message in each bucket.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use wk_types::{BUCKETS, Bucket};

/// List that can be sorted by age. Its rows belong to the state machines, which report when a row was added, removed or moved:
/// [`crate::Batch::touch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Listed {
    /// Channels with messages.
    Logs,
    /// Users that have a token.
    Users,
    /// Devices of these users.
    Devices,
    /// Channels with settings.
    Settings,
    /// Users and channels that are banned or muted.
    Barred,
}

impl Listed {
    /// All lists.
    pub const ALL: [Self; 5] = [Self::Logs, Self::Users, Self::Devices, Self::Settings, Self::Barred];
}

/// Change counters for the rows of channels: number of parts, and number of counters in each part. Channels may share a counter. This is harmless: it
/// only causes extra reads.
const VERSIONS: (usize, usize) = (1 << 10, 1 << 10);

/// Changes since the database was opened.
pub(crate) struct Changes {
    /// Number of changed rows, by list and bucket.
    counts: Vec<AtomicU64>,
    /// Time of the newest message. Unit: ms since 1970.
    written_ms: Vec<AtomicI64>,
    /// Number of changes of channels, by a checksum of the key. Wraps after 2^32 changes. Each part is allocated on first use.
    versions: Vec<OnceLock<Vec<AtomicU32>>>,
}

impl Default for Changes {
    fn default() -> Self {
        let counts = (0..Listed::ALL.len() * usize::from(BUCKETS)).map(|_| AtomicU64::new(0)).collect();
        let written_ms = (0..BUCKETS).map(|_| AtomicI64::new(0)).collect();
        Self { counts, written_ms, versions: (0..VERSIONS.0).map(|_| OnceLock::new()).collect() }
    }
}

impl Changes {
    fn of(&self, listed: Listed, bucket: Bucket) -> Option<&AtomicU64> {
        self.counts.get(listed as usize * usize::from(BUCKETS) + usize::from(bucket.index()))
    }

    /// Called after the write, so that a reader that sees the new number also finds the row.
    pub(crate) fn add(&self, listed: Listed, bucket: Bucket) {
        if let Some(count) = self.of(listed, bucket) {
            count.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn count(&self, listed: Listed, bucket: Bucket) -> u64 {
        self.of(listed, bucket).map_or(0, |count| count.load(Ordering::Acquire))
    }

    /// Called after the write, like [`Changes::add`].
    pub(crate) fn wrote(&self, bucket: Bucket, ms: i64) {
        if let Some(newest) = self.written_ms.get(usize::from(bucket.index())) {
            newest.fetch_max(ms, Ordering::Release);
        }
    }

    pub(crate) fn written_ms(&self, bucket: Bucket) -> i64 {
        self.written_ms.get(usize::from(bucket.index())).map_or(0, |newest| newest.load(Ordering::Acquire))
    }

    fn version_of(&self, channel: &[u8]) -> Option<&AtomicU32> {
        let sum = usize::try_from(crc32c::crc32c(channel)).unwrap_or(0);
        let part = self.versions.get(sum / VERSIONS.1 % VERSIONS.0)?;
        part.get_or_init(|| (0..VERSIONS.1).map(|_| AtomicU32::new(0)).collect()).get(sum % VERSIONS.1)
    }

    /// Called after the write, like [`Changes::add`]. `None`: every channel may have changed.
    pub(crate) fn changed(&self, channel: Option<&[u8]>) {
        let add = |version: &AtomicU32| _ = version.fetch_add(1, Ordering::Release);
        match channel {
            Some(key) => self.version_of(key).into_iter().for_each(add),
            None => self.versions.iter().filter_map(OnceLock::get).flatten().for_each(add),
        }
    }

    pub(crate) fn version(&self, channel: &[u8]) -> u32 {
        self.version_of(channel).map_or(0, |version| version.load(Ordering::Acquire))
    }
}
