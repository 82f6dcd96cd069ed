//! Keeps the messages that a user has missed. These are the messages that had no RECVACK when the user's last
//! connection of level master ended, or when its app was suspended (`docs/reference/webhook-protocol.md` §4).
//!
//! They are reported to the backend if the user does not come back soon. A client that comes back reads them itself. If
//! this process crashes, they are not reported, but stay in the history.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use wk_link::item::{Body as _, Deliver, Receivers};
use wk_types::MessageId;

use crate::limits::{MISSED_BYTES_MAX, RECONNECT_GRACE_MS};

/// Message id, and the Deliver of the message.
pub type MissedMessage = (MessageId, Bytes);

/// Missed messages of one user, in order.
#[derive(Debug, Default)]
struct OfflineUser {
    /// Time at which they are reported to the backend. 0: not set yet. Unit: monotonic ms.
    due_ms: u64,
    messages: Vec<MissedMessage>,
}

/// Users who may come back.
#[derive(Debug, Default)]
pub struct MissedMessages {
    users: HashMap<Arc<str>, OfflineUser>,
    bytes: usize,
}

impl MissedMessages {
    /// Records the messages that a user has missed when the last connection of level master ended.
    pub fn add(&mut self, uid: &Arc<str>, missed: impl Iterator<Item = MissedMessage>) {
        for (id, deliver) in missed {
            let user = self.users.entry(Arc::clone(uid)).or_default();
            // Two devices of the user may have ended together, with the same messages.
            if user.messages.iter().all(|existing| existing.0 != id) {
                self.bytes += deliver.len();
                user.messages.push((id, deliver));
            }
        }
    }

    /// Makes the next [`MissedMessages::take_due`] return the missed messages of this user, without waiting for the
    /// user to reconnect.
    pub fn expire_now(&mut self, uid: &str, now_ms: u64) {
        if let Some(user) = self.users.get_mut(uid) {
            user.due_ms = now_ms.max(1);
        }
    }

    /// Drops the missed messages of a user who has an active connection of level master again.
    pub fn cancel(&mut self, uid: &str) {
        if let Some(user) = self.users.remove(uid) {
            self.release_bytes(&user);
        }
    }

    /// Takes the users who have been offline for long enough. Above [`MISSED_BYTES_MAX`], takes all.
    pub fn take_due(&mut self, now_ms: u64) -> Vec<(Arc<str>, Vec<MissedMessage>)> {
        let full = self.bytes > MISSED_BYTES_MAX.get();
        for user in self.users.values_mut().filter(|user| user.due_ms == 0) {
            user.due_ms = now_ms.saturating_add(RECONNECT_GRACE_MS);
        }
        let due: Vec<_> = self.users.extract_if(|_, user| full || user.due_ms <= now_ms).collect();
        for (_, user) in &due {
            self.release_bytes(user);
        }
        due.into_iter().map(|(uid, user)| (uid, user.messages)).collect()
    }

    /// True when no user has missed messages.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    /// Frees the memory that a wave of disconnects has left.
    pub fn shrink(&mut self) {
        self.users.shrink_to(2 * self.users.len());
    }

    fn release_bytes(&mut self, user: &OfflineUser) {
        self.bytes -= user.messages.iter().map(|(_, deliver)| deliver.len()).sum::<usize>();
    }
}

/// Copies a Deliver for one receiver. The original is a slice of a large shared buffer, and would keep that whole
/// buffer allocated.
pub fn copy_for_receiver(deliver: &[u8], uid: &str) -> Option<Bytes> {
    let (count, list) = Receivers::encode_list([uid]);
    let deliver = Deliver { receivers: Receivers::new(count, &list), ..Deliver::decode(deliver).ok()? };
    let mut encoded = BytesMut::new();
    deliver.encode(&mut encoded);
    Some(Bytes::copy_from_slice(&encoded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offline_users_are_reported_once_after_grace_period() {
        let mut missed = MissedMessages::default();
        let ann = Arc::from("ann");
        let ben = Arc::from("ben");
        let message = |id| (id, Bytes::from_static(b"hello"));
        missed.add(&ann, [message(1), message(2)].into_iter());
        missed.add(&ann, [message(2), message(3)].into_iter());
        missed.add(&ben, [message(1)].into_iter());
        missed.add(&Arc::from("eve"), std::iter::empty());
        assert!(missed.take_due(100).is_empty());
        missed.cancel("ben");
        assert!(missed.take_due(99 + RECONNECT_GRACE_MS).is_empty());
        let due = missed.take_due(100 + RECONNECT_GRACE_MS);
        assert_eq!(due, [(ann, vec![message(1), message(2), message(3)])]);
        assert!(missed.is_empty());
        assert_eq!(missed.bytes, 0);
    }

    #[test]
    fn all_are_reported_at_once_over_byte_limit() {
        let mut missed = MissedMessages::default();
        let half = Bytes::from(vec![0; MISSED_BYTES_MAX.get() / 2 + 1]);
        missed.add(&Arc::from("ann"), [(1, half.clone())].into_iter());
        assert!(missed.take_due(1).is_empty());
        missed.add(&Arc::from("ben"), [(1, half)].into_iter());
        assert_eq!((missed.take_due(1).len(), missed.bytes), (2, 0));
    }

    #[test]
    fn shrink_frees_users_who_came_back() {
        let mut missed = MissedMessages::default();
        missed.add(&Arc::from("ann"), [(1, Bytes::new())].into_iter());
        missed.cancel("ann");
        missed.shrink();
        assert_eq!(missed.users.capacity(), 0);
    }
}
