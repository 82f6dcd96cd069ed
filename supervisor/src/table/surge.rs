//! Adds slots for the duration of a rolling restart (*roll*), so that no pool has fewer ready processes than configured.
//!
//! The added slots count in [`Table::in_use`], but never in [`Table::slots`]. They are removed however the roll ends: by success, a failed
//! process, a cancel, a stop, or the death of this supervisor. As in a scale, their buckets (partitions of the work) first move back to the
//! other slots, and then they are drained. There is still at most one live process per slot.
//!
//! Pools are handled one at a time. Start the added slots, wait until they have been ready for long enough, and give them buckets. Then
//! replace the old instances, each only when enough others are ready. Then remove the added slots.

use std::collections::{BTreeMap, BTreeSet};

use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::op::Op;
use super::phase::{Phase, Roll, Surge, Turn};
use super::{Instance, Kind, Refusal, Request, Run, Table};
use crate::limits::SLOTS_MAX;

/// Reason why a daemon can never have two processes.
fn only_one(daemon: Daemon) -> &'static str {
    match daemon {
        Daemon::Cluster => "only one process can open its data",
        Daemon::Gateway | Daemon::Api => "one process at a time accepts on its ports, which the supervisor keeps open meanwhile",
        Daemon::PluginHost => "each plugin runs once",
        Daemon::Worker(_) => "",
    }
}

fn surge_of(op: &Op) -> Option<&Surge> {
    match &op.phase {
        Phase::Roll(roll) => Some(&roll.surge),
        _ => None,
    }
}

impl Op {
    /// Pool to which this roll has added slots, or from which it removes them.
    pub(super) fn surges(&self) -> Option<Daemon> {
        surge_of(self).and_then(Surge::pool)
    }
}

impl Table {
    /// Number of slots in use: the wanted ones, and those that a roll has added.
    pub fn in_use(&self, daemon: Daemon) -> u16 {
        let added = self.ops.running().iter().filter_map(surge_of).filter(|s| s.of == Some(daemon)).map(|s| s.count).max();
        (self.slots(daemon) + added.unwrap_or(0)).min(SLOTS_MAX)
    }

    /// Slots that a roll of these instances would use, by daemon. Empty without added slots.
    pub(super) fn surge_slots(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> BTreeMap<Daemon, u16> {
        let count = if request.kind == Kind::Roll { Surge::new(request.asked.surge).count } else { 0 };
        let pools = targets.iter().map(|n| n.daemon).filter(|_| count > 0);
        pools.map(|daemon| (daemon, self.slots(daemon).saturating_add(count))).collect()
    }

    /// Refuses requests that are not possible with added slots.
    pub(super) fn check_surge(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> Result<(), Refusal> {
        let pb::OpRequest { max_unavailable: away, surge: more, .. } = request.asked;
        for (daemon, slots) in self.surge_slots(request, targets) {
            let refuse = |text: String| Err(Refusal::new(Exit::Usage, text));
            if !matches!(daemon, Daemon::Worker(_)) {
                return refuse(format!(
                    "{daemon} cannot run twice: {}; name the pools, such as worker, or leave --surge out",
                    only_one(daemon)
                ));
            }
            if slots > SLOTS_MAX {
                return refuse(format!("{daemon} has {} workers, {SLOTS_MAX} at most with the added ones", self.slots(daemon)));
            }
            if away > more {
                return refuse(format!(
                    "--max-unavailable {away} is more than --surge {more}: too few instances of {daemon} would be left"
                ));
            }
            let away = self.of(daemon).map(|i| i.name).find(|n| n.slot < self.slots(daemon) && (!self.wanted(*n) || self.held.contains(n)));
            if let Some(name) = away {
                let (state, mend) = if self.held.contains(&name) { ("held", "unhold") } else { ("stopped", "start") };
                return refuse(format!("{name} is {state}, so shares cannot move to added workers; `wkctl {mend} {name}` first"));
            }
        }
        Ok(())
    }

    /// Whether this instance can be replaced now. A ready instance is only replaced while enough others are ready. Any other instance can
    /// be replaced, unless it is still starting.
    pub(super) fn spares(&self, roll: &Roll, name: InstanceName) -> bool {
        if roll.surge.count == 0 {
            return true;
        }
        let Some(instance) = self.instances.get(&name) else { return true };
        let coming = |run: &Run| run.ending.is_none() && run.times.ready.is_none();
        if instance.run.as_ref().is_some_and(coming) {
            return false;
        }
        if !instance.ready() {
            return roll.surge.leaving.is_none() && roll.surge.of.is_none_or(|daemon| daemon == name.daemon);
        }
        let there = self.ready_slots(name.daemon);
        let shared = roll.surge.of == Some(name.daemon) && roll.surge.proving.is_empty() && self.share_settled(name.daemon);
        shared && there > usize::from(self.slots(name.daemon))
    }

    /// Number of wanted instances of a daemon that are ready.
    pub(super) fn ready_slots(&self, daemon: Daemon) -> usize {
        self.of(daemon).filter(|i| self.wanted(i.name) && i.ready()).count()
    }

    /// Adds slots to the next pool, or removes them from the last one. Runs before the replacements of this step.
    pub(super) fn lift(&mut self, op: &Op, roll: &mut Roll) {
        if roll.surge.leaving.is_some_and(|daemon| self.surge_gone(daemon)) {
            roll.surge.leaving = None;
        }
        let next = roll.next().filter(|_| !roll.paused());
        if let Some(daemon) = roll.surge.of {
            if roll.current.is_empty() && next.is_none_or(|n| n.daemon != daemon) {
                self.op_text(op.id, None, format!("{}: shares go back, then drained", added(daemon, self.slots(daemon), roll.surge.count)));
                roll.surge = Surge { of: None, proving: Vec::new(), leaving: Some(daemon), ..roll.surge };
            }
            return;
        }
        let Some(next) = next.filter(|_| roll.surge.count > 0 && roll.surge.is_over() && roll.current.is_empty()) else { return };
        if self.instances.get(&next).is_some_and(Instance::ready) {
            let (daemon, base) = (next.daemon, self.slots(next.daemon));
            let slots = base..base.saturating_add(roll.surge.count).min(SLOTS_MAX);
            roll.surge.proving = slots.map(|slot| self.before(InstanceName { daemon, slot })).collect();
            roll.surge.of = Some(daemon);
            self.op_text(op.id, None, format!("adds {} for the time of the roll", added(daemon, base, roll.surge.count)));
        }
    }

    /// Creates the turn for an added slot. The roll waits until the generation after `old` has been ready for long enough. A slot that was
    /// about to be removed, but is needed again, keeps its process. Its present generation then counts as the new one.
    fn before(&self, name: InstanceName) -> Turn {
        let Some(instance) = self.instances.get(&name) else {
            return Turn { name, old: self.gone.get(&name).copied().unwrap_or_default() };
        };
        let stays = instance.live() && instance.run.as_ref().is_none_or(|r| r.ending.is_none());
        Turn { name, old: instance.generation - u64::from(stays) }
    }

    /// Permanent failure in the pool with added slots that would block the roll.
    pub(super) fn surge_failure(&self, roll: &Roll) -> Option<(InstanceName, String)> {
        let daemon = roll.surge.pool()?;
        let turning = |name: InstanceName| roll.current.iter().any(|t| t.name == name);
        let lost = |i: &Instance| {
            let held = (self.held.contains(&i.name) && !i.live()).then(|| "it is held and has no process".to_owned());
            self.failure(i.name).or(held).map(|text| (i.name, text))
        };
        self.of(daemon).filter(|i| self.wanted(i.name) && !turning(i.name)).find_map(lost)
    }

    /// Whether the added slots are gone.
    fn surge_gone(&self, daemon: Daemon) -> bool {
        let gone = self.of(daemon).all(|i| self.in_slots(i.name) || self.stuck(i.name));
        gone && self.share_settled(daemon)
    }

    /// Whether the instance is one of the added slots.
    pub(super) fn adds(&self, roll: &Roll, name: InstanceName) -> bool {
        roll.surge.pool() == Some(name.daemon) && name.slot >= self.slots(name.daemon)
    }

    /// Text that says what happens to the added slots when the roll ends early.
    pub(super) fn surge_rest(&self, roll: &Roll) -> String {
        let Some(daemon) = roll.surge.of else { return String::new() };
        let (base, names) = (self.slots(daemon), added(daemon, self.slots(daemon), roll.surge.count));
        match self.spec.housed(daemon).any(|pool| self.share(pool) > base) {
            true => format!("; the added {names} is removed after its work has moved back, which needs all of {daemon} ready"),
            false => format!("; the added {names} is removed"),
        }
    }

    /// Instances that a roll with added slots waits for.
    pub(super) fn surge_waits(&self, op: &Op) -> Vec<InstanceName> {
        let pool = op.surges().into_iter().flat_map(|daemon| self.of(daemon));
        pool.filter(|i| !i.ready() || !self.in_slots(i.name)).map(|i| i.name).collect()
    }

    /// Slots that a roll would use, by daemon. Empty without added slots.
    pub fn surge_need(&self, request: &Request) -> BTreeMap<Daemon, u16> {
        self.resolve(&request.asked.names).map_or_else(|_| BTreeMap::new(), |targets| self.surge_slots(request, &targets))
    }
}

/// Names of the added slots.
pub(super) fn added(daemon: Daemon, base: u16, count: u16) -> String {
    let names = (base..base.saturating_add(count)).map(|slot| InstanceName { daemon, slot }.to_string());
    names.collect::<Vec<_>>().join(", ")
}
