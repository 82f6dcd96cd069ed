//! Takes over the processes of an earlier supervisor.

use super::Engine;
use crate::observe::events::Cause;
use crate::systemd::notify::Passed;
use crate::table::{Fact, Kind, Request};
use crate::takeover::adopt::WatchedProcess;
use crate::takeover::predecessor::Remains;

impl Engine {
    /// Takes over running processes, finishes an interrupted stop or restart of the node, or starts the node.
    pub(super) fn inherit(&mut self) {
        self.save_config();
        if let Some(text) = self.config.refused.clone() {
            self.console.line(&format!("warning: {text}"));
            self.event(None, "supervisor", Cause::Reload, None, text);
        }
        let Remains { children, dead, leaving, started } = std::mem::take(&mut self.remains);
        let taken = children.len();
        for found in children {
            self.take_over(found);
        }
        for name in self.children.empty_cgroups() {
            self.console.line(&format!("ended what was left in the control group of {name}"));
        }
        for (name, exit) in dead {
            let generation = self.table.instances().find(|i| i.name == name).map_or(0, |i| i.generation);
            let actions = self.table.step(self.now(), name, generation, Fact::Exited(exit));
            self.perform(actions);
        }
        if taken > 0 {
            self.published.hold();
        }
        let adopted = self.table.instances().filter(|i| i.run.as_ref().is_some_and(|r| r.adopted && !r.bound)).count();
        if adopted > 0 {
            self.counters.adopted.inc_by(adopted as u64);
            self.console.line(&format!("adopted {adopted} processes of an earlier supervisor"));
        }
        self.ports.store(&mut self.notifier);
        let away = self.ports.listeners().away();
        if !away.is_empty() {
            self.console.line(&format!("warning: {} cannot be copied from the daemon, bound again when it ends", away.join(", ")));
        }
        if let Some(leaving) = leaving {
            self.first = None;
            if let Err(refusal) = self.begin(leaving.request()) {
                tracing::error!(%refusal, "stop of a predecessor not finished");
            }
        } else if started {
            self.first = None;
            self.console.detached(0);
        } else {
            self.first_start();
        }
    }

    fn take_over(&mut self, found: WatchedProcess) {
        let (name, generation) = (found.marker.name, found.marker.generation);
        let run = self.table.instances().find(|i| i.name == name).and_then(|i| i.run.as_ref());
        let (up, activated, admitted) =
            run.map_or((false, false, false), |r| (r.times.up.is_some(), r.times.activate.is_some(), r.admitted));
        self.children.renew_limits(&self.config, name);
        self.watch_child(found, up);
        // The earlier supervisor may have died before the daemon received this call. A repeated call changes nothing.
        if activated {
            self.children.activate(name, generation);
        }
        if admitted {
            self.children.admit(name, generation);
        }
        // Probe now, so that a daemon that hangs is found at once and not at its next liveness check. A daemon that has never answered is
        // covered by its start timeout.
        if up {
            self.children.probe(name, generation);
        }
    }

    /// Watches a new or adopted process. `up`: it has answered health checks before.
    pub(super) fn watch_child(&mut self, found: WatchedProcess, up: bool) {
        self.notifier.store(&Passed::child_name(found.marker.name), found.process.pidfd());
        self.children.watch(&self.config, found, up);
    }

    /// Request for the first start: the whole node, or the instances that the earlier supervisor wanted.
    pub(super) fn start_request(&self) -> Request {
        let wanted: Vec<String> = self.table.instances().filter(|i| self.table.wanted(i.name)).map(|i| i.name.to_string()).collect();
        let all = wanted.is_empty() || wanted.len() == self.table.instances().count();
        Request::new(Kind::Start, if all { Vec::new() } else { wanted })
    }
}
