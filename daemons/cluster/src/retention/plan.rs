//! Finds the messages of a bucket that are over a limit. Blocking reads, no changes.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::limits::INDEX_ROW_BYTES;
use wk_cluster_state::messages::command::Trim;
use wk_cluster_state::messages::message_log::{MessageLog, decode_message};
use wk_cluster_state::messages::read::channel_type;
use wk_cluster_state::messages::tombstones;
use wk_cluster_state::metadata::keys;
use wk_cluster_state::query::decode_channel;
use wk_link::record::decode_row;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::strip_cmd_suffix;
use wk_types::message_ids::time_ms;

use super::streams;
use crate::config::{RetentionLimits, RetentionSettings};

/// Messages that arrive together may be stored out of id order. This is the maximum difference between the times in
/// their ids. Unit: s.
const ID_TIME_SKEW_MAX_S: i64 = 60;

/// The oldest messages of a channel, which are to be removed.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedTrim {
    pub bucket: Bucket,
    /// Internal id and type of the channel.
    pub channel: pb::ChannelRef,
    /// Sequence number of the first message that stays.
    pub first_seq: u64,
    /// Time at which that message was stored. 0: unknown, or no message stays. Unit: s.
    pub first_timestamp_s: u32,
    /// Metadata changes that remove the stream events of the removed messages.
    pub stream_cleanups: Vec<streams::StreamCleanup>,
}

impl PlannedTrim {
    /// Encodes the removal for the raft log.
    pub(super) fn to_command(&self) -> Result<Trim<'_>, RequestRefusal> {
        Ok(Trim {
            channel_type: channel_type(&self.channel)?,
            channel_id: &self.channel.id,
            first_seq: self.first_seq,
            first_time_s: self.first_timestamp_s,
        })
    }

    /// Finds the messages of a log below `first_seq`. `None`: there are none. For `open_streams`, see
    /// [`streams::cleanups_for_trim`].
    pub(crate) fn below_seq(
        message_log: &MessageLog<'_>,
        channel: pb::ChannelRef,
        first_seq: u64,
        now_s: i64,
        open_streams: &[String],
    ) -> Result<Option<Self>, StoreError> {
        let first_seq = first_seq.min(message_log.row.last_seq + 1);
        if first_seq <= message_log.row.first_seq {
            return Ok(None);
        }
        let first_retained = message_log
            .nearest(first_seq, Direction::Forward)?
            .map(|(_, row)| decode_row(&row).map(|(timestamp_s, _)| timestamp_s));
        let timestamp_s = first_retained.transpose().map_err(|_| StoreError::Malformed { what: "message row" })?;
        let first_timestamp_s = timestamp_s.and_then(|timestamp_s| u32::try_from(timestamp_s).ok()).unwrap_or(0);
        let stream_cleanups = streams::cleanups_for_trim(
            message_log,
            &channel,
            first_seq,
            timestamp_s.map_or(now_s, |timestamp_s| timestamp_s.min(now_s)),
            open_streams,
        )?;
        Ok(Some(Self { bucket: message_log.bucket, channel, first_seq, first_timestamp_s, stream_cleanups }))
    }
}

/// Settings of one sweep through the channels.
#[derive(Debug, Clone)]
pub struct TrimPlanner {
    pub settings: RetentionSettings,
    /// Messages that were stored before this second are over the limit for the total size. `None`: no message is.
    pub size_cutoff_s: Option<i64>,
    /// Current time. Unit: s since 1970.
    pub now_s: i64,
    /// Only messages that were stored before this second may be removed.
    pub cutoff_s: i64,
}

impl TrimPlanner {
    /// Finds the messages over a limit in one bucket.
    pub fn plan_bucket(&self, db: &DataDb, bucket: Bucket) -> Result<Vec<PlannedTrim>, StoreError> {
        let overrides = load_overrides(db, bucket)?;
        let prefix = bucket.index().to_be_bytes();
        let mut trims = Vec::new();
        let mut outcome = Ok(());
        db.scan(Cf::Chan, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            outcome = self.plan_channel(db, key, value, &overrides).map(|found| trims.extend(found));
            outcome.is_ok()
        })?;
        outcome.map(|()| trims)
    }

    fn plan_channel(
        &self,
        db: &DataDb,
        key: &[u8],
        value: &[u8],
        overrides: &LimitOverrides,
    ) -> Result<Option<PlannedTrim>, StoreError> {
        let (bucket, row, channel) = decode_channel(key, value)?;
        let channel_type = keys::stored_channel_type(channel.r#type)?;
        let overrides = overrides.get(&(channel_type, strip_cmd_suffix(&channel.id).to_owned())).copied();
        if row.claimed_by_import {
            return Ok(None);
        }
        let message_log = MessageLog { db, bucket, row };
        let mut first_seq = row.first_seq;
        if !self.settings.is_exempt(channel_type, overrides) {
            let first_retained =
                self.first_retained_seq(&message_log, self.settings.limits_for(channel_type, overrides))?;
            if first_retained > row.first_seq {
                first_seq = first_retained.min(first_seq_not_before(&message_log, self.cutoff_s)?);
            }
        }
        // Otherwise a chat whose messages all expire would keep index rows for each of them forever.
        let is_old = |message_id| time_ms(message_id).div_euclid(1000) < self.cutoff_s;
        first_seq = first_seq.max(tombstones::end_of_deleted_prefix(db, bucket, &row, is_old)?);
        PlannedTrim::below_seq(&message_log, channel, first_seq, self.now_s, &[])
    }

    /// Sequence number of the first message that the limits keep.
    fn first_retained_seq(&self, message_log: &MessageLog<'_>, limits: RetentionLimits) -> Result<u64, StoreError> {
        let row = &message_log.row;
        let mut first_seq = row.first_seq;
        if let Some(count) = non_zero(limits.count) {
            first_seq = first_seq.max(tombstones::first_seq_of_newest(message_log.db, message_log.bucket, row, count)?);
        }
        let age_cutoff_s = non_zero(limits.age_s).map(|age_s| self.now_s.saturating_sub_unsigned(age_s));
        if let Some(cutoff_s) = age_cutoff_s.max(self.size_cutoff_s)
            && i64::from(row.first_time_s) < cutoff_s
        {
            first_seq = first_seq.max(first_seq_not_before(message_log, cutoff_s)?);
        }
        if let Some(bytes) = non_zero(limits.bytes) {
            first_seq = first_seq.max(first_seq_within_bytes(message_log, first_seq, bytes));
        }
        Ok(first_seq)
    }
}

fn non_zero(limit: Option<u64>) -> Option<u64> {
    limit.filter(|limit| *limit > 0)
}

/// Sequence number below which all messages were stored before `timestamp_s`.
///
/// If the clock was set back, stored times are not sorted, and a binary search may skip younger messages. Ids always
/// grow, and are never older than their messages. So if the id at the found position is too new, all messages are
/// checked one by one.
pub(super) fn first_seq_not_before(message_log: &MessageLog<'_>, timestamp_s: i64) -> Result<u64, StoreError> {
    let mut end = message_log.first_seq_since(timestamp_s)?;
    let last = message_log
        .nearest(end.saturating_sub(1), Direction::Backward)?
        .filter(|(seq, _)| *seq >= message_log.row.first_seq);
    let Some((_, last_row)) = last else { return Ok(end) };
    let (_, last_message) = decode_message(&last_row)?;
    if time_ms(last_message.message_id).div_euclid(1000) < timestamp_s + ID_TIME_SKEW_MAX_S {
        return Ok(end);
    }
    let mut outcome = Ok(());
    message_log.scan(0, Direction::Forward, |seq, row| {
        match decode_row(row) {
            Ok((stored_s, _)) if stored_s < timestamp_s => {}
            Ok(_) => end = end.min(seq),
            Err(_) => outcome = Err(StoreError::Malformed { what: "message row" }),
        }
        outcome.is_ok() && seq < end
    })?;
    outcome.map(|()| end)
}

/// Smallest sequence number, at least `first_seq`, such that this message and all later ones take at most `bytes` on
/// disk.
fn first_seq_within_bytes(message_log: &MessageLog<'_>, first_seq: u64, bytes: u64) -> u64 {
    let end = message_log.row.last_seq + 1;
    if message_log.estimate_bytes(first_seq, end) <= bytes {
        return first_seq;
    }
    let mut low = first_seq;
    let mut high = end;
    while low < high {
        let middle = low + (high - low) / 2;
        if message_log.estimate_bytes(middle, end) <= bytes { high = middle } else { low = middle + 1 }
    }
    low
}

/// Limits that were set for single channels, by type and id.
pub(super) type LimitOverrides = BTreeMap<(u8, String), RetentionLimits>;

/// Reads the limits of single channels in a bucket.
pub(super) fn load_overrides(db: &DataDb, bucket: Bucket) -> Result<LimitOverrides, StoreError> {
    let prefix = keys::table_prefix(bucket, store_keys::MetaTable::Retention);
    let mut overrides = LimitOverrides::new();
    let mut outcome = Ok(());
    db.scan(Cf::Meta, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        let row_key = keys::decode_row_key(key.get(prefix.len()..).unwrap_or_default());
        match (row_key.map(|(id, sub_id)| (id, u8::try_from(sub_id))), pb::RetentionRow::decode(value)) {
            (Some((id, Ok(channel_type))), Ok(row)) => {
                overrides.insert((channel_type, id.to_owned()), row.into());
            }
            _ => outcome = Err(StoreError::Malformed { what: "row with the limits of a channel" }),
        }
        outcome.is_ok()
    })?;
    outcome.map(|()| overrides)
}

/// Approximate size in files of the messages in `buckets` that were stored before `timestamp_s`. Exempt channels do not
/// count. Unit: bytes.
pub(super) fn bytes_before(
    db: &DataDb,
    settings: &RetentionSettings,
    buckets: &BTreeSet<Bucket>,
    timestamp_s: i64,
) -> Result<u64, StoreError> {
    let mut overrides_bucket = None;
    let mut overrides = LimitOverrides::new();
    let mut channel_bytes = |key: &[u8], value: &[u8]| {
        let (bucket, row, channel) = decode_channel(key, value)?;
        if i64::from(row.first_time_s) >= timestamp_s || row.claimed_by_import || !buckets.contains(&bucket) {
            return Ok(0);
        }
        if overrides_bucket != Some(bucket) {
            overrides = load_overrides(db, bucket)?;
            overrides_bucket = Some(bucket);
        }
        let channel_type = keys::stored_channel_type(channel.r#type)?;
        let limits = overrides.get(&(channel_type, strip_cmd_suffix(&channel.id).to_owned())).copied();
        if settings.is_exempt(channel_type, limits) {
            return Ok(0);
        }
        let message_log = MessageLog { db, bucket, row };
        bytes_below(&message_log, message_log.end_seq_before(timestamp_s)?)
    };
    let mut bytes = 0;
    let mut outcome = Ok(());
    db.scan(Cf::Chan, &[], &[u8::MAX; 3], Direction::Forward, |key, value| {
        match channel_bytes(key, value) {
            Ok(size) => bytes += size,
            Err(error) => outcome = Err(error),
        }
        outcome.is_ok()
    })?;
    outcome.map(|()| bytes)
}

/// Approximate size in files of the messages of a log below `end`, with their index rows. Unit: bytes.
fn bytes_below(message_log: &MessageLog<'_>, end: u64) -> Result<u64, StoreError> {
    Ok(message_log.estimate_bytes(message_log.row.first_seq, end)
        + INDEX_ROW_BYTES * message_log.count(message_log.row.first_seq, end)?)
}

/// A channel whose oldest messages were removed earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrimmedChannel {
    pub bucket: Bucket,
    pub channel: ChannelNumber,
    /// Sequence number of the first message that is kept.
    pub first_seq: u64,
    /// Approximate size in files of the removed messages. Unit: bytes.
    pub bytes: u64,
}

/// Finds the trimmed channels of a bucket. This is needed after each start, because the list is kept only in memory.
pub fn trimmed_channels(db: &DataDb, bucket: Bucket) -> Result<Vec<TrimmedChannel>, StoreError> {
    let prefix = bucket.index().to_be_bytes();
    let mut trimmed = Vec::new();
    let mut outcome = Ok(());
    db.scan(Cf::Chan, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        match decode_channel(key, value) {
            Ok((bucket, row, _)) if row.first_seq > 1 => {
                let bytes = MessageLog { db, bucket, row }.estimate_bytes(0, row.first_seq);
                trimmed.push(TrimmedChannel {
                    bucket,
                    channel: ChannelNumber(row.channel_number),
                    first_seq: row.first_seq,
                    bytes,
                });
            }
            Ok(_) => {}
            Err(error) => outcome = Err(error),
        }
        outcome.is_ok()
    })?;
    outcome.map(|()| trimmed)
}
