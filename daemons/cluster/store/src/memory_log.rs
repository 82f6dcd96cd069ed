//! In-memory log database for tests. In a simulated crash it loses data that were not synced.
//!
//! Reads see all writes. [`MemoryLog::crash`] returns the log that a restarted process would find: all synced data,
//! plus as many of the oldest unsynced batches as the caller chooses. A real device also keeps a prefix of the unsynced
//! writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::fault::{FaultInjector, IoPoint, NoFaults};
use crate::keys::GroupId;
use crate::log::{Durability, LogBackend, LogBounds, LogWrite, MetaTag};

#[derive(Debug, Default, Clone)]
struct State {
    entries: BTreeMap<(GroupId, u64), Bytes>,
    meta: BTreeMap<(GroupId, MetaTag), Bytes>,
}

impl State {
    fn apply(&mut self, write: &LogWrite) {
        if let Some(range) = &write.remove {
            let keys: Vec<_> =
                self.entries.range((write.group, range.start)..(write.group, range.end)).map(|(key, _)| *key).collect();
            for key in keys {
                self.entries.remove(&key);
            }
        }
        for (index, value) in &write.entries {
            self.entries.insert((write.group, *index), value.clone());
        }
        for (tag, value) in &write.meta {
            if value.is_empty() {
                self.meta.remove(&(write.group, *tag));
            } else {
                self.meta.insert((write.group, *tag), value.clone());
            }
        }
    }
}

#[derive(Debug, Default)]
struct Inner {
    durable: State,
    visible: State,
    unsynced: Vec<Vec<LogWrite>>,
    syncs: u64,
}

/// In-memory log with the crash behaviour of a write-ahead log. Clones share it.
#[derive(Debug, Clone)]
pub struct MemoryLog {
    inner: Arc<Mutex<Inner>>,
    faults: Arc<dyn FaultInjector>,
}

impl Default for MemoryLog {
    fn default() -> Self {
        Self::new(Arc::new(NoFaults))
    }
}

impl MemoryLog {
    /// Creates an empty log with fault injection.
    pub fn new(faults: Arc<dyn FaultInjector>) -> Self {
        Self { inner: Arc::default(), faults }
    }

    /// Number of batches that were written but not synced.
    #[must_use]
    pub fn unsynced_batches(&self) -> usize {
        self.inner.lock().unsynced.len()
    }

    /// Number of synced writes.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        self.inner.lock().syncs
    }

    /// The log after a crash: the synced state, and the first `unsynced_kept` unsynced batches. The original log does
    /// not change.
    #[must_use]
    pub fn crash(&self, unsynced_kept: usize) -> Self {
        let inner = self.inner.lock();
        let mut state = inner.durable.clone();
        for write in inner.unsynced.iter().take(unsynced_kept).flatten() {
            state.apply(write);
        }
        let inner = Inner { durable: state.clone(), visible: state, unsynced: Vec::new(), syncs: 0 };
        Self { inner: Arc::new(Mutex::new(inner)), faults: Arc::new(NoFaults) }
    }

    fn check_fault(&self, point: IoPoint, wrap: fn(crate::EngineError) -> StoreError) -> Result<(), StoreError> {
        self.faults.check(point).map_err(|error| wrap(error.into()))
    }
}

impl LogBackend for MemoryLog {
    fn write(&self, writes: &[&LogWrite], durability: Durability) -> Result<(), StoreError> {
        self.check_fault(IoPoint::LogWrite, StoreError::Write)?;
        let mut inner = self.inner.lock();
        for write in writes {
            inner.visible.apply(write);
        }
        inner.unsynced.push(writes.iter().map(|write| (*write).clone()).collect());
        if durability == Durability::Synced {
            self.check_fault(IoPoint::LogSync, StoreError::Sync)?;
            inner.durable = inner.visible.clone();
            inner.unsynced.clear();
            inner.syncs += 1;
        }
        Ok(())
    }

    fn entries(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let mut entries = Vec::new();
        if from >= to {
            return Ok(entries);
        }
        let inner = self.inner.lock();
        let mut bytes = 0;
        for ((_, index), value) in inner.visible.entries.range((group, from)..(group, to)) {
            bytes += value.len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push((*index, value.clone()));
        }
        Ok(entries)
    }

    fn bounds(&self, group: GroupId, from: u64) -> Result<Option<LogBounds>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let inner = self.inner.lock();
        let mut range = inner.visible.entries.range((group, from)..(group, u64::MAX)).map(|((_, index), _)| *index);
        let first = range.next();
        Ok(first.map(|first| LogBounds { first, last: range.next_back().unwrap_or(first) }))
    }

    fn meta(&self, group: GroupId, tag: MetaTag) -> Result<Option<Bytes>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        Ok(self.inner.lock().visible.meta.get(&(group, tag)).cloned())
    }

    fn bytes_since(&self, group: GroupId, from: u64) -> u64 {
        let inner = self.inner.lock();
        inner.visible.entries.range((group, from)..(group, u64::MAX)).map(|(_, value)| value.len() as u64).sum()
    }
}
