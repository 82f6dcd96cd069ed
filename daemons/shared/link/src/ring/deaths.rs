//! Finds the item that crashes a receiver. All items in flight at the crashes are *suspects*, which are narrowed down until one is left.

use bytes::Bytes;
use wk_types::Bucket;

use super::{Position, Ring, Then};
use crate::item::Kind;

/// Number of crashes with the same item in flight after which the item is examined (`docs/links-and-moves.md` §2).
/// If the receiver was handling this item at the last crash, the item is refused.
///
/// If it is unknown which item was being handled, the suspects are sent in groups of [`SUSPECTS_TOGETHER`], and after one more crash one by one.
/// An item that was the only one in flight at a further crash is refused. All others are delivered normally.
pub const DEATHS_MAX: u8 = 2;
/// Number of suspects that are sent together. Each group waits until the one before is settled.
pub(super) const SUSPECTS_TOGETHER: usize = 32;

/// An item that has crashed a receiver at least twice.
#[derive(Debug)]
pub struct PoisonedItem {
    /// Kind of the item.
    pub kind: Kind,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
    /// Notification for the owner.
    pub then: Then,
}

impl Ring {
    /// Counts the death of a receiver for all items in flight. Returns the faulty item, if it is known.
    pub(super) fn count_deaths(&mut self, handling: Option<Position>) -> Option<PoisonedItem> {
        // Count every item that was sent, not only the confirmed ones: the receiver can crash on an item before it confirms it.
        let sent = self.received.max(self.next.saturating_sub(1)).min(self.end().saturating_sub(1));
        let mut held = 0_usize;
        let mut worst = 0;
        let mut last = 0;
        for position in self.base..=sent {
            let Some(entry) = self.entry(position).filter(|e| !e.done) else { continue };
            entry.deaths = entry.deaths.saturating_add(1);
            if entry.deaths >= worst {
                (worst, last) = (entry.deaths, position);
            }
            held += 1;
        }
        let alone = (held == 1 && worst > DEATHS_MAX).then_some(last);
        let guilty = handling.filter(|position| self.deaths(*position) >= DEATHS_MAX).or(alone);
        self.suspect_to = if guilty.is_none() && worst >= DEATHS_MAX { last } else { 0 };
        self.suspects_together = if worst > DEATHS_MAX { 1 } else { SUSPECTS_TOGETHER };
        self.poison(guilty?)
    }

    /// Number of receivers that died while they had this item.
    fn deaths(&self, position: Position) -> u8 {
        let index = position.checked_sub(self.base).and_then(|index| usize::try_from(index).ok());
        index.and_then(|index| self.entries.get(index)).filter(|e| !e.done).map_or(0, |e| e.deaths)
    }

    /// Removes an item that is not done.
    fn poison(&mut self, position: Position) -> Option<PoisonedItem> {
        let entry = self.entry(position).filter(|e| !e.done)?;
        let kind = entry.kind;
        let bucket = entry.bucket;
        let body = entry.body.clone();
        let then = std::mem::replace(&mut entry.then, Then::Silence);
        self.finish(position);
        Some(PoisonedItem { kind, bucket, body, then })
    }

    /// True when a suspect before `position` was sent to this receiver and is not settled yet.
    pub(super) fn suspect_is_out(&mut self, position: Position) -> bool {
        (self.base..position).any(|p| self.entry(p).is_some_and(|e| !e.done))
    }
}
