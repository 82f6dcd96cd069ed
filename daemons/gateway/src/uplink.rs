//! Interface to the workers.

use bytes::Bytes;
use wk_link::sender::Ticket;
use wk_link::{Attempt, Kind, LinkSet, Outgoing, ResponseValidity, RetainUntil};
use wk_types::{Bucket, ProcessAddr};

/// Sends items (messages on a link) to the workers, from any thread. Implemented by [`Links`], and by mocks in tests.
pub trait Uplink: Send + Sync {
    /// Sends an item to the user worker that owns the bucket. Returns a ticket for [`Uplink::settle_user_item`], or
    /// `None` while the bucket is moving to another worker.
    fn send_to_user_worker(
        &self,
        bucket: Bucket,
        kind: Kind,
        body: Bytes,
        attempt: Attempt,
        token: u64,
    ) -> Option<Ticket>;
    /// Sends an item to the push worker that owns the bucket.
    fn send_to_push_worker(&self, bucket: Bucket, kind: Kind, body: Bytes, retain_until: RetainUntil, token: u64);
    /// Returns the push worker that currently owns the bucket. `None`: there is no owner, it is not known yet, or the
    /// bucket is moving.
    fn push_owner(&self, bucket: Bucket) -> Option<ProcessAddr>;
    /// Lets the next flush send the queued SENDs without waiting for a larger batch.
    fn expedite_sends(&self);
    /// Lets the links send the queued items.
    fn flush(&self);
    /// Marks an item for a user worker as done (settled), so that the link does not send it again. Used when its
    /// response has arrived on another link.
    fn settle_user_item(&self, ticket: Ticket);
    /// Returns whether responses of the user worker at `from` about users of this bucket are still valid. They are not
    /// if the bucket has moved to another worker.
    fn response_validity(&self, from: ProcessAddr, bucket: Bucket) -> ResponseValidity;
    /// True when a link is full. No more SENDs may be sent then.
    fn is_congested(&self) -> bool;
    /// Number of items that workers have not acknowledged (settled) yet.
    fn unsettled(&self) -> u64;
}

/// Links to user and push workers.
#[derive(Debug, Clone)]
pub struct Links {
    pub user: LinkSet,
    pub push: LinkSet,
}

impl Uplink for Links {
    fn send_to_user_worker(
        &self,
        bucket: Bucket,
        kind: Kind,
        body: Bytes,
        attempt: Attempt,
        token: u64,
    ) -> Option<Ticket> {
        self.user.push_buffered(Outgoing { bucket, kind, body, retain_until: RetainUntil::Settled }, attempt, token)
    }

    fn send_to_push_worker(&self, bucket: Bucket, kind: Kind, body: Bytes, retain_until: RetainUntil, token: u64) {
        self.push.push_buffered(Outgoing { bucket, kind, body, retain_until }, Attempt::First, token);
    }

    fn push_owner(&self, bucket: Bucket) -> Option<ProcessAddr> {
        self.push.owner(bucket)
    }

    fn expedite_sends(&self) {
        self.user.expedite();
    }

    fn flush(&self) {
        self.user.flush();
        self.push.flush();
    }

    fn settle_user_item(&self, ticket: Ticket) {
        self.user.settle(ticket);
    }

    fn response_validity(&self, from: ProcessAddr, bucket: Bucket) -> ResponseValidity {
        self.user.response_validity(from, bucket)
    }

    fn is_congested(&self) -> bool {
        self.user.is_congested() || self.push.is_congested()
    }

    fn unsettled(&self) -> u64 {
        self.user.unsettled_count() + self.push.unsettled_count()
    }
}
