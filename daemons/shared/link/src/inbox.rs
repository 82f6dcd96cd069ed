//! Receiving end of a link, as a state machine without I/O: it drops duplicates, tracks unsettled items, and creates reports for the sender.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_proto::link::v1 as pb;
use wk_types::Bucket;

use crate::codec::{DecodeError, Reader};
use crate::heads::{FLAG_AWAITED, FLAG_CONFIRM, FLAG_REPLAY, KIND_GAP};
use crate::item::Kind;
use crate::ring::Position;

/// An item as it was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received {
    /// Position on the link; 0 for an item of a preamble.
    pub position: Position,
    /// Kind of the item.
    pub kind: Kind,
    /// True when a receiver may have seen the item before.
    pub replay: bool,
    /// Bucket of the item.
    pub bucket: Bucket,
    /// Encoded body.
    pub body: Bytes,
}

/// A report is sent at once when this many items have been settled. This limits how many are processed twice if this process dies before it reports.
const WAITING_OUTCOMES: u64 = 8;

/// Urgency of the next report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owes {
    /// There is nothing to report.
    Nothing,
    /// Items were received. Their outcomes follow soon, and one report can contain both.
    Receipts,
    /// Items were settled. Until the sender gets the report, it would send them again after a restart of this process.
    Outcomes,
    /// The sender waits for the report.
    Now,
}

/// State of a received position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PositionState {
    /// Settled, or a position without an item.
    Done,
    /// An item that is not settled.
    Open,
    /// An item that is not settled, and whose outcome the sender is waiting for.
    Awaited,
}

/// Maximum number of positions that a sender can skip at once. Its ring is far smaller.
const SKIP_MAX: u64 = 1 << 24;

/// Maximum number of failed positions that are kept to be reported again. It is far above the ring size of a sender (`LinkSetConfig::ring_items`).
/// So the sender must already know about older failures: otherwise its ring would have been too full for the later items.
const FAILED_MAX: usize = 1 << 17;

/// Report to the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Highest received position.
    pub received: Position,
    /// Settled positions, as ranges (first, count).
    pub settled: Vec<(Position, u64)>,
    /// Settled positions whose items failed.
    pub failed: Vec<Position>,
}

/// State for one run of a sender, kept across its streams.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Highest received position.
    received: Position,
    /// Position of `open[0]`. All lower positions are settled.
    base: Position,
    /// States of the positions from `base` on.
    open: VecDeque<PositionState>,
    open_count: u64,
    /// Positions settled since the last report, as ranges (first, count).
    fresh: Vec<(Position, u64)>,
    /// Number of positions in `fresh`.
    fresh_count: u64,
    /// Failed positions in the order of their failures. The sender may not know about them yet.
    failed: VecDeque<Position>,
    /// Number of positions at the end of `failed` that are new since the last report.
    fresh_failed: usize,
    /// True when `received` has changed since the last report.
    dirty: bool,
    /// True when the sender waits for the next report.
    hurry: bool,
    /// True when a preamble was received.
    greeted: bool,
}

impl Inbox {
    /// Highest position received from this sender.
    pub fn received(&self) -> Position {
        self.received
    }

    /// True when the sender has sent its preamble.
    pub fn greeted(&self) -> bool {
        self.greeted
    }

    /// Number of items that are received and not settled.
    pub fn unsettled(&self) -> u64 {
        self.open_count
    }

    /// Begins a stream. `first` is the oldest position that the sender still has.
    /// Settled positions from `first` on are reported again, because the last report may have been lost.
    pub fn on_hello(&mut self, first: Position) {
        self.fresh.clear();
        if self.open.is_empty() && self.received < first.saturating_sub(1) {
            self.received = first - 1;
            self.base = first;
        }
        let first = first.max(1);
        self.failed.retain(|position| *position >= first);
        self.fresh_failed = self.failed.len();
        let settled = self.base.min(self.received + 1).saturating_sub(first);
        if settled > 0 {
            self.fresh.push((first, settled));
        }
        for (position, open) in (self.base..).zip(&self.open) {
            if position >= first && *open == PositionState::Done {
                push_range(&mut self.fresh, position);
            }
        }
        (self.dirty, self.hurry) = (true, true);
    }

    /// Decodes a batch and returns the new items. Repeated ones are dropped. `ask` is true when the sender waits for a report.
    ///
    /// # Errors
    /// The bytes are not a valid batch. Nothing was received, and the stream must be refused.
    pub fn on_batch(&mut self, first: Position, items: &Bytes, ask: bool) -> Result<Vec<Received>, DecodeError> {
        let (taken, end) = decode(first, items)?;
        if first == 0 {
            self.greeted = true;
            return Ok(taken.into_iter().map(|(item, _)| item).collect());
        }
        if end.saturating_sub(self.received) > SKIP_MAX {
            return Err(DecodeError::Range("position"));
        }
        self.hurry |= ask;
        let mut new = Vec::with_capacity(taken.len());
        for (item, flags) in taken {
            self.hurry |= flags & FLAG_CONFIRM != 0;
            if item.position > self.received {
                self.skip_to(item.position - 1);
                self.open.push_back(if flags & FLAG_AWAITED == 0 { PositionState::Open } else { PositionState::Awaited });
                self.open_count += 1;
                self.received = item.position;
                new.push(item);
            }
        }
        self.skip_to(end - 1);
        self.dirty = true;
        Ok(new)
    }

    /// Marks the positions up to `last` as done, because the sender has no items for them.
    fn skip_to(&mut self, last: Position) {
        if self.open.is_empty() {
            self.received = self.received.max(last);
            self.base = self.received + 1;
        }
        while self.received < last {
            self.open.push_back(PositionState::Done);
            self.received += 1;
        }
    }

    /// Settles an item, which means that its outcome would survive a crash of this process. Returns true if the next report has become more urgent.
    pub fn settle(&mut self, position: Position) -> bool {
        let before = self.owes();
        self.close(position);
        self.owes() > before
    }

    /// Like [`Inbox::settle`], but the report is sent at once, because the item must not be repeated after the death of this process.
    pub fn settle_for_good(&mut self, position: Position) -> bool {
        let before = self.owes();
        self.hurry |= self.close(position);
        self.owes() > before
    }

    /// Like [`Inbox::settle`], but reports the item as failed.
    pub fn fail(&mut self, position: Position) -> bool {
        let before = self.owes();
        if !self.close(position) {
            return false;
        }
        if self.failed.len() == FAILED_MAX {
            self.failed.pop_front();
        }
        self.failed.push_back(position);
        self.fresh_failed = (self.fresh_failed + 1).min(FAILED_MAX);
        self.owes() > before
    }

    /// Marks an item as done. Returns false if it was done before.
    fn close(&mut self, position: Position) -> bool {
        let Some(index) = position.checked_sub(self.base).and_then(|i| usize::try_from(i).ok()) else { return false };
        match self.open.get_mut(index) {
            Some(open) if *open != PositionState::Done => {
                self.hurry |= *open == PositionState::Awaited;
                *open = PositionState::Done;
            }
            _ => return false,
        }
        self.open_count -= 1;
        self.fresh_count += 1;
        push_range(&mut self.fresh, position);
        while self.open.front() == Some(&PositionState::Done) {
            self.open.pop_front();
            self.base += 1;
        }
        true
    }

    /// Urgency of the next report.
    pub fn owes(&self) -> Owes {
        match (self.dirty, self.fresh.is_empty()) {
            (false, true) => Owes::Nothing,
            _ if self.hurry || self.fresh_count >= WAITING_OUTCOMES => Owes::Now,
            (_, false) => Owes::Outcomes,
            (true, true) => Owes::Receipts,
        }
    }

    /// Returns the next report, if there is anything to report.
    pub fn take_report(&mut self) -> Option<Report> {
        if self.owes() == Owes::Nothing {
            return None;
        }
        self.dirty = false;
        self.hurry = false;
        self.fresh_count = 0;
        let fresh = std::mem::take(&mut self.fresh_failed);
        let failed = self.failed.iter().skip(self.failed.len() - fresh).copied().collect();
        Some(Report { received: self.received, settled: std::mem::take(&mut self.fresh), failed })
    }

    /// Returns the state for a handover to another program. Pending reports are left out, because [`Inbox::on_hello`] rebuilds them.
    pub(crate) fn pack(&self) -> pb::InboxState {
        let Self { received, base, open, open_count: _, fresh: _, fresh_count: _, failed, fresh_failed: _, dirty: _, hurry: _, greeted: _ } =
            self;
        let place = |place: &PositionState| match place {
            PositionState::Done => 0,
            PositionState::Open => 1,
            PositionState::Awaited => 2,
        };
        let places = open.iter().map(place).collect::<Vec<u8>>().into();
        pb::InboxState { received: *received, first: *base, places, failed: failed.iter().copied().collect(), ..Default::default() }
    }

    /// Restores the state after a handover. Call [`Inbox::on_hello`] before using it. `None`: the state is invalid.
    pub(crate) fn unpack(state: &pb::InboxState) -> Option<Self> {
        let place = |place: &u8| match place {
            0 => Some(PositionState::Done),
            1 => Some(PositionState::Open),
            2 => Some(PositionState::Awaited),
            _ => None,
        };
        let open = state.places.iter().map(place).collect::<Option<VecDeque<PositionState>>>()?;
        // `first` is 0 in an inbox that has not received anything.
        let behind = state.first.max(1).checked_add(open.len() as u64)?;
        (state.received.checked_add(1)? == behind).then(|| Self {
            received: state.received,
            base: state.first,
            open_count: open.iter().filter(|place| **place != PositionState::Done).count() as u64,
            open,
            failed: state.failed.iter().copied().collect(),
            greeted: true,
            ..Self::default()
        })
    }
}

/// Decodes the items of a batch with their flags, and the position after the batch. With `first` = 0 the items have no positions.
fn decode(first: Position, items: &Bytes) -> Result<(Vec<(Received, u8)>, Position), DecodeError> {
    let mut taken = Vec::new();
    let mut r = Reader::new(items);
    let mut position = first;
    while !r.is_empty() {
        let len = usize::try_from(r.u32("length")?).map_err(|_| DecodeError::Range("length"))?;
        let kind = r.u8("kind")?;
        let flags = r.u8("flags")?;
        let bucket = r.u16("bucket")?;
        let gap = r.u16("gap")?;
        let body = items.slice_ref(r.take(len, "body")?);
        let step = if kind == KIND_GAP { u64::from(gap) } else { 1 };
        if kind != KIND_GAP {
            let kind = Kind::from_u8(kind).ok_or(DecodeError::Range("kind"))?;
            let bucket = Bucket::from_index(bucket).ok_or(DecodeError::Range("bucket"))?;
            taken.push((Received { position, kind, replay: flags & FLAG_REPLAY != 0, bucket, body }, flags));
        }
        if first != 0 {
            position = position.checked_add(step).ok_or(DecodeError::Range("position"))?;
        }
    }
    Ok((taken, position))
}

/// Adds a position to a list of ranges. Extends the last range if possible.
fn push_range(ranges: &mut Vec<(Position, u64)>, position: Position) {
    match ranges.last_mut() {
        Some((first, count)) if *first + *count == position => *count += 1,
        _ => ranges.push((position, 1)),
    }
}
