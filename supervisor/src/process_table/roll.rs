//! Runs rolling restarts (*rolls*), which replace a few processes at a time, and restarts of single daemons.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use wk_proto::reasons;
use wk_telemetry::report_broken_invariant;
use wk_types::{Daemon, Exit, InstanceName};

use super::backoff::Time;
use super::demand::Demand;
use super::failed_roll::FailedRoll;
use super::fallback::FallbackHandler;
use super::instances::Instances;
use super::op::{OpRecord, Phase, Step};
use super::outbox::Outbox;
use super::program_history::Fault;
use super::reexec::ReexecHandler;
use super::replacement::{Replacement, ReplacementStatus};
use super::surge::{Surge, ready_count};
use super::{Action, InactiveState, Instance, LiveProcess, OpKind, ProgramHistory, Request};
use crate::limits::FALLBACK_WAIT_MAX;

/// Progress of a roll, or of a restart of single daemons.
///
/// INVARIANT: at most `batch_size` instances are in progress, and they belong to one daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Roll {
    queue: VecDeque<InstanceName>,
    in_progress: Vec<Replacement>,
    started_count: u32,
    done: Vec<InstanceName>,
    skipped: Vec<String>,
    /// Daemons for which the roll has started a process or a reexec. They fall back if it fails.
    reached: BTreeSet<Daemon>,
    /// Number of instances that may be replaced at the same time.
    batch_size: usize,
    /// The roll stops after this many instances. 0: it replaces all.
    canary: u32,
    /// Each new generation must be Ready for this long before the next instance is replaced.
    min_ready: Duration,
    surge: Surge,
    /// Exit code after a failure.
    failure_exit: Exit,
    /// Earliest time at which a new process will have been Ready for `min_ready`.
    deadline: Option<Time>,
}

pub(super) struct RollHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) programs: &'a mut ProgramHistory,
    pub(super) instances: &'a mut Instances,
    pub(super) outbox: &'a mut Outbox,
}

/// Instance that stops a roll, with the reason.
type RollFailure = (InstanceName, String);

impl Roll {
    pub(super) fn new(request: &Request, targets: &BTreeSet<InstanceName>, instances: &Instances) -> Self {
        let restart = Self {
            queue: replacement_order(request, targets, instances).into(),
            in_progress: Vec::new(),
            started_count: 0,
            done: Vec::new(),
            skipped: Vec::new(),
            reached: BTreeSet::new(),
            batch_size: 1,
            canary: 0,
            min_ready: Duration::ZERO,
            surge: Surge::new(request),
            failure_exit: Exit::Incomplete,
            deadline: None,
        };
        if request.kind != OpKind::Roll {
            return restart;
        }
        Self {
            batch_size: request.batch_size(),
            canary: request.params.canary,
            min_ready: request.min_ready(),
            failure_exit: Exit::RollStopped,
            ..restart
        }
    }

    pub(super) fn surge(&self) -> &Surge {
        &self.surge
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    pub(super) fn has_reached(&self, daemon: Daemon) -> bool {
        self.reached.contains(&daemon)
    }

    /// Instances that the roll waits for.
    pub(super) fn blockers(&self, demand: &Demand, instances: &Instances) -> Vec<InstanceName> {
        let pending: Vec<InstanceName> =
            self.surge.unverified().iter().chain(&self.in_progress).map(|r| r.name()).collect();
        if pending.is_empty() { self.surge.blockers(demand, instances) } else { pending }
    }

    pub(super) fn check_invariants(&self) -> Result<(), String> {
        if self.in_progress.len() > self.batch_size {
            return Err(format!("a roll replaces more than {} instances at a time", self.batch_size));
        }
        if self.in_progress.iter().any(|replacement| self.is_replacing_other_daemon(replacement.name().daemon)) {
            return Err("a roll replaces instances of different daemons at the same time".to_owned());
        }
        Ok(())
    }

    /// Next instance to replace. `None` also when the roll has begun the number of replacements given by `canary`.
    fn next(&self) -> Option<InstanceName> {
        let is_canary_done = self.canary > 0 && self.started_count >= self.canary;
        if is_canary_done { None } else { self.queue.front().copied() }
    }

    fn is_replacing_other_daemon(&self, daemon: Daemon) -> bool {
        self.in_progress.first().is_some_and(|replacement| replacement.name().daemon != daemon)
    }

    fn is_finished(&self) -> bool {
        self.in_progress.is_empty() && self.surge.pool().is_none() && self.next().is_none()
    }

    fn remaining_text(&self) -> String {
        self.queue.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    fn summary_text(&self, kind: OpKind) -> String {
        let skipped = if self.skipped.is_empty() { String::new() } else { format!("; {}", self.skipped.join("; ")) };
        let count = self.done.len();
        let verb = if kind == OpKind::Roll { "rolled" } else { "restarted" };
        if self.queue.is_empty() {
            return format!("{verb} {count}{skipped}");
        }
        let remaining = self.remaining_text();
        format!("canary: rolled {count}{skipped}; to continue: wkctl roll {remaining}{}", self.surge.option_text())
    }
}

impl RollHandler<'_> {
    pub(super) fn advance(&mut self, now: Time, op: &mut OpRecord, mut roll: Roll) -> Step {
        roll.deadline = None;
        let before = roll.clone();
        if let Err(failure) = self.verify(now, op, &mut roll) {
            return self.fail(now, op, &roll, failure);
        }
        if let Some(text) = roll.surge.advance(roll.next(), !roll.in_progress.is_empty(), self.demand, self.instances) {
            self.outbox.op_text(op.id(), text);
        }
        if let Some(pool) = roll.surge.pool()
            && roll.reached.insert(pool)
        {
            self.programs.retry(pool);
        }
        self.begin_replacements(now, op, &mut roll);
        if roll.is_finished() {
            return Step::End(Exit::Success, roll.summary_text(op.request().kind));
        }
        // A new deadline alone is no progress.
        let is_unchanged = roll == Roll { deadline: roll.deadline, ..before };
        if is_unchanged { Step::Wait(Phase::Roll(roll)) } else { Step::Continue(Phase::Roll(roll)) }
    }

    /// Checks the new processes, beginning with those in added slots. Returns the first failure.
    fn verify(&mut self, now: Time, op: &OpRecord, roll: &mut Roll) -> Result<(), RollFailure> {
        self.verify_added_slots(now, op, roll)?;
        self.verify_replacements(now, op, roll)?;
        for daemon in roll.reached.iter().filter(|daemon| self.demand.spec.may_fall_back(**daemon)) {
            if let Some(finding) = self.programs.crash_finding(*daemon) {
                return Err((finding.name, finding.cause.text));
            }
        }
        match roll.surge.failure(&roll.in_progress, self.demand, self.instances) {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    fn verify_added_slots(&mut self, now: Time, op: &OpRecord, roll: &mut Roll) -> Result<(), RollFailure> {
        let Some(unverified) = roll.surge.unverified_mut() else { return Ok(()) };
        for mut replacement in std::mem::take(unverified) {
            let instance = replacement.name();
            match replacement.verify(now, roll.min_ready, self.demand, self.instances) {
                ReplacementStatus::Failed(text) => return Err((instance, text)),
                ReplacementStatus::Verified => {
                    let text = "verified, takes its buckets".into();
                    self.outbox.push(Action::OpVerified { op: op.id(), instance, text });
                }
                ReplacementStatus::Skipped(_) => {}
                ReplacementStatus::Pending(until) => {
                    roll.deadline = roll.deadline.into_iter().chain(until).min();
                    unverified.push(replacement);
                }
            }
        }
        Ok(())
    }

    fn verify_replacements(&mut self, now: Time, op: &OpRecord, roll: &mut Roll) -> Result<(), RollFailure> {
        for mut replacement in std::mem::take(&mut roll.in_progress) {
            let instance = replacement.name();
            match replacement.verify(now, roll.min_ready, self.demand, self.instances) {
                ReplacementStatus::Failed(text) => return Err((instance, text)),
                ReplacementStatus::Verified => {
                    roll.done.push(instance);
                    let text = format!("proved ({} of {})", roll.done.len(), op.targets().len());
                    self.outbox.push(Action::OpVerified { op: op.id(), instance, text });
                }
                ReplacementStatus::Skipped(text) => roll.skipped.push(format!("{instance} {text}")),
                ReplacementStatus::Pending(until) => {
                    roll.deadline = roll.deadline.into_iter().chain(until).min();
                    roll.in_progress.push(replacement);
                }
            }
        }
        Ok(())
    }

    fn begin_replacements(&mut self, now: Time, op: &OpRecord, roll: &mut Roll) {
        let demand = self.demand;
        while let Some(name) = roll.next()
            && self.can_begin(roll, name)
        {
            roll.queue.pop_front();
            let instance = match replaceable(name, demand, self.instances) {
                Ok(instance) => instance,
                Err(reason) => {
                    let text = format!("skipped: it {reason}");
                    self.outbox.push(Action::OpText { op: op.id(), instance: Some(name), text });
                    roll.skipped.push(format!("{name} {reason}"));
                    continue;
                }
            };
            if roll.reached.insert(name.daemon) && !op.request().keeps_fallbacks {
                self.programs.retry(name.daemon);
            }
            instance.reset_backoff();
            roll.in_progress.push(Replacement::new(instance));
            roll.started_count += 1;
            let needs_capacity = roll.surge.count() > 0 && instance.is_ready();
            ReexecHandler { demand, outbox: self.outbox }.replace(now, instance, &op.request().params);
            let pool_size = usize::from(demand.pool_sizes.get(name.daemon));
            if needs_capacity && ready_count(name.daemon, demand, self.instances) < pool_size {
                report_broken_invariant(format_args!("the pool has enough ready instances while {name} is replaced"));
            }
        }
    }

    fn can_begin(&self, roll: &Roll, name: InstanceName) -> bool {
        let is_spawning = self.instances.get(name).is_some_and(|i| matches!(i.inactive_state, InactiveState::Spawning));
        roll.in_progress.len() < roll.batch_size
            && !roll.is_replacing_other_daemon(name.daemon)
            && roll.surge.can_replace(name, self.demand, self.instances)
            && !is_spawning
    }

    fn fail(&mut self, now: Time, op: &mut OpRecord, roll: &Roll, (name, text): RollFailure) -> Step {
        op.set_failed(vec![name]);
        let cleanup_text = roll.surge.cleanup_text(self.demand);
        let daemons = self.fall_back(roll, name, &text);
        if !daemons.is_empty() {
            let words: Vec<&str> = op.request().params.names.iter().map(String::as_str).collect();
            let command = [&["wkctl", op.request().kind.name()], words.as_slice()].concat().join(" ");
            return Step::Continue(Phase::FailedRoll(FailedRoll {
                exit: roll.failure_exit,
                failure_text: format!("{name} failed: {text}{cleanup_text}"),
                advice_text: format!("to try again: {command}{}", roll.surge.option_text()),
                daemons,
                deadline: now + FALLBACK_WAIT_MAX,
            }));
        }
        let remainder_text = if roll.queue.is_empty() {
            "nothing was left to do after it".to_owned()
        } else {
            let list = roll.remaining_text();
            // If an added slot failed, leave it out of the suggested command, because the slot is removed anyway.
            let is_added_slot = roll.surge.is_added_slot(name, &self.demand.pool_sizes);
            let retry_names = if is_added_slot { list.clone() } else { format!("{name} {list}") };
            let command = op.request().kind.name();
            format!("left as they were: {list}; to continue: wkctl {command} {retry_names}{}", roll.surge.option_text())
        };
        Step::End(roll.failure_exit, format!("{name} failed: {text}; {remainder_text}{cleanup_text}"))
    }

    /// Rejects the new programs of all daemons that the roll has reached, so that the node is of one release again.
    /// Returns the daemons that fall back.
    fn fall_back(&mut self, roll: &Roll, failed: InstanceName, text: &str) -> BTreeSet<Daemon> {
        let mut daemons = BTreeSet::new();
        if self.demand.marks.is_on_hold(failed) {
            return daemons;
        }
        let mut handler = FallbackHandler {
            demand: self.demand,
            history: self.programs,
            instances: self.instances,
            outbox: self.outbox,
        };
        for &daemon in &roll.reached {
            let is_rejected = if daemon == failed.daemon {
                handler.reject(failed, reasons::fallback_failed_roll(text), Fault::Own)
            } else {
                let reason = reasons::fallback_other_failed(failed.to_string());
                handler.reject(InstanceName { daemon, slot: 0 }, reason, Fault::OtherDaemon)
            };
            if is_rejected {
                daemons.insert(daemon);
            }
        }
        daemons
    }
}

/// Order in which instances are replaced. With `--surge`, instances that are not ready come first, because work can
/// only move to the extra slots when the whole pool is ready.
pub(super) fn replacement_order(
    request: &Request,
    targets: &BTreeSet<InstanceName>,
    instances: &Instances,
) -> Vec<InstanceName> {
    let mut queue: Vec<InstanceName> = targets.iter().copied().collect();
    if request.kind == OpKind::Roll && request.params.surge > 0 {
        queue.sort_by_key(|n| (n.daemon, instances.is_ready(*n)));
    }
    queue
}

/// Returns the instance to replace, or the reason to skip it.
fn replaceable<'a>(
    name: InstanceName,
    demand: &Demand,
    instances: &'a mut Instances,
) -> Result<&'a mut Instance, &'static str> {
    let instance = match instances.get_mut(name) {
        Some(instance) if demand.is_wanted(name) && name.slot < demand.pool_sizes.get(name.daemon) => instance,
        _ => return Err("was stopped"),
    };
    if demand.marks.is_on_hold(name) {
        return Err("is held");
    }
    // A process that is not activated yet is not replaced. Its start continues.
    if instance.process.as_ref().is_some_and(LiveProcess::awaits_activation) {
        return Err("was not running yet");
    }
    Ok(instance)
}
