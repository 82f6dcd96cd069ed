//! Sends all rows of a raft group to another node, where this snapshot replaces the old rows (`storage.md` §3).
//!
//! A small snapshot stays in memory, and is installed as one batch. A larger one is written to table files in a folder
//! of its own, and installed in steps: a marker records that the group is being replaced, the old rows are removed, and
//! the files are added. The last batch writes the applied record and removes the marker. If the process ends in
//! between, [`GroupRows::resume_install`] finds the marker and repeats these steps. The files are kept until the marker
//! is removed.
//!
//! The files are added a few at a time. RocksDB has to merge them, because their keys lie between those of other
//! groups, and it would stop all writes if too many waited. A folder without a marker belongs to an incomplete
//! snapshot, and the next start removes it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use rocksdb::{IngestExternalFileOptions, ReadOptions, SstFileWriter};
use wk_types::Bucket;

use super::disk_space::can_hard_link;
use super::{DataDb, Direction};
use crate::batch::Batch;
use crate::cf::Cf;
use crate::change_counters::ListKind;
use crate::error::StoreError;
use crate::fault::IoPoint;
use crate::keys::{self, GroupId, SysKind};
use crate::limits::{
    INGEST_BATCH_TABLES, INGEST_LEVEL0_FILES_MAX, INGEST_POLL_INTERVAL, INGEST_WAIT_TIMEOUT, SNAPSHOT_FRAME_BYTES,
    SNAPSHOT_INLINE_BYTES_MAX, SNAPSHOT_TABLE_BYTES,
};

/// Version of the marker, and of the rows in it.
const VERSION: u8 = 1;
/// Prefix of folders with table files of a snapshot. They are in the folder of the database.
const STAGING_PREFIX: &str = "copy-";

/// Range of rows in one column family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct KeyRange {
    cf: Cf,
    from: Vec<u8>,
    to: Vec<u8>,
}

#[derive(Debug)]
struct GroupRanges {
    db: DataDb,
    group: GroupId,
    /// Sorted in the order in which rows are sent.
    key_ranges: Vec<KeyRange>,
    buckets: Vec<Bucket>,
    inline_bytes_max: usize,
}

/// All rows of one group, except its *applied record*: the row with the last applied log id and the membership. Cheap
/// to clone.
#[derive(Debug, Clone)]
pub struct GroupRows {
    inner: Arc<GroupRanges>,
}

/// Rows received from another node that will replace the local rows of a group. They are removed when this value is
/// dropped.
#[derive(Debug, Default)]
pub struct StagedSnapshot {
    inline_rows: Vec<u8>,
    dir: Option<StagingDir>,
}

/// Folder with table files that are not installed yet.
#[derive(Debug)]
struct StagingDir {
    db: DataDb,
    path: PathBuf,
    bytes: u64,
    /// Whether an [`InstallMarker`] refers to the folder. If so, the folder must be kept when the process ends.
    has_marker: bool,
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        self.db.inner.staged_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if !self.has_marker {
            remove_dir(&self.path);
        }
    }
}

/// Removes a folder. If this fails, the next start tries again.
fn remove_dir(dir: &Path) {
    if let Err(err) = fs::remove_dir_all(dir) {
        tracing::warn!(folder = %dir.display(), %err, "files of a snapshot were not removed");
    }
}

/// Removes snapshots that an earlier process had received, but not begun to install.
pub(super) fn remove_orphan_dirs(db: &DataDb) -> Result<(), StoreError> {
    let first = keys::sys(SysKind::PendingInstall, GroupId(0));
    let markers = db.range(Cf::Sys, first, keys::prefix_end(&first[..1]), Direction::Forward, usize::MAX)?;
    let has_marker = |name: &str| {
        markers
            .iter()
            .filter_map(|(_, marker)| InstallMarker::decode(marker))
            .any(|marker| marker.dir == name.as_bytes())
    };
    let files = fs::read_dir(db.path()).map_err(|error| StoreError::Read(error.into()))?;
    for file in files.filter_map(Result::ok) {
        if file.file_name().to_str().is_some_and(|name| name.starts_with(STAGING_PREFIX) && !has_marker(name)) {
            remove_dir(&file.path());
        }
    }
    Ok(())
}

/// Row in a frame: number of the column family, then key and value, each with its length.
struct Row<'a> {
    cf: Cf,
    key: &'a [u8],
    value: &'a [u8],
}

impl<'a> Row<'a> {
    fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(cf_code(self.cf));
        for field in [self.key, self.value] {
            // Each row is smaller than a log entry, so far below 4 GiB.
            out.put_u32(u32::try_from(field.len()).unwrap_or(u32::MAX));
            out.put_slice(field);
        }
    }

    fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let cf = input.split_off_first()?;
        let cf = Cf::ALL.into_iter().find(|known| cf_code(*known) == *cf)?;
        Some(Self { cf, key: read_field(input)?, value: read_field(input)? })
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// Reads bytes that are preceded by their length.
fn read_field<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = input.split_off(..4)?.get_u32();
    input.split_off(..usize::try_from(length).ok()?)
}

/// Decodes all rows of a frame.
fn decode_rows(mut frame: &[u8]) -> impl Iterator<Item = Result<Row<'_>, StoreError>> {
    std::iter::from_fn(move || {
        if frame.is_empty() {
            return None;
        }
        Some(Row::decode(&mut frame).ok_or_else(malformed_error).inspect_err(|_| frame = &[]))
    })
}

fn malformed_error() -> StoreError {
    StoreError::Malformed { what: "snapshot of a group" }
}

/// Number of a column family in a snapshot. It must not change, because the two nodes may run different programs.
const fn cf_code(cf: Cf) -> u8 {
    match cf {
        Cf::Sys => 0,
        Cf::Chan => 1,
        Cf::Msg => 2,
        Cf::Idx => 3,
        Cf::Jrnl => 4,
        Cf::Meta => 5,
    }
}

impl GroupRows {
    /// Describes a group by the key ranges of its rows. `buckets`: buckets to which the rows belong.
    pub fn new(
        db: &DataDb,
        group: GroupId,
        ranges: impl IntoIterator<Item = (Cf, Vec<u8>, Vec<u8>)>,
        buckets: Vec<Bucket>,
    ) -> Self {
        let mut key_ranges: Vec<KeyRange> =
            ranges.into_iter().map(|(cf, from, to)| KeyRange { cf, from, to }).collect();
        key_ranges.sort_by(|a, b| (cf_code(a.cf), &a.from).cmp(&(cf_code(b.cf), &b.from)));
        Self {
            inner: Arc::new(GroupRanges {
                db: db.clone(),
                group,
                key_ranges,
                buckets,
                inline_bytes_max: SNAPSHOT_INLINE_BYTES_MAX,
            }),
        }
    }

    /// Passes a snapshot of all rows to `emit`, in key order, and returns the applied record of the group. If `emit`
    /// returns `false`, this stops, and returns `None`. Writes can go on meanwhile. Blocks until all rows are read.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn export_frames(&self, mut emit: impl FnMut(Bytes) -> bool) -> Result<Option<Bytes>, StoreError> {
        let GroupRanges { db, group, key_ranges, .. } = &*self.inner;
        db.check_fault(IoPoint::Read, StoreError::Read)?;
        let read_error = |error| db.read_error(error);
        let _gc_pause = db.inner.index_gc.freeze();
        let db_snapshot = db.inner.db.snapshot();
        let record =
            db_snapshot.get_cf(db.cf_handle(Cf::Sys), keys::sys(SysKind::Applied, *group)).map_err(read_error)?;
        let mut out = BytesMut::with_capacity(2 * SNAPSHOT_FRAME_BYTES);
        for range in key_ranges {
            let mut read_options = ReadOptions::default();
            read_options.set_iterate_lower_bound(range.from.as_slice());
            read_options.set_iterate_upper_bound(range.to.as_slice());
            read_options.set_total_order_seek(true);
            // Do not evict cached rows that are needed to store and read messages.
            read_options.fill_cache(false);
            let mut iter = db_snapshot.raw_iterator_cf_opt(db.cf_handle(range.cf), read_options);
            iter.seek_to_first();
            while let Some((key, value)) = iter.item() {
                Row { cf: range.cf, key, value }.encode(&mut out);
                if out.len() >= SNAPSHOT_FRAME_BYTES {
                    if !emit(out.split().freeze()) {
                        return Ok(None);
                    }
                    out.reserve(2 * SNAPSHOT_FRAME_BYTES);
                }
                iter.next();
            }
            iter.status().map_err(read_error)?;
        }
        let is_complete = out.is_empty() || emit(out.freeze());
        Ok(if is_complete { record.map(Bytes::from) } else { None })
    }

    /// Receives frames of [`Self::export_frames`] from another node until there are no more. The group itself does not
    /// change yet. Blocks until all frames are received.
    ///
    /// # Errors
    /// [`StoreError`]: the frames are invalid, or there is no disk space. Nothing is kept then.
    pub fn stage_frames(&self, mut next_frame: impl FnMut() -> Option<Bytes>) -> Result<StagedSnapshot, StoreError> {
        if let Some(reason) = self.inner.db.snapshot_refusal() {
            return Err(StoreError::DiskFull { reason });
        }
        let mut stager = SnapshotStager {
            group: &self.inner,
            staged: StagedSnapshot::default(),
            range_index: 0,
            table: None,
            table_count: 0,
            finished_bytes: 0,
        };
        while let Some(frame) = next_frame() {
            for row in decode_rows(&frame) {
                stager.put(&row?)?;
            }
            stager.update_staged_bytes();
        }
        stager.finish()
    }

    /// Replaces the rows of the group and its applied record. Everything is durable when this returns. Blocks until the
    /// data are on disk.
    ///
    /// # Errors
    /// [`StoreError`]: the process must exit. After the restart it continues with [`Self::resume_install`].
    pub fn install(&self, staged: StagedSnapshot, applied_record: &[u8]) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.inner;
        let _guard = db.inner.install_lock.read();
        let mut batch = self.delete_all_batch()?;
        let StagedSnapshot { inline_rows, dir } = staged;
        let Some(mut dir) = dir else {
            self.put_final_rows(&mut batch, &inline_rows, applied_record)?;
            db.write(&batch)?;
            return db.flush();
        };
        let marker = InstallMarker {
            dir: dir.path.file_name().unwrap_or_default().as_encoded_bytes(),
            applied_record,
            inline_rows: &inline_rows,
        };
        batch.put(Cf::Sys, keys::sys(SysKind::PendingInstall, *group), marker.encode());
        dir.has_marker = true;
        db.write(&batch)?;
        db.flush()?;
        self.ingest_tables(&dir.path, &inline_rows, applied_record)
    }

    /// Removes the rows of the group and its applied record. Blocks until that is durable.
    ///
    /// # Errors
    /// [`StoreError`].
    pub fn remove(&self) -> Result<(), StoreError> {
        let GroupRanges { db, group, buckets, .. } = &*self.inner;
        let mut batch = self.delete_all_batch()?;
        batch.delete(Cf::Sys, keys::sys(SysKind::Applied, *group));
        db.write(&batch)?;
        db.flush()?;
        db.inner.index_gc.forget(buckets);
        Ok(())
    }

    /// Whether an earlier process has begun to replace the rows, but has not finished.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn has_pending_install(&self) -> Result<bool, StoreError> {
        self.read_marker().map(|marker| marker.is_some())
    }

    fn read_marker(&self) -> Result<Option<Bytes>, StoreError> {
        self.inner.db.get(Cf::Sys, keys::sys(SysKind::PendingInstall, self.inner.group))
    }

    /// Finishes a replacement that an earlier process has begun, if there is one. Blocks until the data are on disk.
    ///
    /// # Errors
    /// [`StoreError`], also if the files are missing.
    pub fn resume_install(&self) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.inner;
        let Some(marker) = self.read_marker()? else { return Ok(()) };
        let InstallMarker { dir, applied_record, inline_rows } =
            InstallMarker::decode(&marker).ok_or_else(malformed_error)?;
        let dir = db.path().join(std::str::from_utf8(dir).map_err(|_| malformed_error())?);
        if !dir.is_dir() {
            return Err(StoreError::Read(
                io::Error::other(format!("folder {} with the snapshot of a group is missing", dir.display())).into(),
            ));
        }
        tracing::info!(group = group.0, "resuming the installation of a snapshot of a group");
        db.write(&self.delete_all_batch()?)?;
        db.flush()?;
        self.ingest_tables(&dir, inline_rows, applied_record)
    }

    /// Batch that removes all rows. Empty ranges are skipped, because a range tombstone would slow down the
    /// installation of files.
    fn delete_all_batch(&self) -> Result<Batch, StoreError> {
        let GroupRanges { db, key_ranges, .. } = &*self.inner;
        let mut batch = Batch::new();
        for KeyRange { cf, from, to } in key_ranges {
            if !db.range(*cf, from, to, Direction::Forward, 1)?.is_empty() {
                batch.delete_range(*cf, from, to);
            }
        }
        self.mark_lists_changed(&mut batch);
        Ok(batch)
    }

    fn mark_lists_changed(&self, batch: &mut Batch) {
        self.inner
            .buckets
            .iter()
            .for_each(|bucket| ListKind::ALL.into_iter().for_each(|list| batch.mark_list_changed(list, *bucket)));
    }

    fn put_final_rows(&self, batch: &mut Batch, inline_rows: &[u8], record: &[u8]) -> Result<(), StoreError> {
        for row in decode_rows(inline_rows) {
            let Row { cf, key, value } = row?;
            batch.put(cf, key, value);
        }
        batch.put(Cf::Sys, keys::sys(SysKind::Applied, self.inner.group), record);
        self.mark_lists_changed(batch);
        Ok(())
    }

    fn ingest_tables(&self, dir: &Path, inline_rows: &[u8], record: &[u8]) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.inner;
        let write_error = |error: io::Error| StoreError::Write(error.into());
        let paths =
            fs::read_dir(dir).and_then(|files| files.map(|file| Ok(file?.path())).collect::<io::Result<Vec<_>>>());
        let paths = paths.map_err(write_error)?;
        for cf in Cf::ALL {
            let cf_files: Vec<&PathBuf> =
                paths.iter().filter(|path| path.extension().is_some_and(|kind| kind == cf.name())).collect();
            for files in cf_files.chunks(INGEST_BATCH_TABLES) {
                // RocksDB moves the files that it installs. So pass it hard links, and keep the original files in case
                // this must be repeated after a crash.
                let links: io::Result<Vec<PathBuf>> = files.iter().map(|path| link_or_copy(path)).collect();
                db.wait_for_level0_drain(cf);
                db.check_fault(IoPoint::Ingest, StoreError::Write)?;
                let mut options = IngestExternalFileOptions::default();
                options.set_move_files(true);
                let ingested =
                    db.inner.db.ingest_external_file_cf_opts(db.cf_handle(cf), &options, links.map_err(write_error)?);
                ingested.map_err(|error| StoreError::Write(db.write_error(error)))?;
            }
        }
        let mut batch = Batch::new();
        self.put_final_rows(&mut batch, inline_rows, record)?;
        batch.delete(Cf::Sys, keys::sys(SysKind::PendingInstall, *group));
        db.write(&batch)?;
        db.inner.counters.bump_channel(None);
        db.flush()?;
        remove_dir(dir);
        Ok(())
    }
}

impl DataDb {
    /// Waits while a column family has too many level-0 files, because RocksDB would stop all writes. The files of a
    /// snapshot stay in level 0 until a compaction merges them, because their key ranges overlap those of other groups.
    #[expect(clippy::disallowed_methods, reason = "RocksDB gives no notification when a compaction ends")]
    fn wait_for_level0_drain(&self, cf: Cf) {
        let deadline = Instant::now() + INGEST_WAIT_TIMEOUT;
        while self.property(cf, "rocksdb.num-files-at-level0") > INGEST_LEVEL0_FILES_MAX && Instant::now() < deadline {
            thread::sleep(INGEST_POLL_INTERVAL);
        }
    }
}

/// Creates a hard link to a file, or a copy if links are not possible.
fn link_or_copy(path: &Path) -> io::Result<PathBuf> {
    let link = path.with_extension("in");
    match fs::remove_file(&link) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
        _ => {}
    }
    fs::hard_link(path, &link).or_else(|_| fs::copy(path, &link).map(drop))?;
    Ok(link)
}

/// Marker in the database for a group whose rows are being replaced. It has everything that
/// [`GroupRows::resume_install`] needs besides the table files.
struct InstallMarker<'a> {
    dir: &'a [u8],
    applied_record: &'a [u8],
    inline_rows: &'a [u8],
}

impl<'a> InstallMarker<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for field in [self.dir, self.applied_record, self.inline_rows] {
            out.put_u32(u32::try_from(field.len()).unwrap_or(u32::MAX));
            out.put_slice(field);
        }
        out
    }

    fn decode(mut input: &'a [u8]) -> Option<Self> {
        if *input.split_off_first()? != VERSION {
            return None;
        }
        let marker = Self {
            dir: read_field(&mut input)?,
            applied_record: read_field(&mut input)?,
            inline_rows: read_field(&mut input)?,
        };
        input.is_empty().then_some(marker)
    }
}

struct TableFile<'a> {
    writer: SstFileWriter<'a>,
    cf: Cf,
    bytes: usize,
}

/// Receives the rows of a snapshot.
struct SnapshotStager<'a> {
    group: &'a GroupRanges,
    staged: StagedSnapshot,
    /// Index of the key range that contains the last received row.
    range_index: usize,
    table: Option<TableFile<'a>>,
    table_count: u32,
    /// Size of the completed files. Unit: bytes.
    finished_bytes: u64,
}

impl<'a> SnapshotStager<'a> {
    fn put(&mut self, row: &Row<'_>) -> Result<(), StoreError> {
        let contains_row =
            |range: &KeyRange| range.cf == row.cf && range.from.as_slice() <= row.key && row.key < range.to.as_slice();
        self.range_index +=
            self.group.key_ranges.iter().skip(self.range_index).position(contains_row).ok_or_else(malformed_error)?;
        if self.staged.dir.is_none() && self.staged.inline_rows.len() + row.bytes() > self.group.inline_bytes_max {
            self.spill_to_tables()?;
        }
        if self.staged.dir.is_none() || row.cf == Cf::Sys {
            row.encode(&mut self.staged.inline_rows);
            return Ok(());
        }
        if self.table.as_ref().is_some_and(|table| table.cf != row.cf || table.bytes >= SNAPSHOT_TABLE_BYTES) {
            self.finish_table()?;
        }
        let table = match &mut self.table {
            Some(table) => table,
            None => {
                let new_table = self.begin_table(row.cf)?;
                self.table.insert(new_table)
            }
        };
        table.bytes += row.bytes();
        table.writer.put(row.key, row.value).map_err(|error| StoreError::Write(error.into()))
    }

    /// Begins to write table files, because the snapshot is too large for memory. The rows received so far are written
    /// first.
    fn spill_to_tables(&mut self) -> Result<(), StoreError> {
        let db = &self.group.db;
        let group = self.group.group;
        let mut names = (0_u32..).map(|suffix| db.path().join(format!("{STAGING_PREFIX}{group}.{suffix}")));
        let path = names.find(|path| !path.exists()).ok_or_else(malformed_error)?;
        fs::create_dir(&path).map_err(|error| StoreError::Write(error.into()))?;
        self.staged.dir = Some(StagingDir { db: db.clone(), path, bytes: 0, has_marker: false });
        let inline_rows = std::mem::take(&mut self.staged.inline_rows);
        let range_index = std::mem::take(&mut self.range_index);
        for row in decode_rows(&inline_rows) {
            self.put(&row?)?;
        }
        self.range_index = range_index;
        Ok(())
    }

    fn begin_table(&mut self, cf: Cf) -> Result<TableFile<'a>, StoreError> {
        let group = self.group;
        group.db.ensure_space_for(SNAPSHOT_TABLE_BYTES as u64)?;
        // The options are in the order of `Cf::ALL`.
        let options = group.db.inner.table_options.get(cf as usize).ok_or_else(malformed_error)?;
        let dir = self.staged.dir.as_ref().map(|dir| dir.path.as_path()).unwrap_or(group.db.path());
        self.table_count += 1;
        let writer = SstFileWriter::create(options);
        let opened = writer.open(dir.join(format!("{:06}.{}", self.table_count, cf.name())));
        opened.map_err(|error| StoreError::Write(error.into()))?;
        Ok(TableFile { writer, cf, bytes: 0 })
    }

    fn finish_table(&mut self) -> Result<(), StoreError> {
        let Some(mut table) = self.table.take() else { return Ok(()) };
        table.writer.finish().map_err(|error| StoreError::Write(error.into()))?;
        self.finished_bytes += table.writer.file_size();
        Ok(())
    }

    /// Updates the size of the received data.
    fn update_staged_bytes(&mut self) {
        if let Some(dir) = &mut self.staged.dir {
            let bytes = self.finished_bytes + self.table.as_ref().map_or(0, |table| table.writer.file_size());
            // The estimated size of an open file may decrease.
            dir.db.inner.staged_bytes.fetch_add(bytes.saturating_sub(dir.bytes), Ordering::Relaxed);
            dir.bytes = dir.bytes.max(bytes);
        }
    }

    fn finish(mut self) -> Result<StagedSnapshot, StoreError> {
        self.finish_table()?;
        if let Some(dir) = &self.staged.dir {
            // Each file was synced when it was completed, but its name was not.
            let synced = [dir.path.as_path(), self.group.db.path()]
                .into_iter()
                .try_for_each(|path| fs::File::open(path)?.sync_all());
            synced.map_err(|error| StoreError::Write(error.into()))?;
            if !can_hard_link(self.group.db.path(), &dir.path) {
                // In this case RocksDB copies the files when it installs them, so more space is needed.
                self.group.db.ensure_space_for(self.finished_bytes)?;
            }
        }
        Ok(self.staged)
    }
}

#[cfg(test)]
mod tests;
