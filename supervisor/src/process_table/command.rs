//! Turns commands into operations: resolves names, handles conflicts, refuses invalid requests.
//!
//! An operation locks the daemons that it changes. A request that needs a locked daemon waits in one bounded queue, in
//! the order of arrival. Exceptions: an identical request joins the running operation. A stop cancels conflicting
//! starts, rolling restarts (*rolls*) and pool resizes (*scales*), and a cancelled start is rolled back. A scale and a
//! roll of one pool run together, since both only change the desired state. A later scale of a pool replaces an earlier
//! one.

use std::collections::BTreeSet;

use wk_ctl::names;
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, Exit, InstanceName};

use super::phase::Phase;
use super::{Action, OpKind, OpResult, ProcessTable, QueuedRequest, Refusal, Request};
use crate::limits::{OPS_WAITING_MAX, SLOTS_MAX};
use crate::process_table::backoff::Time;

impl Refusal {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }
}

impl ProcessTable {
    /// Starts an operation, queues it behind conflicting ones, or joins an identical one. Returns its number.
    ///
    /// # Errors
    /// Unknown names (exit code 4), misuse (64), a conflicting operation (75).
    pub fn begin_op(&mut self, now: Time, request: Request) -> Result<u64, Refusal> {
        if request.kind == OpKind::Stop {
            self.drop_superseded(&request);
        }
        if let Some(id) = self.join_existing(now, &request) {
            return Ok(id);
        }
        let targets = self.validate(&request)?;
        let full_stop = request.kind == OpKind::Stop && request.is_whole_node();
        let locks = request.locks(&targets);
        if full_stop {
            self.cancel_all_ops();
        } else if let Some((other, kind)) = self.cancel_conflicts(now, &request, &locks) {
            return self.enqueue(request, locks, other, kind);
        }
        let id = self.ops.take_id();
        self.launch_validated(now, id, request, targets);
        Ok(id)
    }

    /// Checks a request, and returns the instances that it would change.
    pub(super) fn validate(&self, request: &Request) -> Result<BTreeSet<InstanceName>, Refusal> {
        let targets = self.resolve_names(&request.params.names)?;
        match request.kind {
            OpKind::Start => Ok(self.start_targets(&targets)),
            OpKind::Stop => self.stop_targets(request, targets),
            OpKind::Restart if request.is_stop_then_start() && !request.is_whole_node() => {
                if let Some(name) = targets.iter().find(|n| !self.is_wanted(**n)) {
                    return Err(Refusal::new(Exit::Usage, format!("{name} is not running; use start")));
                }
                self.stop_targets(request, targets)
            }
            OpKind::Restart | OpKind::Roll => {
                match targets.iter().find(|n| !self.is_wanted(**n) && !request.is_whole_node()) {
                    Some(name) => Err(Refusal::new(Exit::Usage, format!("{name} is not running; use start"))),
                    None if request.is_whole_node() && request.kind == OpKind::Roll => {
                        let running = targets.into_iter().filter(|n| self.is_wanted(*n)).collect();
                        self.check_surge(request, &running).map(|()| running)
                    }
                    None if request.kind == OpKind::Restart
                        && !request.is_whole_node()
                        && targets.iter().all(|n| self.on_hold.contains(n)) =>
                    {
                        let names = targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
                        Err(Refusal::new(
                            Exit::Usage,
                            format!("nothing was restarted, {names} is held; `wkctl unhold {names}` first"),
                        ))
                    }
                    None => self.check_surge(request, &targets).map(|()| targets),
                }
            }
            OpKind::Scale(daemon, slots) => self.check_scale(daemon, slots).map(|()| BTreeSet::new()),
        }
    }

    fn launch_validated(&mut self, now: Time, id: u64, request: Request, targets: BTreeSet<InstanceName>) {
        let already_running = self.already_running(&request, &targets);
        let targets = match request.kind {
            OpKind::Start => {
                self.mark_wanted(&request, &targets);
                targets
            }
            OpKind::Stop | OpKind::Restart if request.is_whole_node() => {
                self.on_hold.clear();
                targets
            }
            OpKind::Scale(daemon, slots) => self.rescale(daemon, slots),
            _ => targets,
        };
        self.launch_op(now, id, request, targets, already_running);
    }

    /// Turns names into instances. A name can be a daemon, `worker` for all pools, or an instance.
    ///
    /// # Errors
    /// The first unknown name.
    pub fn resolve_names(&self, names: &[String]) -> Result<BTreeSet<InstanceName>, Refusal> {
        if names.is_empty() {
            return Ok(self.instances.keys().copied().collect());
        }
        let mut found = BTreeSet::<InstanceName>::new();
        for name in names {
            let before = found.len();
            found.extend(self.instances.keys().filter(|i| names::matches_instance(name, &i.to_string())));
            if found.len() == before && !found.iter().any(|i| names::matches_instance(name, &i.to_string())) {
                return Err(Refusal::new(
                    Exit::NotFound,
                    names::unknown_name_message(name, &names::valid_names(self.instances.keys().copied())),
                ));
            }
        }
        Ok(found)
    }

    /// Joins an existing operation that has the same idempotency key, or that is an identical start, stop or scale. A
    /// repeated stop can shorten the deadlines.
    fn join_existing(&mut self, now: Time, request: &Request) -> Option<u64> {
        if let Some(waiting) = self.ops.waiting().iter().find(|w| request.joins(&w.request)) {
            return Some(waiting.id);
        }
        let found = self
            .ops
            .running()
            .iter()
            .find(|o| request.joins(&o.request) && !matches!(o.phase, Phase::Failing { .. } | Phase::Rollback))
            .map(|o| (o.id, o.kind()));
        if let Some((id, OpKind::Stop)) = found {
            self.shorten_deadlines(now, id, &request.params);
        }
        found.map(|(id, _)| id)
    }

    /// Ends all running and waiting operations, because a stop of the whole node replaces them.
    fn cancel_all_ops(&mut self) {
        for op in self.ops.running().to_vec() {
            if let Phase::Failing { rollback, .. } = op.phase {
                self.report_failures(&op, rollback);
            }
        }
        for op in self.ops.running().to_vec() {
            match op.phase {
                Phase::Rollback => self.finish_op(op.id, op.result.exit, op.result.message.clone()),
                _ => self.finish_op(op.id, Exit::Cancelled, "cancelled by stop".into()),
            }
        }
        self.cancel_waiting(|_| true);
    }

    /// Removes waiting requests that would start the daemons that this request stops, so that the latest command wins.
    fn drop_superseded(&mut self, stop: &Request) {
        let Ok(targets) = self.resolve_names(&stop.params.names) else { return };
        let locks = stop.locks(&targets);
        self.cancel_waiting(|w| w.request.kind != OpKind::Stop && !w.locks.is_disjoint(&locks));
    }

    /// Ends waiting requests because of a stop.
    fn cancel_waiting(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) {
        for queued_request in self.ops.remove_waiting(predicate) {
            self.end_unstarted_op(queued_request.id, Exit::Cancelled, "cancelled by stop".into());
        }
    }

    fn end_unstarted_op(&mut self, id: u64, exit: Exit, message: String) {
        let op_result = OpResult {
            exit,
            message,
            is_ready: false,
            timing: None,
            stops: Vec::new(),
            quiesce_report: None,
            failed: Vec::new(),
        };
        self.actions.push(Action::OpEnd(id, Box::new(op_result)));
    }

    /// Cancels the operations that this request overrides. Returns a conflicting operation that remains, if there is
    /// one.
    fn cancel_conflicts(&mut self, now: Time, request: &Request, locks: &BTreeSet<Daemon>) -> Option<(u64, OpKind)> {
        for op in self.ops.running().to_vec() {
            if op.locks().is_disjoint(locks) {
                continue;
            }
            match (request.kind, op.kind()) {
                (OpKind::Stop, OpKind::Start | OpKind::Restart | OpKind::Roll | OpKind::Scale(..)) => {
                    // If the cancel is refused, the operation is already taking the daemons down, so the request waits
                    // for it.
                    drop(self.cancel(now, op.id, "stop"));
                }
                (OpKind::Scale(new, _), OpKind::Scale(old, _)) if new == old => {
                    self.finish_op(op.id, Exit::Cancelled, "superseded by a later scale".into());
                }
                _ => {}
            }
        }
        self.ops.find_conflict(request.kind, locks)
    }

    fn enqueue(&mut self, request: Request, locks: BTreeSet<Daemon>, other: u64, kind: OpKind) -> Result<u64, Refusal> {
        let text = format!("operation {other} ({}) is in progress", kind.name());
        if request.params.no_wait {
            return Err(Refusal::new(Exit::Temporary, format!("{text}, try later")));
        }
        if self.ops.waiting().len() >= OPS_WAITING_MAX {
            return Err(Refusal::new(Exit::Temporary, format!("{text} and {OPS_WAITING_MAX} others wait, try later")));
        }
        let id = self.ops.enqueue(request, locks);
        self.emit_op_text(id, None, format!("waits: {text}"));
        Ok(id)
    }

    /// Starts requests that waited for an operation that has ended. Returns whether any was started.
    pub(super) fn begin_queued(&mut self, now: Time) -> bool {
        let Some(next) = self.ops.pop_unblocked() else { return false };
        match self.validate(&next.request) {
            Ok(targets) => self.launch_validated(now, next.id, next.request, targets),
            Err(refusal) => self.end_unstarted_op(next.id, refusal.exit, refusal.message),
        }
        true
    }

    /// Cancels an operation and undoes it as far as possible. Returns a text that says what happens now.
    ///
    /// # Errors
    /// The operation does not exist (exit code 4) or cannot be cancelled any more (64).
    pub fn cancel(&mut self, now: Time, id: u64, actor: &str) -> Result<Reason, Refusal> {
        let message = format!("cancelled by {actor}");
        if !self.ops.remove_waiting(|w| w.id == id).is_empty() {
            self.end_unstarted_op(id, Exit::Cancelled, message);
            return Ok(reasons::cancelled_unstarted());
        }
        let Some(op) = self.ops.get(id).cloned() else {
            return Err(Refusal::new(Exit::NotFound, format!("operation {id} is not in progress")));
        };
        match op.phase {
            Phase::Start { .. } if op.request.params.no_rollback => {
                self.finish_op(id, Exit::Cancelled, message);
                Ok(reasons::cancelled_keeping())
            }
            Phase::Start { .. } => {
                self.roll_back(&op, Exit::Cancelled, message);
                Ok(reasons::cancelled_rolling_back())
            }
            Phase::Failing { rollback, .. } => {
                self.report_failures(&op, rollback);
                Ok(reasons::cancelled_failed())
            }
            Phase::Roll(_) | Phase::Scale => {
                self.finish_op(
                    id,
                    Exit::Cancelled,
                    format!("{message}; the current step is finished, the rest is left as it is"),
                );
                Ok(reasons::cancelled_after_step())
            }
            Phase::Rollback => Err(Refusal::new(Exit::Usage, format!("operation {id} is being rolled back already"))),
            Phase::Quiesce { .. } | Phase::Drain { .. } => Err(Refusal::new(
                Exit::Usage,
                format!("operation {id} is already stopping processes; `wkctl start` brings them back"),
            )),
        }
        .inspect(|_| tracing::debug!(?now, id, actor, "operation cancelled"))
    }

    /// Instances to start: the named ones, and stopped ones that they require. Instances that are ready stay as they
    /// are.
    fn start_targets(&self, named: &BTreeSet<InstanceName>) -> BTreeSet<InstanceName> {
        let mut targets = BTreeSet::new();
        for name in self.instances.keys().copied() {
            let is_required = named.iter().any(|n| self.spec.depends_on(n.daemon, name.daemon));
            let is_target = named.contains(&name) || (is_required && self.stopped.contains(&name));
            let is_running = self.is_wanted(name) && self.is_ready(name);
            if is_target && !is_running {
                targets.insert(name);
            }
        }
        targets
    }

    fn mark_wanted(&mut self, request: &Request, targets: &BTreeSet<InstanceName>) {
        // A start of a running instance resets its crash history, because the operator has taken note of the crashes.
        let named = self.resolve_names(&request.params.names).unwrap_or_default();
        for instance in self.instances.values_mut().filter(|i| named.contains(&i.name) && i.is_ready()) {
            instance.reset_backoff();
        }
        for name in targets {
            self.stopped.remove(name);
            self.on_hold.remove(name);
            if let Some(instance) = self.instances.get_mut(name) {
                instance.reset_backoff();
            }
        }
    }

    fn stop_targets(
        &self,
        request: &Request,
        mut targets: BTreeSet<InstanceName>,
    ) -> Result<BTreeSet<InstanceName>, Refusal> {
        if request.is_whole_node() {
            return Ok(targets);
        }
        if let Some(name) = targets.iter().find(|n| self.on_hold.contains(n)) {
            return Err(Refusal::new(Exit::Usage, format!("{name} is held; `wkctl unhold {name}` first")));
        }
        let stopping: Vec<Daemon> =
            self.spec.daemons.keys().copied().filter(|d| self.stops_entirely(*d, &targets)).collect();
        let dependents: Vec<InstanceName> = self
            .instances
            .keys()
            .filter(|n| {
                self.is_wanted(**n)
                    && !targets.contains(n)
                    && stopping.iter().any(|d| self.spec.depends_on(n.daemon, *d))
            })
            .copied()
            .collect();
        if !dependents.is_empty() && !request.params.cascade && !request.params.force_alone {
            let list: Vec<String> = dependents.iter().map(ToString::to_string).collect();
            let text = format!(
                "it is required by {}; --cascade stops them first, --force-alone leaves them running",
                list.join(", ")
            );
            return Err(Refusal::new(Exit::Usage, text));
        }
        if request.params.cascade {
            targets.extend(dependents);
        }
        Ok(targets)
    }

    /// Whether a stop of these instances leaves the daemon without a wanted instance.
    fn stops_entirely(&self, daemon: Daemon, targets: &BTreeSet<InstanceName>) -> bool {
        targets.iter().any(|n| n.daemon == daemon) && self.wanted_instances(daemon).all(|i| targets.contains(&i.name))
    }

    fn check_scale(&self, daemon: Daemon, slots: u16) -> Result<(), Refusal> {
        if !matches!(daemon, Daemon::Worker(_)) {
            return Err(Refusal::new(Exit::Usage, names::not_a_pool_message(daemon.name())));
        }
        if !(1..=SLOTS_MAX).contains(&slots) {
            return Err(Refusal::new(Exit::Usage, names::out_of_range_message(daemon)));
        }
        if let Some(name) = self.on_hold.iter().find(|n| n.daemon == daemon && n.slot >= slots) {
            return Err(Refusal::new(Exit::Usage, format!("{name} is held; `wkctl unhold {name}` first")));
        }
        Ok(())
    }

    /// Changes the number of wanted slots. Returns the new instances. They get their part of the pool's work when they
    /// are ready ([`super::bucket_ownership`]).
    pub(super) fn rescale(&mut self, daemon: Daemon, slots: u16) -> BTreeSet<InstanceName> {
        let is_stopped = self.instances.keys().filter(|n| n.daemon == daemon).all(|n| self.stopped.contains(n));
        self.slots.insert(daemon, slots);
        let before: BTreeSet<InstanceName> = self.instances.keys().copied().collect();
        self.add_slots();
        let added: BTreeSet<InstanceName> = self.instances.keys().filter(|n| !before.contains(n)).copied().collect();
        if is_stopped {
            self.stopped.extend(added.iter().copied());
        }
        added
    }
}
