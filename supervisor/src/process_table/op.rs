//! Operations: start, stop, restart, roll, scale. They continue when their callers disconnect. Operations on different
//! daemons run in parallel. Operations on the same daemon wait for each other ([`super::command`]).

use std::collections::BTreeSet;

use wk_ctl::event_format::state_name;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::phase::Phase;
use super::{
    Action, InFlightCounts, InactiveState, Instance, OpKind, OpResult, ProcessTable, Request, State, StopOutcome,
    TerminationStep,
};
use crate::limits::{CLOSE_DEADLINE, FAST_STOP_DEADLINE, OPTIONAL_DAEMON_GRACE, QUIESCE_DEADLINE, START_ATTEMPTS};
use crate::process_table::backoff::Time;
use crate::process_table::timing::StartTiming;

/// A running operation.
#[derive(Debug, Clone)]
pub struct Op {
    pub(super) id: u64,
    pub(super) request: Request,
    pub(super) started_at: Time,
    pub(super) targets: BTreeSet<InstanceName>,
    /// Targets that were running before. A failed start leaves them as they are.
    pub(super) already_running: BTreeSet<InstanceName>,
    /// Set for a start on a node that already accepts clients. The node keeps accepting them if the start fails.
    pub(super) keeps_accepting: bool,
    /// Targets of a start that the operation no longer waits for.
    pub(super) overdue: BTreeSet<InstanceName>,
    /// Targets of a start that have failed, each with its cause, in the order of their failures.
    pub(super) failures: Vec<(InstanceName, String)>,
    pub(super) phase: Phase,
    pub(super) result: OpResult,
}

impl Op {
    /// Number of the operation, from 1.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn kind(&self) -> OpKind {
        self.request.kind
    }

    /// Whether the operation is about the whole node.
    pub fn is_whole_node(&self) -> bool {
        self.request.is_whole_node()
    }

    /// Whether the operation changes this instance.
    pub(super) fn affects(&self, name: InstanceName) -> bool {
        let is_surge_pool = self.surge_pool() == Some(name.daemon);
        self.is_whole_node()
            || is_surge_pool
            || self.targets.contains(&name)
            || matches!(self.request.kind, OpKind::Scale(daemon, _) if daemon == name.daemon)
    }

    /// Whether the operation starts this instance.
    pub(super) fn is_starting(&self, name: InstanceName) -> bool {
        matches!(self.phase, Phase::Start { .. }) && self.targets.contains(&name)
    }

    /// Whether the operation waits for this instance to start, also after another one has failed.
    pub(super) fn is_awaiting_start_of(&self, name: InstanceName) -> bool {
        matches!(self.phase, Phase::Start { .. } | Phase::Failing { .. }) && self.targets.contains(&name)
    }

    /// Daemons that no other operation may change meanwhile.
    pub(super) fn locks(&self) -> BTreeSet<Daemon> {
        self.request.locks(&self.targets)
    }

    /// Whether the whole node (or everything this operation started) is going down, so that no clients are accepted.
    pub(super) fn is_taking_node_down(&self) -> bool {
        let rollback =
            matches!(self.phase, Phase::Rollback | Phase::Failing { rollback: true, .. }) && !self.keeps_accepting;
        (rollback || matches!(self.phase, Phase::Quiesce { .. } | Phase::Drain { .. })) && self.is_whole_node()
    }

    pub(super) fn is_quiescing(&self) -> bool {
        matches!(self.phase, Phase::Quiesce { .. } | Phase::Drain { .. }) && self.is_whole_node()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        match &self.phase {
            Phase::Start { required_ready_at } => required_ready_at.map(|at| at + OPTIONAL_DAEMON_GRACE),
            Phase::Quiesce { until, .. } | Phase::Failing { until, .. } => Some(*until),
            Phase::Roll(roll) => roll.deadline,
            _ => None,
        }
    }

    pub(super) fn record_stop(&mut self, stop_outcome: StopOutcome, row: pb::StopRow) {
        let should_list = match &self.phase {
            Phase::Rollback | Phase::Drain { .. } | Phase::Quiesce { .. } => true,
            Phase::Start { .. } | Phase::Failing { .. } => false,
            Phase::Roll(_) | Phase::Scale => stop_outcome != StopOutcome::Gone,
        };
        // Limit the list, because an instance in a crash loop during a long quiesce could fill the memory.
        if should_list && self.result.stops.len() < 1024 {
            self.result.stops.push(row);
        }
    }
}

impl ProcessTable {
    /// Starts an accepted operation that has no conflicts.
    pub(super) fn launch_op(
        &mut self,
        now: Time,
        id: u64,
        request: Request,
        targets: BTreeSet<InstanceName>,
        already_running: BTreeSet<InstanceName>,
    ) {
        let kind = request.kind;
        let fast = request.params.fast;
        let phase = match kind {
            OpKind::Start => Phase::Start { required_ready_at: None },
            OpKind::Restart | OpKind::Roll if !request.is_stop_then_start() => {
                Phase::Roll(self.new_roll(&request, &targets))
            }
            OpKind::Stop | OpKind::Restart | OpKind::Roll => self.first_stop_phase(now, &request),
            OpKind::Scale(..) => Phase::Scale,
        };
        let quiesce = matches!(phase, Phase::Quiesce { .. });
        // If no daemon accepts clients, no work is in progress, so report zeros.
        let report = if self.any_accepts_clients() { None } else { Some(InFlightCounts::default()) };
        let result = OpResult {
            exit: Exit::Success,
            message: String::new(),
            is_ready: false,
            timing: None,
            stops: Vec::new(),
            quiesce_report: report,
            failed: Vec::new(),
        };
        let keeps_accepting = kind == OpKind::Start && self.accepts_clients;
        self.ops.add(Op {
            id,
            request,
            started_at: now,
            targets,
            already_running,
            keeps_accepting,
            overdue: BTreeSet::new(),
            failures: Vec::new(),
            phase,
            result,
        });
        if quiesce {
            let deadline = if fast { FAST_STOP_DEADLINE } else { QUIESCE_DEADLINE };
            self.actions.push(Action::Quiesce { op: id, deadline });
            self.emit_op_text(id, None, "quiescing: no new work, what was accepted is finished".into());
        }
    }

    pub(super) fn emit_op_text(&mut self, op: u64, instance: Option<InstanceName>, text: String) {
        self.actions.push(Action::OpText { op, instance, text });
    }

    pub(super) fn any_accepts_clients(&self) -> bool {
        self.instances.values().any(|i| i.process.as_ref().is_some_and(|p| p.accepts_clients))
    }

    /// First phase of a stop. If the whole node stops while it serves clients, it first quiesces: it finishes the
    /// accepted work.
    fn first_stop_phase(&self, now: Time, request: &Request) -> Phase {
        let then_start = request.kind == OpKind::Restart;
        if request.is_whole_node() && self.any_accepts_clients() && !request.params.now {
            let timeout = if request.params.fast { FAST_STOP_DEADLINE } else { QUIESCE_DEADLINE + CLOSE_DEADLINE };
            Phase::Quiesce { until: now + timeout, then_start }
        } else {
            Phase::Drain { then_start }
        }
    }

    /// Records the latest count of work in flight. `done`: nothing is left to wait for. Daemons that are already going
    /// down are not counted.
    pub fn on_quiesce_report(&mut self, now: Time, op: u64, report: InFlightCounts, done: bool) {
        let Some(running) = self.ops.get_mut(op) else { return };
        if let Phase::Quiesce { until, .. } = &mut running.phase {
            running.result.quiesce_report = Some(report);
            if done {
                *until = now;
            }
        }
    }

    /// Shortens the deadlines of a running stop, for a repeated request with `--fast` or `--now`.
    pub(super) fn shorten_deadlines(&mut self, now: Time, id: u64, params: &pb::OpRequest) {
        let Some(op) = self.ops.get_mut(id) else { return };
        op.request.params.fast |= params.fast || params.now;
        op.request.params.now |= params.now;
        let fast = op.request.params.fast;
        let kill_now = op.request.params.now;
        let fast_deadline = now + FAST_STOP_DEADLINE;
        if !fast {
            return;
        }
        if let Phase::Quiesce { until, .. } = &mut op.phase {
            *until = if kill_now { now } else { fast_deadline.min(*until) };
        }
        let targets = op.targets.clone();
        for name in targets {
            let process = self.instances.get_mut(&name).and_then(|i| i.process.as_mut());
            if let Some(termination) =
                process.and_then(|p| p.termination.as_mut()).filter(|t| t.step < TerminationStep::Kill)
            {
                termination.deadline = if kill_now { now } else { fast_deadline.min(termination.deadline) };
            }
        }
    }

    /// Shortens the deadlines of a full stop that has exceeded its time limit, as a second signal does. A store that is
    /// still flushing is not killed.
    pub(super) fn shorten_overdue_stops(&mut self, now: Time) {
        let overdue: Vec<u64> = self
            .ops
            .running()
            .iter()
            .filter(|op| self.stop_overdue_at(op).is_some_and(|at| at <= now))
            .map(Op::id)
            .collect();
        for id in overdue {
            let stop_timeout = humantime::format_duration(self.spec.stop_timeout);
            let fast_deadline = FAST_STOP_DEADLINE.as_secs();
            self.emit_op_text(
                id,
                None,
                format!(
                    "supervisor.stopTimeout ({stop_timeout}) has passed: deadlines of {fast_deadline} s from here on"
                ),
            );
            self.shorten_deadlines(now, id, &pb::OpRequest { fast: true, ..Default::default() });
        }
    }

    /// Time at which [`Self::shorten_overdue_stops`] shortens the deadlines of an operation.
    pub(super) fn stop_overdue_at(&self, op: &Op) -> Option<Time> {
        let is_graceful = op.is_quiescing() && !op.request.params.fast && !op.request.params.now;
        is_graceful.then(|| op.started_at + self.spec.stop_timeout)
    }

    pub(super) fn finish_op(&mut self, id: u64, exit: Exit, message: String) {
        if let Some(op) = self.ops.remove(id) {
            self.actions.push(Action::OpEnd(id, Box::new(OpResult { exit, message, ..op.result })));
        }
    }

    /// Advances the running operations and starts waiting ones. Returns whether a phase changed or an operation ended.
    pub(super) fn advance_ops(&mut self, now: Time) -> bool {
        let ids: Vec<u64> = self.ops.running().iter().map(|o| o.id).collect();
        let mut changed = false;
        for id in ids {
            if let Some(op) = self.ops.get(id).cloned() {
                changed |= self.advance_op(now, &op);
            }
        }
        changed | self.begin_queued(now)
    }

    fn advance_op(&mut self, now: Time, op: &Op) -> bool {
        match &op.phase {
            Phase::Start { required_ready_at } => self.advance_start(now, op, *required_ready_at),
            Phase::Failing { until, rollback } => {
                let is_over = *until <= now || !self.has_starting_targets(op);
                if is_over {
                    self.report_failures(op, *rollback);
                }
                is_over
            }
            Phase::Rollback => {
                let Some(stuck) = self.unkillable_if_done(op) else { return false };
                let suffix =
                    if stuck.is_empty() { String::new() } else { format!("; not killable: {}", stuck.join(", ")) };
                self.finish_op(op.id, op.result.exit, format!("{}{suffix}", op.result.message));
                true
            }
            Phase::Quiesce { until, then_start } => {
                let is_over = *until <= now;
                if is_over {
                    self.set_phase(op.id, Phase::Drain { then_start: *then_start });
                }
                is_over
            }
            Phase::Drain { then_start } => self.advance_drain(now, op, *then_start),
            Phase::Roll(roll) => self.advance_roll(now, op, roll.clone()),
            Phase::Scale => self.advance_scale(op),
        }
    }

    pub(super) fn set_phase(&mut self, id: u64, phase: Phase) {
        if let Some(op) = self.ops.get_mut(id) {
            op.phase = phase;
        }
    }

    pub(super) fn is_ready(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(Instance::is_ready)
    }

    /// Whether clients need this daemon.
    pub(super) fn is_required(&self, daemon: Daemon) -> bool {
        self.spec.daemons.get(&daemon).is_some_and(|spec| spec.required)
    }

    pub(super) fn is_live(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(Instance::is_live)
    }

    /// Returns `Some` when all targets have ended, except those that survive SIGKILL. It lists their names. The
    /// operation does not wait for them, because it would block other operations forever.
    fn unkillable_if_done(&self, op: &Op) -> Option<Vec<String>> {
        let mut stuck = Vec::new();
        for name in op.targets.iter().filter(|n| self.is_live(**n)) {
            if !self.is_stuck(*name) {
                return None;
            }
            stuck.push(name.to_string());
        }
        Some(stuck)
    }

    pub(super) fn is_stuck(&self, name: InstanceName) -> bool {
        let process = self.instances.get(&name).and_then(|i| i.process.as_ref());
        process.and_then(|p| p.termination.as_ref()).is_some_and(|t| t.step == TerminationStep::Stuck)
    }

    /// Reason why an instance will not become ready without help, as text.
    pub(super) fn failure_reason(&self, name: InstanceName) -> Option<String> {
        let instance = self.instances.get(&name)?;
        match &instance.inactive_state {
            InactiveState::Failed(cause) => Some(instance.cause_text(cause)),
            InactiveState::Backoff { cause, .. } if instance.start_crashes >= START_ATTEMPTS => {
                Some(format!("{} ({START_ATTEMPTS} attempts)", instance.cause_text(cause)))
            }
            _ => {
                let process = instance.process.as_ref().filter(|p| p.times.ready.is_none())?;
                process.termination.as_ref()?.cause.as_ref().map(ToString::to_string)
            }
        }
    }

    fn has_exited(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(|i| matches!(i.inactive_state, InactiveState::Exited))
    }

    pub(super) fn start_failure(&self, op: &Op, name: InstanceName) -> Option<String> {
        match self.failure_reason(name) {
            None if self.is_overdue(op, name) => Some("it says it cannot take work".to_owned()),
            reason => reason,
        }
    }

    fn advance_start(&mut self, now: Time, op: &Op, required_ready_at: Option<Time>) -> bool {
        if self.mark_overdue(now, op) {
            return true;
        }
        let required: Vec<InstanceName> = op.targets.iter().copied().filter(|n| self.is_required(n.daemon)).collect();
        let failed: Vec<(InstanceName, String)> =
            required.iter().filter_map(|n| self.start_failure(op, *n).map(|f| (*n, f))).collect();
        if !failed.is_empty() && !op.request.params.keep_going {
            self.fail_start(now, op, failed, !op.request.params.no_rollback);
            return true;
        }
        let exited: Vec<InstanceName> = op.targets.iter().filter(|n| self.has_exited(**n)).copied().collect();
        let finished: Vec<InstanceName> = failed.iter().map(|(n, _)| *n).chain(exited.iter().copied()).collect();
        let is_settled = |n: &InstanceName| {
            // Do not wait for an instance that was removed by a scale or put on hold in the meantime.
            let is_awaited = self.is_wanted(*n) && !self.on_hold.contains(n);
            !is_awaited
                || self.is_ready(*n)
                || finished.iter().any(|f| f == n || self.spec.depends_on(n.daemon, f.daemon))
        };
        if !required.iter().all(is_settled) {
            // A required daemon is no longer ready. The grace time for optional daemons starts again later.
            let regressed = required_ready_at.is_some();
            if regressed {
                self.set_phase(op.id, Phase::Start { required_ready_at: None });
            }
            return regressed;
        }
        if required_ready_at.is_none() {
            self.set_phase(op.id, Phase::Start { required_ready_at: Some(now) });
            return true;
        }
        let grace_expired = required_ready_at.is_some_and(|at| at + OPTIONAL_DAEMON_GRACE <= now);
        if !grace_expired && !op.targets.iter().all(|n| is_settled(n) || self.start_failure(op, *n).is_some()) {
            return false;
        }
        let times: Vec<_> =
            op.targets.iter().filter_map(|n| Some((*n, self.instances.get(n)?.process.as_ref()?.times))).collect();
        let timing = StartTiming::build(&self.spec, op.started_at, &times);
        self.timing = Some(timing.clone());
        if let Some(op) = self.ops.get_mut(op.id) {
            op.result.timing = Some(timing);
            op.result.is_ready = failed.is_empty() && exited.is_empty();
        }
        if !failed.is_empty() {
            self.fail_start(now, op, failed, false);
        } else if exited.is_empty() {
            self.finish_op(op.id, Exit::Success, "ready".into());
        } else {
            let names: Vec<String> = exited.iter().map(ToString::to_string).collect();
            self.finish_op(
                op.id,
                Exit::Success,
                format!("started; exited with 0 and not restarted by policy: {}", names.join(", ")),
            );
        }
        true
    }

    fn advance_drain(&mut self, now: Time, op: &Op, then_start: bool) -> bool {
        let before = self.stopped.len();
        self.stopped.extend(op.targets.iter().copied());
        if self.stopped.len() != before {
            self.disallow_clients(op.is_whole_node());
            return true;
        }
        let Some(stuck) = self.unkillable_if_done(op) else { return false };
        if !stuck.is_empty() {
            self.finish_op(op.id, Exit::Bug, format!("not killable: {}", stuck.join(", ")));
        } else if then_start {
            for name in &op.targets {
                self.stopped.remove(name);
                if let Some(instance) = self.instances.get_mut(name) {
                    instance.reset_backoff();
                }
            }
            if let Some(op) = self.ops.get_mut(op.id) {
                op.started_at = now;
            }
            self.set_phase(op.id, Phase::Start { required_ready_at: None });
        } else {
            self.finish_op(op.id, Exit::Success, "stopped".into());
        }
        true
    }

    /// Whether the operation still waits for this instance.
    fn is_blocker(&self, now: Time, op: &Op, name: InstanceName) -> bool {
        match op.phase {
            Phase::Roll(_) => true,
            Phase::Rollback | Phase::Quiesce { .. } | Phase::Drain { .. } => self.is_live(name),
            Phase::Start { .. } | Phase::Failing { .. } | Phase::Scale => {
                self.instances.get(&name).is_some_and(|i| !matches!(self.state(now, i), State::Ready | State::Down))
            }
        }
    }

    /// Instances that the operation waits for, with the reason: "api@0 draining: SIGTERM 3.2 s ago, killed in 6.8 s".
    #[must_use]
    pub fn blockers(&self, now: Time, op: &Op) -> Vec<String> {
        if let Phase::Quiesce { until, .. } = op.phase {
            let quiesce_report = op.result.quiesce_report.unwrap_or_default();
            let remaining = until.saturating_sub(now).as_secs_f64();
            return vec![format!(
                "quiesce: {} unsettled, {} connections, {remaining:.1} s left",
                quiesce_report.unsettled, quiesce_report.connections
            )];
        }
        let candidates: Vec<InstanceName> = match &op.phase {
            Phase::Roll(roll) if roll.in_progress.is_empty() && roll.surge.unverified.is_empty() => {
                self.surge_blockers(op)
            }
            Phase::Roll(roll) => roll.surge.unverified.iter().chain(&roll.in_progress).map(|r| r.name).collect(),
            Phase::Scale => self.instances.keys().filter(|n| op.affects(**n)).copied().collect(),
            _ => op.targets.iter().copied().collect(),
        };
        if let Some(text) = self.bucket_move_text(op) {
            return vec![text];
        }
        let views = candidates.iter().filter(|n| self.is_blocker(now, op, **n)).filter_map(|n| self.view(now, *n));
        views
            .take(3)
            .map(|v| {
                format!(
                    "{} {}: {}",
                    v.name,
                    state_name(v.state.into()),
                    if v.reason.is_empty() { "verifying" } else { &v.reason }
                )
            })
            .collect()
    }
}
