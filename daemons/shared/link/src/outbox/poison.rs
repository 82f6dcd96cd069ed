//! Finds the item that crashes a receiver. All items in flight at the crashes are *suspects*, which are narrowed down
//! until one is left.
//!
//! If a receiver has drained, or was killed from outside, no item is suspected.

use bytes::Bytes;
use wk_types::Bucket;

use super::{Completion, Outbox, Position};
use crate::item::Kind;

/// Number of crashes with the same item in flight after which the item is examined (`docs/internals/delivery.md` §2).
/// If the receiver was handling this item at the last crash, the item is refused.
///
/// If it is unknown which item was being handled, the suspects are sent in groups of [`SUSPECT_GROUP_SIZE`], and after
/// one more crash one by one. An item that was the only one in flight at a further crash is refused. All others are
/// delivered normally.
pub const CRASHES_MAX: u8 = 2;
/// Number of suspects that are sent together. Each group waits until the one before is settled.
pub(super) const SUSPECT_GROUP_SIZE: usize = 32;

/// An item that has crashed a receiver at least twice.
#[derive(Debug)]
pub struct PoisonedEntry {
    /// Kind of the item.
    pub kind: Kind,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
    /// Notification for the owner.
    pub completion: Completion,
}

impl Outbox {
    /// Counts the crash of a receiver for all items in flight. Returns the faulty item, if it is known.
    pub(super) fn record_crash(&mut self, in_progress: Option<Position>) -> Option<PoisonedEntry> {
        // Count every item that was sent, not only the confirmed ones: the receiver can crash on an item before it
        // confirms it.
        let last_sent = self.received.max(self.next.saturating_sub(1)).min(self.end_position().saturating_sub(1));
        let mut in_flight = 0_usize;
        let mut crashes_max = 0;
        let mut last_suspect = 0;
        for position in self.base..=last_sent {
            let Some(entry) = self.entry(position).filter(|e| !e.done) else { continue };
            entry.crash_count = entry.crash_count.saturating_add(1);
            if entry.crash_count >= crashes_max {
                (crashes_max, last_suspect) = (entry.crash_count, position);
            }
            in_flight += 1;
        }
        let isolated = if in_flight == 1 && crashes_max > CRASHES_MAX { Some(last_suspect) } else { None };
        let culprit = in_progress.filter(|position| self.crash_count(*position) >= CRASHES_MAX).or(isolated);
        self.last_suspect = if culprit.is_none() && crashes_max >= CRASHES_MAX { last_suspect } else { 0 };
        self.suspect_group_size = if crashes_max > CRASHES_MAX { 1 } else { SUSPECT_GROUP_SIZE };
        self.take_poisoned(culprit?)
    }

    /// Number of receivers that died while they had this item.
    fn crash_count(&self, position: Position) -> u8 {
        let index = position.checked_sub(self.base).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.entries.get(index)).filter(|e| !e.done).map_or(0, |e| e.crash_count)
    }

    /// Removes an item that is not done.
    fn take_poisoned(&mut self, position: Position) -> Option<PoisonedEntry> {
        let entry = self.entry(position).filter(|e| !e.done)?;
        let kind = entry.kind;
        let bucket = entry.bucket;
        let body = entry.body.clone();
        let completion = std::mem::replace(&mut entry.completion, Completion::Ignore);
        self.finish(position);
        Some(PoisonedEntry { kind, bucket, body, completion })
    }

    /// True when a suspect before `position` was sent to this receiver and is not settled yet.
    pub(super) fn has_suspect_in_flight(&mut self, position: Position) -> bool {
        (self.base..position).any(|p| self.entry(p).is_some_and(|e| !e.done))
    }
}
