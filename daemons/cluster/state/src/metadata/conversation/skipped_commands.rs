//! Commands above a user's position that do not wait for the user: those that a device has acknowledged one by one, and
//! those from an absence. A current absence ends at `u32::MAX`.

use wk_proto::cluster::v1::SeqRange;

use super::ConversationRow;
use crate::limits::{ACKED_COMMAND_RANGES_MAX, SKIPPED_COMMAND_RANGES_MAX};

impl ConversationRow {
    /// Acknowledges these commands, and no older ones.
    pub(super) fn acknowledge_commands(&mut self, acked: SeqRange) {
        let ranges_max = self.skipped_commands.len().max(ACKED_COMMAND_RANGES_MAX);
        self.skip_commands(acked);
        if self.skipped_commands.len() > ranges_max {
            self.skipped_commands.retain(|range| *range != acked);
        }
    }

    /// Skips all commands after `last_seq`.
    pub(super) fn begin_absence(&mut self, last_seq: u32) {
        self.skip_commands(SeqRange { first: last_seq.saturating_add(1), last: u32::MAX });
        if self.skipped_commands.len() > SKIPPED_COMMAND_RANGES_MAX {
            self.skipped_commands[0].last = self.skipped_commands.remove(1).last;
        }
    }

    /// Lets the commands after `last_seq` wait again.
    pub(super) fn end_absence(&mut self, last_seq: u32) {
        match self.skipped_commands.pop() {
            Some(absence) => self.skip_commands(SeqRange { last: last_seq, ..absence }),
            // No command waits from before the absence, so the position has moved over it.
            None => self.command_seq = last_seq,
        }
    }

    /// Moves the position over the ranges that it has reached.
    pub(super) fn advance_over_skipped_commands(&mut self) {
        self.skipped_commands.retain(|range| {
            let is_reached = range.first <= self.command_seq.saturating_add(1);
            if is_reached {
                self.command_seq = self.command_seq.max(range.last);
            }
            !is_reached
        });
    }

    fn skip_commands(&mut self, range: SeqRange) {
        if range.first > range.last {
            return;
        }
        self.skipped_commands.push(range);
        self.skipped_commands.sort_by_key(|range| range.first);
        self.skipped_commands.dedup_by(|next, previous| {
            let touches = next.first <= previous.last.saturating_add(1);
            if touches {
                previous.last = previous.last.max(next.last);
            }
            touches
        });
        self.advance_over_skipped_commands();
    }
}
