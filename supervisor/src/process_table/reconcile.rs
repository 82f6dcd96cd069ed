//! Compares desired and actual state. Then spawns, activates or drains instances, or lets them accept clients.

use wk_node::activation;
use wk_types::{Daemon, InstanceName};

use super::phase::Phase;
use super::{Action, InactiveState, Instance, Measurement, ProcessTable, TerminationStep};
use crate::process_table::backoff::Time;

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

impl ProcessTable {
    /// Updates all instances of a daemon. The common conditions are computed once, because nothing in this loop changes
    /// them.
    pub(super) fn reconcile_daemon(&mut self, now: Time, daemon: Daemon) {
        let names: Vec<InstanceName> = self.instances_for(daemon).map(|i| i.name).collect();
        let conditions = DaemonConditions {
            slot_limit: self.slot_limit(daemon),
            requirements_ready: self.requirements_ready(daemon),
            may_stop: !self.has_stopping_dependent(daemon),
        };
        for name in names {
            self.reconcile_instance(now, name, conditions);
        }
    }

    /// Updates one instance.
    fn reconcile_instance(&mut self, now: Time, name: InstanceName, conditions: DaemonConditions) {
        let has_slot = name.slot < conditions.slot_limit;
        let wanted = has_slot && !self.stopped.contains(&name);
        let Some(instance) = self.instances.get_mut(&name) else { return };
        if instance.process.is_some() {
            match wanted {
                false if conditions.may_stop => self.drain(now, name),
                true if conditions.requirements_ready => self.activate(now, name),
                _ => {}
            }
            return;
        }
        match &mut instance.inactive_state {
            InactiveState::Spawning => {}
            _ if !has_slot => {
                let from = instance.reported_state;
                let generation = instance.generation;
                self.instances.remove(&name);
                self.removed_generations.insert(name, generation);
                self.stopped.remove(&name);
                self.on_hold.remove(&name);
                self.report_removed(name, generation, from);
            }
            inactive_state if !wanted => *inactive_state = InactiveState::Idle,
            _ if self.on_hold.contains(&name) => {}
            InactiveState::Idle => {
                if self.can_spawn(conditions) {
                    self.spawn(name);
                }
            }
            InactiveState::Backoff { until, cause } if *until <= now => {
                let allowed =
                    if instance.backoff.is_first_crash() { Ok(()) } else { self.restart_limiter.try_acquire(now) };
                match allowed {
                    Ok(()) => {
                        self.actions.push(Action::RecordMetric(name, Measurement::Restarted(cause.clone())));
                        self.spawn(name);
                    }
                    Err(allowed_at) => *until = allowed_at,
                }
            }
            InactiveState::Backoff { .. } | InactiveState::Failed(_) | InactiveState::Exited => {}
        }
    }

    /// Whether the instance may be spawned now. Without a limit on parallel starts, all instances are spawned at once
    /// and activated when their requirements are ready. With a limit, an instance is spawned only when its requirements
    /// are ready, so that a waiting instance does not count against the limit.
    fn can_spawn(&self, conditions: DaemonConditions) -> bool {
        self.spec.start_parallelism.is_none_or(|max| {
            conditions.requirements_ready
                && self.instances.values().filter(|i| i.is_starting()).count() < usize::from(max.get())
        })
    }

    fn spawn(&mut self, name: InstanceName) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        instance.generation += 1;
        instance.inactive_state = InactiveState::Spawning;
        self.actions.push(Action::Spawn(name, instance.generation));
    }

    /// Starts to drain an unwanted process.
    fn drain(&mut self, now: Time, name: InstanceName) {
        if self.instances.get(&name).and_then(|i| i.process.as_ref()).is_some_and(|p| p.termination.is_some()) {
            return;
        }
        if self.ops.for_instance(name).any(|op| matches!(op.phase, Phase::Failing { .. })) {
            return;
        }
        let step = if self.ops.for_instance(name).any(|o| o.request.params.now) {
            TerminationStep::Kill
        } else {
            TerminationStep::Term
        };
        self.terminate(now, name, None, step);
    }

    /// Whether another daemon that is shutting down requires this one, which then has to wait.
    fn has_stopping_dependent(&self, daemon: Daemon) -> bool {
        self.spec.daemons.keys().any(|d| self.spec.depends_on(*d, daemon) && self.is_stopping(*d))
    }

    /// Whether an unwanted process of this daemon still exists. A process that survives SIGKILL is ignored, so that it
    /// does not block the others for ever.
    fn is_stopping(&self, daemon: Daemon) -> bool {
        let slots = self.slot_limit(daemon);
        self.instances_for(daemon)
            .any(|i| i.is_live() && !self.is_stuck(i.name) && (i.name.slot >= slots || self.stopped.contains(&i.name)))
    }

    /// All instances of a daemon.
    pub(super) fn instances_for(&self, daemon: Daemon) -> impl Iterator<Item = &Instance> + Clone {
        let slot = |slot| InstanceName { daemon, slot };
        self.instances.range(slot(u16::MIN)..=slot(u16::MAX)).map(|(_, instance)| instance)
    }

    fn activate(&mut self, now: Time, name: InstanceName) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let generation = instance.generation;
        if let Some(process) = &mut instance.process
            && process.termination.is_none()
            && process.times.activate.is_none()
        {
            process.times.activate = Some(now);
            self.actions.push(Action::Activate(name, generation));
            self.record_first_ready(now, name);
        }
    }

    /// Whether the requirements of a daemon are ready. Until clients are accepted, all wanted slots of a required
    /// daemon must be ready. After that, one ready slot is enough, so that one slot in a crash loop does not keep other
    /// daemons from coming back.
    pub(super) fn requirements_ready(&self, daemon: Daemon) -> bool {
        activation::can_activate(self.spec.requires(daemon), |d| self.readiness(d), self.accepts_clients)
    }

    /// Readiness of each wanted instance of a daemon.
    fn readiness(&self, daemon: Daemon) -> impl Iterator<Item = bool> + '_ {
        self.wanted_instances(daemon).map(Instance::is_ready)
    }

    /// Whether all daemons that clients need are ready. Instances that an operator has stopped do not count as ready.
    pub(super) fn all_required_ready(&self) -> bool {
        let required = self.spec.daemons.iter().filter(|(_, spec)| spec.required).map(|(daemon, _)| *daemon);
        activation::can_allow_clients(required, |d| self.readiness(d))
    }

    /// Allows clients when all required daemons are ready for the first time. Processes that start later are told to
    /// accept clients as soon as they are ready.
    pub(super) fn allow_clients(&mut self) {
        if self.ops.is_taking_node_down() {
            return;
        }
        self.accepts_clients = self.accepts_clients || self.all_required_ready();
        if !self.accepts_clients {
            return;
        }
        for instance in self.instances.values_mut() {
            let is_client_facing = self.spec.daemons.get(&instance.name.daemon).is_some_and(|s| s.is_client_facing);
            let name = instance.name;
            let generation = instance.generation;
            if let Some(process) =
                instance.process.as_mut().filter(|p| is_client_facing && p.is_ready() && !p.accepts_clients)
            {
                process.accepts_clients = true;
                self.actions.push(Action::AllowClients(name, generation));
            }
        }
    }
}
