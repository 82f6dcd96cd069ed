//! Protects messages that limits must never remove. Blocking reads.

use wk_cluster_state::messages::cursors::Cursors;
use wk_cluster_state::messages::message_log::MessageLog;
use wk_cluster_state::messages::rows::decode_journal;
use wk_cluster_state::query::decode_channel;
use wk_link::record::decode_row;
use wk_store::{Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError, keys};
use wk_types::Bucket;

const DAY_S: i64 = 86_400;

/// Returns the cutoff time: retention limits may remove only messages that were stored before it. Messages younger than
/// `min_age_s` are kept, because clients may still resend them. Messages that a consumer of the journal has not read
/// yet are kept too.
pub fn removal_cutoff_s(db: &DataDb, group: GroupId, now_s: i64, min_age_s: i64) -> Result<i64, StoreError> {
    // The first unread message is the oldest, unless the clock was set back since then.
    Ok(oldest_unread_time(db, group)?.map_or(now_s, |timestamp_s| timestamp_s.min(now_s)) - min_age_s)
}

/// Storage time of the first message that some consumer of the journal has not read. Unit: s.
fn oldest_unread_time(db: &DataDb, group: GroupId) -> Result<Option<i64>, StoreError> {
    next_message_time(db, group, Cursors::load(db, group)?.messages_consumed_upto())
}

/// Time at which the first message after an index of the journal was stored. Unit: s.
pub(crate) fn next_message_time(db: &DataDb, group: GroupId, after_index: u64) -> Result<Option<i64>, StoreError> {
    let mut found = None;
    let mut outcome = Ok(());
    db.scan(
        Cf::Jrnl,
        &keys::jrnl(group, after_index + 1),
        &keys::jrnl(group, u64::MAX),
        Direction::Forward,
        |_, value| {
            match first_message_time(db, value) {
                Ok(timestamp_s) => found = timestamp_s,
                Err(error) => outcome = Err(error),
            }
            found.is_none() && outcome.is_ok()
        },
    )?;
    outcome.map(|()| found)
}

/// Time at which the first remaining message of a journal row was stored. Unit: s.
fn first_message_time(db: &DataDb, journal_row: &[u8]) -> Result<Option<i64>, StoreError> {
    for item in decode_journal(journal_row)? {
        let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Malformed { what: "journal row" })?;
        for seq in item.first_seq..item.first_seq + u64::from(item.count) {
            if let Some(row) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(item.channel_number), seq))? {
                return decode_row(&row)
                    .map(|(timestamp_s, _)| Some(timestamp_s))
                    .map_err(|_| StoreError::Malformed { what: "message row" });
            }
        }
    }
    Ok(None)
}

/// Whether the clock can be trusted. A clock that jumped ahead makes all messages look old at once. So the clock is
/// suspicious if there are older messages, but none between one and eight days old. Messages of the last day are
/// ignored, because they may have been stored after the jump. The check uses only stored data, so a restart does not
/// change the result.
pub fn is_clock_plausible(db: &DataDb, now_s: i64) -> Result<bool, StoreError> {
    let mut newest_s = None;
    let mut outcome = Ok(());
    db.scan(Cf::Chan, &[], &[u8::MAX; 3], Direction::Forward, |key, value| {
        match newest_time_before(db, key, value, now_s - DAY_S) {
            Ok(timestamp_s) => newest_s = newest_s.max(timestamp_s),
            Err(error) => outcome = Err(error),
        }
        outcome.is_ok() && newest_s.is_none_or(|newest_s| newest_s < now_s - 8 * DAY_S)
    })?;
    outcome.map(|()| newest_s.is_none_or(|newest_s| newest_s >= now_s - 8 * DAY_S))
}

/// Storage time of the channel's newest message that is older than `timestamp_s`. Unit: s.
fn newest_time_before(db: &DataDb, key: &[u8], value: &[u8], timestamp_s: i64) -> Result<Option<i64>, StoreError> {
    let (bucket, row, _) = decode_channel(key, value)?;
    let last_s = row.last_time_ms.div_euclid(1000);
    if last_s < timestamp_s {
        return Ok(Some(last_s));
    }
    let message_log = MessageLog { db, bucket, row };
    let previous_seq = message_log.end_seq_before(timestamp_s)?.saturating_sub(1);
    let found = message_log.nearest(previous_seq, Direction::Backward)?;
    found
        .map(|(_, row)| decode_row(&row).map(|(timestamp_s, _)| timestamp_s))
        .transpose()
        .map_err(|_| StoreError::Malformed { what: "message row" })
}
