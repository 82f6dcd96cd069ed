//! Connections that this worker reported to the backend before a restart. If no gateway has such a connection any more, it ended while the worker was
//! not running. Its end is reported to the backend before a new connection is accepted. So a user who has reconnected is not reported offline after
//! the new login.

use hashbrown::HashSet;
use wk_link::item::Closed;
use wk_types::ConnId;

use super::cache::Session;
use super::handle::{Out, Users};
use super::roll::Seen;
use crate::gateways::Life;
use crate::origin::Now;

/// State of these connections.
#[derive(Debug, Default)]
pub struct Past {
    /// Connections that may still be open.
    seen: Vec<Seen>,
    /// Connections whose end was reported. Their gateway may report it once more.
    told: HashSet<ConnId>,
}

impl Past {
    /// Handles the end of a connection that is not known. Returns true if it has to be reported to the backend. `replay`: before a restart, this
    /// worker may have forgotten the connection without reporting its end.
    pub(super) fn ends(&mut self, conn: ConnId, replay: bool) -> bool {
        if let Some(at) = self.seen.iter().position(|seen| seen.conn == conn) {
            self.seen.swap_remove(at);
            return true;
        }
        replay && !self.told.remove(&conn)
    }
}

impl Users {
    /// Sets the connections that were reported to the backend before the restart.
    pub fn remember(&mut self, seen: Vec<Seen>) {
        self.past.seen = seen;
    }

    /// Drops connections of users that other workers own.
    pub fn keep_past(&mut self, owned: impl Fn(&str) -> bool, out: &mut impl Out) {
        for other in self.past.seen.extract_if(.., |seen| !owned(&seen.uid)) {
            out.forget(other.conn);
        }
    }

    /// Reports the connections that have ended, once the sessions of every live gateway are known.
    pub(super) fn end_past(&mut self, now: Now, out: &mut impl Out) {
        if self.past.seen.is_empty() || !self.gateways.complete() {
            return;
        }
        for seen in std::mem::take(&mut self.past.seen) {
            if self.presence.get(seen.conn).is_none() {
                let closed = Closed { conn: seen.conn, uid: &seen.uid, device_flag: seen.flag };
                self.tell(&Session::gone(&closed, Life::default()), false, None, now, out);
                self.past.told.insert(seen.conn);
            }
        }
    }
}
