//! Keeps the messages that a user has missed. These are the messages that had no RECVACK when the user's last connection of level master ended, or
//! when its app was suspended (`docs/protocol/webhooks.md` §4).
//!
//! They are reported to the backend if the user does not come back soon. A client that comes back reads them itself. If this process crashes, they
//! are not reported, but stay in the history.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use hashbrown::HashMap;
use wk_link::item::{Body as _, Deliver, Receivers};
use wk_types::MessageId;

use crate::limits::{LEFT_BYTES_MAX, LEFT_FOR_MS};

/// Message id, and the Deliver of the message.
pub type Missed = (MessageId, Bytes);

/// Missed messages of one user, in order.
#[derive(Debug, Default)]
struct Away {
    /// Time at which they are reported to the backend. 0: not set yet. Unit: monotonic ms.
    due_ms: u64,
    missed: Vec<Missed>,
}

/// Users who may come back.
#[derive(Debug, Default)]
pub struct Left {
    users: HashMap<Arc<str>, Away>,
    bytes: usize,
}

impl Left {
    /// Notes the messages that a user has missed when the last connection of level master ended.
    pub fn add(&mut self, uid: &Arc<str>, missed: impl Iterator<Item = Missed>) {
        for (id, deliver) in missed {
            let away = self.users.entry(Arc::clone(uid)).or_default();
            // Two devices of the user may have ended together, with the same messages.
            if away.missed.iter().all(|known| known.0 != id) {
                self.bytes += deliver.len();
                away.missed.push((id, deliver));
            }
        }
    }

    /// Makes the next [`Left::due`] return the missed messages of this user, without waiting for the user to reconnect.
    pub fn is_asleep(&mut self, uid: &str, now_ms: u64) {
        if let Some(away) = self.users.get_mut(uid) {
            away.due_ms = now_ms.max(1);
        }
    }

    /// Drops the missed messages of a user who has an active connection of level master again.
    pub fn is_back(&mut self, uid: &str) {
        if let Some(away) = self.users.remove(uid) {
            self.forget(&away);
        }
    }

    /// Takes the users who have been away for long enough. Above [`LEFT_BYTES_MAX`], takes all.
    pub fn due(&mut self, now_ms: u64) -> Vec<(Arc<str>, Vec<Missed>)> {
        let full = self.bytes > LEFT_BYTES_MAX;
        for away in self.users.values_mut().filter(|away| away.due_ms == 0) {
            away.due_ms = now_ms.saturating_add(LEFT_FOR_MS);
        }
        let due: Vec<_> = self.users.extract_if(|_, away| full || away.due_ms <= now_ms).collect();
        due.iter().for_each(|(_, away)| self.forget(away));
        due.into_iter().map(|(uid, away)| (uid, away.missed)).collect()
    }

    /// True when no user has missed messages.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    fn forget(&mut self, away: &Away) {
        self.bytes -= away.missed.iter().map(|(_, deliver)| deliver.len()).sum::<usize>();
    }
}

/// Copies a Deliver for one receiver. The original is a slice of a large shared buffer, and would keep that whole buffer allocated.
pub fn of_one(deliver: &[u8], uid: &str) -> Option<Bytes> {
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
    fn users_who_stay_away_are_told_once() {
        let mut left = Left::default();
        let ann = Arc::from("ann");
        let ben = Arc::from("ben");
        let message = |id| (id, Bytes::from_static(b"hello"));
        left.add(&ann, [message(1), message(2)].into_iter());
        left.add(&ann, [message(2), message(3)].into_iter());
        left.add(&ben, [message(1)].into_iter());
        left.add(&Arc::from("eve"), std::iter::empty());
        assert!(left.due(100).is_empty());
        left.is_back("ben");
        assert!(left.due(99 + LEFT_FOR_MS).is_empty());
        let due = left.due(100 + LEFT_FOR_MS);
        assert_eq!(due, [(ann, vec![message(1), message(2), message(3)])]);
        assert!(left.is_empty() && left.bytes == 0);
    }

    #[test]
    fn too_many_are_told_at_once() {
        let mut left = Left::default();
        let half = Bytes::from(vec![0; LEFT_BYTES_MAX / 2 + 1]);
        left.add(&Arc::from("ann"), [(1, half.clone())].into_iter());
        assert!(left.due(1).is_empty());
        left.add(&Arc::from("ben"), [(1, half)].into_iter());
        assert_eq!((left.due(1).len(), left.bytes), (2, 0));
    }
}
