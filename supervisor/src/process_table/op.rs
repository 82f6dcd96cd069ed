//! Operations: start, stop, restart, roll, scale. They continue when their callers disconnect. Operations on different
//! daemons run in parallel. Operations on the same daemon wait for each other ([`super::op_queue`]).
//!
//! An operation is in one [`Phase`], and each phase is a type that owns its state. To advance an operation, the table
//! gives a copy of it to the handler of its phase, which returns a [`Step`]. Until that step is applied, all other code
//! sees the operation as it was before.

use std::collections::BTreeSet;

use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

use super::backoff::Time;
use super::demand::Demand;
use super::exit::ExitReport;
use super::failed_roll::FailedRoll;
use super::instances::Instances;
use super::roll::Roll;
use super::rollback::{FailedStart, Rollback};
use super::start::Start;
use super::stop::{Stop, shorten_terminations};
use super::timing::StartTiming;
use super::{InFlightCounts, OpKind, OpResult, Request, StopOutcome, scale};
use crate::spec::NodeSpec;

/// Maximum number of rows in the table of a stop. An instance in a crash loop during a long quiesce could otherwise
/// fill the memory.
const STOP_ROWS_MAX: usize = 1024;

/// A running operation.
#[derive(Debug, Clone)]
pub struct Op {
    record: OpRecord,
    phase: Phase,
}

/// Data that an operation has in all phases: its request, its targets, and the result so far.
#[derive(Debug, Clone)]
pub(super) struct OpRecord {
    id: u64,
    request: Request,
    started_at: Time,
    targets: BTreeSet<InstanceName>,
    result: OpResult,
}

#[derive(Debug, Clone)]
pub(super) enum Phase {
    Start(Start),
    Failing(FailedStart),
    Rollback(Rollback),
    Stop(Stop),
    Roll(Roll),
    FailedRoll(FailedRoll),
    Scale(Daemon),
}

/// Result of advancing an operation.
#[derive(Debug)]
#[must_use]
pub(super) enum Step {
    /// No progress: the operation waits for an event or a deadline.
    Wait(Phase),
    /// The operation made progress, so the table compares desired and actual state again.
    Continue(Phase),
    /// The operation ends with this exit code and message.
    End(Exit, String),
}

impl Op {
    pub(super) fn new(record: OpRecord, phase: Phase) -> Self {
        Self { record, phase }
    }

    pub(super) fn into_parts(self) -> (OpRecord, Phase) {
        (self.record, self.phase)
    }

    /// Number of the operation, from 1.
    pub fn id(&self) -> u64 {
        self.record.id
    }

    pub fn kind(&self) -> OpKind {
        self.record.request.kind
    }

    /// Whether the operation is about the whole node.
    pub fn is_whole_node(&self) -> bool {
        self.record.request.is_whole_node()
    }

    /// See [`Request::is_automatic`].
    pub fn is_automatic(&self) -> bool {
        self.record.request.is_automatic()
    }

    pub(super) fn record(&self) -> &OpRecord {
        &self.record
    }

    pub(super) fn params(&self) -> &pb::OpRequest {
        &self.record.request.params
    }

    pub(super) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// Whether the operation changes this instance.
    pub(super) fn affects(&self, name: InstanceName) -> bool {
        self.is_whole_node() || self.resized_pool() == Some(name.daemon) || self.record.targets.contains(&name)
    }

    /// Pool that the operation scales, or to which a roll has added slots, or from which it removes them.
    pub(super) fn resized_pool(&self) -> Option<Daemon> {
        match &self.phase {
            Phase::Roll(roll) => roll.surge().pool(),
            Phase::Scale(pool) => Some(*pool),
            _ => None,
        }
    }

    /// Number of slots that a roll has added to this daemon.
    pub(super) fn added_slots(&self, daemon: Daemon) -> u16 {
        match &self.phase {
            Phase::Roll(roll) => roll.surge().added_slots(daemon),
            _ => 0,
        }
    }

    /// Whether the operation is a roll that has begun to replace this daemon, and may still fail.
    pub(super) fn has_rolled(&self, daemon: Daemon) -> bool {
        matches!(&self.phase, Phase::Roll(roll) if roll.has_reached(daemon))
    }

    /// Whether the operation starts this instance.
    pub(super) fn is_starting(&self, name: InstanceName) -> bool {
        matches!(self.phase, Phase::Start(_)) && self.record.targets.contains(&name)
    }

    /// Whether the operation waits for this instance to start, also after another one has failed.
    pub(super) fn is_awaiting_start_of(&self, name: InstanceName) -> bool {
        matches!(self.phase, Phase::Start(_) | Phase::Failing(_)) && self.record.targets.contains(&name)
    }

    /// Whether a failure of this instance makes the operation stop it again.
    pub(super) fn would_roll_back(&self, name: InstanceName) -> bool {
        let Phase::Start(start) = &self.phase else { return false };
        !(self.params().keep_going || self.params().no_rollback || start.was_running(name))
    }

    /// Daemons that no other operation may change meanwhile.
    pub(super) fn locks(&self) -> BTreeSet<Daemon> {
        self.record.request.locks(&self.record.targets)
    }

    /// Whether the whole node (or everything this operation started) is going down, so that no clients are accepted.
    pub(super) fn is_taking_node_down(&self) -> bool {
        self.is_whole_node()
            && match &self.phase {
                Phase::Failing(failed_start) => failed_start.ends_admission(),
                Phase::Rollback(rollback) => rollback.ends_admission(),
                Phase::Stop(_) => true,
                Phase::Start(_) | Phase::Roll(_) | Phase::FailedRoll(_) | Phase::Scale(_) => false,
            }
    }

    pub(super) fn is_quiescing(&self) -> bool {
        matches!(self.phase, Phase::Stop(_)) && self.is_whole_node()
    }

    /// Next time at which the operation has something to do.
    pub(super) fn next_deadline(&self, demand: &Demand, instances: &Instances) -> Option<Time> {
        match &self.phase {
            Phase::Start(start) => start.next_deadline(&self.record, demand, instances),
            Phase::Failing(failed_start) => Some(failed_start.deadline()),
            Phase::Stop(stop) => stop.quiesce_until().into_iter().chain(self.stop_overdue_at(&demand.spec)).min(),
            Phase::Roll(roll) => roll.deadline(),
            Phase::FailedRoll(failed_roll) => Some(failed_roll.deadline),
            Phase::Scale(pool) => scale::give_up_at(&self.record, *pool, demand),
            Phase::Rollback(_) => None,
        }
    }

    /// Time at which a graceful stop of the whole node has exceeded its time limit.
    pub(super) fn stop_overdue_at(&self, spec: &NodeSpec) -> Option<Time> {
        let is_graceful = self.is_quiescing() && !self.params().fast && !self.params().now;
        is_graceful.then(|| self.record.started_at + spec.stop_timeout)
    }

    /// Shortens the deadlines of a running stop, for a repeated request with `--fast` or `--now`.
    pub(super) fn shorten_deadlines(&mut self, now: Time, repeated: &pb::OpRequest, instances: &mut Instances) {
        let params = &mut self.record.request.params;
        params.fast |= repeated.fast || repeated.now;
        params.now |= repeated.now;
        if !params.fast {
            return;
        }
        if let Phase::Stop(stop) = &mut self.phase {
            stop.shorten_quiesce(now, params.now);
        }
        shorten_terminations(now, params.now, &self.record.targets, instances);
    }

    /// Records the latest count of work in flight, if the operation still quiesces. `done`: nothing is left to wait
    /// for.
    pub(super) fn on_quiesce_report(&mut self, now: Time, report: InFlightCounts, done: bool) {
        if let Phase::Stop(stop) = &mut self.phase
            && stop.quiesce_until().is_some()
        {
            self.record.result.quiesce_report = Some(report);
            if done {
                stop.shorten_quiesce(now, true);
            }
        }
    }

    /// Records the end of a process of an instance that the operation changes.
    pub(super) fn on_exit(&mut self, name: InstanceName, report: &ExitReport) {
        if let Phase::Failing(failed_start) = &mut self.phase
            && let Some(cause) = &report.failure
            && self.record.targets.contains(&name)
        {
            failed_start.add_failure(name, cause.clone());
        }
        let Some((outcome, row)) = &report.stop else { return };
        let should_list = match self.phase {
            Phase::Rollback(_) | Phase::Stop(_) => true,
            Phase::Start(_) | Phase::Failing(_) | Phase::FailedRoll(_) => false,
            Phase::Roll(_) | Phase::Scale(_) => *outcome != StopOutcome::Gone,
        };
        if should_list && self.record.result.stops.len() < STOP_ROWS_MAX {
            self.record.result.stops.push(row.clone());
        }
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        match &self.phase {
            Phase::Roll(roll) => roll.check_invariants(),
            _ => Ok(()),
        }
    }
}

impl OpRecord {
    pub(super) fn new(
        id: u64,
        request: Request,
        started_at: Time,
        targets: BTreeSet<InstanceName>,
        quiesce_report: Option<InFlightCounts>,
    ) -> Self {
        let result = OpResult { quiesce_report, ..OpResult::new(Exit::Success, String::new()) };
        Self { id, request, started_at, targets, result }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn request(&self) -> &Request {
        &self.request
    }

    pub(super) fn targets(&self) -> &BTreeSet<InstanceName> {
        &self.targets
    }

    pub(super) fn retain_targets(&mut self, keep: impl Fn(InstanceName) -> bool) {
        self.targets.retain(|name| keep(*name));
    }

    /// When the operation began, or the start that follows the stop of a restart.
    pub(super) fn started_at(&self) -> Time {
        self.started_at
    }

    pub(super) fn restart_clock(&mut self, now: Time) {
        self.started_at = now;
    }

    /// The result so far.
    pub(super) fn result(&self) -> &OpResult {
        &self.result
    }

    /// Records the times of a start that no longer waits for any instance.
    pub(super) fn set_start_result(&mut self, timing: StartTiming, is_ready: bool) {
        self.result.timing = Some(timing);
        self.result.is_ready = is_ready;
    }

    /// Records the instances that made the operation fail.
    pub(super) fn set_failed(&mut self, failed: Vec<InstanceName>) {
        self.result.failed = failed;
    }

    pub(super) fn into_result(self, exit: Exit, message: String) -> OpResult {
        OpResult { exit, message, ..self.result }
    }
}
