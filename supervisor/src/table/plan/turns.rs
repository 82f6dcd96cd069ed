//! Plans the dry run of a rolling restart, or of a restart of single daemons.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_proto::supervisor::v1::PlanReply;
use wk_types::{Daemon, InstanceName};

use super::super::surge::added;
use super::super::{Instance, Request, Table};
use super::{Experience, list, step};
use crate::observe::timing::micros;

/// Steps of the plan so far, and the time at which the next one begins.
struct Draft<'a> {
    plan: PlanReply,
    at: Option<Duration>,
    experience: &'a Experience,
    /// How long a new process must be ready.
    pause: Duration,
    /// Condition that the next step waits for.
    before: String,
}

impl Draft<'_> {
    fn step(&mut self, action: String, because: &str) {
        let because = match (self.before.as_str(), because) {
            ("", "") => "first".to_owned(),
            ("", other) => other.to_owned(),
            (before, "") => before.to_owned(),
            (before, other) => format!("{before}; {other}"),
        };
        self.plan.steps.push(step(self.at, action, because));
    }

    /// Adds a step that ends when new processes have been ready for long enough.
    fn prove(&mut self, action: String, who: &str, daemon: Daemon, because: &str) {
        self.step(action, because);
        self.before = format!("{who} ready for {:?}", self.pause);
        self.at = self.at.and_then(|at| Some(at + self.experience.ready_after(daemon, Duration::ZERO)? + self.pause));
    }
}

impl Table {
    /// Order in which instances are replaced. With `--surge`, instances that are not ready come first, because work can only move to the
    /// extra slots when the whole pool is ready.
    pub(in super::super) fn turn_order(&self, targets: &BTreeSet<InstanceName>, surge: u32) -> Vec<InstanceName> {
        let mut queue: Vec<InstanceName> = targets.iter().copied().collect();
        if surge > 0 {
            queue.sort_by_key(|n| (n.daemon, self.is_ready(*n)));
        }
        queue
    }

    fn is_ready(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(Instance::ready)
    }

    pub(super) fn plan_turns(&self, request: &Request, targets: &BTreeSet<InstanceName>, experience: &Experience) -> PlanReply {
        let mut names: Vec<InstanceName> =
            self.turn_order(targets, request.asked.surge).into_iter().filter(|n| !self.held.contains(n)).collect();
        let canary = request.asked.canary as usize;
        let kept = if canary > 0 { names.split_off(names.len().min(canary)) } else { Vec::new() };
        let mut draft =
            Draft { plan: PlanReply::default(), at: Some(Duration::ZERO), experience, pause: request.min_ready(), before: String::new() };
        let surges = self.surge_slots(request, targets);
        while let Some(first) = names.first().copied() {
            let daemon = first.daemon;
            let count = names.iter().take_while(|n| n.daemon == daemon).count();
            let mut pool: Vec<InstanceName> = names.drain(..count).collect();
            let extra = surges.get(&daemon).map(|slots| added(daemon, self.slots(daemon), slots - self.slots(daemon)));
            let absent: Vec<InstanceName> = pool.extract_if(.., |n| extra.is_some() && !self.is_ready(*n)).collect();
            for name in absent {
                draft.prove(format!("replace {name}"), &name.to_string(), daemon, "it is not ready, so no capacity is lost");
            }
            if let Some(extra) = extra.as_ref().filter(|_| !pool.is_empty()) {
                draft.prove(format!("add {extra}"), extra, daemon, "");
            }
            let lifted = !pool.is_empty();
            let mut because = if extra.is_some() { "shares have moved to it" } else { "" };
            for batch in pool.chunks(request.at_once()) {
                let who = list(batch.iter().copied());
                draft.prove(format!("replace {who}"), &who, daemon, std::mem::take(&mut because));
            }
            if let Some(extra) = extra.filter(|_| lifted) {
                draft.step(format!("drain {extra}"), "its share goes back first");
                draft.before = format!("{extra} gone");
            }
        }
        let mut plan = PlanReply { total_us: draft.at.map(micros), ..draft.plan };
        plan.summary = "stops at the first one that is bad; the rest stays as it is".into();
        if !surges.is_empty() {
            plan.summary = format!("the configured number stays ready; {}", plan.summary);
        }
        if !kept.is_empty() {
            plan.summary = format!("canary: ends there; left as they are: {}", list(kept));
        }
        plan
    }
}
