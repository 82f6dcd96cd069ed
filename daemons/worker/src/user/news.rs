//! Tells the backend which users go online or offline, in order. A new connection is reported only after the [`Roll`] has written it to disk. The
//! roll is the file of reported connections. A connection is removed from it when the report of its end has reached the backend or is stored.

use std::collections::VecDeque;
use std::sync::Arc;

use slab::Slab;
use wk_link::Kind;
use wk_link::item::{self, Encoder};
use wk_types::ConnId;

use super::handle::Change;
use super::roll::{Roll, Seen};
use crate::notices::Notices;
use crate::origin::{Now, Origin};

/// Top bit of a token, set for reports of closed connections. All other tokens encode an [`Origin`].
const END: u64 = 1 << 63;

/// Report that has not been sent yet.
#[derive(Debug)]
struct Held {
    seen: Seen,
    online: bool,
    left: (u32, u32),
    /// The report is sent when [`Roll::written`] has reached this number.
    after: u64,
    token: u64,
}

/// Reports to the backend.
#[derive(Debug)]
pub struct News {
    notices: Notices,
    /// Connections that were reported to the backend.
    pub roll: Roll,
    held: VecDeque<Held>,
    /// Reports of closed connections that are in flight, each with the item that waits for it.
    ends: Slab<(ConnId, Option<Origin>)>,
}

impl News {
    pub fn new(notices: Notices, roll: Roll) -> Self {
        Self { notices, roll, held: VecDeque::new(), ends: Slab::new() }
    }

    /// Queues the report of a connection that was opened or closed. When the backend has the report, [`News::done`] returns the item `done`.
    pub fn tell(&mut self, change: Change<'_>, done: Option<Origin>) {
        let Change { conn, uid, flag, online, left } = change;
        let (after, token) = if online {
            (self.roll.came(conn, flag, uid), done.map_or(0, Origin::token))
        } else {
            (0, END | u64::try_from(self.ends.insert((conn, done))).unwrap_or(0))
        };
        self.held.push_back(Held { seen: Seen { conn, flag, uid: Arc::clone(uid) }, online, left, after, token });
    }

    /// Sends the reports whose connections are on disk.
    pub fn flush(&mut self, encoder: &mut Encoder, now: Now) {
        while self.held.front().is_some_and(|held| held.after <= self.roll.written())
            && let Some(Held { seen, online, left: (same_flag, total), token, .. }) = self.held.pop_front()
        {
            let behind_ms = self.notices.behind_ms();
            let x = item::Online { conn: seen.conn, online, device_flag: seen.flag, same_flag, total, behind_ms, uid: &seen.uid };
            self.notices.tell(Kind::Online, encoder.encode(&x), token, now.mono_ms);
        }
    }

    /// Handles the token of a report that the backend has, or that is stored. Returns the item that waited for it.
    pub fn done(&mut self, token: u64) -> Option<Origin> {
        if token & END == 0 {
            return Origin::from_token(token);
        }
        let (conn, done) = self.ends.try_remove(usize::try_from(token & !END).ok()?)?;
        self.roll.went(conn);
        done
    }

    /// Stores reports that the api has not settled in time.
    pub fn tick(&mut self, now: Now) {
        self.notices.tick(now.mono_ms);
    }

    /// Number of reports that have not reached the backend and are not stored, plus one if a write is in progress.
    pub fn owed(&self) -> usize {
        self.held.len() + self.notices.owed() + usize::from(self.roll.is_writing())
    }
}
