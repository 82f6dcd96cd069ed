//! Plans the dry run of a rolling restart, or of a restart of single daemons.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_os::clock::micros;
use wk_proto::supervisor::v1::PlanReply;
use wk_types::{Daemon, InstanceName};

use super::{Planner, StartEstimates, join_names, step};
use crate::process_table::Request;
use crate::process_table::roll::replacement_order;
use crate::process_table::surge::{surge_slot_names, surge_slots};

/// Steps of the plan so far, and the time at which the next one begins.
struct PlanBuilder<'a> {
    plan: PlanReply,
    at: Option<Duration>,
    estimates: &'a StartEstimates,
    /// How long a new process must be ready.
    min_ready: Duration,
    /// Condition that the next step waits for.
    precondition: String,
}

impl PlanBuilder<'_> {
    fn add_step(&mut self, action: String, reason: &str) {
        let reason = match (self.precondition.as_str(), reason) {
            ("", "") => "first".to_owned(),
            ("", other) => other.to_owned(),
            (precondition, "") => precondition.to_owned(),
            (precondition, other) => format!("{precondition}; {other}"),
        };
        self.plan.steps.push(step(self.at, action, reason));
    }

    /// Adds a step that ends when new processes have been ready for long enough.
    fn add_verified_step(&mut self, action: String, instances: &str, daemon: Daemon, reason: &str) {
        self.add_step(action, reason);
        if let Some(step) = self.plan.steps.last_mut() {
            instances.clone_into(&mut step.instances);
        }
        self.precondition = format!("{instances} ready for {:?}", self.min_ready);
        self.at =
            self.at.and_then(|at| Some(at + self.estimates.ready_after(daemon, Duration::ZERO)? + self.min_ready));
    }
}

impl Planner<'_> {
    pub(super) fn plan_replacements(
        &self,
        request: &Request,
        targets: &BTreeSet<InstanceName>,
        estimates: &StartEstimates,
    ) -> PlanReply {
        let mut names = replacement_order(request, targets, self.instances);
        names.retain(|name| !self.demand.marks.is_on_hold(*name));
        let canary = request.params.canary as usize;
        let skipped = if canary > 0 { names.split_off(names.len().min(canary)) } else { Vec::new() };
        let mut builder = PlanBuilder {
            plan: PlanReply::default(),
            at: Some(Duration::ZERO),
            estimates,
            min_ready: request.min_ready(),
            precondition: String::new(),
        };
        let surges = surge_slots(request, targets, &self.demand.pool_sizes);
        while let Some(first) = names.first().copied() {
            let daemon = first.daemon;
            let count = names.iter().take_while(|n| n.daemon == daemon).count();
            let mut pool: Vec<InstanceName> = names.drain(..count).collect();
            let pool_size = self.demand.pool_sizes.get(daemon);
            let extra = surges.get(&daemon).map(|slots| surge_slot_names(daemon, pool_size, slots - pool_size));
            let unready: Vec<InstanceName> =
                pool.extract_if(.., |n| extra.is_some() && !self.instances.is_ready(*n)).collect();
            for name in unready {
                builder.add_verified_step(
                    format!("replace {name}"),
                    &name.to_string(),
                    daemon,
                    "it is not ready, so no capacity is lost",
                );
            }
            let has_surged = !pool.is_empty();
            if has_surged && let Some(extra) = &extra {
                builder.add_verified_step(format!("add {extra}"), extra, daemon, "");
            }
            let mut reason = if extra.is_some() { "buckets have moved to it" } else { "" };
            for batch in pool.chunks(request.batch_size()) {
                let instances = join_names(batch.iter().copied());
                builder.add_verified_step(
                    format!("replace {instances}"),
                    &instances,
                    daemon,
                    std::mem::take(&mut reason),
                );
            }
            if has_surged && let Some(extra) = extra {
                builder.add_step(format!("drain {extra}"), "its buckets move back first");
                builder.precondition = format!("{extra} gone");
            }
        }
        let mut plan = PlanReply { total_us: builder.at.map(micros), ..builder.plan };
        plan.summary = "stops at the first one that fails; the rest stays as it is".into();
        if !surges.is_empty() {
            plan.summary = format!("the configured number stays ready; {}", plan.summary);
        }
        if !skipped.is_empty() {
            plan.summary = format!("canary: ends there; left as they are: {}", join_names(skipped));
        }
        plan
    }
}
