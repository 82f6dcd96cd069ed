//! Finds what the counts of a group lack, because it was stored before feature level 11.
//!
//! The leader reads it in pages after the counts were switched on, and proposes each page. Applying a page is
//! idempotent, so it may be repeated, and may race with any other command.

use std::ops::Range;

use wk_link::impl_body;
use wk_store::keys::{self, IdxKey, SysKind};
use wk_store::{Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError};
use wk_types::Bucket;

use super::CountsState;
use crate::messages::rows::{ChannelRow, Tombstone, decode_seq};

/// Command of the leader that adds counts. An empty one only switches them on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CountBackfill {
    pub channels: Vec<ChannelBackfill>,
    /// Afterwards all channels of the group have their counts.
    pub completes_group: bool,
}

impl_body!(CountBackfill: channels, completes_group);

/// Part of a [`CountBackfill`]. The ends of its ranges are exclusive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChannelBackfill {
    pub channel_type: u8,
    /// Internal channel id.
    pub channel_id: Box<str>,
    pub channel_number: u64,
    /// Sequence numbers without a message.
    pub missing: Vec<(u64, u64)>,
    /// Runs of silent messages.
    pub silent: Vec<(u64, u64)>,
    /// Messages whose reactions the state machine has to count.
    pub reacted_seqs: Vec<u64>,
    /// Afterwards the channel has all its counts.
    pub is_complete: bool,
}

impl_body!(ChannelBackfill: channel_type, channel_id, channel_number, missing, silent, reacted_seqs, is_complete);

/// Start of a page within a bucket.
#[derive(Debug, Clone)]
pub struct BackfillCursor {
    bucket: Bucket,
    /// Key of the next channel's row, or a key before it.
    channel_key: Vec<u8>,
    /// Key of the next index row of that channel. Empty: its first one.
    index_key: Vec<u8>,
}

impl BackfillCursor {
    pub fn start_of(bucket: Bucket) -> Self {
        Self { bucket, channel_key: bucket.index().to_be_bytes().to_vec(), index_key: Vec::new() }
    }
}

impl ChannelBackfill {
    /// Reads index rows from the key `from` on, while `budget` lasts. Returns the key at which to continue.
    fn read(
        &mut self,
        db: &DataDb,
        bucket: Bucket,
        row: &ChannelRow,
        from: &[u8],
        budget: &mut usize,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let channel = ChannelNumber(row.channel_number);
        let bounds = [row.first_seq, u64::MAX];
        // In the order of their keys.
        let sources = [
            (row.last_tombstone_seq != 0, bounds.map(|seq| keys::idx_tombstone(bucket, channel, seq).to_vec())),
            (row.silent_run.last_seq != 0, bounds.map(|seq| keys::idx_silent_run(bucket, channel, seq).to_vec())),
            (row.last_reaction_seq != 0, bounds.map(|seq| keys::idx_reaction(bucket, channel, seq, 0).to_vec())),
        ];
        for (may_have_rows, [first, end]) in sources {
            if !may_have_rows {
                continue;
            }
            let mut outcome = Ok(Vec::new());
            db.scan(Cf::Idx, from.max(first.as_slice()), &end, Direction::Forward, |key, value| {
                outcome = self.add_row(key, value);
                *budget = budget.saturating_sub(1);
                outcome.is_ok() && *budget > 0
            })?;
            let next_key = outcome?;
            if *budget == 0 && !next_key.is_empty() {
                return Ok(Some(next_key));
            }
        }
        Ok(None)
    }

    /// Returns the first key that is not covered afterwards.
    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<Vec<u8>, StoreError> {
        match keys::idx_decode(key) {
            Some(IdxKey::Tombstone { seq, .. }) => push_range(&mut self.missing, Tombstone::decode(value)?.seqs(seq)),
            Some(IdxKey::SilentRun { seq, .. }) => push_range(&mut self.silent, decode_seq(value)?..seq + 1),
            Some(IdxKey::Reaction { bucket, channel, seq, .. }) => {
                if self.reacted_seqs.last() != Some(&seq) {
                    self.reacted_seqs.push(seq);
                }
                return Ok(keys::idx_reaction(bucket, channel, seq + 1, 0).into());
            }
            _ => return Err(StoreError::Malformed { what: "index key" }),
        }
        Ok([key, &[0]].concat())
    }
}

/// Whether a group has channels that may lack counts.
pub fn is_needed(db: &DataDb, group: GroupId, state: CountsState) -> Result<bool, StoreError> {
    Ok(match state {
        CountsState::Off => db.get(Cf::Sys, keys::sys(SysKind::NextChannelNumber, group))?.is_some(),
        CountsState::Backfilling => true,
        CountsState::Complete => false,
    })
}

/// Reads about `rows_max` rows. Returns the channels that lack counts, and the start of the bucket's next page.
pub fn read_page(
    db: &DataDb,
    from: &BackfillCursor,
    rows_max: usize,
) -> Result<(Vec<ChannelBackfill>, Option<BackfillCursor>), StoreError> {
    let bucket = from.bucket;
    let end = keys::prefix_end(&bucket.index().to_be_bytes());
    let mut channels = Vec::new();
    let mut budget = rows_max;
    for (key, value) in db.range(Cf::Chan, &from.channel_key, end, Direction::Forward, rows_max)? {
        let row = ChannelRow::decode(&value)?;
        if row.needs_counts() && !row.has_counts {
            let mut channel = describe(&key, &row)?;
            let index_key = if key == from.channel_key { from.index_key.as_slice() } else { &[] };
            let next_key = channel.read(db, bucket, &row, index_key, &mut budget)?;
            channel.is_complete = next_key.is_none();
            channels.push(channel);
            if let Some(index_key) = next_key {
                return Ok((channels, Some(BackfillCursor { bucket, channel_key: key.into(), index_key })));
            }
        }
        budget = budget.saturating_sub(1);
        if budget == 0 {
            let channel_key = [&key[..], &[0]].concat();
            return Ok((channels, Some(BackfillCursor { bucket, channel_key, index_key: Vec::new() })));
        }
    }
    Ok((channels, None))
}

fn describe(key: &[u8], row: &ChannelRow) -> Result<ChannelBackfill, StoreError> {
    let malformed = || StoreError::Malformed { what: "channel key" };
    let (_, channel_type, id) = keys::chan_decode(key).ok_or_else(malformed)?;
    let channel_id = std::str::from_utf8(id).map_err(|_| malformed())?.into();
    Ok(ChannelBackfill { channel_type, channel_id, channel_number: row.channel_number, ..ChannelBackfill::default() })
}

fn push_range(ranges: &mut Vec<(u64, u64)>, seqs: Range<u64>) {
    match ranges.last_mut() {
        Some((_, end)) if *end == seqs.start => *end = seqs.end,
        _ => ranges.push((seqs.start, seqs.end)),
    }
}
