//! Keeps the demo sessions in a file, so that each is removed in time, even after restarts.
//!
//! While this process replaces the previous one, both may write the file. So each change is made under a lock and on the current content of the file.
//! A session that is not in memory is looked up in the file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;

use crate::limits::{DEMO_REQUESTS, DEMO_SESSION_S, DEMO_SESSIONS_MAX, DEMO_SESSIONS_OF_VISITOR, DEMO_WINDOW};

/// The sessions, by their ids.
#[derive(Debug)]
pub(super) struct Sessions {
    file: PathBuf,
    /// Never held during disk I/O.
    kept: Mutex<BTreeMap<String, Kept>>,
}

#[derive(Debug, Clone, Copy)]
struct Kept {
    /// Time of creation. Unit: s since 1970.
    made_s: i64,
    /// The session's [`visitor`]. It is not in the file, so it is lost on a restart.
    of: Option<IpAddr>,
    /// Start of the current window, and number of requests in it.
    spent: Option<(Instant, u32)>,
}

/// Reason why no session was added.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddError {
    /// The limit for all sessions is reached.
    #[error("there are {DEMO_SESSIONS_MAX} sessions")]
    Full,
    /// The limit for this visitor is reached.
    #[error("the visitor has {DEMO_SESSIONS_OF_VISITOR} sessions")]
    FullOfVisitor,
    /// The file cannot be written.
    #[error("the list of sessions cannot be written")]
    Write(#[from] io::Error),
}

/// Key by which the sessions of one visitor are counted: an IPv4 address, or an IPv6 network of the size that a household gets (/56). `None`: many
/// visitors may share the address, for example behind a proxy that does not name its clients, or the bridge of a container.
pub(super) fn visitor(from: IpAddr) -> Option<IpAddr> {
    match from.to_canonical() {
        IpAddr::V4(v4) => (!(v4.is_loopback() || v4.is_private() || v4.is_link_local() || v4.is_unspecified())).then_some(v4.into()),
        IpAddr::V6(v6) => {
            let network = v6.to_bits() & (u128::MAX << (128 - 56));
            (!(v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local() || v6.is_unspecified()))
                .then_some(IpAddr::V6(network.into()))
        }
    }
}

impl Sessions {
    /// Opens the sessions in the file.
    pub(super) fn open(folder: &Path) -> Self {
        let sessions = Self { file: folder.join("demo.sessions"), kept: Mutex::default() };
        sessions.look();
        sessions
    }

    /// Adds sessions that another process has written to the file.
    fn look(&self) {
        match self.read() {
            Ok(written) => join(&mut self.kept.lock(), written),
            Err(err) => {
                tracing::warn!(%err, file = %self.file.display(), "cannot read the demo sessions: users of expired sessions might not be deleted")
            }
        }
    }

    /// Adds a session. It is on disk before its users are created.
    ///
    /// # Errors
    /// [`AddError`]
    pub(super) fn add(&self, id: &str, of: Option<IpAddr>, now_s: i64) -> Result<(), AddError> {
        let added = self.change(|kept| {
            if kept.len() >= DEMO_SESSIONS_MAX {
                return Err(AddError::Full);
            }
            if of.is_some() && kept.values().filter(|kept| kept.of == of).count() >= DEMO_SESSIONS_OF_VISITOR {
                return Err(AddError::FullOfVisitor);
            }
            kept.insert(id.to_owned(), Kept { made_s: now_s, of, spent: None });
            Ok(())
        });
        added.unwrap_or_else(|err| {
            self.kept.lock().remove(id);
            Err(err.into())
        })
    }

    /// Expires a session whose creation has failed. No visitor has received it, but some of its users may exist.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn end(&self, id: &str) -> io::Result<()> {
        self.change(|kept| kept.get_mut(id).into_iter().for_each(|kept| kept.made_s = 0))
    }

    /// Removes a session after its users were removed.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn remove(&self, id: &str) -> io::Result<()> {
        self.change(|kept| {
            kept.remove(id);
        })
    }

    /// Returns the expired sessions.
    pub(super) fn over(&self, now_s: i64) -> Vec<String> {
        let kept = self.kept.lock();
        kept.iter().filter(|(_, kept)| now_s >= kept.made_s + DEMO_SESSION_S).map(|(id, _)| id.clone()).collect()
    }

    /// Counts a request of a session. `None`: the session does not exist, `false`: it has made too many requests.
    pub(super) fn spend(&self, id: &str, now: Instant) -> Option<bool> {
        if !self.kept.lock().contains_key(id) {
            self.look();
        }
        let mut kept = self.kept.lock();
        let spent = &mut kept.get_mut(id)?.spent;
        let (since, count) = spent.filter(|(since, _)| now.duration_since(*since) < DEMO_WINDOW).unwrap_or((now, 0));
        *spent = Some((since, count.saturating_add(1)));
        Some(count < DEMO_REQUESTS)
    }

    /// Changes the list in memory and in the file. After an error the change may be in memory only.
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Kept>) -> T) -> io::Result<T> {
        if let Some(folder) = self.file.parent() {
            fs::create_dir_all(folder)?;
        }
        // The lock is a separate file, which is never replaced. It is released when this function returns or the process dies.
        let lock = File::create(self.file.with_extension("lock"))?;
        lock.lock()?;
        let written = self.read()?;
        let (changed, text) = {
            let mut kept = self.kept.lock();
            join(&mut kept, written);
            let changed = change(&mut kept);
            (changed, kept.iter().map(|(id, kept)| format!("{id} {}\n", kept.made_s)).collect::<String>())
        };
        let new = self.file.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(new, &self.file)?;
        Ok(changed)
    }

    /// Reads the ids with their creation times. Invalid lines are ignored.
    fn read(&self) -> io::Result<Vec<(String, i64)>> {
        let text = match fs::read_to_string(&self.file) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let line = |line: &str| line.split_once(' ').and_then(|(id, made)| Some((id.to_owned(), made.parse().ok()?)));
        Ok(text.lines().filter_map(line).collect())
    }
}

/// Merges the sessions from the file into `kept`. Sessions that are missing in the file stay in `kept`. The other process removes only expired
/// sessions, so this process will remove them too at its next cleanup.
fn join(kept: &mut BTreeMap<String, Kept>, written: Vec<(String, i64)>) {
    for (id, made_s) in written {
        kept.entry(id).or_insert(Kept { made_s, of: None, spent: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_outlive_restarts_until_their_time_is_over() {
        let folder = tempfile::tempdir().unwrap();
        let sessions = Sessions::open(folder.path());
        sessions.add("a", None, 1000).unwrap();
        sessions.add("b", None, 2000).unwrap();
        let sessions = Sessions::open(folder.path());
        assert!(sessions.over(1000 + DEMO_SESSION_S - 1).is_empty());
        assert_eq!(sessions.over(1000 + DEMO_SESSION_S), ["a"]);
        sessions.remove("a").unwrap();
        sessions.add("c", None, 2000).unwrap();
        sessions.end("c").unwrap();
        let sessions = Sessions::open(folder.path());
        assert_eq!(sessions.over(DEMO_SESSION_S), ["c"]);
        assert_eq!((sessions.spend("a", Instant::now()), sessions.spend("b", Instant::now())), (None, Some(true)));
    }

    #[test]
    fn two_processes_keep_what_each_has_handed_out() {
        let folder = tempfile::tempdir().unwrap();
        let (old, new) = (Sessions::open(folder.path()), Sessions::open(folder.path()));
        old.add("late", None, 1).unwrap();
        assert_eq!(new.spend("late", Instant::now()), Some(true), "the new process finds it");
        new.add("first", None, 2).unwrap();
        old.remove("late").unwrap();
        let next = Sessions::open(folder.path());
        assert_eq!((next.spend("first", Instant::now()), next.spend("late", Instant::now())), (Some(true), None));
        std::thread::scope(|scope| {
            for (sessions, name) in [(&old, "old"), (&new, "new")] {
                scope.spawn(move || (0..20).for_each(|n| sessions.add(&format!("{name}{n}"), None, 3).unwrap()));
            }
        });
        assert_eq!(Sessions::open(folder.path()).over(i64::MAX).iter().filter(|id| id.starts_with(['o', 'n'])).count(), 40);
    }

    #[test]
    fn sessions_and_their_requests_are_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let sessions = Sessions::open(folder.path());
        let greedy = visitor([203, 0, 113, 7].into());
        for i in 0..DEMO_SESSIONS_OF_VISITOR {
            sessions.add(&i.to_string(), greedy, 0).unwrap();
        }
        assert!(matches!(sessions.add("one more", greedy, 0), Err(AddError::FullOfVisitor)));
        for i in DEMO_SESSIONS_OF_VISITOR..DEMO_SESSIONS_MAX {
            sessions.add(&i.to_string(), None, 0).unwrap();
        }
        assert!(matches!(sessions.add("one more", None, 0), Err(AddError::Full)));
        let now = Instant::now();
        assert_eq!((0..=DEMO_REQUESTS).filter(|_| sessions.spend("1", now) == Some(true)).count(), DEMO_REQUESTS as usize);
        assert_eq!(sessions.spend("1", now + DEMO_WINDOW), Some(true));
    }

    #[test]
    fn a_household_is_one_visitor_and_a_proxy_is_none() {
        let of = |text: &str| visitor(text.parse().unwrap()).map(|network| network.to_string()).unwrap_or_default();
        for (from, network) in [
            ("203.0.113.7", "203.0.113.7"),
            ("::ffff:203.0.113.7", "203.0.113.7"),
            ("2001:db8:1:2f0a::1", "2001:db8:1:2f00::"),
            ("2001:db8:1:2fff:1:2:3:4", "2001:db8:1:2f00::"),
            ("2001:db8:1:3000::1", "2001:db8:1:3000::"),
        ] {
            assert_eq!(of(from), network, "{from}");
        }
        for shared in ["127.0.0.1", "::1", "0.0.0.0", "172.17.0.1", "10.1.2.3", "fd00::1", "fe80::1", "::ffff:192.168.0.9"] {
            assert_eq!(of(shared), "", "{shared}");
        }
    }
}
