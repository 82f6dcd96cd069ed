//! Handles signals to the supervisor.

use signal_hook::consts::{SIGCHLD, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2};
use wk_proto::supervisor::v1 as pb;

use super::Engine;
use crate::observe::events::Cause;
use crate::table::{Fact, Kind, Request};
use crate::takeover::orphans;

impl Engine {
    pub(super) fn on_signal(&mut self, signal: i32) {
        match signal {
            SIGCHLD => self.look_after_children(),
            SIGUSR2 => self.reexec(None),
            SIGQUIT => self.dump(),
            SIGUSR1 => self.reopen_log(),
            // The terminal is gone, so nobody can stop the node from it any more. Stop the node now.
            SIGHUP if self.console.is_terminal() && !self.console.has_terminal() => self.stop_signal(),
            SIGHUP => self.reload_by_signal(),
            _ => self.stop_signal(),
        }
    }

    /// Reaps orphans, and probes daemons that were stopped by a signal.
    fn look_after_children(&mut self) {
        let known = self.known();
        orphans::reap(|pid| known.contains(&pid));
        for (name, generation) in self.children.halted() {
            tracing::warn!(%name, "process was stopped by a signal, probing it");
            self.table.hear(self.now(), name, generation, Fact::Halted);
        }
    }

    /// The first signal stops the node gracefully. The second shortens all deadlines to one second. The third kills the daemons.
    fn stop_signal(&mut self) {
        let signals = self.leaving.signal();
        self.first = None;
        self.notifier.stopping();
        if self.table.is_down() {
            self.leaving.finish();
            return;
        }
        let asked = pb::OpRequest { fast: signals == 2, now: signals > 2, ..Default::default() };
        self.console.line(match signals {
            1 => "stopping: signal again for deadlines of 1 s",
            2 => "stopping fast: signal again to kill",
            _ => "killing",
        });
        if let Err(refusal) = self.begin(Request { kind: Kind::Stop, asked }) {
            tracing::error!(%refusal, "stop refused");
        }
    }

    /// Writes the state of all instances as one event. The node goes on.
    fn dump(&self) {
        let instances: Vec<_> = self.table.instances().collect();
        let text = serde_json::to_string(&instances).unwrap_or_else(|e| e.to_string());
        self.event(None, "supervisor", Cause::Supervisor, None, text);
    }

    /// Reopens the supervisor's own log. The event file is opened for each write, and moved logs of daemons are detected separately.
    fn reopen_log(&mut self) {
        match crate::observe::logs::reopen(&self.config) {
            Ok(()) => self.event(None, "supervisor", Cause::Supervisor, None, "logs reopened".into()),
            Err(err) => tracing::warn!(%err, "log not reopened"),
        }
    }
}
