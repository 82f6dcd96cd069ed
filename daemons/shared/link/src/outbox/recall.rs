//! Takes back the items that a receiver has not begun (`docs/internals/delivery.md` §8).
//!
//! Unsent items leave the outbox at once. For the others, the receiver gets a [`Kind::Recall`]. It refuses the items
//! that it has only queued, and then settles the Recall. The refused items are older than the unsent ones.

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

    /// Returns the unsent items in order, and whether a Recall with this token was added. If `must_stay` is true for an
    /// item, its whole bucket stays, so that the order is kept.
    pub fn recall(&mut self, must_stay: fn(Kind, &[u8]) -> bool, token: u64) -> (Vec<(Outgoing, Completion)>, bool) {
        debug_assert!(self.allows_recall, "a refused item needs its copy");
        let mut staying = BucketSet::default();
        for entry in &self.entries {
            if !entry.done && must_stay(entry.kind, &entry.body) {
                staying.insert(entry.bucket);
            }
        }
        let mut unsent = Vec::new();
        for position in self.base.max(self.highest_sent + 1)..self.end_position() {
            if self.entry(position).is_some_and(|entry| !staying.contains(entry.bucket)) {
                unsent.extend(self.take(position));
            }
        }
        self.pop_done();
        let needs_request = self.entries.iter().any(|entry| !entry.done && !staying.contains(entry.bucket));
        if needs_request {
            let body = staying.to_bytes();
            let request =
                Outgoing { bucket: Bucket::default(), kind: Kind::Recall, body, retain_until: RetainUntil::Settled };
            self.last_recall = self.push(request, Completion::Token(token));
        }
        (unsent, needs_request)
    }

    /// Removes an unanswered Recall, because the run of the receiver has ended. The items before it stay, so the next
    /// run gets them before those that were taken back.
    pub fn take_recall(&mut self) -> Option<(Outgoing, Completion)> {
        let request = self.take(self.last_recall)?;
        self.pop_done();
        Some(request)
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

    /// Drops the copies that [`Outbox::finish_received`] has left, so that the next run of the receiver does not repeat
    /// them.
    pub(super) fn drop_received_copies(&mut self) {
        if !self.allows_recall {
            return;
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
mod tests {
    use super::*;
    use crate::inbox::{Delivery, Inbox};
    use crate::outbox::Restart;
    use crate::refusal::{RefusedItem, SendRefusal};

    const RECALL_TOKEN: u64 = 99;

    fn bucket(index: u16) -> Bucket {
        Bucket::from_index(index).unwrap()
    }

    /// Adds an item whose token is also its body.
    fn push(outbox: &mut Outbox, token: u8, bucket: Bucket, retain_until: RetainUntil) {
        let item = Outgoing { bucket, kind: Kind::Deliver, body: vec![token].into(), retain_until };
        outbox.push(item, Completion::Token(token.into()));
    }

    fn send(outbox: &mut Outbox, inbox: &mut Inbox) -> Vec<Delivery> {
        let batch = outbox.next_batch().unwrap();
        inbox.on_batch(batch.first, &batch.items, batch.wants_ack).unwrap()
    }

    /// Returns the tokens of the items that are done, and the refused items.
    fn ack(outbox: &mut Outbox, inbox: &mut Inbox) -> (Vec<u64>, Vec<RefusedItem>) {
        let mut done = Vec::new();
        let refused = outbox.on_acks(&inbox.take_acks().unwrap(), &mut done);
        (done.iter().map(Completion::token).filter(|token| *token != 0).collect(), refused)
    }

    fn tokens(items: &[(Outgoing, Completion)]) -> Vec<u64> {
        items.iter().map(|(_, completion)| completion.token()).collect()
    }

    #[test]
    fn unsent_items_return_at_once_and_queued_ones_as_refusals() {
        let mut outbox = Outbox::default().with_recall(true);
        let mut inbox = Inbox::default();
        push(&mut outbox, 1, bucket(0), RetainUntil::Confirmed);
        push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
        send(&mut outbox, &mut inbox);
        assert_eq!(ack(&mut outbox, &mut inbox).0, [1], "the copy delays no notification");
        push(&mut outbox, 3, bucket(0), RetainUntil::Received);
        push(&mut outbox, 4, bucket(0), RetainUntil::Settled);

        let (unsent, has_request) = outbox.recall(|_, _| false, RECALL_TOKEN);
        assert_eq!(tokens(&unsent), [3, 4]);
        assert!(has_request);
        let received = send(&mut outbox, &mut inbox);
        assert_eq!(received.iter().map(|item| item.kind).collect::<Vec<_>>(), [Kind::Recall]);

        inbox.refuse(1, SendRefusal::SYSTEM_ERROR);
        inbox.refuse(2, SendRefusal::SYSTEM_ERROR);
        inbox.settle(received[0].position);
        let (done, refused) = ack(&mut outbox, &mut inbox);
        assert_eq!(refused.iter().map(|item| (item.body[0], item.token)).collect::<Vec<_>>(), [(1, 0), (2, 2)]);
        assert_eq!(done, [2, RECALL_TOKEN]);
        assert!(outbox.is_empty());
    }

    #[test]
    fn recall_of_a_dead_receiver_is_removed_and_its_items_keep_their_order() {
        let mut outbox = Outbox::default().with_recall(true);
        let mut inbox = Inbox::default();
        push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
        send(&mut outbox, &mut inbox);
        push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
        assert!(outbox.take_recall().is_none());
        let (unsent, _) = outbox.recall(|_, _| false, RECALL_TOKEN);
        send(&mut outbox, &mut inbox);

        assert_eq!(outbox.take_recall().unwrap().1.token(), RECALL_TOKEN);
        assert!(outbox.take_recall().is_none(), "it is reported once");
        assert_eq!(outbox.unsettled_count(), 1, "the sent item still blocks the move");
        for (item, completion) in unsent {
            outbox.push(item, completion);
        }
        outbox.on_stream_open(0, Restart::AfterCrash(None));
        let replayed = send(&mut outbox, &mut Inbox::default());
        assert_eq!(replayed.iter().map(|item| item.body[0]).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn recall_is_pending_in_no_bucket() {
        let mut outbox = Outbox::default().with_recall(true);
        push(&mut outbox, 1, bucket(700), RetainUntil::Settled);
        send(&mut outbox, &mut Inbox::default());
        let (_, has_request) = outbox.recall(|_, _| false, RECALL_TOKEN);
        assert!(has_request);
        assert!(!outbox.has_pending_in(&BucketSet::from_fn(|other| other != bucket(700))));
    }

    #[test]
    fn receiver_that_has_nothing_is_not_asked() {
        let mut outbox = Outbox::default().with_recall(true);
        push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
        let (unsent, has_request) = outbox.recall(|_, _| false, RECALL_TOKEN);
        assert_eq!(tokens(&unsent), [1]);
        assert!(!has_request);
        assert!(outbox.is_empty());
    }

    #[test]
    fn item_that_must_stay_keeps_its_bucket_at_both_ends() {
        let mut outbox = Outbox::default().with_recall(true);
        let mut inbox = Inbox::default();
        push(&mut outbox, 1, bucket(0), RetainUntil::Settled);
        send(&mut outbox, &mut inbox);
        push(&mut outbox, 2, bucket(700), RetainUntil::Received);
        push(&mut outbox, 3, bucket(0), RetainUntil::Settled);
        push(&mut outbox, 4, bucket(700), RetainUntil::Settled);
        let (unsent, _) = outbox.recall(|_, body| body == [4], RECALL_TOKEN);
        assert_eq!(tokens(&unsent), [3]);
        let received = send(&mut outbox, &mut inbox);
        assert_eq!(received.iter().map(|item| item.position).collect::<Vec<_>>(), [2, 4, 5]);
        assert_eq!(BucketSet::from_bytes(&received[2].body), Some(BucketSet::from_fn(|other| other == bucket(700))));
    }

    #[test]
    fn copy_of_a_received_item_is_not_replayed() {
        let mut outbox = Outbox::default().with_recall(true);
        let mut inbox = Inbox::default();
        push(&mut outbox, 1, bucket(0), RetainUntil::Received);
        push(&mut outbox, 2, bucket(0), RetainUntil::Settled);
        send(&mut outbox, &mut inbox);
        ack(&mut outbox, &mut inbox);
        push(&mut outbox, 3, bucket(0), RetainUntil::Received);
        send(&mut outbox, &mut inbox);
        outbox.on_stream_open(0, Restart::AfterCrash(None));
        let replayed = send(&mut outbox, &mut Inbox::default());
        assert_eq!(replayed.iter().map(|item| item.body[0]).collect::<Vec<_>>(), [2, 3]);
    }
}
