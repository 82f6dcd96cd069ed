//! One program in the plugin folder: its desired state, and information about its process.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use wk_os::clock::unix_ms;
use wk_proto::Reason;
use wk_proto::plugin::v1 as pb;

use super::scanner::FileMeta;
use crate::limits::{HEALTHY_AFTER, LINES_LOGGED_PER_S, OUTPUT_LINES_MAX};

const HEALTHY_AFTER_MS: i64 = HEALTHY_AFTER.as_secs().cast_signed() * 1000;

/// Desired state of a program. The task that supervises the program starts and stops its process to match this state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DesiredState {
    /// Metadata of the file to run. `None`: the program must end permanently.
    pub(crate) file_meta: Option<FileMeta>,
    /// Increases with each request for a restart.
    pub(crate) restart_requests: u32,
    /// If set, the program must not run, because another program with the same `plugin_no` is running. The value is the
    /// error text.
    pub(crate) blocked_reason: Option<Reason>,
    /// Process that must be killed, and the reason.
    pub(crate) kill_request: Option<(u32, Reason)>,
}

impl DesiredState {
    /// True if a process that was started under the desired state `previous` must be stopped under this one.
    pub(crate) fn requires_stop(&self, previous: &Self) -> bool {
        let inode = |desired: &Self| desired.file_meta.map(|file_meta| file_meta.inode);
        inode(self) != inode(previous)
            || self.restart_requests != previous.restart_requests
            || self.blocked_reason.is_some()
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
    pub(crate) desired: watch::Sender<DesiredState>,
    pub(crate) process: watch::Sender<Option<Process>>,
    state: Mutex<ProgramState>,
}

#[derive(Debug)]
struct ProgramState {
    /// Known after the registration.
    plugin_no: Option<String>,
    /// Reason why the program is not running, or why it ended last time.
    error: Reason,
    /// Reason why the last process ended. It is still shown after the restart.
    last_exit_reason: Reason,
    restarts: u32,
    lines: VecDeque<String>,
    /// Start of the current second, and the number of output lines since then. Used to limit the log rate.
    log_window: (Instant, u32),
}

impl Program {
    pub(crate) fn new(name: String) -> Self {
        let state = ProgramState {
            plugin_no: None,
            error: Reason::default(),
            last_exit_reason: Reason::default(),
            restarts: 0,
            lines: VecDeque::new(),
            log_window: (Instant::now(), 0),
        };
        Self { name, desired: watch::Sender::default(), process: watch::Sender::default(), state: Mutex::new(state) }
    }

    /// Id of the plugin, if the program has registered.
    pub(crate) fn plugin_no(&self) -> Option<String> {
        self.state.lock().plugin_no.clone()
    }

    pub(crate) fn set_plugin_no(&self, plugin_no: &str) {
        self.state.lock().plugin_no = Some(plugin_no.to_owned());
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.borrow().map(|process| process.pid)
    }

    pub(crate) fn error(&self) -> Reason {
        self.state.lock().error.clone()
    }

    /// Records why the program is not running. An empty text means that this is not an error.
    pub(crate) fn set_idle_reason(&self, reason: Reason) {
        let mut state = self.state.lock();
        (state.error, state.last_exit_reason) = (reason, Reason::default());
    }

    /// Records that the process has exited or was killed. If `backoff_message` is set, operators see that text instead
    /// of `reason` until the restart.
    pub(crate) fn record_exit(&self, reason: Reason, backoff_message: Option<Reason>) {
        let mut state = self.state.lock();
        (state.error, state.last_exit_reason) = (backoff_message.unwrap_or_else(|| reason.clone()), reason);
        state.restarts += 1;
    }

    /// Records the start or end of the process.
    pub(crate) fn set_process(&self, process: Option<Process>) {
        if process.is_some() {
            let mut state = self.state.lock();
            state.error = std::mem::take(&mut state.last_exit_reason);
        }
        self.process.send_replace(process);
    }

    /// Stores an output line, and logs it. Only a limited number of lines is logged in each second.
    pub(crate) fn push_output_line(&self, line: String) {
        let mut state = self.state.lock();
        if state.log_window.0.elapsed() >= Duration::from_secs(1) {
            if state.log_window.1 > LINES_LOGGED_PER_S {
                tracing::warn!(
                    program = self.name,
                    lines = state.log_window.1 - LINES_LOGGED_PER_S,
                    "log lines of a plugin were dropped"
                );
            }
            state.log_window = (Instant::now(), 0);
        }
        state.log_window.1 += 1;
        if state.log_window.1 <= LINES_LOGGED_PER_S && !line.is_empty() {
            tracing::info!(program = self.name, line, "plugin");
        }
        if state.lines.len() == OUTPUT_LINES_MAX {
            state.lines.pop_front();
        }
        state.lines.push_back(line);
    }

    /// Returns the last lines, oldest first.
    pub(crate) fn last_lines(&self, count: usize) -> Vec<String> {
        let state = self.state.lock();
        state.lines.iter().skip(state.lines.len().saturating_sub(count)).cloned().collect()
    }

    /// Adds information about the program to its plugin.
    pub(crate) fn describe(&self, plugin: &mut pb::Plugin) {
        let process = *self.process.borrow();
        let state = self.state.lock();
        plugin.name.clone_from(&self.name);
        (plugin.restarts, plugin.external) = (state.restarts, false);
        if let Some(process) = process {
            (plugin.pid, plugin.started_at_ms) = (process.pid, process.started_at_ms);
        }
        let status = match plugin.status() {
            status @ (pb::Status::Running | pb::Status::Disabled) => status,
            _ if process.is_some() => pb::Status::Starting,
            _ if !state.error.is_empty() => pb::Status::Error,
            status => status,
        };
        plugin.set_status(status);
        // If the plugin already shows the error of a call, keep it, because it is newer. Hide the previous crash once
        // the process has run for a while.
        let is_healthy = process.is_some_and(|process| unix_ms() - process.started_at_ms >= HEALTHY_AFTER_MS);
        if plugin.last_error.is_empty() && !is_healthy {
            (plugin.last_error, plugin.reason) = (state.error.to_string(), state.error.to_field());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describe_reports_status_and_last_error() {
        let program = Program::new("a.wkp".into());
        let status_of = |status: pb::Status| {
            let mut plugin = pb::Plugin { status: status.into(), ..pb::Plugin::default() };
            program.describe(&mut plugin);
            (plugin.status(), plugin.last_error)
        };
        assert_eq!(status_of(pb::Status::Offline), (pb::Status::Offline, String::new()));
        program.record_exit("it ended with code 2".into(), Some("crash loop".into()));
        assert_eq!(status_of(pb::Status::Offline), (pb::Status::Error, "crash loop".into()));
        program.set_process(Some(Process { pid: 7, started_at_ms: unix_ms() }));
        assert_eq!(status_of(pb::Status::Offline), (pb::Status::Starting, "it ended with code 2".into()));
        assert_eq!(status_of(pb::Status::Running), (pb::Status::Running, "it ended with code 2".into()));
        program.process.send_replace(Some(Process { pid: 7, started_at_ms: unix_ms() - HEALTHY_AFTER_MS }));
        assert_eq!(status_of(pb::Status::Running), (pb::Status::Running, String::new()), "an old crash is not shown");
        program.set_process(None);
        program.set_idle_reason("it is not executable".into());
        assert_eq!(status_of(pb::Status::Offline).1, "it is not executable");
        program.set_process(Some(Process { pid: 8, started_at_ms: unix_ms() }));
        assert_eq!(status_of(pb::Status::Offline), (pb::Status::Starting, String::new()));
    }

    #[test]
    fn retains_only_the_newest_output_lines() {
        let program = Program::new("a.wkp".into());
        for n in 0..OUTPUT_LINES_MAX + 5 {
            program.push_output_line(n.to_string());
        }
        assert_eq!(program.last_lines(2), [(OUTPUT_LINES_MAX + 3).to_string(), (OUTPUT_LINES_MAX + 4).to_string()]);
        assert_eq!(program.last_lines(usize::MAX).len(), OUTPUT_LINES_MAX);
    }
}
