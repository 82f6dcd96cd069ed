//! Commands that take effect at once, without an operation: hold, unhold, reset, signals, a new configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_types::{Daemon, InstanceName};

use super::ProcessTable;
use crate::process_table::backoff::Time;
use crate::process_table::cause::SentSignal;
use crate::process_table::termination::Terminator;
use crate::process_table::{CommandRefusal, LiveProcess, SizeOrigin, TerminationStep};
use crate::spec::NodeSpec;

impl ProcessTable {
    /// Puts the named instances on hold: they are not restarted when they end, not killed when they hang, and skipped
    /// by rolling restarts. Returns these instances.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn hold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, CommandRefusal> {
        let found = self.resolve_names(names)?;
        self.cancel_automatic_scales("a command");
        self.demand.marks.hold(found.iter().copied());
        Ok(found.into_iter().collect())
    }

    /// Ends [`Self::hold`]. Instances that ended meanwhile are started again.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn unhold(&mut self, names: &[String]) -> Result<Vec<InstanceName>, CommandRefusal> {
        let found = self.resolve_names(names)?;
        Ok(found.into_iter().filter(|name| self.demand.marks.unhold(*name)).collect())
    }

    /// Resets the crash history. Instances that wait for a restart, or have failed permanently, are started at once.
    /// During a fallback, the next process runs the installed program.
    ///
    /// # Errors
    /// Unknown names (exit code 4).
    pub fn reset(&mut self, names: &[String]) -> Result<Vec<InstanceName>, CommandRefusal> {
        let found = self.resolve_names(names)?;
        let mut changed = Vec::new();
        for instance in self.instances.iter_mut().filter(|i| found.contains(&i.name)) {
            let had_fallback = self.programs.fallback(instance.name.daemon).is_some();
            self.programs.retry_at_next_spawn(instance.name.daemon);
            if instance.reset_crash_history() || had_fallback {
                changed.push(instance.name);
            }
        }
        Ok(changed)
    }

    /// Records a signal that was sent on request, so that the end of the process can name the sender. No later signal
    /// replaces a SIGKILL.
    pub fn record_signal(&mut self, name: InstanceName, sent_signal: SentSignal) {
        if let Some(process) = self.instances.process_mut(name)
            && process.sent_signal.as_ref().is_none_or(|earlier| earlier.signal != libc::SIGKILL)
        {
            process.sent_signal = Some(sent_signal);
        }
    }

    /// Records that an operator kills this process. The next process starts after `restart_delay`, and the backoff does
    /// not grow.
    pub fn record_kill(&mut self, name: InstanceName, restart_delay: Duration) {
        if let Some(instance) = self.instances.get_mut(name) {
            instance.operator_kill = Some((instance.generation, restart_delay));
        }
    }

    /// Applies new policies, deadlines and pool sizes. A pool size set by a command stays until this value changes in
    /// the configuration.
    pub fn reconfigure(&mut self, spec: NodeSpec, configured_slots: BTreeMap<Daemon, u16>) {
        self.cancel_automatic_scales("a reload");
        let maxima = spec.pool_maxima.clone();
        self.demand.spec = spec;
        for (pool, slots) in self.demand.pool_sizes.reconfigure(configured_slots, maxima) {
            self.resize_pool(pool, slots, SizeOrigin::Configuration);
        }
    }

    /// Ends processes that are still starting, so that they start again with the new configuration. Returns their
    /// names.
    pub fn restart_starting(&mut self, now: Time, names: &[InstanceName]) -> Vec<InstanceName> {
        let found: Vec<InstanceName> = names.iter().copied().filter(|name| self.is_awaited_start(*name)).collect();
        let mut terminator = Terminator { demand: &self.demand, outbox: &mut self.outbox };
        for name in &found {
            if let Some(instance) = self.instances.existing_mut(*name) {
                terminator.stop(now, instance, TerminationStep::Term);
            }
        }
        found
    }

    /// Whether the process of this instance is still starting, and an operation waits for it.
    fn is_awaited_start(&self, name: InstanceName) -> bool {
        self.instances.process(name).is_some_and(LiveProcess::is_starting)
            && !self.demand.marks.is_on_hold(name)
            && self.ops().iter().any(|op| op.is_starting(name))
    }

    /// Changes the number of wanted slots. Returns those that own no buckets yet, also if an earlier scale has
    /// created them. They get their part of the work when they are ready
    /// ([`crate::process_table::bucket_ownership`]).
    pub(super) fn resize_pool(&mut self, pool: Daemon, slots: u16, origin: SizeOrigin) -> BTreeSet<InstanceName> {
        let is_stopped = self.instances.for_daemon(pool).all(|i| self.demand.marks.is_stopped(i.name));
        self.demand.pool_sizes.set(pool, slots, origin);
        let mut added = self.add_slots();
        if is_stopped {
            self.demand.marks.stop(added.iter().copied());
        }
        added.extend((self.owner_count(pool)..slots).map(|slot| InstanceName { daemon: pool, slot }));
        added
    }
}
