//! Tells operators what happens: as events, as lines on the console, and in the counters.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc;
use wk_ctl::event_format::{KIND_CRASH_LOOP, KIND_FALLBACK};
use wk_os::clock::micros;
use wk_proto::Reason;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use crate::console::Console;
use crate::limits::{CRASH_LOOP_COUNT, CRASH_LOOP_WINDOW};
use crate::metrics::Counters;
use crate::observe::events::new_event;
use crate::process_table::ProcessTable;
use crate::process_table::cause::FailureCause;
use crate::process_table::event_cause::EventCause;
use crate::roles::Actor;

/// Never waits for a reader.
#[derive(Debug)]
pub(super) struct Reporter {
    /// Events for the control thread.
    events: mpsc::Sender<pb::Event>,
    counters: Arc<Counters>,
    console: Console,
    /// Zero point of the monotonic time in events.
    clock_origin: Instant,
}

impl Reporter {
    pub(super) fn new(
        events: mpsc::Sender<pb::Event>,
        counters: Arc<Counters>,
        console: Console,
        clock_origin: Instant,
    ) -> Self {
        Self { events, counters, console, clock_origin }
    }

    pub(super) fn console(&mut self) -> &mut Console {
        &mut self.console
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Whether the console was a terminal, which has been closed.
    pub(super) fn has_lost_terminal(&self) -> bool {
        self.console.is_terminal() && !self.console.is_terminal_connected()
    }

    /// Adds the time to an event and sends it. If the queue is full, the event is dropped and counted.
    pub(super) fn send_event(&self, event: pb::Event) {
        let mono_us = micros(self.clock_origin.elapsed());
        let event = pb::Event { wall_ms: wk_os::clock::unix_ms(), mono_us, ..event };
        if self.events.try_send(event).is_err() {
            self.counters.events_dropped.inc();
        }
    }

    /// Sends an event about an instance. `generation` is 0 if it has no process.
    pub(super) fn send_instance_event(&self, name: InstanceName, generation: u64, event: pb::Event) {
        self.send_event(pb::Event { instance: name.to_string(), generation, ..event });
    }

    /// Sends an event about the supervisor itself.
    pub(super) fn send_supervisor_event(&self, cause: EventCause, text: String) {
        self.send_event(new_event(None, "supervisor", cause, text, pb::EventDetails::default()));
    }

    /// Prints a warning, and sends it as an event.
    pub(super) fn report_warning(&mut self, cause: EventCause, text: String) {
        self.console.print_line(&format!("warning: {text}"));
        self.send_supervisor_event(cause, text);
    }

    /// Reports a start of the node that could not begin.
    pub(super) fn report_start_failure(&mut self, message: String) {
        self.console.print_error(&message);
        let details = pb::EventDetails { code: Some(Exit::RolledBack.code().into()), ..Default::default() };
        self.send_event(new_event(None, "supervisor", EventCause::Start, message, details));
    }

    pub(super) fn report_adoption(&mut self, process_count: usize) {
        self.counters.adopted.inc_by(process_count as u64);
        self.console.print_line(&format!("adopted {process_count} processes of an earlier supervisor"));
    }

    pub(super) fn report_reload(&self, actor: Option<&Actor>, outcome: Reason) {
        let details = pb::EventDetails { reason: outcome.to_field(), ..Default::default() };
        self.send_event(new_event(actor.map(Arc::as_ref), "command", EventCause::Reload, outcome.text, details));
    }

    pub(super) fn report_reexec(&self, actor: &Actor) {
        let text = "reexec of the supervisor".to_owned();
        let details = pb::EventDetails::default();
        self.send_event(new_event(Some(actor.as_ref()), "command", EventCause::Supervisor, text, details));
    }

    pub(super) fn report_cancel(&self, actor: Option<&Actor>, text: String, result: &Reason) {
        let details = pb::EventDetails {
            command: pb::CommandKind::Cancel.into(),
            result: result.to_string(),
            reason: result.to_field(),
            ..Default::default()
        };
        self.send_event(new_event(actor.map(Arc::as_ref), "command", EventCause::Command, text, details));
    }

    pub(super) fn report_crash_loop(
        &self,
        name: InstanceName,
        generation: u64,
        cause: &FailureCause,
        table: &ProcessTable,
    ) {
        self.counters.record_crash_loop(name.daemon);
        let window = CRASH_LOOP_WINDOW.as_secs();
        let last_cause =
            table.instances().find(|i| i.name == name).map_or_else(|| cause.to_string(), |i| i.cause_text(cause));
        let text = format!(
            "crash loop: {CRASH_LOOP_COUNT} crashes within {window} s, the last one: {last_cause}; it is tried again"
        );
        tracing::error!(%name, text, "instance");
        let event = new_event(None, KIND_CRASH_LOOP, EventCause::for_crash(cause), text, pb::EventDetails::default());
        self.send_instance_event(name, generation, event);
    }

    pub(super) fn report_fallback(&self, name: InstanceName, generation: u64, reason: &Reason) {
        let details = pb::EventDetails { reason: reason.to_field(), ..Default::default() };
        let event = new_event(None, KIND_FALLBACK, EventCause::Supervisor, reason.to_string(), details);
        self.send_instance_event(name, generation, event);
    }

    /// Reports that the node ends because of the crash loop of an instance.
    pub(super) fn report_escalation(&mut self, name: InstanceName, generation: u64) {
        let text = format!(
            "the crash loop of {name} has lasted for supervisor.daemons.{}.escalateAfter: the node ends",
            name.daemon
        );
        self.console.print_error(&text);
        let event = new_event(None, KIND_CRASH_LOOP, EventCause::Stop, text, pb::EventDetails::default());
        self.send_instance_event(name, generation, event);
    }
}
