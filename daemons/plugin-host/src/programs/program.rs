//! One program in the plugin folder: its desired state, and information about its process.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use wk_proto::plugin::v1 as pb;
use wk_rpc::clock::unix_ms;

use super::folder::Stamp;
use crate::limits::{HEALTHY_AFTER, LINES_KEPT, LINES_LOGGED_PER_S};

const HEALTHY_AFTER_MS: i64 = HEALTHY_AFTER.as_secs().cast_signed() * 1000;

/// Desired state of a program. The task that supervises the program starts and stops its process to match this state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Wish {
    /// Metadata of the file to run. `None`: the program must end permanently.
    pub(crate) stamp: Option<Stamp>,
    /// Increases with each request for a restart.
    pub(crate) round: u32,
    /// If set, the program must not run, because another program with the same `plugin_no` is running. The value is the error text.
    pub(crate) held: Option<String>,
    /// Process that must be killed, and the reason.
    pub(crate) condemned: Option<(u32, String)>,
}

impl Wish {
    /// True if a process that was started under the desired state `earlier` must be stopped under this one.
    pub(crate) fn replaces(&self, earlier: &Self) -> bool {
        let inode = |wish: &Self| wish.stamp.map(|stamp| stamp.inode);
        inode(self) != inode(earlier) || self.round != earlier.round || self.held.is_some()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    /// Unit: ms since 1970.
    pub(crate) started_at_ms: i64,
}

/// A program. Its locks are held only briefly.
#[derive(Debug)]
pub(crate) struct Program {
    /// File name.
    pub(crate) name: String,
    pub(crate) wish: watch::Sender<Wish>,
    pub(crate) process: watch::Sender<Option<Process>>,
    seen: Mutex<Seen>,
}

#[derive(Debug)]
struct Seen {
    /// `plugin_no`, known after the registration.
    no: Option<String>,
    /// Reason why the program is not running, or why it ended last time.
    error: String,
    /// Reason why the last process ended. It is still shown after the restart.
    ended: String,
    restarts: u32,
    lines: VecDeque<String>,
    /// Start of the current second, and the number of output lines since then. Used to limit the log rate.
    logged: (Instant, u32),
}

impl Program {
    pub(crate) fn new(name: String) -> Self {
        let seen =
            Seen { no: None, error: String::new(), ended: String::new(), restarts: 0, lines: VecDeque::new(), logged: (Instant::now(), 0) };
        Self { name, wish: watch::Sender::default(), process: watch::Sender::default(), seen: Mutex::new(seen) }
    }

    /// `plugin_no`, if the program has registered.
    pub(crate) fn no(&self) -> Option<String> {
        self.seen.lock().no.clone()
    }

    pub(crate) fn is_called(&self, no: &str) {
        self.seen.lock().no = Some(no.to_owned());
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.borrow().map(|process| process.pid)
    }

    pub(crate) fn error(&self) -> String {
        self.seen.lock().error.clone()
    }

    /// Records why the program is not running. An empty text means that this is not an error.
    pub(crate) fn rests(&self, why: String) {
        let mut seen = self.seen.lock();
        (seen.error, seen.ended) = (why, String::new());
    }

    /// Records that the process has exited or was killed. If `pause` is set, operators see that text instead of `why` until the restart.
    pub(crate) fn died(&self, why: String, pause: Option<String>) {
        let mut seen = self.seen.lock();
        (seen.error, seen.ended) = (pause.unwrap_or_else(|| why.clone()), why);
        seen.restarts += 1;
    }

    /// Records the start or end of the process.
    pub(crate) fn is_now(&self, process: Option<Process>) {
        if process.is_some() {
            let mut seen = self.seen.lock();
            seen.error = std::mem::take(&mut seen.ended);
        }
        self.process.send_replace(process);
    }

    /// Stores an output line, and logs it. Only a limited number of lines is logged in each second.
    pub(crate) fn said(&self, line: String) {
        let mut seen = self.seen.lock();
        if seen.logged.0.elapsed() >= Duration::from_secs(1) {
            if seen.logged.1 > LINES_LOGGED_PER_S {
                tracing::warn!(program = self.name, lines = seen.logged.1 - LINES_LOGGED_PER_S, "lines of a plugin were left out");
            }
            seen.logged = (Instant::now(), 0);
        }
        seen.logged.1 += 1;
        if seen.logged.1 <= LINES_LOGGED_PER_S && !line.is_empty() {
            tracing::info!(program = self.name, line, "plugin");
        }
        if seen.lines.len() == LINES_KEPT {
            seen.lines.pop_front();
        }
        seen.lines.push_back(line);
    }

    /// Returns the last lines, oldest first.
    pub(crate) fn lines(&self, count: usize) -> Vec<String> {
        let seen = self.seen.lock();
        seen.lines.iter().skip(seen.lines.len().saturating_sub(count)).cloned().collect()
    }

    /// Adds information about the program to its plugin.
    pub(crate) fn describe(&self, plugin: &mut pb::Plugin) {
        let (process, seen) = (*self.process.borrow(), self.seen.lock());
        plugin.name.clone_from(&self.name);
        (plugin.restarts, plugin.external) = (seen.restarts, false);
        if let Some(process) = process {
            (plugin.pid, plugin.started_at_ms) = (process.pid, process.started_at_ms);
        }
        let status = match plugin.status() {
            status @ (pb::Status::Running | pb::Status::Disabled) => status,
            _ if process.is_some() => pb::Status::Starting,
            _ if !seen.error.is_empty() => pb::Status::Error,
            status => status,
        };
        plugin.set_status(status);
        // If the plugin already shows the error of a call, keep it, because it is newer. Hide the previous crash once the process has run for a
        // while.
        let healthy = process.is_some_and(|process| unix_ms() - process.started_at_ms >= HEALTHY_AFTER_MS);
        if plugin.last_error.is_empty() && !healthy {
            plugin.last_error.clone_from(&seen.error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_shows_why_it_does_not_run() {
        let program = Program::new("a.wkp".into());
        let shown = |status: pb::Status| {
            let mut plugin = pb::Plugin { status: status.into(), ..pb::Plugin::default() };
            program.describe(&mut plugin);
            (plugin.status(), plugin.last_error)
        };
        assert_eq!(shown(pb::Status::Offline), (pb::Status::Offline, String::new()));
        program.died("it ended with code 2".into(), Some("crash loop".into()));
        assert_eq!(shown(pb::Status::Offline), (pb::Status::Error, "crash loop".into()));
        program.is_now(Some(Process { pid: 7, started_at_ms: unix_ms() }));
        assert_eq!(shown(pb::Status::Offline), (pb::Status::Starting, "it ended with code 2".into()));
        assert_eq!(shown(pb::Status::Running), (pb::Status::Running, "it ended with code 2".into()));
        program.process.send_replace(Some(Process { pid: 7, started_at_ms: unix_ms() - HEALTHY_AFTER_MS }));
        assert_eq!(shown(pb::Status::Running), (pb::Status::Running, String::new()), "long ago");
        program.is_now(None);
        program.rests("it is not executable".into());
        assert_eq!(shown(pb::Status::Offline).1, "it is not executable");
        program.is_now(Some(Process { pid: 8, started_at_ms: unix_ms() }));
        assert_eq!(shown(pb::Status::Offline), (pb::Status::Starting, String::new()));
    }

    #[test]
    fn the_newest_lines_are_kept() {
        let program = Program::new("a.wkp".into());
        for n in 0..LINES_KEPT + 5 {
            program.said(n.to_string());
        }
        assert_eq!(program.lines(2), [(LINES_KEPT + 3).to_string(), (LINES_KEPT + 4).to_string()]);
        assert_eq!(program.lines(usize::MAX).len(), LINES_KEPT);
    }
}
