//! Saves the desired and actual state of the node, and restores it in the next supervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::{Daemon, InstanceName};

use super::ProcessTable;
use crate::process_table::admission::Admission;
use crate::process_table::backoff::Time;
use crate::process_table::marks::InstanceMarks;
use crate::process_table::op_queue::OpQueue;
use crate::process_table::termination::{Terminator, kills_orphans};
use crate::process_table::{DesiredState, InactiveState, Instance, LineKind, LiveProcess, SizeOrigin, UnfinishedOp};

impl ProcessTable {
    /// Desired state, to be saved for the next supervisor.
    pub fn desired_state(&self) -> DesiredState {
        let demand = &self.demand;
        let node_stop = self.ops().iter().find(|op| op.is_taking_node_down());
        DesiredState {
            slots: demand
                .spec
                .daemons
                .keys()
                .map(|d| (d.name().to_owned(), demand.pool_sizes.size_without_load(*d)))
                .collect(),
            automatic_slots: self.automatic_slots(),
            pool_maxima: demand.spec.pool_maxima.iter().map(|(d, max)| (d.name().to_owned(), *max)).collect(),
            stopped: demand.marks.stopped().map(|name| name.to_string()).collect(),
            on_hold: demand.marks.on_hold().map(|name| name.to_string()).collect(),
            accepts_clients: self.accepts_clients(),
            epoch: demand.owners.epoch(),
            owner_counts: demand.owners.iter().map(|(d, n)| (d.name().to_owned(), *n)).collect(),
            is_moving_buckets: demand.owners.current_move().is_some(),
            next_op: demand.ops.next_id(),
            unfinished_op: node_stop.and_then(|op| UnfinishedOp::for_kind(op.kind())),
            timing: self.timing.clone(),
            programs: self.programs.clone(),
            removed_generations: self
                .instances
                .removed_generations()
                .map(|(name, generation)| (name.to_string(), generation))
                .collect(),
        }
    }

    /// Sizes of the pools that follow the load. An unfinished automatic scale is left out: the next supervisor decides
    /// again.
    fn automatic_slots(&self) -> BTreeMap<String, u16> {
        let demand = &self.demand;
        let mut slots = BTreeMap::new();
        for &pool in demand.spec.daemons.keys().filter(|pool| demand.pool_sizes.automatic_range(**pool).is_some()) {
            let size = if demand.is_sized_by_load(pool) { self.owner_count(pool) } else { self.slots(pool) };
            slots.insert(pool.name().to_owned(), size);
        }
        slots
    }

    /// Restores pool sizes that an earlier command has set. Only for a node that is down.
    pub fn preset_slots(&mut self, slots: &BTreeMap<Daemon, u16>) {
        for (daemon, count) in slots {
            self.demand.pool_sizes.set(*daemon, *count, SizeOrigin::Command);
        }
        self.create_stopped_slots();
    }

    /// Applies the desired state of the earlier supervisor. `configured_slots`: pool sizes that it had read from its
    /// file. If a size in the file has changed since then, the file wins. Call it only on a new table, which has no
    /// processes yet.
    pub fn restore(&mut self, desired: DesiredState, configured_slots: &BTreeMap<String, u16>) {
        let demand = &mut self.demand;
        let is_resized = demand.pool_sizes.restore(&desired, configured_slots);
        demand.owners.reset(&demand.spec, &demand.pool_sizes);
        for (name, owner_count) in &desired.owner_counts {
            let Ok(pool) = name.parse::<Daemon>() else { continue };
            demand.owners.restore(pool, *owner_count);
        }
        demand.owners.raise_epoch(desired.epoch + u64::from(is_resized || desired.is_moving_buckets));
        let limits: BTreeMap<Daemon, u16> = demand.slot_limits().collect();
        self.instances.retain_unused(|name| name.slot < limits.get(&name.daemon).copied().unwrap_or(1));
        self.add_slots();
        self.demand.marks = InstanceMarks::new(self.parse_slots(&desired.stopped), self.parse_slots(&desired.on_hold));
        self.demand.ops = OpQueue::new(desired.next_op);
        self.admission = Admission::new(desired.accepts_clients);
        self.timing = desired.timing;
        self.programs = desired.programs;
    }

    /// Parses saved names, and leaves out those that have no slot on this node.
    fn parse_slots(&self, names: &[String]) -> BTreeSet<InstanceName> {
        names.iter().filter_map(|name| name.parse().ok()).filter(|name| self.demand.has_slot(*name)).collect()
    }

    /// Takes over one slot. `is_live`: the recorded process is alive. The process is asked again for its health and
    /// other state. If it has ended, the caller reports that with [`crate::process_table::ProcessEvent::Exited`].
    /// `is_reexec`: this is still the same supervisor process, which has only replaced its program.
    pub fn adopt(&mut self, now: Time, mut instance: Instance, is_live: bool, is_reexec: bool) {
        let name = instance.name;
        if !self.demand.spec.daemons.contains_key(&name.daemon) {
            return;
        }
        if matches!(instance.inactive_state, InactiveState::Spawning) {
            // No process was started. Its generation number is not used again.
            instance.inactive_state = InactiveState::Idle;
        }
        if let Some(process) = instance.process.as_mut() {
            process.adopt(now);
            process.adopted |= !is_reexec;
            process.accepts_clients &= self.accepts_clients();
        }
        let mut terminator = Terminator { demand: &self.demand, outbox: &mut self.outbox };
        let is_terminating = !is_reexec && terminator.apply_orphan_policy(now, &mut instance, is_live);
        if is_live || self.instances.get(name).is_some() {
            self.instances.insert(instance);
        }
        if is_live && !is_reexec {
            let text = if is_terminating { "outlived its supervisor, waiting for it to end" } else { "adopted" };
            self.outbox.log(&self.demand.ops, name, LineKind::Info, text.into());
        }
    }

    /// Takes over a process that is not in the registry but was found by the marker in its environment.
    pub fn adopt_unrecorded(&mut self, now: Time, name: InstanceName, generation: u64, pid: u32, incarnation: u64) {
        let mut instance = self.instances.get(name).cloned().unwrap_or_else(|| self.instances.empty_slot(name));
        instance.generation = instance.generation.max(generation);
        // Without a registry entry, assume that the process was started under the present policy.
        let dies_with_parent = kills_orphans(&self.demand.spec, name.daemon);
        instance
            .set_process(LiveProcess { dies_with_parent, ..LiveProcess::new(pid, incarnation, now, Duration::ZERO) });
        self.adopt(now, instance, true, false);
    }

    /// Marks a generation number as used, because the earlier supervisor has used it or was about to. Only for an
    /// instance without a live process.
    pub fn reserve_generation(&mut self, name: InstanceName, generation: u64) {
        self.instances.reserve_generation(name, generation);
    }
}
