//! Compares desired and actual state. Then spawns, activates or drains instances, or lets them admit clients.

use wk_node::rules;
use wk_types::{Daemon, InstanceName};

use super::phase::Phase;
use super::{Action, EndStep, Instance, Measure, Rest, Table};
use crate::table::backoff::Time;

/// Conditions that are the same for all instances of a daemon in one step.
#[derive(Debug, Clone, Copy)]
struct Room {
    /// Number of slots that may have a process.
    slots: u16,
    /// Whether all daemons that this one requires are ready.
    open: bool,
    /// Whether this daemon may stop. False while a daemon that requires it is still shutting down.
    free: bool,
}

impl Table {
    /// Updates all instances of a daemon. The common conditions are computed once, because nothing in this loop changes them.
    pub(super) fn converge_all(&mut self, now: Time, daemon: Daemon) {
        let names: Vec<InstanceName> = self.of(daemon).map(|i| i.name).collect();
        let room = Room { slots: self.room(daemon), open: self.requires_ready(daemon), free: !self.needed_by_leaving(daemon) };
        for name in names {
            self.converge(now, name, room);
        }
    }

    /// Updates one instance.
    fn converge(&mut self, now: Time, name: InstanceName, room: Room) {
        let in_slots = name.slot < room.slots;
        let wanted = in_slots && !self.stopped.contains(&name);
        let Some(instance) = self.instances.get_mut(&name) else { return };
        if instance.run.is_some() {
            match wanted {
                false if room.free => self.release(now, name),
                true if room.open => self.activate(now, name),
                _ => {}
            }
            return;
        }
        match &mut instance.rest {
            Rest::Spawning => {}
            _ if !in_slots => {
                let (from, generation) = (instance.seen, instance.generation);
                self.instances.remove(&name);
                self.gone.insert(name, generation);
                self.stopped.remove(&name);
                self.held.remove(&name);
                self.removed(name, generation, from);
            }
            rest if !wanted => *rest = Rest::Idle,
            _ if self.held.contains(&name) => {}
            Rest::Idle => {
                if self.has_its_turn(room) {
                    self.spawn(name);
                }
            }
            Rest::Backoff { until, cause } if *until <= now => {
                let allowed = if instance.backoff.is_first() { Ok(()) } else { self.restarts.take(now) };
                match allowed {
                    Ok(()) => {
                        self.out.push(Action::Measured(name, Measure::Restarted(cause.clone())));
                        self.spawn(name);
                    }
                    Err(free) => *until = free,
                }
            }
            Rest::Backoff { .. } | Rest::Failed(_) | Rest::Exited => {}
        }
    }

    /// Whether the instance may be spawned now. Without a limit on parallel starts, all instances are spawned at once and activated when
    /// their requirements are ready. With a limit, an instance is spawned only when its requirements are ready, so that a waiting instance
    /// does not count against the limit.
    fn has_its_turn(&self, room: Room) -> bool {
        let coming = |i: &&Instance| match &i.run {
            Some(run) => run.ending.is_none() && run.times.ready.is_none(),
            None => matches!(i.rest, Rest::Spawning),
        };
        self.spec.parallel.is_none_or(|most| room.open && self.instances.values().filter(coming).count() < usize::from(most.get()))
    }

    fn spawn(&mut self, name: InstanceName) {
        let Some(instance) = self.instances.get_mut(&name) else { return };
        instance.generation += 1;
        instance.rest = Rest::Spawning;
        self.out.push(Action::Spawn(name, instance.generation));
    }

    /// Starts to drain an unwanted process.
    fn release(&mut self, now: Time, name: InstanceName) {
        if self.instances.get(&name).and_then(|i| i.run.as_ref()).is_some_and(|r| r.ending.is_some()) {
            return;
        }
        if self.ops.of(name).any(|op| matches!(op.phase, Phase::Failing { .. })) {
            return;
        }
        let step = if self.ops.of(name).any(|o| o.request.asked.now) { EndStep::Kill } else { EndStep::Term };
        self.end(now, name, None, step);
    }

    /// Whether another daemon that is shutting down requires this one, which then has to wait.
    fn needed_by_leaving(&self, daemon: Daemon) -> bool {
        self.spec.daemons.keys().any(|d| self.spec.depends(*d, daemon) && self.leaving(*d))
    }

    /// Whether an unwanted process of this daemon still exists. A process that survives SIGKILL is ignored, so that it does not block the
    /// others for ever.
    fn leaving(&self, daemon: Daemon) -> bool {
        let slots = self.room(daemon);
        self.of(daemon).any(|i| i.live() && !self.stuck(i.name) && (i.name.slot >= slots || self.stopped.contains(&i.name)))
    }

    /// All instances of a daemon.
    pub(super) fn of(&self, daemon: Daemon) -> impl Iterator<Item = &Instance> + Clone {
        let slot = |slot| InstanceName { daemon, slot };
        self.instances.range(slot(u16::MIN)..=slot(u16::MAX)).map(|(_, instance)| instance)
    }

    fn activate(&mut self, now: Time, name: InstanceName) {
        let waits = |i: &Instance| i.run.as_ref().is_some_and(|r| r.ending.is_none() && r.times.activate.is_none());
        let Some(instance) = self.instances.get_mut(&name).filter(|i| waits(i)) else { return };
        let generation = instance.generation;
        if let Some(run) = instance.run.as_mut() {
            run.times.activate = Some(now);
            self.out.push(Action::Activate(name, generation));
            self.first_ready(now, name);
        }
    }

    /// Whether the requirements of a daemon are ready. Until clients are admitted, all wanted slots of a required daemon must be ready.
    /// After that, one ready slot is enough, so that one slot in a crash loop does not keep other daemons from coming back.
    pub(super) fn requires_ready(&self, daemon: Daemon) -> bool {
        rules::may_activate(self.spec.requires(daemon), |d| self.readiness(d), self.admitted)
    }

    /// Readiness of each wanted instance of a daemon.
    fn readiness(&self, daemon: Daemon) -> impl Iterator<Item = bool> + '_ {
        self.wanted_of(daemon).map(Instance::ready)
    }

    /// Whether all daemons that clients need are ready. Instances that an operator has stopped do not count as ready.
    pub(super) fn is_complete(&self) -> bool {
        let required = self.spec.daemons.iter().filter(|(_, spec)| spec.required).map(|(daemon, _)| *daemon);
        rules::complete(required, |d| self.readiness(d))
    }

    /// Admits clients when all required daemons are ready for the first time. Processes that start later are told to admit clients as soon
    /// as they are ready.
    pub(super) fn admit(&mut self) {
        if self.ops.leave() {
            return;
        }
        self.admitted = self.admitted || self.is_complete();
        if !self.admitted {
            return;
        }
        for instance in self.instances.values_mut() {
            let admits = self.spec.daemons.get(&instance.name.daemon).is_some_and(|s| s.admits);
            let (name, generation) = (instance.name, instance.generation);
            if let Some(run) = instance.run.as_mut().filter(|r| admits && r.ready() && !r.admitted) {
                run.admitted = true;
                self.out.push(Action::Admit(name, generation));
            }
        }
    }
}
