//! All instances of the node, which are its actual state.

use std::collections::{BTreeMap, BTreeSet};

use wk_telemetry::report_broken_invariant;
use wk_types::{Daemon, InstanceName};

use super::{InactiveState, Instance, LiveProcess};

/// The instances, sorted by name.
///
/// INVARIANT: a generation number of a slot is never used twice, even if the slot is removed and comes back. So late
/// events of its old processes are not applied to new ones.
#[derive(Debug, Default)]
pub(super) struct Instances {
    by_name: BTreeMap<InstanceName, Instance>,
    /// Last generation of each removed slot.
    removed_generations: BTreeMap<InstanceName, u64>,
}

impl Instances {
    pub(super) fn get(&self, name: InstanceName) -> Option<&Instance> {
        self.by_name.get(&name)
    }

    pub(super) fn get_mut(&mut self, name: InstanceName) -> Option<&mut Instance> {
        self.by_name.get_mut(&name)
    }

    /// Looks up an instance that the caller has found in the same step. `None` is reported as a broken invariant.
    #[track_caller]
    pub(super) fn existing(&self, name: InstanceName) -> Option<&Instance> {
        let instance = self.by_name.get(&name);
        if instance.is_none() {
            report_broken_invariant(format_args!("{name} is in the process table"));
        }
        instance
    }

    /// Mutable form of [`Self::existing`].
    #[track_caller]
    pub(super) fn existing_mut(&mut self, name: InstanceName) -> Option<&mut Instance> {
        self.existing(name)?;
        self.by_name.get_mut(&name)
    }

    pub(super) fn process(&self, name: InstanceName) -> Option<&LiveProcess> {
        self.get(name)?.process.as_ref()
    }

    pub(super) fn process_mut(&mut self, name: InstanceName) -> Option<&mut LiveProcess> {
        self.get_mut(name)?.process.as_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Instance> {
        self.by_name.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Instance> {
        self.by_name.values_mut()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = InstanceName> {
        self.by_name.keys().copied()
    }

    pub(super) fn for_daemon(&self, daemon: Daemon) -> impl Iterator<Item = &Instance> {
        let first = InstanceName { daemon, slot: u16::MIN };
        let last = InstanceName { daemon, slot: u16::MAX };
        self.by_name.range(first..=last).map(|(_, instance)| instance)
    }

    pub(super) fn is_ready(&self, name: InstanceName) -> bool {
        self.get(name).is_some_and(Instance::is_ready)
    }

    pub(super) fn is_live(&self, name: InstanceName) -> bool {
        self.get(name).is_some_and(Instance::is_live)
    }

    /// Whether any process was told to accept clients.
    pub(super) fn any_accepts_clients(&self) -> bool {
        self.iter().any(|i| i.process.as_ref().is_some_and(|p| p.accepts_clients))
    }

    /// Returns `Some` when all targets have ended, except those that survive SIGKILL. It lists their names. An
    /// operation does not wait for them, because it would block other operations forever.
    pub(super) fn unkillable_if_ended(&self, targets: &BTreeSet<InstanceName>) -> Option<Vec<String>> {
        let mut stuck = Vec::new();
        for instance in targets.iter().filter_map(|name| self.get(*name)).filter(|i| i.is_live()) {
            if !instance.is_stuck() {
                return None;
            }
            stuck.push(instance.name.to_string());
        }
        Some(stuck)
    }

    /// Creates the missing slots of each daemon, up to the given number. Returns their names.
    pub(super) fn add_slots(&mut self, slot_counts: impl Iterator<Item = (Daemon, u16)>) -> BTreeSet<InstanceName> {
        let mut added = BTreeSet::new();
        for (daemon, count) in slot_counts {
            for slot in 0..count {
                let name = InstanceName { daemon, slot };
                if !self.by_name.contains_key(&name) {
                    let instance = self.empty_slot(name);
                    self.by_name.insert(name, instance);
                    added.insert(name);
                }
            }
        }
        added
    }

    /// Creates an instance to be inserted. If the slot existed before, its generation numbers continue.
    pub(super) fn empty_slot(&mut self, name: InstanceName) -> Instance {
        Instance { generation: self.removed_generations.remove(&name).unwrap_or_default(), ..Instance::new(name) }
    }

    /// Inserts or replaces an instance that was taken over from an earlier supervisor.
    pub(super) fn insert(&mut self, instance: Instance) {
        self.by_name.insert(instance.name, instance);
    }

    /// Removes a slot, and remembers its last generation.
    pub(super) fn remove(&mut self, name: InstanceName) {
        if let Some(instance) = self.by_name.remove(&name) {
            self.removed_generations.insert(name, instance.generation);
        }
    }

    /// Drops slots without remembering their generations. Only for a new table, whose slots never had a process.
    pub(super) fn retain_unused(&mut self, keep: impl Fn(InstanceName) -> bool) {
        self.by_name.retain(|name, _| keep(*name));
    }

    /// Last generation of a removed slot. 0: it had none.
    pub(super) fn removed_generation(&self, name: InstanceName) -> u64 {
        self.removed_generations.get(&name).copied().unwrap_or_default()
    }

    pub(super) fn removed_generations(&self) -> impl Iterator<Item = (InstanceName, u64)> {
        self.removed_generations.iter().map(|(name, generation)| (*name, *generation))
    }

    /// Marks the generation numbers of a slot as used, up to this one.
    pub(super) fn reserve_generation(&mut self, name: InstanceName, generation: u64) {
        let last = match self.by_name.get_mut(&name) {
            Some(instance) => &mut instance.generation,
            None => self.removed_generations.entry(name).or_default(),
        };
        *last = generation.max(*last);
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        for (name, instance) in &self.by_name {
            if instance.name != *name {
                return Err(format!("{} is stored as {name}", instance.name));
            }
            if self.removed_generations.contains_key(name) {
                return Err(format!("{name} exists, but is recorded as removed"));
            }
            let Some(process) = &instance.process else { continue };
            if !matches!(instance.inactive_state, InactiveState::Idle) {
                return Err(format!("{name} has a process and waits for another"));
            }
            if process.times.ready.is_some() && process.times.activate.is_none() {
                return Err(format!("{name} is ready before it was activated"));
            }
        }
        Ok(())
    }
}
