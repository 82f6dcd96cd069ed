//! Tells the backend which messages users have missed: their last connection of level master has ended, or its app was
//! suspended (`docs/reference/webhook-protocol.md` §4).

use wk_link::item::{self, Audience, Body as _};
use wk_telemetry::report_broken_invariant;
use wk_types::DeviceLevel;

use super::{Output, PushWorker};
use crate::limits::SUSPEND_SCAN_INTERVAL_MS;
use crate::push::recv::RecvTemplate;
use crate::push::sessions::{Conn, Presence};
use crate::types::Now;

impl PushWorker {
    pub(super) fn on_conn_closed(&mut self, mut conn: Conn) {
        if conn.device_level == DeviceLevel::MASTER && !self.has_active_master(&conn.uid) {
            self.missed.add(&conn.uid, conn.unacked.take_missed());
        }
    }

    /// Handles a connection that another worker takes over. That worker does not know its unacknowledged messages, so
    /// with `webhook.offlineAfter` they are reported now. This may cause a notice for a message whose RECVACK is on its
    /// way, but loses none.
    pub(super) fn on_conn_released(&mut self, mut conn: Conn) {
        if self.policy.suspend_after_ms.is_some() {
            self.missed.add(&conn.uid, conn.unacked.take_missed());
            self.missed.expire_now(&conn.uid, 0);
        }
    }

    pub(super) fn has_active_master(&self, uid: &str) -> bool {
        self.sessions.presence(&self.sessions.user_conns(uid)) == Presence::OnlineMaster
    }

    /// Finds connections that have not acknowledged a message for `webhook.offlineAfter`. Phones keep the connection of
    /// a suspended app open.
    pub(super) fn detect_suspended(&mut self, now: Now) {
        let Some(suspend_after_ms) = self.policy.suspend_after_ms else { return };
        if now.mono_ms < self.next_suspend_scan_ms {
            return;
        }
        let period_ms = SUSPEND_SCAN_INTERVAL_MS.min(suspend_after_ms / 5);
        let was_paused = now.mono_ms > self.next_suspend_scan_ms.saturating_add(period_ms);
        self.next_suspend_scan_ms = now.mono_ms.saturating_add(period_ms);
        // If this process itself was paused, RECVACKs may be waiting to be read, so check later.
        if was_paused {
            return;
        }
        let Self { unacked_conns, sessions, .. } = self;
        let mut suspended = Vec::new();
        for id in unacked_conns {
            let Some(conn) = sessions.get_mut(*id) else { continue };
            if conn
                .unacked
                .oldest_reportable_ms()
                .is_some_and(|sent_ms| now.mono_ms >= sent_ms.saturating_add(suspend_after_ms))
            {
                conn.suspended = true;
                suspended.push((conn.uid.clone(), conn.unacked.take_missed_while_suspended().collect::<Vec<_>>()));
            }
        }
        for (uid, missed) in suspended {
            // If another device of the user is active, it may have the messages. If that device does not acknowledge
            // them either, a later scan finds it.
            if !self.has_active_master(&uid) {
                self.missed.add(&uid, missed.into_iter());
                self.missed.expire_now(&uid, now.mono_ms);
            }
        }
    }

    /// Reports the missed messages of users who did not come back in time. Returns true if there were any.
    pub fn report_missed(&mut self, now: Now, output: &mut impl Output) -> bool {
        // Wait until the sessions of all gateways are known, because a user may be back on one of them.
        let due = if self.missed.is_empty() || !self.gateways.has_all_snapshots() {
            Vec::new()
        } else {
            self.missed.take_due(now.mono_ms)
        };
        for (uid, missed) in &due {
            let (count, list) = item::Receivers::encode_list([&**uid]);
            for (_, body) in missed {
                let Ok(deliver) = item::Deliver::decode(body) else {
                    report_broken_invariant("a missed Deliver can be decoded");
                    continue;
                };
                // Skip streamed messages that are not complete yet. Their offline receivers are reported when the text
                // is complete.
                if deliver.audience == Audience::StreamStart {
                    continue;
                }
                output.notify_offline(
                    &RecvTemplate::new(&deliver).offline_notice(item::Receivers::new(count, &list)),
                    None,
                    now,
                );
                self.counts.missed += 1;
            }
        }
        !due.is_empty()
    }
}
