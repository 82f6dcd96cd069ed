//! Tells the backend which messages users have missed: their last connection of level master has ended, or its app was suspended
//! (`docs/protocol/webhooks.md` §4).

use wk_link::item::{self, Body as _};
use wk_types::DeviceLevel;

use super::{Out, Push};
use crate::limits::ASLEEP_SCAN_MS;
use crate::origin::Now;
use crate::push::cache::{Conn, Standing};
use crate::push::recv::Common;

impl Push {
    pub(super) fn ended(&mut self, mut conn: Conn) {
        if conn.level == DeviceLevel::MASTER && !self.has_master(&conn.uid) {
            self.left.add(&conn.uid, conn.unacked.missed());
        }
    }

    /// Handles a connection that another worker takes over. That worker does not know its unacknowledged messages, so with `webhook.offlineAfter` they
    /// are reported now. This may cause a notice for a message whose RECVACK is on its way, but loses none.
    pub(super) fn released(&mut self, mut conn: Conn) {
        if self.policy.asleep_ms.is_some() {
            self.left.add(&conn.uid, conn.unacked.missed());
            self.left.is_asleep(&conn.uid, 0);
        }
    }

    pub(super) fn has_master(&self, uid: &str) -> bool {
        self.sessions.standing(&self.sessions.of(uid)) == Standing::OnlineMaster
    }

    /// Finds connections that have not acknowledged a message for `webhook.offlineAfter`. Phones keep the connection of a suspended app open.
    pub(super) fn find_asleep(&mut self, now: Now) {
        let Some(asleep_ms) = self.policy.asleep_ms.filter(|_| now.mono_ms >= self.next_look_ms) else { return };
        let period_ms = ASLEEP_SCAN_MS.min(asleep_ms / 5);
        let stood_still = now.mono_ms > self.next_look_ms.saturating_add(period_ms);
        self.next_look_ms = now.mono_ms.saturating_add(period_ms);
        // If this process itself was paused, RECVACKs may be waiting to be read, so check later.
        if stood_still {
            return;
        }
        let Self { scan, sessions, .. } = self;
        let mut found = Vec::new();
        for id in scan {
            let Some(conn) = sessions.index(*id).and_then(|i| sessions.at(i)) else { continue };
            if conn.unacked.may_be_missed_since().is_some_and(|sent_ms| now.mono_ms >= sent_ms.saturating_add(asleep_ms)) {
                conn.asleep = true;
                found.push((conn.uid.clone(), conn.unacked.missed().collect::<Vec<_>>()));
            }
        }
        for (uid, missed) in found {
            // If another device of the user is active, it may have the messages. If that device does not acknowledge them either, a later scan finds
            // it.
            if !self.has_master(&uid) {
                self.left.add(&uid, missed.into_iter());
                self.left.is_asleep(&uid, now.mono_ms);
            }
        }
    }

    /// Reports the missed messages of users who did not come back in time. Returns true if there were any.
    pub fn tell_missed(&mut self, now: Now, out: &mut impl Out) -> bool {
        // Wait until the sessions of all gateways are known, because a user may be back on one of them.
        let due = if self.left.is_empty() || !self.gateways.complete() { Vec::new() } else { self.left.due(now.mono_ms) };
        for (uid, missed) in &due {
            let (count, list) = item::Receivers::encode_list([&**uid]);
            // Skip streamed messages that are not complete yet. Their offline receivers are reported when the text is complete.
            let delivers = missed.iter().filter_map(|(_, body)| item::Deliver::decode(body).ok());
            for deliver in delivers.filter(|deliver| deliver.sender_conn != item::Deliver::GROWS) {
                out.offline(&Common::new(&deliver).offline(item::Receivers::new(count, &list)), 0, now);
                self.counts.missed += 1;
            }
        }
        !due.is_empty()
    }
}
