//! Takes back the items that a receiver has not begun (`docs/internals/delivery.md` §8).
//!
//! Unsent items leave the outbox at once. For the others, the receiver gets a [`Kind::Recall`]. It refuses the items
//! that it has only queued, and then settles the Recall. The owner may add items meanwhile. They are not sent, but go
//! back to the owner behind the refused ones. So a receiver that does not answer delays only its own link.

use wk_types::Bucket;

use super::{Completion, Outbox, Outgoing, Position, RetainUntil};
use crate::item::Kind;
use crate::routes::BucketSet;

impl Outbox {
    /// Allows [`Outbox::recall`]. A *copy* of each item then stays until the item is settled, even if the owner is
    /// notified when it is received.
    #[must_use]
    pub fn with_recall(self, allows_recall: bool) -> Self {
        Self { allows_recall, ..self }
    }

    /// Returns the unsent items in order, and adds a Recall with this token if the receiver has older ones. If
    /// `must_stay` is true for an item, its whole bucket stays, so that the order is kept. Does nothing until the
    /// previous recall has ended.
    pub fn recall(&mut self, must_stay: fn(Kind, &[u8]) -> bool, token: u64) -> Vec<(Outgoing, Completion)> {
        debug_assert!(self.allows_recall, "a refused item needs its copy");
        if self.recall_position.is_some() {
            return Vec::new();
        }
        let staying = self.staying_buckets(must_stay);
        let mut unsent = Vec::new();
        for position in self.base.max(self.highest_sent + 1)..self.end_position() {
            if self.entry(position).is_some_and(|entry| !staying.contains(entry.bucket)) {
                unsent.extend(self.take(position));
            }
        }
        self.pop_done();
        if self.entries.iter().any(|entry| !entry.done && !staying.contains(entry.bucket)) {
            let body = staying.to_bytes();
            let request =
                Outgoing { bucket: Bucket::default(), kind: Kind::Recall, body, retain_until: RetainUntil::Settled };
            self.recall_position = Some(self.push(request, Completion::Token(token)));
        }
        unsent
    }

    /// Ends the recall if its Recall is done. Returns the refused items and those that were added since, in order.
    /// Items of the buckets that must stay are sent on this link instead.
    pub fn end_recall(&mut self, must_stay: fn(Kind, &[u8]) -> bool) -> Vec<(Outgoing, Completion)> {
        let Some(recall_position) = self.recall_position else { return Vec::new() };
        if self.entry(recall_position).is_some_and(|entry| !entry.done) {
            return Vec::new();
        }
        self.recall_position = None;
        let staying = self.staying_buckets(must_stay);
        let mut recalled = Vec::new();
        for position in self.base..self.end_position() {
            let is_unsent = position > self.highest_sent;
            if self.entry(position).is_some_and(|entry| is_unsent || entry.is_returned)
                && let Some((item, completion)) = self.take(position)
            {
                if staying.contains(item.bucket) {
                    self.push(item, completion);
                } else {
                    recalled.push((item, completion));
                }
            }
        }
        self.pop_done();
        recalled
    }

    fn staying_buckets(&self, must_stay: fn(Kind, &[u8]) -> bool) -> BucketSet {
        let mut staying = BucketSet::default();
        for entry in &self.entries {
            if !entry.done && must_stay(entry.kind, &entry.body) {
                staying.insert(entry.bucket);
            }
        }
        staying
    }

    /// First position that cannot be sent now.
    pub(super) fn send_limit(&self) -> Position {
        self.recall_position.map_or_else(|| self.end_position(), |position| position + 1)
    }

    /// Returns the notification of an item that only had to be received.
    pub(super) fn finish_received(&mut self, position: Position) -> Completion {
        if self.allows_recall
            && let Some(entry) = self.entry(position)
        {
            return std::mem::replace(&mut entry.completion, Completion::Ignore);
        }
        self.finish(position)
    }

    /// Prepares for a new run of the receiver. It does not get the copies that [`Outbox::finish_received`] has left.
    /// It gets the returned items again, because the previous run may have returned only the older ones.
    pub(super) fn reset_for_new_run(&mut self) {
        if !self.allows_recall {
            return;
        }
        for entry in &mut self.entries {
            entry.is_returned = false;
        }
        for position in self.base..=self.received {
            if let Some(entry) = self.entry(position)
                && !entry.done
                && entry.retain_until != RetainUntil::Settled
                && matches!(entry.completion, Completion::Ignore)
            {
                self.finish(position);
            }
        }
    }
}

#[cfg(test)]
mod tests;
