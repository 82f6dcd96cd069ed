//! Runs rolling restarts (*rolls*), which replace a few processes at a time, and changes the number of slots of a pool.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_types::{Exit, InstanceName};

use super::op::Op;
use super::phase::{Phase, Replacement, Roll, Surge};
use super::{Action, InactiveState, Instance, LastExit, OpKind, ProcessTable, Request};
use crate::process_table::backoff::Time;

impl ProcessTable {
    pub(super) fn new_roll(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> Roll {
        let (batch_size, canary, min_ready, surge, failure_exit) = match request.kind {
            OpKind::Roll => (
                request.batch_size(),
                request.params.canary,
                request.min_ready(),
                request.params.surge,
                Exit::RollStopped,
            ),
            _ => (1, 0, Duration::ZERO, 0, Exit::Incomplete),
        };
        Roll {
            queue: self.replacement_order(targets, request).into(),
            in_progress: Vec::new(),
            started_count: 0,
            done: Vec::new(),
            skipped: Vec::new(),
            batch_size,
            canary,
            min_ready,
            surge: Surge::new(surge),
            failure_exit,
            deadline: None,
        }
    }

    /// Reason to skip an instance.
    fn skip_reason(&self, name: InstanceName) -> Option<&'static str> {
        let instance = match self.instances.get(&name) {
            Some(instance) if self.is_wanted(name) && name.slot < self.slots(name.daemon) => instance,
            _ => return Some("was stopped"),
        };
        if self.on_hold.contains(&name) {
            return Some("is held");
        }
        // A process that is not activated yet is not replaced. Its start continues.
        if instance.process.as_ref().is_some_and(|p| p.times.activate.is_none() && p.termination.is_none()) {
            return Some("was not running yet");
        }
        None
    }

    /// Whether the instance is wanted, by the configuration or as an added slot of this roll. False if it only runs
    /// until its work has moved to other slots.
    fn is_active_slot(&self, name: InstanceName) -> bool {
        self.is_wanted(name) && name.slot < self.active_slots(name.daemon)
    }

    pub(super) fn advance_roll(&mut self, now: Time, op: &Op, mut roll: Roll) -> bool {
        let before = roll.clone();
        roll.deadline = None;
        if let Err((name, text)) = self.verify_replacements(now, op, &mut roll) {
            return self.fail_roll(op, &roll, name, &text);
        }
        if let Some((name, text)) = self.surge_failure(&roll) {
            return self.fail_roll(op, &roll, name, &text);
        }
        self.advance_surge(op, &mut roll);
        self.begin_replacements(now, op, &mut roll);
        if roll.in_progress.is_empty() && roll.surge.is_finished() && (roll.queue.is_empty() || roll.is_canary_done()) {
            self.finish_op(op.id, Exit::Success, summary_text(&roll, op.request.kind));
            return true;
        }
        let changed = Roll { deadline: None, ..before } != Roll { deadline: None, ..roll.clone() };
        self.set_phase(op.id, Phase::Roll(roll));
        self.add_slots();
        changed
    }

    /// Checks the new processes of this roll, beginning with those in added slots. Returns the first failure with its
    /// reason.
    fn verify_replacements(&mut self, now: Time, op: &Op, roll: &mut Roll) -> Result<(), (InstanceName, String)> {
        let added = std::mem::take(&mut roll.surge.unverified).into_iter().map(|replacement| (replacement, true));
        let replacements: Vec<(Replacement, bool)> = added
            .chain(std::mem::take(&mut roll.in_progress).into_iter().map(|replacement| (replacement, false)))
            .collect();
        for (replacement, added) in replacements {
            let replacement = self
                .instances
                .get(&replacement.name)
                .map_or(replacement, |instance| instance.adjust_for_reexec(replacement));
            match self.verify_replacement(now, replacement, roll) {
                Verdict::Failed(text) => return Err((replacement.name, text)),
                Verdict::Verified if added => {
                    let text = "verified, takes its buckets".into();
                    self.actions.push(Action::OpVerified { op: op.id, instance: replacement.name, text });
                }
                Verdict::Verified => {
                    let text = format!("proved ({} of {})", roll.done.len() + 1, op.targets.len());
                    self.actions.push(Action::OpVerified { op: op.id, instance: replacement.name, text });
                    roll.done.push(replacement.name);
                }
                Verdict::Skipped(_) if added => {}
                Verdict::Skipped(text) => roll.skipped.push(format!("{} {text}", replacement.name)),
                Verdict::Pending(until) => {
                    roll.deadline = roll.deadline.into_iter().chain(until).min();
                    let pending = if added { &mut roll.surge.unverified } else { &mut roll.in_progress };
                    pending.push(replacement);
                }
            }
        }
        Ok(())
    }

    fn begin_replacements(&mut self, now: Time, op: &Op, roll: &mut Roll) {
        while let Some(next) = roll.queue.front().copied() {
            let is_batch_full = roll.in_progress.len() >= roll.batch_size;
            // Instances of different daemons are never replaced at the same time.
            let is_other_daemon = roll.in_progress.first().is_some_and(|r| r.name.daemon != next.daemon);
            let has_capacity = self.can_replace(roll, next);
            if roll.is_canary_done()
                || is_batch_full
                || is_other_daemon
                || !has_capacity
                || self.instances.get(&next).is_some_and(|i| matches!(i.inactive_state, InactiveState::Spawning))
            {
                break;
            }
            roll.queue.pop_front();
            if let Some(reason) = self.skip_reason(next) {
                self.emit_op_text(op.id, Some(next), format!("skipped: it {reason}"));
                roll.skipped.push(format!("{next} {reason}"));
                continue;
            }
            let Some(instance) = self.instances.get_mut(&next) else { continue };
            instance.reset_backoff();
            roll.in_progress.push(Replacement { name: next, old_generation: instance.generation });
            roll.started_count += 1;
            let needs_capacity = roll.surge.count > 0 && self.instances.get(&next).is_some_and(Instance::is_ready);
            self.replace_instance(now, op, next);
            debug_assert!(
                !needs_capacity || self.ready_slots(next.daemon) >= usize::from(self.slots(next.daemon)),
                "{next} would be missed"
            );
        }
    }

    fn verify_replacement(&self, now: Time, replacement: Replacement, roll: &Roll) -> Verdict {
        let instance = match self.instances.get(&replacement.name) {
            Some(instance) if self.is_active_slot(replacement.name) => instance,
            _ => return Verdict::Skipped("was stopped"),
        };
        if self.on_hold.contains(&replacement.name) && instance.process.is_none() {
            return Verdict::Skipped("is held");
        }
        if instance.generation <= replacement.old_generation {
            return instance
                .reexec_failure()
                .map_or(Verdict::Pending(None), |reason| Verdict::Failed(reason.to_owned()));
        }
        // The new process has died: the instance waits for a restart, or was already restarted.
        if matches!(
            instance.inactive_state,
            InactiveState::Backoff { .. } | InactiveState::Failed(_) | InactiveState::Exited
        ) || instance.generation > replacement.old_generation + 1
        {
            return Verdict::Failed(self.failure_reason(replacement.name).unwrap_or_else(|| self.crash_text(instance)));
        }
        if let Some(text) = self.failure_reason(replacement.name) {
            return Verdict::Failed(text);
        }
        match instance.ready_since().map(|at| at + roll.min_ready) {
            Some(verified_at) if verified_at <= now => Verdict::Verified,
            verified_at => Verdict::Pending(verified_at),
        }
    }

    fn crash_text(&self, instance: &Instance) -> String {
        match &instance.inactive_state {
            InactiveState::Backoff { cause, .. } => instance.cause_text(cause),
            _ => instance.last_exit.as_ref().map_or_else(|| "it crashed".to_owned(), LastExit::text),
        }
    }

    fn fail_roll(&mut self, op: &Op, roll: &Roll, name: InstanceName, text: &str) -> bool {
        if let Some(op) = self.ops.get_mut(op.id) {
            op.result.failed = vec![name];
        }
        let remaining: Vec<String> = roll.queue.iter().map(ToString::to_string).collect();
        let remainder_text = if remaining.is_empty() {
            "nothing was left to do after it".to_owned()
        } else {
            let list = remaining.join(" ");
            // If an added slot failed, leave it out of the suggested command, because the slot is removed anyway.
            let retry_names = if self.is_surge_slot(roll, name) { list.clone() } else { format!("{name} {list}") };
            format!(
                "left as they were: {list}; to continue: wkctl {} {retry_names}{}",
                op.request.kind.name(),
                surge_option(roll)
            )
        };
        self.finish_op(
            op.id,
            roll.failure_exit,
            format!("{name} failed: {text}; {remainder_text}{}", self.surge_cleanup_text(roll)),
        );
        true
    }

    pub(super) fn advance_scale(&mut self, op: &Op) -> bool {
        let OpKind::Scale(daemon, _) = op.request.kind else { return false };
        let added = op.targets.iter().filter(|n| self.is_wanted(**n));
        if let Some((name, text)) = added.clone().find_map(|n| self.failure_reason(*n).map(|f| (*n, f))) {
            if let Some(op) = self.ops.get_mut(op.id) {
                op.result.failed = vec![name];
            }
            self.finish_op(op.id, Exit::Incomplete, format!("{name} failed: {text}"));
            return true;
        }
        let added_ready =
            added.clone().all(|n| self.on_hold.contains(n) || self.instances.get(n).is_some_and(Instance::is_ready));
        let mut removed = self.instances.values().filter(|i| i.name.daemon == daemon && !self.has_slot(i.name));
        let removed_gone = removed.clone().next().is_none();
        // If the pool is stopped, its buckets move after its next start.
        let is_pool_stopped =
            self.instances.values().filter(|i| i.name.daemon == daemon).all(|i| self.stopped.contains(&i.name));
        if added_ready
            && (is_pool_stopped || self.is_ownership_settled(daemon))
            && (removed_gone || removed.all(|i| self.is_stuck(i.name)))
        {
            let slots = self.slots(daemon);
            let (exit, text) =
                if removed_gone { (Exit::Success, "") } else { (Exit::Bug, "; one of the old ones cannot be killed") };
            self.finish_op(op.id, exit, wk_ctl::names::pool_size_message(daemon, slots) + text);
            return true;
        }
        false
    }
}

/// Result of one replacement.
enum Verdict {
    Verified,
    Failed(String),
    Skipped(&'static str),
    Pending(Option<Time>),
}

fn summary_text(roll: &Roll, kind: OpKind) -> String {
    let skipped = if roll.skipped.is_empty() { String::new() } else { format!("; {}", roll.skipped.join("; ")) };
    let count = roll.done.len();
    let verb = if kind == OpKind::Roll { "rolled" } else { "restarted" };
    if roll.queue.is_empty() {
        return format!("{verb} {count}{skipped}");
    }
    let remaining: Vec<String> = roll.queue.iter().map(ToString::to_string).collect();
    format!("canary: rolled {count}{skipped}; to continue: wkctl roll {}{}", remaining.join(" "), surge_option(roll))
}

/// The `--surge` option for the command that continues this roll.
fn surge_option(roll: &Roll) -> String {
    if roll.surge.count == 0 { String::new() } else { format!(" --surge {}", roll.surge.count) }
}
