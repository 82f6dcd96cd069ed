//! Operations as their callers see them: past events, subscribed streams, result.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use wk_base::clock::{micros, millis};
use wk_proto::supervisor::v1 as pb;

use crate::limits::{OP_EVENTS_MAX, OP_HISTORY_MAX, OPS_DONE_MAX};
use crate::process_table::{OpKind, Request};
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
#[derive(Debug, Default)]
pub(super) struct OperationLog(BTreeMap<u64, Entry>);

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
    /// Adds a new operation. Does nothing if it is already known.
    pub(super) fn insert(&mut self, op: u64, request: &Request, actor: Option<&Actor>) {
        self.0.entry(op).or_insert_with(|| Entry {
            started_at: Instant::now(),
            request: request.clone(),
            actor: actor.map_or_else(|| "supervisor".to_owned(), ToString::to_string),
            history: VecDeque::new(),
            subscribers: Vec::new(),
            progress_at: None,
            result: None,
        });
        let done: Vec<u64> = self.0.iter().filter(|(_, e)| e.result.is_some()).map(|(id, _)| *id).collect();
        for id in done.iter().take(done.len().saturating_sub(OPS_DONE_MAX)) {
            self.0.remove(id);
        }
    }

    /// Past and future events of an operation until its end. `None`: unknown or forgotten.
    pub(super) fn subscribe(&mut self, op: u64) -> Option<(mpsc::Sender<pb::OpEvent>, mpsc::Receiver<pb::OpEvent>)> {
        let entry = self.0.get_mut(&op)?;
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

    /// Finished operation with this idempotency key.
    pub(super) fn find_by_idempotency_key(&self, key: &str) -> Option<u64> {
        if key.is_empty() {
            return None;
        }
        self.0.iter().find(|(_, e)| e.request.params.idempotency_key == key && e.result.is_some()).map(|(id, _)| *id)
    }

    /// Time since the operation was requested.
    pub(super) fn age(&self, op: u64) -> Duration {
        self.0.get(&op).map_or(Duration::ZERO, |e| e.started_at.elapsed())
    }

    pub(super) fn request(&self, op: u64) -> Option<&Request> {
        self.0.get(&op).map(|e| &e.request)
    }

    /// Sends one event. After the final event, the subscribed streams are closed.
    pub(super) fn publish(&mut self, op: u64, mut event: pb::OpEvent) {
        let Some(entry) = self.0.get_mut(&op) else { return };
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
        let Some(entry) = self.0.get_mut(&op) else { return };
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
        self.0.iter().map(|(op, entry)| entry.summary(*op, blockers_for(*op))).collect()
    }
}

/// Targets of a request as they are shown to users. Empty: the whole node.
pub(super) fn target_names(request: &Request) -> Vec<String> {
    match request.kind {
        OpKind::Scale(daemon, slots) => vec![format!("{daemon}={slots}")],
        _ => request.params.names.clone(),
    }
}
