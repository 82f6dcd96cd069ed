//! Running operations, and requests that wait for them.

use std::collections::{BTreeSet, VecDeque};

use wk_types::{Daemon, InstanceName};

use super::op::Op;
use super::phase::Phase;
use super::{Kind, Request};

/// A request that waits for other operations.
#[derive(Debug, Clone)]
pub struct Waiting {
    /// Number that its operation will have.
    pub id: u64,
    pub request: Request,
    pub(super) locks: BTreeSet<Daemon>,
}

#[derive(Debug)]
pub(super) struct Operations {
    running: Vec<Op>,
    /// In the order of arrival.
    waiting: VecDeque<Waiting>,
    /// Number of the next operation.
    next_id: u64,
}

impl Operations {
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

    pub(super) fn waiting(&self) -> &VecDeque<Waiting> {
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
    pub(super) fn of(&self, name: InstanceName) -> impl Iterator<Item = &Op> {
        self.running.iter().filter(move |op| op.covers(name))
    }

    pub(super) fn of_mut(&mut self, name: InstanceName) -> impl Iterator<Item = &mut Op> {
        self.running.iter_mut().filter(move |op| op.covers(name))
    }

    /// Whether the whole node is going down, see [`Op::leaves`].
    pub(super) fn leave(&self) -> bool {
        self.running.iter().any(Op::leaves)
    }

    pub(super) fn quiesce(&self) -> bool {
        self.running.iter().any(Op::quiescing)
    }

    pub(super) fn add(&mut self, op: Op) {
        self.running.push(op);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Op> {
        let index = self.running.iter().position(|op| op.id == id)?;
        Some(self.running.remove(index))
    }

    /// Finds what blocks a request of this kind: a conflicting operation that is running, or an earlier request that still waits.
    pub(super) fn in_the_way(&self, kind: Kind, locks: &BTreeSet<Daemon>) -> Option<(u64, Kind)> {
        let running = self.running.iter().find(|op| blocks(op, kind) && !op.locks().is_disjoint(locks)).map(|op| (op.id, op.kind()));
        running.or_else(|| self.waiting.iter().find(|w| !w.locks.is_disjoint(locks)).map(|w| (w.id, w.request.kind)))
    }

    /// Queues a request, and returns the number of its operation.
    pub(super) fn wait(&mut self, request: Request, locks: BTreeSet<Daemon>) -> u64 {
        let id = self.take_id();
        self.waiting.push_back(Waiting { id, request, locks });
        id
    }

    /// Removes the first waiting request that is no longer blocked.
    pub(super) fn take_free(&mut self) -> Option<Waiting> {
        let mut before: BTreeSet<Daemon> = BTreeSet::new();
        let is_free = |next: &Waiting| {
            let blocked = self.running.iter().any(|op| blocks(op, next.request.kind) && !op.locks().is_disjoint(&next.locks));
            let is_free = !blocked && before.is_disjoint(&next.locks);
            before.extend(&next.locks);
            is_free
        };
        let index = self.waiting.iter().position(is_free)?;
        self.waiting.remove(index)
    }

    /// Removes waiting requests.
    pub(super) fn withdraw(&mut self, which: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let (gone, kept): (Vec<Waiting>, Vec<Waiting>) = std::mem::take(&mut self.waiting).into_iter().partition(which);
        self.waiting = kept.into();
        gone
    }
}

/// Whether an operation has to end before an overlapping request of this kind can start.
fn blocks(op: &Op, kind: Kind) -> bool {
    let partial_roll = matches!(op.phase, Phase::Roll(_));
    !matches!((kind, op.kind()), (Kind::Scale(..), _) if partial_roll) && !matches!((kind, op.kind()), (Kind::Roll, Kind::Scale(..)))
}
