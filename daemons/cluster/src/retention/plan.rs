//! Finds the messages of a bucket that are over a limit. Blocking reads, no changes.

use std::collections::BTreeMap;

use prost::Message;
use wk_link::record::decode_row;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, ChannelNumber, DataDb, Direction, StoreError, keys as store_keys};
use wk_types::Bucket;
use wk_types::channel::{CMD_SUFFIX, base_id};
use wk_types::message_ids::time_ms;

use super::limits::{Limits, Settings};
use super::streams;
use crate::browse::{Log, decode, log_of};
use crate::channel::command::Trim;
use crate::channel::gone;
use crate::channel::read::channel_type;
use crate::error::Refusal;
use crate::limits::INDEX_ROW_BYTES;
use crate::shard::keys;

/// Messages that arrive together may be stored out of id order. This is the maximum difference between the times in their ids. Unit: s.
const ID_SPREAD_S: i64 = 60;

/// The oldest messages of a channel, which are to be removed.
#[derive(Debug, Clone, PartialEq)]
pub struct Due {
    pub bucket: Bucket,
    /// Internal id and type of the channel.
    pub channel: pb::ChannelRef,
    /// Sequence number of the first message that stays.
    pub first: u64,
    /// Time at which that message was stored. 0: unknown, or no message stays. Unit: s.
    pub first_s: u32,
    /// Metadata changes that remove the stream events of the removed messages.
    pub events: Vec<streams::Forgotten>,
}

impl Due {
    /// Encodes the removal for the raft log.
    pub(super) fn trim(&self) -> Result<Trim<'_>, Refusal> {
        Ok(Trim { kind: channel_type(&self.channel)?, id: &self.channel.id, first: self.first, first_s: self.first_s })
    }

    /// Finds the messages of a log below `first`. `None`: there are none. For `open`, see [`streams::of_gone`].
    pub(crate) fn below(
        log: &Log<'_>,
        channel: pb::ChannelRef,
        first: u64,
        now_s: i64,
        open: &[String],
    ) -> Result<Option<Self>, StoreError> {
        let first = first.min(log.row.last_seq + 1);
        if first <= log.row.first_seq {
            return Ok(None);
        }
        let kept = log.nearest(first, Direction::Forward)?.map(|(_, row)| decode_row(&row).map(|(second, _)| second));
        let second = kept.transpose().map_err(|_| StoreError::Shape { what: "message row" })?;
        let first_s = second.and_then(|second| u32::try_from(second).ok()).unwrap_or(0);
        let events = streams::of_gone(log, &channel, first, second.map_or(now_s, |second| second.min(now_s)), open)?;
        Ok(Some(Self { bucket: log.bucket, channel, first, first_s, events }))
    }
}

/// Settings of one walk through the channels.
#[derive(Debug, Clone)]
pub struct Look {
    pub settings: Settings,
    /// Additional age limit for all channels. Set only while the limit for the total size of messages is exceeded. Unit: s.
    pub pressure_s: Option<u64>,
    /// Current time. Unit: s since 1970.
    pub now_s: i64,
    /// Only messages that were stored before this second may be removed.
    pub before_s: i64,
}

impl Look {
    /// Finds the messages over a limit in one bucket.
    pub fn bucket(&self, db: &DataDb, bucket: Bucket) -> Result<Vec<Due>, StoreError> {
        let own = own_limits(db, bucket)?;
        let all = vec![bucket.index().to_be_bytes().to_vec()];
        let of_type = |kind: u8| store_keys::chan(bucket, kind, &[]);
        let types = if self.pressure_s.is_some() { None } else { self.settings.limited_types() };
        let prefixes = types.as_ref().map_or(all, |types| types.iter().copied().map(of_type).collect());
        let (mut due, mut fault) = (Vec::new(), Ok(()));
        let mut look = |key: &[u8], value: &[u8]| {
            if fault.is_ok() {
                fault = self.channel(db, key, value, &own).map(|found| due.extend(found));
            }
            fault.is_ok()
        };
        for prefix in prefixes {
            db.visit(Cf::Chan, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, &mut look)?;
        }
        // Also check channels that have their own limits although their type has no limit.
        for (kind, id) in own.keys().filter(|(kind, _)| types.as_ref().is_some_and(|types| !types.contains(kind))) {
            for id in [id.clone(), format!("{id}{CMD_SUFFIX}")] {
                let key = store_keys::chan(bucket, *kind, id.as_bytes());
                if let Some(value) = db.get(Cf::Chan, &key)? {
                    look(&key, &value);
                }
            }
        }
        fault.map(|()| due)
    }

    fn channel(&self, db: &DataDb, key: &[u8], value: &[u8], own: &OwnLimits) -> Result<Option<Due>, StoreError> {
        let (bucket, row, channel) = log_of(key, value)?;
        let kind = u8::try_from(channel.r#type).unwrap_or(0);
        let own = own.get(&(kind, base_id(&channel.id).to_owned())).copied();
        if row.claimed || self.settings.keeps_everything(kind, own) {
            return Ok(None);
        }
        let limits = self.settings.of_channel(kind, own);
        let log = Log { db, bucket, row };
        let over = self.first(&log, limits)?;
        if over <= row.first_seq {
            return Ok(None);
        }
        Due::below(&log, channel, over.min(old_until(&log, self.before_s)?), self.now_s, &[])
    }

    /// Sequence number of the first message that the limits keep.
    fn first(&self, log: &Log<'_>, limits: Limits) -> Result<u64, StoreError> {
        let (row, set) = (&log.row, |limit: Option<u64>| limit.filter(|limit| *limit > 0));
        let mut first = row.first_seq;
        if let Some(count) = set(limits.count) {
            first = first.max(gone::first_of(log.db, log.bucket, row, count)?);
        }
        if let Some(age_s) = set(limits.age_s).into_iter().chain(self.pressure_s).min() {
            let oldest = self.now_s.saturating_sub_unsigned(age_s);
            if i64::from(row.first_s) < oldest {
                first = first.max(old_until(log, oldest)?);
            }
        }
        if let Some(bytes) = set(limits.bytes) {
            first = first.max(within(log, first, bytes));
        }
        Ok(first)
    }
}

/// Sequence number below which all messages were stored before `second`.
///
/// If the clock was set back, stored times are not sorted, and a binary search may skip younger messages. Ids always grow, and are never older than
/// their messages. So if the id at the found position is too new, all messages are checked one by one.
pub(super) fn old_until(log: &Log<'_>, second: i64) -> Result<u64, StoreError> {
    let mut end = log.since(second)?;
    let last = log.nearest(end.saturating_sub(1), Direction::Backward)?.filter(|(seq, _)| *seq >= log.row.first_seq);
    let is_old = |row: &[u8]| decode(row).map(|(_, message)| time_ms(message.message_id).div_euclid(1000) < second + ID_SPREAD_S);
    if last.map_or(Ok(true), |(_, row)| is_old(&row))? {
        return Ok(end);
    }
    let mut fault = Ok(());
    log.visit(0, Direction::Forward, |seq, row| {
        match decode_row(row) {
            Ok((stored, _)) if stored < second => {}
            Ok(_) => end = end.min(seq),
            Err(_) => fault = Err(StoreError::Shape { what: "message row" }),
        }
        fault.is_ok() && seq < end
    })?;
    fault.map(|()| end)
}

/// Smallest sequence number, at least `first`, such that this message and all later ones take at most `bytes` on disk.
fn within(log: &Log<'_>, first: u64, bytes: u64) -> u64 {
    let end = log.row.last_seq + 1;
    if log.bytes(first, end) <= bytes {
        return first;
    }
    let (mut low, mut high) = (first, end);
    while low < high {
        let middle = low + (high - low) / 2;
        if log.bytes(middle, end) <= bytes { high = middle } else { low = middle + 1 }
    }
    low
}

/// Limits that were set for single channels, by type and id.
pub(super) type OwnLimits = BTreeMap<(u8, String), Limits>;

/// Reads the limits of single channels in a bucket.
pub(super) fn own_limits(db: &DataDb, bucket: Bucket) -> Result<OwnLimits, StoreError> {
    let prefix = keys::table(bucket, pb::Table::Retention);
    let (mut own, mut fault) = (OwnLimits::new(), Ok(()));
    db.visit(Cf::Meta, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        let place = keys::row_decode(key.get(prefix.len()..).unwrap_or_default());
        match (place, pb::RetentionRow::decode(value)) {
            (Some((id, kind)), Ok(row)) => drop(own.insert((u8::try_from(kind).unwrap_or(0), id.to_owned()), row.into())),
            _ => fault = Err(StoreError::Shape { what: "row with the limits of a channel" }),
        }
        fault.is_ok()
    })?;
    fault.map(|()| own)
}

/// Approximate size in files of the messages that no limit removes. Unit: bytes.
pub fn kept_bytes(db: &DataDb, settings: &Settings) -> Result<u64, StoreError> {
    let (mut bytes, mut fault) = (0, Ok(()));
    for bucket in Bucket::all() {
        let (own, prefix) = (own_limits(db, bucket)?, bucket.index().to_be_bytes());
        let kept = |key: &[u8], value: &[u8]| {
            let (bucket, row, channel) = log_of(key, value)?;
            let kind = u8::try_from(channel.r#type).unwrap_or(0);
            let own = own.get(&(kind, base_id(&channel.id).to_owned())).copied();
            let keeps = row.claimed || settings.keeps_everything(kind, own);
            if keeps { taken(&Log { db, bucket, row }, row.last_seq + 1) } else { Ok(0) }
        };
        db.visit(Cf::Chan, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            match kept(key, value) {
                Ok(kept) => bytes += kept,
                Err(error) => fault = Err(error),
            }
            fault.is_ok()
        })?;
    }
    fault.map(|()| bytes)
}

/// Approximate size in files of the messages of a log below `end`, with their index rows. Unit: bytes.
fn taken(log: &Log<'_>, end: u64) -> Result<u64, StoreError> {
    Ok(log.bytes(log.row.first_seq, end) + INDEX_ROW_BYTES * log.count(log.row.first_seq, end)?)
}

/// A channel whose oldest messages were removed earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub bucket: Bucket,
    pub channel: ChannelNumber,
    /// Sequence number of the first message that is kept.
    pub first: u64,
    /// Approximate size in files of the removed messages. Unit: bytes.
    pub bytes: u64,
}

/// Finds the trimmed channels of a bucket. This is needed after each start, because the list is kept only in memory.
pub fn gaps(db: &DataDb, bucket: Bucket) -> Result<Vec<Gap>, StoreError> {
    let prefix = bucket.index().to_be_bytes();
    let (mut gaps, mut fault) = (Vec::new(), Ok(()));
    db.visit(Cf::Chan, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
        match log_of(key, value) {
            Ok((bucket, row, _)) if row.first_seq > 1 => {
                let bytes = Log { db, bucket, row }.bytes(0, row.first_seq);
                gaps.push(Gap { bucket, channel: ChannelNumber(row.number), first: row.first_seq, bytes });
            }
            Ok(_) => {}
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault.map(|()| gaps)
}

/// Time at which the oldest of all messages was stored. `None`: there is none, or the time is unknown. Unit: s.
pub fn oldest(db: &DataDb) -> Result<Option<i64>, StoreError> {
    let (mut oldest, mut fault) = (None::<i64>, Ok(()));
    db.visit(Cf::Chan, &[], &[u8::MAX; 3], Direction::Forward, |key, value| {
        match log_of(key, value) {
            Ok((_, row, _)) if row.first_seq <= row.last_seq && row.first_s > 0 => {
                let second = i64::from(row.first_s);
                oldest = Some(oldest.map_or(second, |oldest| oldest.min(second)));
            }
            Ok(_) => {}
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault.map(|()| oldest)
}
