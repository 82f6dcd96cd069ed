//! Runs rolling restarts (*rolls*), which replace a few processes at a time, and changes the number of slots of a pool.

use std::collections::BTreeSet;
use std::time::Duration;

use wk_types::{Exit, InstanceName};

use super::op::Op;
use super::phase::{Phase, Roll, Surge, Turn};
use super::{Instance, Kind, LastEnd, Request, Rest, Table};
use crate::table::backoff::Time;

impl Table {
    pub(super) fn plan_roll(&self, request: &Request, targets: &BTreeSet<InstanceName>) -> Roll {
        let (at_once, canary, min_ready, surge, failure) = match request.kind {
            Kind::Roll => (request.at_once(), request.asked.canary, request.min_ready(), request.asked.surge, Exit::RollStopped),
            _ => (1, 0, Duration::ZERO, 0, Exit::Incomplete),
        };
        Roll {
            queue: self.turn_order(targets, surge).into(),
            current: Vec::new(),
            taken: 0,
            done: Vec::new(),
            skipped: Vec::new(),
            at_once,
            canary,
            min_ready,
            surge: Surge::new(surge),
            failure,
            deadline: None,
        }
    }

    /// Reason to skip an instance.
    fn skips(&self, name: InstanceName) -> Option<&'static str> {
        let instance = self.instances.get(&name).filter(|_| self.wanted(name) && name.slot < self.slots(name.daemon));
        let Some(instance) = instance else { return Some("is not wanted any more") };
        if self.held.contains(&name) {
            return Some("is held");
        }
        // A process that is not activated yet is not replaced. Its start continues.
        instance.run.as_ref().is_some_and(|r| r.times.activate.is_none() && r.ending.is_none()).then_some("was not running yet")
    }

    /// Whether the instance is wanted, by the configuration or as an added slot of this roll. False if it only runs until its work has
    /// moved to other slots.
    fn stays(&self, name: InstanceName) -> bool {
        self.wanted(name) && name.slot < self.in_use(name.daemon)
    }

    pub(super) fn progress_roll(&mut self, now: Time, op: &Op, mut roll: Roll) -> bool {
        let before = roll.clone();
        roll.deadline = None;
        if let Err((name, text)) = self.judge_all(now, op, &mut roll) {
            return self.fail_roll(op, &roll, name, &text);
        }
        if let Some((name, text)) = self.surge_failure(&roll) {
            return self.fail_roll(op, &roll, name, &text);
        }
        self.lift(op, &mut roll);
        self.take_turns(now, op, &mut roll);
        if roll.current.is_empty() && roll.surge.is_over() && (roll.queue.is_empty() || roll.paused()) {
            self.close_op(op.id, Exit::Done, finished(&roll, op.request.kind));
            return true;
        }
        let changed = Roll { deadline: None, ..before } != Roll { deadline: None, ..roll.clone() };
        self.set_phase(op.id, Phase::Roll(roll));
        self.add_slots();
        changed
    }

    /// Checks the new processes of this roll, beginning with those in added slots. Returns the first failure with its reason.
    fn judge_all(&mut self, now: Time, op: &Op, roll: &mut Roll) -> Result<(), (InstanceName, String)> {
        let added = std::mem::take(&mut roll.surge.proving).into_iter().map(|turn| (turn, true));
        let turns: Vec<(Turn, bool)> = added.chain(std::mem::take(&mut roll.current).into_iter().map(|turn| (turn, false))).collect();
        for (turn, added) in turns {
            let turn = self.instances.get(&turn.name).map_or(turn, |instance| instance.counted(turn));
            match self.judge(now, turn, roll) {
                Verdict::Bad(text) => return Err((turn.name, text)),
                Verdict::Good if added => self.op_text(op.id, Some(turn.name), "proved, takes its share".into()),
                Verdict::Good => {
                    self.op_text(op.id, Some(turn.name), format!("proved ({} of {})", roll.done.len() + 1, op.targets.len()));
                    roll.done.push(turn.name);
                }
                Verdict::Away(_) if added => {}
                Verdict::Away(text) => roll.skipped.push(format!("{} {text}", turn.name)),
                Verdict::Wait(until) => {
                    roll.deadline = roll.deadline.into_iter().chain(until).min();
                    let kept = if added { &mut roll.surge.proving } else { &mut roll.current };
                    kept.push(turn);
                }
            }
        }
        Ok(())
    }

    fn take_turns(&mut self, now: Time, op: &Op, roll: &mut Roll) {
        while let Some(next) = roll.queue.front().copied() {
            let full = roll.current.len() >= roll.at_once;
            // Instances of different daemons are never replaced at the same time.
            let other = roll.current.first().is_some_and(|t| t.name.daemon != next.daemon);
            let room = self.spares(roll, next);
            if roll.paused() || full || other || !room || self.instances.get(&next).is_some_and(|i| matches!(i.rest, Rest::Spawning)) {
                break;
            }
            roll.queue.pop_front();
            if let Some(reason) = self.skips(next) {
                self.op_text(op.id, Some(next), format!("passed over: it {reason}"));
                roll.skipped.push(format!("{next} {reason}"));
                continue;
            }
            let Some(instance) = self.instances.get_mut(&next) else { continue };
            instance.clear();
            roll.current.push(Turn { name: next, old: instance.generation });
            roll.taken += 1;
            let missed = roll.surge.count > 0 && self.instances.get(&next).is_some_and(Instance::ready);
            self.replace(now, op, next);
            debug_assert!(!missed || self.ready_slots(next.daemon) >= usize::from(self.slots(next.daemon)), "{next} would be missed");
        }
    }

    fn judge(&self, now: Time, turn: Turn, roll: &Roll) -> Verdict {
        let Some(instance) = self.instances.get(&turn.name).filter(|_| self.stays(turn.name)) else {
            return Verdict::Away("is not wanted any more");
        };
        if self.held.contains(&turn.name) && instance.run.is_none() {
            return Verdict::Away("is held");
        }
        if instance.generation <= turn.old {
            return instance.not_exchanged().map_or(Verdict::Wait(None), |why| Verdict::Bad(why.to_owned()));
        }
        // The new process has died: the instance waits for a restart, or was already restarted.
        if matches!(instance.rest, Rest::Backoff { .. } | Rest::Failed(_) | Rest::Exited) || instance.generation > turn.old + 1 {
            return Verdict::Bad(self.failure(turn.name).unwrap_or_else(|| self.last_words(instance)));
        }
        if let Some(text) = self.failure(turn.name) {
            return Verdict::Bad(text);
        }
        match instance.ready_since().map(|at| at + roll.min_ready) {
            Some(proved) if proved <= now => Verdict::Good,
            proved => Verdict::Wait(proved),
        }
    }

    fn last_words(&self, instance: &Instance) -> String {
        match &instance.rest {
            Rest::Backoff { cause, .. } => instance.cause_text(cause),
            _ => instance.last_end.as_ref().map_or_else(|| "it crashed".to_owned(), LastEnd::text),
        }
    }

    fn fail_roll(&mut self, op: &Op, roll: &Roll, name: InstanceName, text: &str) -> bool {
        if let Some(op) = self.ops.get_mut(op.id) {
            op.end.failed = vec![name];
        }
        let left: Vec<String> = roll.queue.iter().map(ToString::to_string).collect();
        let rest = if left.is_empty() {
            "nothing was left to do after it".to_owned()
        } else {
            let list = left.join(" ");
            // If an added slot failed, leave it out of the suggested command, because the slot is removed anyway.
            let again = if self.adds(roll, name) { list.clone() } else { format!("{name} {list}") };
            format!("left as they were: {list}; to go on: wkctl {} {again}{}", op.request.kind.name(), surge_option(roll))
        };
        self.close_op(op.id, roll.failure, format!("{name} failed: {text}; {rest}{}", self.surge_rest(roll)));
        true
    }

    pub(super) fn progress_scale(&mut self, op: &Op) -> bool {
        let Kind::Scale(daemon, _) = op.request.kind else { return false };
        let added = op.targets.iter().filter(|n| self.wanted(**n));
        if let Some((name, text)) = added.clone().find_map(|n| self.failure(*n).map(|f| (*n, f))) {
            if let Some(op) = self.ops.get_mut(op.id) {
                op.end.failed = vec![name];
            }
            self.close_op(op.id, Exit::Incomplete, format!("{name} failed: {text}"));
            return true;
        }
        let up = added.clone().all(|n| self.held.contains(n) || self.instances.get(n).is_some_and(Instance::ready));
        let mut leaving = self.instances.values().filter(|i| i.name.daemon == daemon && !self.in_slots(i.name));
        let down = leaving.clone().next().is_none();
        // If the pool is stopped, its buckets move after its next start.
        let idle = self.instances.values().filter(|i| i.name.daemon == daemon).all(|i| self.stopped.contains(&i.name));
        if up && (idle || self.share_settled(daemon)) && (down || leaving.all(|i| self.stuck(i.name))) {
            let slots = self.slots(daemon);
            let (exit, text) = if down { (Exit::Done, "") } else { (Exit::Bug, "; one of the old ones cannot be killed") };
            self.close_op(op.id, exit, wk_ctl::names::pool_size(daemon, slots) + text);
            return true;
        }
        false
    }
}

/// Result of one replacement.
enum Verdict {
    Good,
    Bad(String),
    Away(&'static str),
    Wait(Option<Time>),
}

fn finished(roll: &Roll, kind: Kind) -> String {
    let skipped = if roll.skipped.is_empty() { String::new() } else { format!("; {}", roll.skipped.join("; ")) };
    let count = roll.done.len();
    let word = if kind == Kind::Roll { "rolled" } else { "restarted" };
    if roll.queue.is_empty() {
        return format!("{word} {count}{skipped}");
    }
    let left: Vec<String> = roll.queue.iter().map(ToString::to_string).collect();
    format!("canary: rolled {count}{skipped}; to go on: wkctl roll {}{}", left.join(" "), surge_option(roll))
}

/// The `--surge` option for the command that continues this roll.
fn surge_option(roll: &Roll) -> String {
    if roll.surge.count == 0 { String::new() } else { format!(" --surge {}", roll.surge.count) }
}
