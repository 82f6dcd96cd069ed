//! Decides which items may wait for a larger batch.
//!
//! Below saturation, most of the CPU time of a message is spent on waking threads. A batch wakes each thread on the
//! message path once, so it is enough to form it at the gateway.
//!
//! SENDs leave every `links.sendInterval`, and RECVACKs every 50 ms. The first item after a pause does not wait, nor
//! does a large batch. A SEND that comes within 3 ms of the previous SENDACK does not wait either.

use super::{Entry, Outbox, Position};
use crate::item::Kind;

/// A batch of this size gains little from further items. Unit: bytes.
const HELD_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// Items up to this position must not be held.
    last_urgent: Position,
    bytes_since_batch: usize,
    /// The stream waits for its timer, so items that can be held need not wake it.
    has_timer: bool,
}

impl Pacing {
    pub(super) fn on_push(&mut self, position: Position, entry: &Entry) {
        self.bytes_since_batch += entry.body.len();
        let may_wait = matches!(entry.kind, Kind::Send | Kind::Receipts);
        if !may_wait || self.bytes_since_batch >= HELD_BYTES_MAX {
            self.last_urgent = position;
        }
    }

    pub(super) fn on_batch(&mut self) {
        self.bytes_since_batch = 0;
    }
}

impl Outbox {
    /// Holds the waiting items if the next batch `is_early` and none of them is urgent. Returns true if they are held.
    /// The caller must then call this again when the batch is due.
    pub fn hold(&mut self, is_early: bool) -> bool {
        self.pacing.has_timer = is_early && self.next < self.end_position() && self.pacing.last_urgent < self.next;
        self.pacing.has_timer
    }

    /// Makes all waiting items urgent.
    pub fn expedite(&mut self) {
        self.pacing.last_urgent = self.end_position() - 1;
    }

    pub(super) fn is_held(&self) -> bool {
        self.pacing.has_timer && self.pacing.last_urgent < self.next
    }
}

#[cfg(test)]
mod tests {
    use wk_types::Bucket;

    use super::*;
    use crate::outbox::{Completion, Outgoing, RetainUntil};

    fn push(outbox: &mut Outbox, kind: Kind, bytes: usize) {
        let body = vec![0; bytes].into();
        let item = Outgoing { bucket: Bucket::default(), kind, body, retain_until: RetainUntil::Settled };
        outbox.push(item, Completion::Ignore);
    }

    fn with_held_items() -> Outbox {
        let mut outbox = Outbox::default();
        assert!(!outbox.hold(true), "an empty outbox needs no timer");
        push(&mut outbox, Kind::Send, 1);
        assert!(outbox.can_send());
        assert!(outbox.hold(true));
        push(&mut outbox, Kind::Receipts, 1);
        assert!(!outbox.can_send(), "only the first item wakes the stream");
        outbox
    }

    #[test]
    fn held_items_form_one_batch_when_it_is_due() {
        let mut outbox = with_held_items();
        assert!(!outbox.hold(false));
        assert_eq!(outbox.next_batch().map(|batch| batch.count), Some(2));
    }

    #[test]
    fn urgent_item_or_full_batch_ends_the_hold() {
        let causes: [fn(&mut Outbox); 3] = [
            |outbox| push(outbox, Kind::Connect, 1),
            |outbox| push(outbox, Kind::Send, HELD_BYTES_MAX),
            Outbox::expedite,
        ];
        for cause in causes {
            let mut outbox = with_held_items();
            cause(&mut outbox);
            assert!(outbox.can_send());
            assert!(!outbox.hold(true));
            assert_eq!(outbox.next_batch().map(|batch| batch.first), Some(1));
            push(&mut outbox, Kind::Send, 1);
            assert!(outbox.hold(true), "later items wait again");
        }
    }
}
