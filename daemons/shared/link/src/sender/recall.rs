//! Takes back the backlog of all links, so that a move need not wait for it (`docs/internals/delivery.md` §8).

use super::LinkSet;
use crate::item::Kind;
use crate::outbox::Outgoing;
use crate::routes::BucketSet;

/// Result of [`LinkSet::recall`].
#[derive(Debug, Default)]
pub struct StartedRecall {
    /// Items that no receiver has seen, with their tokens, in the order of each link. The done callback is not called
    /// for them.
    pub unsent: Vec<(Outgoing, u64)>,
    /// Number of receivers that are asked for older items. These come back as refusals. The token of the recall follows
    /// them, once for each receiver; it is reported as lost if the receiver is dead or of an earlier release.
    pub request_count: usize,
}

impl LinkSet {
    /// Takes back the items that the receivers have not begun, as [`crate::outbox::Outbox::recall`] describes. Needs
    /// [`super::LinkSetConfig::allows_recall`].
    #[must_use]
    pub fn recall(&self, must_stay: fn(Kind, &[u8]) -> bool, token: u64) -> StartedRecall {
        let mut recall = StartedRecall::default();
        for link in self.shared.routing.read().links.values() {
            let (unsent, has_request) = link.outbox.lock().recall(must_stay, token);
            recall.unsent.extend(unsent.into_iter().map(|(item, completion)| (item, completion.token())));
            recall.request_count += usize::from(has_request);
            link.wake.notify_one();
        }
        self.shared.notify_item_done();
        recall
    }

    /// True when a link has an item of one of these buckets that is not done.
    pub fn has_pending_in(&self, buckets: &BucketSet) -> bool {
        self.shared.routing.read().links.values().any(|link| link.outbox.lock().has_pending_in(buckets))
    }
}
