//! Gaps in the sequence numbers of channels after a restore.
//!
//! Clients keep messages, and request only those after their newest one. They may know messages that are newer than the
//! backup. If the same sequence numbers were used again, these clients would never fetch the new messages. So the first
//! message of each channel after a restore skips at least as many numbers as the channel may have used in the *lost
//! time*, which is the time between the backup and the first start after the restore. [`gap_size`] calculates how many.
//! The code reads no clock. It uses the time in the raft log entry, so all nodes get the same gap.

use std::ops::RangeInclusive;

use bytes::BytesMut;
use wk_link::codec::Body;
use wk_link::impl_body;
use wk_store::keys::{SysKind, sys};
use wk_store::{Cf, DataDb, GroupId, StoreError};
use wk_types::message_ids::time_ms;

use super::rows::{ChannelRow, decode};

/// Minimum size of a gap.
const GAP_MIN: u64 = 10_000;
/// The gap grows by one for each such period of lost time. So if the same backup is restored again later, the second
/// gap is larger than the first. It then also covers the numbers used after the first restore, if the channel got at
/// most one message per second. Unit: ms.
const LOST_MS_PER_SEQ: u64 = 1_000;
/// The gap is at least this many times the usual number of messages in the lost time, but never above its maximum
/// ([`GAP_MAX`]).
const SAFETY_FACTOR: u64 = 10;
/// Maximum size of a gap. The limit exists because the iOS SDK multiplies sequence numbers by 1,000 in 32 bits.
/// Exception: if a channel usually gets more than 500,000 messages in the lost time, its gap is twice that usual
/// number.
const GAP_MAX: u64 = 1_000_000;
/// Period after a restore in which new channels also begin with a gap: clients may know such a channel if it was
/// created after the backup. The period is as long as the lost time, within these bounds. A longer period would harm
/// the iOS SDK, which expects that a short chat begins with the sequence number 1: it shows an error when such a chat
/// is opened without unread messages. Unit: ms.
const NEW_CHANNEL_WINDOW_MS: RangeInclusive<i64> = 86_400_000..=30 * 86_400_000;
/// Younger channels count as this old when their usual message rate is calculated, because a few first messages give no
/// reliable rate. Unit: ms.
const AGE_MIN_MS: u64 = 3_600_000;
/// Assumed age of a channel from the first release, whose row has no start time. Unit: ms.
const AGE_DEFAULT_MS: u64 = 30 * 86_400_000;

/// Number of sequence numbers that a channel skips after a restore. `lost_ms`: time from the backup to the first start;
/// `expected_messages`: number of messages that the channel usually gets in that time.
pub fn gap_size(lost_ms: u64, expected_messages: u64) -> u64 {
    let extra = (lost_ms / LOST_MS_PER_SEQ).max(expected_messages.saturating_mul(SAFETY_FACTOR));
    GAP_MIN.saturating_add(extra).min(GAP_MAX.max(expected_messages.saturating_mul(2)))
}

/// Restore from a backup, as stored in each channel group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restore {
    /// Time of the backup. Unit: ms since 1970.
    pub backup_ms: i64,
    /// Time of the first start after the restore. Unit: ms since 1970.
    pub restored_at_ms: i64,
    /// Time that separates message ids. Ids in the backup contain an earlier time. Ids created after the restore
    /// contain this time or a later one. Unit: ms since 1970.
    pub id_boundary_ms: i64,
    /// Last entry of the group that the backup contains.
    pub applied_index: u64,
}

impl_body!(Restore: backup_ms, restored_at_ms, id_boundary_ms, applied_index);

impl Restore {
    fn lost_ms(&self) -> u64 {
        u64::try_from(self.restored_at_ms - self.backup_ms).unwrap_or(0)
    }

    /// Number of sequences that a channel skips because of this restore.
    fn gap(&self, row: &ChannelRow, message_count: u64) -> u64 {
        let age_ms = match i64::from(row.first_time_s) * 1000 {
            0 => AGE_DEFAULT_MS,
            first_ms => u64::try_from(self.backup_ms - first_ms).unwrap_or(0).max(AGE_MIN_MS),
        };
        gap_size(self.lost_ms(), message_count.saturating_mul(self.lost_ms()) / age_ms)
    }

    /// Whether the newest message of a channel is from before this restore. Its stored time is too late if the clock
    /// was ahead, so the time in its id is checked too. Imported messages keep their original time, so they may also
    /// count as older than the restore. This is intended, because clients of the old server may know newer messages.
    fn affects(&self, row: &ChannelRow) -> bool {
        row.last_time_ms < self.restored_at_ms || time_ms(row.last_message_id) < self.id_boundary_ms
    }
}

/// All restores of a channel group, the oldest first. Stored in the group's `sys` row of kind Restores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreHistory(Vec<Restore>);

impl RestoreHistory {
    /// Reads the restores of a group.
    pub fn load(db: &DataDb, group: GroupId) -> Result<Self, StoreError> {
        db.get(Cf::Sys, sys(SysKind::Restores, group))?.map_or(Ok(Self::default()), |value| Self::decode(&value))
    }

    /// Adds a restore. If the first start after a restore is repeated, only the later start time is kept: until then,
    /// clients may have received messages from the old node.
    pub fn add(&mut self, restore: Restore) {
        match self.0.last_mut().filter(|last| last.backup_ms == restore.backup_ms) {
            Some(last) => last.restored_at_ms = last.restored_at_ms.max(restore.restored_at_ms),
            None => self.0.push(restore),
        }
    }

    /// Records that the cluster has lost messages, because a majority of its nodes restarted with outdated disks. For
    /// clients this has the same effect as a restore. `at_ms`: time at which a node noticed it. Returns false if the
    /// loss is recorded already.
    pub fn record_loss(&mut self, at_ms: i64) -> bool {
        let is_new = self.0.iter().all(|restore| restore.restored_at_ms < at_ms);
        if is_new {
            // Keep `applied_index`: journal entries up to the last restored backup still count as delivered.
            self.0.push(Restore {
                backup_ms: at_ms,
                restored_at_ms: at_ms,
                id_boundary_ms: 0,
                applied_index: self.applied_index(),
            });
        }
        is_new
    }

    /// Records that the group continues from a replica that may lack the messages after `newest_message_ms`; 0: it has
    /// none. For clients this is a restore of a backup from that time. Unit: ms since 1970.
    pub fn record_recovery(&mut self, newest_message_ms: i64, at_ms: i64) {
        // The lost nodes may have stored times of a clock that was ahead.
        let restored_at_ms = self.clamp_time_ms(at_ms.max(newest_message_ms)) + 1;
        let backup_ms = if newest_message_ms > 0 { newest_message_ms } else { restored_at_ms };
        self.0.push(Restore { backup_ms, restored_at_ms, id_boundary_ms: 0, applied_index: self.applied_index() });
    }

    /// Last log index that the newest backup contains. 0: the group was never restored.
    pub fn applied_index(&self) -> u64 {
        self.0.last().map_or(0, |last| last.applied_index)
    }

    /// Number that grows with each restore, even when the clock was set back. Clients that have stored a different
    /// number read all messages again, because the restore may have undone edits. 0: the group was never restored.
    pub fn content_epoch(&self) -> u64 {
        let newest = self.0.iter().map(|restore| restore.restored_at_ms).max().unwrap_or(0);
        u64::try_from(newest).unwrap_or(0) + self.0.len() as u64
    }

    /// Time to be stored for a channel that gets a message now. It is never earlier than any restore, because otherwise
    /// every further message would cause another gap. All restores are compared, because the clock may have been ahead
    /// at an earlier one.
    pub fn clamp_time_ms(&self, now_ms: i64) -> i64 {
        self.0.iter().map(|restore| restore.restored_at_ms).fold(now_ms, i64::max)
    }

    /// Whether any restore came after the newest message of a channel.
    pub fn affects(&self, row: &ChannelRow) -> bool {
        self.0.iter().any(|restore| restore.affects(row))
    }

    /// Gap before the next message of a channel. `message_count`: number of messages in the channel.
    pub fn gap_for_channel(&self, row: &ChannelRow, message_count: u64) -> u64 {
        self.0.iter().filter(|restore| restore.affects(row)).map(|restore| restore.gap(row, message_count)).sum()
    }

    /// Gap before the first message of a new channel.
    #[must_use]
    pub fn gap_for_new_channel(&self, now_ms: i64) -> u64 {
        // Clients may know a channel that was created after the backup, and then lost. If it was created soon after an
        // earlier restore, it began after the gap of that restore. So the gaps of such earlier restores are added.
        let mut skipped = 0;
        let mut created_ms = now_ms;
        for restore in self.0.iter().rev() {
            let window_ms = (restore.restored_at_ms - restore.backup_ms)
                .clamp(*NEW_CHANNEL_WINDOW_MS.start(), *NEW_CHANNEL_WINDOW_MS.end());
            if created_ms >= restore.restored_at_ms.saturating_add(window_ms) {
                break;
            }
            skipped += gap_size(restore.lost_ms(), 0);
            created_ms = restore.backup_ms;
        }
        skipped
    }

    /// Encodes the row.
    pub fn encode(&self) -> BytesMut {
        let mut out = BytesMut::from(&[1_u8][..]);
        Body::encode(&self.0, &mut out);
        out
    }

    /// Decodes the row.
    pub fn decode(value: &[u8]) -> Result<Self, StoreError> {
        decode(value, "row of restores", |r| Body::read(r, "restores")).map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;
    const DAY_MS: i64 = 24 * HOUR_MS;
    /// A time in 2026.
    const NOW_MS: i64 = 1_798_000_000_000;

    fn restore(backup_ms: i64, restored_at_ms: i64) -> Restore {
        Restore { backup_ms, restored_at_ms, id_boundary_ms: backup_ms + 8_000, applied_index: 7 }
    }

    #[test]
    fn recovery_skips_as_many_sequences_as_a_restore_of_its_newest_message() {
        let mut recovered = RestoreHistory::default();
        let old_row = row(NOW_MS - DAY_MS, NOW_MS - HOUR_MS);
        recovered.record_recovery(NOW_MS - HOUR_MS, NOW_MS - 1);
        let restored = RestoreHistory(vec![restore(NOW_MS - HOUR_MS, NOW_MS)]);
        assert_eq!(recovered.gap_for_channel(&old_row, 50_000), restored.gap_for_channel(&old_row, 50_000));
        assert_eq!((recovered.content_epoch(), recovered.applied_index()), (restored.content_epoch(), 0));
    }

    fn row(first_ms: i64, last_time_ms: i64) -> ChannelRow {
        let id = wk_types::message_ids::first_id(last_time_ms, wk_types::NodeId(1), 0);
        ChannelRow {
            channel_number: 1,
            first_time_s: u32::try_from(first_ms / 1000).unwrap(),
            last_time_ms,
            last_message_id: id,
            ..ChannelRow::default()
        }
    }

    #[test]
    fn gap_grows_with_lost_time_and_message_rate() {
        let hour = HOUR_MS.unsigned_abs();
        assert_eq!(
            [0, 999, 1_000, hour, 24 * hour, 300 * 24 * hour].map(|lost| gap_size(lost, 0)),
            [10_000, 10_000, 10_001, 13_600, 96_400, GAP_MAX]
        );
        assert_eq!(
            [1, 360, 361, 10_000, 99_000, 600_000].map(|expected_messages| gap_size(hour, expected_messages)),
            [13_600, 13_600, 13_610, 110_000, GAP_MAX, 1_200_000]
        );
        assert_eq!(gap_size(u64::MAX, u64::MAX), u64::MAX);
    }

    #[test]
    fn a_channel_skips_the_gaps_of_all_restores_since_its_newest_message() {
        let first = restore(NOW_MS, NOW_MS + HOUR_MS);
        let second = restore(NOW_MS + DAY_MS, NOW_MS + DAY_MS + HOUR_MS);
        let restores = RestoreHistory(vec![first, second]);
        let gap = |row: &ChannelRow| restores.gap_for_channel(row, 5);
        let before = row(1000, NOW_MS - 1);
        let between = row(1000, first.restored_at_ms);
        let after = row(1000, second.restored_at_ms);
        assert_eq!([&before, &between, &after].map(gap), [27_200, 13_600, 0]);
        assert_eq!([&before, &between, &after].map(|row| restores.affects(row)), [true, true, false]);
        // The clock was an hour ahead when the message was stored.
        assert_eq!(gap(&ChannelRow { last_time_ms: second.restored_at_ms + HOUR_MS, ..between }), 13_600);
        // Now the clock is behind.
        assert_eq!(restores.clamp_time_ms(NOW_MS), second.restored_at_ms);
        assert_eq!(
            (RestoreHistory::default().clamp_time_ms(5), RestoreHistory::default().gap_for_channel(&before, 5)),
            (5, 0)
        );
    }

    #[test]
    fn repeated_first_start_keeps_the_later_time() {
        let mut restores = RestoreHistory::default();
        for hours in [1, 5] {
            restores.add(restore(NOW_MS, NOW_MS + hours * HOUR_MS));
        }
        assert_eq!(restores.0, [restore(NOW_MS, NOW_MS + 5 * HOUR_MS)]);
    }

    #[test]
    fn a_loss_counts_as_one_restore() {
        let mut restores = RestoreHistory(vec![restore(NOW_MS, NOW_MS + HOUR_MS)]);
        let at_ms = NOW_MS + DAY_MS;
        let before = restores.content_epoch();
        assert_eq!([at_ms, at_ms, NOW_MS].map(|at_ms| restores.record_loss(at_ms)), [true, false, false]);
        assert!(restores.content_epoch() > before);
        assert!(restores.content_epoch() > at_ms.unsigned_abs());
        assert_eq!(restores.applied_index(), 7);
        let gap = |last_ms| restores.gap_for_channel(&row(NOW_MS - DAY_MS, last_ms), 5);
        assert_eq!([gap(at_ms - 1), gap(at_ms)], [GAP_MIN, 0]);
    }

    #[test]
    fn fast_clock_at_earlier_restore_causes_only_one_gap() {
        // The clock was correct again when the next backup was made.
        let restores = RestoreHistory(vec![
            restore(NOW_MS, NOW_MS + 300 * DAY_MS),
            restore(NOW_MS + DAY_MS, NOW_MS + DAY_MS + HOUR_MS),
        ]);
        let now_ms = NOW_MS + 2 * DAY_MS;
        let before = row(NOW_MS - DAY_MS, NOW_MS - 1);
        let sent = ChannelRow { last_time_ms: restores.clamp_time_ms(now_ms), ..row(NOW_MS - DAY_MS, now_ms) };
        assert_eq!([&before, &sent].map(|row| restores.affects(row)), [true, false]);
        assert_eq!(restores.gap_for_channel(&sent, 1), 0);
    }

    #[test]
    fn message_rate_is_averaged_over_channel_age() {
        let restores = RestoreHistory(vec![restore(NOW_MS, NOW_MS + HOUR_MS)]);
        let gap = |first_ms, message_count| restores.gap_for_channel(&row(first_ms, NOW_MS - 1), message_count);
        assert_eq!(gap(NOW_MS - 100 * HOUR_MS, 100_000), 20_000, "1,000 an hour");
        assert_eq!(gap(NOW_MS - 1_000, 1_000), 20_000, "a young channel");
        assert_eq!(gap(0, 720_000), 20_000, "a channel from the first release");
    }

    #[test]
    fn new_channels_get_a_gap_only_within_the_window() {
        let hour = |hours| NOW_MS + hours * HOUR_MS;
        let restores =
            RestoreHistory(vec![restore(hour(0), hour(1)), restore(hour(22), hour(23)), restore(hour(100), hour(101))]);
        // The third backup was made long after the second restore, so only the third gap counts. The second backup was
        // made within a day of the first restore, so both gaps count.
        assert_eq!([101, 124, 125, 500].map(|hours| restores.gap_for_new_channel(hour(hours))), [13_600, 13_600, 0, 0]);
        let two = RestoreHistory(restores.0[..2].to_vec());
        assert_eq!([23, 46, 47].map(|hours| two.gap_for_new_channel(hour(hours))), [27_200, 27_200, 0]);
        let long = RestoreHistory(vec![restore(hour(0), hour(100))]);
        assert_eq!([100, 199, 200].map(|hours| long.gap_for_new_channel(hour(hours)) > 0), [true, true, false]);
    }

    #[test]
    fn golden_row_v1() {
        let mut restores = RestoreHistory::default();
        restores.add(Restore {
            backup_ms: 1_700_000_000_000,
            restored_at_ms: 1_700_000_060_000,
            id_boundary_ms: 1_700_000_008_000,
            applied_index: 70,
        });
        restores.add(Restore { restored_at_ms: 9, ..restores.0[0] });
        let hex: String = restores.encode().iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, include_str!("../../testdata/rows/v1/restored.hex").trim());
        assert_eq!(RestoreHistory::decode(&restores.encode()).unwrap(), restores);
        assert!(RestoreHistory::decode(&restores.encode()[..9]).is_err());
    }
}
