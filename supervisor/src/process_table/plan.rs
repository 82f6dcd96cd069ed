//! Plans dry runs: lists the steps of an operation in order, with times estimated from the last starts. Changes
//! nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_os::clock::micros;
use wk_proto::supervisor::v1::{PlanReply, PlanStep};
use wk_types::{Daemon, InstanceName};

use super::demand::Demand;
use super::instances::Instances;
use super::stop::should_quiesce;
use super::{OpKind, Request};
use crate::limits::{FAST_STOP_DEADLINE, QUIESCE_DEADLINE, TERM_DEADLINE};
use crate::process_table::timing::StartTiming;

mod roll;

/// Times of the last starts, per daemon: from spawn until its health socket answered, and from activation to Ready.
#[derive(Debug, Clone, Default)]
pub struct StartEstimates(BTreeMap<Daemon, (Duration, Duration)>);

pub(super) struct Planner<'a> {
    pub(super) demand: &'a Demand,
    pub(super) instances: &'a Instances,
    pub(super) accepts_clients: bool,
}

impl StartEstimates {
    /// Median times of these starts.
    #[must_use]
    pub fn from_history(starts: &[StartTiming]) -> Self {
        let mut samples: BTreeMap<Daemon, (Vec<Duration>, Vec<Duration>)> = BTreeMap::new();
        for row in starts.iter().flat_map(|s| &s.rows) {
            let (init_times, handshakes) = samples.entry(row.name.daemon).or_default();
            init_times.push(row.exec + row.init);
            handshakes.push(row.handshake);
        }
        Self(
            samples
                .into_iter()
                .map(|(daemon, (init_times, handshakes))| (daemon, (median(init_times), median(handshakes))))
                .collect(),
        )
    }

    fn ready_after(&self, daemon: Daemon, activated: Duration) -> Option<Duration> {
        self.0.get(&daemon).map(|(init_time, handshake)| activated.max(*init_time) + *handshake)
    }
}

/// One line of a plan. `at`: time since the operation began, `None` if unknown. `reason`: why the step is not taken
/// earlier.
fn step(at: Option<Duration>, action: String, reason: impl Into<String>) -> PlanStep {
    PlanStep { at_us: at.map(micros), action, because: reason.into(), instances: String::new() }
}

fn rebalance_step(at: Option<Duration>, daemon: Daemon, slots: u16, ready_names: &str) -> PlanStep {
    let move_text = "new work is held back, the old owners finish, the new ones continue";
    let reason = format!("{ready_names} ready; three steps, each acknowledged by all processes");
    step(at, format!("distribute the buckets of {daemon} to {slots} workers: {move_text}"), reason)
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

fn join_names(names: impl IntoIterator<Item = InstanceName>) -> String {
    names.into_iter().map(|n| n.to_string()).collect::<Vec<_>>().join(", ")
}

impl Planner<'_> {
    /// Steps that a valid request would take now. `targets`: the instances that it would change.
    pub(super) fn plan(
        &self,
        request: &Request,
        targets: &BTreeSet<InstanceName>,
        estimates: &StartEstimates,
    ) -> PlanReply {
        let mut plan = match request.kind {
            OpKind::Start => self.plan_start(targets, estimates, Duration::ZERO),
            OpKind::Stop => self.plan_stop(request, targets),
            OpKind::Restart if request.is_stop_then_start() => {
                let mut plan = self.plan_stop(request, targets);
                let mut start = self.plan_start(targets, estimates, Duration::ZERO);
                // The first step of a start spawns the processes.
                if let Some(spawn) = start.steps.first_mut() {
                    spawn.action = format!("spawn {}", join_names(targets.iter().copied()));
                }
                let restart_steps = start.steps.into_iter().map(|s| PlanStep {
                    at_us: None,
                    because: format!("all stopped; {}", s.because),
                    ..s
                });
                plan.steps.extend(restart_steps);
                plan
            }
            OpKind::Restart | OpKind::Roll => self.plan_replacements(request, targets, estimates),
            OpKind::Scale(daemon, slots) => {
                self.plan_scale(daemon, self.demand.pool_sizes.target(daemon, slots, request.size_origin), estimates)
            }
        };
        let running_ops: Vec<String> =
            self.demand.ops.running().iter().map(|o| format!("{} ({})", o.id(), o.kind().name())).collect();
        if !running_ops.is_empty() {
            plan.summary = format!("{}; in progress now: operation {}", plan.summary, running_ops.join(", "));
        }
        plan
    }

    fn plan_start(
        &self,
        targets: &BTreeSet<InstanceName>,
        estimates: &StartEstimates,
        started_at: Duration,
    ) -> PlanReply {
        if targets.is_empty() {
            return PlanReply {
                summary: "everything named is ready already".into(),
                total_us: Some(0),
                ..Default::default()
            };
        }
        let mut plan = PlanReply::default();
        let spawned = targets.iter().filter(|n| !self.instances.is_live(**n)).copied();
        plan.steps.push(step(
            Some(started_at),
            format!("spawn {}", join_names(spawned)),
            "processes can be spawned in any order",
        ));
        let mut ready_at: BTreeMap<Daemon, Option<Duration>> = BTreeMap::new();
        let mut predecessors: BTreeMap<Daemon, Daemon> = BTreeMap::new();
        let mut remaining: BTreeSet<Daemon> = targets.iter().map(|n| n.daemon).collect();
        while let Some(next) =
            remaining.iter().copied().find(|d| self.demand.spec.requires(*d).all(|r| !remaining.contains(&r)))
        {
            remaining.remove(&next);
            let requirements: Vec<Daemon> =
                self.demand.spec.requires(next).filter(|r| ready_at.contains_key(r)).collect();
            let slowest = requirements.iter().copied().max_by_key(|r| ready_at.get(r).copied().flatten());
            let is_estimated = requirements.iter().all(|r| ready_at.get(r).is_some_and(Option::is_some));
            let at = match slowest {
                _ if !is_estimated => None,
                Some(slowest) => ready_at.get(&slowest).copied().flatten(),
                None => Some(started_at),
            };
            if let Some(slowest) = slowest {
                predecessors.insert(next, slowest);
            }
            ready_at.insert(next, at.and_then(|at| estimates.ready_after(next, at)));
            let is_implied = |d: &Daemon| requirements.iter().any(|other| self.demand.spec.depends_on(*other, *d));
            let names: Vec<&str> = requirements.iter().filter(|d| !is_implied(d)).map(|d| d.name()).collect();
            let reason = if names.is_empty() {
                "requires nothing that is not ready".to_owned()
            } else {
                format!("{} ready", names.join(", "))
            };
            let action = format!("activate {}", join_names(targets.iter().filter(|n| n.daemon == next).copied()));
            plan.steps.push(step(at, action, reason));
        }
        plan.steps.sort_by_key(|s| s.at_us.unwrap_or(u64::MAX));
        ready_at.retain(|daemon, _| self.demand.is_required(*daemon));
        let last = ready_at.iter().max_by_key(|(_, at)| **at).map(|(d, _)| *d);
        let is_complete = ready_at.values().all(Option::is_some);
        let total = if is_complete { ready_at.values().copied().max().flatten() } else { None };
        plan.total_us = total.map(micros);
        if !self.accepts_clients {
            plan.steps.push(step(total, "admit clients".into(), "all required daemons ready"));
        }
        let mut path: Vec<&str> = Vec::new();
        let mut next = last;
        while let Some(daemon) = next {
            path.insert(0, daemon.name());
            next = predecessors.get(&daemon).copied();
        }
        plan.summary = match total {
            Some(_) => format!("critical path: {}", path.join(" → ")),
            None => format!("longest chain: {}; no start was timed yet", path.join(" → ")),
        };
        plan
    }

    fn plan_stop(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> PlanReply {
        let mut plan =
            PlanReply { summary: "times are upper bounds; most daemons end at once".into(), ..Default::default() };
        let mut at = Duration::ZERO;
        let quiesce = if request.params.fast { FAST_STOP_DEADLINE } else { QUIESCE_DEADLINE };
        if should_quiesce(request, self.instances) {
            let action = "quiesce: no new work, what was accepted is finished".into();
            plan.steps.push(step(Some(at), action, format!("clients are admitted; at most {} s", quiesce.as_secs())));
            at += quiesce;
        }
        let mut remaining: BTreeSet<InstanceName> =
            targets.iter().filter(|n| self.instances.is_live(**n)).copied().collect();
        let mut previous_wave = String::new();
        while !remaining.is_empty() {
            let wave: BTreeSet<InstanceName> = remaining
                .iter()
                .filter(|n| remaining.iter().all(|l| !self.demand.spec.depends_on(l.daemon, n.daemon)))
                .copied()
                .collect();
            let time = wave
                .iter()
                .filter_map(|n| self.demand.spec.daemons.get(&n.daemon))
                .map(|s| s.term_deadline)
                .max()
                .unwrap_or(TERM_DEADLINE);
            let time = if request.params.fast { FAST_STOP_DEADLINE } else { time };
            let reason = if previous_wave.is_empty() {
                "no running daemon requires it".to_owned()
            } else {
                format!("{previous_wave} gone")
            };
            let kill_text = if request.params.now {
                "killed at once".to_owned()
            } else {
                format!("killed after {} s", time.as_secs())
            };
            previous_wave = join_names(wave.iter().copied());
            plan.steps.push(step(Some(at), format!("stop {previous_wave}"), format!("{reason}; {kill_text}")));
            at += time;
            remaining.retain(|n| !wave.contains(n));
        }
        if plan.steps.is_empty() {
            plan.summary = "none of these is running".into();
        }
        plan
    }

    fn plan_scale(&self, daemon: Daemon, slots: u16, estimates: &StartEstimates) -> PlanReply {
        let current = self.demand.pool_sizes.get(daemon);
        let names = |from: u16, to: u16| join_names((from..to).map(|slot| InstanceName { daemon, slot }));
        let mut plan = PlanReply { summary: format!("{daemon}: {current} → {slots}"), ..Default::default() };
        let at = Some(Duration::ZERO);
        if slots > current {
            let added = names(current, slots);
            let ready_at = estimates.ready_after(daemon, Duration::ZERO);
            plan.steps.push(step(at, format!("spawn and activate {added}"), "they own nothing yet"));
            plan.steps.push(rebalance_step(ready_at, daemon, slots, &format!("all of {daemon}, {added} among them,")));
            plan.total_us = ready_at.map(micros);
        } else if slots < current {
            let reason = "its buckets have new owners, nothing is left to do for the old ones";
            plan.steps.push(rebalance_step(at, daemon, slots, &format!("all of {daemon}")));
            plan.steps.push(step(None, format!("drain {}", names(slots, current)), reason));
        } else {
            plan.total_us = Some(0);
        }
        plan
    }
}
