//! Finds a safe start for new message ids when the existing ones are unknown: after a restore, or after the loss of the log.

use wk_store::{Cf, DataDb, Direction, Durability, GroupId, LogBackend, LogWrite, MetaTag, StoreError, keys};
use wk_types::message_ids::{EPOCH_MS, SPAN_MS, time_ms};
use wk_types::{Bucket, MessageId};

use crate::channel::rows::ChanRow;

/// Safety margin between the newest known time and new ids. Lost ids may have been created by a clock that was ahead. Unit: ms.
const LEAD_MS: u64 = 4_000;

/// Returns a time later than that of all existing ids. `known_ms`: last known ceiling, or 0; `newest`: newest known id, or 0. Unit: ms since 1970.
pub fn begin_ms(known_ms: u64, newest: MessageId, now_ms: i64) -> u64 {
    // The clock is ignored if its time is outside the range of ids.
    let now_ms = u64::try_from(now_ms).ok().filter(|now_ms| *now_ms < EPOCH_MS + SPAN_MS).unwrap_or(0);
    let newest_ms = u64::try_from(time_ms(newest)).unwrap_or(0) + 1;
    known_ms.max(newest_ms).max(now_ms) + LEAD_MS
}

/// Makes new ids larger than all ids known from the log and from the arguments (see [`begin_ms`]). Call it before anything else writes to the log.
pub fn begin_anew(log: &dyn LogBackend, known_ms: u64, newest: MessageId, now_ms: i64) -> Result<(), StoreError> {
    let begin_ms = begin_ms(known_ms.max(ceiling_ms(log)?), newest, now_ms);
    let mut write = LogWrite::new(GroupId(0), Durability::Synced);
    write.meta.push((MetaTag::IdCeiling, begin_ms.to_be_bytes().to_vec().into()));
    log.write(&[&write], Durability::Synced)
}

/// Ceiling stored in the log: no ids exist from this time on. 0: none is stored. Unit: ms since 1970.
pub(super) fn ceiling_ms(log: &dyn LogBackend) -> Result<u64, StoreError> {
    let stored = log.meta(GroupId(0), MetaTag::IdCeiling)?;
    let ceiling = stored.map(|value| <[u8; 8]>::try_from(&value[..]).map(u64::from_be_bytes));
    ceiling.transpose().map(Option::unwrap_or_default).map_err(|_| StoreError::Shape { what: "id ceiling" })
}

/// Largest message id in these buckets. 0: there are no messages. Reads the row of every channel.
pub fn newest(db: &DataDb, buckets: impl Iterator<Item = Bucket>) -> Result<MessageId, StoreError> {
    let (mut newest, mut fault) = (0, Ok(()));
    for bucket in buckets {
        let first = bucket.index().to_be_bytes();
        db.visit(Cf::Chan, &first, &keys::prefix_end(&first), Direction::Forward, |_, value| {
            match ChanRow::decode(value) {
                Ok(row) => newest = row.last_message_id.max(newest),
                Err(error) => fault = Err(error),
            }
            fault.is_ok()
        })?;
    }
    fault.map(|()| newest)
}

#[cfg(test)]
mod tests {
    use wk_store::MemoryLog;
    use wk_types::NodeId;
    use wk_types::message_ids::first_id;

    use super::*;

    /// A time in 2026.
    const NOW: u64 = 1_798_000_000_000;

    #[test]
    fn ids_begin_above_all_that_is_known() {
        let (now, id) = (NOW.cast_signed(), |ms: u64| first_id(ms.cast_signed(), NodeId(1), 0));
        assert_eq!(begin_ms(0, 0, now), NOW + 4_000);
        assert_eq!(begin_ms(NOW + 9_000, 0, now), NOW + 13_000, "the clock was ahead");
        assert_eq!(begin_ms(0, id(NOW + 9_000), now), NOW + 13_001);
        assert_eq!(begin_ms(NOW, 0, i64::MAX), NOW + 4_000, "a clock that cannot be right");
        let log = MemoryLog::default();
        begin_anew(&log, NOW, 0, 0).unwrap();
        assert_eq!(ceiling_ms(&log).unwrap(), NOW + 4_000);
        begin_anew(&log, 0, 0, 0).unwrap();
        assert_eq!(ceiling_ms(&log).unwrap(), NOW + 8_000, "the ceiling in the log is respected");
    }
}
