//! Latest refused logins, for operators. Successful logins are not recorded here.

use wk_link::item::Connect;
use wk_proto::worker::v1::{Cause, RefusedLogin};
use wk_types::Reason;
use wk_types::hash::hash_payload;

use crate::limits::REFUSED_LOGINS_MAX;

/// One entry for each user, device class and cause, with a count of repetitions. Above [`REFUSED_LOGINS_MAX`], a new
/// entry replaces the one that was not repeated for the longest time.
#[derive(Debug, Default)]
pub struct RefusedLogins {
    entries: Vec<RefusedLogin>,
    /// Hashes of the users, in the order of the entries. They make the search fast, because it runs for each refused
    /// login on the thread that handles all messages.
    hashes: Vec<u64>,
}

impl RefusedLogins {
    /// Records a refused login. `detail`: see [`RefusedLogin::detail`].
    pub fn record(&mut self, connect: &Connect<'_>, reason: Reason, (cause, detail): (Cause, String), now_ms: i64) {
        let flag = u32::from(connect.device_flag.0);
        let code = u32::from(reason.0);
        let cause = i32::from(cause);
        let hash = hash_payload(connect.uid.as_bytes());
        let is_same = |entry: &RefusedLogin| {
            entry.uid == connect.uid
                && (entry.device_flag, entry.reason, entry.cause) == (flag, code, cause)
                && entry.detail == detail
        };
        if let Some((_, entry)) =
            self.hashes.iter().zip(&mut self.entries).find(|(entry_hash, entry)| **entry_hash == hash && is_same(entry))
        {
            entry.count = entry.count.saturating_add(1);
            entry.last_ms = now_ms;
            connect.peer_addr.clone_into(&mut entry.peer);
            return;
        }
        let entry = RefusedLogin {
            uid: connect.uid.to_owned(),
            device_flag: flag,
            reason: code,
            cause,
            detail,
            peer: connect.peer_addr.to_owned(),
            first_ms: now_ms,
            last_ms: now_ms,
            count: 1,
        };
        if self.entries.len() < REFUSED_LOGINS_MAX {
            self.entries.push(entry);
            self.hashes.push(hash);
        } else if let Some((entry_hash, oldest)) =
            self.hashes.iter_mut().zip(&mut self.entries).min_by_key(|(_, entry)| entry.last_ms)
        {
            (*entry_hash, *oldest) = (hash, entry);
        }
    }

    /// Latest entries, newest first. `uid`: only those of this user; empty: all.
    #[must_use]
    pub fn latest(&self, uid: &str, limit: usize) -> Vec<RefusedLogin> {
        let mut found: Vec<&RefusedLogin> =
            self.entries.iter().filter(|entry| uid.is_empty() || entry.uid == uid).collect();
        found.sort_by_key(|entry| std::cmp::Reverse(entry.last_ms));
        found.into_iter().take(limit).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use wk_types::{ConnId, DeviceFlag};

    use super::*;

    fn refuse(refused_logins: &mut RefusedLogins, uid: &str, flag: u8, now_ms: i64) {
        let connect = Connect {
            conn: ConnId(1),
            accepted_ms: 0,
            version: 5,
            json: false,
            device_flag: DeviceFlag(flag),
            client_timestamp_ms: 0,
            device_id: "d",
            uid,
            token: "secret",
            client_key: "",
            peer_addr: "192.0.2.1:7",
            token_requirement: wk_link::TokenRequirement::None,
        };
        refused_logins.record(&connect, Reason::AUTH_FAIL, (Cause::WrongToken, String::new()), now_ms);
    }

    #[test]
    fn repeated_refusals_are_counted() {
        let mut refused_logins = RefusedLogins::default();
        for (uid, flag, now_ms) in [("ann", 1, 10), ("ben", 1, 20), ("ann", 1, 30), ("ann", 2, 40)] {
            refuse(&mut refused_logins, uid, flag, now_ms);
        }
        let latest = |uid, limit| {
            refused_logins
                .latest(uid, limit)
                .iter()
                .map(|entry| (entry.device_flag, entry.count, entry.first_ms))
                .collect::<Vec<_>>()
        };
        assert_eq!(latest("ann", 9), [(2, 1, 40), (1, 2, 10)]);
        assert_eq!((latest("", 2), latest("carla", 9)), (vec![(2, 1, 40), (1, 2, 10)], vec![]));
        assert!(!format!("{refused_logins:?}").contains("secret"));
    }

    #[test]
    fn least_recent_entry_is_evicted() {
        let mut refused_logins = RefusedLogins::default();
        for index in (0..).take(REFUSED_LOGINS_MAX) {
            refuse(&mut refused_logins, &format!("u{index}"), 0, index);
        }
        refuse(&mut refused_logins, "u0", 0, 5_000);
        refuse(&mut refused_logins, "new", 0, 5_001);
        assert_eq!(refused_logins.latest("", usize::MAX).len(), REFUSED_LOGINS_MAX);
        assert_eq!((refused_logins.latest("u1", 1).len(), refused_logins.latest("u0", 1)[0].count), (0, 2));
    }
}
