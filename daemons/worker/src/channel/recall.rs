//! Backlog that was taken back from the push workers, so that a move of receivers need not wait for it
//! (`docs/internals/delivery.md` §8). It is sent again when the move has ended or is cancelled.
//!
//! INVARIANT: nothing newer is distributed until every push worker has answered, and all items are sent again.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::Kind;
use wk_link::item::{Body as _, Deliver};
use wk_types::{Bucket, ChannelType};

use super::token::{InFlightId, LinkToken};

/// A Deliver, an event or the notice of an edit that no push worker has begun.
#[derive(Debug)]
pub struct RecalledItem {
    pub kind: Kind,
    /// Bucket of the channel.
    pub bucket: Bucket,
    pub body: Bytes,
    /// Message that waits for the item. An unstored message has not waited since a push worker received it.
    pub message: Option<InFlightId>,
}

#[derive(Debug, Default)]
pub(super) struct Recall {
    /// Number of push workers that have not answered.
    unanswered: usize,
    /// Items that push workers have returned so far. They are older than those in `queue`.
    returned: Vec<RecalledItem>,
    /// Items to send again. Those for one user are in order.
    queue: VecDeque<RecalledItem>,
}

impl RecalledItem {
    pub fn new(kind: Kind, bucket: Bucket, body: Bytes, token: u64) -> Self {
        let message = if let LinkToken::Deliver(message) = LinkToken::from_raw(token) { Some(message) } else { None };
        Self { kind, bucket, body, message }
    }
}

impl Recall {
    /// Begins a recall. The `unsent` items are older than those that an earlier recall has left.
    pub(super) fn begin(&mut self, unsent: Vec<RecalledItem>, request_count: usize) {
        debug_assert!(!self.is_unanswered(), "one recall at a time");
        self.unanswered = request_count;
        self.prepend(unsent);
    }

    pub(super) fn on_returned(&mut self, item: RecalledItem) {
        self.returned.push(item);
    }

    /// Records that a push worker returns nothing more.
    pub(super) fn on_answered(&mut self) {
        self.unanswered -= 1;
        if self.unanswered == 0 {
            let returned = std::mem::take(&mut self.returned);
            self.prepend(returned);
        }
    }

    fn prepend(&mut self, mut items: Vec<RecalledItem>) {
        items.extend(self.queue.drain(..));
        self.queue = items.into();
    }

    pub(super) fn is_unanswered(&self) -> bool {
        self.unanswered > 0
    }

    /// True when newer messages may be distributed.
    pub(super) fn is_done(&self) -> bool {
        !self.is_unanswered() && self.queue.is_empty()
    }

    /// True when the oldest item is known.
    pub(super) fn can_pop(&self) -> bool {
        !self.is_unanswered() && !self.queue.is_empty()
    }

    pub(super) fn pop(&mut self) -> Option<RecalledItem> {
        let item = self.queue.pop_front();
        if self.queue.is_empty() {
            self.queue.shrink_to_fit();
        }
        item
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &RecalledItem> {
        self.returned.iter().chain(&self.queue)
    }
}

/// True for a Deliver of a data channel. It is also for the connections that have subscribed at its push worker. It
/// does not name them, so another push worker could not tell which of them have the message.
pub(super) fn must_stay(kind: Kind, body: &[u8]) -> bool {
    kind == Kind::Deliver && Deliver::decode(body).is_ok_and(|deliver| deliver.channel_type == ChannelType::DATA)
}
