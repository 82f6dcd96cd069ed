//! Options for opening the databases of a node.

use std::sync::Arc;

use rocksdb::{Cache, WriteBufferManager};

use crate::damage::{Damage, DamageHandler};
use crate::fault::{FaultInjector, NoFaults};
use crate::limits::{BACKGROUND_BYTES_PER_S, BACKGROUND_JOBS_RANGE, RAFT_WRITE_BUFFER_BYTES, WRITE_BUFFERS_BYTES};

/// Options of both databases of one node. Clones share the block cache and the budget of the write buffers.
#[derive(Clone)]
pub struct Options {
    /// Number of threads for flushes and compactions.
    pub background_jobs: i32,
    /// Rate limit for flushes and compactions of `datadb`. Unit: bytes per second.
    pub background_bytes_per_s: i64,
    /// Disk space that snapshots of groups leave free for `datadb`. Unit: bytes.
    pub disk_reserve_bytes: u64,
    /// Size of a write buffer of `raftdb`. Each full one begins a new log file. Unit: bytes.
    pub log_buffer_bytes: usize,
    /// Names the part of the raft log whose loss the operator accepts, with the `accept_token` of
    /// [`crate::OpenError::LogLoss`]. Empty: no loss is accepted.
    pub accepted_loss: String,
    /// Damage that an earlier process has found. No compaction reads these files.
    pub known_damage: Vec<Damage>,
    pub on_damage: DamageHandler,
    /// Fault injection. [`NoFaults`] outside of tests.
    pub faults: Arc<dyn FaultInjector>,
    pub(crate) cache: Cache,
    pub(crate) write_buffers: WriteBufferManager,
}

impl Options {
    /// Creates options with a block cache of `cache_bytes` for `datadb`.
    pub fn new(cache_bytes: usize) -> Self {
        Self {
            background_jobs: background_jobs(std::thread::available_parallelism().map_or(1, usize::from)),
            background_bytes_per_s: BACKGROUND_BYTES_PER_S,
            disk_reserve_bytes: 0,
            log_buffer_bytes: RAFT_WRITE_BUFFER_BYTES,
            accepted_loss: String::new(),
            known_damage: Vec::new(),
            on_damage: Arc::new(|_| {}),
            faults: Arc::new(NoFaults),
            cache: Cache::new_lru_cache(cache_bytes),
            write_buffers: WriteBufferManager::new_write_buffer_manager(WRITE_BUFFERS_BYTES, false),
        }
    }

    /// Sets the memory for unflushed rows of both databases. Above this size RocksDB flushes early. Unit: bytes.
    #[must_use]
    pub fn with_write_buffers(mut self, bytes: usize) -> Self {
        self.write_buffers = WriteBufferManager::new_write_buffer_manager(bytes, false);
        self
    }

    /// Sets the fault injection.
    #[must_use]
    pub fn with_faults(mut self, faults: Arc<dyn FaultInjector>) -> Self {
        self.faults = faults;
        self
    }
}

impl Default for Options {
    /// A block cache of 64 MiB, without faults.
    fn default() -> Self {
        Self::new(64 << 20)
    }
}

/// Half of the cores, so that the other half can serve requests.
fn background_jobs(cores: usize) -> i32 {
    i32::try_from(cores / 2).unwrap_or(i32::MAX).clamp(BACKGROUND_JOBS_RANGE.0, BACKGROUND_JOBS_RANGE.1)
}

impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("background_jobs", &self.background_jobs)
            .field("background_bytes_per_s", &self.background_bytes_per_s)
            .field("cache_bytes_used", &self.cache.get_usage())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_jobs_scale_with_cores() {
        assert_eq!([1, 2, 4, 8, 16, 64].map(background_jobs), [2, 2, 2, 4, 8, 8]);
    }
}
