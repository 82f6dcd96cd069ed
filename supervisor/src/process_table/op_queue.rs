//! Running operations, and requests that wait for them.
//!
//! An operation locks the daemons that it changes. A request that needs a locked daemon waits in one bounded queue, in
//! the order of arrival. A scale and a roll of one pool run together, since both only change the desired state.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use wk_telemetry::report_broken_invariant;
use wk_types::{Daemon, Exit, InstanceName};

use super::op::{Op, Phase};
use super::{CommandRefusal, OpKind, Request};
use crate::limits::OPS_WAITING_MAX;

/// A request that waits for other operations.
#[derive(Debug, Clone)]
pub struct QueuedRequest {
    /// Number that its operation will have.
    pub id: u64,
    pub request: Request,
    locks: BTreeSet<Daemon>,
}

/// Operation, running or waiting, for which a request has to wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conflict {
    id: u64,
    kind: OpKind,
}

/// INVARIANT: no two operations have the same number, and at most [`OPS_WAITING_MAX`] wait.
#[derive(Debug)]
pub(super) struct OpQueue {
    running: Vec<Op>,
    /// In the order of arrival.
    waiting: VecDeque<QueuedRequest>,
    /// Number of the next operation.
    next_id: u64,
}

impl QueuedRequest {
    /// Whether the request needs one of these daemons.
    pub(super) fn overlaps(&self, locks: &BTreeSet<Daemon>) -> bool {
        !self.locks.is_disjoint(locks)
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "operation {} ({}) is in progress", self.id, self.kind.name())
    }
}

impl OpQueue {
    /// `next_id`: number of the first operation.
    pub(super) fn new(next_id: u64) -> Self {
        Self { running: Vec::new(), waiting: VecDeque::new(), next_id: next_id.max(1) }
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id
    }

    pub(super) fn take_id(&mut self) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    pub(super) fn running(&self) -> &[Op] {
        &self.running
    }

    pub(super) fn running_mut(&mut self) -> impl Iterator<Item = &mut Op> {
        self.running.iter_mut()
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &QueuedRequest> {
        self.waiting.iter()
    }

    /// Whether no operation is running or waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Op> {
        self.running.iter().find(|op| op.id() == id)
    }

    /// Running operations that change this instance.
    pub(super) fn for_instance(&self, name: InstanceName) -> impl Iterator<Item = &Op> {
        self.running.iter().filter(move |op| op.affects(name))
    }

    pub(super) fn for_instance_mut(&mut self, name: InstanceName) -> impl Iterator<Item = &mut Op> {
        self.running.iter_mut().filter(move |op| op.affects(name))
    }

    /// Whether the whole node is going down, see [`Op::is_taking_node_down`].
    pub(super) fn is_taking_node_down(&self) -> bool {
        self.running.iter().any(Op::is_taking_node_down)
    }

    pub(super) fn is_quiescing(&self) -> bool {
        self.running.iter().any(Op::is_quiescing)
    }

    pub(super) fn add(&mut self, op: Op) {
        self.running.push(op);
    }

    /// Replaces a running operation with its next state.
    pub(super) fn update(&mut self, op: Op) {
        match self.running.iter_mut().find(|running| running.id() == op.id()) {
            Some(running) => *running = op,
            None => report_broken_invariant("an operation that advances is running"),
        }
    }

    /// Removes a running operation that has ended.
    pub(super) fn remove(&mut self, id: u64) {
        match self.running.iter().position(|op| op.id() == id) {
            Some(index) => drop(self.running.remove(index)),
            None => report_broken_invariant("an operation ends only once"),
        }
    }

    /// Finds what blocks a request of this kind: a conflicting operation that is running, or an earlier request that
    /// still waits.
    pub(super) fn find_conflict(&self, kind: OpKind, locks: &BTreeSet<Daemon>) -> Option<Conflict> {
        if let Some(op) = self.running.iter().find(|op| blocks(op, kind, locks)) {
            return Some(Conflict { id: op.id(), kind: op.kind() });
        }
        self.waiting.iter().find(|w| w.overlaps(locks)).map(|w| Conflict { id: w.id, kind: w.request.kind })
    }

    /// Queues a request, and returns the number of its operation. Refuses it if it must not wait or the queue is full.
    pub(super) fn enqueue(
        &mut self,
        request: Request,
        locks: BTreeSet<Daemon>,
        conflict: Conflict,
    ) -> Result<u64, CommandRefusal> {
        if request.params.no_wait {
            return Err(CommandRefusal::new(Exit::Temporary, format!("{conflict}, try later")));
        }
        if self.waiting.len() >= OPS_WAITING_MAX {
            let message = format!("{conflict} and {OPS_WAITING_MAX} others wait, try later");
            return Err(CommandRefusal::new(Exit::Temporary, message));
        }
        let id = self.take_id();
        self.waiting.push_back(QueuedRequest { id, request, locks });
        Ok(id)
    }

    /// Removes the first waiting request that is no longer blocked.
    pub(super) fn pop_unblocked(&mut self) -> Option<QueuedRequest> {
        let mut earlier_locks: BTreeSet<Daemon> = BTreeSet::new();
        for (index, next) in self.waiting.iter().enumerate() {
            let is_blocked = self.running.iter().any(|op| blocks(op, next.request.kind, &next.locks));
            if !is_blocked && !next.overlaps(&earlier_locks) {
                return self.waiting.remove(index);
            }
            earlier_locks.extend(&next.locks);
        }
        None
    }

    /// Removes waiting requests.
    pub(super) fn remove_waiting(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> Vec<QueuedRequest> {
        let (removed, remaining): (Vec<QueuedRequest>, Vec<QueuedRequest>) =
            std::mem::take(&mut self.waiting).into_iter().partition(predicate);
        self.waiting = remaining.into();
        removed
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        if self.waiting.len() > OPS_WAITING_MAX {
            return Err(format!("{} operations wait, more than the limit", self.waiting.len()));
        }
        let mut seen = BTreeSet::new();
        for id in self.running.iter().map(Op::id).chain(self.waiting.iter().map(|w| w.id)) {
            if id >= self.next_id || !seen.insert(id) {
                return Err(format!("operation number {id} is not unique"));
            }
        }
        self.running.iter().try_for_each(Op::check_invariants)
    }
}

/// Whether an operation has to end before a request of this kind, which needs these daemons, can start.
fn blocks(op: &Op, kind: OpKind, locks: &BTreeSet<Daemon>) -> bool {
    let run_together =
        matches!((kind, op.phase()), (OpKind::Scale(..), Phase::Roll(_)) | (OpKind::Roll, Phase::Scale(_)));
    !run_together && !op.locks().is_disjoint(locks)
}
