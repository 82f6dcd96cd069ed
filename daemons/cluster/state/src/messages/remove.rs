//! Removes messages: the oldest ones of a channel, or single ones. Their sequence numbers are never used again.

use std::collections::HashSet;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use wk_link::codec::Reader;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1::MessageChange;
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError, keys};
use wk_types::Bucket;

use super::cache::ChannelCache;
use super::changes::ChangeRow;
use super::command::{Delete, DeletedRecords, RemoveChannel, Trim};
use super::message_log::MessageLog;
use super::response::removed_response;
use super::rows::{ChannelRow, Tombstone, seq_u32};
use super::seq_index::Layer;
use super::tombstones;
use super::writer::{BatchOverlay, check_channel_id, load_channel, mark_list_changed};
use crate::limits::INDEX_ROW_BYTES;

/// Maximum number of rows that are removed individually. Larger ranges are removed by one range tombstone, which slows
/// down nearby reads until the next compaction. Thousands of such tombstones between two flushes would add milliseconds
/// to each read.
const POINT_DELETES_MAX: u64 = 64;

/// A channel whose oldest messages were removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrimmedChannel {
    pub bucket: Bucket,
    pub channel: ChannelNumber,
    /// Sequence number of the first message that stays.
    pub first_seq: u64,
}

/// State that is needed to remove messages.
#[derive(Debug)]
pub(super) struct MessageRemover<'a> {
    pub(super) db: &'a DataDb,
    pub(super) batch: &'a mut Batch,
    pub(super) overlay: &'a mut BatchOverlay,
    pub(super) cache: &'a mut ChannelCache,
    pub(super) trimmed_channels: &'a mut Vec<TrimmedChannel>,
    pub(super) freed_bytes: &'a mut Vec<(Bucket, u64)>,
    /// Shard of the group, and number of shards.
    pub(super) shard_and_count: (u16, u16),
    /// Time to record in the rows of the channels. `None`: the version of the command records none.
    pub(super) now_ms: Option<i64>,
}

impl MessageRemover<'_> {
    /// Removes the oldest messages of channels, and returns how many. Invalid requests are ignored.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn trim(&mut self, trims: &[Trim<'_>]) -> Result<Bytes, StoreError> {
        let mut removed = 0;
        for trim in trims {
            let Some((bucket, key, old)) = self.find_channel(trim.channel_type, trim.channel_id)? else { continue };
            let first_seq = trim.first_seq.min(old.last_seq + 1);
            if first_seq <= old.first_seq {
                continue;
            }
            let channel_number = ChannelNumber(old.channel_number);
            let count = self.count_below(bucket, &old, first_seq)?;
            removed += count;
            self.record_freed(bucket, &old, old.first_seq..first_seq, count);
            self.remove_rows(Cf::Msg, old.first_seq..first_seq, |seq| keys::msg(bucket, channel_number, seq));
            if u64::from(old.last_tombstone_seq) >= old.first_seq {
                self.remove_rows(Cf::Idx, old.first_seq..first_seq, |seq| {
                    keys::idx_tombstone(bucket, channel_number, seq)
                });
            }
            let first_time_s = if first_seq == trim.first_seq { trim.first_time_s } else { 0 };
            let row = ChannelRow { first_seq, first_time_s, ..old };
            mark_list_changed(self.batch, bucket, &old, &row);
            self.put_row(&key, row);
            self.trimmed_channels.push(TrimmedChannel { bucket, channel: channel_number, first_seq });
        }
        Ok(removed_response(removed))
    }

    /// Removes single messages, and returns how many. An index row keeps the id of each removed message, so that the
    /// message is not stored again if its sender retries.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn delete(
        &mut self,
        delete: &Delete<'_>,
        deleted_records: Option<&DeletedRecords<'_>>,
    ) -> Result<Bytes, StoreError> {
        let Some((bucket, key, mut row)) = self.find_channel(delete.channel_type, delete.channel_id)? else {
            return Ok(removed_response(0));
        };
        let channel_number = ChannelNumber(row.channel_number);
        let old = row;
        let mut removed = HashSet::new();
        for (seq, message_id) in delete.messages.iter().filter(|(seq, _)| (old.first_seq..=old.last_seq).contains(seq))
        {
            // Another request may have removed the message at the same time.
            if self.count_missing(bucket, &old, &(*seq..seq + 1))? > 0 {
                continue;
            }
            self.record_freed(bucket, &old, *seq..seq + 1, 0);
            self.batch.delete(Cf::Msg, keys::msg(bucket, channel_number, *seq));
            self.batch.put(
                Cf::Idx,
                keys::idx_tombstone(bucket, channel_number, *seq),
                Tombstone::Deleted(*message_id).encode(),
            );
            self.overlay.mentions.remove(self.db, self.batch, bucket, &row, *seq)?;
            self.overlay.reactions.remove_message(self.db, self.batch, bucket, &row, *seq)?;
            self.overlay.mark_deleted(row.channel_number, *seq, *message_id);
            self.overlay.counts.prepare(&mut row);
            self.overlay.counts.insert(self.db, bucket, &row, Layer::Missing, *seq..seq + 1)?;
            row.last_tombstone_seq = row.last_tombstone_seq.max(seq_u32(*seq));
            removed.insert(*seq);
        }
        if !removed.is_empty() {
            self.put_row(&key, row);
            self.overlay.change_row = deleted_records.map(|deleted_records| {
                let change = MessageChange::Delete;
                let time_s = deleted_records.now_ms.div_euclid(1000);
                let deleted = select_records(deleted_records.records, &removed);
                ChangeRow {
                    change,
                    time_s,
                    channel_type: delete.channel_type,
                    channel_id: delete.channel_id,
                    channel_number: row.channel_number,
                    seq: 0,
                    deleted_records: &deleted,
                }
                .encode()
            });
        }
        Ok(removed_response(removed.len() as u64))
    }

    /// Removes a channel with all its messages, and returns how many. Raises `removed_seq_max` to the last sequence
    /// number of this channel. New temporary channels begin after `removed_seq_max`, so old read positions do not apply
    /// to a new channel with the same id.
    ///
    /// # Errors
    /// A read has failed, and the state machine cannot go on.
    pub(super) fn remove_channel(
        &mut self,
        removal: &RemoveChannel<'_>,
        removed_seq_max: &mut u64,
    ) -> Result<Bytes, StoreError> {
        let found = self
            .find_channel(removal.channel_type, removal.channel_id)?
            .filter(|(.., row)| row.last_seq == removal.last_seq && !row.claimed_by_import);
        let Some((bucket, key, row)) = found else { return Ok(removed_response(0)) };
        let channel_number = ChannelNumber(row.channel_number);
        let removed = self.count_below(bucket, &row, row.last_seq + 1)?;
        self.remove_rows(Cf::Msg, row.first_seq..row.last_seq + 1, |seq| keys::msg(bucket, channel_number, seq));
        for prefix in keys::idx_channel_prefixes(bucket, channel_number) {
            self.remove_index(bucket, row.channel_number, &prefix)?;
        }
        self.overlay.counts.forget(row.channel_number);
        removal
            .message_ids
            .iter()
            .for_each(|message_id| self.batch.delete(Cf::Idx, keys::idx_message_id(bucket, *message_id)));
        self.batch.delete(Cf::Chan, &key);
        mark_list_changed(self.batch, bucket, &row, &ChannelRow::default());
        self.cache.put(&key, ChannelRow::default());
        *removed_seq_max = row.last_seq.max(*removed_seq_max);
        Ok(removed_response(removed))
    }

    /// Records the size in files of removed messages, and of the index rows that are removed with them.
    fn record_freed(&mut self, bucket: Bucket, row: &ChannelRow, seqs: Range<u64>, index_rows: u64) {
        let bytes = MessageLog { db: self.db, bucket, row: *row }.estimate_bytes(seqs.start, seqs.end);
        self.freed_bytes.push((bucket, bytes + INDEX_ROW_BYTES * index_rows));
    }

    /// Number of messages below `first_seq`. Deleted messages and skipped numbers do not count.
    fn count_below(&self, bucket: Bucket, row: &ChannelRow, first_seq: u64) -> Result<u64, StoreError> {
        Ok((first_seq - row.first_seq).saturating_sub(self.count_missing(bucket, row, &(row.first_seq..first_seq))?))
    }

    /// Number of sequence numbers without a message, in the stored rows and in the current batch.
    fn count_missing(&self, bucket: Bucket, row: &ChannelRow, seqs: &Range<u64>) -> Result<u64, StoreError> {
        Ok(tombstones::count(self.db, bucket, row, seqs)? + self.overlay.count_missing(row.channel_number, seqs))
    }

    /// Bucket, key and row of a channel, if it belongs to this group and has messages.
    fn find_channel(
        &mut self,
        channel_type: u8,
        id: &str,
    ) -> Result<Option<(Bucket, Vec<u8>, ChannelRow)>, StoreError> {
        let Some(bucket) = check_channel_id(id)
            .ok()
            .filter(|bucket| bucket.index() % self.shard_and_count.1 == self.shard_and_count.0)
        else {
            return Ok(None);
        };
        let key = keys::chan(bucket, channel_type, id.as_bytes());
        let row = load_channel(self.db, self.cache, &key)?;
        if row.channel_number == 0 {
            return Ok(None);
        }
        Ok(Some((bucket, key, row)))
    }

    /// Removes the channel's index rows whose keys begin with `prefix`.
    fn remove_index(&mut self, bucket: Bucket, channel_number: u64, prefix: &[u8]) -> Result<(), StoreError> {
        let end = keys::prefix_end(prefix);
        let point_deletes_max = usize::try_from(POINT_DELETES_MAX).unwrap_or(0);
        // Rows of the current batch cannot be read yet. If there are any, the whole range is removed.
        let rows = if self.overlay.has_channel(bucket, channel_number) {
            None
        } else {
            Some(self.db.range(Cf::Idx, prefix, &end, Direction::Forward, point_deletes_max + 1)?)
        };
        match rows.filter(|rows| rows.len() <= point_deletes_max) {
            Some(rows) => rows.iter().for_each(|(key, _)| self.batch.delete(Cf::Idx, key)),
            None => self.batch.delete_range(Cf::Idx, prefix, end),
        }
        Ok(())
    }

    fn remove_rows<K: AsRef<[u8]>>(&mut self, cf: Cf, seqs: Range<u64>, key: impl Fn(u64) -> K) {
        if seqs.end - seqs.start > POINT_DELETES_MAX {
            return self.batch.delete_range(cf, key(seqs.start), key(seqs.end));
        }
        seqs.for_each(|seq| self.batch.delete(cf, key(seq)));
    }

    /// Writes a row. A row of the first release is converted to the version that can record removals.
    fn put_row(&mut self, key: &[u8], mut row: ChannelRow) {
        row.senders.get_or_insert_default();
        row.last_removal_ms = self.now_ms.unwrap_or(row.last_removal_ms);
        self.batch.put(Cf::Chan, key, row.encode());
        self.cache.put(key, row);
    }
}

/// Selects the frames with these sequence numbers.
fn select_records(records: &[u8], seqs: &HashSet<u64>) -> BytesMut {
    let mut reader = Reader::new(records);
    let mut selected = BytesMut::new();
    while let Ok((seq, row)) = StoredMessage::read_row(&mut reader) {
        if seqs.contains(&seq) {
            StoredMessage::encode_from_row(&mut selected, seq, row);
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_small_channel_uses_no_range_deletes() {
        let dir = tempfile::tempdir().expect("a folder");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let bucket = Bucket::for_key("t");
        let channel_number = ChannelNumber(7);
        let index_key = |n: u64| {
            keys::idx_client_msg_no(bucket, channel_number, keys::ClientMsgHash { msg_no_hash: n, payload_hash: n })
        };
        let row = ChannelRow { channel_number: 7, first_seq: 1, last_seq: 3, ..ChannelRow::default() };
        let mut batch = Batch::new();
        batch.put(Cf::Chan, keys::chan(bucket, 8, b"t"), row.encode());
        (1..=3).for_each(|n| batch.put(Cf::Idx, index_key(n), n.to_be_bytes()));
        db.write(&batch).expect("written");
        batch = Batch::new();
        let mut overlay = BatchOverlay::default();
        let mut cache = ChannelCache::new(2);
        let mut trimmed_channels = Vec::new();
        let overlay = &mut overlay;
        let cache = &mut cache;
        let trimmed_channels = &mut trimmed_channels;
        let mut remover = MessageRemover {
            now_ms: None,
            db: &db,
            batch: &mut batch,
            overlay,
            cache,
            trimmed_channels,
            freed_bytes: &mut Vec::new(),
            shard_and_count: (0, 1),
        };
        let removal = RemoveChannel { channel_type: 8, channel_id: "t", last_seq: 3, message_ids: Vec::new() };
        assert_eq!(remover.remove_channel(&removal, &mut 0).expect("removed"), removed_response(3));
        assert!(!format!("{batch:?}").contains("DeleteRange"), "{batch:?}");
        db.write(&batch).expect("written");
        assert_eq!(db.range(Cf::Idx, [], [u8::MAX; 9], Direction::Forward, 9).expect("rows"), []);
    }
}
