//! Database of the state machines, without a write-ahead log and with atomic flush.
//!
//! Every call blocks for a memtable insert or a read. A write may block for longer when RocksDB stalls writes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{CompactOptions, FlushOptions, WriteBatch, WriteOptions};
use wk_types::Bucket;

use crate::batch::{Batch, BatchSink};
use crate::cf::Cf;
use crate::change_counters::{ChangeCounters, ListKind};
use crate::damage::{Access, Damage, DamageMonitor, Database};
use crate::dir;
use crate::error::{EngineError, OpenError, StoreError};
use crate::fault::{FaultInjector, IoPoint};
use crate::index_gc::IndexGc;
use crate::keys::{self, ChannelNumber};
use crate::limits::{RANGE_DELETE_COST_BYTES, WRITE_BYTES_PER_S_MIN};
use crate::options::Options;
use crate::rocksdb_options::{self, Db};
use crate::verify::DatabaseFiles;

pub use disk_space::can_hard_link;
pub use read::{Direction, ScanStep};
pub use snapshot::{GroupRows, StagedSnapshot};

mod disk_space;
mod read;
mod snapshot;

/// Sizes of the data database, for metrics. All sizes are estimates of RocksDB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DataStats {
    /// Size of the live files. Unit: bytes.
    pub files_bytes: u64,
    /// Size of the memtables, flushed or not. Unit: bytes.
    pub memtables_bytes: u64,
    /// Estimated number of keys.
    pub keys: u64,
    /// Size of the writes since the last successful flush. Unit: bytes.
    pub unflushed_bytes: u64,
}

struct Inner {
    db: Db,
    path: PathBuf,
    monitor: DamageMonitor,
    faults: Arc<dyn FaultInjector>,
    write_options: WriteOptions,
    unflushed_bytes: AtomicU64,
    index_gc: IndexGc,
    counters: ChangeCounters,
    /// Options for writing table files, in the order of [`Cf::ALL`].
    table_options: Vec<rocksdb::Options>,
    /// [`DataStats::files_bytes`] at the last call of [`DataDb::stats`].
    files_bytes: AtomicU64,
    /// Size of the snapshots of groups that were received from other nodes but are not installed yet. Unit: bytes.
    staged_bytes: AtomicU64,
    /// Disk space for snapshots.
    disk_guard: disk_space::DiskGuard,
    /// Locked for reading while the rows of a group are replaced.
    install_lock: RwLock<()>,
    /// Held during a flush. Each flush starts new write buffers in all column families. If several buffers wait to be
    /// flushed, RocksDB slows down all writes.
    flush_lock: Mutex<()>,
}

/// Data database of a node. Cheap to clone. The files are closed with the last clone.
#[derive(Clone)]
pub struct DataDb {
    inner: Arc<Inner>,
    /// Whether reads fail instead of waiting for the disk.
    is_memory_only: bool,
    /// Whether blocks that are read from files enter the block cache.
    fills_cache: bool,
    /// For each bucket, whether lists and searches cover it. `None`: they cover all.
    scope: Option<Arc<[bool]>>,
}

fn engine_error(path: &Path, error: StoreError) -> OpenError {
    match error {
        StoreError::Damaged(damage) => OpenError::Damaged(damage),
        error => OpenError::Engine { path: path.into(), source: std::io::Error::other(error).into() },
    }
}

impl DataDb {
    /// Opens the database in folder `path`, or creates it if the folder has no rows. RocksDB deletes all table files
    /// that the manifest does not list, so check a database with [`DataDb::open_read_only`] first.
    ///
    /// # Errors
    /// [`OpenError`]: folder, lock, damage, or another version of the key format.
    pub fn open(path: &Path, options: &Options) -> Result<Self, OpenError> {
        let mut db_options = rocksdb_options::data_options(options, path);
        let index_gc = IndexGc::default();
        db_options.create_if_missing(dir::prepare(path)?);
        let db = Db::open_cf_descriptors(&db_options, path, rocksdb_options::data_families(options, &index_gc));
        let this = Self::new(
            db.map_err(|error| dir::diagnose(Database::State, path, error))?,
            index_gc,
            options,
            Access::ReadWrite,
        );
        if !this.check_format()? {
            // The row is durable after the first flush.
            let mut batch = Batch::new();
            batch.put(Cf::Sys, keys::format_version(), keys::FORMAT_VERSION.to_be_bytes());
            this.write(&batch).map_err(|error| engine_error(path, error))?;
        }
        snapshot::remove_orphan_dirs(&this).map_err(|error| engine_error(path, error))?;
        Ok(this)
    }

    /// Opens the database for a check, and changes no file.
    ///
    /// # Errors
    /// See [`DataDb::open`].
    pub fn open_read_only(path: &Path, options: &Options) -> Result<Self, OpenError> {
        let (db_options, families) = rocksdb_options::for_database(Database::State, options, path);
        let db = Db::open_cf_descriptors_read_only(&db_options, path, families, false);
        let db = db.map_err(|error| dir::diagnose(Database::State, path, error))?;
        dir::check_table_sizes(Database::State, &db)?;
        let this = Self::new(db, IndexGc::default(), options, Access::ReadOnly);
        this.check_format().map(|_| this)
    }

    fn new(db: Db, index_gc: IndexGc, options: &Options, access: Access) -> Self {
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        let inner = Inner {
            path: db.path().into(),
            monitor: DamageMonitor::new(Database::State, &db, options, access),
            db,
            faults: Arc::clone(&options.faults),
            write_options,
            unflushed_bytes: AtomicU64::new(0),
            index_gc,
            counters: ChangeCounters::default(),
            table_options: rocksdb_options::table_options(options),
            files_bytes: AtomicU64::new(0),
            staged_bytes: AtomicU64::new(0),
            disk_guard: disk_space::DiskGuard::new(options.disk_reserve_bytes),
            install_lock: RwLock::new(()),
            flush_lock: Mutex::new(()),
        };
        Self { inner: Arc::new(inner), is_memory_only: false, fills_cache: true, scope: None }
    }

    /// Compares the key format of the database with that of this program. Returns false if the database is new.
    fn check_format(&self) -> Result<bool, OpenError> {
        let value = self.get(Cf::Sys, keys::format_version()).map_err(|error| engine_error(self.path(), error))?;
        let version = value.map(|value| value.as_ref().try_into().map(u32::from_be_bytes)).transpose();
        let Ok(version) = version else {
            return Err(OpenError::Damaged(Damage {
                database: Database::State,
                file: self.path().into(),
                cause: "the format version is malformed".into(),
            }));
        };
        match version {
            None => Ok(false),
            Some(keys::FORMAT_VERSION) => Ok(true),
            Some(found) => {
                Err(OpenError::FormatMismatch { path: self.path().into(), found, supported: keys::FORMAT_VERSION })
            }
        }
    }

    pub fn files(&self) -> DatabaseFiles<'_> {
        DatabaseFiles { db: &self.inner.db, monitor: &self.inner.monitor }
    }

    /// Whether a file of this database is known to be damaged.
    pub fn has_damage(&self) -> bool {
        self.inner.monitor.has_damage()
    }

    /// Checks whether a compaction has failed in a way that fails all later writes.
    ///
    /// # Errors
    /// [`StoreError::Write`] with the error of the compaction. The database must be opened again.
    pub fn check_background_error(&self) -> Result<(), StoreError> {
        match self.inner.db.property_int_value("rocksdb.background-errors") {
            // Only a write returns the error.
            Ok(Some(1..)) => self.write(&Batch::new()),
            _ => Ok(()),
        }
    }

    /// Returns a handle for threads that must not block. Reads of rows that are only on disk, and of ranges larger than
    /// [`MEMORY_READ_BYTES_MAX`](crate::limits::MEMORY_READ_BYTES_MAX), fail with [`StoreError::NotInMemory`].
    pub fn memory_only(&self) -> Self {
        Self { is_memory_only: true, ..self.clone() }
    }

    /// Returns a handle for reads of very many rows, which would otherwise evict the rows that other requests need from
    /// the block cache.
    pub fn without_cache_fill(&self) -> Self {
        Self { fills_cache: false, ..self.clone() }
    }

    /// Returns a handle for lists and searches to which other nodes contribute the remaining buckets. It still reads
    /// all rows: the reader has to ask [`DataDb::covers`].
    pub fn with_scope(&self, covers: impl Fn(Bucket) -> bool) -> Self {
        Self { scope: Some(Bucket::all().map(covers).collect()), ..self.clone() }
    }

    /// Whether this handle was made by [`DataDb::with_scope`].
    pub fn has_scope(&self) -> bool {
        self.scope.is_some()
    }

    /// Whether a list or search has to include the rows of a bucket.
    pub fn covers(&self, bucket: Bucket) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.get(usize::from(bucket.index())) == Some(&true))
    }

    /// Writes all changes of `batch` at once. They are visible when this returns, and durable after the next
    /// [`DataDb::flush`].
    ///
    /// # Errors
    /// [`StoreError::Write`]. None of the changes is visible then.
    pub fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        self.check_fault(IoPoint::DataWrite, StoreError::Write)?;
        let mut sink = RocksSink {
            db: self,
            batch: WriteBatch::with_capacity_bytes(batch.bytes() + 16 * batch.len()),
            deleted_ranges: 0,
        };
        batch.replay(&mut sink);
        self.inner
            .db
            .write_opt(sink.batch, &self.inner.write_options)
            .map_err(|error| StoreError::Write(self.write_error(error)))?;
        self.inner
            .unflushed_bytes
            .fetch_add(batch.bytes() as u64 + sink.deleted_ranges * RANGE_DELETE_COST_BYTES, Ordering::Relaxed);
        batch
            .message_times()
            .iter()
            .for_each(|(bucket, time_ms)| self.inner.counters.record_message_time(*bucket, *time_ms));
        batch.changed_lists().iter().for_each(|(list, bucket)| self.inner.counters.bump_list(*list, *bucket));
        let mut has_range = false;
        for key in batch.changed_keys(Cf::Chan) {
            match key {
                Some(_) => self.inner.counters.bump_channel(key),
                None => has_range = true,
            }
        }
        if has_range {
            // Call this only once per batch, because it increments a million counters, and installing a snapshot of a
            // group removes one range per bucket.
            self.inner.counters.bump_channel(None);
        }
        Ok(())
    }

    /// Counter that grows whenever the row with this key in [`Cf::Chan`] changes. Read the counter before the row: the
    /// row is current as long as the counter is unchanged.
    #[must_use]
    pub fn channel_version(&self, channel: &[u8]) -> u32 {
        self.inner.counters.channel_version(channel)
    }

    /// Counter that grows whenever a row of a list is added, removed or moved in a bucket. Read the counter before the
    /// rows: they are current as long as the counter is unchanged.
    pub fn list_version(&self, list: ListKind, bucket: Bucket) -> u64 {
        self.inner.counters.list_version(list, bucket)
    }

    /// Time of the newest message that was stored in a bucket since the database was opened. 0: none was stored. Unit:
    /// ms since 1970.
    pub fn last_message_ms(&self, bucket: Bucket) -> i64 {
        self.inner.counters.last_message_ms(bucket)
    }

    /// Makes all earlier writes durable, in all column families together. Blocks until the data are on disk.
    ///
    /// # Errors
    /// [`StoreError::Flush`]. The durable state is then still the previous one, and consistent.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.check_fault(IoPoint::DataFlush, StoreError::Flush)?;
        let _guard = self.inner.flush_lock.lock();
        let before = self.inner.unflushed_bytes.load(Ordering::Relaxed);
        let trims = self.inner.index_gc.begin_flush();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families: Vec<_> = Cf::ALL.into_iter().map(|cf| self.cf_handle(cf)).collect();
        if let Err(error) = self.inner.db.flush_cfs_opt(&families, &options) {
            self.inner.index_gc.abort_flush(trims);
            return Err(StoreError::Flush(self.write_error(error)));
        }
        self.inner.unflushed_bytes.fetch_sub(before, Ordering::Relaxed);
        self.inner.index_gc.commit_flush(trims);
        Ok(())
    }

    /// Copies the database to the folder `path`, which must not exist, on the same disk. The copy has all earlier
    /// writes. Table files never change, so both databases share them. The copy needs disk space only for files that
    /// this database removes later. Blocks until the data are on disk.
    ///
    /// # Errors
    /// [`StoreError::Flush`]. There is no copy then.
    pub fn checkpoint(&self, path: &Path) -> Result<(), StoreError> {
        // Waits until no group is being replaced, because the copy would lack the table files that are not installed
        // yet.
        let _guard = self.inner.install_lock.write();
        // RocksDB would flush as well, but then the counters would not be updated.
        self.flush()?;
        let create = || Checkpoint::new(&self.inner.db).and_then(|checkpoint| checkpoint.create_checkpoint(path));
        let created = create().or_else(|error| {
            if !error.as_ref().contains("/OPTIONS-") {
                return Err(error);
            }
            // A checkpoint fails if RocksDB's file of options is missing. Changing any option writes that file again.
            // This option belongs to the default column family, which is empty.
            for value in ["true", "false"] {
                self.inner.db.set_options(&[("disable_auto_compactions", value)])?;
            }
            create()
        });
        created.map_err(|error| StoreError::Flush(error.into()))
    }

    /// Replaces [`DataDb::checkpoint`] if a file is missing or unreadable. The copy has only the remaining table
    /// files, so it needs a [`crate::salvage()`].
    ///
    /// # Errors
    /// [`StoreError::Flush`].
    pub fn link_tables(&self, path: &Path) -> Result<(), StoreError> {
        let _guard = self.inner.install_lock.write();
        let db = &self.inner.db;
        db.disable_file_deletions().map_err(|error| StoreError::Flush(error.into()))?;
        let linked = self.link_live_tables(path);
        db.enable_file_deletions().map_err(EngineError::from).and(linked).map_err(StoreError::Flush)
    }

    fn link_live_tables(&self, path: &Path) -> Result<(), EngineError> {
        std::fs::create_dir_all(path)?;
        for table in self.inner.db.live_files()? {
            let [from, to] = [self.path(), path].map(|dir| dir::table_path(dir, &table));
            wk_os::file::ignore_not_found(std::fs::hard_link(from, to))?;
        }
        Ok(())
    }

    /// Records that the messages of a channel below sequence `first_seq` were removed. Call it after writing the batch
    /// that removes them. From the next flush on, compactions drop their index rows.
    pub fn record_trim(&self, bucket: Bucket, channel: ChannelNumber, first_seq: u64) {
        self.inner.index_gc.record_trim(bucket, channel, first_seq);
    }

    /// Rewrites the files with keys in `from..to`, to free the space of removed rows. Blocks until this is done.
    /// Flushes and other compactions continue. Does nothing in a damaged database.
    pub fn compact(&self, cf: Cf, from: &[u8], to: &[u8]) {
        if self.has_damage() {
            return;
        }
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.inner.db.compact_range_cf_opt(self.cf_handle(cf), Some(from), Some(to), &options);
    }

    /// Whether writes wait, or soon will, because flushes and compactions are too slow.
    pub fn is_write_stalled(&self) -> bool {
        let property = |name: &str| self.inner.db.property_int_value(name).ok().flatten().unwrap_or(0);
        let rate = property("rocksdb.actual-delayed-write-rate");
        property("rocksdb.is-write-stopped") != 0 || (1..WRITE_BYTES_PER_S_MIN).contains(&rate)
    }

    /// Size of keys and values written since the last successful flush. Unit: bytes.
    pub fn unflushed_bytes(&self) -> u64 {
        self.inner.unflushed_bytes.load(Ordering::Relaxed)
    }

    /// Sizes, for metrics. Properties without a value count as 0.
    #[must_use]
    pub fn stats(&self) -> DataStats {
        let files_bytes = self.property_sum("rocksdb.live-sst-files-size");
        self.inner.files_bytes.store(files_bytes, Ordering::Relaxed);
        DataStats {
            files_bytes,
            memtables_bytes: self.property_sum("rocksdb.cur-size-all-mem-tables"),
            keys: self.property_sum("rocksdb.estimate-num-keys"),
            unflushed_bytes: self.unflushed_bytes(),
        }
    }

    /// A numeric property of a column family, or 0 if RocksDB does not report it.
    fn property(&self, cf: Cf, name: &str) -> u64 {
        self.inner.db.property_int_value_cf(self.cf_handle(cf), name).ok().flatten().unwrap_or(0)
    }

    fn property_sum(&self, name: &str) -> u64 {
        Cf::ALL.into_iter().map(|cf| self.property(cf, name)).sum()
    }

    /// Size of the files at the last call of [`DataDb::stats`], plus the size of received snapshots that are not
    /// installed yet. Shows the progress of a new node that copies the data. Never blocks. Unit: bytes.
    pub fn stored_and_staged_bytes(&self) -> u64 {
        self.inner.files_bytes.load(Ordering::Relaxed) + self.inner.staged_bytes.load(Ordering::Relaxed)
    }

    /// Estimated size of the files between two keys. Rows in memtables do not count. Unit: bytes.
    pub fn range_bytes(&self, cf: Cf, from: &[u8], to: &[u8]) -> u64 {
        self.inner.db.get_approximate_sizes_cf(self.cf_handle(cf), &[rocksdb::Range::new(from, to)]).into_iter().sum()
    }

    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    fn cf_handle(&self, cf: Cf) -> &rocksdb::ColumnFamily {
        self.inner.db.cf_handle(cf.name()).expect("open creates every family of Cf::ALL")
    }

    fn read_error(&self, error: rocksdb::Error) -> StoreError {
        self.inner.monitor.read_error(&self.inner.db, error)
    }

    fn write_error(&self, error: rocksdb::Error) -> EngineError {
        self.inner.monitor.write_error(&self.inner.db, error)
    }

    fn check_fault(&self, point: IoPoint, wrap: fn(EngineError) -> StoreError) -> Result<(), StoreError> {
        self.inner.faults.check(point).map_err(|error| wrap(error.into()))
    }
}

impl std::fmt::Debug for DataDb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DataDb").field("path", &self.inner.path).finish_non_exhaustive()
    }
}

struct RocksSink<'a> {
    db: &'a DataDb,
    batch: WriteBatch,
    /// Number of message ranges that the batch removes.
    deleted_ranges: u64,
}

impl BatchSink for RocksSink<'_> {
    fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.batch.put_cf(self.db.cf_handle(cf), key, value);
    }

    fn delete(&mut self, cf: Cf, key: &[u8]) {
        self.batch.delete_cf(self.db.cf_handle(cf), key);
    }

    fn delete_range(&mut self, cf: Cf, from: &[u8], to: &[u8]) {
        self.deleted_ranges += u64::from(cf == Cf::Msg);
        self.batch.delete_range_cf(self.db.cf_handle(cf), from, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_deletes_count_towards_flush_threshold() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        (0..2048_u64).for_each(|n| batch.delete_range(Cf::Msg, n.to_be_bytes(), (n + 1).to_be_bytes()));
        db.write(&batch).unwrap();
        assert!(db.unflushed_bytes() >= crate::limits::FLUSH_THRESHOLD_BYTES);
        db.flush().unwrap();
        assert_eq!(db.unflushed_bytes(), 0);
    }

    #[test]
    fn range_deletes_bump_channel_version_once() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let before = db.channel_version(b"a");
        let mut batch = Batch::new();
        (0_u8..9).for_each(|n| batch.delete_range(Cf::Chan, [n], [n + 1]));
        db.write(&batch).unwrap();
        assert_eq!(db.channel_version(b"a"), before + 1);
    }

    #[test]
    fn too_many_level0_files_report_write_stall() {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        assert!(!db.is_write_stalled());
        let set = |options: &[(&str, &str)]| db.inner.db.set_options_cf(db.cf_handle(Cf::Meta), options).unwrap();
        set(&[("disable_auto_compactions", "true")]);
        for number in 0_u8..3 {
            let mut batch = Batch::new();
            batch.put(Cf::Meta, [number], b"row");
            db.write(&batch).unwrap();
            db.flush().unwrap();
        }
        // Compactions are needed, but none runs.
        db.inner.db.cancel_all_background_work(true);
        set(&[
            ("level0_file_num_compaction_trigger", "2"),
            ("level0_slowdown_writes_trigger", "2"),
            ("level0_stop_writes_trigger", "3"),
        ]);
        set(&[("disable_auto_compactions", "false")]);
        assert!(db.is_write_stalled(), "the next write would wait for a compaction");
        set(&[("level0_stop_writes_trigger", "36"), ("level0_slowdown_writes_trigger", "20")]);
        assert!(!db.is_write_stalled());
    }

    #[test]
    fn indexes_and_filters_stay_within_the_cache() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new(64 << 10);
        let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        let db = DataDb::open(dir.path(), &options).unwrap();
        let mut batch = Batch::new();
        (0..300_000).for_each(|number| batch.put(Cf::Meta, key(number), b"row"));
        db.write(&batch).unwrap();
        db.flush().unwrap();
        for number in (0..300_000).step_by(499) {
            // A row whose index or filter is not cached must not look absent.
            assert!(!matches!(db.memory_only().get(Cf::Meta, key(number)), Ok(None)));
            assert!(!matches!(db.memory_only().range(Cf::Meta, key(number), [0xff; 9], Direction::Forward, 1),
                    Ok(rows) if rows.is_empty()));
            assert!(db.get(Cf::Meta, key(number)).unwrap().is_some());
        }
        let reader_bytes = db
            .inner
            .db
            .property_int_value_cf(db.cf_handle(Cf::Meta), "rocksdb.estimate-table-readers-mem")
            .unwrap()
            .unwrap();
        let used = reader_bytes + options.cache.get_usage() as u64;
        assert!(used < 128 << 10, "{used} bytes are used, and the filter alone has 375,000");
    }

    #[test]
    fn the_manifest_has_a_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let _db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let files = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        let options = files.filter(|path| path.to_string_lossy().contains("/OPTIONS-")).max().unwrap();
        assert!(std::fs::read_to_string(options).unwrap().contains("max_manifest_file_size=4194304"));
    }
}
