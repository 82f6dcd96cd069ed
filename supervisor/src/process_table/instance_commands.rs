//! Commands for single instances: hold, unhold, reset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::{Daemon, Exit, InstanceName};

use super::{InactiveState, LiveProcess, ProcessTable, Refusal, TerminationStep};
use crate::process_table::backoff::Time;
use crate::process_table::cause::SentSignal;
use crate::spec::NodeSpec;

impl ProcessTable {
    /// Puts the named instances on hold: they are not restarted when they end, not killed when they hang, and skipped
    /// by rolling restarts. Returns these instances.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn hold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve_names(names)?;
        self.on_hold.extend(found.iter().copied());
        Ok(found.into_iter().collect())
    }

    /// Ends [`Self::hold`]. Instances that ended meanwhile are started again.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn unhold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve_names(names)?;
        Ok(found.into_iter().filter(|n| self.on_hold.remove(n)).collect())
    }

    /// Resets the crash history. Instances that wait for a restart, or have failed permanently, are started at once.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn reset(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve_names(names)?;
        let mut changed = Vec::new();
        for name in found {
            let Some(instance) = self.instances.get_mut(&name) else { continue };
            let had_crashes = instance.restarts > 0
                || instance.lease_restarts > 0
                || !matches!(instance.inactive_state, InactiveState::Idle | InactiveState::Spawning);
            instance.reset_backoff();
            instance.restarts = 0;
            instance.last_restart = None;
            instance.lease_restarts = 0;
            instance.last_lease_restart = None;
            if had_crashes {
                changed.push(name);
            }
        }
        Ok(changed)
    }

    /// Checks that each of these instances would be restarted if it was killed now.
    ///
    /// # Errors
    /// An instance is on hold, or an operation is changing it (exit code 75).
    pub fn check_restartable(&self, names: &BTreeSet<InstanceName>) -> Result<(), Refusal> {
        if let Some(name) = names.iter().find(|name| self.on_hold.contains(name)) {
            return Err(Refusal::new(Exit::Temporary, format!("{name} is held: nothing would start it again")));
        }
        match names.iter().find_map(|name| Some((name, self.ops.for_instance(*name).next()?))) {
            Some((name, op)) => Err(Refusal::new(Exit::Temporary, format!("operation {} changes {name} now", op.id()))),
            None => Ok(()),
        }
    }

    /// Records a signal that was sent on request, so that the end of the process can name the sender. No later signal
    /// replaces a SIGKILL.
    pub fn record_signal(&mut self, name: InstanceName, sent_signal: SentSignal) {
        let process = self.instances.get_mut(&name).and_then(|i| i.process.as_mut());
        if let Some(process) =
            process.filter(|p| p.sent_signal.as_ref().is_none_or(|earlier| earlier.signal != libc::SIGKILL))
        {
            process.sent_signal = Some(sent_signal);
        }
    }

    /// Records that an operator kills this process. The next process starts after `restart_delay`, and the backoff does
    /// not grow.
    pub fn record_kill(&mut self, name: InstanceName, restart_delay: Duration) {
        if let Some(instance) = self.instances.get_mut(&name) {
            instance.operator_kill = Some((instance.generation, restart_delay));
        }
    }

    /// Applies new policies, deadlines and pool sizes. A pool size set by a command stays until this value changes in
    /// the configuration.
    pub fn reconfigure(&mut self, spec: NodeSpec, configured_slots: BTreeMap<Daemon, u16>) {
        self.spec = spec;
        for (daemon, slots) in &configured_slots {
            if self.configured_slots.get(daemon) != Some(slots) && self.slots(*daemon) != *slots {
                self.rescale(*daemon, *slots);
            }
        }
        self.configured_slots = configured_slots;
    }

    /// Ends processes that are still starting, so that they start again with the new configuration. Returns their
    /// names.
    pub fn restart_starting(&mut self, now: Time, names: &[InstanceName]) -> Vec<InstanceName> {
        let found: Vec<InstanceName> = names.iter().copied().filter(|name| self.is_awaited_start(*name)).collect();
        for name in &found {
            self.terminate(now, *name, None, TerminationStep::Term);
        }
        found
    }

    /// Whether the process of this instance is still starting, and an operation waits for it.
    fn is_awaited_start(&self, name: InstanceName) -> bool {
        let process = self.instances.get(&name).and_then(|i| i.process.as_ref());
        process.is_some_and(LiveProcess::is_starting)
            && !self.on_hold.contains(&name)
            && self.ops.running().iter().any(|op| op.is_starting(name))
    }

    /// Restores pool sizes that an earlier command has set. Only for a node that is down.
    pub fn preset_slots(&mut self, slots: &BTreeMap<Daemon, u16>) {
        self.slots.extend(slots.iter().map(|(d, n)| (*d, *n)));
        self.reset_owners();
        self.add_slots();
        self.stopped = self.instances.keys().copied().collect();
    }

    /// Pool sizes that a command has set and that differ from the configuration.
    pub fn slot_overrides(&self) -> BTreeMap<Daemon, u16> {
        let mut overrides = self.slots.clone();
        overrides.retain(|daemon, slots| self.configured_slots.get(daemon) != Some(slots));
        overrides
    }

    /// Instances that an operator has put on hold.
    pub fn instances_on_hold(&self) -> impl Iterator<Item = InstanceName> + '_ {
        self.on_hold.iter().copied()
    }
}
