//! Makes the last `user.onlinestatus` event of each user agree with the user's connections.
//!
//! An old event can follow newer ones. A worker and the api may both have it, a row may be read late or twice, and
//! users move between workers. So the last accepted event of each user is compared with the present connections. If
//! they differ twice in a row, and no further event has come, the endpoint gets one with the present counts.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use wk_journal::spool::RowPosition;
use wk_link::Kind;
use wk_link::item::{Body as _, Encoder, OnlineNotice};
use wk_proto::worker::v1::OnlineConn;
use wk_types::{ConnId, DeviceFlag};

use super::{Action, CallState, NoticeQueue};
use crate::limits::UNVERIFIED_USERS_MAX;
use crate::webhook::notices::UnsettledNotice;
use crate::webhook::notices::requests::Notice;
use crate::webhook::notices::store::PresentConns;

/// Pause between two comparisons. The event of a change that the first one has seen arrives meanwhile.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(2);

/// Last accepted events that are not verified yet.
#[derive(Default)]
pub(super) struct LastEvents {
    by_key: HashMap<u64, LastEvent>,
    call: CallState,
}

struct LastEvent {
    body: Bytes,
    /// Row of the user's last event from the spool. It is kept, so that the next process compares if this one ends.
    row: Option<RowPosition>,
    /// The call in flight asks for this user, and has begun after the event was accepted.
    is_requested: bool,
    has_differed: bool,
}

impl LastEvents {
    pub(super) fn is_full(&self) -> bool {
        self.by_key.len() >= UNVERIFIED_USERS_MAX.get()
    }
}

impl NoticeQueue {
    /// Handles the present connections of the requested users.
    pub(in super::super) fn on_conns(&mut self, answer: &PresentConns, now: Instant) {
        self.last_events.call = CallState::RetryAt(now + COMPARISON_INTERVAL);
        let mut by_uid: HashMap<&str, Vec<&OnlineConn>> = HashMap::new();
        for conn in &answer.conns {
            by_uid.entry(&conn.uid).or_default().push(conn);
        }
        let mut encoder = Encoder::default();
        let mut verified = Vec::new();
        let mut corrections = Vec::new();
        for (key, last) in &mut self.last_events.by_key {
            if !last.is_requested || self.waiting.has_key(*key) {
                continue;
            }
            let Ok(event) = OnlineNotice::decode(&last.body) else { continue };
            if answer.unanswered.contains(event.uid) {
                continue;
            }
            let present = present_state(event, by_uid.get(event.uid).map_or(&[][..], Vec::as_slice));
            if present == event {
                verified.push(*key);
            } else if last.has_differed {
                last.body = encoder.encode(&OnlineNotice { last_spooled_ms: 0, ..present });
                last.has_differed = false;
                corrections.push(last.body.clone());
            } else {
                last.has_differed = true;
            }
        }
        for key in verified {
            if let Some(LastEvent { row: Some(row), .. }) = self.last_events.by_key.remove(&key) {
                self.rows.finish_notice(row);
            }
        }
        for body in corrections {
            let worker_name = String::new();
            let settle = Box::new(|| {});
            self.on_notice(UnsettledNotice { kind: Kind::Online, body, worker_name, received_at: now, settle }, now);
        }
    }

    /// Call it before the notice is finished.
    pub(super) fn record_accepted(&mut self, notice: &Notice) {
        if notice.kind != Kind::Online {
            return;
        }
        let mut row = self.last_events.by_key.get(&notice.ordering_key).and_then(|last| last.row);
        if notice.is_from_spool
            && let Some(position) = notice.location.row()
        {
            self.rows.add_notices(position, 1);
            if let Some(previous) = row.replace(position) {
                self.rows.finish_notice(previous);
            }
        }
        // The body is a part of a larger buffer, which it must not keep in memory.
        let body = Bytes::copy_from_slice(&notice.body);
        let last = LastEvent { body, row, is_requested: false, has_differed: false };
        self.last_events.by_key.insert(notice.ordering_key, last);
    }

    /// Starts a comparison if one is due. Otherwise returns when it will be.
    pub(super) fn start_comparison(&mut self, now: Instant) -> Option<Instant> {
        // Unread rows may have later events of the same users.
        let has_backlog = self.reader.deferred().is_some();
        if self.last_events.by_key.is_empty() || has_backlog && !self.last_events.is_full() {
            return None;
        }
        let due_at = self.last_events.call.expire(now);
        if self.last_events.call != CallState::Idle {
            return due_at;
        }
        let mut uids = Vec::new();
        for (key, last) in &mut self.last_events.by_key {
            last.is_requested = !self.waiting.has_key(*key);
            if last.is_requested
                && let Ok(event) = OnlineNotice::decode(&last.body)
            {
                uids.push(event.uid.to_owned());
            }
        }
        self.last_events.call = CallState::InFlight;
        self.actions.push(Action::ReadConns(uids));
        None
    }
}

/// Returns the event with the present state of its connection, and with the present counts. If a closed connection has
/// counted too few others, returns the opening of one of these instead, for backends that read only `online`.
fn present_state<'a>(mut event: OnlineNotice<'a>, conns: &[&OnlineConn]) -> OnlineNotice<'a> {
    let count = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
    if !event.online
        && event.total_conn_count < count(conns.len())
        && let Some(open) = conns.last()
    {
        event.conn = ConnId(open.conn);
        event.device_flag = u8::try_from(open.device_flag).map_or(event.device_flag, DeviceFlag);
    }
    let same_flag = conns.iter().filter(|conn| conn.device_flag == u32::from(event.device_flag.0));
    OnlineNotice {
        online: conns.iter().any(|conn| conn.conn == event.conn.0),
        device_conn_count: count(same_flag.count()),
        total_conn_count: count(conns.len()),
        ..event
    }
}
