//! Log database: raft entries, votes and purge positions of all groups.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rocksdb::{FlushOptions, ReadOptions, WriteBatch, WriteOptions};

use crate::damage::{Access, DamageMonitor, Database};
use crate::dir;
use crate::error::{OpenError, StoreError};
use crate::fault::{FaultInjector, IoPoint};
use crate::keys::{self, GroupId};
use crate::log::{Durability, LogBackend, LogBounds, LogWrite, MetaTag};
use crate::options::Options;
use crate::recovery;
use crate::rocksdb_options::{self, Db};
use crate::verify::DatabaseFiles;

/// Sizes of the log database, for metrics. Estimates of RocksDB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Size of the live files. Unit: bytes.
    pub files_bytes: u64,
    /// Size of the memtables. Unit: bytes.
    pub memtables_bytes: u64,
}

struct Inner {
    db: Db,
    monitor: DamageMonitor,
    faults: Arc<dyn FaultInjector>,
}

/// Log database of a node. Cheap to clone. The files are closed with the last clone.
#[derive(Clone)]
pub struct RaftDb {
    inner: Arc<Inner>,
}

impl RaftDb {
    /// Opens the database in folder `path`, or creates it if the folder has no rows. Replays its write-ahead log. An
    /// incomplete record at the end, as after a power failure, is removed.
    ///
    /// # Errors
    /// [`OpenError`]: folder, lock, corruption, or [`OpenError::LogLoss`].
    pub fn open(path: &Path, options: &Options) -> Result<Self, OpenError> {
        dir::prepare(path)?;
        Ok(Self::new(recovery::open(path, options)?, options, Access::ReadWrite))
    }

    /// Opens the database for a check, and changes no file. No loss counts as accepted.
    ///
    /// # Errors
    /// See [`RaftDb::open`]. A folder without a log is an [`OpenError::LogLoss`].
    pub fn open_read_only(path: &Path, options: &Options) -> Result<Self, OpenError> {
        Ok(Self::new(recovery::open_read_only(path, options)?, options, Access::ReadOnly))
    }

    fn new(db: Db, options: &Options, access: Access) -> Self {
        let monitor = DamageMonitor::new(Database::Log, &db, options, access);
        Self { inner: Arc::new(Inner { db, monitor, faults: Arc::clone(&options.faults) }) }
    }

    pub fn files(&self) -> DatabaseFiles<'_> {
        DatabaseFiles { db: &self.inner.db, monitor: &self.inner.monitor }
    }

    /// Creates the error for a log in folder `path` that is missing or ends too early. `what`: description of the
    /// problem.
    pub fn missing_log_error(path: &Path, what: String) -> OpenError {
        recovery::missing_log_error(path, what)
    }

    /// Whether the operator has accepted the loss of a part of the log in folder `path`, now or at an earlier start.
    pub fn is_loss_accepted(path: &Path, options: &Options) -> bool {
        recovery::is_loss_accepted(path, options)
    }

    /// Groups that have a vote, a purge position or a committed id, in ascending order. These are the groups with data
    /// on this node.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn groups(&self) -> Result<Vec<GroupId>, StoreError> {
        let mut groups = Vec::new();
        let mut iter = self.inner.db.raw_iterator_cf(self.cf_handle(rocksdb_options::RAFT_META_CF));
        iter.seek_to_first();
        while let Some(key) = iter.key() {
            let (group, _) = keys::raft_meta_decode(key).ok_or(StoreError::Malformed { what: "raft meta key" })?;
            if groups.last() != Some(&group) {
                groups.push(group);
            }
            iter.next();
        }
        iter.status().map_err(|error| self.read_error(error))?;
        Ok(groups)
    }

    /// Flushes memtables to files, so that the next start has no write-ahead log to replay. Blocks until the data are
    /// on disk.
    ///
    /// # Errors
    /// [`StoreError::Flush`]. The write-ahead log still has all data then.
    pub fn flush(&self) -> Result<(), StoreError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families = [self.cf_handle(rocksdb_options::LOG_CF), self.cf_handle(rocksdb_options::RAFT_META_CF)];
        self.inner.db.flush_cfs_opt(&families, &options).map_err(|error| StoreError::Flush(self.write_error(error)))
    }

    pub fn stats(&self) -> LogStats {
        LogStats {
            files_bytes: self.property_sum("rocksdb.live-sst-files-size"),
            memtables_bytes: self.property_sum("rocksdb.cur-size-all-mem-tables"),
        }
    }

    /// Sum of a numeric property over both column families.
    fn property_sum(&self, name: &str) -> u64 {
        let mut sum = 0;
        for family in [rocksdb_options::LOG_CF, rocksdb_options::RAFT_META_CF] {
            sum += self.inner.db.property_int_value_cf(self.cf_handle(family), name).ok().flatten().unwrap_or(0);
        }
        sum
    }

    fn cf_handle(&self, name: &str) -> &rocksdb::ColumnFamily {
        self.inner.db.cf_handle(name).expect("open creates both families")
    }

    fn read_error(&self, error: rocksdb::Error) -> StoreError {
        self.inner.monitor.read_error(&self.inner.db, error)
    }

    fn write_error(&self, error: rocksdb::Error) -> crate::EngineError {
        self.inner.monitor.write_error(&self.inner.db, error)
    }

    fn check_fault(&self, point: IoPoint, wrap: fn(crate::EngineError) -> StoreError) -> Result<(), StoreError> {
        self.inner.faults.check(point).map_err(|error| wrap(error.into()))
    }

    fn range_options(group: GroupId, from: u64, to: u64) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(keys::log(group, from));
        options.set_iterate_upper_bound(keys::log(group, to));
        options
    }
}

impl LogBackend for RaftDb {
    fn write(&self, writes: &[&LogWrite], durability: Durability) -> Result<(), StoreError> {
        self.check_fault(IoPoint::LogWrite, StoreError::Write)?;
        let bytes: usize = writes.iter().map(|write| write.bytes()).sum();
        let mut batch = WriteBatch::with_capacity_bytes(bytes + 16 * writes.len());
        let log_cf = self.cf_handle(rocksdb_options::LOG_CF);
        let meta_cf = self.cf_handle(rocksdb_options::RAFT_META_CF);
        for write in writes {
            if let Some(range) = &write.remove {
                batch.delete_range_cf(log_cf, keys::log(write.group, range.start), keys::log(write.group, range.end));
            }
            for (index, value) in &write.entries {
                batch.put_cf(log_cf, keys::log(write.group, *index), value);
            }
            for (tag, value) in &write.meta {
                let key = keys::raft_meta(write.group, *tag as u8);
                if value.is_empty() { batch.delete_cf(meta_cf, key) } else { batch.put_cf(meta_cf, key, value) }
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(durability == Durability::Synced);
        self.inner.db.write_opt(batch, &options).map_err(|error| StoreError::Write(self.write_error(error)))?;
        match durability {
            Durability::Synced => self.check_fault(IoPoint::LogSync, StoreError::Sync),
            Durability::Lazy => Ok(()),
        }
    }

    fn entries(&self, group: GroupId, from: u64, to: u64, bytes_max: usize) -> Result<Vec<(u64, Bytes)>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let mut entries = Vec::new();
        if from >= to {
            return Ok(entries);
        }
        let mut iter = self
            .inner
            .db
            .raw_iterator_cf_opt(self.cf_handle(rocksdb_options::LOG_CF), Self::range_options(group, from, to));
        iter.seek_to_first();
        let mut bytes = 0;
        while let Some((key, value)) = iter.item() {
            let (_, index) = keys::log_decode(key).ok_or(StoreError::Malformed { what: "raft log key" })?;
            bytes += value.len();
            if bytes > bytes_max && !entries.is_empty() {
                return Ok(entries);
            }
            entries.push((index, Bytes::copy_from_slice(value)));
            iter.next();
        }
        iter.status().map_err(|error| self.read_error(error))?;
        Ok(entries)
    }

    fn bounds(&self, group: GroupId, from: u64) -> Result<Option<LogBounds>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let options = Self::range_options(group, from, u64::MAX);
        let mut iter = self.inner.db.raw_iterator_cf_opt(self.cf_handle(rocksdb_options::LOG_CF), options);
        iter.seek_to_first();
        let first = iter.key().and_then(keys::log_decode).map(|(_, index)| index);
        let last = first.and_then(|_| {
            iter.seek_to_last();
            iter.key().and_then(keys::log_decode).map(|(_, index)| index)
        });
        iter.status().map_err(|error| self.read_error(error))?;
        Ok(first.zip(last).map(|(first, last)| LogBounds { first, last }))
    }

    fn meta(&self, group: GroupId, tag: MetaTag) -> Result<Option<Bytes>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let row = self
            .inner
            .db
            .get_pinned_cf(self.cf_handle(rocksdb_options::RAFT_META_CF), keys::raft_meta(group, tag as u8));
        let row = row.map_err(|error| self.read_error(error))?;
        Ok(row.map(|row| Bytes::copy_from_slice(&row)))
    }

    /// The estimate covers only table files. It is complete right after the database is opened, because all entries are
    /// in files then.
    fn bytes_since(&self, group: GroupId, from: u64) -> u64 {
        let from = keys::log(group, from);
        let to = keys::log(group, u64::MAX);
        self.inner
            .db
            .get_approximate_sizes_cf(self.cf_handle(rocksdb_options::LOG_CF), &[rocksdb::Range::new(&from, &to)])
            .into_iter()
            .sum()
    }
}

impl std::fmt::Debug for RaftDb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftDb").field("path", &self.inner.monitor.dir).finish_non_exhaustive()
    }
}
