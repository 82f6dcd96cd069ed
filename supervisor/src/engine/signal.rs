//! Handles signals to the supervisor.

use signal_hook::consts::{SIGCHLD, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2};
use wk_proto::supervisor::v1 as pb;
use wk_types::Exit;

use super::Engine;
use crate::os::orphans;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{OpKind, ProcessEvent, Request};

impl Engine {
    pub(super) fn on_signal(&mut self, signal: i32) {
        match signal {
            SIGCHLD => self.on_sigchld(),
            SIGUSR2 => self.reexec(None),
            SIGQUIT => self.dump_state(),
            SIGUSR1 => self.reopen_log(),
            // The terminal is gone, so nobody can stop the node from it any more. Stop the node now.
            SIGHUP if self.console.is_terminal() && !self.console.is_terminal_connected() => self.on_stop_signal(),
            SIGHUP => self.reload_by_signal(),
            _ => self.on_stop_signal(),
        }
    }

    /// Reaps orphans, and probes daemons that were stopped by a signal.
    fn on_sigchld(&mut self) {
        let known_pids = self.known_pids();
        orphans::reap(|pid| known_pids.contains(&pid));
        for (name, generation) in self.children.stopped_by_signal() {
            tracing::warn!(%name, "process was stopped by a signal, probing it");
            self.process_table.apply_event(self.now(), name, generation, ProcessEvent::StoppedBySignal);
        }
    }

    /// The first signal stops the node gracefully. The second shortens all deadlines to one second. The third kills the
    /// daemons.
    fn on_stop_signal(&mut self) {
        let signal_count = self.shutdown.record_signal();
        self.end_first_start(Exit::Cancelled);
        self.notifier.notify_stopping();
        if self.process_table.is_down() {
            self.shutdown.finish();
            return;
        }
        let params = pb::OpRequest { fast: signal_count == 2, now: signal_count > 2, ..Default::default() };
        self.console.print_line(match signal_count {
            1 => "stopping: signal again for deadlines of 1 s",
            2 => "stopping fast: signal again to kill",
            _ => "killing",
        });
        if let Err(refusal) = self.begin_op(Request { kind: OpKind::Stop, params }) {
            tracing::error!(%refusal, "stop refused");
        }
    }

    /// Writes the state of all instances as one event. The node goes on.
    fn dump_state(&self) {
        let instances: Vec<_> = self.process_table.instances().collect();
        let text = serde_json::to_string(&instances).unwrap_or_else(|e| e.to_string());
        self.record_event(None, "supervisor", EventCause::Supervisor, None, text);
    }

    /// Reopens the supervisor's own log. The event file is opened for each write, and moved logs of daemons are
    /// detected separately.
    fn reopen_log(&mut self) {
        match crate::observe::logs::reopen(&self.config) {
            Ok(()) => self.record_event(None, "supervisor", EventCause::Supervisor, None, "logs reopened".into()),
            Err(err) => tracing::warn!(%err, "log not reopened"),
        }
    }
}
