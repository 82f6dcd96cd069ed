//! Reads of the data database: single rows, several rows, and ranges.

use bytes::Bytes;
use rocksdb::{DBRawIteratorWithThreadMode, ErrorKind, ReadOptions, ReadTier};

use super::DataDb;
use crate::cf::Cf;
use crate::engine::Db;
use crate::error::StoreError;
use crate::fault::IoPoint;
use crate::keys::{self, GroupId, SysKind};
use crate::limits::IN_MEMORY_BYTES_MAX;

/// Order in which [`DataDb::range`] returns rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Smallest key first.
    Forward,
    /// Largest key first.
    Backward,
}

/// Tells [`DataDb::skip`] where to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The next row.
    Next,
    /// The first row that is not below this key.
    To(Vec<u8>),
    /// The search ends.
    End,
}

/// Error of a failed read.
fn unread(error: rocksdb::Error) -> StoreError {
    if error.kind() == ErrorKind::Incomplete { StoreError::NotInMemory } else { StoreError::Read(error.into()) }
}

impl DataDb {
    fn reading(&self) -> ReadOptions {
        let mut read = ReadOptions::default();
        if self.only_memory {
            read.set_read_tier(ReadTier::BlockCache);
        }
        read
    }

    /// Groups with applied entries, in ascending order.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn applied_groups(&self) -> Result<Vec<GroupId>, StoreError> {
        let first = keys::sys(SysKind::Applied, GroupId(0));
        let rows = self.range(Cf::Sys, first, keys::prefix_end(&first[..1]), Direction::Forward, usize::MAX)?;
        rows.iter().map(|(key, _)| keys::sys_decode(key).map(|(_, group)| group).ok_or(StoreError::Shape { what: "sys key" })).collect()
    }

    /// Row of a key.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn get(&self, cf: Cf, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StoreError> {
        self.fault(IoPoint::Read, StoreError::Read)?;
        let row = self.inner.db.get_pinned_cf_opt(self.family(cf), key, &self.reading()).map_err(unread)?;
        Ok(row.map(|row| Bytes::copy_from_slice(&row)))
    }

    /// Rows of several keys in one column family, in the order of the keys. Faster than single reads.
    ///
    /// # Errors
    /// [`StoreError::Read`] if any of the reads has failed.
    pub fn multi_get<K: AsRef<[u8]>>(&self, cf: Cf, keys: &[K]) -> Result<Vec<Option<Bytes>>, StoreError> {
        if self.only_memory {
            // For rows that are only on disk, RocksDB would return empty values here.
            return keys.iter().map(|key| self.get(cf, key)).collect();
        }
        self.fault(IoPoint::Read, StoreError::Read)?;
        let rows = self.inner.db.batched_multi_get_cf(self.family(cf), keys.iter().map(AsRef::as_ref), false);
        let read = |row: Result<Option<rocksdb::DBPinnableSlice<'_>>, rocksdb::Error>| match row {
            Ok(row) => Ok(row.map(|row| Bytes::copy_from_slice(&row))),
            Err(error) => Err(StoreError::Read(error.into())),
        };
        rows.into_iter().map(read).collect()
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
        self.visit(cf, from.as_ref(), to.as_ref(), direction, |key, value| {
            rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            rows.len() < limit
        })?;
        Ok(rows)
    }

    /// Passes each row with `from <= key < to` to `row`, until it returns `false`. Later writes are not visible.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn visit(
        &self,
        cf: Cf,
        from: &[u8],
        to: &[u8],
        direction: Direction,
        mut row: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let Some(mut rows) = self.rows(cf, from, to)? else { return Ok(()) };
        match direction {
            Direction::Forward => rows.seek_to_first(),
            Direction::Backward => rows.seek_to_last(),
        }
        let mut bytes = 0;
        while let Some((key, value)) = rows.item() {
            bytes += value.len();
            if self.only_memory && bytes > IN_MEMORY_BYTES_MAX {
                return Err(StoreError::NotInMemory);
            }
            if !row(key, value) {
                return Ok(());
            }
            match direction {
                Direction::Forward => rows.next(),
                Direction::Backward => rows.prev(),
            }
        }
        rows.status().map_err(unread)
    }

    /// Like [`DataDb::visit`] in forward direction, but `row` may skip rows. Each skip costs one seek, regardless of the number of skipped rows.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn skip(&self, cf: Cf, from: &[u8], to: &[u8], mut row: impl FnMut(&[u8], &[u8]) -> Step) -> Result<(), StoreError> {
        let Some(mut rows) = self.rows(cf, from, to)? else { return Ok(()) };
        rows.seek_to_first();
        while let Some((key, value)) = rows.item() {
            match row(key, value) {
                Step::Next => rows.next(),
                Step::To(key) => rows.seek(key),
                Step::End => return Ok(()),
            }
        }
        rows.status().map_err(unread)
    }

    /// Iterator over the rows with `from <= key < to`. `None`: the range is empty.
    fn rows(&self, cf: Cf, from: &[u8], to: &[u8]) -> Result<Option<DBRawIteratorWithThreadMode<'_, Db>>, StoreError> {
        self.fault(IoPoint::Read, StoreError::Read)?;
        if from >= to {
            return Ok(None);
        }
        let mut read = self.reading();
        read.set_iterate_lower_bound(from);
        read.set_iterate_upper_bound(to);
        // Ranges may cover several prefixes of `msg`. Without this option RocksDB guarantees the order only within one prefix.
        read.set_total_order_seek(true);
        Ok(Some(self.inner.db.raw_iterator_cf_opt(self.family(cf), read)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Batch;
    use crate::options::Options;

    #[test]
    fn a_read_in_memory_does_not_wait_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let fill = |db: &DataDb| {
            let mut batch = Batch::new();
            (0_u8..9).for_each(|n| batch.put(Cf::Meta, [n], b"row"));
            db.write(&batch).unwrap();
        };
        let read = |db: &DataDb| {
            let rows = db.range(Cf::Meta, [0], [9], Direction::Forward, 99).map(|rows| rows.len());
            let found = db.multi_get(Cf::Meta, &[[1], [2]]).map(|rows| rows.iter().flatten().filter(|row| ***row == *b"row").count());
            [db.get(Cf::Meta, [1]).map(|row| usize::from(row.is_some())), found, rows].map(|read| match read {
                Err(StoreError::NotInMemory) => None,
                read => Some(read.unwrap()),
            })
        };
        let all = [Some(1), Some(2), Some(9)];
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        fill(&db);
        assert_eq!(read(&db.in_memory()), all, "not flushed yet");
        db.flush().unwrap();
        drop(db);
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        assert_eq!(read(&db.in_memory()), [None; 3], "only on disk");
        assert_eq!(read(&db), all);
        assert_eq!(read(&db.in_memory()), all, "read before");

        let mut batch = Batch::new();
        batch.put(Cf::Meta, [3], vec![0; IN_MEMORY_BYTES_MAX]);
        db.write(&batch).unwrap();
        assert_eq!(read(&db.in_memory()), [Some(1), Some(2), None], "too much for a thread that must not wait");
    }
}
