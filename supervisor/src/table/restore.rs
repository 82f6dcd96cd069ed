//! Saves the desired and actual state of the node, and restores it in the next supervisor.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wk_config::Orphans;
use wk_types::{Daemon, InstanceName};

use super::operations::Operations;
use super::{Action, EndStep, Ending, Instance, Kind, Request, Rest, Run, Table};
use crate::observe::timing::Timing;
use crate::table::backoff::Time;

/// Desired state of the node, without its processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Desired {
    /// Wanted slots, by daemon name.
    pub slots: BTreeMap<String, u16>,
    /// Instances that an operator (or a rollback) stopped.
    pub stopped: Vec<String>,
    /// Instances that an operator has put on hold.
    #[serde(default)]
    pub held: Vec<String>,
    /// Whether clients are admitted.
    pub admitted: bool,
    /// Epoch of the node table.
    pub epoch: u64,
    /// For each pool, the number of slots that own buckets (partitions of its work).
    #[serde(default)]
    pub shares: BTreeMap<String, u16>,
    /// Whether buckets are being moved. The next supervisor cancels the move and starts it again.
    #[serde(default)]
    pub shifting: bool,
    /// Number of the next operation.
    pub next_op: u64,
    /// Set while the whole node is being stopped or restarted. This has to be finished, because quiesced daemons no longer serve.
    pub leaving: Option<Leaving>,
    /// Last completed start.
    pub timing: Option<Timing>,
    /// Last generation of each removed slot.
    #[serde(default)]
    pub gone: BTreeMap<String, u64>,
}

/// An operation that the next supervisor must finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Leaving {
    /// The node stops.
    Stop,
    /// The node stops and starts again.
    Restart,
}

impl Leaving {
    /// Request that finishes the operation.
    pub fn request(self) -> Request {
        let kind = match self {
            Self::Stop => Kind::Stop,
            Self::Restart => Kind::Restart,
        };
        Request::new(kind, Vec::new())
    }
}

impl Table {
    /// Desired state, to be saved for the next supervisor.
    pub fn desired(&self) -> Desired {
        let leaving = self.ops.running().iter().find(|op| op.leaves()).and_then(|op| match op.kind() {
            Kind::Stop => Some(Leaving::Stop),
            Kind::Restart => Some(Leaving::Restart),
            Kind::Start | Kind::Roll | Kind::Scale(..) => None,
        });
        Desired {
            slots: self.spec.daemons.keys().map(|d| (d.name().to_owned(), self.slots(*d))).collect(),
            stopped: self.stopped.iter().map(ToString::to_string).collect(),
            held: self.held.iter().map(ToString::to_string).collect(),
            admitted: self.admitted,
            epoch: self.owners.epoch(),
            shares: self.owners.iter().map(|(d, n)| (d.name().to_owned(), *n)).collect(),
            shifting: self.owners.moving().is_some(),
            next_op: self.ops.next_id(),
            leaving,
            timing: self.timing.clone(),
            gone: self.gone.iter().map(|(name, generation)| (name.to_string(), *generation)).collect(),
        }
    }

    /// All slots, to be saved.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values()
    }

    /// Applies the desired state of the earlier supervisor. `configured`: pool sizes that it had read from its file. If a size in the file has
    /// changed since then, the file wins. Call it only on a new table, which has no processes yet.
    pub fn inherit(&mut self, desired: Desired, configured: &BTreeMap<String, u16>) {
        let mut changed = desired.shifting;
        for (name, slots) in &desired.slots {
            let Ok(daemon) = name.parse::<Daemon>() else { continue };
            if configured.get(name) == self.configured.get(&daemon) {
                self.slots.insert(daemon, *slots);
            }
            changed |= self.slots.get(&daemon) != Some(slots);
        }
        self.share_all();
        for (name, share) in &desired.shares {
            let Ok(pool) = name.parse::<Daemon>() else { continue };
            self.owners.restore(pool, *share);
        }
        let needed: BTreeMap<Daemon, u16> = self.spec.daemons.keys().map(|host| (*host, self.slots_needed(*host))).collect();
        self.instances.retain(|name, _| name.slot < needed.get(&name.daemon).copied().unwrap_or(1));
        self.add_slots();
        self.stopped = desired.stopped.iter().filter_map(|n| n.parse().ok()).filter(|n| self.in_slots(*n)).collect();
        self.held = desired.held.iter().filter_map(|n| n.parse().ok()).filter(|n| self.in_slots(*n)).collect();
        self.admitted = desired.admitted;
        self.owners.begin_at(desired.epoch + u64::from(changed));
        self.ops = Operations::new(desired.next_op);
        self.timing = desired.timing;
    }

    /// Takes over one slot. `live`: the recorded process is alive. The process is asked again for its health and other state. If it has ended, the
    /// caller reports that with [`super::Fact::Exited`]. `exchanged`: this is still the same supervisor process, which has only replaced its program.
    pub fn adopt(&mut self, now: Time, mut instance: Instance, live: bool, exchanged: bool) {
        if !self.spec.daemons.contains_key(&instance.name.daemon) {
            return;
        }
        if matches!(instance.rest, Rest::Spawning) {
            // No process was started. Its generation number is not used again.
            instance.rest = Rest::Idle;
        }
        if let Some(run) = instance.run.as_mut() {
            run.adopt(now);
            run.adopted |= !exchanged;
            run.admitted &= self.admitted;
        }
        let leaves = !exchanged && self.leaves_as_orphan(now, &mut instance, live);
        let (name, listed) = (instance.name, live || self.instances.contains_key(&instance.name));
        if listed {
            self.instances.insert(name, instance);
            if live && !exchanged {
                let text = if leaves { "outlived its supervisor, its end is waited for" } else { "adopted" };
                self.note(name, false, text.into());
            }
        }
    }

    /// Whether the policy of the daemon ends its process when the supervisor that started it is gone. The end counts as planned, not as a crash, even
    /// if the process has already ended. If the process was bound to the supervisor, the kernel has sent it SIGTERM. Otherwise it gets SIGTERM now.
    fn leaves_as_orphan(&mut self, now: Time, instance: &mut Instance, live: bool) -> bool {
        let (name, generation) = (instance.name, instance.generation);
        let deadline = now + self.step_time(name, EndStep::Term);
        let killed = self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
        let Some(run) = instance.run.as_mut().filter(|r| (r.bound || killed) && r.ending.is_none()) else { return false };
        run.ending = Some(Ending { cause: None, step: EndStep::Term, deadline, began: now });
        if live && !run.bound {
            self.out.push(Action::Signal(name, generation, EndStep::Term));
        }
        true
    }

    /// Marks a generation number as used, because the earlier supervisor has used it or was about to. Only for an instance without a live process.
    pub fn begun(&mut self, name: InstanceName, generation: u64) {
        let last = self.instances.get_mut(&name).map_or_else(|| self.gone.entry(name).or_default(), |i| &mut i.generation);
        *last = generation.max(*last);
    }

    /// Takes over a process that is in no record but was found by the marker in its environment.
    pub fn adopt_unrecorded(&mut self, now: Time, name: InstanceName, generation: u64, pid: u32, incarnation: u64) {
        let mut instance = self.instances.get(&name).cloned().unwrap_or_else(|| super::empty_slot(&mut self.gone, name));
        instance.generation = instance.generation.max(generation);
        instance.last_incarnation = incarnation;
        instance.rest = Rest::Idle;
        // Without a record, assume that the process was started under the present policy.
        let bound = self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
        instance.run = Some(Run { bound, ..Run::new(pid, incarnation, now, std::time::Duration::ZERO) });
        self.adopt(now, instance, true, false);
    }

    /// Whether the health of an adopted process is still unknown.
    pub fn is_confirming(&self) -> bool {
        self.instances.values().any(|i| i.run.as_ref().is_some_and(|r| r.unconfirmed.is_some()))
    }

    /// Whether no instance is wanted.
    pub fn wants_nothing(&self) -> bool {
        self.instances.keys().all(|n| !self.wanted(*n))
    }

    /// Whether an operation is running or waiting.
    pub fn is_busy(&self) -> bool {
        !self.ops.is_empty()
    }
}
