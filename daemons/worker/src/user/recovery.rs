//! Connections that were reported to the backend before a restart of this worker, or by a worker of a lost node. If no
//! gateway has such a connection any more, its end is reported. After a restart, that happens before a new connection
//! is accepted. So a user who has reconnected is not reported offline after the new login.

use hashbrown::HashSet;
use wk_link::item::ConnClosed;
use wk_link::routes::BucketSet;
use wk_types::{Bucket, ConnId};

use super::cache::Session;
use super::handler::{Output, UserWorker};
use super::online_file::OnlineEntry;
use crate::gateways::GatewayIncarnation;
use crate::limits::INHERITED_CLOSES_MS;
use crate::types::Now;

/// State of these connections.
#[derive(Debug, Default)]
pub struct Recovery {
    /// Connections that may still be open.
    unconfirmed: Vec<OnlineEntry>,
    /// Connections whose end was reported. Their gateway may report it once more.
    reported_closed: HashSet<ConnId>,
    /// Buckets of the last move, and the time until which [`Recovery::is_inherited`] is true for them. Unit:
    /// monotonic ms.
    inherited: Option<(BucketSet, u64)>,
}

impl Recovery {
    /// True when the previous owner may have reported connections of this user that ended before this worker got the
    /// sessions.
    pub(super) fn is_inherited(&self, uid: &str, now: Now) -> bool {
        self.inherited
            .as_ref()
            .is_some_and(|(buckets, until_ms)| now.mono_ms < *until_ms && buckets.contains(Bucket::for_key(uid)))
    }

    /// Handles the end of a connection that is not known. Returns true if it has to be reported to the backend.
    /// `replay`: before a restart, this worker may have forgotten the connection without reporting its end.
    pub(super) fn should_report_close(&mut self, conn: ConnId, replay: bool) -> bool {
        if let Some(index) = self.unconfirmed.iter().position(|entry| entry.conn == conn) {
            self.unconfirmed.swap_remove(index);
            return true;
        }
        replay && !self.reported_closed.remove(&conn)
    }
}

impl UserWorker {
    /// Sets the connections that were reported to the backend before the restart.
    pub fn restore_online_conns(&mut self, conns: Vec<OnlineEntry>) {
        self.recovery.unconfirmed = conns;
    }

    /// Adds connections that an earlier owner has reported to the backend, and reports those that have ended.
    pub fn inherit_online_conns(&mut self, conns: Vec<OnlineEntry>, now: Now, output: &mut impl Output) {
        self.recovery.unconfirmed.extend(conns);
        self.finish_recovery(now, output);
    }

    /// Records the buckets that are moving, or have just moved.
    pub fn inherit_buckets(&mut self, buckets: BucketSet, now: Now) {
        if !buckets.is_empty() {
            self.recovery.inherited = Some((buckets, now.mono_ms.saturating_add(INHERITED_CLOSES_MS)));
        }
    }

    /// Drops connections of users that other workers own.
    pub fn drop_unowned_restored_conns(&mut self, is_owned: impl Fn(&str) -> bool, output: &mut impl Output) {
        for unowned in self.recovery.unconfirmed.extract_if(.., |entry| !is_owned(&entry.uid)) {
            output.forget_conn(unowned.conn);
        }
    }

    /// Reports the connections that have ended, once the sessions of every live gateway are known.
    pub(super) fn finish_recovery(&mut self, now: Now, output: &mut impl Output) {
        if self.recovery.unconfirmed.is_empty() || !self.gateways.has_all_snapshots() {
            return;
        }
        for entry in std::mem::take(&mut self.recovery.unconfirmed) {
            if self.presence.get(entry.conn).is_none() {
                let conn_closed = ConnClosed { conn: entry.conn, uid: &entry.uid, device_flag: entry.device_flag };
                self.report_presence(
                    &Session::from_closed(&conn_closed, GatewayIncarnation::default()),
                    false,
                    None,
                    now,
                    output,
                );
                self.recovery.reported_closed.insert(entry.conn);
            }
        }
    }
}
