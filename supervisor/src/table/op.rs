//! Operations: start, stop, restart, roll, scale. They continue when their callers disconnect. Operations on different daemons run in
//! parallel. Operations on the same daemon wait for each other ([`super::command`]).

use std::collections::BTreeSet;

use wk_ctl::words::state_name;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::phase::Phase;
use super::{Action, End, EndStep, Instance, Kind, Outcome, Report, Request, Rest, State, Table};
use crate::limits::{CLOSE_DEADLINE, FAST_DEADLINE, OPTIONAL_GRACE, QUIESCE_DEADLINE, START_ATTEMPTS};
use crate::observe::timing::Timing;
use crate::table::backoff::Time;

/// A running operation.
#[derive(Debug, Clone)]
pub struct Op {
    pub(super) id: u64,
    pub(super) request: Request,
    pub(super) began: Time,
    pub(super) targets: BTreeSet<InstanceName>,
    /// Targets that were running before. A failed start leaves them as they are.
    pub(super) ran: BTreeSet<InstanceName>,
    /// Set for a start on a node that already admits clients. The node keeps admitting them if the start fails.
    pub(super) keeps: bool,
    /// Targets of a start that the operation no longer waits for.
    pub(super) late: BTreeSet<InstanceName>,
    /// Targets of a start that have failed, each with its cause, in the order of their failures.
    pub(super) failures: Vec<(InstanceName, String)>,
    pub(super) phase: Phase,
    pub(super) end: End,
}

impl Op {
    /// Number of the operation, from 1.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn kind(&self) -> Kind {
        self.request.kind
    }

    /// Whether the operation is about the whole node.
    pub fn full(&self) -> bool {
        self.request.full()
    }

    /// Whether the operation changes this instance.
    pub(super) fn covers(&self, name: InstanceName) -> bool {
        let added = self.surges() == Some(name.daemon);
        self.full() || added || self.targets.contains(&name) || matches!(self.request.kind, Kind::Scale(daemon, _) if daemon == name.daemon)
    }

    /// Whether the operation starts this instance.
    pub(super) fn starts(&self, name: InstanceName) -> bool {
        matches!(self.phase, Phase::Start { .. }) && self.targets.contains(&name)
    }

    /// Daemons that no other operation may change meanwhile.
    pub(super) fn locks(&self) -> BTreeSet<Daemon> {
        self.request.locks(&self.targets)
    }

    /// Whether the whole node (or everything this operation started) is going down, so that no clients are admitted.
    pub(super) fn leaves(&self) -> bool {
        let rollback = matches!(self.phase, Phase::Rollback | Phase::Failing { rollback: true, .. }) && !self.keeps;
        (rollback || matches!(self.phase, Phase::Quiesce { .. } | Phase::Drain { .. })) && self.full()
    }

    pub(super) fn quiescing(&self) -> bool {
        matches!(self.phase, Phase::Quiesce { .. } | Phase::Drain { .. }) && self.full()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        match &self.phase {
            Phase::Start { required_at } => required_at.map(|at| at + OPTIONAL_GRACE),
            Phase::Quiesce { until, .. } | Phase::Failing { until, .. } => Some(*until),
            Phase::Roll(roll) => roll.deadline,
            _ => None,
        }
    }

    pub(super) fn stopped(&mut self, outcome: Outcome, row: pb::StopRow) {
        let shown = match &self.phase {
            Phase::Rollback | Phase::Drain { .. } | Phase::Quiesce { .. } => true,
            Phase::Start { .. } | Phase::Failing { .. } => false,
            Phase::Roll(_) | Phase::Scale => outcome != Outcome::Gone,
        };
        // Limit the list, because an instance in a crash loop during a long quiesce could fill the memory.
        if shown && self.end.stops.len() < 1024 {
            self.end.stops.push(row);
        }
    }
}

impl Table {
    /// Starts an accepted operation that has no conflicts.
    pub(super) fn open_op(&mut self, now: Time, id: u64, request: Request, targets: BTreeSet<InstanceName>, ran: BTreeSet<InstanceName>) {
        let (kind, fast) = (request.kind, request.asked.fast);
        let phase = match kind {
            Kind::Start => Phase::Start { required_at: None },
            Kind::Restart | Kind::Roll if !request.restarts_together() => Phase::Roll(self.plan_roll(&request, &targets)),
            Kind::Stop | Kind::Restart | Kind::Roll => self.leave_phase(now, &request),
            Kind::Scale(..) => Phase::Scale,
        };
        let quiesce = matches!(phase, Phase::Quiesce { .. });
        // If no daemon admits clients, no work is in progress, so report zeros.
        let report = (!self.serving()).then(Report::default);
        let end = End { exit: Exit::Done, message: String::new(), timing: None, stops: Vec::new(), report, failed: Vec::new() };
        let keeps = kind == Kind::Start && self.admitted;
        self.ops.add(Op { id, request, began: now, targets, ran, keeps, late: BTreeSet::new(), failures: Vec::new(), phase, end });
        if quiesce {
            let deadline = if fast { FAST_DEADLINE } else { QUIESCE_DEADLINE };
            self.out.push(Action::Quiesce { op: id, deadline });
            self.op_text(id, None, "quiescing: no new work, what was accepted is finished".into());
        }
    }

    pub(super) fn op_text(&mut self, op: u64, instance: Option<InstanceName>, text: String) {
        self.out.push(Action::OpText { op, instance, text });
    }

    /// Whether any daemon admits clients.
    pub(super) fn serving(&self) -> bool {
        self.instances.values().any(|i| i.run.as_ref().is_some_and(|r| r.admitted))
    }

    /// First phase of a stop. If the whole node stops while it serves clients, it first quiesces: it finishes the accepted work.
    fn leave_phase(&self, now: Time, request: &Request) -> Phase {
        let then_start = request.kind == Kind::Restart;
        if request.full() && self.serving() && !request.asked.now {
            let time = if request.asked.fast { FAST_DEADLINE } else { QUIESCE_DEADLINE + CLOSE_DEADLINE };
            Phase::Quiesce { until: now + time, then_start }
        } else {
            Phase::Drain { then_start }
        }
    }

    /// Records the latest count of work in flight. `done`: nothing is left to wait for. Daemons that are already going down are not counted.
    pub fn quiesced(&mut self, now: Time, op: u64, report: Report, done: bool) {
        let Some(running) = self.ops.get_mut(op) else { return };
        if let Phase::Quiesce { until, .. } = &mut running.phase {
            running.end.report = Some(report);
            if done {
                *until = now;
            }
        }
    }

    /// Shortens the deadlines of a running stop, for a repeated request with `--fast` or `--now`.
    pub(super) fn hurry(&mut self, now: Time, id: u64, asked: &pb::OpRequest) {
        let Some(op) = self.ops.get_mut(id) else { return };
        op.request.asked.fast |= asked.fast || asked.now;
        op.request.asked.now |= asked.now;
        let fast = op.request.asked.fast;
        let kills = op.request.asked.now;
        let soon = now + FAST_DEADLINE;
        if !fast {
            return;
        }
        if let Phase::Quiesce { until, .. } = &mut op.phase {
            *until = if kills { now } else { soon.min(*until) };
        }
        let targets = op.targets.clone();
        for name in targets {
            let run = self.instances.get_mut(&name).and_then(|i| i.run.as_mut());
            if let Some(ending) = run.and_then(|r| r.ending.as_mut()).filter(|e| e.step < EndStep::Kill) {
                ending.deadline = if kills { now } else { soon.min(ending.deadline) };
            }
        }
    }

    /// Shortens the deadlines of a full stop that has exceeded its time limit, as a second signal does. A store that is still flushing is
    /// not killed.
    pub(super) fn hurry_late(&mut self, now: Time) {
        let late: Vec<u64> = self.ops.running().iter().filter(|op| self.late_at(op).is_some_and(|at| at <= now)).map(Op::id).collect();
        for id in late {
            let passed = humantime::format_duration(self.spec.stop_timeout);
            let soon = FAST_DEADLINE.as_secs();
            self.op_text(id, None, format!("supervisor.stopTimeout ({passed}) has passed: deadlines of {soon} s from here on"));
            self.hurry(now, id, &pb::OpRequest { fast: true, ..Default::default() });
        }
    }

    /// Time at which [`Self::hurry_late`] shortens the deadlines of an operation.
    pub(super) fn late_at(&self, op: &Op) -> Option<Time> {
        let patient = op.quiescing() && !op.request.asked.fast && !op.request.asked.now;
        patient.then(|| op.began + self.spec.stop_timeout)
    }

    pub(super) fn close_op(&mut self, id: u64, exit: Exit, message: String) {
        if let Some(op) = self.ops.remove(id) {
            self.out.push(Action::OpEnd(id, Box::new(End { exit, message, ..op.end })));
        }
    }

    /// Advances the running operations and starts waiting ones. Returns whether a phase changed or an operation ended.
    pub(super) fn progress(&mut self, now: Time) -> bool {
        let ids: Vec<u64> = self.ops.running().iter().map(|o| o.id).collect();
        let mut changed = false;
        for id in ids {
            if let Some(op) = self.ops.get(id).cloned() {
                changed |= self.progress_op(now, &op);
            }
        }
        changed | self.begin_waiting(now)
    }

    fn progress_op(&mut self, now: Time, op: &Op) -> bool {
        match &op.phase {
            Phase::Start { required_at } => self.progress_start(now, op, *required_at),
            Phase::Failing { until, rollback } => {
                let over = *until <= now || !self.awaits_results(op);
                if over {
                    self.report_failures(op, *rollback);
                }
                over
            }
            Phase::Rollback => {
                let Some(stuck) = self.gone(op) else { return false };
                let left = if stuck.is_empty() { String::new() } else { format!("; not killable: {}", stuck.join(", ")) };
                self.close_op(op.id, op.end.exit, format!("{}{left}", op.end.message));
                true
            }
            Phase::Quiesce { until, then_start } => {
                let over = *until <= now;
                if over {
                    self.set_phase(op.id, Phase::Drain { then_start: *then_start });
                }
                over
            }
            Phase::Drain { then_start } => self.progress_drain(now, op, *then_start),
            Phase::Roll(roll) => self.progress_roll(now, op, roll.clone()),
            Phase::Scale => self.progress_scale(op),
        }
    }

    pub(super) fn set_phase(&mut self, id: u64, phase: Phase) {
        if let Some(op) = self.ops.get_mut(id) {
            op.phase = phase;
        }
    }

    pub(super) fn live(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(Instance::live)
    }

    /// Returns `Some` when all targets have ended, except those that survive SIGKILL. It lists their names. The operation does not wait for
    /// them, because it would block other operations forever.
    fn gone(&self, op: &Op) -> Option<Vec<String>> {
        op.targets.iter().filter(|n| self.live(**n)).map(|n| self.stuck(*n).then(|| n.to_string())).collect()
    }

    pub(super) fn stuck(&self, name: InstanceName) -> bool {
        let run = self.instances.get(&name).and_then(|i| i.run.as_ref());
        run.and_then(|r| r.ending.as_ref()).is_some_and(|e| e.step == EndStep::Stuck)
    }

    /// Reason why an instance will not become ready without help, as text.
    pub(super) fn failure(&self, name: InstanceName) -> Option<String> {
        let instance = self.instances.get(&name)?;
        match &instance.rest {
            Rest::Failed(cause) => Some(instance.cause_text(cause)),
            Rest::Backoff { cause, .. } if instance.start_crashes >= START_ATTEMPTS => {
                Some(format!("{} ({START_ATTEMPTS} attempts)", instance.cause_text(cause)))
            }
            _ => instance
                .run
                .as_ref()?
                .ending
                .as_ref()?
                .cause
                .as_ref()
                .filter(|_| instance.run.as_ref().is_some_and(|r| r.times.ready.is_none()))
                .map(ToString::to_string),
        }
    }

    fn has_exited(&self, name: InstanceName) -> bool {
        self.instances.get(&name).is_some_and(|i| matches!(i.rest, Rest::Exited))
    }

    pub(super) fn start_failure(&self, op: &Op, name: InstanceName) -> Option<String> {
        let late = || self.is_late(op, name).then(|| "it says it cannot take work".to_owned());
        self.failure(name).or_else(late)
    }

    fn progress_start(&mut self, now: Time, op: &Op, required_at: Option<Time>) -> bool {
        if self.mark_late(now, op) {
            return true;
        }
        let required = |n: &&InstanceName| self.spec.daemons.get(&n.daemon).is_some_and(|d| d.required);
        let failed: Vec<(InstanceName, String)> =
            op.targets.iter().filter(required).filter_map(|n| self.start_failure(op, *n).map(|f| (*n, f))).collect();
        if !failed.is_empty() && !op.request.asked.keep_going {
            self.fail_start(now, op, failed, !op.request.asked.no_rollback);
            return true;
        }
        let ready = |n: &InstanceName| self.instances.get(n).is_some_and(Instance::ready);
        let exited: Vec<InstanceName> = op.targets.iter().filter(|n| self.has_exited(**n)).copied().collect();
        let over: Vec<InstanceName> = failed.iter().map(|(n, _)| *n).chain(exited.iter().copied()).collect();
        let settled = |n: &InstanceName| {
            // Do not wait for an instance that was removed by a scale or put on hold in the meantime.
            let waits = self.wanted(*n) && !self.held.contains(n);
            !waits || ready(n) || over.iter().any(|f| f == n || self.spec.depends(n.daemon, f.daemon))
        };
        if !op.targets.iter().filter(required).all(settled) {
            // A required daemon is no longer ready. The grace time for optional daemons starts again later.
            let lost = required_at.is_some();
            if lost {
                self.set_phase(op.id, Phase::Start { required_at: None });
            }
            return lost;
        }
        if required_at.is_none() {
            self.set_phase(op.id, Phase::Start { required_at: Some(now) });
            return true;
        }
        let late = required_at.is_some_and(|at| at + OPTIONAL_GRACE <= now);
        if !late && !op.targets.iter().all(|n| settled(n) || self.start_failure(op, *n).is_some()) {
            return false;
        }
        let times: Vec<_> = op.targets.iter().filter_map(|n| Some((*n, self.instances.get(n)?.run.as_ref()?.times))).collect();
        let timing = Timing::build(&self.spec, op.began, &times);
        self.timing = Some(timing.clone());
        if let Some(op) = self.ops.get_mut(op.id) {
            op.end.timing = Some(timing);
        }
        if !failed.is_empty() {
            self.fail_start(now, op, failed, false);
        } else if exited.is_empty() {
            self.close_op(op.id, Exit::Done, "ready".into());
        } else {
            let names: Vec<String> = exited.iter().map(ToString::to_string).collect();
            self.close_op(op.id, Exit::Done, format!("started; exited with 0 and not restarted by policy: {}", names.join(", ")));
        }
        true
    }

    fn progress_drain(&mut self, now: Time, op: &Op, then_start: bool) -> bool {
        let before = self.stopped.len();
        self.stopped.extend(op.targets.iter().copied());
        if self.stopped.len() != before {
            self.retract(op.full());
            return true;
        }
        let Some(stuck) = self.gone(op) else { return false };
        if !stuck.is_empty() {
            self.close_op(op.id, Exit::Bug, format!("not killable: {}", stuck.join(", ")));
        } else if then_start {
            for name in &op.targets {
                self.stopped.remove(name);
                if let Some(instance) = self.instances.get_mut(name) {
                    instance.clear();
                }
            }
            if let Some(op) = self.ops.get_mut(op.id) {
                op.began = now;
            }
            self.set_phase(op.id, Phase::Start { required_at: None });
        } else {
            self.close_op(op.id, Exit::Done, "stopped".into());
        }
        true
    }

    /// Instances that the operation waits for, with the reason: "api@0 draining: SIGTERM 3.2 s ago, killed in 6.8 s".
    #[must_use]
    pub fn held_up_by(&self, now: Time, op: &Op) -> Vec<String> {
        let leaving = matches!(op.phase, Phase::Rollback | Phase::Quiesce { .. } | Phase::Drain { .. });
        if let Phase::Quiesce { until, .. } = op.phase {
            let report = op.end.report.unwrap_or_default();
            let left = until.saturating_sub(now).as_secs_f64();
            return vec![format!("quiesce: {} unsettled, {} connections, {left:.1} s left", report.unsettled, report.connections)];
        }
        let slow = |name: &InstanceName| {
            let state = self.instances.get(name).map_or(State::Down, |i| self.state(now, i));
            match leaving {
                true => self.live(*name),
                false => !matches!(state, State::Ready | State::Down),
            }
        };
        let turns: Vec<InstanceName> = match &op.phase {
            Phase::Roll(roll) if roll.current.is_empty() && roll.surge.proving.is_empty() => self.surge_waits(op),
            Phase::Roll(roll) => roll.surge.proving.iter().chain(&roll.current).map(|t| t.name).collect(),
            Phase::Scale => self.instances.keys().filter(|n| op.covers(**n)).copied().collect(),
            _ => op.targets.iter().copied().collect(),
        };
        let rolled = matches!(op.phase, Phase::Roll(_));
        if let Some(text) = self.shift_text_of(op) {
            return vec![text];
        }
        let views = turns.iter().filter(|n| rolled || slow(n)).filter_map(|n| self.view(now, *n));
        views
            .take(3)
            .map(|v| format!("{} {}: {}", v.name, state_name(v.state.into()), if v.why.is_empty() { "being proved" } else { &v.why }))
            .collect()
    }
}
