//! Backlog that was taken back from the push workers, so that a move of receivers need not wait for it
//! (`docs/internals/delivery.md` §8). It is sent again when the move has ended or is cancelled.
//!
//! INVARIANT: nothing newer is distributed until all items are sent again. While a push worker has not
//! answered, its link holds what it is given, so the other push workers need not wait.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::item::{Body as _, Deliver};
use wk_link::{Kind, Outgoing};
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
    /// Items to send again. Those for one user are in order.
    queue: VecDeque<RecalledItem>,
}

impl RecalledItem {
    pub fn new(Outgoing { kind, bucket, body, .. }: Outgoing, token: u64) -> Self {
        let message = if let LinkToken::Deliver(message) = LinkToken::from_raw(token) { Some(message) } else { None };
        Self { kind, bucket, body, message }
    }
}

impl Recall {
    /// Adds items that come from the links. They are older than those that are still here.
    pub(super) fn prepend(&mut self, mut items: Vec<RecalledItem>) {
        items.extend(self.queue.drain(..));
        self.queue = items.into();
    }

    /// True when newer messages may be distributed.
    pub(super) fn is_done(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn pop(&mut self) -> Option<RecalledItem> {
        let item = self.queue.pop_front();
        if self.queue.is_empty() {
            self.queue.shrink_to_fit();
        }
        item
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &RecalledItem> {
        self.queue.iter()
    }
}

/// True for a Deliver of a data channel. It is also for the connections that have subscribed at its push worker. It
/// does not name them, so another push worker could not tell which of them have the message.
pub(super) fn must_stay(kind: Kind, body: &[u8]) -> bool {
    kind == Kind::Deliver && Deliver::decode(body).is_ok_and(|deliver| deliver.channel_type == ChannelType::DATA)
}
