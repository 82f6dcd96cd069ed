//! Keeps the demo sessions in a file, so that each is removed in time, even after restarts.
//!
//! While this process replaces the previous one, both may write the file. So each change is made under a lock and on
//! the current content of the file. A session that is not in memory is looked up in the file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use wk_os::file::{self, MODE_DEFAULT};
use wk_telemetry::{Damaged, OkOrReport as _};

use crate::limits::{
    DEMO_RATE_WINDOW, DEMO_SESSION_TTL_S, DEMO_SESSIONS_MAX, DEMO_VISITOR_SESSIONS_MAX, DEMO_WINDOW_REQUESTS_MAX,
};

/// The sessions, by their ids.
#[derive(Debug)]
pub(super) struct Sessions {
    file: PathBuf,
    /// Never held during disk I/O.
    by_id: Mutex<BTreeMap<String, Session>>,
}

#[derive(Debug, Clone, Copy)]
struct Session {
    /// Time of creation. Unit: s since 1970.
    created_at_s: i64,
    /// Key by which the sessions of one visitor are counted. It is not in the file, so it is lost on a restart.
    visitor: Option<IpAddr>,
    /// Start of the current window, and number of requests in it.
    rate_window: Option<(Instant, u32)>,
}

/// Reason why no session was added.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddError {
    /// The limit for all sessions is reached.
    #[error("there are {DEMO_SESSIONS_MAX} sessions")]
    TotalLimit,
    /// The limit for this visitor is reached.
    #[error("the visitor has {DEMO_VISITOR_SESSIONS_MAX} sessions")]
    VisitorLimit,
    /// The file cannot be written.
    #[error("the list of sessions cannot be written")]
    Write(#[from] io::Error),
}

/// Key by which the sessions of one visitor are counted: an IPv4 address, or an IPv6 network of the size that a
/// household gets (/56). `None`: many visitors may share the address, for example behind a proxy that does not name its
/// clients, or the bridge of a container.
pub(super) fn visitor_key(addr: IpAddr) -> Option<IpAddr> {
    match addr.to_canonical() {
        IpAddr::V4(v4) if v4.is_loopback() || v4.is_private() || v4.is_link_local() || v4.is_unspecified() => None,
        IpAddr::V4(v4) => Some(v4.into()),
        IpAddr::V6(v6)
            if v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local() || v6.is_unspecified() =>
        {
            None
        }
        IpAddr::V6(v6) => {
            let network = v6.to_bits() & (u128::MAX << (128 - 56));
            Some(IpAddr::V6(network.into()))
        }
    }
}

impl Sessions {
    /// Opens the sessions in the file.
    pub(super) fn open(dir: &Path) -> Self {
        let sessions = Self { file: dir.join("demo.sessions"), by_id: Mutex::default() };
        sessions.reload();
        sessions
    }

    /// Adds sessions that another process has written to the file.
    fn reload(&self) {
        match self.read_file() {
            Ok(stored) => merge_stored(&mut self.by_id.lock(), stored),
            Err(err) => {
                tracing::warn!(%err, file = %self.file.display(),
                    "cannot read the demo sessions: users of expired sessions might not be deleted")
            }
        }
    }

    /// Adds a session. It is on disk before its users are created.
    ///
    /// # Errors
    /// [`AddError`]
    pub(super) fn add(&self, id: &str, visitor: Option<IpAddr>, now_s: i64) -> Result<(), AddError> {
        let added = self.update(|sessions| {
            if sessions.len() >= DEMO_SESSIONS_MAX {
                return Err(AddError::TotalLimit);
            }
            if visitor.is_some()
                && sessions.values().filter(|session| session.visitor == visitor).count() >= DEMO_VISITOR_SESSIONS_MAX
            {
                return Err(AddError::VisitorLimit);
            }
            sessions.insert(id.to_owned(), Session { created_at_s: now_s, visitor, rate_window: None });
            Ok(())
        });
        added.unwrap_or_else(|err| {
            self.by_id.lock().remove(id);
            Err(err.into())
        })
    }

    /// Expires a session whose creation has failed. No visitor has received it, but some of its users may exist.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn expire(&self, id: &str) -> io::Result<()> {
        self.update(|sessions| sessions.get_mut(id).into_iter().for_each(|session| session.created_at_s = 0))
    }

    /// Removes a session after its users were removed.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn remove(&self, id: &str) -> io::Result<()> {
        self.update(|sessions| {
            sessions.remove(id);
        })
    }

    /// Returns the expired sessions.
    pub(super) fn expired(&self, now_s: i64) -> Vec<String> {
        let sessions = self.by_id.lock();
        sessions
            .iter()
            .filter(|(_, session)| now_s >= session.created_at_s + DEMO_SESSION_TTL_S)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Counts a request of a session. `None`: the session does not exist, `false`: it has made too many requests.
    pub(super) fn count_request(&self, id: &str, now: Instant) -> Option<bool> {
        if !self.by_id.lock().contains_key(id) {
            self.reload();
        }
        let mut sessions = self.by_id.lock();
        let rate_window = &mut sessions.get_mut(id)?.rate_window;
        let (since, count) =
            rate_window.filter(|(since, _)| now.duration_since(*since) < DEMO_RATE_WINDOW).unwrap_or((now, 0));
        *rate_window = Some((since, count.saturating_add(1)));
        Some(count < DEMO_WINDOW_REQUESTS_MAX)
    }

    /// Changes the list in memory and in the file. After an error the change may be in memory only.
    fn update<T>(&self, mutate: impl FnOnce(&mut BTreeMap<String, Session>) -> T) -> io::Result<T> {
        if let Some(dir) = self.file.parent() {
            fs::create_dir_all(dir)?;
        }
        // The lock is a separate file, which is never replaced. It is released when this function returns or the
        // process dies.
        let lock = File::create(self.file.with_extension("lock"))?;
        lock.lock()?;
        let stored = self.read_file()?;
        let (result, text) = {
            let mut sessions = self.by_id.lock();
            merge_stored(&mut sessions, stored);
            let result = mutate(&mut sessions);
            (
                result,
                sessions.iter().map(|(id, session)| format!("{id} {}\n", session.created_at_s)).collect::<String>(),
            )
        };
        file::replace(&self.file, MODE_DEFAULT, text)?;
        Ok(result)
    }

    /// Reads the ids with their creation times. Invalid lines are skipped.
    fn read_file(&self) -> io::Result<Vec<(String, i64)>> {
        let text = match fs::read_to_string(&self.file) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        Ok(text.lines().filter_map(|line| self.parse_line(line)).collect())
    }

    fn parse_line(&self, line: &str) -> Option<(String, i64)> {
        let (id, created_at) = line.split_once(' ').unwrap_or_default();
        Some((id.to_owned(), created_at.parse::<i64>().ok_or_report(Damaged::File, self.file.display())?))
    }
}

/// Merges the sessions from the file into `sessions`. Sessions that are missing in the file stay in memory. The other
/// process removes only expired sessions, so this process will remove them too at its next cleanup.
fn merge_stored(sessions: &mut BTreeMap<String, Session>, stored: Vec<(String, i64)>) {
    for (id, created_at_s) in stored {
        sessions.entry(id).or_insert(Session { created_at_s, visitor: None, rate_window: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_survive_restart_until_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let sessions = Sessions::open(dir.path());
        sessions.add("a", None, 1000).unwrap();
        sessions.add("b", None, 2000).unwrap();
        let sessions = Sessions::open(dir.path());
        assert!(sessions.expired(1000 + DEMO_SESSION_TTL_S - 1).is_empty());
        assert_eq!(sessions.expired(1000 + DEMO_SESSION_TTL_S), ["a"]);
        sessions.remove("a").unwrap();
        sessions.add("c", None, 2000).unwrap();
        sessions.expire("c").unwrap();
        let sessions = Sessions::open(dir.path());
        assert_eq!(sessions.expired(DEMO_SESSION_TTL_S), ["c"]);
        assert_eq!(
            (sessions.count_request("a", Instant::now()), sessions.count_request("b", Instant::now())),
            (None, Some(true))
        );
    }

    #[test]
    fn two_processes_share_the_file_without_losing_sessions() {
        let dir = tempfile::tempdir().unwrap();
        let old = Sessions::open(dir.path());
        let new = Sessions::open(dir.path());
        old.add("late", None, 1).unwrap();
        assert_eq!(
            new.count_request("late", Instant::now()),
            Some(true),
            "the new process sees a session that the old one added"
        );
        new.add("first", None, 2).unwrap();
        old.remove("late").unwrap();
        let next = Sessions::open(dir.path());
        assert_eq!(
            (next.count_request("first", Instant::now()), next.count_request("late", Instant::now())),
            (Some(true), None)
        );
        std::thread::scope(|scope| {
            for (sessions, name) in [(&old, "old"), (&new, "new")] {
                scope.spawn(move || (0..20).for_each(|n| sessions.add(&format!("{name}{n}"), None, 3).unwrap()));
            }
        });
        assert_eq!(
            Sessions::open(dir.path()).expired(i64::MAX).iter().filter(|id| id.starts_with(['o', 'n'])).count(),
            40
        );
    }

    #[test]
    fn session_count_and_request_rate_are_limited() {
        let dir = tempfile::tempdir().unwrap();
        let sessions = Sessions::open(dir.path());
        let heavy_visitor = visitor_key([203, 0, 113, 7].into());
        for i in 0..DEMO_VISITOR_SESSIONS_MAX {
            sessions.add(&i.to_string(), heavy_visitor, 0).unwrap();
        }
        assert!(matches!(sessions.add("one more", heavy_visitor, 0), Err(AddError::VisitorLimit)));
        for i in DEMO_VISITOR_SESSIONS_MAX..DEMO_SESSIONS_MAX {
            sessions.add(&i.to_string(), None, 0).unwrap();
        }
        assert!(matches!(sessions.add("one more", None, 0), Err(AddError::TotalLimit)));
        let now = Instant::now();
        assert_eq!(
            (0..=DEMO_WINDOW_REQUESTS_MAX).filter(|_| sessions.count_request("1", now) == Some(true)).count(),
            DEMO_WINDOW_REQUESTS_MAX as usize
        );
        assert_eq!(sessions.count_request("1", now + DEMO_RATE_WINDOW), Some(true));
    }

    #[test]
    fn visitor_key_groups_ipv6_by_56_and_skips_private_addresses() {
        let key_of =
            |text: &str| visitor_key(text.parse().unwrap()).map(|network| network.to_string()).unwrap_or_default();
        for (addr, network) in [
            ("203.0.113.7", "203.0.113.7"),
            ("::ffff:203.0.113.7", "203.0.113.7"),
            ("2001:db8:1:2f0a::1", "2001:db8:1:2f00::"),
            ("2001:db8:1:2fff:1:2:3:4", "2001:db8:1:2f00::"),
            ("2001:db8:1:3000::1", "2001:db8:1:3000::"),
        ] {
            assert_eq!(key_of(addr), network, "{addr}");
        }
        for shared in
            ["127.0.0.1", "::1", "0.0.0.0", "172.17.0.1", "10.1.2.3", "fd00::1", "fe80::1", "::ffff:192.168.0.9"]
        {
            assert_eq!(key_of(shared), "", "{shared}");
        }
    }
}
