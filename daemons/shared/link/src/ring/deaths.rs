//! Finds the item that kills receivers. Items that were in flight at the deaths are suspects, until the faulty one is alone.

use bytes::Bytes;
use wk_types::Bucket;

use super::{Position, Ring, Then};
use crate::item::Kind;

/// An item is judged after this many receivers have died with it (`docs/links-and-moves.md` §2). If the last receiver was handling the item when it
/// died, the item is refused.
///
/// If that is not known, all items that were in flight at every death are isolated. First [`SUSPECTS_TOGETHER`] are sent at a time, and after one
/// more death a single one. An item that was in flight alone when another receiver died is refused. All others are innocent.
pub const DEATHS_MAX: u8 = 2;
/// Number of suspects that are sent together. Each group waits until the one before is settled.
pub(super) const SUSPECTS_TOGETHER: usize = 32;

/// An item that has killed two receivers.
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
        // The receiver may have had every item that was sent: it can die of an item before it confirms it.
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
