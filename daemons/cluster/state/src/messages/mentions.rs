//! Index of mentions, which finds a user's first unread mention without reading messages.
//!
//! A message has one row for each *target*: the hash of a user whom it names, or [`EVERYONE`]. One more row lists its
//! targets, so that an edit or deletion finds the others. Reading a chat writes nothing here, because a search begins
//! at the read position.

use hashbrown::HashMap;
use wk_link::record::Message;
use wk_message_text::Mentions;
use wk_store::keys::{self, IdxKey, hash_uid};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, StoreError};
use wk_types::Bucket;

use super::message_log::MessageLog;
use super::rows::{ChannelRow, seq_u32};
use super::seq_range::SeqRange;
use crate::limits::{DELETED_MENTIONS_MAX, UNREAD_INDEX_ROWS_MAX};

/// Target of a mention of all members.
const EVERYONE: u64 = 0;

/// Changes the index. Holds the lists of targets in the current batch, which cannot be read from the database yet.
#[derive(Debug, Default)]
pub(super) struct MentionWriter {
    /// By channel number and sequence.
    pending_targets: HashMap<(u64, u64), Vec<u8>>,
}

impl MentionWriter {
    /// Call it before each batch.
    pub(super) fn clear(&mut self) {
        self.pending_targets.clear();
    }

    /// Indexes a message that has no index rows.
    pub(super) fn add(
        &mut self,
        batch: &mut Batch,
        bucket: Bucket,
        row: &mut ChannelRow,
        seq: u64,
        message: &Message<'_>,
    ) {
        let (targets, newest_seq) = match Mentions::parse(message.payload) {
            Mentions { all: true, .. } => (vec![EVERYONE], &mut row.last_mentions.everyone_seq),
            Mentions { uids, .. } if uids.is_empty() => return,
            Mentions { uids, .. } => (uids.iter().map(|uid| hash_uid(uid)).collect(), &mut row.last_mentions.named_seq),
        };
        *newest_seq = seq_u32(seq).max(*newest_seq);
        let channel = ChannelNumber(row.channel_number);
        let sender_hash = hash_uid(message.from_uid).to_be_bytes();
        for target in &targets {
            batch.put(Cf::Idx, keys::idx_mention(bucket, channel, *target, seq), sender_hash);
        }
        let list: Vec<u8> = targets.into_iter().flat_map(u64::to_be_bytes).collect();
        batch.put(Cf::Idx, keys::idx_mention_targets(bucket, channel, seq), &list);
        self.pending_targets.insert((row.channel_number, seq), list);
    }

    /// Removes the index rows of a message, if it has any.
    pub(super) fn remove(
        &mut self,
        db: &DataDb,
        batch: &mut Batch,
        bucket: Bucket,
        row: &ChannelRow,
        seq: u64,
    ) -> Result<(), StoreError> {
        if seq > u64::from(row.last_mentions.newest_seq()) {
            return Ok(());
        }
        let channel = ChannelNumber(row.channel_number);
        let list_key = keys::idx_mention_targets(bucket, channel, seq);
        // If this batch has already removed the stored list, its rows are only deleted a second time.
        let list = match self.pending_targets.remove(&(row.channel_number, seq)) {
            Some(list) => Some(list.into()),
            None => db.get(Cf::Idx, list_key)?,
        };
        let Some(list) = list else { return Ok(()) };
        for target in list.as_chunks().0 {
            batch.delete(Cf::Idx, keys::idx_mention(bucket, channel, u64::from_be_bytes(*target), seq));
        }
        batch.delete(Cf::Idx, list_key);
        Ok(())
    }
}

/// Sequence of the first message above `after_seq` in which another sender mentions the user. Trimmed messages keep
/// their index rows until a compaction, so `after_seq` must exclude them.
pub(super) fn find_first(log: &MessageLog<'_>, uid_hash: u64, after_seq: u32) -> Result<Option<u32>, StoreError> {
    let newest = log.row.last_mentions;
    let mut first: Option<u32> = None;
    for (target, newest_seq) in [(EVERYONE, newest.everyone_seq), (uid_hash, newest.named_seq)] {
        let last_seq = first.map_or(newest_seq, |first| newest_seq.min(first - 1));
        if last_seq > after_seq {
            let seq_range = SeqRange::new(log.bucket, &log.row, u64::from(after_seq) + 1, last_seq.into());
            first = find_for_target(log.db, &seq_range, target, uid_hash)?.or(first);
        }
    }
    Ok(first)
}

fn find_for_target(db: &DataDb, seq_range: &SeqRange, target: u64, uid_hash: u64) -> Result<Option<u32>, StoreError> {
    let key = |seq| keys::idx_mention(seq_range.bucket, ChannelNumber(seq_range.channel_number), target, seq);
    let mut first = None;
    let mut skipped = 0;
    let mut on_row = |key: &[u8], sender_hash: &[u8]| match keys::idx_decode(key) {
        Some(IdxKey::Mention { seq, .. }) if sender_hash != uid_hash.to_be_bytes() => {
            first = Some(seq_u32(seq));
            false
        }
        // The user's own messages are above `after_seq` only in a chat that was marked as unread.
        _ => {
            skipped += 1;
            skipped < UNREAD_INDEX_ROWS_MAX
        }
    };
    // One scan is cheaper than one for each span, unless many messages with mentions were deleted recently.
    if !db.try_scan(Cf::Idx, &key(seq_range.first), &key(seq_range.last + 1), DELETED_MENTIONS_MAX, &mut on_row)? {
        seq_range.for_each_span(db, Direction::Forward, |span| {
            let mut wants_more = true;
            db.scan(Cf::Idx, &key(span.start), &key(span.end), Direction::Forward, |key, sender_hash| {
                wants_more = on_row(key, sender_hash);
                wants_more
            })?;
            Ok(wants_more)
        })?;
    }
    Ok(first)
}
