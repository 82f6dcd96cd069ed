//! Latest sessions that the server ended, for operators. An app tells its user only that the session is over, not why.

use std::collections::VecDeque;

use wk_proto::worker::v1::{Logout, LogoutCause};

use super::cache::Session;
use crate::limits::LOGOUTS_MAX;

/// Latest ended sessions. Above [`LOGOUTS_MAX`], the oldest one is dropped.
#[derive(Debug, Default)]
pub struct LogoutLog(VecDeque<Logout>);

impl LogoutLog {
    /// Records a session that is being ended.
    pub fn record(&mut self, session: &Session, cause: LogoutCause, now_ms: i64) {
        if self.0.len() >= LOGOUTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Logout {
            uid: session.uid.to_string(),
            device_flag: session.device_flag.0.into(),
            cause: cause.into(),
            at_ms: now_ms,
        });
    }

    /// Latest entries of a user, newest first.
    #[must_use]
    pub fn latest(&self, uid: &str, limit: usize) -> Vec<Logout> {
        self.0.iter().rev().filter(|logout| logout.uid == uid).take(limit).cloned().collect()
    }
}
