//! Tracks which slots own the *buckets* of a pool, the partitions of its work. `slots` is the wanted number of owners,
//! and the *owner count* is the published number. [`wk_node::assignment`] decides when that count changes. This file
//! tells that module which daemons are ready, and which have acknowledged the current *epoch* (version) of the node
//! table.

use wk_node::assignment::{Assignments, DesiredSlots, MoveProgress, NodeConditions};
use wk_types::{Daemon, InstanceName};

use super::{Op, OpKind, ProcessTable};
use crate::process_table::backoff::Time;

/// Slots that own the buckets of each pool, as published in the node table.
#[derive(Debug)]
pub(super) struct BucketOwners {
    assignments: Assignments<u16>,
    /// Epoch of the node table. It grows with each change of bucket ownership.
    epoch: u64,
}

impl BucketOwners {
    pub(super) fn new(epoch: u64) -> Self {
        Self { assignments: Assignments::default(), epoch }
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Continues after an epoch that an earlier supervisor has published.
    pub(super) fn raise_epoch(&mut self, epoch: u64) {
        self.epoch = self.epoch.max(epoch);
    }

    fn owner_count(&self, pool: Daemon) -> u16 {
        self.assignments.get(pool).copied().unwrap_or(1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Daemon, &u16)> {
        self.assignments.iter()
    }

    fn set(&mut self, assignments: Assignments<u16>) {
        self.assignments = assignments;
    }

    /// Sets the owner count of a pool that this release knows. Only for a new table.
    pub(super) fn restore(&mut self, pool: Daemon, owner_count: u16) {
        if self.assignments.get(pool).is_some() {
            self.assignments.set(pool, owner_count);
        }
    }

    /// The pool whose buckets are moving, and its number of slots after the move.
    pub(super) fn current_move(&self) -> Option<(Daemon, u16)> {
        self.assignments.pending_move().map(|(pool, to)| (pool, *to))
    }

    /// Number of slots of a pool after the current move, and whether the move is in its second step. The number is 0 if
    /// no buckets of this pool are moving.
    pub(super) fn move_target(&self, pool: Daemon) -> (u16, bool) {
        self.assignments.next_slots(pool).map_or((0, false), |(slots, migrating)| (*slots, migrating))
    }

    fn deadline(&self, all_acked: bool) -> Option<Time> {
        self.assignments.deadline(all_acked)
    }

    fn advance(&mut self, observed: NodeConditions, changes: Vec<DesiredSlots<u16>>) -> MoveProgress {
        let outcome = self.assignments.advance(observed, changes);
        self.epoch += u64::from(outcome != MoveProgress::Unchanged);
        outcome
    }
}

impl ProcessTable {
    /// Number of slots that own buckets of a pool, counted from slot 0. It can differ from the wanted number.
    pub fn owner_count(&self, pool: Daemon) -> u16 {
        self.bucket_owners.owner_count(pool)
    }

    /// Sets the owner counts to the wanted numbers. Only for a node that is down.
    pub(super) fn reset_owners(&mut self) {
        let assignments = self
            .spec
            .daemons
            .keys()
            .flat_map(|host| self.spec.daemons_in_process(*host).map(|pool| (pool, self.slots(*host))))
            .collect();
        self.bucket_owners.set(assignments);
    }

    /// Slots of a daemon that need a process: those that are wanted, those that own buckets, and those that are about
    /// to.
    pub(super) fn slots_needed(&self, host: Daemon) -> u16 {
        let owner_counts = self.spec.daemons_in_process(host).map(|pool| self.owner_count(pool));
        let next = self.current_move(host).map(|(_, to)| to);
        owner_counts.chain(next).chain([self.active_slots(host)]).max().unwrap_or(1)
    }

    /// The pool of this daemon whose buckets move, with its future number of slots.
    fn current_move(&self, host: Daemon) -> Option<(Daemon, u16)> {
        self.bucket_owners
            .current_move()
            .filter(|(moving, _)| self.spec.daemons_in_process(host).any(|pool| pool == *moving))
    }

    /// Whether the published owner count is the wanted one.
    pub(super) fn is_ownership_settled(&self, host: Daemon) -> bool {
        self.spec.daemons_in_process(host).all(|pool| self.owner_count(pool) == self.active_slots(host))
    }

    /// Records that a process has applied the node table of this epoch.
    pub fn ack_epoch(&mut self, name: InstanceName, incarnation: u64, epoch: u64) {
        let process = self.instances.get_mut(&name).and_then(|i| i.process.as_mut());
        if let Some(process) = process.filter(|p| p.incarnation == incarnation) {
            process.acked_epoch = process.acked_epoch.max(epoch);
        }
    }

    /// Processes that are connected to other daemons and have not acknowledged the current epoch.
    fn unacked_instances(&self) -> impl Iterator<Item = InstanceName> {
        self.instances
            .values()
            .filter(|i| wk_node::dependencies::has_worker_links(i.name.daemon))
            .filter(|i| i.process.as_ref().is_some_and(|p| p.acked_epoch < self.bucket_owners.epoch()))
            .map(|i| i.name)
    }

    /// Next time at which [`Self::advance_bucket_move`] has something to do.
    pub(super) fn bucket_move_deadline(&self) -> Option<Time> {
        self.bucket_owners.current_move()?;
        self.bucket_owners.deadline(self.unacked_instances().next().is_none())
    }

    /// Continues the move of buckets. Returns whether the node table changed.
    pub(super) fn advance_bucket_move(&mut self, now: Time) -> bool {
        let changes: Vec<DesiredSlots<u16>> = self.pending_changes().collect();
        if changes.is_empty() && self.bucket_owners.current_move().is_none() {
            return false;
        }
        let unacked: Vec<InstanceName> = self.unacked_instances().collect();
        let observed = NodeConditions {
            now,
            accepts_clients: self.accepts_clients,
            quiescing: self.ops.is_quiescing(),
            epoch_applied: unacked.is_empty(),
        };
        let outcome = self.bucket_owners.advance(observed, changes);
        if let MoveProgress::Cancelled(pool) = outcome {
            self.report_cancelled_move(pool, &unacked);
        }
        outcome != MoveProgress::Unchanged
    }

    /// Pools whose owner count differs from the wanted one.
    fn pending_changes(&self) -> impl Iterator<Item = DesiredSlots<u16>> + '_ {
        let pools =
            self.spec.daemons.keys().flat_map(|host| self.spec.daemons_in_process(*host).map(|pool| (*host, pool)));
        pools.filter(|(host, pool)| self.owner_count(*pool) != self.active_slots(*host)).map(|(host, pool)| {
            let slots = self.active_slots(host);
            let ready =
                (0..self.owner_count(pool).max(slots)).all(|slot| self.is_ready(InstanceName { daemon: host, slot }));
            DesiredSlots { pool, slots, ready }
        })
    }

    fn report_cancelled_move(&mut self, pool: Daemon, unacked: &[InstanceName]) {
        let unacked: Vec<String> = unacked.iter().map(ToString::to_string).collect();
        let text =
            format!("buckets of {pool} do not move yet: {} did not get ready for it; retrying", unacked.join(", "));
        let op_ids: Vec<u64> = self.ops.running().iter().filter(|o| o.locks().contains(&pool)).map(Op::id).collect();
        for op in op_ids {
            self.emit_op_text(op, None, text.clone());
        }
    }

    /// Text that says what a scale, or a roll with added slots, waits for.
    pub(super) fn bucket_move_text(&self, op: &Op) -> Option<String> {
        let host = match op.kind() {
            OpKind::Scale(host, _) => host,
            _ => op.surge_pool()?,
        };
        let (pool, to) = self.current_move(host)?;
        let unacked: Vec<String> = self.unacked_instances().take(3).map(|n| n.to_string()).collect();
        Some(format!("buckets of {pool} move to {to} workers: waits for {}", unacked.join(", ")))
    }
}
