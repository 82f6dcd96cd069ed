//! Counts changes, so that readers know whether their cached data are still current. There are counters for the lists
//! that are sorted by age, and for the rows of channels. Also records the time of the newest message in each bucket.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

use wk_types::{BUCKETS, Bucket};

/// List that can be sorted by age. Its rows belong to the state machines, which report when a row was added, removed or
/// moved: [`crate::Batch::mark_list_changed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListKind {
    /// Channels with messages.
    ChannelLogs,
    /// Users that have a token.
    Users,
    /// Devices of these users.
    Devices,
    /// Channels with settings.
    ChannelSettings,
    /// Users and channels that are banned or muted.
    Restricted,
}

impl ListKind {
    /// All lists.
    pub const ALL: [Self; 5] = [Self::ChannelLogs, Self::Users, Self::Devices, Self::ChannelSettings, Self::Restricted];
}

/// Change counters for the rows of channels: number of parts, and number of counters in each part. Channels may share a
/// counter. This is harmless: it only causes extra reads.
const VERSION_TABLE_SHAPE: (usize, usize) = (1 << 10, 1 << 10);

/// Changes since the database was opened.
pub(crate) struct ChangeCounters {
    /// Number of changed rows, by list and bucket.
    list_versions: Vec<AtomicU64>,
    /// Time of the newest message. Unit: ms since 1970.
    last_message_ms: Vec<AtomicI64>,
    /// Number of changes of channels, by a checksum of the key. Wraps after 2^32 changes. Each part is allocated on
    /// first use.
    channel_versions: Vec<OnceLock<Vec<AtomicU32>>>,
}

impl Default for ChangeCounters {
    fn default() -> Self {
        let list_versions = (0..ListKind::ALL.len() * usize::from(BUCKETS)).map(|_| AtomicU64::new(0)).collect();
        let last_message_ms = (0..BUCKETS).map(|_| AtomicI64::new(0)).collect();
        Self {
            list_versions,
            last_message_ms,
            channel_versions: (0..VERSION_TABLE_SHAPE.0).map(|_| OnceLock::new()).collect(),
        }
    }
}

impl ChangeCounters {
    fn list_counter(&self, list: ListKind, bucket: Bucket) -> Option<&AtomicU64> {
        self.list_versions.get(list as usize * usize::from(BUCKETS) + usize::from(bucket.index()))
    }

    /// Called after the write, so that a reader that sees the new number also finds the row.
    pub(crate) fn bump_list(&self, list: ListKind, bucket: Bucket) {
        if let Some(count) = self.list_counter(list, bucket) {
            count.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn list_version(&self, list: ListKind, bucket: Bucket) -> u64 {
        self.list_counter(list, bucket).map_or(0, |count| count.load(Ordering::Acquire))
    }

    /// Called after the write, like [`ChangeCounters::bump_list`].
    pub(crate) fn record_message_time(&self, bucket: Bucket, time_ms: i64) {
        if let Some(newest) = self.last_message_ms.get(usize::from(bucket.index())) {
            newest.fetch_max(time_ms, Ordering::Release);
        }
    }

    pub(crate) fn last_message_ms(&self, bucket: Bucket) -> i64 {
        self.last_message_ms.get(usize::from(bucket.index())).map_or(0, |newest| newest.load(Ordering::Acquire))
    }

    fn channel_counter(&self, channel: &[u8]) -> Option<&AtomicU32> {
        let checksum = crc32c::crc32c(channel) as usize;
        let part = self.channel_versions.get(checksum / VERSION_TABLE_SHAPE.1 % VERSION_TABLE_SHAPE.0)?;
        part.get_or_init(|| (0..VERSION_TABLE_SHAPE.1).map(|_| AtomicU32::new(0)).collect())
            .get(checksum % VERSION_TABLE_SHAPE.1)
    }

    /// Called after the write, like [`ChangeCounters::bump_list`]. `None`: every channel may have changed.
    pub(crate) fn bump_channel(&self, channel: Option<&[u8]>) {
        match channel {
            Some(key) => {
                if let Some(version) = self.channel_counter(key) {
                    version.fetch_add(1, Ordering::Release);
                }
            }
            None => {
                for version in self.channel_versions.iter().filter_map(OnceLock::get).flatten() {
                    version.fetch_add(1, Ordering::Release);
                }
            }
        }
    }

    pub(crate) fn channel_version(&self, channel: &[u8]) -> u32 {
        self.channel_counter(channel).map_or(0, |version| version.load(Ordering::Acquire))
    }
}
