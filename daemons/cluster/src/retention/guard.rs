//! Protects messages that limits must never remove. Blocking reads.

use wk_link::record::decode_row;
use wk_store::{Cf, ChannelNumber, DataDb, Direction, GroupId, StoreError, keys};
use wk_types::Bucket;

use crate::browse::{Log, log_of};
use crate::channel::cursors::Cursors;
use crate::channel::rows::decode_journal;

const DAY_S: i64 = 86_400;

/// Returns the cutoff time: retention limits may remove only messages that were stored before it. Messages younger than `safe_s` are kept, because
/// clients
/// may still resend them. Messages that a consumer of the journal has not read yet are kept too.
pub fn touchable_before(db: &DataDb, group: GroupId, now_s: i64, safe_s: i64) -> Result<i64, StoreError> {
    // The first unread message is the oldest, unless the clock was set back since then.
    Ok(oldest_unread(db, group)?.map_or(now_s, |second| second.min(now_s)) - safe_s)
}

/// Storage time of the first message that some consumer of the journal has not read. Unit: s.
fn oldest_unread(db: &DataDb, group: GroupId) -> Result<Option<i64>, StoreError> {
    next_stored(db, group, Cursors::read(db, group)?.read_up_to())
}

/// Time at which the first message after an index of the journal was stored. Unit: s.
pub(crate) fn next_stored(db: &DataDb, group: GroupId, after: u64) -> Result<Option<i64>, StoreError> {
    let (mut found, mut fault) = (None, Ok(()));
    db.visit(Cf::Jrnl, &keys::jrnl(group, after + 1), &keys::jrnl(group, u64::MAX), Direction::Forward, |_, value| {
        match first_stored(db, value) {
            Ok(second) => found = second,
            Err(error) => fault = Err(error),
        }
        found.is_none() && fault.is_ok()
    })?;
    fault.map(|()| found)
}

/// Time at which the first remaining message of a journal row was stored. Unit: s.
fn first_stored(db: &DataDb, journal: &[u8]) -> Result<Option<i64>, StoreError> {
    for item in decode_journal(journal)? {
        let bucket = Bucket::from_index(item.bucket).ok_or(StoreError::Shape { what: "journal row" })?;
        for seq in item.first_seq..item.first_seq + u64::from(item.count) {
            if let Some(row) = db.get(Cf::Msg, keys::msg(bucket, ChannelNumber(item.number), seq))? {
                return decode_row(&row).map(|(second, _)| Some(second)).map_err(|_| StoreError::Shape { what: "message row" });
            }
        }
    }
    Ok(None)
}

/// Whether the clock can be trusted. A clock that jumped ahead makes all messages look old at once. So the clock is suspicious if there are older
/// messages, but none between one and eight days old. Messages of the last day are ignored, because they may have been stored after the jump. The
/// check uses only stored data, so a restart does not change the result.
pub fn is_plausible(db: &DataDb, now_s: i64) -> Result<bool, StoreError> {
    let (mut newest, mut fault) = (None, Ok(()));
    db.visit(Cf::Chan, &[], &[u8::MAX; 3], Direction::Forward, |key, value| {
        match newest_before(db, key, value, now_s - DAY_S) {
            Ok(second) => newest = newest.max(second),
            Err(error) => fault = Err(error),
        }
        fault.is_ok() && newest.is_none_or(|newest| newest < now_s - 8 * DAY_S)
    })?;
    fault.map(|()| newest.is_none_or(|newest| newest >= now_s - 8 * DAY_S))
}

/// Storage time of the channel's newest message that is older than `second`. Unit: s.
fn newest_before(db: &DataDb, key: &[u8], value: &[u8], second: i64) -> Result<Option<i64>, StoreError> {
    let (bucket, row, _) = log_of(key, value)?;
    let last_s = row.last_ms.div_euclid(1000);
    if last_s < second {
        return Ok(Some(last_s));
    }
    let log = Log { db, bucket, row };
    let before = log.until(second)?.saturating_sub(1);
    let found = log.nearest(before, Direction::Backward)?;
    found.map(|(_, row)| decode_row(&row).map(|(second, _)| second)).transpose().map_err(|_| StoreError::Shape { what: "message row" })
}
