//! Finds a safe start for new message ids when the existing ones are unknown: after a restore, or after the loss of the
//! log.

use wk_store::{Durability, GroupId, LogBackend, LogWrite, MetaTag, StoreError};
use wk_types::MessageId;
use wk_types::message_ids::{EPOCH_MS, TIME_RANGE_MS, time_ms};

/// Safety margin between the newest known time and new ids. Lost ids may have been created by a clock that was ahead.
/// Unit: ms.
const SAFETY_MARGIN_MS: u64 = 4_000;

/// Returns a time later than that of all existing ids. `known_ceiling_ms`: last known ceiling, or 0; `newest_id`:
/// newest known id, or 0. Unit: ms since 1970.
pub fn safe_start_ms(known_ceiling_ms: u64, newest_id: MessageId, now_ms: i64) -> u64 {
    // The clock is ignored if its time is outside the range of ids.
    let now_ms = u64::try_from(now_ms).ok().filter(|now_ms| *now_ms < EPOCH_MS + TIME_RANGE_MS).unwrap_or(0);
    let newest_ms = u64::try_from(time_ms(newest_id)).unwrap_or(0) + 1;
    known_ceiling_ms.max(newest_ms).max(now_ms) + SAFETY_MARGIN_MS
}

/// Makes new ids larger than all ids known from the log and from the arguments (see [`safe_start_ms`]). Call it before
/// anything else writes to the log.
pub fn raise_ceiling(
    log_backend: &dyn LogBackend,
    known_ceiling_ms: u64,
    newest_id: MessageId,
    now_ms: i64,
) -> Result<(), StoreError> {
    let ceiling = safe_start_ms(known_ceiling_ms.max(read_ceiling_ms(log_backend)?), newest_id, now_ms);
    let mut write = LogWrite::new(GroupId(0), Durability::Synced);
    write.meta.push((MetaTag::IdCeiling, ceiling.to_be_bytes().to_vec().into()));
    log_backend.write(&[&write], Durability::Synced)
}

/// Ceiling stored in the log: no ids exist from this time on. 0: none is stored. Unit: ms since 1970.
pub(crate) fn read_ceiling_ms(log_backend: &dyn LogBackend) -> Result<u64, StoreError> {
    let stored = log_backend.meta(GroupId(0), MetaTag::IdCeiling)?;
    let ceiling = stored.map(|value| <[u8; 8]>::try_from(&value[..]).map(u64::from_be_bytes));
    ceiling.transpose().map(Option::unwrap_or_default).map_err(|_| StoreError::Malformed { what: "id ceiling" })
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
    fn safe_start_is_above_ceiling_newest_id_and_clock() {
        let now = NOW.cast_signed();
        let id = |ms: u64| first_id(ms.cast_signed(), NodeId(1), 0);
        assert_eq!(safe_start_ms(0, 0, now), NOW + 4_000);
        assert_eq!(safe_start_ms(NOW + 9_000, 0, now), NOW + 13_000, "the clock was ahead");
        assert_eq!(safe_start_ms(0, id(NOW + 9_000), now), NOW + 13_001);
        assert_eq!(safe_start_ms(NOW, 0, i64::MAX), NOW + 4_000, "an implausible clock is ignored");
        let log_backend = MemoryLog::default();
        raise_ceiling(&log_backend, NOW, 0, 0).unwrap();
        assert_eq!(read_ceiling_ms(&log_backend).unwrap(), NOW + 4_000);
        raise_ceiling(&log_backend, 0, 0, 0).unwrap();
        assert_eq!(read_ceiling_ms(&log_backend).unwrap(), NOW + 8_000, "the ceiling in the log is respected");
    }
}
