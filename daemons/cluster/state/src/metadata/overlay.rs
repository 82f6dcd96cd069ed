//! Rows of the current batch. Reads look here first, to see the changes of earlier entries in the batch. So results do
//! not depend on how the log is divided into batches.

use std::collections::HashMap;

use bytes::Bytes;
use wk_store::{Batch, Cf, DataDb, Direction, StoreError, keys};

use super::keys::list_of_key;

/// Maximum number of rows that are removed individually. More are removed as a range.
const POINT_DELETES_MAX: usize = 64;

/// Changes to `meta` rows in the current batch.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    batch: Batch,
    staged_rows: HashMap<Vec<u8>, Option<Bytes>>,
    /// Prefixes whose stored rows are removed. Rows that were written later are in `staged_rows`.
    cleared_prefixes: Vec<Vec<u8>>,
}

impl Overlay {
    pub(super) fn reset(&mut self) {
        self.batch.clear();
        self.staged_rows.clear();
        self.cleared_prefixes.clear();
    }

    /// The batch, to write it or to add rows of other column families.
    pub(super) fn batch(&mut self) -> &mut Batch {
        &mut self.batch
    }

    pub(super) fn get(&self, db: &DataDb, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if let Some(row) = self.staged_rows.get(key) {
            return Ok(row.clone());
        }
        if self.cleared_prefixes.iter().any(|prefix| key.starts_with(prefix)) {
            return Ok(None);
        }
        db.get(Cf::Meta, key)
    }

    /// Keys of the rows in `from..to`, in ascending order.
    pub(super) fn keys(&self, db: &DataDb, from: &[u8], to: &[u8]) -> Result<Vec<Vec<u8>>, StoreError> {
        let staged =
            self.staged_rows.iter().filter(|(key, row)| row.is_some() && from <= key.as_slice() && key.as_slice() < to);
        let mut keys: Vec<Vec<u8>> = staged.map(|(key, _)| key.clone()).collect();
        db.scan(Cf::Meta, from, to, Direction::Forward, |key, _| {
            if !self.staged_rows.contains_key(key)
                && !self.cleared_prefixes.iter().any(|prefix| key.starts_with(prefix))
            {
                keys.push(key.to_vec());
            }
            true
        })?;
        keys.sort_unstable();
        Ok(keys)
    }

    /// First row in `from..to`.
    pub(super) fn first_row(
        &self,
        db: &DataDb,
        from: &[u8],
        to: &[u8],
    ) -> Result<Option<(Vec<u8>, Bytes)>, StoreError> {
        let staged = self.staged_rows.iter().filter(|(key, _)| from <= key.as_slice() && key.as_slice() < to);
        let mut first = staged.filter_map(|(key, row)| Some((key.clone(), row.clone()?))).min_by(|a, b| a.0.cmp(&b.0));
        db.scan(Cf::Meta, from, to, Direction::Forward, |key, value| {
            if first.as_ref().is_some_and(|(staged, _)| staged.as_slice() <= key) {
                return false;
            }
            let is_visible = !self.staged_rows.contains_key(key)
                && !self.cleared_prefixes.iter().any(|prefix| key.starts_with(prefix));
            if is_visible {
                first = Some((key.to_vec(), Bytes::copy_from_slice(value)));
            }
            !is_visible
        })?;
        Ok(first)
    }

    pub(super) fn put(&mut self, key: Vec<u8>, value: &[u8]) {
        self.batch.put(Cf::Meta, &key, value);
        self.mark_list_changed(&key);
        self.staged_rows.insert(key, Some(Bytes::copy_from_slice(value)));
    }

    pub(super) fn delete(&mut self, key: Vec<u8>) {
        self.batch.delete(Cf::Meta, &key);
        self.mark_list_changed(&key);
        self.staged_rows.insert(key, None);
    }

    fn mark_list_changed(&mut self, key: &[u8]) {
        if let Some((list, bucket)) = list_of_key(key) {
            self.batch.mark_list_changed(list, bucket);
        }
    }

    /// Removes every row whose key begins with `prefix`. A few rows are removed individually, because each range
    /// tombstone in memory slows down all reads.
    pub(super) fn delete_prefix(&mut self, db: &DataDb, prefix: Vec<u8>) -> Result<(), StoreError> {
        let end = keys::prefix_end(&prefix);
        let stored = db.range(Cf::Meta, &prefix, &end, Direction::Forward, POINT_DELETES_MAX + 1)?;
        if stored.len() > POINT_DELETES_MAX {
            self.batch.delete_range(Cf::Meta, &prefix, end);
            self.staged_rows.retain(|key, _| !key.starts_with(&prefix));
            self.cleared_prefixes.push(prefix);
            return Ok(());
        }
        let staged: Vec<Vec<u8>> = self.staged_rows.keys().filter(|key| key.starts_with(&prefix)).cloned().collect();
        staged.into_iter().chain(stored.into_iter().map(|(key, _)| key.to_vec())).for_each(|key| self.delete(key));
        Ok(())
    }
}
