//! Takes back messages whose deadline passes while their receiver is away. They are certainly not stored, so their
//! clients can be told without waiting for the receiver.

use wk_os::clock::millis;
use wk_types::limits::SEND_DEADLINE;

use super::LinkSet;
use crate::outbox::Outgoing;

impl LinkSet {
    /// Removes the messages that no receiver has seen within [`SEND_DEADLINE`]. Returns each with its token. The
    /// done callback is not called for them.
    #[must_use]
    pub fn take_expired_sends(&self, now_ms: u64) -> Vec<(Outgoing, u64)> {
        let accepted_until_ms = now_ms.saturating_sub(millis(SEND_DEADLINE));
        let mut expired = Vec::new();
        for link in self.shared.routing.read().links.values() {
            let removed = link.outbox.lock().take_unsent_messages(accepted_until_ms);
            expired.extend(removed.into_iter().map(|(item, completion)| (item, completion.token())));
        }
        if !expired.is_empty() {
            self.shared.notify_item_done();
        }
        expired
    }
}
