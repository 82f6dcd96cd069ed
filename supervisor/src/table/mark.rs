//! Commands for single instances: hold, unhold, reset.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::{Daemon, Exit, InstanceName};

use super::{EndStep, Refusal, Rest, Table};
use crate::spec::Spec;
use crate::table::backoff::Time;
use crate::table::cause::Sent;

impl Table {
    /// Puts the named instances on hold: they are not restarted when they end, not killed when they hang, and skipped by rolling restarts.
    /// Returns these instances.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn hold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve(names)?;
        self.held.extend(found.iter().copied());
        Ok(found.into_iter().collect())
    }

    /// Ends [`Self::hold`]. Instances that ended meanwhile are started again.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn unhold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve(names)?;
        Ok(found.into_iter().filter(|n| self.held.remove(n)).collect())
    }

    /// Resets the crash history. Instances that wait for a restart, or have failed permanently, are started at once.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn reset(&mut self, names: &[String]) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.resolve(names)?;
        let mut done = Vec::new();
        for name in found {
            let Some(instance) = self.instances.get_mut(&name) else { continue };
            let had = instance.restarts > 0 || !matches!(instance.rest, Rest::Idle | Rest::Spawning);
            instance.clear();
            instance.restarts = 0;
            instance.last_restart = None;
            if had {
                done.push(name);
            }
        }
        Ok(done)
    }

    /// Checks that each of these instances would be restarted if it was killed now.
    ///
    /// # Errors
    /// An instance is on hold, or an operation is changing it (exit code 75).
    pub fn come_back(&self, names: &BTreeSet<InstanceName>) -> Result<(), Refusal> {
        let refuse = |why| Err(Refusal::new(Exit::Temporary, why));
        if let Some(name) = names.iter().find(|name| self.held.contains(name)) {
            return refuse(format!("{name} is held: nothing would start it again"));
        }
        match names.iter().find_map(|name| Some((name, self.ops.of(*name).next()?))) {
            Some((name, op)) => refuse(format!("operation {} changes {name} now", op.id())),
            None => Ok(()),
        }
    }

    /// Records a signal that was sent on request, so that the end of the process can name the sender. No later signal replaces a SIGKILL.
    pub fn signalled(&mut self, name: InstanceName, sent: Sent) {
        let run = self.instances.get_mut(&name).and_then(|i| i.run.as_mut());
        if let Some(run) = run.filter(|r| r.sent.as_ref().is_none_or(|earlier| earlier.signal != libc::SIGKILL)) {
            run.sent = Some(sent);
        }
    }

    /// Records that an operator kills this process. The next process starts after `back_after`, and the backoff does not grow.
    pub fn kill(&mut self, name: InstanceName, back_after: Duration) {
        if let Some(instance) = self.instances.get_mut(&name) {
            instance.killed = Some((instance.generation, back_after));
        }
    }

    /// Applies new policies, deadlines and pool sizes. A pool size set by a command stays until this value changes in the configuration.
    pub fn reconfigure(&mut self, spec: Spec, configured: BTreeMap<Daemon, u16>) {
        self.spec = spec;
        for (daemon, slots) in &configured {
            if self.configured.get(daemon) != Some(slots) && self.slots(*daemon) != *slots {
                self.rescale(*daemon, *slots);
            }
        }
        self.configured = configured;
    }

    /// Ends processes that are still starting, so that they start again with the new configuration. Returns their names.
    pub fn begin_anew(&mut self, now: Time, names: &[InstanceName]) -> Vec<InstanceName> {
        let waited_for = |name: &&InstanceName| {
            let run = self.instances.get(name).and_then(|i| i.run.as_ref());
            let starting = run.is_some_and(|run| run.times.ready.is_none() && run.ending.is_none());
            starting && !self.held.contains(name) && self.ops.running().iter().any(|op| op.starts(**name))
        };
        let found: Vec<InstanceName> = names.iter().filter(waited_for).copied().collect();
        found.iter().for_each(|name| self.end(now, *name, None, EndStep::Term));
        found
    }

    /// Restores pool sizes that an earlier command has set. Only for a node that is down.
    pub fn preset(&mut self, slots: &BTreeMap<Daemon, u16>) {
        self.slots.extend(slots.iter().map(|(d, n)| (*d, *n)));
        self.share_all();
        self.add_slots();
        self.stopped = self.instances.keys().copied().collect();
    }

    /// Pool sizes that a command has set and that differ from the configuration.
    pub fn overridden(&self) -> BTreeMap<Daemon, u16> {
        let differs = |(daemon, slots): (&Daemon, &u16)| (self.configured.get(daemon) != Some(slots)).then_some((*daemon, *slots));
        self.slots.iter().filter_map(differs).collect()
    }

    /// Instances that an operator has put on hold.
    pub fn held(&self) -> impl Iterator<Item = InstanceName> + '_ {
        self.held.iter().copied()
    }
}
