//! Compares desired and actual state. Then spawns, activates or drains instances, or removes their slots.

use wk_types::{Daemon, InstanceName};

use super::backoff::Time;
use super::demand::Demand;
use super::instances::Instances;
use super::op::Phase;
use super::outbox::Outbox;
use super::process_events::EventHandler;
use super::restart_limiter::RestartLimiter;
use super::termination::Terminator;
use super::transitions::report_removed;
use super::{Action, InactiveState, Instance, Measurement, TerminationStep};

pub(super) struct Reconciler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) accepts_clients: bool,
    pub(super) instances: &'a mut Instances,
    pub(super) restart_limiter: &'a mut RestartLimiter,
    pub(super) outbox: &'a mut Outbox,
}

/// Conditions that are the same for all instances of a daemon in one step.
#[derive(Debug, Clone, Copy)]
struct DaemonConditions {
    /// Number of slots that may have a process.
    slot_limit: u16,
    /// Whether all daemons that this one requires are ready.
    requirements_ready: bool,
    /// Whether this daemon may stop. False while a daemon that requires it is still shutting down.
    may_stop: bool,
}

impl Reconciler<'_> {
    /// Updates all instances. Returns those whose slots were removed.
    pub(super) fn reconcile(&mut self, now: Time) -> Vec<InstanceName> {
        let mut removed = Vec::new();
        for daemon in Daemon::ALL {
            // The conditions are computed once, because nothing in the loop below changes them.
            let conditions = DaemonConditions {
                slot_limit: self.demand.slot_limit(daemon),
                requirements_ready: self.demand.requirements_ready(self.instances, daemon, self.accepts_clients),
                may_stop: !self.has_stopping_dependent(daemon),
            };
            let names: Vec<InstanceName> = self.instances.for_daemon(daemon).map(|i| i.name).collect();
            for name in names {
                let Some(instance) = self.instances.existing(name) else { continue };
                if name.slot >= conditions.slot_limit && !instance.is_live() {
                    report_removed(instance, self.outbox);
                    self.instances.remove(name);
                    removed.push(name);
                } else {
                    self.reconcile_instance(now, name, conditions);
                }
            }
        }
        removed
    }

    fn reconcile_instance(&mut self, now: Time, name: InstanceName, conditions: DaemonConditions) {
        let demand = self.demand;
        let is_wanted = name.slot < conditions.slot_limit && !demand.marks.is_stopped(name);
        let can_spawn = !self.instances.is_live(name) && self.can_spawn(conditions);
        let Some(instance) = self.instances.existing_mut(name) else { return };
        if instance.process.is_some() {
            if is_wanted && conditions.requirements_ready {
                activate(now, instance, demand, self.outbox);
            } else if !is_wanted && conditions.may_stop {
                drain(now, instance, demand, self.outbox);
            }
            return;
        }
        match &mut instance.inactive_state {
            InactiveState::Spawning => {}
            inactive_state if !is_wanted => *inactive_state = InactiveState::Idle,
            _ if demand.marks.is_on_hold(name) => {}
            InactiveState::Idle if can_spawn => spawn(instance, self.outbox),
            InactiveState::Backoff { until, cause } if *until <= now => {
                let allowed =
                    if instance.backoff.is_first_crash() { Ok(()) } else { self.restart_limiter.try_acquire(now) };
                match allowed {
                    Ok(()) => {
                        self.outbox.push(Action::RecordMetric(name, Measurement::Restarted(cause.clone())));
                        spawn(instance, self.outbox);
                    }
                    Err(allowed_at) => *until = allowed_at,
                }
            }
            InactiveState::Idle | InactiveState::Backoff { .. } | InactiveState::Failed(_) | InactiveState::Exited => {}
        }
    }

    /// Whether an instance may be spawned now. Without a limit on parallel starts, all instances are spawned at once
    /// and activated when their requirements are ready. With a limit, an instance is spawned only when its requirements
    /// are ready, so that a waiting instance does not count against the limit.
    fn can_spawn(&self, conditions: DaemonConditions) -> bool {
        self.demand.spec.start_parallelism.is_none_or(|max| {
            conditions.requirements_ready
                && self.instances.iter().filter(|i| i.is_starting()).count() < usize::from(max.get())
        })
    }

    /// Whether another daemon that is shutting down requires this one, which then has to wait.
    fn has_stopping_dependent(&self, daemon: Daemon) -> bool {
        let spec = &self.demand.spec;
        spec.daemons.keys().any(|d| spec.depends_on(*d, daemon) && self.is_stopping(*d))
    }

    /// Whether an unwanted process of this daemon still exists. A process that survives SIGKILL is ignored, so that it
    /// does not block the others for ever.
    fn is_stopping(&self, daemon: Daemon) -> bool {
        let slots = self.demand.slot_limit(daemon);
        self.instances
            .for_daemon(daemon)
            .any(|i| i.is_live() && !i.is_stuck() && (i.name.slot >= slots || self.demand.marks.is_stopped(i.name)))
    }
}

/// Next time at which the backoff of a crashed instance ends.
pub(super) fn next_deadline(demand: &Demand, instances: &Instances) -> Option<Time> {
    let restarts = instances.iter().filter_map(|instance| match instance.inactive_state {
        InactiveState::Backoff { until, .. } if demand.is_supervised(instance.name) => Some(until),
        _ => None,
    });
    restarts.min()
}

fn spawn(instance: &mut Instance, outbox: &mut Outbox) {
    instance.generation += 1;
    instance.inactive_state = InactiveState::Spawning;
    outbox.push(Action::Spawn(instance.name, instance.generation));
}

/// Activates a process that waits for it.
fn activate(now: Time, instance: &mut Instance, demand: &Demand, outbox: &mut Outbox) {
    if let Some(process) = &mut instance.process
        && process.awaits_activation()
    {
        process.times.activate = Some(now);
        outbox.push(Action::Activate(instance.name, instance.generation));
        EventHandler { demand, outbox }.record_first_ready(now, instance.name, process);
    }
}

/// Starts to drain an unwanted process, unless a failed start still collects its failures.
fn drain(now: Time, instance: &mut Instance, demand: &Demand, outbox: &mut Outbox) {
    let name = instance.name;
    let is_failing = demand.ops.for_instance(name).any(|op| matches!(op.phase(), Phase::Failing(_)));
    if is_failing || instance.termination().is_some() {
        return;
    }
    let kill_now = demand.ops.for_instance(name).any(|op| op.params().now);
    let step = if kill_now { TerminationStep::Kill } else { TerminationStep::Term };
    Terminator { demand, outbox }.stop(now, instance, step);
}
