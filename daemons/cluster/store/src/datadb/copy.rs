//! Sends all rows of a raft group to another node, where this *copy* replaces the old rows (`docs/storage.md` §3).
//!
//! A small copy stays in memory, and is installed as one batch. A larger one is written to table files in a folder of its own, and installed in
//! steps: a mark records that the group is being replaced, the old rows are removed, and the files are added. The last batch writes the applied
//! record and removes the mark. If the process ends in between, [`GroupRows::resume`] finds the mark and repeats these steps. The files are kept
//! until the mark is removed.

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

use super::room::can_link;
use super::{DataDb, Direction};
use crate::batch::Batch;
use crate::cf::Cf;
use crate::error::StoreError;
use crate::fault::IoPoint;
use crate::keys::{self, GroupId, SysKind};
use crate::limits::{
    COPY_FRAME_BYTES, COPY_KEPT_BYTES_MAX, COPY_ROOM_EVERY, COPY_ROOM_FILES, COPY_ROOM_WITHIN, COPY_TABLE_BYTES, COPY_TABLES_AT_ONCE,
};
use crate::listed::Listed;

/// Version of the mark, and of the rows in it.
const VERSION: u8 = 1;
/// Prefix of folders with table files of a copy. They are in the folder of the database.
const FOLDER: &str = "copy-";

/// Range of rows in one column family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    cf: Cf,
    from: Vec<u8>,
    to: Vec<u8>,
}

#[derive(Debug)]
struct GroupRanges {
    db: DataDb,
    group: GroupId,
    /// Sorted in the order in which rows are sent.
    spans: Vec<Span>,
    buckets: Vec<Bucket>,
    kept_max: usize,
}

/// All rows of one group, except its *applied record*: the row with the last applied log id and the membership. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GroupRows {
    place: Arc<GroupRanges>,
}

/// Rows received from another node that will replace the local rows of a group. They are removed when this value is dropped.
#[derive(Debug, Default)]
pub struct Staged {
    kept: Vec<u8>,
    folder: Option<Folder>,
}

/// Folder with table files that are not installed yet.
#[derive(Debug)]
struct Folder {
    db: DataDb,
    path: PathBuf,
    bytes: u64,
    /// Whether a [`Mark`] refers to the folder. If so, the folder must be kept when the process ends.
    marked: bool,
}

impl Drop for Folder {
    fn drop(&mut self) {
        self.db.inner.staged.fetch_sub(self.bytes, Ordering::Relaxed);
        if !self.marked {
            remove(&self.path);
        }
    }
}

/// Removes a folder. If this fails, the next start tries again.
fn remove(folder: &Path) {
    if let Err(err) = fs::remove_dir_all(folder) {
        tracing::warn!(folder = %folder.display(), %err, "files of a copy were not removed");
    }
}

/// Removes copies that an earlier process had received, but not begun to install.
pub(super) fn forget(db: &DataDb) -> Result<(), StoreError> {
    let first = keys::sys(SysKind::Installing, GroupId(0));
    let marks = db.range(Cf::Sys, first, keys::prefix_end(&first[..1]), Direction::Forward, usize::MAX)?;
    let marked = |name: &str| marks.iter().filter_map(|(_, mark)| Mark::decode(mark)).any(|mark| mark.folder == name.as_bytes());
    let files = fs::read_dir(db.path()).map_err(|error| StoreError::Read(error.into()))?;
    for file in files.filter_map(Result::ok) {
        if file.file_name().to_str().is_some_and(|name| name.starts_with(FOLDER) && !marked(name)) {
            remove(&file.path());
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
    fn write(&self, out: &mut impl BufMut) {
        out.put_u8(number(self.cf));
        for part in [self.key, self.value] {
            // Each row is smaller than a log entry, so far below 4 GiB.
            out.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
            out.put_slice(part);
        }
    }

    fn read(from: &mut &'a [u8]) -> Option<Self> {
        let cf = from.split_off_first()?;
        let cf = Cf::ALL.into_iter().find(|known| number(*known) == *cf)?;
        Some(Self { cf, key: part(from)?, value: part(from)? })
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

/// Reads bytes that are preceded by their length.
fn part<'a>(from: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = from.split_off(..4)?.get_u32();
    from.split_off(..usize::try_from(length).ok()?)
}

/// Decodes all rows of a frame.
fn rows(mut frame: &[u8]) -> impl Iterator<Item = Result<Row<'_>, StoreError>> {
    std::iter::from_fn(move || (!frame.is_empty()).then(|| Row::read(&mut frame).ok_or_else(broken).inspect_err(|_| frame = &[])))
}

fn broken() -> StoreError {
    StoreError::Shape { what: "copy of a group" }
}

/// Number of a column family in a copy. It must not change, because the two nodes may run different programs.
const fn number(cf: Cf) -> u8 {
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
    pub fn new(db: &DataDb, group: GroupId, ranges: impl IntoIterator<Item = (Cf, Vec<u8>, Vec<u8>)>, buckets: Vec<Bucket>) -> Self {
        let mut spans: Vec<Span> = ranges.into_iter().map(|(cf, from, to)| Span { cf, from, to }).collect();
        spans.sort_by(|a, b| (number(a.cf), &a.from).cmp(&(number(b.cf), &b.from)));
        Self { place: Arc::new(GroupRanges { db: db.clone(), group, spans, buckets, kept_max: COPY_KEPT_BYTES_MAX }) }
    }

    /// Passes a snapshot of all rows to `frame`, in key order, and returns the applied record of the group. If `frame` returns `false`, this stops,
    /// and returns `None`. Writes can go on meanwhile. Blocks until all rows are read.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn send(&self, mut frame: impl FnMut(Bytes) -> bool) -> Result<Option<Bytes>, StoreError> {
        let GroupRanges { db, group, spans, .. } = &*self.place;
        db.fault(IoPoint::Read, StoreError::Read)?;
        let failed = |error: rocksdb::Error| StoreError::Read(error.into());
        let _frozen = db.inner.garbage.freeze();
        let moment = db.inner.db.snapshot();
        let record = moment.get_cf(db.family(Cf::Sys), keys::sys(SysKind::Applied, *group)).map_err(failed)?;
        let mut out = BytesMut::with_capacity(2 * COPY_FRAME_BYTES);
        for span in spans {
            let mut read = ReadOptions::default();
            read.set_iterate_lower_bound(span.from.as_slice());
            read.set_iterate_upper_bound(span.to.as_slice());
            read.set_total_order_seek(true);
            // Do not evict cached rows that are needed to store and read messages.
            read.fill_cache(false);
            let mut rows = moment.raw_iterator_cf_opt(db.family(span.cf), read);
            rows.seek_to_first();
            while let Some((key, value)) = rows.item() {
                Row { cf: span.cf, key, value }.write(&mut out);
                if out.len() >= COPY_FRAME_BYTES {
                    if !frame(out.split().freeze()) {
                        return Ok(None);
                    }
                    out.reserve(2 * COPY_FRAME_BYTES);
                }
                rows.next();
            }
            rows.status().map_err(failed)?;
        }
        let whole = out.is_empty() || frame(out.freeze());
        Ok(record.filter(|_| whole).map(Bytes::from))
    }

    /// Receives frames of [`Self::send`] from another node until there are no more. The group itself does not change yet. Blocks until all frames are
    /// received.
    ///
    /// # Errors
    /// [`StoreError`]: the frames are invalid, or there is no disk space. Nothing is kept then.
    pub fn receive(&self, mut next: impl FnMut() -> Option<Bytes>) -> Result<Staged, StoreError> {
        if let Some(why) = self.place.db.refuses_copies() {
            return Err(StoreError::Full { why });
        }
        let mut staging = Staging { place: &self.place, staged: Staged::default(), span: 0, table: None, tables: 0, ended: 0 };
        while let Some(frame) = next() {
            for row in rows(&frame) {
                staging.put(&row?)?;
            }
            staging.count();
        }
        staging.finish()
    }

    /// Replaces the rows of the group and its applied record. Everything is durable when this returns. Blocks until the data are on disk.
    ///
    /// # Errors
    /// [`StoreError`]: the process must exit. After the restart it continues with [`Self::resume`].
    pub fn install(&self, staged: Staged, record: &[u8]) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.place;
        let _installs = db.inner.installs.read();
        let mut batch = self.without_rows()?;
        let Staged { kept, folder } = staged;
        let Some(mut folder) = folder else {
            self.put_last(&mut batch, &kept, record)?;
            db.write(&batch)?;
            return db.flush();
        };
        let mark = Mark { folder: folder.path.file_name().unwrap_or_default().as_encoded_bytes(), record, kept: &kept };
        batch.put(Cf::Sys, keys::sys(SysKind::Installing, *group), mark.encode());
        folder.marked = true;
        db.write(&batch)?;
        db.flush()?;
        self.take_in(&folder.path, &kept, record)
    }

    /// Whether an earlier process has begun to replace the rows, but has not finished.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn is_begun(&self) -> Result<bool, StoreError> {
        self.mark().map(|mark| mark.is_some())
    }

    fn mark(&self) -> Result<Option<Bytes>, StoreError> {
        self.place.db.get(Cf::Sys, keys::sys(SysKind::Installing, self.place.group))
    }

    /// Finishes a replacement that an earlier process has begun, if there is one. Blocks until the data are on disk.
    ///
    /// # Errors
    /// [`StoreError`], also if the files are missing.
    pub fn resume(&self) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.place;
        let Some(mark) = self.mark()? else { return Ok(()) };
        let Mark { folder, record, kept } = Mark::decode(&mark).ok_or_else(broken)?;
        let folder = db.path().join(std::str::from_utf8(folder).map_err(|_| broken())?);
        if !folder.is_dir() {
            return Err(StoreError::Read(
                io::Error::other(format!("folder {} with the copy of a group is missing", folder.display())).into(),
            ));
        }
        tracing::info!(group = group.0, "resuming the installation of a copy of a group");
        db.write(&self.without_rows()?)?;
        db.flush()?;
        self.take_in(&folder, kept, record)
    }

    /// Batch that removes all rows. Empty ranges are skipped, because a range tombstone would slow down the installation of files.
    fn without_rows(&self) -> Result<Batch, StoreError> {
        let GroupRanges { db, spans, .. } = &*self.place;
        let mut batch = Batch::new();
        for Span { cf, from, to } in spans {
            if !db.range(*cf, from, to, Direction::Forward, 1)?.is_empty() {
                batch.delete_range(*cf, from, to);
            }
        }
        self.touch(&mut batch);
        Ok(batch)
    }

    fn touch(&self, batch: &mut Batch) {
        self.place.buckets.iter().for_each(|bucket| Listed::ALL.into_iter().for_each(|listed| batch.touch(listed, *bucket)));
    }

    fn put_last(&self, batch: &mut Batch, kept: &[u8], record: &[u8]) -> Result<(), StoreError> {
        for row in rows(kept) {
            let Row { cf, key, value } = row?;
            batch.put(cf, key, value);
        }
        batch.put(Cf::Sys, keys::sys(SysKind::Applied, self.place.group), record);
        self.touch(batch);
        Ok(())
    }

    fn take_in(&self, folder: &Path, kept: &[u8], record: &[u8]) -> Result<(), StoreError> {
        let GroupRanges { db, group, .. } = &*self.place;
        let wrong = |error: io::Error| StoreError::Write(error.into());
        let names = fs::read_dir(folder).and_then(|files| files.map(|file| Ok(file?.path())).collect::<io::Result<Vec<_>>>());
        let names = names.map_err(wrong)?;
        for cf in Cf::ALL {
            let own: Vec<&PathBuf> = names.iter().filter(|path| path.extension().is_some_and(|kind| kind == cf.name())).collect();
            for files in own.chunks(COPY_TABLES_AT_ONCE) {
                // RocksDB moves the files that it installs. So pass it hard links, and keep the original files in case this must be repeated after a
                // crash.
                let links: io::Result<Vec<PathBuf>> = files.iter().map(|path| linked(path)).collect();
                db.await_room(cf);
                db.fault(IoPoint::Ingest, StoreError::Write)?;
                let mut options = IngestExternalFileOptions::default();
                options.set_move_files(true);
                let taken = db.inner.db.ingest_external_file_cf_opts(db.family(cf), &options, links.map_err(wrong)?);
                taken.map_err(|error| StoreError::Write(error.into()))?;
            }
        }
        let mut batch = Batch::new();
        self.put_last(&mut batch, kept, record)?;
        batch.delete(Cf::Sys, keys::sys(SysKind::Installing, *group));
        db.write(&batch)?;
        db.inner.changes.changed(None);
        db.flush()?;
        remove(folder);
        Ok(())
    }
}

impl DataDb {
    /// Waits while a column family has too many level-0 files, because RocksDB would stop all writes. The files of a copy stay in level 0 until a
    /// compaction merges them, because their key ranges overlap those of other groups.
    #[expect(clippy::disallowed_methods, reason = "RocksDB gives no notification when a compaction ends")]
    fn await_room(&self, cf: Cf) {
        let new_files = || self.inner.db.property_int_value_cf(self.family(cf), "rocksdb.num-files-at-level0").ok().flatten().unwrap_or(0);
        let until = Instant::now() + COPY_ROOM_WITHIN;
        while new_files() > COPY_ROOM_FILES && Instant::now() < until {
            thread::sleep(COPY_ROOM_EVERY);
        }
    }
}

/// Creates a hard link to a file, or a copy if links are not possible.
fn linked(path: &Path) -> io::Result<PathBuf> {
    let link = path.with_extension("in");
    match fs::remove_file(&link) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => return Err(err),
        _ => {}
    }
    fs::hard_link(path, &link).or_else(|_| fs::copy(path, &link).map(drop))?;
    Ok(link)
}

/// Mark in the database for a group whose rows are being replaced. It has everything that [`GroupRows::resume`] needs besides the table files.
struct Mark<'a> {
    folder: &'a [u8],
    record: &'a [u8],
    kept: &'a [u8],
}

impl<'a> Mark<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for part in [self.folder, self.record, self.kept] {
            out.put_u32(u32::try_from(part.len()).unwrap_or(u32::MAX));
            out.put_slice(part);
        }
        out
    }

    fn decode(mut from: &'a [u8]) -> Option<Self> {
        (from.split_off_first()? == &VERSION).then_some(())?;
        let mark = Self { folder: part(&mut from)?, record: part(&mut from)?, kept: part(&mut from)? };
        from.is_empty().then_some(mark)
    }
}

struct Table<'a> {
    writer: SstFileWriter<'a>,
    cf: Cf,
    bytes: usize,
}

/// Receives the rows of a copy.
struct Staging<'a> {
    place: &'a GroupRanges,
    staged: Staged,
    /// Index of the key range that contains the last received row.
    span: usize,
    table: Option<Table<'a>>,
    tables: u32,
    /// Size of the completed files. Unit: bytes.
    ended: u64,
}

impl<'a> Staging<'a> {
    fn put(&mut self, row: &Row<'_>) -> Result<(), StoreError> {
        let has = |span: &Span| span.cf == row.cf && span.from.as_slice() <= row.key && row.key < span.to.as_slice();
        self.span += self.place.spans.iter().skip(self.span).position(has).ok_or_else(broken)?;
        if self.staged.folder.is_none() && self.staged.kept.len() + row.bytes() > self.place.kept_max {
            self.begin_tables()?;
        }
        if self.staged.folder.is_none() || row.cf == Cf::Sys {
            row.write(&mut self.staged.kept);
            return Ok(());
        }
        if self.table.as_ref().is_some_and(|table| table.cf != row.cf || table.bytes >= COPY_TABLE_BYTES) {
            self.end_table()?;
        }
        let table = match &mut self.table {
            Some(table) => table,
            None => {
                let open = self.begin_table(row.cf)?;
                self.table.insert(open)
            }
        };
        table.bytes += row.bytes();
        table.writer.put(row.key, row.value).map_err(|error| StoreError::Write(error.into()))
    }

    /// Begins to write table files, because the copy is too large for memory. The rows received so far are written first.
    fn begin_tables(&mut self) -> Result<(), StoreError> {
        let (db, group) = (&self.place.db, self.place.group);
        let mut names = (0_u32..).map(|number| db.path().join(format!("{FOLDER}{group}.{number}")));
        let path = names.find(|path| !path.exists()).ok_or_else(broken)?;
        fs::create_dir(&path).map_err(|error| StoreError::Write(error.into()))?;
        self.staged.folder = Some(Folder { db: db.clone(), path, bytes: 0, marked: false });
        let (kept, span) = (std::mem::take(&mut self.staged.kept), std::mem::take(&mut self.span));
        for row in rows(&kept) {
            self.put(&row?)?;
        }
        self.span = span;
        Ok(())
    }

    fn begin_table(&mut self, cf: Cf) -> Result<Table<'a>, StoreError> {
        let place = self.place;
        place.db.room_for(COPY_TABLE_BYTES as u64)?;
        // The options are in the order of `Cf::ALL`.
        let options = place.db.inner.tables.get(cf as usize).ok_or_else(broken)?;
        let folder = self.staged.folder.as_ref().map(|folder| folder.path.as_path()).unwrap_or(place.db.path());
        self.tables += 1;
        let writer = SstFileWriter::create(options);
        let opened = writer.open(folder.join(format!("{:06}.{}", self.tables, cf.name())));
        opened.map_err(|error| StoreError::Write(error.into()))?;
        Ok(Table { writer, cf, bytes: 0 })
    }

    fn end_table(&mut self) -> Result<(), StoreError> {
        let Some(mut table) = self.table.take() else { return Ok(()) };
        table.writer.finish().map_err(|error| StoreError::Write(error.into()))?;
        self.ended += table.writer.file_size();
        Ok(())
    }

    /// Updates the size of the received data.
    fn count(&mut self) {
        if let Some(folder) = &mut self.staged.folder {
            let bytes = self.ended + self.table.as_ref().map_or(0, |table| table.writer.file_size());
            // The estimated size of an open file may decrease.
            folder.db.inner.staged.fetch_add(bytes.saturating_sub(folder.bytes), Ordering::Relaxed);
            folder.bytes = folder.bytes.max(bytes);
        }
    }

    fn finish(mut self) -> Result<Staged, StoreError> {
        self.end_table()?;
        if let Some(folder) = &self.staged.folder {
            // Each file was synced when it was completed, but its name was not.
            let synced = [folder.path.as_path(), self.place.db.path()].into_iter().try_for_each(|path| fs::File::open(path)?.sync_all());
            synced.map_err(|error| StoreError::Write(error.into()))?;
            if !can_link(self.place.db.path(), &folder.path) {
                // In this case RocksDB copies the files when it installs them, so more space is needed.
                self.place.db.room_for(self.ended)?;
            }
        }
        Ok(self.staged)
    }
}

#[cfg(test)]
mod tests;
