//! Runs operations: accepts or queues a request, passes each operation to the handler of its phase, and cancels it.
//!
//! A request that needs a locked daemon waits ([`crate::process_table::op_queue`]). Exceptions: an identical request
//! joins the running operation. A stop cancels conflicting starts, rolling restarts (*rolls*) and pool resizes
//! (*scales*), and a cancelled start is rolled back. A later scale of a pool replaces an earlier one. Every request of
//! an operator cancels the automatic scales.

use std::collections::BTreeSet;

use wk_proto::supervisor::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::{Daemon, Exit, InstanceName};

use super::ProcessTable;
use crate::limits::FAST_STOP_DEADLINE;
use crate::process_table::backoff::Time;
use crate::process_table::op::{OpRecord, Phase, Step};
use crate::process_table::roll::{Roll, RollHandler};
use crate::process_table::rollback::RollbackHandler;
use crate::process_table::start::{Start, StartProgress};
use crate::process_table::stop::{Stop, StopHandler};
use crate::process_table::{
    Action, CommandRefusal, InFlightCounts, Op, OpKind, OpResult, QueuedRequest, Request, SizeOrigin, scale,
};

impl ProcessTable {
    /// Starts an operation, queues it behind conflicting ones, or joins an identical one. Returns its number.
    ///
    /// # Errors
    /// Unknown names (exit code 4), misuse (64), a conflicting operation (75).
    pub fn begin_op(&mut self, now: Time, request: Request) -> Result<u64, CommandRefusal> {
        if !request.is_automatic() {
            self.cancel_automatic_scales("a command");
        }
        if request.kind == OpKind::Stop {
            self.drop_superseded(&request);
        }
        if let Some(id) = self.join_existing(now, &request) {
            return Ok(id);
        }
        let targets = self.validator().validate(&request)?;
        if request.kind == OpKind::Stop && request.is_whole_node() {
            self.cancel_all_ops();
        } else {
            let locks = request.locks(&targets);
            self.cancel_overridden(now, request.kind, &locks);
            if let Some(conflict) = self.demand.ops.find_conflict(request.kind, &locks) {
                let id = self.demand.ops.enqueue(request, locks, conflict)?;
                self.outbox.op_text(id, format!("waits: {conflict}"));
                return Ok(id);
            }
        }
        let id = self.demand.ops.take_id();
        self.launch(now, id, request, targets);
        Ok(id)
    }

    /// Cancels an operation and undoes it as far as possible. Returns a text that says what happens now.
    ///
    /// # Errors
    /// The operation does not exist (exit code 4) or cannot be cancelled any more (64).
    pub fn cancel(&mut self, now: Time, id: u64, actor: &str) -> Result<Reason, CommandRefusal> {
        let message = format!("cancelled by {actor}");
        if !self.demand.ops.remove_waiting(|w| w.id == id).is_empty() {
            self.end_unstarted_op(id, Exit::Cancelled, message);
            return Ok(reasons::cancelled_unstarted());
        }
        let Some(op) = self.demand.ops.get(id).cloned() else {
            return Err(CommandRefusal::new(Exit::NotFound, format!("operation {id} is not in progress")));
        };
        let (mut op, phase) = op.into_parts();
        let (step, reason) = match phase {
            Phase::Start(_) if op.request().params.no_rollback => {
                (Step::End(Exit::Cancelled, message), reasons::cancelled_keeping())
            }
            Phase::Start(start) => {
                let step = self.rollback_handler().roll_back(&mut op, &start, Exit::Cancelled, message);
                (step, reasons::cancelled_rolling_back())
            }
            Phase::Failing(failed_start) => {
                (self.rollback_handler().report_failures(&mut op, failed_start), reasons::cancelled_failed())
            }
            Phase::Roll(_) | Phase::Scale(_) => {
                let message = format!("{message}; the current step is finished, the rest is left as it is");
                (Step::End(Exit::Cancelled, message), reasons::cancelled_after_step())
            }
            Phase::FailedRoll(failed_roll) => {
                (failed_roll.end(&self.demand, &self.programs, &self.instances), reasons::cancelled_after_step())
            }
            Phase::Rollback(_) => {
                return Err(CommandRefusal::new(Exit::Usage, format!("operation {id} is being rolled back already")));
            }
            Phase::Stop(_) => {
                let message = format!("operation {id} is already stopping processes; `wkctl start` brings them back");
                return Err(CommandRefusal::new(Exit::Usage, message));
            }
        };
        self.apply_step(op, step);
        tracing::debug!(?now, id, actor, "operation cancelled");
        Ok(reason)
    }

    /// Records the latest count of work in flight. `done`: nothing is left to wait for. Daemons that are already going
    /// down are not counted.
    pub fn on_quiesce_report(&mut self, now: Time, op: u64, report: InFlightCounts, done: bool) {
        // A report can arrive after the end of its operation.
        if let Some(op) = self.demand.ops.running_mut().find(|running| running.id() == op) {
            op.on_quiesce_report(now, report, done);
        }
    }

    /// Advances the running operations and starts a waiting one. Returns whether any of them made progress.
    pub(super) fn advance_ops(&mut self, now: Time) -> bool {
        let mut changed = false;
        for op in self.ops().to_vec() {
            let (mut op, phase) = op.into_parts();
            let step = self.advance_phase(now, &mut op, phase);
            changed |= !matches!(step, Step::Wait(_));
            self.apply_step(op, step);
        }
        changed | self.begin_queued(now)
    }

    fn advance_phase(&mut self, now: Time, op: &mut OpRecord, phase: Phase) -> Step {
        let Self { demand, instances, admission, programs, outbox, .. } = self;
        match phase {
            Phase::Start(start) => self.advance_start(now, op, start),
            Phase::Failing(failed_start) => self.rollback_handler().advance(now, op, failed_start),
            Phase::Rollback(rollback) => rollback.advance(op, instances),
            Phase::Stop(stop) => StopHandler { marks: &mut demand.marks, admission, instances }.advance(now, op, stop),
            Phase::Roll(roll) => RollHandler { demand, programs, instances, outbox }.advance(now, op, roll),
            Phase::FailedRoll(failed_roll) => failed_roll.advance(now, demand, programs, instances),
            Phase::Scale(pool) => scale::advance(now, op, pool, demand, instances),
        }
    }

    fn advance_start(&mut self, now: Time, op: &mut OpRecord, mut start: Start) -> Step {
        let progress = start.advance(now, op, &self.demand, &self.instances);
        if let Some(timing) = &op.result().timing {
            self.timing = Some(timing.clone());
        }
        match progress {
            StartProgress::Unchanged => Step::Wait(Phase::Start(start)),
            StartProgress::Changed => Step::Continue(Phase::Start(start)),
            StartProgress::Failed { failures, .. } if self.fallback_handler().on_start_failures(&failures) => {
                Step::Wait(Phase::Start(start))
            }
            StartProgress::Failed { failures, rollback } => {
                self.rollback_handler().fail_start(now, op, start, failures, rollback)
            }
            StartProgress::Done(message) => Step::End(Exit::Success, message),
        }
    }

    /// Stores the next phase of a running operation, or ends the operation.
    fn apply_step(&mut self, op: OpRecord, step: Step) {
        match step {
            Step::Wait(phase) | Step::Continue(phase) => {
                let may_add_slots = matches!(phase, Phase::Roll(_));
                self.demand.ops.update(Op::new(op, phase));
                if may_add_slots {
                    self.add_slots();
                }
            }
            Step::End(exit, message) => {
                if let OpKind::Scale(pool, _) = op.request().kind
                    && op.request().is_automatic()
                {
                    self.keep_present_owners(pool);
                }
                let id = op.id();
                self.demand.ops.remove(id);
                self.outbox.push(Action::OpEnd(id, Box::new(op.into_result(exit, message))));
            }
        }
    }

    /// Ends the automatic scales. `cause` names what they give way to.
    pub(super) fn cancel_automatic_scales(&mut self, cause: &str) {
        for op in self.ops().to_vec().into_iter().filter(Op::is_automatic) {
            let (op, _) = op.into_parts();
            self.apply_step(op, Step::End(Exit::Cancelled, format!("the automatic scale gives way to {cause}")));
        }
    }

    /// Undoes an automatic scale whose buckets have not moved, so that nothing of it outlasts its operation.
    fn keep_present_owners(&mut self, pool: Daemon) {
        let owner_count = self.owner_count(pool);
        self.demand.pool_sizes.set(pool, owner_count, SizeOrigin::Load);
        if self.demand.current_move(pool).is_some() {
            self.demand.owners.cancel_move();
        }
    }

    /// Shortens the deadlines of a full stop that has exceeded its time limit, as a second signal does. A store that is
    /// still flushing is not killed.
    pub(super) fn shorten_overdue_stops(&mut self, now: Time) {
        let spec = &self.demand.spec;
        for op in self.demand.ops.running_mut().filter(|op| op.stop_overdue_at(spec).is_some_and(|at| at <= now)) {
            let stop_timeout = humantime::format_duration(spec.stop_timeout);
            let seconds = FAST_STOP_DEADLINE.as_secs();
            let text =
                format!("supervisor.stopTimeout ({stop_timeout}) has passed: deadlines of {seconds} s from here on");
            self.outbox.op_text(op.id(), text);
            op.shorten_deadlines(now, &pb::OpRequest { fast: true, ..Default::default() }, &mut self.instances);
        }
    }

    /// Starts a valid request that has no conflicts: changes the desired state, and chooses the first phase.
    fn launch(&mut self, now: Time, id: u64, request: Request, mut targets: BTreeSet<InstanceName>) {
        let phase = match request.kind {
            OpKind::Start => {
                let start = Start::new(&request, &targets, &self.demand, &self.instances, self.accepts_clients());
                self.mark_wanted(&request, &targets);
                Phase::Start(start)
            }
            OpKind::Restart | OpKind::Roll if !request.is_stop_then_start() => {
                Phase::Roll(Roll::new(&request, &targets, &self.instances))
            }
            OpKind::Stop | OpKind::Restart | OpKind::Roll => {
                if request.is_whole_node() {
                    self.demand.marks.unhold_all();
                }
                if request.kind == OpKind::Restart {
                    for name in &targets {
                        self.programs.retry(name.daemon);
                    }
                }
                Phase::Stop(Stop::begin(now, id, &request, &self.instances, &mut self.outbox))
            }
            OpKind::Scale(pool, slots) => {
                let slots = self.demand.pool_sizes.target(pool, slots, request.size_origin);
                targets = self.resize_pool(pool, slots, request.size_origin);
                Phase::Scale(pool)
            }
        };
        // If no daemon accepts clients, no work is in progress, so report zeros.
        let quiesce_report = if self.instances.any_accepts_clients() { None } else { Some(InFlightCounts::default()) };
        self.demand.ops.add(Op::new(OpRecord::new(id, request, now, targets, quiesce_report), phase));
    }

    fn mark_wanted(&mut self, request: &Request, targets: &BTreeSet<InstanceName>) {
        // A start of a running instance resets its crash history, because the operator has taken note of the crashes.
        let named = self.resolve_names(&request.params.names).unwrap_or_default();
        for instance in self.instances.iter_mut() {
            if targets.contains(&instance.name) || (named.contains(&instance.name) && instance.is_ready()) {
                instance.reset_backoff();
            }
        }
        for name in targets {
            self.demand.marks.clear(*name);
        }
    }

    /// Starts a request that waited for an operation that has ended. Returns whether there was one.
    fn begin_queued(&mut self, now: Time) -> bool {
        let Some(next) = self.demand.ops.pop_unblocked() else { return false };
        match self.validator().validate(&next.request) {
            Ok(targets) => self.launch(now, next.id, next.request, targets),
            Err(refusal) => self.end_unstarted_op(next.id, refusal.exit, refusal.message),
        }
        true
    }

    /// Joins an existing operation, see [`Request::joins`]. A repeated stop can shorten the deadlines.
    fn join_existing(&mut self, now: Time, request: &Request) -> Option<u64> {
        if let Some(waiting) = self.demand.ops.waiting().find(|w| request.joins(&w.request)) {
            return Some(waiting.id);
        }
        let op = self.demand.ops.running_mut().find(|op| {
            request.joins(op.record().request()) && !matches!(op.phase(), Phase::Failing(_) | Phase::Rollback(_))
        })?;
        if op.kind() == OpKind::Stop {
            op.shorten_deadlines(now, &request.params, &mut self.instances);
        }
        Some(op.id())
    }

    /// Cancels the running operations that a request of this kind overrides.
    fn cancel_overridden(&mut self, now: Time, kind: OpKind, locks: &BTreeSet<Daemon>) {
        for op in self.ops().to_vec() {
            if op.locks().is_disjoint(locks) {
                continue;
            }
            match (kind, op.kind()) {
                (OpKind::Stop, OpKind::Start | OpKind::Restart | OpKind::Roll | OpKind::Scale(..)) => {
                    // If the cancel is refused, the operation is already taking the daemons down, so the request waits
                    // for it.
                    drop(self.cancel(now, op.id(), "stop"));
                }
                (OpKind::Scale(new, _), OpKind::Scale(old, _)) if new == old => {
                    let (op, _) = op.into_parts();
                    self.apply_step(op, Step::End(Exit::Cancelled, "superseded by a later scale".into()));
                }
                _ => {}
            }
        }
    }

    /// Ends all running and waiting operations, because a stop of the whole node replaces them.
    fn cancel_all_ops(&mut self) {
        for op in self.ops().to_vec() {
            if let (mut op, Phase::Failing(failed_start)) = op.into_parts() {
                let step = self.rollback_handler().report_failures(&mut op, failed_start);
                self.apply_step(op, step);
            }
        }
        for op in self.ops().to_vec() {
            let (op, phase) = op.into_parts();
            let step = match phase {
                Phase::Rollback(rollback) => rollback.end(),
                _ => Step::End(Exit::Cancelled, "cancelled by stop".into()),
            };
            self.apply_step(op, step);
        }
        self.cancel_waiting(|_| true);
    }

    /// Removes waiting requests that would start the daemons that this request stops, so that the latest command wins.
    fn drop_superseded(&mut self, stop: &Request) {
        let Ok(targets) = self.resolve_names(&stop.params.names) else { return };
        let locks = stop.locks(&targets);
        self.cancel_waiting(|w| w.request.kind != OpKind::Stop && w.overlaps(&locks));
    }

    /// Ends waiting requests because of a stop.
    fn cancel_waiting(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) {
        for queued_request in self.demand.ops.remove_waiting(predicate) {
            self.end_unstarted_op(queued_request.id, Exit::Cancelled, "cancelled by stop".into());
        }
    }

    fn end_unstarted_op(&mut self, id: u64, exit: Exit, message: String) {
        self.outbox.push(Action::OpEnd(id, Box::new(OpResult::new(exit, message))));
    }

    fn rollback_handler(&mut self) -> RollbackHandler<'_> {
        RollbackHandler {
            marks: &mut self.demand.marks,
            admission: &mut self.admission,
            instances: &mut self.instances,
            outbox: &mut self.outbox,
        }
    }
}
