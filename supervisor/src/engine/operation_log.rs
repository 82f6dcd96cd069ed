//! Operations as their callers see them: past events, subscribed streams, result.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use wk_os::clock::{micros, millis};
use wk_proto::supervisor::v1 as pb;
use wk_types::InstanceName;

use super::reporter::Reporter;
use crate::console::Console;
use crate::limits::{OP_EVENTS_MAX, OP_HISTORY_MAX, OPS_DONE_MAX};
use crate::observe::events::new_event;
use crate::observe::start_history::StartHistory;
use crate::process_table::event_cause::EventCause;
use crate::process_table::timing::StartTiming;
use crate::process_table::{OpKind, OpResult, Request, SizeOrigin};
use crate::roles::Actor;

/// Interval between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Entry {
    started_at: Instant,
    request: Request,
    actor: String,
    history: VecDeque<pb::OpEvent>,
    subscribers: Vec<mpsc::Sender<pb::OpEvent>>,
    progress_at: Option<Instant>,
    result: Option<(pb::OpEnd, Duration)>,
}

/// All operations that run, wait, or ended recently.
#[derive(Debug)]
pub(super) struct OperationLog {
    entries: BTreeMap<u64, Entry>,
    /// Times of the last full starts.
    start_history: StartHistory,
}

impl Entry {
    /// `blockers`: what the operation waits for, if it runs.
    fn summary(&self, op: u64, blockers: Option<Vec<String>>) -> pb::OpSummary {
        let state = if self.result.is_some() {
            "done"
        } else if blockers.is_some() {
            "running"
        } else {
            "waiting"
        };
        pb::OpSummary {
            op,
            kind: self.request.kind.name().into(),
            names: target_names(&self.request),
            state: state.into(),
            age_ms: millis(self.started_at.elapsed()),
            code: self.result.as_ref().map_or(0, |(result, _)| result.code),
            message: self.result.as_ref().map_or_else(String::new, |(result, _)| result.message.clone()),
            took_ms: self.result.as_ref().map_or(0, |(_, duration)| millis(*duration)),
            actor: self.actor.clone(),
            held_up_by: blockers.unwrap_or_default(),
        }
    }
}

impl OperationLog {
    pub(super) fn new(start_history: StartHistory) -> Self {
        Self { entries: BTreeMap::new(), start_history }
    }

    /// Timing of the last full starts, latest first.
    pub(super) fn start_timings(&self) -> &Arc<Vec<StartTiming>> {
        self.start_history.timings()
    }

    /// Adds an operation and announces it. Does nothing if the request has joined a known operation.
    pub(super) fn record_begin(&mut self, op: u64, request: &Request, actor: Option<&Actor>, reporter: &Reporter) {
        if self.entries.contains_key(&op) {
            return;
        }
        self.insert(op, request, actor);
        let names = target_names(request);
        let targets = if names.is_empty() { "everything".to_owned() } else { names.join(", ") };
        let cause = EventCause::for_op(request.kind);
        let mut text = format!("operation {op}: {} {targets}", request.kind.name());
        if let Some(reason) = &request.reason {
            text += &format!(": {reason}");
        }
        let details = pb::EventDetails { op, names, reason: request.reason.clone(), ..Default::default() };
        reporter.send_event(new_event(actor.map(Arc::as_ref), "operation", cause, text, details));
    }

    /// Adds an operation, and forgets the oldest of those that have ended.
    fn insert(&mut self, op: u64, request: &Request, actor: Option<&Actor>) {
        let entry = Entry {
            started_at: Instant::now(),
            request: request.clone(),
            actor: actor.map_or_else(|| "supervisor".to_owned(), ToString::to_string),
            history: VecDeque::new(),
            subscribers: Vec::new(),
            progress_at: None,
            result: None,
        };
        self.entries.insert(op, entry);
        let done: Vec<u64> = self.entries.iter().filter(|(_, e)| e.result.is_some()).map(|(id, _)| *id).collect();
        for id in done.iter().take(done.len().saturating_sub(OPS_DONE_MAX)) {
            self.entries.remove(id);
        }
    }

    /// Past and future events of an operation until its end. `None`: unknown or forgotten.
    pub(super) fn subscribe(&mut self, op: u64) -> Option<(mpsc::Sender<pb::OpEvent>, mpsc::Receiver<pb::OpEvent>)> {
        let entry = self.entries.get_mut(&op)?;
        let (tx, rx) = mpsc::channel(OP_EVENTS_MAX);
        // The first event carries the number of the operation, so that its reader can reconnect.
        let first = pb::OpEvent { op, ..Default::default() };
        for event in std::iter::once(&first).chain(&entry.history) {
            // The error is ignored: the channel is larger than the history, so it has capacity.
            tx.try_send(event.clone()).ok();
        }
        if entry.result.is_none() {
            entry.subscribers.push(tx.clone());
        }
        Some((tx, rx))
    }

    pub(super) fn has_idempotency_key(&self, key: &str) -> bool {
        !key.is_empty() && self.entries.iter().any(|(_, entry)| entry.request.params.idempotency_key == key)
    }

    /// Finished operation with this idempotency key.
    pub(super) fn find_by_idempotency_key(&self, key: &str) -> Option<u64> {
        if key.is_empty() {
            return None;
        }
        self.entries
            .iter()
            .find(|(_, e)| e.request.params.idempotency_key == key && e.result.is_some())
            .map(|(id, _)| *id)
    }

    fn request(&self, op: u64) -> Option<&Request> {
        self.entries.get(&op).map(|e| &e.request)
    }

    pub(super) fn is_whole_node(&self, op: u64) -> bool {
        self.request(op).is_some_and(Request::is_whole_node)
    }

    /// Records the end of an operation in the counters, the events and the start history.
    pub(super) fn record_end(&mut self, op: u64, result: &OpResult, reporter: &Reporter) {
        if let Some(entry) = self.entries.get(&op) {
            reporter.counters().record_op(entry.request.kind, result.exit, entry.started_at.elapsed());
        }
        let request = self.request(op);
        let kind = request.map_or("operation", |r| r.kind.name());
        let text = format!("operation {op}: {kind} ended with {}: {}", result.code(), result.message);
        let cause = request.map_or(EventCause::Supervisor, |r| EventCause::for_op(r.kind));
        let details =
            pb::EventDetails { op, code: Some(result.code()), result: result.message.clone(), ..Default::default() };
        reporter.send_event(new_event(None, "operation", cause, text, details));
        if self.is_whole_node(op)
            && let Some(timing) = &result.timing
        {
            self.start_history.add(timing.clone());
        }
    }

    /// Prints the end of an operation, and sends it to the subscribers. `addresses` are shown if the node is ready.
    pub(super) fn publish_end(
        &mut self,
        op: u64,
        result: OpResult,
        log_tail: Vec<String>,
        addresses: &[String],
        console: &mut Console,
    ) {
        let partial = self.request(op).is_some_and(|r| !r.is_whole_node());
        let is_ready = result.is_ready;
        let op_end = pb::OpEnd { partial, ..op_result_to_proto(result, log_tail) };
        console.print_op_end(&op_end, is_ready, addresses);
        let text = op_end.message.clone();
        self.publish(op, pb::OpEvent { op, text, end: Some(pb::op_event::End::Done(op_end)), ..Default::default() });
    }

    /// Sends a line about an instance, or about the whole operation, to the subscribers.
    pub(super) fn publish_text(&mut self, op: u64, instance: Option<InstanceName>, text: String, is_verified: bool) {
        let event = pb::OpEvent {
            op,
            instance: instance.map_or_else(String::new, |n| n.to_string()),
            text,
            verified: Some(is_verified),
            ..Default::default()
        };
        self.publish(op, event);
    }

    /// Sends one event. After the final event, the subscribed streams are closed.
    fn publish(&mut self, op: u64, mut event: pb::OpEvent) {
        let Some(entry) = self.entries.get_mut(&op) else { return };
        event.at_us = micros(entry.started_at.elapsed());
        // A reader that is slow or gone is dropped; the operation does not wait for it.
        entry.subscribers.retain(|tx| tx.try_send(event.clone()).is_ok());
        if entry.history.len() >= OP_HISTORY_MAX {
            entry.history.pop_front();
        }
        if let Some(pb::op_event::End::Done(end)) = &event.end {
            entry.result = Some((end.clone(), entry.started_at.elapsed()));
            entry.subscribers.clear();
        }
        entry.history.push_back(event);
    }

    /// Reports which instances the operation waits for, at most once a second.
    pub(super) fn publish_progress(&mut self, op: u64, blockers: impl FnOnce() -> Vec<String>) {
        let Some(entry) = self.entries.get_mut(&op) else { return };
        let due = entry.progress_at.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL);
        if entry.subscribers.is_empty() || !due {
            return;
        }
        entry.progress_at = Some(Instant::now());
        let at_us = micros(entry.started_at.elapsed());
        let event = pb::OpEvent { op, at_us, held_up_by: blockers(), ..Default::default() };
        entry.subscribers.retain(|tx| tx.try_send(event.clone()).is_ok());
    }

    /// One summary per operation, latest last. `blockers_for` returns what a running operation waits for, and `None`
    /// for others.
    pub(super) fn list(&self, blockers_for: impl Fn(u64) -> Option<Vec<String>>) -> Vec<pb::OpSummary> {
        self.entries.iter().map(|(op, entry)| entry.summary(*op, blockers_for(*op))).collect()
    }
}

/// Targets of a request as they are shown to users. Empty: the whole node.
fn target_names(request: &Request) -> Vec<String> {
    match request.kind {
        OpKind::Scale(daemon, _) if request.size_origin == SizeOrigin::Configuration => vec![format!("{daemon}=auto")],
        OpKind::Scale(daemon, slots) => vec![format!("{daemon}={slots}")],
        _ => request.params.names.clone(),
    }
}

fn op_result_to_proto(result: OpResult, log_tail: Vec<String>) -> pb::OpEnd {
    let report = result.quiesce_report.unwrap_or_default();
    pb::OpEnd {
        code: result.code(),
        message: result.message,
        timing: result.timing.as_ref().map(StartTiming::to_proto),
        stops: result.stops,
        lost: result.quiesce_report.map(|counts| counts.unsettled),
        retry_entries: report.retry_entries,
        pending_webhooks: report.pending_webhooks,
        log_tail,
        partial: false,
    }
}
