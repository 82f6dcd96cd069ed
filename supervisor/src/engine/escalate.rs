//! Reports crash loops, and ends the node if the policy of a daemon demands it.

use wk_ctl::words::KIND_CRASH_LOOP;
use wk_types::InstanceName;

use super::Engine;
use crate::limits::{CRASH_LOOP_COUNT, CRASH_LOOP_WINDOW};
use crate::observe::events;
use crate::table::cause::Cause;
use crate::table::{Kind, Request};

impl Engine {
    pub(super) fn looping(&mut self, name: InstanceName, cause: &Cause) {
        self.counters.crash_loop(name.daemon);
        let window = CRASH_LOOP_WINDOW.as_secs();
        let last = self.table.instances().find(|i| i.name == name).map_or_else(|| cause.to_string(), |i| i.cause_text(cause));
        let text = format!("crash loop: {CRASH_LOOP_COUNT} crashes within {window} s, the last one: {last}; it is tried again");
        tracing::error!(%name, text, "instance");
        self.event(None, KIND_CRASH_LOOP, events::Cause::of(cause), Some(name), text);
    }

    /// Ends the node with an orderly stop.
    pub(super) fn escalate(&mut self, name: InstanceName) {
        if self.leaving.has_begun() {
            return;
        }
        self.leaving.escalate();
        self.first = None;
        self.notifier.stopping();
        let text = format!("the crash loop of {name} has lasted for supervisor.daemons.{}.escalateAfter: the node ends", name.daemon);
        self.console.failed(&text);
        self.event(None, KIND_CRASH_LOOP, events::Cause::Stop, Some(name), text);
        if let Err(refusal) = self.begin(Request::new(Kind::Stop, Vec::new())) {
            tracing::error!(%refusal, "stop refused");
        }
    }
}
