//! Limits the unanswered messages of each user.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use crate::limits::USER_PENDING_MAX;

/// Counts for its user until it is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    _user: Arc<()>,
}

#[derive(Debug, Default)]
pub(crate) struct Slots(HashMap<String, User>);

#[derive(Debug, Default)]
struct User {
    slots: Weak<()>,
    /// Whether the user has been told about the limit since the last accepted message.
    is_notified: bool,
}

#[derive(Debug)]
pub(crate) enum Admission {
    Accept(Slot),
    /// The limit is reached. This slot is for telling the user.
    Notify(Slot),
    Ignore,
}

impl Slots {
    pub(crate) fn acquire(&mut self, uid: &str) -> Admission {
        self.0.retain(|_, user| user.slots.strong_count() > 0);
        let user = self.0.entry(uid.to_owned()).or_default();
        let is_full = user.slots.strong_count() >= USER_PENDING_MAX;
        let shared = user.slots.upgrade().unwrap_or_default();
        user.slots = Arc::downgrade(&shared);
        match (is_full, std::mem::replace(&mut user.is_notified, is_full)) {
            (false, _) => Admission::Accept(Slot { _user: shared }),
            (true, false) => Admission::Notify(Slot { _user: shared }),
            (true, true) => Admission::Ignore,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_over_the_limit_is_told_once() {
        let mut slots = Slots::default();
        let mut held: Vec<_> = (0..USER_PENDING_MAX).map(|_| slots.acquire("eve")).collect();
        assert!(held.iter().all(|admission| matches!(admission, Admission::Accept(_))));
        assert!(matches!(slots.acquire("eve"), Admission::Notify(_)));
        assert!(matches!(slots.acquire("eve"), Admission::Ignore));
        assert!(matches!(slots.acquire("ann"), Admission::Accept(_)));
        held.pop();
        assert!(matches!(slots.acquire("eve"), Admission::Accept(_)));
        assert_eq!(slots.0.len(), 1);
    }
}
