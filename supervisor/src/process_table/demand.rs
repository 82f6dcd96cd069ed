//! Derives from the desired state which instances should run.

use std::time::Duration;

use wk_topology::activation;
use wk_topology::assignment::DesiredSlots;
use wk_types::{Daemon, InstanceName};

use super::Instance;
use super::bucket_ownership::BucketOwners;
use super::instances::Instances;
use super::marks::InstanceMarks;
use super::op_queue::OpQueue;
use super::pool_sizes::{PoolSizes, SizeOrigin};
use crate::limits::{SLOTS_MAX, START_ATTEMPTS};
use crate::spec::NodeSpec;

/// The parts that together decide which instances should run. Handlers only read it. A handler that changes one of the
/// parts borrows that part alone.
#[derive(Debug)]
pub(super) struct Demand {
    pub(super) spec: NodeSpec,
    pub(super) pool_sizes: PoolSizes,
    pub(super) marks: InstanceMarks,
    pub(super) owners: BucketOwners,
    pub(super) ops: OpQueue,
}

impl Demand {
    /// Whether the instance should run.
    pub(super) fn is_wanted(&self, name: InstanceName) -> bool {
        self.has_slot(name) && !self.marks.is_stopped(name)
    }

    /// Whether the instance should run, and is not on hold.
    pub(super) fn is_supervised(&self, name: InstanceName) -> bool {
        self.is_wanted(name) && !self.marks.is_on_hold(name)
    }

    pub(super) fn has_slot(&self, name: InstanceName) -> bool {
        name.slot < self.slot_limit(name.daemon)
    }

    /// Number of slots in which the daemon may have processes: those that are in use, those that own buckets, and those
    /// that are about to.
    pub(super) fn slot_limit(&self, host: Daemon) -> u16 {
        if !self.spec.daemons.contains_key(&host) {
            return 0;
        }
        let owner_counts = self.spec.daemons_in_process(host).map(|pool| self.owners.owner_count(pool));
        let next = self.current_move(host).map(|(_, to)| to);
        owner_counts.chain(next).fold(self.active_slots(host), u16::max)
    }

    /// [`Self::slot_limit`] of each daemon.
    pub(super) fn slot_limits(&self) -> impl Iterator<Item = (Daemon, u16)> {
        self.spec.daemons.keys().map(|daemon| (*daemon, self.slot_limit(*daemon)))
    }

    /// Number of slots in use: the wanted ones, and those that a roll has added.
    pub(super) fn active_slots(&self, daemon: Daemon) -> u16 {
        let added = self.ops.running().iter().map(|op| op.added_slots(daemon)).max();
        (self.pool_sizes.get(daemon) + added.unwrap_or(0)).min(SLOTS_MAX)
    }

    /// The pool of this daemon whose buckets move, with its future number of slots.
    pub(super) fn current_move(&self, host: Daemon) -> Option<(Daemon, u16)> {
        self.owners.current_move().filter(|(moving, _)| self.spec.daemons_in_process(host).any(|pool| pool == *moving))
    }

    /// Whether the published owner count is the wanted one.
    pub(super) fn is_ownership_settled(&self, host: Daemon) -> bool {
        self.spec.daemons_in_process(host).all(|pool| self.owners.owner_count(pool) == self.active_slots(host))
    }

    /// Whether the supervisor itself has chosen the number of slots in use, and no roll adds any.
    pub(super) fn is_sized_by_load(&self, host: Daemon) -> bool {
        self.pool_sizes.origin(host) == SizeOrigin::Load
            && self.ops.running().iter().all(|op| op.is_automatic() || op.resized_pool() != Some(host))
    }

    /// Whether the supervisor has added this worker by itself, and it owns no buckets. The node is complete without it.
    pub(super) fn is_spare(&self, name: InstanceName) -> bool {
        self.is_sized_by_load(name.daemon)
            && self.spec.daemons_in_process(name.daemon).all(|pool| self.owners.owner_count(pool) <= name.slot)
    }

    /// Pools whose owner count differs from the wanted one.
    pub(super) fn ownership_changes(&self, instances: &Instances) -> Vec<DesiredSlots<u16>> {
        let mut changes = Vec::new();
        for host in self.spec.daemons.keys().copied() {
            let slots = self.active_slots(host);
            for pool in self.spec.daemons_in_process(host) {
                let owner_count = self.owners.owner_count(pool);
                if owner_count != slots {
                    let mut owners = (0..owner_count.max(slots)).map(|slot| InstanceName { daemon: host, slot });
                    changes.push(DesiredSlots { pool, slots, ready: owners.all(|name| instances.is_ready(name)) });
                }
            }
        }
        changes
    }

    /// Wanted instances of one daemon.
    pub(super) fn wanted_instances<'a>(
        &'a self,
        instances: &'a Instances,
        daemon: Daemon,
    ) -> impl Iterator<Item = &'a Instance> {
        let slots = self.slot_limit(daemon);
        instances.for_daemon(daemon).filter(move |i| i.name.slot < slots && !self.marks.is_stopped(i.name))
    }

    /// Whether the requirements of a daemon are ready. Until clients are accepted, all wanted slots of a required
    /// daemon must be ready. After that, one ready slot is enough, so that one slot in a crash loop does not keep other
    /// daemons from coming back.
    pub(super) fn requirements_ready(&self, instances: &Instances, daemon: Daemon, accepts_clients: bool) -> bool {
        activation::can_activate(self.spec.requires(daemon), |d| self.readiness(instances, d), accepts_clients)
    }

    /// Whether all daemons that clients need are ready. Instances that an operator has stopped do not count as ready.
    pub(super) fn all_required_ready(&self, instances: &Instances) -> bool {
        let required = self.spec.daemons.iter().filter(|(_, spec)| spec.required).map(|(daemon, _)| *daemon);
        activation::can_allow_clients(required, |d| self.readiness(instances, d))
    }

    /// Readiness of each wanted instance of a daemon.
    fn readiness<'a>(&'a self, instances: &'a Instances, daemon: Daemon) -> impl Iterator<Item = bool> {
        self.wanted_instances(instances, daemon).filter(|i| !self.is_spare(i.name)).map(Instance::is_ready)
    }

    /// Whether a crashed instance gets no further attempt, because its start is being rolled back or is about to be.
    pub(super) fn is_given_up(&self, instance: &Instance) -> bool {
        let name = instance.name;
        let fails_start = self.is_required(name.daemon) && instance.start_crashes >= START_ATTEMPTS;
        !self.is_wanted(name) || (fails_start && self.ops.for_instance(name).any(|op| op.would_roll_back(name)))
    }

    /// Whether clients need this daemon.
    pub(super) fn is_required(&self, daemon: Daemon) -> bool {
        self.spec.daemons.get(&daemon).is_some_and(|spec| spec.required)
    }

    pub(super) fn start_timeout(&self, daemon: Daemon) -> Duration {
        self.spec.daemons.get(&daemon).map_or(Duration::MAX, |spec| spec.start_timeout)
    }
}
