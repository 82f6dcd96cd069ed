//! Reads of the data database: single rows, several rows, and ranges.

use bytes::Bytes;
use rocksdb::{DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, ReadTier};

use super::DataDb;
use crate::cf::Cf;
use crate::error::StoreError;
use crate::fault::IoPoint;
use crate::keys::{self, GroupId, SysKind};
use crate::limits::MEMORY_READ_BYTES_MAX;
use crate::rocksdb_options::Db;

/// Order in which [`DataDb::range`] returns rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Smallest key first.
    Forward,
    /// Largest key first.
    Backward,
}

/// Tells [`DataDb::scan_with_seek`] where to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScanStep {
    /// The next row.
    Next,
    /// The first row that is not below this key.
    Seek(Vec<u8>),
    /// The search ends.
    Stop,
}

impl DataDb {
    fn read_options(&self) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.fill_cache(self.fills_cache);
        if self.is_memory_only {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options
    }

    /// Groups with applied entries, in ascending order.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn applied_groups(&self) -> Result<Vec<GroupId>, StoreError> {
        let first = keys::sys(SysKind::Applied, GroupId(0));
        let rows = self.range(Cf::Sys, first, keys::prefix_end(&first[..1]), Direction::Forward, usize::MAX)?;
        rows.iter()
            .map(|(key, _)| {
                keys::sys_decode(key).map(|(_, group)| group).ok_or(StoreError::Malformed { what: "sys key" })
            })
            .collect()
    }

    /// Row of a key.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn get(&self, cf: Cf, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let row = self
            .inner
            .db
            .get_pinned_cf_opt(self.cf_handle(cf), key, &self.read_options())
            .map_err(|error| self.read_error(error))?;
        Ok(row.map(|row| Bytes::copy_from_slice(&row)))
    }

    /// Rows of several keys in one column family, in the order of the keys. Faster than single reads.
    ///
    /// # Errors
    /// [`StoreError::Read`] if any of the reads has failed.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K]) -> Result<Vec<Option<Bytes>>, StoreError> {
        if self.is_memory_only {
            // For rows that are only on disk, RocksDB would return empty values here.
            return keys.iter().map(|key| self.get(cf, key)).collect();
        }
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        let rows = self.inner.db.batched_multi_get_cf(self.cf_handle(cf), keys.iter().map(AsRef::as_ref), false);
        let to_bytes = |row: Result<Option<rocksdb::DBPinnableSlice<'_>>, rocksdb::Error>| match row {
            Ok(row) => Ok(row.map(|row| Bytes::copy_from_slice(&row))),
            Err(error) => Err(self.read_error(error)),
        };
        rows.into_iter().map(to_bytes).collect()
    }

    /// Rows with `from <= key < to` in the given direction, at most `limit`.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn range(
        &self,
        cf: Cf,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let mut rows = Vec::new();
        if limit == 0 {
            return Ok(rows);
        }
        self.scan(cf, from.as_ref(), to.as_ref(), direction, |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            rows.len() < limit
        })?;
        Ok(rows)
    }

    /// Passes each row with `from <= key < to` to `on_row`, until it returns `false`. Later writes are not visible.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn scan(
        &self,
        cf: Cf,
        from: &[u8],
        to: &[u8],
        direction: Direction,
        mut on_row: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let Some(mut iter) = self.range_iter(cf, from, to, self.read_options())? else { return Ok(()) };
        match direction {
            Direction::Forward => iter.seek_to_first(),
            Direction::Backward => iter.seek_to_last(),
        }
        let mut bytes = 0;
        while let Some((key, value)) = iter.item() {
            bytes += value.len();
            if self.is_memory_only && bytes > MEMORY_READ_BYTES_MAX {
                return Err(StoreError::NotInMemory);
            }
            if !on_row(key, value) {
                return Ok(());
            }
            match direction {
                Direction::Forward => iter.next(),
                Direction::Backward => iter.prev(),
            }
        }
        iter.status().map_err(|error| self.read_error(error))
    }

    /// Like [`DataDb::scan`] in forward direction, but gives up where more than `deleted_max` deleted rows follow each
    /// other, or where a memory-only read would need the disk. Returns false in that case.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn try_scan(
        &self,
        cf: Cf,
        from: &[u8],
        to: &[u8],
        deleted_max: u64,
        mut on_row: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<bool, StoreError> {
        let mut options = self.read_options();
        options.set_max_skippable_internal_keys(deleted_max);
        let Some(mut iter) = self.range_iter(cf, from, to, options)? else { return Ok(true) };
        iter.seek_to_first();
        while iter.item().is_some_and(|(key, value)| on_row(key, value)) {
            iter.next();
        }
        match iter.status() {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(false),
            Err(error) => Err(self.read_error(error)),
        }
    }

    /// Like [`DataDb::scan`] in forward direction, but `on_row` may skip rows. Each skip costs one seek, regardless of
    /// the number of skipped rows.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn scan_with_seek(
        &self,
        cf: Cf,
        from: &[u8],
        to: &[u8],
        mut on_row: impl FnMut(&[u8], &[u8]) -> ScanStep,
    ) -> Result<(), StoreError> {
        let Some(mut iter) = self.range_iter(cf, from, to, self.read_options())? else { return Ok(()) };
        iter.seek_to_first();
        while let Some((key, value)) = iter.item() {
            match on_row(key, value) {
                ScanStep::Next => iter.next(),
                ScanStep::Seek(key) => iter.seek(key),
                ScanStep::Stop => return Ok(()),
            }
        }
        iter.status().map_err(|error| self.read_error(error))
    }

    /// Iterator over the rows with `from <= key < to`. `None`: the range is empty.
    fn range_iter(
        &self,
        cf: Cf,
        from: &[u8],
        to: &[u8],
        mut options: ReadOptions,
    ) -> Result<Option<DBRawIteratorWithThreadMode<'_, Db>>, StoreError> {
        self.check_fault(IoPoint::Read, StoreError::Read)?;
        if from >= to {
            return Ok(None);
        }
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        // Ranges may cover several prefixes of `msg`. Without this option RocksDB guarantees the order only within one
        // prefix.
        options.set_total_order_seek(true);
        Ok(Some(self.inner.db.raw_iterator_cf_opt(self.cf_handle(cf), options)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Batch;
    use crate::options::Options;

    #[test]
    fn memory_only_read_fails_instead_of_reading_disk() {
        let dir = tempfile::tempdir().unwrap();
        let fill = |db: &DataDb| {
            let mut batch = Batch::new();
            (0_u8..9).for_each(|n| batch.put(Cf::Meta, [n], b"row"));
            db.write(&batch).unwrap();
        };
        let read = |db: &DataDb| {
            let rows = db.range(Cf::Meta, [0], [9], Direction::Forward, 99).map(|rows| rows.len());
            let found = db
                .multi_get(Cf::Meta, &[[1], [2]])
                .map(|rows| rows.iter().flatten().filter(|row| ***row == *b"row").count());
            [db.get(Cf::Meta, [1]).map(|row| usize::from(row.is_some())), found, rows].map(|read| match read {
                Err(StoreError::NotInMemory) => None,
                read => Some(read.unwrap()),
            })
        };
        let all = [Some(1), Some(2), Some(9)];
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        fill(&db);
        assert_eq!(read(&db.memory_only()), all, "not flushed yet");
        db.flush().unwrap();
        drop(db);
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        assert_eq!(read(&db.memory_only()), [None; 3], "only on disk");
        assert_eq!(read(&db), all);
        assert_eq!(read(&db.memory_only()), all, "read before");

        let mut batch = Batch::new();
        batch.put(Cf::Meta, [3], vec![0; MEMORY_READ_BYTES_MAX]);
        db.write(&batch).unwrap();
        assert_eq!(read(&db.memory_only()), [Some(1), Some(2), None], "the row is too large for a memory-only read");
    }
}
