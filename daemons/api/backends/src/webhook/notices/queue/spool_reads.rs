//! Reads the spool. *Pages* bring notices into memory that did not fit, or that another process has left. A periodic
//! *scan* evicts the oldest rows, and finds rows that workers have written.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use wk_journal::limits::BACKLOG_AGE_MIN;
use wk_journal::spool::{Row, RowPage, RowPosition};
use wk_link::codec::DecodeError;
use wk_os::clock::millis;
use wk_telemetry::Damaged;

use super::{Action, CallState, NoticeQueue, Now};
use crate::limits::{SPOOL_AGE_MAX, SPOOL_BYTES_MAX, SPOOL_PAGE_ROWS};
use crate::webhook::notices::requests::{Notice, NoticeLocation};

const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Interval of the scans while they are cheap and evict nothing. Rows of workers wait that long to be found.
const SHORT_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Size of a spool up to which a scan is cheap. Unit: bytes.
const SHORT_SCAN_BYTES_MAX: u64 = 1 << 20;
const SCAN_PAGE_ROWS: u32 = 500;

enum Backlog {
    /// All known notices are in memory.
    InMemory,
    /// The spool may have unread rows after `cursor`. Newer notices are `deferred`, and leave memory once they are
    /// written. `None`: the next page begins with the oldest row.
    InSpool { cursor: Option<RowPosition>, deferred: VecDeque<Notice> },
}

/// Purpose of a read.
#[derive(Clone, Copy)]
enum Read {
    Page,
    Scan,
    /// Another writer has changed the spool since the read began.
    Outdated,
}

/// Progress of a scan that needs several reads.
#[derive(Clone, Copy)]
struct Scan {
    after: Option<RowPosition>,
    /// Size of the spool without the evicted rows, and its limit. Unit: bytes.
    bytes: u64,
    bytes_max: u64,
}

pub(super) struct SpoolReader {
    backlog: Backlog,
    pub(super) call: CallState,
    last_read: Read,
    scan: Option<Scan>,
    next_scan_at: Instant,
    /// Rows from before this time have expired, as of the last read. Unit: ms since 1970.
    pub(super) expiry_cutoff_ms: u64,
}

impl SpoolReader {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            backlog: Backlog::InSpool { cursor: None, deferred: VecDeque::new() },
            call: CallState::Idle,
            last_read: Read::Page,
            scan: None,
            next_scan_at: now + SHORT_SCAN_INTERVAL,
            expiry_cutoff_ms: 0,
        }
    }

    pub(super) fn deferred(&mut self) -> Option<&mut VecDeque<Notice>> {
        match &mut self.backlog {
            Backlog::InMemory => None,
            Backlog::InSpool { deferred, .. } => Some(deferred),
        }
    }

    /// Begins with the oldest row again.
    fn rewind(&mut self) {
        let deferred = self.deferred().map(std::mem::take).unwrap_or_default();
        self.backlog = Backlog::InSpool { cursor: None, deferred };
        self.last_read = Read::Outdated;
    }
}

impl NoticeQueue {
    /// Handles the report of a worker that it has written its earlier notices to the spool itself.
    pub(in super::super) fn on_spooled_by_worker(&mut self, worker_name: &str) {
        self.remove_unsent(|notice| match &notice.location {
            NoticeLocation::Worker(unsettled) | NoticeLocation::Writing(unsettled, _) => {
                unsettled.worker_name == worker_name
            }
            NoticeLocation::Spool(_) => false,
        });
    }

    /// Handles the end of a read. `None`: it has failed.
    pub(in super::super) fn on_read(&mut self, page: Option<RowPage>, now: Now) {
        self.reader.call = CallState::after(page.is_some(), now.instant);
        let Some(page) = page else { return };
        // No row expires while the clock of this node may be wrong.
        self.reader.expiry_cutoff_ms =
            if page.clocks_differ { 0 } else { now.unix_ms.saturating_sub(millis(SPOOL_AGE_MAX)) };
        match self.reader.last_read {
            Read::Page => self.load_page(page),
            Read::Scan => self.scan_page(&page, now),
            Read::Outdated => {}
        }
    }

    pub(super) fn enqueue(&mut self, notice: Notice, now: Instant) {
        if let Some(deferred) = self.reader.deferred() {
            deferred.push_back(notice);
        } else if self.has_memory_capacity(now) {
            self.waiting.extend([notice]);
        } else {
            self.reader.backlog = Backlog::InSpool { cursor: self.rows.newest(), deferred: [notice].into() };
        }
    }

    /// Removes notices that are in no batch, after another writer has changed the spool.
    pub(super) fn remove_unsent(&mut self, is_match: impl Fn(&Notice) -> bool) -> Vec<Notice> {
        self.reader.rewind();
        let mut removed = self.waiting.remove_where(&is_match);
        if let Some(deferred) = self.reader.deferred() {
            let (matching, kept): (VecDeque<_>, _) = deferred.drain(..).partition(is_match);
            removed.extend(matching);
            *deferred = kept;
        }
        removed
    }

    pub(super) fn wants_page(&self, now: Instant) -> bool {
        matches!(self.reader.backlog, Backlog::InSpool { .. }) && self.has_memory_capacity(now)
    }

    /// Starts a read if one is needed. Otherwise returns the time of the next scan.
    pub(super) fn start_read(&mut self, now: Instant) -> Option<Instant> {
        if self.reader.call == CallState::InFlight {
            return None;
        }
        self.unload_rows();
        let (read, after, limit) = match self.reader.backlog {
            _ if self.reader.call != CallState::Idle => return None,
            _ if now >= self.reader.next_scan_at => {
                (Read::Scan, self.reader.scan.and_then(|scan| scan.after), SCAN_PAGE_ROWS)
            }
            Backlog::InSpool { cursor, .. } if self.wants_page(now) => (Read::Page, cursor, SPOOL_PAGE_ROWS),
            _ => return Some(self.reader.next_scan_at),
        };
        self.reader.call = CallState::InFlight;
        self.reader.last_read = read;
        self.actions.push(Action::ReadRows { after, limit });
        None
    }

    /// Frees the memory of deleted rows, and of deferred notices that are written. A read that began earlier might
    /// have the former and lack the latter, so none may be in flight.
    fn unload_rows(&mut self) {
        self.rows.forget_deleted();
        let Some(deferred) = self.reader.deferred() else { return };
        while let Some(Notice { location: NoticeLocation::Spool(position), .. }) = deferred.front() {
            self.rows.forget(*position);
            deferred.pop_front();
        }
    }

    fn load_page(&mut self, page: RowPage) {
        let Some(mut deferred) = self.reader.deferred().map(std::mem::take) else { return };
        let cursor = if page.has_more { page.rows.last().map(|row| row.position) } else { None };
        for row in page.rows {
            let is_reached = |notice: &Notice| notice.location.row().is_some_and(|position| position <= row.position);
            self.waiting.extend(deferred.drain(..deferred.partition_point(is_reached)));
            if !self.rows.contains(row.position) {
                self.load_row(row);
            }
        }
        if cursor.is_some() {
            self.reader.backlog = Backlog::InSpool { cursor, deferred };
        } else {
            self.waiting.extend(deferred);
            self.reader.backlog = Backlog::InMemory;
        }
    }

    fn load_row(&mut self, row: Row) {
        match row.items {
            _ if row.position.0 < self.reader.expiry_cutoff_ms => self.evict(&row),
            Ok(items) => {
                self.rows.add_notices(row.position, items.len());
                let rules = self.config.rules;
                let notice = |(kind, body)| Notice::new(kind, body, NoticeLocation::Spool(row.position), rules);
                self.waiting.extend(items.into_iter().map(notice));
            }
            Err(err) => {
                // An unknown version or kind is not damage.
                if !matches!(err, DecodeError::OutOfRange(_)) {
                    Damaged::Row.increment();
                }
                // Keep the row: another release may be able to read it.
                tracing::error!(%err, "notices in the spool cannot be read");
                self.rows.add_notices(row.position, 1);
            }
        }
    }

    /// Evicts rows that are too old, and the oldest ones above the size limit. While the disk is nearly full, each scan
    /// shrinks the spool by a tenth, but keeps rows younger than `BACKLOG_AGE_MIN`. Rows in memory are not evicted.
    fn scan_page(&mut self, page: &RowPage, now: Now) {
        let bytes_max = if now.is_disk_low { page.total_bytes / 10 * 9 } else { SPOOL_BYTES_MAX };
        let mut scan = self.reader.scan.take().unwrap_or(Scan { after: None, bytes: page.total_bytes, bytes_max });
        scan.after = if page.has_more { page.rows.last().map(|row| row.position) } else { None };
        for row in &page.rows {
            if self.rows.contains(row.position) {
                continue;
            }
            let is_backlog = row.position.0 < now.unix_ms.saturating_sub(millis(BACKLOG_AGE_MIN));
            let is_surplus = scan.bytes > SPOOL_BYTES_MAX || scan.bytes > scan.bytes_max && is_backlog;
            if !is_surplus && row.position.0 >= self.reader.expiry_cutoff_ms {
                if !matches!(self.reader.backlog, Backlog::InSpool { cursor, .. } if cursor < Some(row.position)) {
                    self.reader.rewind();
                }
                scan.after = None;
                break;
            }
            scan.bytes = scan.bytes.saturating_sub(row.bytes);
            self.evict(row);
        }
        if scan.after.is_some() {
            self.reader.scan = Some(scan);
        } else if now.is_disk_low || page.total_bytes > SHORT_SCAN_BYTES_MAX {
            self.reader.next_scan_at = now.instant + SCAN_INTERVAL;
        } else {
            self.reader.next_scan_at = now.instant + SHORT_SCAN_INTERVAL;
        }
    }

    fn evict(&mut self, row: &Row) {
        self.rows.set_finished(row.position);
        self.actions.push(Action::CountDropped(row.items.as_ref().map_or(1, Vec::len)));
    }
}
