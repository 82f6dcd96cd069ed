//! Adds slots for the duration of a rolling restart (*roll*), so that no pool has fewer ready processes than
//! configured.
//!
//! The added slots count in [`Demand::active_slots`], but never in the size of the pool. They are removed however the
//! roll ends: by success, a failed process, a cancel, a stop, or the death of this supervisor. As in a scale, their
//! buckets (partitions of the work) first move back to the other slots, and then they are drained. There is still at
//! most one live process per slot.
//!
//! Pools are handled one at a time. Start the added slots, wait until they have been ready for long enough, and give
//! them buckets. Then replace the old instances, each only when enough others are ready. Then remove the added slots.

use std::collections::{BTreeMap, BTreeSet};

use wk_types::{Daemon, InstanceName};

use super::demand::Demand;
use super::instances::Instances;
use super::pool_sizes::PoolSizes;
use super::replacement::Replacement;
use super::{LiveProcess, OpKind, Request};
use crate::limits::SLOTS_MAX;

/// Extra slots that a roll adds to a pool for its duration (`--surge`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Surge {
    /// Number of slots to add. 0: none.
    count: u16,
    state: SurgeState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum SurgeState {
    /// No pool has added slots.
    Idle,
    Active {
        pool: Daemon,
        /// Added instances that have not been ready for long enough.
        unverified: Vec<Replacement>,
    },
    /// The added slots are being removed from this pool.
    Draining(Daemon),
}

impl Surge {
    pub(super) fn new(request: &Request) -> Self {
        let count = if request.kind == OpKind::Roll { request.params.surge } else { 0 };
        Self { count: u16::try_from(count).unwrap_or(u16::MAX), state: SurgeState::Idle }
    }

    /// Number of slots that each pool gets. 0: none.
    pub(super) fn count(&self) -> u16 {
        self.count
    }

    /// Pool that has added slots, or from which they are being removed.
    pub(super) fn pool(&self) -> Option<Daemon> {
        match self.state {
            SurgeState::Idle => None,
            SurgeState::Active { pool, .. } | SurgeState::Draining(pool) => Some(pool),
        }
    }

    /// Number of added slots that this daemon should have now.
    pub(super) fn added_slots(&self, daemon: Daemon) -> u16 {
        match self.state {
            SurgeState::Active { pool, .. } if pool == daemon => self.count,
            _ => 0,
        }
    }

    /// Added instances that have not been ready for long enough.
    pub(super) fn unverified(&self) -> &[Replacement] {
        match &self.state {
            SurgeState::Active { unverified, .. } => unverified,
            SurgeState::Idle | SurgeState::Draining(_) => &[],
        }
    }

    /// The list of [`Self::unverified`], while a pool has added slots.
    pub(super) fn unverified_mut(&mut self) -> Option<&mut Vec<Replacement>> {
        match &mut self.state {
            SurgeState::Active { unverified, .. } => Some(unverified),
            SurgeState::Idle | SurgeState::Draining(_) => None,
        }
    }

    /// Adds slots to the next pool, or removes them from the last one. Returns a line for the operation if it does.
    /// `next`: next instance to replace. `is_replacing`: a replacement is in progress.
    pub(super) fn advance(
        &mut self,
        next: Option<InstanceName>,
        is_replacing: bool,
        demand: &Demand,
        instances: &Instances,
    ) -> Option<String> {
        if let SurgeState::Draining(pool) = self.state
            && is_drained(pool, demand, instances)
        {
            self.state = SurgeState::Idle;
        }
        if is_replacing {
            return None;
        }
        match (&self.state, next) {
            (&SurgeState::Active { pool, .. }, _) if next.is_none_or(|name| name.daemon != pool) => {
                self.state = SurgeState::Draining(pool);
                Some(format!("{}: buckets move back, then drained", self.slot_names(pool, demand)))
            }
            (SurgeState::Idle, Some(next)) if self.count > 0 && instances.is_ready(next) => {
                let pool = next.daemon;
                let base = demand.pool_sizes.get(pool);
                let slots = base..base.saturating_add(self.count).min(SLOTS_MAX);
                let names = slots.map(|slot| InstanceName { daemon: pool, slot });
                let unverified = names.map(|name| Replacement::for_added_slot(name, instances)).collect();
                self.state = SurgeState::Active { pool, unverified };
                Some(format!("adds {} for the duration of the roll", self.slot_names(pool, demand)))
            }
            _ => None,
        }
    }

    /// Whether this instance can be replaced now. A ready instance is only replaced while enough others are ready. Any
    /// other instance can be replaced, unless it is still starting.
    pub(super) fn can_replace(&self, name: InstanceName, demand: &Demand, instances: &Instances) -> bool {
        if self.count == 0 {
            return true;
        }
        let Some(instance) = instances.get(name) else { return true };
        if instance.process.as_ref().is_some_and(LiveProcess::is_starting) {
            return false;
        }
        match &self.state {
            SurgeState::Idle => !instance.is_ready(),
            SurgeState::Active { pool, .. } if *pool != name.daemon => false,
            SurgeState::Active { .. } if !instance.is_ready() => true,
            SurgeState::Active { pool, unverified } => {
                unverified.is_empty()
                    && demand.is_ownership_settled(*pool)
                    && ready_count(*pool, demand, instances) > usize::from(demand.pool_sizes.get(*pool))
            }
            SurgeState::Draining(_) => false,
        }
    }

    /// Permanent failure in the pool with added slots that would block the roll.
    pub(super) fn failure(
        &self,
        in_progress: &[Replacement],
        demand: &Demand,
        instances: &Instances,
    ) -> Option<(InstanceName, String)> {
        for instance in demand.wanted_instances(instances, self.pool()?) {
            let name = instance.name;
            if in_progress.iter().any(|replacement| replacement.name() == name) {
                continue;
            }
            if let Some(text) = instance.failure_reason() {
                return Some((name, text));
            }
            if demand.marks.is_on_hold(name) && !instance.is_live() {
                return Some((name, "it is held and has no process".to_owned()));
            }
        }
        None
    }

    /// Whether the instance is one of the added slots.
    pub(super) fn is_added_slot(&self, name: InstanceName, pool_sizes: &PoolSizes) -> bool {
        self.pool() == Some(name.daemon) && name.slot >= pool_sizes.get(name.daemon)
    }

    /// Text that says what happens to the added slots when the roll ends early.
    pub(super) fn cleanup_text(&self, demand: &Demand) -> String {
        let SurgeState::Active { pool: daemon, .. } = self.state else { return String::new() };
        let base = demand.pool_sizes.get(daemon);
        let names = self.slot_names(daemon, demand);
        if demand.spec.daemons_in_process(daemon).any(|pool| demand.owners.owner_count(pool) > base) {
            format!("; the added {names} is removed after its work has moved back, which needs all of {daemon} ready")
        } else {
            format!("; the added {names} is removed")
        }
    }

    /// The `--surge` option for the command that continues this roll.
    pub(super) fn option_text(&self) -> String {
        if self.count == 0 { String::new() } else { format!(" --surge {}", self.count) }
    }

    /// Instances of the pool with added slots that are not ready, or are being removed.
    pub(super) fn blockers(&self, demand: &Demand, instances: &Instances) -> Vec<InstanceName> {
        let Some(pool) = self.pool() else { return Vec::new() };
        instances.for_daemon(pool).filter(|i| !i.is_ready() || !demand.has_slot(i.name)).map(|i| i.name).collect()
    }

    fn slot_names(&self, pool: Daemon, demand: &Demand) -> String {
        surge_slot_names(pool, demand.pool_sizes.get(pool), self.count)
    }
}

/// Slots that a roll of these instances would use, by daemon. Empty without added slots.
pub(super) fn surge_slots(
    request: &Request,
    targets: &BTreeSet<InstanceName>,
    pool_sizes: &PoolSizes,
) -> BTreeMap<Daemon, u16> {
    let count = Surge::new(request).count;
    if count == 0 {
        return BTreeMap::new();
    }
    targets.iter().map(|n| (n.daemon, pool_sizes.get(n.daemon).saturating_add(count))).collect()
}

/// Names of the added slots.
pub(super) fn surge_slot_names(daemon: Daemon, base: u16, count: u16) -> String {
    let names = (base..base.saturating_add(count)).map(|slot| InstanceName { daemon, slot }.to_string());
    names.collect::<Vec<_>>().join(", ")
}

/// Number of wanted instances of a pool that are ready.
pub(super) fn ready_count(pool: Daemon, demand: &Demand, instances: &Instances) -> usize {
    demand.wanted_instances(instances, pool).filter(|i| i.is_ready()).count()
}

/// Whether the added slots are gone.
fn is_drained(pool: Daemon, demand: &Demand, instances: &Instances) -> bool {
    instances.for_daemon(pool).all(|i| demand.has_slot(i.name) || i.is_stuck()) && demand.is_ownership_settled(pool)
}
