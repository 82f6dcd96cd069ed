//! Sending end of a link, as a state machine without I/O: it holds the unfinished items for a slot, and decides what to
//! send next.
//!
//! States of an entry: *waiting* (position at or above `next`), *sent*, *received* (by the receiver), *done* (settled,
//! or received if that is enough). Done entries are removed from the front.
//!
//! INVARIANT: `base <= received + 1 <= next <= base + entries.len()` for the current stream, see
//! [`Outbox::check_invariants`].

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use wk_types::Bucket;
use wk_types::limits::BATCH_BYTES_MAX;

use crate::inbox::Acks;
use crate::item::{Body as _, FrameOut, Kind, Kinds, send_accepted_ms};
use crate::item_header::{Attempt, FLAG_ACK_ON_RECEIVE, FLAG_ACK_ON_SETTLE, put_gap, put_item};
use crate::refusal::RefusedItem;
use crate::routes::BucketSet;

mod handover;
mod pacing;
mod poison;
mod recall;
mod window;

pub use poison::{CRASHES_MAX, PoisonedEntry};
pub use window::Window;

use pacing::Pacing;
use poison::SUSPECT_GROUP_SIZE;

/// A batch ends when its frames become this much output for clients. A gateway takes whole batches, and the SENDACKs of
/// all its clients wait meanwhile. Unit: bytes.
const BATCH_OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Position of an item on a link, from 1. One run of a sender never uses a position twice. 0: an item outside the
/// outbox (of a preamble).
pub type Position = u64;

/// Condition for an item to be done and removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetainUntil {
    /// Done when the receiver has the item. If the receiver dies, losing the item does little harm.
    Received,
    /// Like [`RetainUntil::Received`], but a response to a client waits for the item, so the receiver confirms it at
    /// once.
    Confirmed,
    /// Done when the item is settled: its outcome survives the death of the receiver.
    Settled,
}

/// An item to send.
#[derive(Debug)]
pub struct Outgoing {
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Kind of the item.
    pub kind: Kind,
    /// Encoded body.
    pub body: Bytes,
    /// Condition for the item to be done.
    pub retain_until: RetainUntil,
}

/// Whether the receiver has restarted since the previous stream, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restart {
    /// The same run as on the previous stream.
    NotRestarted,
    /// A new run. No item of this link caused the end of the previous one: it drained, or died of an item of another
    /// sender.
    AfterUnrelatedExit,
    /// A new run. The previous one died. The value is the position of the item that it was handling, if known.
    AfterCrash(Option<Position>),
}

/// A batch asks for an ack only when at least this many items are in flight. A quiet link then needs few acks.
/// On a busy link the acks return the credit, which determines how many items are collected into one batch.
const ACK_THRESHOLD_ITEMS: usize = 8;
/// Size of the items that can be in flight before a batch asks for an ack, see [`ACK_THRESHOLD_ITEMS`]. Unit:
/// bytes.
const ACK_THRESHOLD_BYTES: usize = 16 << 10;

/// Notification for the owner when an entry is done.
#[derive(Debug)]
pub enum Completion {
    /// No notification.
    Ignore,
    /// Calls the done callback with this token, never 0.
    Token(u64),
    /// Wakes a waiting task. The channel is dropped if the item can never be done.
    Waiter(tokio::sync::oneshot::Sender<()>),
}

impl Completion {
    /// The token; 0: there is none.
    pub fn token(&self) -> u64 {
        if let Self::Token(token) = self { *token } else { 0 }
    }
}

#[derive(Debug)]
struct Entry {
    kind: Kind,
    bucket: Bucket,
    retain_until: RetainUntil,
    /// Number of receivers that died while they had the item.
    crash_count: u8,
    done: bool,
    /// The receiver has refused the item because of a Recall. It stays until [`Outbox::end_recall`].
    is_returned: bool,
    /// True for an item for the owner of the bucket, false for an item for this slot only.
    routed: bool,
    /// Applies until the item is sent on this link. After that, it is a replay.
    attempt: Attempt,
    body: Bytes,
    completion: Completion,
}

impl Entry {
    fn new(Outgoing { bucket, kind, body, retain_until }: Outgoing, completion: Completion) -> Self {
        Self {
            kind,
            bucket,
            retain_until,
            crash_count: 0,
            done: false,
            is_returned: false,
            routed: false,
            attempt: Attempt::First,
            body,
            completion,
        }
    }

    /// Returns the flags of the item in a batch. `was_sent` is true if the item was sent before.
    fn flags(&self, was_sent: bool) -> u8 {
        let is_awaited =
            self.retain_until == RetainUntil::Confirmed || matches!(self.completion, Completion::Waiter(_));
        let wait_flag = match (is_awaited, self.retain_until) {
            (false, _) => 0,
            (true, RetainUntil::Settled) => FLAG_ACK_ON_SETTLE,
            (true, _) => FLAG_ACK_ON_RECEIVE,
        };
        wait_flag | if was_sent { Attempt::Replay } else { self.attempt }.to_flags()
    }
}

/// A batch to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Position of the first item.
    pub first: Position,
    /// Number of items, without gaps.
    pub count: u32,
    /// Encoded items.
    pub items: Bytes,
    /// True when the batch asks for an ack. It then uses credit.
    pub wants_ack: bool,
}

/// Unfinished items for one slot.
#[derive(Debug)]
pub struct Outbox {
    entries: VecDeque<Entry>,
    /// Position of `entries[0]`.
    base: Position,
    /// Next position to send on the current stream.
    next: Position,
    /// Highest position that was sent on any stream.
    highest_sent: Position,
    /// Highest position that the current run of the receiver has confirmed.
    received: Position,
    /// Last positions of the batches in flight that have asked for an ack.
    in_flight_batches: VecDeque<Position>,
    /// Size of the items sent since the last such batch. Unit: bytes.
    bytes_since_ack_request: usize,
    /// Items up to this position are sent in small groups, because one of them may have killed several receivers.
    last_suspect: Position,
    /// Size of these groups.
    suspect_group_size: usize,
    bytes: usize,
    unsettled_count: u64,
    window: Window,
    pacing: Pacing,
    /// See [`Outbox::with_recall`].
    allows_recall: bool,
    /// Position of the Recall, until [`Outbox::end_recall`]. No later item is sent meanwhile.
    recall_position: Option<Position>,
}

impl Default for Outbox {
    fn default() -> Self {
        Self::new(Window::default())
    }
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new(window: Window) -> Self {
        Self {
            entries: VecDeque::new(),
            base: 1,
            next: 1,
            highest_sent: 0,
            received: 0,
            in_flight_batches: VecDeque::new(),
            bytes_since_ack_request: 0,
            last_suspect: 0,
            suspect_group_size: SUSPECT_GROUP_SIZE,
            bytes: 0,
            unsettled_count: 0,
            window,
            pacing: Pacing::default(),
            allows_recall: false,
            recall_position: None,
        }
    }

    /// Appends an item and returns its position.
    pub fn push(&mut self, item: Outgoing, completion: Completion) -> Position {
        self.append(Entry::new(item, completion))
    }

    /// Appends an item for the owner of its bucket.
    pub fn push_routed(&mut self, item: Outgoing, completion: Completion, attempt: Attempt) -> Position {
        self.append(Entry { routed: true, attempt, ..Entry::new(item, completion) })
    }

    fn append(&mut self, entry: Entry) -> Position {
        self.bytes += entry.body.len();
        self.unsettled_count += u64::from(entry.retain_until == RetainUntil::Settled);
        self.pacing.on_push(self.end_position(), &entry);
        self.entries.push_back(entry);
        self.end_position() - 1
    }

    /// Removes the routed items (those for the owner of a bucket) in order, because the receiver will not return.
    pub fn take_routed(&mut self) -> Vec<(Outgoing, Completion, Attempt)> {
        let mut routed = Vec::new();
        for position in self.base..self.end_position() {
            let was_sent = position <= self.highest_sent;
            let Some(entry) = self.entry(position).filter(|e| !e.done && e.routed) else { continue };
            let attempt = if was_sent { Attempt::Replay } else { entry.attempt };
            routed.extend(self.take(position).map(|(item, completion)| (item, completion, attempt)));
        }
        self.pop_done();
        routed
    }

    /// Removes an item that is not done.
    fn take(&mut self, position: Position) -> Option<(Outgoing, Completion)> {
        let entry = self.entry(position).filter(|e| !e.done)?;
        let item = Outgoing {
            bucket: entry.bucket,
            kind: entry.kind,
            body: entry.body.clone(),
            retain_until: entry.retain_until,
        };
        Some((item, self.finish(position)))
    }

    /// Removes unsent items whose kind the receiver does not support. Waiting would not help, because a restart runs
    /// the same release.
    pub fn remove_unsupported(&mut self, supported: Kinds) -> Vec<(Outgoing, Completion)> {
        let mut positions: Vec<Position> = (self.next..self.end_position()).collect();
        positions.retain(|position| self.entry(*position).is_some_and(|entry| !supported.contains(entry.kind)));
        let removed = positions.into_iter().filter_map(|position| self.take(position)).collect();
        self.pop_done();
        removed
    }

    /// Removes the messages that were accepted until `accepted_until_ms`, and that no receiver has seen.
    pub fn take_unsent_messages(&mut self, accepted_until_ms: u64) -> Vec<(Outgoing, Completion)> {
        let mut removed = Vec::new();
        for position in self.base.max(self.highest_sent + 1)..self.end_position() {
            let entry = self.entry(position).filter(|entry| !entry.attempt.is_replay());
            match entry.and_then(|entry| send_accepted_ms(entry.kind, &entry.body)) {
                Some(accepted_ms) if accepted_ms > accepted_until_ms => break,
                Some(_) => removed.extend(self.take(position)),
                None => {}
            }
        }
        self.pop_done();
        removed
    }

    /// Frees the memory that a burst has left.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to(2 * self.entries.len());
    }

    /// Next free position.
    pub(crate) fn end_position(&self) -> Position {
        self.base + self.entries.len() as u64
    }

    /// Size of all bodies. Unit: bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of entries, including done ones that cannot be removed yet because earlier entries are not done.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// True when there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of items that wait for settlement.
    pub fn unsettled_count(&self) -> u64 {
        self.unsettled_count
    }

    /// True when an item of one of these buckets is not done. A Recall belongs to no bucket.
    pub fn has_pending_in(&self, buckets: &BucketSet) -> bool {
        self.entries.iter().any(|e| !e.done && e.kind != Kind::Recall && buckets.contains(e.bucket))
    }

    /// Lowest position that is still held. All lower ones are done.
    pub fn first_position(&self) -> Position {
        self.base
    }

    /// Begins a stream. `received` is the highest position that this run of the receiver has. Items that an earlier run
    /// had not settled are sent again. If an item has crashed the receiver repeatedly, it is removed from the outbox
    /// and returned.
    pub fn on_stream_open(&mut self, received: Position, restart: Restart) -> Option<PoisonedEntry> {
        self.in_flight_batches.clear();
        self.bytes_since_ack_request = 0;
        if restart != Restart::NotRestarted {
            self.reset_for_new_run();
        }
        let mut poisoned = None;
        if let Restart::AfterCrash(in_progress) = restart {
            poisoned = self.record_crash(in_progress);
        }
        if restart == Restart::NotRestarted {
            let received = received.min(self.highest_sent).max(self.base - 1);
            self.received = received;
            self.next = received + 1;
        } else {
            self.received = self.base - 1;
            self.next = self.base;
        }
        self.pop_done();
        self.check_invariants();
        poisoned
    }

    fn entry(&mut self, position: Position) -> Option<&mut Entry> {
        let index = usize::try_from(position.checked_sub(self.base)?).ok()?;
        self.entries.get_mut(index)
    }

    /// True when an item waits that is not held, and there is credit for it.
    pub fn can_send(&self) -> bool {
        self.in_flight_batches.len() < self.window.batches && self.next < self.send_limit() && !self.is_held()
    }

    /// Returns the next batch, if an item waits and there is credit.
    /// Items suspected of crashing the receiver are sent in small groups, each after the previous group is settled.
    pub fn next_batch(&mut self) -> Option<Batch> {
        if self.in_flight_batches.len() >= self.window.batches {
            return None;
        }
        while self.next < self.end_position() && self.entry(self.next).is_some_and(|e| e.done) {
            self.next += 1;
        }
        let first = self.next;
        if first >= self.send_limit() {
            return None;
        }
        let items_max =
            if first <= self.last_suspect { self.suspect_group_size.min(self.window.items) } else { self.window.items };
        let last_max = if first <= self.last_suspect { self.last_suspect } else { Position::MAX };
        if self.base <= self.last_suspect && self.has_suspect_in_flight(first) {
            return None;
        }
        let mut items = BytesMut::new();
        let mut gap_offset = None;
        let mut count: u32 = 0;
        let mut output_bytes = 0;
        let mut position = first;
        while position < self.send_limit()
            && position <= last_max
            && (count as usize) < items_max
            && items.len() < BATCH_BYTES_MAX
            && output_bytes < BATCH_OUTPUT_BYTES_MAX
        {
            let was_sent = position <= self.highest_sent;
            let Some(entry) = self.entry(position) else { break };
            if entry.done {
                put_gap(&mut items, &mut gap_offset);
            } else {
                if count > 0 && items.len() + entry.body.len() > BATCH_BYTES_MAX {
                    break;
                }
                put_item(&mut items, entry.kind as u8, entry.flags(was_sent), entry.bucket, &entry.body);
                gap_offset = None;
                count += 1;
                if entry.kind == Kind::FrameOut {
                    output_bytes += FrameOut::decode(&entry.body).map_or(0, |out| out.conns.len() * out.frame.len());
                }
            }
            position += 1;
        }
        let last = position - 1;
        self.next = position;
        self.pacing.on_batch();
        self.highest_sent = self.highest_sent.max(last);
        let wants_ack = self.should_request_ack(last, items.len());
        self.check_invariants();
        Some(Batch { first, count, items: items.freeze(), wants_ack })
    }

    /// Decides whether the batch that ends at `last` asks for an ack. If so, it uses credit.
    fn should_request_ack(&mut self, last: Position, bytes: usize) -> bool {
        self.bytes_since_ack_request += bytes;
        let last_covered = self.in_flight_batches.back().copied().unwrap_or(0).max(self.received);
        let items = usize::try_from(last - last_covered).unwrap_or(usize::MAX);
        let wants_ack = items >= ACK_THRESHOLD_ITEMS.min(self.window.items)
            || self.bytes_since_ack_request >= ACK_THRESHOLD_BYTES
            || last <= self.last_suspect;
        if wants_ack {
            self.in_flight_batches.push_back(last);
            self.bytes_since_ack_request = 0;
        }
        wants_ack
    }

    /// Applies an ack of the receiver. `done` gets the notifications for the owner. For an item that failed, the
    /// channel of its waiter is dropped. Returns the refused items, which are done too. During a recall they stay.
    pub fn on_acks(&mut self, acks: &Acks, done: &mut Vec<Completion>) -> Vec<RefusedItem> {
        let mut refused = Vec::new();
        let is_recalling = self.recall_position.is_some();
        for &(position, refusal) in &acks.refused {
            let Some(entry) = self.entry(position).filter(|e| !e.done) else { continue };
            if is_recalling {
                entry.is_returned = true;
            } else {
                let Entry { kind, bucket, .. } = *entry;
                let token = entry.completion.token();
                refused.push(RefusedItem { kind, bucket, body: entry.body.clone(), token, refusal });
            }
        }
        for &position in &acks.failed {
            if let Some(entry) = self.entry(position)
                && matches!(entry.completion, Completion::Waiter(_))
            {
                entry.completion = Completion::Ignore;
            }
        }
        let received = acks.received.min(self.next.saturating_sub(1));
        for position in self.received.max(self.base - 1) + 1..=received {
            if self.entry(position).is_some_and(|e| !e.done && e.retain_until != RetainUntil::Settled) {
                done.push(self.finish_received(position));
            }
        }
        self.received = self.received.max(received);
        for &(first, count) in &acks.settled {
            let end = first.saturating_add(count).min(self.end_position());
            for position in first.max(self.base)..end {
                if self.entry(position).is_some_and(|e| !e.done && !e.is_returned) {
                    done.push(self.finish(position));
                }
            }
        }
        self.pop_done();
        self.check_invariants();
        refused
    }

    /// Settles an item that the owner knows to be done. Returns true if it was not done before.
    pub fn settle(&mut self, position: Position) -> bool {
        let was_pending = self.entry(position).is_some_and(|e| !e.done);
        if was_pending {
            self.finish(position);
            self.pop_done();
        }
        was_pending
    }

    /// Marks an entry as done, frees its body and returns its notification.
    fn finish(&mut self, position: Position) -> Completion {
        let Some(entry) = self.entry(position) else { return Completion::Ignore };
        entry.done = true;
        let body = std::mem::take(&mut entry.body);
        let completion = std::mem::replace(&mut entry.completion, Completion::Ignore);
        let was_unsettled = u64::from(entry.retain_until == RetainUntil::Settled);
        self.bytes -= body.len();
        self.unsettled_count -= was_unsettled;
        completion
    }

    /// Removes all items, because the receiver will not return.
    pub fn clear(&mut self) -> Vec<(Outgoing, Completion)> {
        let removed = (self.base..self.end_position()).filter_map(|position| self.take(position)).collect();
        self.in_flight_batches.clear();
        self.pop_done();
        removed
    }

    fn pop_done(&mut self) {
        while self.entries.front().is_some_and(|e| e.done) {
            self.entries.pop_front();
            self.base += 1;
        }
        self.next = self.next.max(self.base);
        self.received = self.received.max(self.base - 1);
        while self.in_flight_batches.front().is_some_and(|&last| last <= self.received) {
            self.in_flight_batches.pop_front();
        }
    }

    /// Checks the invariants. It is fast, and runs after each step in debug builds.
    fn check_invariants(&self) {
        debug_assert!(self.base <= self.received + 1, "received points before the outbox");
        debug_assert!(self.received < self.next, "received more than was sent");
        debug_assert!(self.next <= self.end_position(), "sent more than was pushed");
    }
}

#[cfg(test)]
mod tests;
