//! Running operations, and requests that wait for them.

use std::collections::{BTreeSet, VecDeque};

use wk_types::{Daemon, InstanceName};

use super::op::Op;
use super::phase::Phase;
use super::{OpKind, Request};

/// A request that waits for other operations.
#[derive(Debug, Clone)]
pub struct QueuedRequest {
    /// Number that its operation will have.
    pub id: u64,
    pub request: Request,
    pub(super) locks: BTreeSet<Daemon>,
}

#[derive(Debug)]
pub(super) struct OpQueue {
    running: Vec<Op>,
    /// In the order of arrival.
    waiting: VecDeque<QueuedRequest>,
    /// Number of the next operation.
    next_id: u64,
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

    pub(super) fn waiting(&self) -> &VecDeque<QueuedRequest> {
        &self.waiting
    }

    /// Whether no operation is running or waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn get(&self, id: u64) -> Option<&Op> {
        self.running.iter().find(|op| op.id == id)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Op> {
        self.running.iter_mut().find(|op| op.id == id)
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

    pub(super) fn remove(&mut self, id: u64) -> Option<Op> {
        let index = self.running.iter().position(|op| op.id == id)?;
        Some(self.running.remove(index))
    }

    /// Finds what blocks a request of this kind: a conflicting operation that is running, or an earlier request that
    /// still waits.
    pub(super) fn find_conflict(&self, kind: OpKind, locks: &BTreeSet<Daemon>) -> Option<(u64, OpKind)> {
        let running = self
            .running
            .iter()
            .find(|op| blocks(op, kind) && !op.locks().is_disjoint(locks))
            .map(|op| (op.id, op.kind()));
        running.or_else(|| self.waiting.iter().find(|w| !w.locks.is_disjoint(locks)).map(|w| (w.id, w.request.kind)))
    }

    /// Queues a request, and returns the number of its operation.
    pub(super) fn enqueue(&mut self, request: Request, locks: BTreeSet<Daemon>) -> u64 {
        let id = self.take_id();
        self.waiting.push_back(QueuedRequest { id, request, locks });
        id
    }

    /// Removes the first waiting request that is no longer blocked.
    pub(super) fn pop_unblocked(&mut self) -> Option<QueuedRequest> {
        let mut earlier_locks: BTreeSet<Daemon> = BTreeSet::new();
        for (index, next) in self.waiting.iter().enumerate() {
            let is_blocked =
                self.running.iter().any(|op| blocks(op, next.request.kind) && !op.locks().is_disjoint(&next.locks));
            if !is_blocked && earlier_locks.is_disjoint(&next.locks) {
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
}

/// Whether an operation has to end before an overlapping request of this kind can start.
fn blocks(op: &Op, kind: OpKind) -> bool {
    let is_rolling = matches!(op.phase, Phase::Roll(_));
    !matches!((kind, op.kind()), (OpKind::Scale(..), _) if is_rolling)
        && !matches!((kind, op.kind()), (OpKind::Roll, OpKind::Scale(..)))
}
