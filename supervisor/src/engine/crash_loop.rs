//! Reports crash loops, and ends the node if the policy of a daemon demands it.

use wk_ctl::event_format::KIND_CRASH_LOOP;
use wk_types::InstanceName;

use super::Engine;
use crate::limits::{CRASH_LOOP_COUNT, CRASH_LOOP_WINDOW};
use crate::process_table::cause::FailureCause;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{OpKind, Request};

impl Engine {
    pub(super) fn report_crash_loop(&mut self, name: InstanceName, cause: &FailureCause) {
        self.counters.record_crash_loop(name.daemon);
        let window = CRASH_LOOP_WINDOW.as_secs();
        let last_cause = self
            .process_table
            .instances()
            .find(|i| i.name == name)
            .map_or_else(|| cause.to_string(), |i| i.cause_text(cause));
        let text = format!(
            "crash loop: {CRASH_LOOP_COUNT} crashes within {window} s, the last one: {last_cause}; it is tried again"
        );
        tracing::error!(%name, text, "instance");
        self.record_event(None, KIND_CRASH_LOOP, EventCause::for_crash(cause), Some(name), text);
    }

    /// Ends the node with an orderly stop.
    pub(super) fn escalate(&mut self, name: InstanceName) {
        if self.shutdown.has_started() {
            return;
        }
        self.shutdown.escalate();
        self.first_start = None;
        self.notifier.notify_stopping();
        let text = format!(
            "the crash loop of {name} has lasted for supervisor.daemons.{}.escalateAfter: the node ends",
            name.daemon
        );
        self.console.print_error(&text);
        self.record_event(None, KIND_CRASH_LOOP, EventCause::Stop, Some(name), text);
        if let Err(refusal) = self.begin_op(Request::new(OpKind::Stop, Vec::new())) {
            tracing::error!(%refusal, "stop refused");
        }
    }
}
