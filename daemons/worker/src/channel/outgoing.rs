//! Messages and events of one channel that wait for their distribution.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_link::Kind;
use wk_link::item::Audience;
use wk_types::{ConnId, MessageId, MessageSeq};

use super::state::Uids;
use crate::conversations::cluster::seq_to_u32;
use crate::types::{Now, SettleToken};

/// Message that waits for its distribution.
#[derive(Debug)]
pub(super) struct OutgoingMessage {
    /// Encoded message. For the kinds [`Kind::EventOut`] and [`Kind::EditNotice`], the item without receivers.
    pub message: Bytes,
    /// Kind of the item that push workers get.
    pub kind: Kind,
    /// Sequence; 0 if not stored.
    pub seq: MessageSeq,
    /// Time when the message was stored. Unit: s since 1970.
    pub timestamp_s: i64,
    pub audience: Audience,
    /// Channel id as the sender wrote it, if it cannot be derived from the internal id.
    pub sender_channel_id: Box<str>,
    /// Receivers that replace the members of the channel, or are excluded from them.
    pub receivers: Option<Uids>,
    /// `None`: the cursor does not wait for this message.
    pub cursor_hold: Option<CursorHold>,
    /// Response to an unstored message, sent once the push workers have the message.
    pub deferred_ack: Option<DeferredAck>,
    /// The message was edited after it was stored. If it is the message of a stream, that stream has ended.
    pub edited: bool,
    /// Item that is settled when the push workers have settled the message.
    pub item_to_settle: Option<SettleToken>,
    /// Unit: monotonic ms.
    pub queued_ms: u64,
}

impl OutgoingMessage {
    /// Unstored message or event for all members.
    pub(super) fn new(message: Bytes, now: Now) -> Self {
        Self {
            message,
            kind: Kind::Deliver,
            seq: 0,
            timestamp_s: 0,
            audience: Audience::AllExcept(ConnId::NONE),
            sender_channel_id: Box::default(),
            receivers: None,
            cursor_hold: None,
            deferred_ack: None,
            edited: false,
            item_to_settle: None,
            queued_ms: now.mono_ms,
        }
    }
}

/// Response to an unstored message, due when the push workers have the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DeferredAck {
    /// Item to settle.
    pub settle_token: SettleToken,
    pub message_id: MessageId,
}

/// Journal entry that the cursor does not pass until a message is distributed.
#[derive(Debug, Clone, Copy)]
pub(super) struct CursorHold {
    pub journal_index: u64,
    /// [`super::cursor::CursorTracker::generation`] of the cursor that waits.
    pub cursor_generation: u32,
}

#[derive(Debug, Default)]
pub(super) struct OutgoingQueue {
    messages: VecDeque<OutgoingMessage>,
    /// Size of `messages`. Unit: bytes.
    bytes: usize,
}

impl OutgoingQueue {
    pub(super) fn push(&mut self, outgoing: OutgoingMessage) {
        self.bytes += outgoing.message.len();
        self.messages.push_back(outgoing);
    }

    pub(super) fn pop(&mut self) -> Option<OutgoingMessage> {
        let outgoing = self.messages.pop_front()?;
        self.bytes -= outgoing.message.len();
        Some(outgoing)
    }

    pub(super) fn front(&self) -> Option<&OutgoingMessage> {
        self.messages.front()
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn shrink(&mut self) {
        self.messages.shrink_to(2 * self.messages.len());
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.messages.capacity()
    }

    /// Sequence of the oldest stored message.
    pub(super) fn next_stored_seq(&self) -> Option<u32> {
        self.messages.iter().find(|outgoing| outgoing.cursor_hold.is_some()).map(|outgoing| seq_to_u32(outgoing.seq))
    }

    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.messages.iter().map(|outgoing| outgoing.message.len()).sum();
        assert_eq!(self.bytes, bytes, "the outgoing queue counts the bytes of its messages");
    }
}
