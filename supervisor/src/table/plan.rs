//! Plans dry runs: lists the steps of an operation in order, with times estimated from the last starts. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_proto::supervisor::v1::{PlanReply, PlanStep};
use wk_types::{Daemon, InstanceName};

use super::{Instance, Kind, Refusal, Request, Table};
use crate::limits::{FAST_DEADLINE, QUIESCE_DEADLINE, TERM_DEADLINE};
use crate::observe::timing::{Timing, micros};

mod turns;

/// First word of the first step of a start.
const SPAWN: &str = "spawn ";

/// Times of the last starts, per daemon: from spawn until its health socket answered, and from activation to Ready.
#[derive(Debug, Clone, Default)]
pub struct Experience(BTreeMap<Daemon, (Duration, Duration)>);

impl Experience {
    /// Median times of these starts.
    #[must_use]
    pub fn of(starts: &[Timing]) -> Self {
        let mut seen: BTreeMap<Daemon, (Vec<Duration>, Vec<Duration>)> = BTreeMap::new();
        for row in starts.iter().flat_map(|s| &s.rows) {
            let (ups, handshakes) = seen.entry(row.name.daemon).or_default();
            ups.push(row.exec + row.init);
            handshakes.push(row.handshake);
        }
        Self(seen.into_iter().map(|(daemon, (up, handshake))| (daemon, (median(up), median(handshake)))).collect())
    }

    fn ready_after(&self, daemon: Daemon, activated: Duration) -> Option<Duration> {
        self.0.get(&daemon).map(|(up, handshake)| activated.max(*up) + *handshake)
    }
}

/// One line of a plan. `at`: time since the operation began, `None` if unknown. `because`: why the step is not taken earlier.
fn step(at: Option<Duration>, action: String, because: impl Into<String>) -> PlanStep {
    PlanStep { at_us: at.map(micros), action, because: because.into() }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

fn list(names: impl IntoIterator<Item = InstanceName>) -> String {
    names.into_iter().map(|n| n.to_string()).collect::<Vec<_>>().join(", ")
}

impl Table {
    /// Steps that the request would take now.
    pub fn plan(&self, request: &Request, experience: &Experience) -> Result<PlanReply, Refusal> {
        let targets = self.validate(request)?;
        let mut plan = match request.kind {
            Kind::Start => self.plan_start(&targets, experience, Duration::ZERO),
            Kind::Stop => self.plan_stop(request, &targets),
            Kind::Restart if request.restarts_together() => {
                let mut plan = self.plan_stop(request, &targets);
                let mut start = self.plan_start(&targets, experience, Duration::ZERO);
                if let Some(spawn) = start.steps.iter_mut().find(|s| s.action.starts_with(SPAWN)) {
                    spawn.action = format!("{SPAWN}{}", list(targets.iter().copied()));
                }
                let again = start.steps.into_iter().map(|s| PlanStep { at_us: None, because: format!("all stopped; {}", s.because), ..s });
                plan.steps.extend(again);
                plan
            }
            Kind::Restart | Kind::Roll => self.plan_turns(request, &targets, experience),
            Kind::Scale(daemon, slots) => self.plan_scale(daemon, slots, experience),
        };
        let busy: Vec<String> = self.ops.running().iter().map(|o| format!("{} ({})", o.id(), o.kind().name())).collect();
        if !busy.is_empty() {
            plan.summary = format!("{}; under way now: operation {}", plan.summary, busy.join(", "));
        }
        Ok(plan)
    }

    fn plan_start(&self, targets: &BTreeSet<InstanceName>, experience: &Experience, began: Duration) -> PlanReply {
        if targets.is_empty() {
            return PlanReply { summary: "everything named is ready already".into(), total_us: Some(0), ..Default::default() };
        }
        let mut plan = PlanReply::default();
        let spawned = targets.iter().filter(|n| !self.instances.get(n).is_some_and(Instance::live)).copied();
        plan.steps.push(step(Some(began), format!("{SPAWN}{}", list(spawned)), "processes can be spawned in any order"));
        let mut ready: BTreeMap<Daemon, Option<Duration>> = BTreeMap::new();
        let mut decided: BTreeMap<Daemon, Daemon> = BTreeMap::new();
        let mut left: BTreeSet<Daemon> = targets.iter().map(|n| n.daemon).collect();
        while let Some(next) = left.iter().copied().find(|d| self.spec.requires(*d).all(|r| !left.contains(&r))) {
            left.remove(&next);
            let edges: Vec<Daemon> = self.spec.requires(next).filter(|r| ready.contains_key(r)).collect();
            let slowest = edges.iter().copied().max_by_key(|r| ready.get(r).copied().flatten());
            let known = edges.iter().all(|r| ready.get(r).is_some_and(Option::is_some));
            let at = known.then(|| slowest.and_then(|s| ready.get(&s).copied().flatten()).unwrap_or(began));
            if let Some(slowest) = slowest {
                decided.insert(next, slowest);
            }
            ready.insert(next, at.and_then(|at| experience.ready_after(next, at)));
            let implied = |d: &Daemon| edges.iter().any(|other| self.spec.depends(*other, *d));
            let names: Vec<&str> = edges.iter().filter(|d| !implied(d)).map(|d| d.name()).collect();
            let because =
                if names.is_empty() { "requires nothing that is not ready".to_owned() } else { format!("{} ready", names.join(", ")) };
            let action = format!("activate {}", list(targets.iter().filter(|n| n.daemon == next).copied()));
            plan.steps.push(step(at, action, because));
        }
        plan.steps.sort_by_key(|s| s.at_us.unwrap_or(u64::MAX));
        let required = |d: &Daemon| self.spec.daemons.get(d).is_some_and(|s| s.required);
        let last = ready.iter().filter(|(d, _)| required(d)).max_by_key(|(_, at)| **at).map(|(d, _)| *d);
        let complete = ready.iter().filter(|(d, _)| required(d)).all(|(_, at)| at.is_some());
        let total = last.and_then(|d| ready.get(&d).copied().flatten()).filter(|_| complete);
        plan.total_us = total.map(micros);
        if !self.admitted {
            plan.steps.push(step(total, "admit clients".into(), "all required daemons ready"));
        }
        let mut path: Vec<&str> = Vec::new();
        let mut next = last;
        while let Some(daemon) = next {
            path.insert(0, daemon.name());
            next = decided.get(&daemon).copied();
        }
        plan.summary = match total {
            Some(_) => format!("critical path: {}", path.join(" → ")),
            None => format!("longest chain: {}; no start was timed yet", path.join(" → ")),
        };
        plan
    }

    fn plan_stop(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> PlanReply {
        let mut plan = PlanReply { summary: "times are upper bounds; most daemons end at once".into(), ..Default::default() };
        let mut at = Duration::ZERO;
        let quiesce = if request.asked.fast { FAST_DEADLINE } else { QUIESCE_DEADLINE };
        if request.full() && self.serving() && !request.asked.now {
            let action = "quiesce: no new work, what was accepted is finished".into();
            plan.steps.push(step(Some(at), action, format!("clients are admitted; at most {} s", quiesce.as_secs())));
            at += quiesce;
        }
        let mut left: BTreeSet<InstanceName> =
            targets.iter().filter(|n| self.instances.get(n).is_some_and(Instance::live)).copied().collect();
        let mut before = String::new();
        while !left.is_empty() {
            let wave: BTreeSet<InstanceName> =
                left.iter().filter(|n| left.iter().all(|l| !self.spec.depends(l.daemon, n.daemon))).copied().collect();
            let time = wave.iter().filter_map(|n| self.spec.daemons.get(&n.daemon)).map(|s| s.term_deadline).max().unwrap_or(TERM_DEADLINE);
            let time = if request.asked.fast { FAST_DEADLINE } else { time };
            let because = if before.is_empty() { "no running daemon requires it".to_owned() } else { format!("{before} gone") };
            let bound = if request.asked.now { "killed at once".to_owned() } else { format!("killed after {} s", time.as_secs()) };
            before = list(wave.iter().copied());
            plan.steps.push(step(Some(at), format!("stop {before}"), format!("{because}; {bound}")));
            at += time;
            left.retain(|n| !wave.contains(n));
        }
        if plan.steps.is_empty() {
            plan.summary = "none of these is running".into();
        }
        plan
    }

    fn plan_scale(&self, daemon: Daemon, slots: u16, experience: &Experience) -> PlanReply {
        let now = self.slots(daemon);
        let names = |from: u16, to: u16| list((from..to).map(|slot| InstanceName { daemon, slot }));
        let mut plan = PlanReply { summary: format!("{daemon}: {now} → {slots}"), ..Default::default() };
        let at = Some(Duration::ZERO);
        let deal = |at, who: &str| {
            let held = "new work is held back, the old owners finish, the new ones go on";
            let because = format!("{who} ready; three steps, each acknowledged by all processes");
            step(at, format!("deal the buckets of {daemon} to {slots} workers: {held}"), because)
        };
        if slots > now {
            let added = names(now, slots);
            let ready = experience.ready_after(daemon, Duration::ZERO);
            plan.steps.push(step(at, format!("spawn and activate {added}"), "they own nothing yet"));
            plan.steps.push(deal(ready, &format!("all of {daemon}, {added} among them,")));
            plan.total_us = ready.map(micros);
        } else if slots < now {
            let because = "its buckets have new owners, nothing is left to do for the old ones";
            plan.steps.push(deal(at, &format!("all of {daemon}")));
            plan.steps.push(step(None, format!("drain {}", names(slots, now)), because));
        } else {
            plan.total_us = Some(0);
        }
        plan
    }
}
