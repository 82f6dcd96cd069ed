//! Copies notices to the spool when their workers have kept them for too long, and deletes their rows afterwards.
//!
//! The notices stay in memory, and are sent meanwhile. So no request waits for a write.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use wk_journal::spool::{RowPosition, SpoolItem, split_into_rows};
use wk_link::Kind;

use super::{Action, CallState, NoticeQueue, Phase};
use crate::limits::UNSPOOLED_BYTES_MAX;
use crate::webhook::notices::requests::{Notice, NoticeLocation};
use crate::webhook::notices::store::NewRow;
use crate::webhook::notices::{SPILL_DELAY, UnsettledNotice};

/// A sent notice is settled at the latest this long after its arrival. After a second, its worker would spool it.
const SETTLE_DELAY_MAX: Duration = Duration::from_millis(600);

#[derive(Default)]
pub(super) struct SpoolWriter {
    pub(super) write: CallState,
    pub(super) delete: CallState,
    /// Arrival of the oldest notice that only its worker keeps. The value may be too early.
    oldest_arrival: Option<Instant>,
    /// Size of the notices that have arrived during the write in flight. Unit: bytes.
    arrived_bytes: usize,
    /// Sent `user.onlinestatus` events that are settled when the rows of earlier ones are deleted. After a crash these
    /// rows are sent again, and the backend would keep an outdated status unless the later events follow.
    sent: VecDeque<UnsettledNotice>,
}

impl SpoolWriter {
    pub(super) fn on_arrival(&mut self, notice: &UnsettledNotice) {
        self.oldest_arrival.get_or_insert(notice.received_at);
        if self.write == CallState::InFlight {
            self.arrived_bytes += notice.body.len();
        }
    }
}

impl NoticeQueue {
    /// False: no further notice may arrive before the write in flight has ended.
    pub(in super::super) fn accepts_notices(&self) -> bool {
        self.writer.arrived_bytes < UNSPOOLED_BYTES_MAX.get()
    }

    /// Handles the end of a write. `Err`: it has failed, but these rows may exist. They are deleted, because their
    /// events could otherwise be sent again after newer ones.
    pub(in super::super) fn on_written(&mut self, outcome: Result<(), &[RowPosition]>, now: Instant) {
        self.writer.write = CallState::after(outcome.is_ok(), now);
        self.writer.arrived_bytes = 0;
        let mut written = Vec::new();
        for notice in self.unsettled_notices().into_iter().flatten() {
            notice.location.update(|location| match location {
                NoticeLocation::Writing(unsettled, position) if outcome.is_ok() => {
                    written.push((unsettled, position));
                    NoticeLocation::Spool(position)
                }
                NoticeLocation::Writing(unsettled, _) => NoticeLocation::Worker(unsettled),
                unchanged => unchanged,
            });
        }
        for (unsettled, position) in written {
            self.rows.add_notices(position, 1);
            self.actions.push(Action::Settle(unsettled));
        }
        self.rows.end_write(|position| outcome.err().is_none_or(|uncertain| uncertain.contains(&position)));
        if outcome.is_err() {
            self.writer.oldest_arrival = Some(now);
            self.drop_above_memory_limit();
        }
    }

    pub(in super::super) fn on_deleted(&mut self, positions: Vec<RowPosition>, is_ok: bool, now: Instant) {
        self.writer.delete = CallState::after(is_ok, now);
        self.rows.end_delete(positions, is_ok);
    }

    /// Releases a notice that the endpoint has received, or should not receive any more.
    pub(super) fn finish(&mut self, notice: Notice) {
        match notice.location {
            NoticeLocation::Worker(unsettled) if notice.kind == Kind::Online => self.writer.sent.push_back(unsettled),
            NoticeLocation::Worker(unsettled) | NoticeLocation::Writing(unsettled, _) => {
                self.actions.push(Action::Settle(unsettled));
            }
            NoticeLocation::Spool(position) => self.rows.finish_notice(position),
        }
    }

    /// Writes all unsettled notices if the oldest one is due. Otherwise returns when it will be.
    pub(super) fn start_write(&mut self, now: Instant, new_row: impl Fn() -> RowPosition) -> Option<Instant> {
        if self.writer.write != CallState::Idle {
            return None;
        }
        let delay = if self.phase == Phase::Flushing { Duration::ZERO } else { SPILL_DELAY };
        let due_at = self.writer.oldest_arrival? + delay;
        if due_at > now {
            return Some(due_at);
        }
        let groups = self.unsettled_notices();
        let arrivals = groups.iter().flatten().filter_map(|notice| match &notice.location {
            NoticeLocation::Worker(unsettled) => Some(unsettled.received_at),
            _ => None,
        });
        let oldest_arrival = arrivals.min();
        if oldest_arrival.is_none_or(|arrival| arrival + delay > now) {
            self.writer.oldest_arrival = oldest_arrival;
            return oldest_arrival.map(|arrival| arrival + delay);
        }
        // Deferred notices get their own rows, because they leave memory by whole rows.
        let rows: Vec<NewRow> = groups.into_iter().flat_map(|notices| assign_rows(notices, &new_row)).collect();
        rows.iter().for_each(|(position, _)| self.rows.set_writing(*position));
        self.actions.push(Action::WriteRows(rows));
        self.writer.write = CallState::InFlight;
        self.writer.oldest_arrival = None;
        None
    }

    pub(super) fn start_delete(&mut self) {
        let positions = if self.writer.delete == CallState::Idle { self.rows.take_to_delete() } else { Vec::new() };
        if !positions.is_empty() {
            self.writer.delete = CallState::InFlight;
            self.actions.push(Action::DeleteRows(positions));
        }
    }

    /// Settles the notices in [`SpoolWriter::sent`]. Returns the deadline of the first one that has to wait.
    pub(super) fn settle_sent(&mut self, now: Instant) -> Option<Instant> {
        let may_have_old_rows = self.writer.write == CallState::InFlight || self.writer.delete != CallState::Idle;
        loop {
            let deadline = self.writer.sent.front()?.received_at + SETTLE_DELAY_MAX;
            if may_have_old_rows && deadline > now {
                return Some(deadline);
            }
            self.actions.extend(self.writer.sent.pop_front().map(Action::Settle));
        }
    }

    /// The notices that workers still keep, in order: those that can be sent, and the deferred ones.
    fn unsettled_notices(&mut self) -> [Vec<&mut Notice>; 2] {
        let is_unsettled = |notice: &&mut Notice| !matches!(notice.location, NoticeLocation::Spool(_));
        let abandoned = self.dead_letters.units.iter_mut().flat_map(|unit| &mut unit.notices);
        let active = self.batches.notices_mut().chain(abandoned).chain(self.waiting.iter_mut());
        let mut active: Vec<_> = active.filter(is_unsettled).collect();
        active.sort_unstable_by_key(|notice| notice.seq);
        [active, self.reader.deferred().into_iter().flatten().filter(is_unsettled).collect()]
    }

    /// Forgets the oldest deferred notices that could not be written. They are not settled, so their workers keep them.
    fn drop_above_memory_limit(&mut self) {
        let Some(deferred) = self.reader.deferred() else { return };
        let first = deferred.partition_point(|notice| notice.location.row().is_some());
        let mut bytes = 0;
        let is_above_limit = |notice: &Notice| {
            bytes += notice.size;
            bytes > UNSPOOLED_BYTES_MAX.get()
        };
        let Some(last) = deferred.range(first..).rposition(is_above_limit) else { return };
        deferred.drain(first..=first + last);
    }
}

/// Divides notices into rows, and marks them as being written.
fn assign_rows(notices: Vec<&mut Notice>, new_row: impl Fn() -> RowPosition) -> Vec<NewRow> {
    let items: Vec<SpoolItem> = notices.iter().map(|notice| (notice.kind, notice.body.clone())).collect();
    let rows: Vec<NewRow> = split_into_rows(&items).into_iter().map(|items| (new_row(), items.to_vec())).collect();
    let positions = rows.iter().flat_map(|(position, items)| std::iter::repeat_n(*position, items.len()));
    for (notice, position) in notices.into_iter().zip(positions) {
        notice.location.update(|location| match location {
            NoticeLocation::Worker(unsettled) => NoticeLocation::Writing(unsettled, position),
            unchanged => unchanged,
        });
    }
    rows
}
