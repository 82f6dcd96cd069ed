//! Takes back the backlog of all links, so that a move need not wait for it (`docs/internals/delivery.md` §8).

use super::LinkSet;
use crate::item::Kind;
use crate::outbox::{Completion, Outbox, Outgoing};
use crate::routes::BucketSet;

impl LinkSet {
    /// Takes back the items that the receivers have not begun. Needs [`super::LinkSetConfig::allows_recall`].
    ///
    /// Returns the unsent items with their tokens, in the order of each link. The done callback is not called for them.
    /// `token` is reported as done or lost for each receiver that was asked for older items. Then call
    /// [`LinkSet::end_recalls`].
    #[must_use]
    pub fn recall(&self, must_stay: fn(Kind, &[u8]) -> bool, token: u64) -> Vec<(Outgoing, u64)> {
        self.take_from_links(|outbox| outbox.recall(must_stay, token))
    }

    /// Returns the items of the links whose receivers have answered, as [`Outbox::end_recall`] describes. They are
    /// older than the items that were taken from the same link before, and have not been pushed again.
    #[must_use]
    pub fn end_recalls(&self, must_stay: fn(Kind, &[u8]) -> bool) -> Vec<(Outgoing, u64)> {
        self.take_from_links(|outbox| outbox.end_recall(must_stay))
    }

    fn take_from_links(&self, take: impl Fn(&mut Outbox) -> Vec<(Outgoing, Completion)>) -> Vec<(Outgoing, u64)> {
        let mut items = Vec::new();
        for link in self.shared.routing.read().links.values() {
            let taken = take(&mut link.outbox.lock());
            items.extend(taken.into_iter().map(|(item, completion)| (item, completion.token())));
            link.wake.notify_one();
        }
        self.shared.notify_item_done();
        items
    }

    /// True when a link has an item of one of these buckets that is not done.
    pub fn has_pending_in(&self, buckets: &BucketSet) -> bool {
        self.shared.routing.read().links.values().any(|link| link.outbox.lock().has_pending_in(buckets))
    }
}
