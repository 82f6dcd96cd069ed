//! Sending end of a link, as a state machine without I/O: it holds the unfinished items for a slot, and decides what to send next.
//!
//! States of an entry: *waiting* (position at or above `next`), *sent*, *received* (by the receiver), *done* (settled, or received if that is
//! enough). Done entries are removed from the front.
//!
//! INVARIANT: `base <= received + 1 <= next <= base + entries.len()` for the current stream, see [`Ring::check`].

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use wk_types::Bucket;
use wk_types::limits::BATCH_BYTES_MAX;

use crate::heads::{FLAG_AWAITED, FLAG_CONFIRM, FLAG_REPLAY, put_gap, put_item};
use crate::inbox::Report;
use crate::item::{Kind, Kinds};
use crate::routes::BucketSet;

mod deaths;
mod handover;
mod window;

pub use deaths::{DEATHS_MAX, PoisonedItem};
pub use window::Window;

use deaths::SUSPECTS_TOGETHER;

/// Position of an item on a link, from 1. One run of a sender never uses a position twice. 0: an item outside the ring (of a preamble).
pub type Position = u64;

/// Condition for an item to be done and removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Done when the receiver has the item. If the receiver dies, losing the item does little harm.
    UntilReceived,
    /// Like [`Keep::UntilReceived`], but an answer to a client waits for the item, so the receiver confirms it at once.
    UntilConfirmed,
    /// Done when the item is settled: its outcome survives the death of the receiver.
    UntilSettled,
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
    pub keep: Keep,
}

/// Whether the receiver has restarted since the previous stream, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meets {
    /// The same run as on the previous stream.
    Same,
    /// A new run. No item of this link caused the end of the previous one: it drained, or died of an item of another sender.
    Blameless,
    /// A new run. The previous one died. The value is the position of the item that it was handling, if known.
    AfterDeath(Option<Position>),
}

/// A batch asks for a report only when at least this many items are in flight. A quiet link then needs few reports.
/// On a busy link the reports return the credit, which determines how many items are collected into one batch.
const UNASKED_ITEMS: usize = 8;
/// Size of the items that can be in flight before a batch asks for a report, see [`UNASKED_ITEMS`]. Unit: bytes.
const UNASKED_BYTES: usize = 16 << 10;

/// RECVACK items wait briefly for further items, unless this many of them are waiting.
const TOGETHER: usize = 16;

/// Notification for the owner when an entry is done.
#[derive(Debug)]
pub enum Then {
    /// No notification.
    Silence,
    /// Calls the done callback with this token, never 0.
    Token(u64),
    /// Wakes a waiting task. The channel is dropped if the item can never be done.
    Waiter(tokio::sync::oneshot::Sender<()>),
}

#[derive(Debug)]
struct Entry {
    kind: Kind,
    bucket: Bucket,
    keep: Keep,
    /// Number of receivers that died while they had the item.
    deaths: u8,
    done: bool,
    /// True for an item for the owner of the bucket, false for an item for this slot only.
    routed: bool,
    /// A previous owner of the bucket may have seen the item.
    seen: bool,
    body: Bytes,
    then: Then,
}

impl Entry {
    fn new(Outgoing { bucket, kind, body, keep }: Outgoing, then: Then) -> Self {
        Self { kind, bucket, keep, deaths: 0, done: false, routed: false, seen: false, body, then }
    }

    /// Returns the flags of the item in a batch. `sent` is true if the item was sent before.
    fn flags(&self, sent: bool) -> u8 {
        let waits = self.keep == Keep::UntilConfirmed || matches!(self.then, Then::Waiter(_));
        let awaited = match (waits, self.keep) {
            (false, _) => 0,
            (true, Keep::UntilSettled) => FLAG_AWAITED,
            (true, _) => FLAG_CONFIRM,
        };
        awaited | if sent || self.seen { FLAG_REPLAY } else { 0 }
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
    /// True when the batch asks for a report. It then uses credit.
    pub ask: bool,
}

/// Unfinished items for one slot.
#[derive(Debug)]
pub struct Ring {
    entries: VecDeque<Entry>,
    /// Position of `entries[0]`.
    base: Position,
    /// Next position to send on the current stream.
    next: Position,
    /// Highest position that was sent on any stream.
    sent_ever: Position,
    /// Highest position that the current run of the receiver has confirmed.
    received: Position,
    /// Last positions of the batches in flight that have asked for a report.
    in_flight: VecDeque<Position>,
    /// Size of the items sent since the last such batch. Unit: bytes.
    unasked_bytes: usize,
    /// Items up to this position are sent in small groups, because one of them may have killed several receivers.
    suspect_to: Position,
    /// Size of these groups.
    suspects_together: usize,
    bytes: usize,
    unsettled: u64,
    window: Window,
}

impl Default for Ring {
    fn default() -> Self {
        Self::new(Window::default())
    }
}

impl Ring {
    /// Creates an empty ring.
    pub fn new(window: Window) -> Self {
        Self {
            entries: VecDeque::new(),
            base: 1,
            next: 1,
            sent_ever: 0,
            received: 0,
            in_flight: VecDeque::new(),
            unasked_bytes: 0,
            suspect_to: 0,
            suspects_together: SUSPECTS_TOGETHER,
            bytes: 0,
            unsettled: 0,
            window,
        }
    }

    /// Appends an item and returns its position.
    pub fn push(&mut self, item: Outgoing, then: Then) -> Position {
        self.append(Entry::new(item, then))
    }

    /// Appends an item for the owner of its bucket. `seen`: a previous owner may have seen the item.
    pub fn push_routed(&mut self, item: Outgoing, then: Then, seen: bool) -> Position {
        self.append(Entry { routed: true, seen, ..Entry::new(item, then) })
    }

    fn append(&mut self, entry: Entry) -> Position {
        self.bytes += entry.body.len();
        self.unsettled += u64::from(entry.keep == Keep::UntilSettled);
        self.entries.push_back(entry);
        self.end() - 1
    }

    /// Removes the routed items (those for the owner of a bucket) in order, because the receiver will not return.
    /// The flag of each item is true if a receiver may have seen it.
    pub fn take_back(&mut self) -> Vec<(Outgoing, Then, bool)> {
        let mut back = Vec::new();
        for position in self.base..self.end() {
            let sent = position <= self.sent_ever;
            let Some(entry) = self.entry(position).filter(|e| !e.done && e.routed) else { continue };
            let seen = sent || entry.seen;
            back.extend(self.take(position).map(|(item, then)| (item, then, seen)));
        }
        self.drop_done();
        back
    }

    /// Removes an item that is not done.
    fn take(&mut self, position: Position) -> Option<(Outgoing, Then)> {
        let entry = self.entry(position).filter(|e| !e.done)?;
        let item = Outgoing { bucket: entry.bucket, kind: entry.kind, body: entry.body.clone(), keep: entry.keep };
        Some((item, self.finish(position)))
    }

    /// Removes unsent items whose kind the receiver does not support. Waiting would not help, because a restart runs the same release.
    pub fn leave_out(&mut self, known: Kinds) -> Vec<(Outgoing, Then)> {
        let mut left: Vec<Position> = (self.next..self.end()).collect();
        left.retain(|position| self.entry(*position).is_some_and(|entry| !known.has(entry.kind)));
        let left = left.into_iter().filter_map(|position| self.take(position)).collect();
        self.drop_done();
        left
    }

    /// Next free position.
    pub(crate) fn end(&self) -> Position {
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
    pub fn unsettled(&self) -> u64 {
        self.unsettled
    }

    /// True when an item of one of these buckets is not done.
    pub fn owes(&self, buckets: &BucketSet) -> bool {
        self.entries.iter().any(|e| !e.done && buckets.has(e.bucket))
    }

    /// Lowest position that is still held. All lower ones are done.
    pub fn first(&self) -> Position {
        self.base
    }

    /// Begins a stream. `received` is the highest position that this run of the receiver has. Items that an earlier run had not settled are sent
    /// again. If an item has crashed the receiver repeatedly, it is removed from the ring and returned.
    pub fn on_stream(&mut self, received: Position, meets: Meets) -> Option<PoisonedItem> {
        self.in_flight.clear();
        self.unasked_bytes = 0;
        let mut poisoned = None;
        if let Meets::AfterDeath(handling) = meets {
            poisoned = self.count_deaths(handling);
        }
        if meets == Meets::Same {
            let received = received.min(self.sent_ever).max(self.base - 1);
            self.received = received;
            self.next = received + 1;
        } else {
            self.received = self.base - 1;
            self.next = self.base;
        }
        self.drop_done();
        self.check();
        poisoned
    }

    fn entry(&mut self, position: Position) -> Option<&mut Entry> {
        let index = usize::try_from(position.checked_sub(self.base)?).ok()?;
        self.entries.get_mut(index)
    }

    /// True when only a few items wait and none is urgent, so that more items can join them.
    #[must_use]
    pub fn has_time(&self) -> bool {
        let sent = usize::try_from(self.next - self.base).unwrap_or(usize::MAX);
        let waiting = self.entries.len().saturating_sub(sent);
        (1..TOGETHER).contains(&waiting)
            && self.entries.iter().rev().take(waiting).all(|entry| matches!(entry.kind, Kind::Recvack | Kind::Receipts))
    }

    /// True when an item waits and there is credit for it.
    pub fn may_send(&self) -> bool {
        self.in_flight.len() < self.window.batches && self.next < self.end()
    }

    /// Returns the next batch, if an item waits and there is credit.
    /// Items suspected of crashing the receiver are sent in small groups, each after the previous group is settled.
    pub fn next_batch(&mut self) -> Option<Batch> {
        if self.in_flight.len() >= self.window.batches {
            return None;
        }
        while self.next < self.end() && self.entry(self.next).is_some_and(|e| e.done) {
            self.next += 1;
        }
        let first = self.next;
        if first >= self.end() {
            return None;
        }
        let items_max = if first <= self.suspect_to { self.suspects_together.min(self.window.items) } else { self.window.items };
        let last_max = if first <= self.suspect_to { self.suspect_to } else { Position::MAX };
        if self.base <= self.suspect_to && self.suspect_is_out(first) {
            return None;
        }
        let mut items = BytesMut::new();
        let mut gap_at = None;
        let mut count: u32 = 0;
        let mut position = first;
        while position < self.end() && position <= last_max && (count as usize) < items_max && items.len() < BATCH_BYTES_MAX {
            let sent = position <= self.sent_ever;
            let Some(entry) = self.entry(position) else { break };
            if entry.done {
                put_gap(&mut items, &mut gap_at);
            } else {
                if count > 0 && items.len() + entry.body.len() > BATCH_BYTES_MAX {
                    break;
                }
                put_item(&mut items, entry.kind as u8, entry.flags(sent), entry.bucket, &entry.body);
                gap_at = None;
                count += 1;
            }
            position += 1;
        }
        let last = position - 1;
        self.next = position;
        self.sent_ever = self.sent_ever.max(last);
        let ask = self.asks(last, items.len());
        self.check();
        Some(Batch { first, count, items: items.freeze(), ask })
    }

    /// Decides whether the batch that ends at `last` asks for a report. If so, it uses credit.
    fn asks(&mut self, last: Position, bytes: usize) -> bool {
        self.unasked_bytes += bytes;
        let heard_or_asked = self.in_flight.back().copied().unwrap_or(0).max(self.received);
        let items = usize::try_from(last - heard_or_asked).unwrap_or(usize::MAX);
        let ask = items >= UNASKED_ITEMS.min(self.window.items) || self.unasked_bytes >= UNASKED_BYTES || last <= self.suspect_to;
        if ask {
            self.in_flight.push_back(last);
            self.unasked_bytes = 0;
        }
        ask
    }

    /// Applies a report of the receiver. `done` gets the notifications for the owner. For an item that failed, the channel of its waiter is dropped.
    pub fn on_report(&mut self, report: &Report, done: &mut Vec<Then>) {
        for &position in &report.failed {
            if let Some(entry) = self.entry(position)
                && matches!(entry.then, Then::Waiter(_))
            {
                entry.then = Then::Silence;
            }
        }
        let received = report.received.min(self.next.saturating_sub(1));
        for position in self.received.max(self.base - 1) + 1..=received {
            if self.entry(position).is_some_and(|e| !e.done && e.keep != Keep::UntilSettled) {
                done.push(self.finish(position));
            }
        }
        self.received = self.received.max(received);
        for &(first, count) in &report.settled {
            let last = first.saturating_add(count).min(self.end());
            for position in first.max(self.base)..last {
                if self.entry(position).is_some_and(|e| !e.done) {
                    done.push(self.finish(position));
                }
            }
        }
        self.drop_done();
        self.check();
    }

    /// Settles an item that the owner knows to be done. Returns true if it was not done before.
    pub fn settle(&mut self, position: Position) -> bool {
        let owed = self.entry(position).is_some_and(|e| !e.done);
        if owed {
            self.finish(position);
            self.drop_done();
        }
        owed
    }

    /// Marks an entry as done, frees its body and returns its notification.
    fn finish(&mut self, position: Position) -> Then {
        let Some(entry) = self.entry(position) else { return Then::Silence };
        entry.done = true;
        let body = std::mem::take(&mut entry.body);
        let then = std::mem::replace(&mut entry.then, Then::Silence);
        let kept = u64::from(entry.keep == Keep::UntilSettled);
        self.bytes -= body.len();
        self.unsettled -= kept;
        then
    }

    /// Removes all items, because the receiver will not return.
    pub fn clear(&mut self) -> Vec<(Outgoing, Then)> {
        let left = (self.base..self.end()).filter_map(|position| self.take(position)).collect();
        self.in_flight.clear();
        self.drop_done();
        left
    }

    fn drop_done(&mut self) {
        while self.entries.front().is_some_and(|e| e.done) {
            self.entries.pop_front();
            self.base += 1;
        }
        self.next = self.next.max(self.base);
        self.received = self.received.max(self.base - 1);
        while self.in_flight.front().is_some_and(|&last| last <= self.received) {
            self.in_flight.pop_front();
        }
    }

    /// Checks the invariants. It is fast, and runs after each step in debug builds.
    fn check(&self) {
        debug_assert!(self.base <= self.received + 1, "received points before the ring");
        debug_assert!(self.received < self.next, "received more than was sent");
        debug_assert!(self.next <= self.end(), "sent more than was pushed");
    }
}

#[cfg(test)]
mod tests;
