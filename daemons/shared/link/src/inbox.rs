//! Receiving end of a link, as a state machine without I/O: it drops duplicates, tracks unsettled items, and creates
//! reports for the sender.

use std::collections::VecDeque;

use bytes::Bytes;
use wk_proto::link::v1 as pb;
use wk_types::Bucket;

use crate::codec::{DecodeError, Reader};
use crate::item::Kind;
use crate::item_header::{FLAG_AWAITED, FLAG_CONFIRM, FLAG_REPLAY, KIND_GAP};
use crate::ring::Position;

/// An item as it was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedItem {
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

/// A report is sent at once when this many items have been settled. This limits how many are processed twice if this
/// process dies before it reports.
const UNREPORTED_OUTCOMES_MAX: u64 = 8;

/// Urgency of the next report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportUrgency {
    /// There is nothing to report.
    Idle,
    /// Items were received. Their outcomes follow soon, and one report can contain both.
    Receipts,
    /// Items were settled. Until the sender gets the report, it would send them again after a restart of this process.
    Outcomes,
    /// The sender waits for the report.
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

/// Maximum number of positions that a sender can skip at once. Its ring is far smaller.
const SKIP_MAX: u64 = 1 << 24;

/// Maximum number of failed positions that are kept to be reported again. It is far above the ring size of a sender
/// (`LinkSetConfig::ring_items_max`). So the sender must already know about older failures: otherwise its ring would
/// have been too full for the later items.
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
    states: VecDeque<PositionState>,
    unsettled_count: u64,
    /// Positions settled since the last report, as ranges (first, count).
    unreported: Vec<(Position, u64)>,
    /// Number of positions in `unreported`.
    unreported_count: u64,
    /// Failed positions in the order of their failures. The sender may not know about them yet.
    failed: VecDeque<Position>,
    /// Number of positions at the end of `failed` that are new since the last report.
    unreported_failed: usize,
    /// True when `received` has changed since the last report.
    dirty: bool,
    /// True when the sender waits for the next report.
    report_now: bool,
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
    pub fn unsettled(&self) -> u64 {
        self.unsettled_count
    }

    /// Begins a stream. `first` is the oldest position that the sender still has.
    /// Settled positions from `first` on are reported again, because the last report may have been lost.
    pub fn on_hello(&mut self, first: Position) {
        self.unreported.clear();
        if self.states.is_empty() && self.received < first.saturating_sub(1) {
            self.received = first - 1;
            self.base = first;
        }
        let first = first.max(1);
        self.failed.retain(|position| *position >= first);
        self.unreported_failed = self.failed.len();
        let settled = self.base.min(self.received + 1).saturating_sub(first);
        if settled > 0 {
            self.unreported.push((first, settled));
        }
        for (position, state) in (self.base..).zip(&self.states) {
            if position >= first && *state == PositionState::Done {
                push_range(&mut self.unreported, position);
            }
        }
        (self.dirty, self.report_now) = (true, true);
    }

    /// Decodes a batch and returns the new items. Repeated ones are dropped. `wants_report` is true when the sender
    /// waits for a report.
    ///
    /// # Errors
    /// The bytes are not a valid batch. Nothing was received, and the stream must be refused.
    pub fn on_batch(
        &mut self,
        first: Position,
        items: &Bytes,
        wants_report: bool,
    ) -> Result<Vec<ReceivedItem>, DecodeError> {
        let (decoded, end) = decode(first, items)?;
        if first == 0 {
            self.has_preamble = true;
            return Ok(decoded.into_iter().map(|(item, _)| item).collect());
        }
        if end.saturating_sub(self.received) > SKIP_MAX {
            return Err(DecodeError::OutOfRange("position"));
        }
        self.report_now |= wants_report;
        let mut new_items = Vec::with_capacity(decoded.len());
        for (item, flags) in decoded {
            self.report_now |= flags & FLAG_CONFIRM != 0;
            if item.position > self.received {
                self.skip_to(item.position - 1);
                self.states.push_back(if flags & FLAG_AWAITED == 0 {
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
        self.dirty = true;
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
    /// report has become more urgent.
    pub fn settle(&mut self, position: Position) -> bool {
        let old_urgency = self.report_urgency();
        self.mark_done(position);
        self.report_urgency() > old_urgency
    }

    /// Like [`Inbox::settle`], but the report is sent at once, because the item must not be repeated after the death of
    /// this process.
    pub fn settle_urgently(&mut self, position: Position) -> bool {
        let old_urgency = self.report_urgency();
        self.report_now |= self.mark_done(position);
        self.report_urgency() > old_urgency
    }

    /// Like [`Inbox::settle`], but reports the item as failed.
    pub fn fail(&mut self, position: Position) -> bool {
        let old_urgency = self.report_urgency();
        if !self.mark_done(position) {
            return false;
        }
        if self.failed.len() == FAILED_MAX {
            self.failed.pop_front();
        }
        self.failed.push_back(position);
        self.unreported_failed = (self.unreported_failed + 1).min(FAILED_MAX);
        self.report_urgency() > old_urgency
    }

    /// Marks an item as done. Returns false if it was done before.
    fn mark_done(&mut self, position: Position) -> bool {
        let Some(index) = position.checked_sub(self.base).and_then(|i| usize::try_from(i).ok()) else { return false };
        match self.states.get_mut(index) {
            Some(state) if *state != PositionState::Done => {
                self.report_now |= *state == PositionState::Awaited;
                *state = PositionState::Done;
            }
            _ => return false,
        }
        self.unsettled_count -= 1;
        self.unreported_count += 1;
        push_range(&mut self.unreported, position);
        while self.states.front() == Some(&PositionState::Done) {
            self.states.pop_front();
            self.base += 1;
        }
        true
    }

    /// Urgency of the next report.
    pub fn report_urgency(&self) -> ReportUrgency {
        match (self.dirty, self.unreported.is_empty()) {
            (false, true) => ReportUrgency::Idle,
            _ if self.report_now || self.unreported_count >= UNREPORTED_OUTCOMES_MAX => ReportUrgency::Immediate,
            (_, false) => ReportUrgency::Outcomes,
            (true, true) => ReportUrgency::Receipts,
        }
    }

    /// Returns the next report, if there is anything to report.
    pub fn take_report(&mut self) -> Option<Report> {
        if self.report_urgency() == ReportUrgency::Idle {
            return None;
        }
        self.dirty = false;
        self.report_now = false;
        self.unreported_count = 0;
        let unreported = std::mem::take(&mut self.unreported_failed);
        let failed = self.failed.iter().skip(self.failed.len() - unreported).copied().collect();
        Some(Report { received: self.received, settled: std::mem::take(&mut self.unreported), failed })
    }

    /// Returns the state for a handover at a reexec. Pending reports are left out, because [`Inbox::on_hello`] rebuilds
    /// them.
    pub(crate) fn pack(&self) -> pb::InboxState {
        let Self {
            received,
            base,
            states,
            unsettled_count: _,
            unreported: _,
            unreported_count: _,
            failed,
            unreported_failed: _,
            dirty: _,
            report_now: _,
            has_preamble: _,
        } = self;
        let state = |state: &PositionState| match state {
            PositionState::Done => 0,
            PositionState::Unsettled => 1,
            PositionState::Awaited => 2,
        };
        let codes = states.iter().map(state).collect::<Vec<u8>>().into();
        pb::InboxState {
            received: *received,
            first: *base,
            places: codes,
            failed: failed.iter().copied().collect(),
            ..Default::default()
        }
    }

    /// Restores the state after a handover. Call [`Inbox::on_hello`] before using it. `None`: the state is invalid.
    pub(crate) fn unpack(state: &pb::InboxState) -> Option<Self> {
        let code = |code: &u8| match code {
            0 => Some(PositionState::Done),
            1 => Some(PositionState::Unsettled),
            2 => Some(PositionState::Awaited),
            _ => None,
        };
        let states = state.places.iter().map(code).collect::<Option<VecDeque<PositionState>>>()?;
        // `first` is 0 in an inbox that has not received anything.
        let end = state.first.max(1).checked_add(states.len() as u64)?;
        (state.received.checked_add(1)? == end).then(|| Self {
            received: state.received,
            base: state.first,
            unsettled_count: states.iter().filter(|code| **code != PositionState::Done).count() as u64,
            states,
            failed: state.failed.iter().copied().collect(),
            has_preamble: true,
            ..Self::default()
        })
    }
}

/// Decodes the items of a batch with their flags, and the position after the batch. With `first` = 0 the items have no
/// positions.
fn decode(first: Position, items: &Bytes) -> Result<(Vec<(ReceivedItem, u8)>, Position), DecodeError> {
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
            decoded.push((ReceivedItem { position, kind, replay: flags & FLAG_REPLAY != 0, bucket, body }, flags));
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
