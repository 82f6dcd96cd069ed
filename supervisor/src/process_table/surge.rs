//! Adds slots for the duration of a rolling restart (*roll*), so that no pool has fewer ready processes than
//! configured.
//!
//! The added slots count in [`ProcessTable::active_slots`], but never in [`ProcessTable::slots`]. They are removed
//! however the roll ends: by success, a failed process, a cancel, a stop, or the death of this supervisor. As in a
//! scale, their buckets (partitions of the work) first move back to the other slots, and then they are drained. There
//! is still at most one live process per slot.
//!
//! Pools are handled one at a time. Start the added slots, wait until they have been ready for long enough, and give
//! them buckets. Then replace the old instances, each only when enough others are ready. Then remove the added slots.

use std::collections::{BTreeMap, BTreeSet};

use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::op::Op;
use super::phase::{Phase, Replacement, Roll, Surge};
use super::{LiveProcess, OpKind, ProcessTable, Refusal, Request};
use crate::limits::SLOTS_MAX;

/// Reason why a daemon can never have two processes.
fn singleton_reason(daemon: Daemon) -> &'static str {
    match daemon {
        Daemon::Cluster => "only one process can open its data",
        Daemon::Gateway | Daemon::Api => {
            "one process at a time accepts on its ports, which the supervisor keeps open meanwhile"
        }
        Daemon::PluginHost => "each plugin runs once",
        Daemon::Worker(_) => "",
    }
}

fn op_surge(op: &Op) -> Option<&Surge> {
    match &op.phase {
        Phase::Roll(roll) => Some(&roll.surge),
        _ => None,
    }
}

impl Op {
    /// Pool to which this roll has added slots, or from which it removes them.
    pub(super) fn surge_pool(&self) -> Option<Daemon> {
        op_surge(self).and_then(Surge::pool)
    }
}

impl ProcessTable {
    /// Number of slots in use: the wanted ones, and those that a roll has added.
    pub fn active_slots(&self, daemon: Daemon) -> u16 {
        let added = self
            .ops
            .running()
            .iter()
            .filter_map(op_surge)
            .filter(|s| s.active_pool == Some(daemon))
            .map(|s| s.count)
            .max();
        (self.slots(daemon) + added.unwrap_or(0)).min(SLOTS_MAX)
    }

    /// Slots that a roll of these instances would use, by daemon. Empty without added slots.
    pub(super) fn surge_slots(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> BTreeMap<Daemon, u16> {
        let count = if request.kind == OpKind::Roll { Surge::new(request.params.surge).count } else { 0 };
        if count == 0 {
            return BTreeMap::new();
        }
        targets.iter().map(|n| (n.daemon, self.slots(n.daemon).saturating_add(count))).collect()
    }

    /// Refuses requests that are not possible with added slots.
    pub(super) fn check_surge(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> Result<(), Refusal> {
        let pb::OpRequest { max_unavailable, surge, .. } = request.params;
        for (daemon, slots) in self.surge_slots(request, targets) {
            let refuse = |text: String| Err(Refusal::new(Exit::Usage, text));
            if !matches!(daemon, Daemon::Worker(_)) {
                return refuse(format!(
                    "{daemon} cannot run twice: {}; name the pools, such as worker, or leave --surge out",
                    singleton_reason(daemon)
                ));
            }
            if slots > SLOTS_MAX {
                return refuse(format!(
                    "{daemon} has {} workers, {SLOTS_MAX} at most with the added ones",
                    self.slots(daemon)
                ));
            }
            if max_unavailable > surge {
                return refuse(format!(
                    "--max-unavailable {max_unavailable} is more than --surge {surge}: too few instances of {daemon} \
                     would be left"
                ));
            }
            let unavailable = self
                .instances_for(daemon)
                .map(|i| i.name)
                .find(|n| n.slot < self.slots(daemon) && (!self.is_wanted(*n) || self.on_hold.contains(n)));
            if let Some(name) = unavailable {
                let (state, command) =
                    if self.on_hold.contains(&name) { ("held", "unhold") } else { ("stopped", "start") };
                return refuse(format!(
                    "{name} is {state}, so buckets cannot move to added workers; `wkctl {command} {name}` first"
                ));
            }
        }
        Ok(())
    }

    /// Whether this instance can be replaced now. A ready instance is only replaced while enough others are ready. Any
    /// other instance can be replaced, unless it is still starting.
    pub(super) fn can_replace(&self, roll: &Roll, name: InstanceName) -> bool {
        if roll.surge.count == 0 {
            return true;
        }
        let Some(instance) = self.instances.get(&name) else { return true };
        if instance.process.as_ref().is_some_and(LiveProcess::is_starting) {
            return false;
        }
        if !instance.is_ready() {
            return roll.surge.draining_pool.is_none()
                && roll.surge.active_pool.is_none_or(|daemon| daemon == name.daemon);
        }
        let ready_count = self.ready_slots(name.daemon);
        let has_surge_capacity = roll.surge.active_pool == Some(name.daemon)
            && roll.surge.unverified.is_empty()
            && self.is_ownership_settled(name.daemon);
        has_surge_capacity && ready_count > usize::from(self.slots(name.daemon))
    }

    /// Number of wanted instances of a daemon that are ready.
    pub(super) fn ready_slots(&self, daemon: Daemon) -> usize {
        self.instances_for(daemon).filter(|i| self.is_wanted(i.name) && i.is_ready()).count()
    }

    /// Adds slots to the next pool, or removes them from the last one. Runs before the replacements of this step.
    pub(super) fn advance_surge(&mut self, op: &Op, roll: &mut Roll) {
        if roll.surge.draining_pool.is_some_and(|daemon| self.is_surge_removed(daemon)) {
            roll.surge.draining_pool = None;
        }
        let next = if roll.is_canary_done() { None } else { roll.next() };
        if let Some(daemon) = roll.surge.active_pool {
            if roll.in_progress.is_empty() && next.is_none_or(|n| n.daemon != daemon) {
                self.emit_op_text(
                    op.id,
                    None,
                    format!(
                        "{}: buckets move back, then drained",
                        surge_slot_names(daemon, self.slots(daemon), roll.surge.count)
                    ),
                );
                roll.surge =
                    Surge { active_pool: None, unverified: Vec::new(), draining_pool: Some(daemon), ..roll.surge };
            }
            return;
        }
        let can_add = roll.surge.count > 0 && roll.surge.is_finished() && roll.in_progress.is_empty();
        if can_add
            && let Some(next) = next
            && self.is_ready(next)
        {
            let daemon = next.daemon;
            let base = self.slots(next.daemon);
            let slots = base..base.saturating_add(roll.surge.count).min(SLOTS_MAX);
            roll.surge.unverified = slots.map(|slot| self.surge_replacement(InstanceName { daemon, slot })).collect();
            roll.surge.active_pool = Some(daemon);
            self.emit_op_text(
                op.id,
                None,
                format!("adds {} for the duration of the roll", surge_slot_names(daemon, base, roll.surge.count)),
            );
        }
    }

    /// Creates the replacement entry for an added slot. The roll waits until the generation after `old_generation` has
    /// been ready for long enough. A slot that was about to be removed, but is needed again, keeps its process. Its
    /// present generation then counts as the new one.
    fn surge_replacement(&self, name: InstanceName) -> Replacement {
        let Some(instance) = self.instances.get(&name) else {
            return Replacement {
                name,
                old_generation: self.removed_generations.get(&name).copied().unwrap_or_default(),
            };
        };
        let keeps_process = instance.is_live() && instance.process.as_ref().is_none_or(|p| p.termination.is_none());
        Replacement { name, old_generation: instance.generation - u64::from(keeps_process) }
    }

    /// Permanent failure in the pool with added slots that would block the roll.
    pub(super) fn surge_failure(&self, roll: &Roll) -> Option<(InstanceName, String)> {
        let daemon = roll.surge.pool()?;
        for instance in self.wanted_instances(daemon) {
            let name = instance.name;
            if roll.in_progress.iter().any(|r| r.name == name) {
                continue;
            }
            if let Some(text) = self.failure_reason(name) {
                return Some((name, text));
            }
            if self.on_hold.contains(&name) && !instance.is_live() {
                return Some((name, "it is held and has no process".to_owned()));
            }
        }
        None
    }

    /// Whether the added slots are gone.
    fn is_surge_removed(&self, daemon: Daemon) -> bool {
        let gone = self.instances_for(daemon).all(|i| self.has_slot(i.name) || self.is_stuck(i.name));
        gone && self.is_ownership_settled(daemon)
    }

    /// Whether the instance is one of the added slots.
    pub(super) fn is_surge_slot(&self, roll: &Roll, name: InstanceName) -> bool {
        roll.surge.pool() == Some(name.daemon) && name.slot >= self.slots(name.daemon)
    }

    /// Text that says what happens to the added slots when the roll ends early.
    pub(super) fn surge_cleanup_text(&self, roll: &Roll) -> String {
        let Some(daemon) = roll.surge.active_pool else { return String::new() };
        let base = self.slots(daemon);
        let names = surge_slot_names(daemon, self.slots(daemon), roll.surge.count);
        match self.spec.daemons_in_process(daemon).any(|pool| self.owner_count(pool) > base) {
            true => format!(
                "; the added {names} is removed after its work has moved back, which needs all of {daemon} ready"
            ),
            false => format!("; the added {names} is removed"),
        }
    }

    /// Instances that a roll with added slots waits for.
    pub(super) fn surge_blockers(&self, op: &Op) -> Vec<InstanceName> {
        let pool = op.surge_pool().into_iter().flat_map(|daemon| self.instances_for(daemon));
        pool.filter(|i| !i.is_ready() || !self.has_slot(i.name)).map(|i| i.name).collect()
    }

    /// Slots that a roll would use, by daemon. Empty without added slots.
    pub fn required_surge_slots(&self, request: &Request) -> BTreeMap<Daemon, u16> {
        self.resolve_names(&request.params.names)
            .map_or_else(|_| BTreeMap::new(), |targets| self.surge_slots(request, &targets))
    }
}

/// Names of the added slots.
pub(super) fn surge_slot_names(daemon: Daemon, base: u16, count: u16) -> String {
    let names = (base..base.saturating_add(count)).map(|slot| InstanceName { daemon, slot }.to_string());
    names.collect::<Vec<_>>().join(", ")
}
