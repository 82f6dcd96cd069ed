//! Checks requests: resolves their names to instances, and refuses those that are not possible. Changes nothing.

use std::collections::BTreeSet;

use wk_ctl::names;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::demand::Demand;
use super::instances::Instances;
use super::surge::surge_slots;
use super::{CommandRefusal, OpKind, Request};
use crate::limits::SLOTS_MAX;

pub(super) struct Validator<'a> {
    pub(super) demand: &'a Demand,
    pub(super) instances: &'a Instances,
}

impl Validator<'_> {
    /// Checks a request, and returns the instances that it would change.
    pub(super) fn validate(&self, request: &Request) -> Result<BTreeSet<InstanceName>, CommandRefusal> {
        let mut named = self.resolve_names(&request.params.names)?;
        // A command for a pool must not fail because the supervisor is just removing some of its workers.
        if request.kind != OpKind::Stop && !named.iter().all(|name| self.is_removed_by_load(*name)) {
            named.retain(|name| !self.is_removed_by_load(*name));
        }
        match request.kind {
            OpKind::Start => Ok(self.start_targets(&named)),
            OpKind::Stop => self.stop_targets(request, named),
            OpKind::Restart | OpKind::Roll => self.restart_targets(request, named),
            OpKind::Scale(daemon, slots) => {
                self.check_scale(daemon, self.demand.pool_sizes.target(daemon, slots, request.size_origin))?;
                Ok(BTreeSet::new())
            }
        }
    }

    fn is_removed_by_load(&self, name: InstanceName) -> bool {
        self.demand.is_sized_by_load(name.daemon) && name.slot >= self.demand.pool_sizes.get(name.daemon)
    }

    /// Turns names into instances. A name can be a daemon, `worker` for all pools, or an instance. No name means all.
    pub(super) fn resolve_names(&self, names: &[String]) -> Result<BTreeSet<InstanceName>, CommandRefusal> {
        if names.is_empty() {
            return Ok(self.instances.names().collect());
        }
        let mut found = BTreeSet::new();
        for name in names {
            let matching: Vec<InstanceName> =
                self.instances.names().filter(|i| names::matches_instance(name, &i.to_string())).collect();
            if matching.is_empty() {
                let message = names::unknown_name_message(name, &names::valid_names(self.instances.names()));
                return Err(CommandRefusal::new(Exit::NotFound, message));
            }
            found.extend(matching);
        }
        Ok(found)
    }

    /// Checks that each of these instances would be restarted if it was killed now.
    pub(super) fn check_restartable(&self, names: &BTreeSet<InstanceName>) -> Result<(), CommandRefusal> {
        if let Some(name) = names.iter().find(|name| self.demand.marks.is_on_hold(**name)) {
            return Err(CommandRefusal::new(Exit::Temporary, format!("{name} is held: nothing would start it again")));
        }
        for name in names {
            if let Some(op) = self.demand.ops.for_instance(*name).find(|op| !op.is_automatic()) {
                return Err(CommandRefusal::new(Exit::Temporary, format!("operation {} changes {name} now", op.id())));
            }
        }
        Ok(())
    }

    /// Instances to start: the named ones, and stopped ones that they require. Instances that are ready stay as they
    /// are.
    fn start_targets(&self, named: &BTreeSet<InstanceName>) -> BTreeSet<InstanceName> {
        let mut targets = BTreeSet::new();
        for instance in self.instances.iter() {
            let name = instance.name;
            let is_required = named.iter().any(|n| self.demand.spec.depends_on(n.daemon, name.daemon));
            let is_target = named.contains(&name) || (is_required && self.demand.marks.is_stopped(name));
            let is_running = self.demand.is_wanted(name) && instance.is_ready();
            if is_target && !is_running {
                targets.insert(name);
            }
        }
        targets
    }

    fn stop_targets(
        &self,
        request: &Request,
        mut targets: BTreeSet<InstanceName>,
    ) -> Result<BTreeSet<InstanceName>, CommandRefusal> {
        if request.is_whole_node() {
            return Ok(targets);
        }
        if let Some(name) = targets.iter().find(|n| self.demand.marks.is_on_hold(**n)) {
            return Err(held_refusal(*name));
        }
        let spec = &self.demand.spec;
        let stopping: Vec<Daemon> =
            spec.daemons.keys().copied().filter(|d| self.stops_entirely(*d, &targets)).collect();
        let dependents: Vec<InstanceName> = self
            .instances
            .names()
            .filter(|n| self.demand.is_wanted(*n) && !targets.contains(n))
            .filter(|n| stopping.iter().any(|d| spec.depends_on(n.daemon, *d)))
            .collect();
        if request.params.cascade {
            targets.extend(dependents);
        } else if !dependents.is_empty() && !request.params.force_alone {
            let list: Vec<String> = dependents.iter().map(ToString::to_string).collect();
            return Err(usage_refusal(format!(
                "it is required by {}; --cascade stops them first, --force-alone leaves them running",
                list.join(", ")
            )));
        }
        Ok(targets)
    }

    /// Whether a stop of these instances leaves the daemon without a wanted instance.
    fn stops_entirely(&self, daemon: Daemon, targets: &BTreeSet<InstanceName>) -> bool {
        targets.iter().any(|n| n.daemon == daemon)
            && self.demand.wanted_instances(self.instances, daemon).all(|i| targets.contains(&i.name))
    }

    /// Instances to restart or to roll.
    fn restart_targets(
        &self,
        request: &Request,
        mut targets: BTreeSet<InstanceName>,
    ) -> Result<BTreeSet<InstanceName>, CommandRefusal> {
        if !request.is_whole_node()
            && let Some(name) = targets.iter().find(|n| !self.demand.is_wanted(**n))
        {
            return Err(usage_refusal(format!("{name} is not running; use start")));
        }
        if request.is_stop_then_start() {
            return self.stop_targets(request, targets);
        }
        if request.kind == OpKind::Restart && targets.iter().all(|n| self.demand.marks.is_on_hold(*n)) {
            let names = targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
            return Err(usage_refusal(format!("nothing was restarted, {names} is held; `wkctl unhold {names}` first")));
        }
        // A roll of the whole node leaves out the instances that are stopped.
        targets.retain(|name| self.demand.is_wanted(*name));
        for (daemon, slots) in surge_slots(request, &targets, &self.demand.pool_sizes) {
            self.check_surge(&request.params, daemon, slots)?;
        }
        Ok(targets)
    }

    /// Checks that a roll can add slots to this daemon, so that it has `slots` of them.
    fn check_surge(&self, params: &pb::OpRequest, daemon: Daemon, slots: u16) -> Result<(), CommandRefusal> {
        let pb::OpRequest { max_unavailable, surge, .. } = *params;
        let pool_size = self.demand.pool_sizes.get(daemon);
        if let Some(reason) = singleton_reason(daemon) {
            return Err(usage_refusal(format!(
                "{daemon} cannot run twice: {reason}; name the pools, such as worker, or leave --surge out"
            )));
        }
        if slots > SLOTS_MAX {
            return Err(usage_refusal(format!(
                "{daemon} has {pool_size} workers, {SLOTS_MAX} at most with the added ones"
            )));
        }
        if max_unavailable > surge {
            return Err(usage_refusal(format!(
                "--max-unavailable {max_unavailable} is more than --surge {surge}: too few instances of {daemon} would \
                 be left"
            )));
        }
        let mut names = self.instances.for_daemon(daemon).map(|i| i.name);
        if let Some(name) = names.find(|n| n.slot < pool_size && !self.demand.is_supervised(*n)) {
            let (state, command) =
                if self.demand.marks.is_on_hold(name) { ("held", "unhold") } else { ("stopped", "start") };
            return Err(usage_refusal(format!(
                "{name} is {state}, so buckets cannot move to added workers; `wkctl {command} {name}` first"
            )));
        }
        Ok(())
    }

    fn check_scale(&self, daemon: Daemon, slots: u16) -> Result<(), CommandRefusal> {
        if !matches!(daemon, Daemon::Worker(_)) {
            return Err(usage_refusal(names::not_a_pool_message(daemon.name())));
        }
        if !(1..=SLOTS_MAX).contains(&slots) {
            return Err(usage_refusal(names::out_of_range_message(daemon)));
        }
        if let Some(name) = self.demand.marks.on_hold().find(|n| n.daemon == daemon && n.slot >= slots) {
            return Err(held_refusal(name));
        }
        Ok(())
    }
}

/// Reason why a daemon can never have two processes. `None`: it is a pool.
fn singleton_reason(daemon: Daemon) -> Option<&'static str> {
    match daemon {
        Daemon::Cluster => Some("only one process can open its data"),
        Daemon::Gateway | Daemon::Api => {
            Some("one process at a time accepts on its ports, which the supervisor keeps open meanwhile")
        }
        Daemon::PluginHost => Some("each plugin runs once"),
        Daemon::Worker(_) => None,
    }
}

fn usage_refusal(message: impl Into<String>) -> CommandRefusal {
    CommandRefusal::new(Exit::Usage, message)
}

fn held_refusal(name: InstanceName) -> CommandRefusal {
    usage_refusal(format!("{name} is held; `wkctl unhold {name}` first"))
}
