//! Makes the rows of channels consistent with their messages after some rows were lost, and finds what is missing.
//!
//! A lost row may be missing, or an older version of it may have taken its place. A channel row that is older than the
//! messages would hide them, and new messages would overwrite them.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use wk_backup::{DamagedChannel, SalvageReport};
use wk_cluster_state::group::channel_group_id;
use wk_cluster_state::messages::rows::{ChannelRow, Tombstone, decode_journal, decode_number, encode_number};
use wk_link::codec::Reader;
use wk_link::record::{Message, decode_row};
use wk_store::keys::{self, IdxKey, SysKind};
use wk_store::{Batch, Cf, ChannelNumber, DataDb, Direction, ScanStep, StoreError};
use wk_types::Bucket;

/// Channel numbers that each group skips. Index rows of lost channels may still have the next ones.
const CHANNEL_NUMBER_GAP: u64 = 1 << 40;
/// Above all keys.
const KEY_MAX: [u8; 32] = [u8::MAX; 32];

/// Repairs the rows, and reports the messages that are missing. Reads all messages. Blocking.
pub(super) fn reconcile(db: &DataDb, shard_count: u16) -> Result<SalvageReport, StoreError> {
    let db = db.without_cache_fill();
    let mut report = SalvageReport::default();
    let journal_keys = channel_keys_in_journal(&db)?;
    let mut largest_numbers = BTreeMap::new();
    for bucket in Bucket::all() {
        let mut channels = read_channels(&db, bucket)?;
        let mut batch = Batch::new();
        for number in channels_with_messages(&db, bucket)? {
            channels.entry(number).or_insert_with(|| {
                let key = journal_keys.get(&(bucket, number)).cloned().unwrap_or_default();
                (key, ChannelRow { channel_number: number, ..ChannelRow::default() })
            });
        }
        let largest = largest_numbers.entry(bucket.index() % shard_count).or_insert(0);
        *largest = channels.keys().copied().fold(*largest, u64::max);
        for (key, row) in channels.values() {
            // A channel that was removed and created again has a newer number.
            let is_replaced = || channels.range(row.channel_number + 1..).any(|(_, (other, _))| other == key);
            let key = Some(key.as_slice()).filter(|key| !key.is_empty() && (row.last_seq > 0 || !is_replaced()));
            reconcile_channel(&db, bucket, key, *row, &mut batch, &mut report)?;
        }
        db.write(&batch)?;
    }
    let mut batch = Batch::new();
    for (shard, largest) in largest_numbers {
        let group = channel_group_id(shard);
        let key = keys::sys(SysKind::NextChannelNumber, group);
        let next = db.get(Cf::Sys, key)?.map_or(Ok(1), |value| decode_number(&value))?;
        batch.put(Cf::Sys, key, encode_number(next.max(largest) + CHANNEL_NUMBER_GAP));
        batch.delete(Cf::Sys, keys::sys(SysKind::JournalHeads, group));
    }
    db.write(&batch).map(|()| report)
}

/// `key`: key of the channel's row. `None`: nothing says to which channel the messages belong.
fn reconcile_channel(
    db: &DataDb,
    bucket: Bucket,
    key: Option<&[u8]>,
    stored: ChannelRow,
    batch: &mut Batch,
    report: &mut SalvageReport,
) -> Result<(), StoreError> {
    let number = ChannelNumber(stored.channel_number);
    let mut row = stored;
    let [from, to] = [row.first_seq, u64::MAX].map(|seq| keys::msg(bucket, number, seq));
    let mut present: Vec<Range<u64>> = Vec::new();
    db.scan(Cf::Msg, &from, &to, Direction::Forward, |key, value| {
        let seq = keys::msg_decode(key).map_or(0, |(.., seq)| seq);
        match present.last_mut() {
            Some(last) if last.end == seq => last.end += 1,
            _ => present.push(seq..seq + 1),
        }
        if seq > row.last_seq
            && let Ok((time_s, message)) = decode_row(value)
        {
            let message = Message::read(&mut Reader::new(message));
            (row.last_seq, row.last_time_ms) = (seq, time_s.saturating_mul(1000));
            row.last_message_id = message.map_or(row.last_message_id, |message| message.message_id);
        }
        true
    })?;
    let count: u64 = present.iter().map(|seqs| seqs.end - seqs.start).sum();
    let Some((key, (_, kind, id))) = key.and_then(|key| Some((key, keys::chan_decode(key)?))) else {
        // Retention and erasure could never remove them.
        batch.delete_range(Cf::Msg, from, to);
        report.orphaned_messages += count;
        return Ok(());
    };
    report.messages += count;
    if stored.last_seq == 0 && stored.first_seq == 0 {
        row.first_seq = present.first().map_or(0, |seqs| seqs.start);
    }
    let tombstones = read_tombstones(db, bucket, number)?;
    // Readers and the backfill of counts look for index rows only if the channel's row says that there are some.
    let last_tombstone_seq = tombstones.last().map_or(0, |seqs| row.last_seq.min(seqs.end - 1));
    row.last_tombstone_seq = row.last_tombstone_seq.max(u32::try_from(last_tombstone_seq).unwrap_or(u32::MAX));
    row.last_reaction_seq = row.last_reaction_seq.max(read_last_reaction_seq(db, bucket, number)?);
    if row.last_tombstone_seq != 0 || row.last_reaction_seq != 0 {
        row.senders.get_or_insert_default();
    }
    if row != stored {
        batch.put(Cf::Chan, key, row.encode());
    }
    present.extend(tombstones);
    let missing = gaps(row.first_seq.max(1)..row.last_seq + 1, present);
    if !missing.is_empty() {
        let missing = missing.into_iter().map(|seqs| [seqs.start, seqs.end - 1]).collect();
        report.channels.push(DamagedChannel { id: String::from_utf8_lossy(id).into_owned(), kind, missing });
    }
    Ok(())
}

/// Parts of `all` that no range of `covered` contains.
fn gaps(all: Range<u64>, mut covered: Vec<Range<u64>>) -> Vec<Range<u64>> {
    covered.sort_by_key(|seqs| seqs.start);
    let mut gaps = Vec::new();
    let mut next = all.start;
    for seqs in covered.into_iter().chain(std::iter::once(all.end..all.end)) {
        gaps.extend(Some(next..seqs.start.min(all.end)).filter(|gap| !gap.is_empty()));
        next = next.max(seqs.end);
    }
    gaps
}

/// Key and row of each channel of a bucket, by channel number.
fn read_channels(db: &DataDb, bucket: Bucket) -> Result<BTreeMap<u64, (Vec<u8>, ChannelRow)>, StoreError> {
    let prefix = bucket.index().to_be_bytes();
    let rows = db.range(Cf::Chan, prefix, keys::prefix_end(&prefix), Direction::Forward, usize::MAX)?;
    let mut channels = BTreeMap::new();
    for (key, value) in rows {
        let row = ChannelRow::decode(&value)?;
        channels.insert(row.channel_number, (key.into(), row));
    }
    Ok(channels)
}

fn channels_with_messages(db: &DataDb, bucket: Bucket) -> Result<Vec<u64>, StoreError> {
    let prefix = bucket.index().to_be_bytes();
    let mut numbers = Vec::new();
    db.scan_with_seek(Cf::Msg, &prefix, &keys::prefix_end(&prefix), |key, _| {
        let Some((_, ChannelNumber(number), _)) = keys::msg_decode(key) else { return ScanStep::Next };
        numbers.push(number);
        ScanStep::Seek(keys::msg(bucket, ChannelNumber(number + 1), 0).into())
    })?;
    Ok(numbers)
}

/// Keys of the channel rows, by bucket and channel number. A message does not name its channel, but the journal does.
fn channel_keys_in_journal(db: &DataDb) -> Result<HashMap<(Bucket, u64), Vec<u8>>, StoreError> {
    let mut found = HashMap::new();
    db.scan(Cf::Jrnl, &[], &KEY_MAX, Direction::Forward, |_, value| {
        for item in decode_journal(value).unwrap_or_default() {
            let Some(bucket) = Bucket::from_index(item.bucket) else { continue };
            found.insert(
                (bucket, item.channel_number),
                keys::chan(bucket, item.channel_type, item.channel_id.as_bytes()),
            );
        }
        true
    })?;
    Ok(found)
}

/// Sequences that were deleted or skipped.
fn read_tombstones(db: &DataDb, bucket: Bucket, number: ChannelNumber) -> Result<Vec<Range<u64>>, StoreError> {
    let [from, to] = [0, u64::MAX].map(|seq| keys::idx_tombstone(bucket, number, seq));
    let mut found = Vec::new();
    db.scan(Cf::Idx, &from, &to, Direction::Forward, |key, value| {
        if let Some(IdxKey::Tombstone { seq, .. }) = keys::idx_decode(key)
            && let Ok(tombstone) = Tombstone::decode(value)
        {
            found.push(tombstone.seqs(seq));
        }
        true
    })?;
    Ok(found)
}

/// Position of the last change of a reaction that is stored. 0: there is none.
fn read_last_reaction_seq(db: &DataDb, bucket: Bucket, number: ChannelNumber) -> Result<u64, StoreError> {
    let [from, to] = [0, u64::MAX].map(|seq| keys::idx_reaction_change(bucket, number, seq));
    let last_key =
        db.range(Cf::Idx, from, to, Direction::Backward, 1)?.pop().and_then(|(key, _)| keys::idx_decode(&key));
    Ok(if let Some(IdxKey::ReactionChange { reaction_seq, .. }) = last_key { reaction_seq } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_what_no_range_covers() {
        assert_eq!(gaps(3..20, vec![12..14, 1..5, 7..9, 8..10]), [5..7, 10..12, 14..20]);
        assert_eq!(gaps(3..9, vec![3..6, 6..30]), []);
        assert_eq!(gaps(1..1, Vec::new()), []);
    }
}
