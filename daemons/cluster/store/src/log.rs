//! Interface between the log writer and the database of the raft logs. Entries and meta values are opaque bytes here.

use bytes::Bytes;

use crate::error::StoreError;
use crate::keys::GroupId;

/// Meta values of a group. The numbers are on disk, so they must never be reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum MetaTag {
    /// Term and candidate of this node's last vote.
    Vote = 1,
    /// Last known committed log id, written lazily.
    Committed = 2,
    /// Last purged log id.
    Purged = 3,
    /// Known defects of this node's replica of the group.
    Defects = 4,
    /// Only for group 0: a time later than the timestamp of every existing message id. After a downgrade, the earlier
    /// release creates new ids from this time on. Unit: ms since 1970.
    IdCeiling = 16,
    /// Only for group 0: leases of processes that create message ids.
    IdLanes = 17,
}

impl MetaTag {
    /// All tags.
    pub const ALL: [Self; 6] =
        [Self::Vote, Self::Committed, Self::Purged, Self::Defects, Self::IdCeiling, Self::IdLanes];
}

/// Change to the log of one group. The parts are applied in this order: `remove`, `entries`, `meta`.
#[derive(Debug, Clone)]
pub struct LogWrite {
    pub group: GroupId,
    /// Range of indices to remove: `n..u64::MAX` for a truncation, `0..n` for a purge.
    pub remove: Option<std::ops::Range<u64>>,
    /// Entries to write, with their indices.
    pub entries: Vec<(u64, Bytes)>,
    /// Meta values to write. An empty value removes the row.
    pub meta: Vec<(MetaTag, Bytes)>,
    /// Whether the change must be synced before its callback runs. A lazy change is written with the next synced one,
    /// or after [`crate::limits::WRITER_LAZY_DELAY_MAX`].
    pub durability: Durability,
}

/// Time at which a log change must be on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Before the callback runs.
    Synced,
    /// Later, together with other changes. Losing it in a crash is harmless.
    Lazy,
}

impl LogWrite {
    /// Creates an empty change of `group`.
    pub fn new(group: GroupId, durability: Durability) -> Self {
        Self { group, remove: None, entries: Vec::new(), meta: Vec::new(), durability }
    }

    /// Total size of keys and values. Unit: bytes.
    pub fn bytes(&self) -> usize {
        let entries: usize = self.entries.iter().map(|(_, value)| value.len() + 12).sum();
        let meta: usize = self.meta.iter().map(|(_, value)| value.len() + 5).sum();
        entries + meta + if self.remove.is_some() { 24 } else { 0 }
    }
}

/// Called on the writer thread with the outcome: after the change was written (and synced), or after the writer has
/// stopped. Must not block.
pub type LogCallback = Box<dyn FnOnce(Result<(), StoreError>) + Send>;

/// Change in the queue of the writer, with its callback.
pub struct LogItem {
    pub write: LogWrite,
    /// Called with the outcome.
    pub done: Option<LogCallback>,
}

impl std::fmt::Debug for LogItem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogItem").field("write", &self.write).finish_non_exhaustive()
    }
}

/// Range of the stored entries of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    pub first: u64,
    pub last: u64,
}

/// Stores the logs of all groups. Implemented by [`crate::RaftDb`], and for tests by [`crate::MemoryLog`].
pub trait LogBackend: Send + Sync + std::fmt::Debug + 'static {
    /// Writes all changes as one atomic batch. With [`Durability::Synced`] they are on disk when this returns. Only the
    /// writer thread calls this.
    ///
    /// # Errors
    /// [`StoreError::Write`], [`StoreError::Sync`]: the outcome is unknown, and the process must end.
    fn write(&self, writes: &[&LogWrite], durability: Durability) -> Result<(), StoreError>;

    /// Entries with `from <= index < to`, in order. Their total size is at most `bytes_max`, but the first entry is
    /// always returned.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    fn entries(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StoreError>;

    /// Smallest and largest stored index, not below `from`. `None`: there are no entries. `from` allows the database to
    /// skip purged entries.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    fn bounds(&self, group: GroupId, from: u64) -> Result<Option<LogBounds>, StoreError>;

    /// Meta value of a group.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    fn meta(&self, group: GroupId, tag: MetaTag) -> Result<Option<Bytes>, StoreError>;

    /// Approximate size of all entries from this index on. Called when a group opens. Unit: bytes.
    fn bytes_since(&self, group: GroupId, from: u64) -> u64;
}
