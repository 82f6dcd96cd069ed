//! Receiving end of a link, as a state machine without I/O: it drops duplicates, tracks unsettled items, and creates
//! acks for the sender.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_proto::link::v1 as pb;
use wk_types::Bucket;

use crate::codec::{DecodeError, Reader};
use crate::item::Kind;
use crate::item_header::{Attempt, FLAG_ACK_ON_RECEIVE, FLAG_ACK_ON_SETTLE, KIND_GAP};
use crate::outbox::Position;
use crate::refusal::SendRefusal;

/// An item as it was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// Position on the link; 0 for an item of a preamble.
    pub position: Position,
    /// Kind of the item.
    pub kind: Kind,
    /// Whether the item may have been handled before.
    pub attempt: Attempt,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
}

/// An ack is sent at once when this many items have been settled. This limits how many are processed twice if this
/// process dies before it sends one.
const UNACKED_SETTLED_MAX: u64 = 8;

/// Urgency of the next ack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AckUrgency {
    /// There is nothing to acknowledge.
    Idle,
    /// Items were received. Their outcomes follow soon, and one ack can contain both.
    Received,
    /// Items were settled. Until the sender gets the ack, it would send them again after a restart of this process.
    Settled,
    /// The sender waits for the ack.
    Immediate,
}

/// State of a received position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PositionState {
    /// Settled, or a position without an item.
    Done,
    /// An item that is not settled.
    Unsettled,
    /// An item that is not settled, and whose outcome the sender is waiting for.
    Awaited,
}

impl PositionState {
    /// Number of the state in a handover.
    fn to_code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Unsettled => 1,
            Self::Awaited => 2,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        match code {
            0 => Some(Self::Done),
            1 => Some(Self::Unsettled),
            2 => Some(Self::Awaited),
            _ => None,
        }
    }
}

/// Maximum number of positions that a sender can skip at once. Its outbox is far smaller.
const SKIP_MAX: u64 = 1 << 24;

/// Maximum number of failed positions that are kept to be acknowledged again. It is far above the outbox size of a
/// sender (`LinkSetConfig::outbox_items_max`). So the sender must already know about older failures: otherwise its
/// outbox would have been too full for the later items.
pub const FAILED_MAX: usize = 1 << 17;

/// Acknowledgements for the sender, sent together as one *ack*.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acks {
    /// Highest received position.
    pub received: Position,
    /// Settled positions, as ranges (first, count).
    pub settled: Vec<(Position, u64)>,
    /// Settled positions whose items failed.
    pub failed: Vec<Position>,
    /// Settled positions whose items were refused.
    pub refused: Vec<(Position, SendRefusal)>,
}

/// State for one run of a sender, kept across its streams.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Highest received position.
    received: Position,
    /// Position of `states[0]`. All lower positions are settled.
    base: Position,
    /// States of the positions from `base` on.
    states: VecDeque<PositionState>,
    unsettled_count: u64,
    /// Positions settled since the last ack, as ranges (first, count).
    unacked: Vec<(Position, u64)>,
    /// Number of positions in `unacked`.
    unacked_count: u64,
    /// Failed and refused positions, in the order of their settlement. The sender may not know about them yet.
    failed: VecDeque<(Position, Option<SendRefusal>)>,
    /// Number of positions at the end of `failed` that are new since the last ack.
    unacked_failed: usize,
    /// True when `received` has changed since the last ack.
    received_changed: bool,
    /// True when the sender waits for the next ack.
    ack_now: bool,
    /// True when a preamble was received.
    has_preamble: bool,
}

impl Inbox {
    /// Highest position received from this sender.
    pub fn received(&self) -> Position {
        self.received
    }

    /// True when the sender has sent its preamble.
    pub fn has_preamble(&self) -> bool {
        self.has_preamble
    }

    /// Number of items that are received and not settled.
    pub fn unsettled_count(&self) -> u64 {
        self.unsettled_count
    }

    /// Begins a stream. `first` is the oldest position that the sender still has.
    /// Settled positions from `first` on are acknowledged again, because the last ack may have been lost.
    pub fn on_hello(&mut self, first: Position) {
        self.unacked.clear();
        if self.states.is_empty() && self.received < first.saturating_sub(1) {
            self.received = first - 1;
            self.base = first;
        }
        let first = first.max(1);
        self.failed.retain(|(position, _)| *position >= first);
        self.unacked_failed = self.failed.len();
        let settled = self.base.min(self.received + 1).saturating_sub(first);
        if settled > 0 {
            self.unacked.push((first, settled));
        }
        for (position, state) in (self.base..).zip(&self.states) {
            if position >= first && *state == PositionState::Done {
                push_range(&mut self.unacked, position);
            }
        }
        (self.received_changed, self.ack_now) = (true, true);
    }

    /// Decodes a batch and returns the new items. Repeated ones are dropped. `wants_ack` is true when the sender
    /// waits for an ack.
    ///
    /// # Errors
    /// The bytes are not a valid batch. Nothing was received, and the stream must be refused.
    pub fn on_batch(&mut self, first: Position, items: &Bytes, wants_ack: bool) -> Result<Vec<Delivery>, DecodeError> {
        let (decoded, end) = decode(first, items)?;
        if first == 0 {
            self.has_preamble = true;
            return Ok(decoded.into_iter().map(|(item, _)| item).collect());
        }
        if end.saturating_sub(self.received) > SKIP_MAX {
            return Err(DecodeError::OutOfRange("position"));
        }
        self.ack_now |= wants_ack;
        let mut new_items = Vec::with_capacity(decoded.len());
        for (item, flags) in decoded {
            self.ack_now |= flags & FLAG_ACK_ON_RECEIVE != 0;
            if item.position > self.received {
                self.skip_to(item.position - 1);
                self.states.push_back(if flags & FLAG_ACK_ON_SETTLE == 0 {
                    PositionState::Unsettled
                } else {
                    PositionState::Awaited
                });
                self.unsettled_count += 1;
                self.received = item.position;
                new_items.push(item);
            }
        }
        self.skip_to(end - 1);
        self.received_changed = true;
        Ok(new_items)
    }

    /// Marks the positions up to `last` as done, because the sender has no items for them.
    fn skip_to(&mut self, last: Position) {
        if self.states.is_empty() {
            self.received = self.received.max(last);
            self.base = self.received + 1;
        }
        while self.received < last {
            self.states.push_back(PositionState::Done);
            self.received += 1;
        }
    }

    /// Settles an item, which means that its outcome would survive a crash of this process. Returns true if the next
    /// ack has become more urgent.
    pub fn settle(&mut self, position: Position) -> bool {
        let old_urgency = self.ack_urgency();
        self.mark_done(position);
        self.ack_urgency() > old_urgency
    }

    /// Like [`Inbox::settle`], but the ack is sent at once, because the item must not be repeated after the death of
    /// this process.
    pub fn settle_urgently(&mut self, position: Position) -> bool {
        let old_urgency = self.ack_urgency();
        self.ack_now |= self.mark_done(position);
        self.ack_urgency() > old_urgency
    }

    /// Like [`Inbox::settle`], but acknowledges the item as failed.
    pub fn fail(&mut self, position: Position) -> bool {
        self.mark_failed(position, None)
    }

    /// Like [`Inbox::settle_urgently`], but acknowledges the item as refused.
    pub fn refuse(&mut self, position: Position, refusal: SendRefusal) -> bool {
        self.mark_failed(position, Some(refusal))
    }

    fn mark_failed(&mut self, position: Position, refusal: Option<SendRefusal>) -> bool {
        let old_urgency = self.ack_urgency();
        if !self.mark_done(position) {
            return false;
        }
        if self.failed.len() == FAILED_MAX {
            self.failed.pop_front();
        }
        self.failed.push_back((position, refusal));
        self.ack_now |= refusal.is_some();
        self.unacked_failed = (self.unacked_failed + 1).min(FAILED_MAX);
        self.ack_urgency() > old_urgency
    }

    /// Marks an item as done. Returns false if it was done before.
    fn mark_done(&mut self, position: Position) -> bool {
        let Some(index) = position.checked_sub(self.base).and_then(|i| usize::try_from(i).ok()) else { return false };
        match self.states.get_mut(index) {
            Some(state) if *state != PositionState::Done => {
                self.ack_now |= *state == PositionState::Awaited;
                *state = PositionState::Done;
            }
            _ => return false,
        }
        self.unsettled_count -= 1;
        self.unacked_count += 1;
        push_range(&mut self.unacked, position);
        while self.states.front() == Some(&PositionState::Done) {
            self.states.pop_front();
            self.base += 1;
        }
        true
    }

    /// Urgency of the next ack.
    pub fn ack_urgency(&self) -> AckUrgency {
        match (self.received_changed, self.unacked.is_empty()) {
            (false, true) => AckUrgency::Idle,
            _ if self.ack_now || self.unacked_count >= UNACKED_SETTLED_MAX => AckUrgency::Immediate,
            (_, false) => AckUrgency::Settled,
            (true, true) => AckUrgency::Received,
        }
    }

    /// Returns the next ack, if there is anything to acknowledge.
    pub fn take_acks(&mut self) -> Option<Acks> {
        if self.ack_urgency() == AckUrgency::Idle {
            return None;
        }
        self.received_changed = false;
        self.ack_now = false;
        self.unacked_count = 0;
        let unacked = std::mem::take(&mut self.unacked_failed);
        let unacked = self.failed.range(self.failed.len() - unacked..);
        let refused = unacked.clone().filter_map(|(position, refusal)| Some((*position, (*refusal)?))).collect();
        let failed = unacked.filter(|(_, refusal)| refusal.is_none()).map(|(position, _)| *position).collect();
        Some(Acks { received: self.received, settled: std::mem::take(&mut self.unacked), failed, refused })
    }

    /// Returns the state for a handover at a reexec. Pending acks are left out, because [`Inbox::on_hello`] rebuilds
    /// them.
    pub(crate) fn pack(&self) -> pb::InboxState {
        let Self {
            received,
            base,
            states,
            unsettled_count: _,
            unacked: _,
            unacked_count: _,
            failed,
            unacked_failed: _,
            received_changed: _,
            ack_now: _,
            has_preamble: _,
        } = self;
        let codes = states.iter().map(|state| state.to_code()).collect::<Vec<u8>>().into();
        pb::InboxState {
            received: *received,
            first: *base,
            item_states: codes,
            // Only a gateway hands its state over, and it refuses no items.
            failed: failed.iter().map(|(position, _)| *position).collect(),
            ..Default::default()
        }
    }

    /// Restores the state after a handover. Call [`Inbox::on_hello`] before using it. `None`: the state is invalid.
    pub(crate) fn unpack(state: &pb::InboxState) -> Option<Self> {
        let states = state
            .item_states
            .iter()
            .copied()
            .map(PositionState::from_code)
            .collect::<Option<VecDeque<PositionState>>>()?;
        // `first` is 0 in an inbox that has not received anything.
        let end = state.first.max(1).checked_add(states.len() as u64)?;
        if state.received.checked_add(1)? != end {
            return None;
        }
        Some(Self {
            received: state.received,
            base: state.first,
            unsettled_count: states.iter().filter(|state| **state != PositionState::Done).count() as u64,
            states,
            failed: state.failed.iter().map(|position| (*position, None)).collect(),
            has_preamble: true,
            ..Self::default()
        })
    }
}

/// Decodes the items of a batch with their flags, and the position after the batch. With `first` = 0 the items have no
/// positions.
fn decode(first: Position, items: &Bytes) -> Result<(Vec<(Delivery, u8)>, Position), DecodeError> {
    let mut decoded = Vec::new();
    let mut r = Reader::new(items);
    let mut position = first;
    while !r.is_empty() {
        let len = usize::try_from(r.u32("length")?).map_err(|_| DecodeError::OutOfRange("length"))?;
        let kind = r.u8("kind")?;
        let flags = r.u8("flags")?;
        let bucket = r.u16("bucket")?;
        let gap = r.u16("gap")?;
        let body = items.slice_ref(r.take(len, "body")?);
        let step = if kind == KIND_GAP { u64::from(gap) } else { 1 };
        if kind != KIND_GAP {
            let kind = Kind::from_u8(kind).ok_or(DecodeError::OutOfRange("kind"))?;
            let bucket = Bucket::from_index(bucket).ok_or(DecodeError::OutOfRange("bucket"))?;
            decoded.push((Delivery { position, kind, attempt: Attempt::from_flags(flags), bucket, body }, flags));
        }
        if first != 0 {
            position = position.checked_add(step).ok_or(DecodeError::OutOfRange("position"))?;
        }
    }
    Ok((decoded, position))
}

/// Adds a position to a list of ranges. Extends the last range if possible.
fn push_range(ranges: &mut Vec<(Position, u64)>, position: Position) {
    match ranges.last_mut() {
        Some((first, count)) if *first + *count == position => *count += 1,
        _ => ranges.push((position, 1)),
    }
}
