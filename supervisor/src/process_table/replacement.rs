//! Verifies that the new process of an instance stays ready during a rolling restart.

use std::time::Duration;

use wk_types::InstanceName;

use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::{InactiveState, Instance, LastExit};

/// An instance whose process is being replaced by a new one, the next *generation*.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Replacement {
    name: InstanceName,
    /// Generation that is replaced.
    old_generation: u64,
}

#[derive(Debug)]
pub(super) enum ReplacementStatus {
    Verified,
    Failed(String),
    Skipped(&'static str),
    /// With the time at which it will be verified, if the new process is ready.
    Pending(Option<Time>),
}

impl Replacement {
    pub(super) fn new(instance: &Instance) -> Self {
        Self { name: instance.name, old_generation: instance.generation }
    }

    /// Creates the entry for a slot that a roll adds. A slot that was about to be removed, but is needed again, keeps
    /// its process. Its present generation then counts as the new one.
    pub(super) fn for_added_slot(name: InstanceName, instances: &Instances) -> Self {
        let Some(instance) = instances.get(name) else {
            return Self { name, old_generation: instances.removed_generation(name) };
        };
        let keeps_process = instance.is_live() && instance.termination().is_none();
        Self { name, old_generation: instance.generation - u64::from(keeps_process) }
    }

    pub(super) fn name(self) -> InstanceName {
        self.name
    }

    /// Checks whether the generation after the old one has been ready for `min_ready`.
    pub(super) fn verify(
        &mut self,
        now: Time,
        min_ready: Duration,
        demand: &Demand,
        instances: &Instances,
    ) -> ReplacementStatus {
        let name = self.name;
        // A slot beyond the active ones only runs until its work has moved to other slots.
        let is_active = demand.is_wanted(name) && name.slot < demand.active_slots(name.daemon);
        let instance = match instances.get(name) {
            Some(instance) if is_active => instance,
            _ => return ReplacementStatus::Skipped("was stopped"),
        };
        // A reexec keeps the generation number, but the new program has to count as the next generation.
        if instance.has_reexecuted() && instance.generation == self.old_generation {
            self.old_generation -= 1;
        }
        if demand.marks.is_on_hold(name) && instance.process.is_none() {
            return ReplacementStatus::Skipped("is held");
        }
        if instance.generation <= self.old_generation {
            return match instance.reexec_failure() {
                Some(reason) => ReplacementStatus::Failed(reason.to_owned()),
                None => ReplacementStatus::Pending(None),
            };
        }
        if let Some(text) = instance.failure_reason() {
            return ReplacementStatus::Failed(text);
        }
        // The new process has died: the instance waits for a restart, or was already restarted.
        let is_down = !matches!(instance.inactive_state, InactiveState::Idle | InactiveState::Spawning);
        if is_down || instance.generation > self.old_generation + 1 {
            return ReplacementStatus::Failed(crash_text(instance));
        }
        match instance.ready_since().map(|at| at + min_ready) {
            Some(verified_at) if verified_at <= now => ReplacementStatus::Verified,
            verified_at => ReplacementStatus::Pending(verified_at),
        }
    }
}

fn crash_text(instance: &Instance) -> String {
    instance
        .backoff_cause()
        .or_else(|| instance.last_exit.as_ref().map(LastExit::text))
        .unwrap_or_else(|| "it crashed".to_owned())
}
