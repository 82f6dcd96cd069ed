//! Tells the backend which users go online or offline, in order. A new connection is reported only after the
//! [`OnlineFile`] has written it to disk. A connection is removed from that file when the report of its end has reached
//! the backend or is stored.

use std::collections::VecDeque;
use std::sync::Arc;

use slab::Slab;
use wk_link::Kind;
use wk_link::item::{self, Encoder};
use wk_telemetry::report_broken_invariant;

use super::handler::PresenceChange;
use super::online_file::{OnlineEntry, OnlineFile};
use super::online_replica::OnlineReplica;
use crate::limits::ONLINE_REPORTS_PENDING_MAX;
use crate::notices::{NoticeSender, UNUSED_TOKEN};
use crate::types::{Now, SettleToken};

/// Token of an item that the user pool sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UserToken {
    /// This received item waits for it.
    Item(SettleToken),
    /// It reports a closed connection. The number is an index into `OnlineReporter::closes_in_flight`.
    CloseReport(usize),
}

impl UserToken {
    /// Never set in a [`SettleToken`].
    const CLOSE_REPORT_BIT: u64 = 1 << 63;

    fn to_raw(self) -> u64 {
        match self {
            Self::Item(settle_token) => settle_token.to_raw(),
            Self::CloseReport(index) => Self::CLOSE_REPORT_BIT | index as u64,
        }
    }

    /// Decodes a token that a link has returned. `None`: nothing waits for the item.
    pub fn from_raw(raw: u64) -> Option<Self> {
        match raw {
            UNUSED_TOKEN => None,
            _ if raw & Self::CLOSE_REPORT_BIT == 0 => SettleToken::from_raw(raw).map(Self::Item),
            _ => usize::try_from(raw & !Self::CLOSE_REPORT_BIT).ok().map(Self::CloseReport),
        }
    }
}

/// Report that has not been sent yet.
#[derive(Debug)]
struct QueuedReport {
    entry: OnlineEntry,
    online: bool,
    conn_counts: (u32, u32),
    /// The report is sent when [`OnlineFile::written_seq`] has reached this number.
    required_seq: u64,
    token: Option<UserToken>,
}

/// Reports to the backend.
#[derive(Debug)]
pub struct OnlineReporter {
    notices: NoticeSender,
    /// Connections that were reported to the backend.
    pub file: OnlineFile,
    /// `None`: there are no other nodes.
    pub replica: Option<OnlineReplica>,
    queue: VecDeque<QueuedReport>,
    /// Reports of closed connections that are in flight, each with the item that waits for it.
    closes_in_flight: Slab<(OnlineEntry, Option<SettleToken>)>,
}

impl OnlineReporter {
    pub fn new(notices: NoticeSender, file: OnlineFile) -> Self {
        Self { notices, file, replica: None, queue: VecDeque::new(), closes_in_flight: Slab::new() }
    }

    /// Begins to copy the connections to the cluster, unless that has begun already.
    pub fn enable_replica(&mut self) -> &mut OnlineReplica {
        self.replica.get_or_insert_with(|| {
            let mut replica = OnlineReplica::default();
            for entry in self.file.entries() {
                replica.record(entry, true);
            }
            replica
        })
    }

    /// Records a connection whose end has to be reported. Returns the result of [`OnlineFile::insert`].
    pub fn track(&mut self, entry: &OnlineEntry) -> u64 {
        if let Some(replica) = &mut self.replica
            && !self.file.contains(entry.conn)
        {
            replica.record(entry.clone(), true);
        }
        self.file.insert(entry.conn, entry.device_flag, &entry.uid)
    }

    /// Queues the report of a connection that was opened or closed. When the backend has the report,
    /// its [`UserToken`] leads to `settle_token`.
    pub fn enqueue(&mut self, change: PresenceChange<'_>, settle_token: Option<SettleToken>) {
        let PresenceChange { conn, uid, device_flag, online, conn_counts } = change;
        let entry = OnlineEntry { conn, device_flag, uid: Arc::clone(uid) };
        let (required_seq, token) = if online {
            (self.track(&entry), settle_token.map(UserToken::Item))
        } else {
            let index = self.closes_in_flight.insert((entry.clone(), settle_token));
            (0, Some(UserToken::CloseReport(index)))
        };
        self.queue.push_back(QueuedReport { entry, online, conn_counts, required_seq, token });
    }

    /// Sends the reports whose connections are on disk. The crash of a gateway ends all its connections at once, so
    /// only as many are in flight as can wait for the spool.
    pub fn flush(&mut self, encoder: &mut Encoder, now: Now) {
        while self.queue.front().is_some_and(|report| report.required_seq <= self.file.written_seq())
            && self.notices.pending_count() < ONLINE_REPORTS_PENDING_MAX
            && let Some(QueuedReport {
                entry, online, conn_counts: (device_conn_count, total_conn_count), token, ..
            }) = self.queue.pop_front()
        {
            let last_spooled_ms = self.notices.take_last_spooled_ms();
            let notice = item::OnlineNotice {
                conn: entry.conn,
                online,
                device_flag: entry.device_flag,
                device_conn_count,
                total_conn_count,
                last_spooled_ms,
                uid: &entry.uid,
            };
            self.notices.send(Kind::Online, encoder.encode(&notice), token.map_or(0, UserToken::to_raw), now.mono_ms);
        }
    }

    /// Handles the report of a closed connection that the backend has, or that is stored. Returns the item that waited
    /// for it.
    pub fn on_close_reported(&mut self, index: usize) -> Option<SettleToken> {
        let Some((entry, settle_token)) = self.closes_in_flight.try_remove(index) else {
            report_broken_invariant("the report of a closed connection is settled once");
            return None;
        };
        self.file.remove(entry.conn);
        if let Some(replica) = &mut self.replica {
            replica.record(entry, false);
        }
        settle_token
    }

    /// Stores reports that the api has not settled in time.
    pub fn tick(&mut self, now: Now) {
        self.notices.tick(now.mono_ms);
    }

    /// Number of reports whose tokens are not returned yet, plus one if a write is in progress.
    pub fn pending_count(&self) -> usize {
        let is_writing = self.file.is_writing() || self.replica.as_ref().is_some_and(OnlineReplica::is_in_flight);
        self.queue.len() + self.notices.pending_count() + usize::from(is_writing)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;
    use wk_config::events::USER_ONLINE_STATUS;
    use wk_link::sender::{OnDone, OnLost};
    use wk_link::{LinkHooks, LinkSet, LinkSetConfig};
    use wk_rpc::{NodeTableWatch, Table};
    use wk_types::{ConnId, Daemon, DeviceFlag};

    use super::*;
    use crate::limits::{NOTICE_HOLD_MS, NOTICE_SETTLE_TIMEOUT_MS};
    use crate::metrics::UserMetrics;
    use crate::notices::NoticeFile;

    /// Links to an api that is down.
    fn start_links(on_lost: OnLost) -> LinkSet {
        let hooks = LinkHooks {
            preamble: None,
            on_done: Arc::new(|_| {}),
            on_refused: None,
            on_lost: Some(on_lost),
            quarantine: None,
            on_poison: Arc::new(|_| {}),
        };
        let config = LinkSetConfig::new(Daemon::Api, "worker.user@0".parse().unwrap(), 1);
        let table = NodeTableWatch::from_channel(watch::channel(Arc::new(Table::default())).1);
        LinkSet::start(config, table, hooks, &TaskTracker::new(), CancellationToken::new())
    }

    #[tokio::test]
    async fn reports_of_many_ended_connections_are_kept_while_nothing_can_be_stored() {
        let done_count = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&done_count);
        let on_done: OnDone = Arc::new(move |tokens| {
            counter.fetch_add(tokens.len(), Ordering::Relaxed);
        });
        let dir = tempfile::tempdir().unwrap();
        let file = NoticeFile::new(dir.path().into(), USER_ONLINE_STATUS, 1);
        let metrics = UserMetrics::register(&wk_telemetry::Metrics::new()).notices;
        // The task does not run, so nothing is stored.
        let (notices, _spooler) =
            NoticeSender::new(start_links, USER_ONLINE_STATUS, Vec::new(), file, metrics.clone(), on_done);
        let mut reporter = OnlineReporter::new(notices, OnlineFile::open(dir.path().join("online")).0);
        let uid = Arc::from("ann");
        let device_flag = DeviceFlag(0);
        for conn in (0..=ONLINE_REPORTS_PENDING_MAX as u64).map(ConnId) {
            reporter.enqueue(PresenceChange { conn, uid: &uid, device_flag, online: false, conn_counts: (0, 0) }, None);
        }
        let mut encoder = Encoder::default();
        reporter.flush(&mut encoder, Now { mono_ms: 0, unix_ms: 0 });
        let later = Now { mono_ms: NOTICE_SETTLE_TIMEOUT_MS, unix_ms: 0 };
        reporter.tick(later);
        assert_eq!(done_count.load(Ordering::Relaxed), 0);
        assert_eq!(reporter.queue.len(), 1);

        let after_hold = Now { mono_ms: later.mono_ms + NOTICE_HOLD_MS, unix_ms: 0 };
        reporter.tick(after_hold);
        assert_eq!(done_count.load(Ordering::Relaxed), ONLINE_REPORTS_PENDING_MAX);
        assert_eq!(metrics.waiting.get(), i64::try_from(ONLINE_REPORTS_PENDING_MAX).unwrap());
        reporter.flush(&mut encoder, after_hold);
        assert!(reporter.queue.is_empty(), "logins would wait for the spool");
    }
}
