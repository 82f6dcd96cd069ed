//! Removes messages: the oldest ones of a channel, or single ones. Their sequence numbers are never used again.

use std::collections::HashSet;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use wk_link::codec::Reader;
use wk_link::record::Stored;
use wk_proto::cluster::v1::MessageChange;
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::cache::ChanCache;
use super::changes::ChangeRow;
use super::command::{Delete, Forget, Remains, Trim, answer_removed};
use super::gone;
use super::rows::{ChanRow, Gone, seq_u32};
use super::store::{Overlay, channel, check_channel, touch};
use crate::browse::Log;
use crate::limits::INDEX_ROW_BYTES;

/// Maximum number of rows that are removed individually. Larger ranges are removed by one range tombstone, which slows down nearby reads until the
/// next compaction. Thousands of such tombstones between two flushes would add milliseconds to each read.
const SINGLY_MAX: u64 = 64;

/// A channel whose oldest messages were removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trimmed {
    pub bucket: Bucket,
    pub channel: ChannelNumber,
    /// Sequence number of the first message that stays.
    pub first: u64,
}

/// State that is needed to remove messages.
#[derive(Debug)]
pub(super) struct Remover<'a> {
    pub(super) db: &'a DataDb,
    pub(super) batch: &'a mut Batch,
    pub(super) overlay: &'a mut Overlay,
    pub(super) cache: &'a mut ChanCache,
    pub(super) trimmed: &'a mut Vec<Trimmed>,
    pub(super) freed: &'a mut Vec<(Bucket, u64)>,
    /// Shard of the group, and number of shards.
    pub(super) shard: (u16, u16),
}

impl Remover<'_> {
    /// Removes the oldest messages of channels, and returns how many. Invalid requests are ignored.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn trim(&mut self, trims: &[Trim<'_>]) -> Result<Bytes, StoreError> {
        let mut removed = 0;
        for trim in trims {
            let Some((bucket, key, old)) = self.known(trim.kind, trim.id)? else { continue };
            let first = trim.first.min(old.last_seq + 1);
            if first <= old.first_seq {
                continue;
            }
            let number = ChannelNumber(old.number);
            let count = self.count(bucket, &old, first)?;
            removed += count;
            self.free(bucket, &old, old.first_seq..first, count);
            self.remove_rows(Cf::Msg, old.first_seq..first, |seq| keys::msg(bucket, number, seq));
            if u64::from(old.gone_seq) >= old.first_seq {
                self.remove_rows(Cf::Idx, old.first_seq..first, |seq| keys::idx_gone(bucket, number, seq));
            }
            let first_s = if first == trim.first { trim.first_s } else { 0 };
            let row = ChanRow { first_seq: first, first_s, ..old };
            touch(self.batch, bucket, &old, &row);
            self.put(&key, row);
            self.trimmed.push(Trimmed { bucket, channel: number, first });
        }
        Ok(answer_removed(removed))
    }

    /// Removes single messages, and returns how many. An index row keeps the id of each removed message, so that the message is not stored again if
    /// its sender retries.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn delete(&mut self, delete: &Delete<'_>, remains: Option<&Remains<'_>>) -> Result<Bytes, StoreError> {
        let Some((bucket, key, mut row)) = self.known(delete.kind, delete.id)? else { return Ok(answer_removed(0)) };
        let number = ChannelNumber(row.number);
        let old = row;
        let mut removed = HashSet::new();
        for (seq, message_id) in delete.messages.iter().filter(|(seq, _)| (row.first_seq..=row.last_seq).contains(seq)) {
            // Another request may have removed the message at the same time.
            if self.gone(bucket, &old, &(*seq..seq + 1))? > 0 {
                continue;
            }
            self.free(bucket, &old, *seq..seq + 1, 0);
            self.batch.delete(Cf::Msg, keys::msg(bucket, number, *seq));
            self.batch.put(Cf::Idx, keys::idx_gone(bucket, number, *seq), Gone::Deleted(*message_id).encode());
            self.overlay.delete(row.number, *seq, *message_id);
            row.gone_seq = row.gone_seq.max(seq_u32(*seq));
            removed.insert(*seq);
        }
        if !removed.is_empty() {
            self.put(&key, row);
            self.overlay.change = remains.map(|remains| {
                let (change, time_s, deleted) =
                    (MessageChange::Delete, remains.now_ms.div_euclid(1000), records_of(remains.records, &removed));
                ChangeRow { change, time_s, kind: delete.kind, id: delete.id, number: row.number, seq: 0, deleted: &deleted }.encode()
            });
        }
        Ok(answer_removed(removed.len() as u64))
    }

    /// Removes a channel with all its messages, and returns how many. Raises `retired` to the last sequence number of this channel. New temporary
    /// channels begin after `retired`, so old read positions do not apply to a new channel with the same id.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn forget(&mut self, forget: &Forget<'_>, retired: &mut u64) -> Result<Bytes, StoreError> {
        let known = self.known(forget.kind, forget.id)?.filter(|(.., row)| row.last_seq == forget.last_seq && !row.claimed);
        let Some((bucket, key, row)) = known else { return Ok(answer_removed(0)) };
        let (number, removed) = (ChannelNumber(row.number), self.count(bucket, &row, row.last_seq + 1)?);
        self.remove_rows(Cf::Msg, row.first_seq..row.last_seq + 1, |seq| keys::msg(bucket, number, seq));
        for prefix in keys::idx_of_channel(bucket, number) {
            self.remove_index(row.number, &prefix)?;
        }
        forget.message_ids.iter().for_each(|id| self.batch.delete(Cf::Idx, keys::idx_message_id(bucket, *id)));
        self.batch.delete(Cf::Chan, &key);
        touch(self.batch, bucket, &row, &ChanRow::default());
        self.cache.put(&key, ChanRow::default());
        *retired = row.last_seq.max(*retired);
        Ok(answer_removed(removed))
    }

    /// Records the size in files of removed messages, and of the index rows that are removed with them.
    fn free(&mut self, bucket: Bucket, row: &ChanRow, seqs: Range<u64>, index_rows: u64) {
        let bytes = Log { db: self.db, bucket, row: *row }.bytes(seqs.start, seqs.end);
        self.freed.push((bucket, bytes + INDEX_ROW_BYTES * index_rows));
    }

    /// Number of messages below `first`. Deleted messages and skipped numbers do not count.
    fn count(&self, bucket: Bucket, row: &ChanRow, first: u64) -> Result<u64, StoreError> {
        Ok((first - row.first_seq).saturating_sub(self.gone(bucket, row, &(row.first_seq..first))?))
    }

    /// Number of sequence numbers without a message, in the stored rows and in the current batch.
    fn gone(&self, bucket: Bucket, row: &ChanRow, seqs: &Range<u64>) -> Result<u64, StoreError> {
        Ok(gone::count(self.db, bucket, row, seqs)? + self.overlay.count_gone(row.number, seqs))
    }

    /// Bucket, key and row of a channel, if it belongs to this group and has messages.
    fn known(&mut self, kind: u8, id: &str) -> Result<Option<(Bucket, Vec<u8>, ChanRow)>, StoreError> {
        let Some(bucket) = check_channel(id).ok().filter(|bucket| bucket.index() % self.shard.1 == self.shard.0) else { return Ok(None) };
        let key = keys::chan(bucket, kind, id.as_bytes());
        let row = channel(self.db, self.cache, &key)?;
        Ok((row.number != 0).then_some((bucket, key, row)))
    }

    /// Removes the channel's index rows whose keys begin with `prefix`.
    fn remove_index(&mut self, number: u64, prefix: &[u8]) -> Result<(), StoreError> {
        let (end, few) = (keys::prefix_end(prefix), usize::try_from(SINGLY_MAX).unwrap_or(0));
        // Rows of the current batch cannot be read yet. If there are any, the whole range is removed.
        let rows = if self.overlay.has(number) { None } else { Some(self.db.range(Cf::Idx, prefix, &end, Direction::Forward, few + 1)?) };
        match rows.filter(|rows| rows.len() <= few) {
            Some(rows) => rows.iter().for_each(|(key, _)| self.batch.delete(Cf::Idx, key)),
            None => self.batch.delete_range(Cf::Idx, prefix, end),
        }
        Ok(())
    }

    fn remove_rows<K: AsRef<[u8]>>(&mut self, cf: Cf, seqs: Range<u64>, key: impl Fn(u64) -> K) {
        if seqs.end - seqs.start > SINGLY_MAX {
            return self.batch.delete_range(cf, key(seqs.start), key(seqs.end));
        }
        seqs.for_each(|seq| self.batch.delete(cf, key(seq)));
    }

    /// Writes a row. A row of the first release is converted to the version that can record removals.
    fn put(&mut self, key: &[u8], mut row: ChanRow) {
        row.senders.get_or_insert_default();
        self.batch.put(Cf::Chan, key, row.encode());
        self.cache.put(key, row);
    }
}

/// Selects the frames with these sequence numbers.
fn records_of(records: &[u8], seqs: &HashSet<u64>) -> BytesMut {
    let (mut r, mut selected) = (Reader::new(records), BytesMut::new());
    while let Ok((seq, row)) = Stored::read_row(&mut r) {
        if seqs.contains(&seq) {
            Stored::encode_from_row(&mut selected, seq, row);
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_channel_goes_without_ranges() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let (bucket, number) = (Bucket::of("t"), ChannelNumber(7));
        let client = |n: u64| keys::idx_client_no(bucket, number, keys::ClientNo { number: n, payload: n });
        let row = ChanRow { number: 7, first_seq: 1, last_seq: 3, ..ChanRow::default() };
        let mut batch = Batch::new();
        batch.put(Cf::Chan, keys::chan(bucket, 8, b"t"), row.encode());
        (1..=3).for_each(|n| batch.put(Cf::Idx, client(n), n.to_be_bytes()));
        db.write(&batch).expect("written");
        batch = Batch::new();
        let mut overlay = Overlay::default();
        let mut cache = ChanCache::new(2);
        let mut trimmed = Vec::new();
        let overlay = &mut overlay;
        let cache = &mut cache;
        let trimmed = &mut trimmed;
        let mut remover = Remover { db: &db, batch: &mut batch, overlay, cache, trimmed, freed: &mut Vec::new(), shard: (0, 1) };
        let forget = Forget { kind: 8, id: "t", last_seq: 3, message_ids: Vec::new() };
        assert_eq!(remover.forget(&forget, &mut 0).expect("removed"), answer_removed(3));
        assert!(!format!("{batch:?}").contains("DeleteRange"), "{batch:?}");
        db.write(&batch).expect("written");
        assert_eq!(db.range(Cf::Idx, [], [u8::MAX; 9], Direction::Forward, 9).expect("rows"), []);
    }
}
