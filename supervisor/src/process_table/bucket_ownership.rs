//! Tracks which slots own the *buckets* of a pool, the partitions of its work. `slots` is the wanted number of owners,
//! and the *owner count* is the published number. [`wk_topology::assignment`] decides when that count changes. This
//! file tells that module which daemons have acknowledged the current *epoch* (version) of the node table.

use wk_topology::assignment::{Assignments, DesiredSlots, MoveProgress, NodeConditions};
use wk_types::{Daemon, InstanceName, Pool};

use super::backoff::Time;
use super::instances::Instances;
use super::op_queue::OpQueue;
use super::outbox::Outbox;
use super::pool_sizes::PoolSizes;
use crate::spec::NodeSpec;

/// Slots that own the buckets of each pool, as published in the node table.
#[derive(Debug)]
pub(super) struct BucketOwners {
    assignments: Assignments<u16>,
    /// Epoch of the node table. It grows with each change of bucket ownership.
    epoch: u64,
}

/// Moves buckets between the slots of a pool.
pub(super) struct BucketMover<'a> {
    pub(super) ops: &'a OpQueue,
    pub(super) instances: &'a Instances,
    pub(super) accepts_clients: bool,
    pub(super) owners: &'a mut BucketOwners,
    pub(super) outbox: &'a mut Outbox,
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

    pub(super) fn owner_count(&self, pool: Daemon) -> u16 {
        self.assignments.get(pool).copied().unwrap_or(1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Daemon, &u16)> {
        self.assignments.iter()
    }

    /// Sets the owner counts to the wanted numbers. Only for a node that is down.
    pub(super) fn reset(&mut self, spec: &NodeSpec, pool_sizes: &PoolSizes) {
        self.assignments = spec
            .daemons
            .keys()
            .flat_map(|host| spec.daemons_in_process(*host).map(|pool| (pool, pool_sizes.get(*host))))
            .collect();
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

    /// Cancels the current move at once, so that the held items go to their old owners.
    pub(super) fn cancel_move(&mut self) {
        if let Some((pool, target)) = self.current_move() {
            self.epoch += u64::from(self.assignments.next_slots(pool).is_some());
            self.assignments.cancel_move(Time::ZERO, pool, target);
        }
    }

    pub(super) fn set_failing_over(&mut self, is_failing_over: bool) {
        self.assignments.set_failing_over(is_failing_over);
    }

    pub(super) fn is_failing_over(&self) -> bool {
        self.assignments.is_failing_over()
    }

    /// Number of slots of a pool after the current move, and whether the move is in its second step. The number is 0 if
    /// no buckets of this pool are moving.
    pub(super) fn move_target(&self, pool: Daemon) -> (u16, bool) {
        self.assignments.next_slots(pool).map_or((0, false), |(slots, migrating)| (*slots, migrating))
    }

    /// Processes that are connected to other daemons and have not acknowledged the current epoch.
    pub(super) fn unacked_instances(&self, instances: &Instances) -> impl Iterator<Item = InstanceName> {
        instances
            .iter()
            .filter(|i| wk_topology::dependencies::has_worker_links(i.name.daemon))
            .filter(|i| i.process.as_ref().is_some_and(|p| p.acked_epoch < self.epoch))
            .map(|i| i.name)
    }

    /// Next time at which [`BucketMover::advance`] has something to do.
    pub(super) fn next_deadline(&self, instances: &Instances) -> Option<Time> {
        self.current_move()?;
        self.assignments.deadline(self.unacked_instances(instances).next().is_none())
    }
}

impl BucketMover<'_> {
    /// Continues the move of buckets, or begins one for these changes. Returns whether the node table changed.
    pub(super) fn advance(&mut self, now: Time, changes: Vec<DesiredSlots<u16>>) -> bool {
        if changes.is_empty() && self.owners.current_move().is_none() {
            return false;
        }
        let unacked: Vec<InstanceName> = self.owners.unacked_instances(self.instances).collect();
        let observed = NodeConditions {
            now,
            accepts_clients: self.accepts_clients,
            quiescing: self.ops.is_quiescing(),
            epoch_applied: unacked.is_empty(),
        };
        let (_, was_draining_channels) = self.owners.move_target(Daemon::Worker(Pool::Channel));
        match self.owners.assignments.advance(observed, changes) {
            MoveProgress::Unchanged => return false,
            MoveProgress::Changed => {}
            MoveProgress::Cancelled(pool) => self.report_cancelled_move(pool, &unacked, was_draining_channels),
        }
        self.owners.epoch += 1;
        true
    }

    fn report_cancelled_move(&mut self, pool: Daemon, unacked: &[InstanceName], was_draining_channels: bool) {
        let unacked: Vec<String> = unacked.iter().map(ToString::to_string).collect();
        let mut text =
            format!("buckets of {pool} do not move yet: {} did not get ready for it; retrying", unacked.join(", "));
        if was_draining_channels {
            text.push_str(
                ". A channel moves only when its messages are delivered. If there is a backlog of deliveries, scale \
                 worker.push first",
            );
        }
        for op in self.ops.running().iter().filter(|op| op.locks().contains(&pool)) {
            self.outbox.op_text(op.id(), text.clone());
        }
    }
}
