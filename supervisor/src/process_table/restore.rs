//! Saves the desired and actual state of the node, and restores it in the next supervisor.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use wk_config::Orphans;
use wk_types::{Daemon, InstanceName};

use super::op_queue::OpQueue;
use super::{
    Action, InactiveState, Instance, LiveProcess, OpKind, ProcessTable, Request, Termination, TerminationStep,
};
use crate::process_table::backoff::Time;
use crate::process_table::timing::StartTiming;

/// Desired state of the node, without its processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// Wanted slots, by daemon name.
    pub slots: BTreeMap<String, u16>,
    /// Instances that an operator (or a rollback) stopped.
    pub stopped: Vec<String>,
    /// Instances that an operator has put on hold.
    #[serde(default)]
    #[serde(rename = "held")]
    pub on_hold: Vec<String>,
    #[serde(rename = "admitted")]
    pub accepts_clients: bool,
    /// Epoch of the node table.
    pub epoch: u64,
    /// For each pool, the number of slots that own buckets (partitions of its work).
    #[serde(default)]
    #[serde(rename = "shares")]
    pub owner_counts: BTreeMap<String, u16>,
    /// Whether buckets are being moved. The next supervisor cancels the move and starts it again.
    #[serde(default)]
    #[serde(rename = "shifting")]
    pub is_moving_buckets: bool,
    /// Number of the next operation.
    pub next_op: u64,
    /// Set while the whole node is being stopped or restarted. This has to be finished, because quiesced daemons no
    /// longer serve.
    #[serde(rename = "leaving")]
    pub unfinished_op: Option<UnfinishedOp>,
    /// Last completed start.
    pub timing: Option<StartTiming>,
    /// Last generation of each removed slot.
    #[serde(default)]
    #[serde(rename = "gone")]
    pub removed_generations: BTreeMap<String, u64>,
}

/// An operation that the next supervisor must finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnfinishedOp {
    /// The node stops.
    Stop,
    /// The node stops and starts again.
    Restart,
}

impl UnfinishedOp {
    /// Request that finishes the operation.
    pub fn request(self) -> Request {
        let kind = match self {
            Self::Stop => OpKind::Stop,
            Self::Restart => OpKind::Restart,
        };
        Request::new(kind, Vec::new())
    }
}

impl ProcessTable {
    /// Desired state, to be saved for the next supervisor.
    pub fn desired_state(&self) -> DesiredState {
        let unfinished_op =
            self.ops.running().iter().find(|op| op.is_taking_node_down()).and_then(|op| match op.kind() {
                OpKind::Stop => Some(UnfinishedOp::Stop),
                OpKind::Restart => Some(UnfinishedOp::Restart),
                OpKind::Start | OpKind::Roll | OpKind::Scale(..) => None,
            });
        DesiredState {
            slots: self.spec.daemons.keys().map(|d| (d.name().to_owned(), self.slots(*d))).collect(),
            stopped: self.stopped.iter().map(ToString::to_string).collect(),
            on_hold: self.on_hold.iter().map(ToString::to_string).collect(),
            accepts_clients: self.accepts_clients,
            epoch: self.bucket_owners.epoch(),
            owner_counts: self.bucket_owners.iter().map(|(d, n)| (d.name().to_owned(), *n)).collect(),
            is_moving_buckets: self.bucket_owners.current_move().is_some(),
            next_op: self.ops.next_id(),
            unfinished_op,
            timing: self.timing.clone(),
            removed_generations: self
                .removed_generations
                .iter()
                .map(|(name, generation)| (name.to_string(), *generation))
                .collect(),
        }
    }

    /// All slots, to be saved.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values()
    }

    /// Applies the desired state of the earlier supervisor. `configured_slots`: pool sizes that it had read from its
    /// file. If a size in the file has changed since then, the file wins. Call it only on a new table, which has no
    /// processes yet.
    pub fn restore(&mut self, desired: DesiredState, configured_slots: &BTreeMap<String, u16>) {
        let mut changed = desired.is_moving_buckets;
        for (name, slots) in &desired.slots {
            let Ok(daemon) = name.parse::<Daemon>() else { continue };
            if configured_slots.get(name) == self.configured_slots.get(&daemon) {
                self.slots.insert(daemon, *slots);
            }
            changed |= self.slots.get(&daemon) != Some(slots);
        }
        self.reset_owners();
        for (name, owner_count) in &desired.owner_counts {
            let Ok(pool) = name.parse::<Daemon>() else { continue };
            self.bucket_owners.restore(pool, *owner_count);
        }
        let needed: BTreeMap<Daemon, u16> =
            self.spec.daemons.keys().map(|host| (*host, self.slots_needed(*host))).collect();
        self.instances.retain(|name, _| name.slot < needed.get(&name.daemon).copied().unwrap_or(1));
        self.add_slots();
        self.stopped = desired.stopped.iter().filter_map(|n| n.parse().ok()).filter(|n| self.has_slot(*n)).collect();
        self.on_hold = desired.on_hold.iter().filter_map(|n| n.parse().ok()).filter(|n| self.has_slot(*n)).collect();
        self.accepts_clients = desired.accepts_clients;
        self.bucket_owners.raise_epoch(desired.epoch + u64::from(changed));
        self.ops = OpQueue::new(desired.next_op);
        self.timing = desired.timing;
    }

    /// Takes over one slot. `is_live`: the recorded process is alive. The process is asked again for its health and
    /// other state. If it has ended, the caller reports that with [`super::ProcessEvent::Exited`]. `is_reexec`:
    /// this is still the same supervisor process, which has only replaced its program.
    pub fn adopt(&mut self, now: Time, mut instance: Instance, is_live: bool, is_reexec: bool) {
        if !self.spec.daemons.contains_key(&instance.name.daemon) {
            return;
        }
        if matches!(instance.inactive_state, InactiveState::Spawning) {
            // No process was started. Its generation number is not used again.
            instance.inactive_state = InactiveState::Idle;
        }
        if let Some(process) = instance.process.as_mut() {
            process.adopt(now);
            process.adopted |= !is_reexec;
            process.accepts_clients &= self.accepts_clients;
        }
        let is_terminating = !is_reexec && self.apply_orphan_policy(now, &mut instance, is_live);
        let name = instance.name;
        let should_insert = is_live || self.instances.contains_key(&instance.name);
        if should_insert {
            self.instances.insert(name, instance);
            if is_live && !is_reexec {
                let text = if is_terminating { "outlived its supervisor, waiting for it to end" } else { "adopted" };
                self.log_instance(name, false, text.into());
            }
        }
    }

    /// Whether the policy of the daemon ends its process when the supervisor that started it is gone. The end counts as
    /// planned, not as a crash, even if the process has already ended. If the process was set to die with the
    /// supervisor, the kernel has sent it SIGTERM. Otherwise it gets SIGTERM now.
    fn apply_orphan_policy(&mut self, now: Time, instance: &mut Instance, is_live: bool) -> bool {
        let name = instance.name;
        let generation = instance.generation;
        let deadline = now + self.step_timeout(name, TerminationStep::Term);
        let kill_orphans = self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
        let Some(process) =
            instance.process.as_mut().filter(|p| (p.dies_with_parent || kill_orphans) && p.termination.is_none())
        else {
            return false;
        };
        process.termination = Some(Termination { cause: None, step: TerminationStep::Term, deadline, started_at: now });
        if is_live && !process.dies_with_parent {
            self.actions.push(Action::Signal(name, generation, TerminationStep::Term));
        }
        true
    }

    /// Marks a generation number as used, because the earlier supervisor has used it or was about to. Only for an
    /// instance without a live process.
    pub fn reserve_generation(&mut self, name: InstanceName, generation: u64) {
        let last = self
            .instances
            .get_mut(&name)
            .map_or_else(|| self.removed_generations.entry(name).or_default(), |i| &mut i.generation);
        *last = generation.max(*last);
    }

    /// Takes over a process that is not in the registry but was found by the marker in its environment.
    pub fn adopt_unrecorded(&mut self, now: Time, name: InstanceName, generation: u64, pid: u32, incarnation: u64) {
        let mut instance = self
            .instances
            .get(&name)
            .cloned()
            .unwrap_or_else(|| super::empty_slot(&mut self.removed_generations, name));
        instance.generation = instance.generation.max(generation);
        instance.last_incarnation = incarnation;
        instance.inactive_state = InactiveState::Idle;
        // Without a registry entry, assume that the process was started under the present policy.
        let dies_with_parent = self.spec.daemons.get(&name.daemon).is_some_and(|s| s.policy.orphans == Orphans::Kill);
        instance.process = Some(LiveProcess {
            dies_with_parent,
            ..LiveProcess::new(pid, incarnation, now, std::time::Duration::ZERO)
        });
        self.adopt(now, instance, true, false);
    }

    /// Whether the health of an adopted process is still unknown.
    pub fn has_unconfirmed(&self) -> bool {
        self.instances.values().any(|i| i.process.as_ref().is_some_and(|p| p.unconfirmed_since.is_some()))
    }

    /// Whether no instance is wanted.
    pub fn wants_nothing(&self) -> bool {
        self.instances.keys().all(|n| !self.is_wanted(*n))
    }

    /// Whether an operation is running or waiting.
    pub fn is_busy(&self) -> bool {
        !self.ops.is_empty()
    }
}
