//! Turns commands into operations: resolves names, handles conflicts, refuses invalid requests.
//!
//! An operation locks the daemons that it changes. A request that needs a locked daemon waits in one bounded queue, in the order of
//! arrival. Exceptions: an identical request joins the running operation. A stop cancels conflicting starts, rolling restarts (*rolls*) and
//! pool resizes (*scales*), and a cancelled start is rolled back. A scale and a roll of one pool run together, since both only change the
//! desired state. A later scale of a pool replaces an earlier one.

use std::collections::BTreeSet;

use wk_ctl::names;
use wk_types::{Daemon, Exit, InstanceName};

use super::phase::Phase;
use super::{Action, End, Instance, Kind, Refusal, Request, Table, Waiting};
use crate::limits::{OPS_WAITING_MAX, SLOTS_MAX};
use crate::table::backoff::Time;

impl Refusal {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }
}

impl Table {
    /// Starts an operation, queues it behind conflicting ones, or joins an identical one. Returns its number.
    ///
    /// # Errors
    /// Unknown names (exit code 4), misuse (64), a conflicting operation (75).
    pub fn begin(&mut self, now: Time, request: Request) -> Result<u64, Refusal> {
        if request.kind == Kind::Stop {
            self.outlive_waiting(&request);
        }
        if let Some(id) = self.join(now, &request) {
            return Ok(id);
        }
        let targets = self.validate(&request)?;
        let full_stop = request.kind == Kind::Stop && request.full();
        let locks = request.locks(&targets);
        if full_stop {
            self.clear_the_way();
        } else if let Some((other, kind)) = self.clear_conflicts(now, &request, &locks) {
            return self.wait(request, locks, other, kind);
        }
        let id = self.ops.take_id();
        self.open(now, id, request, targets);
        Ok(id)
    }

    /// Checks a request, and returns the instances that it would change.
    pub(super) fn validate(&self, request: &Request) -> Result<BTreeSet<InstanceName>, Refusal> {
        let targets = self.resolve(&request.asked.names)?;
        match request.kind {
            Kind::Start => Ok(self.start_targets(&targets)),
            Kind::Stop => self.stop_targets(request, targets),
            Kind::Restart if request.restarts_together() && !request.full() => {
                if let Some(name) = targets.iter().find(|n| !self.wanted(**n)) {
                    return Err(Refusal::new(Exit::Usage, format!("{name} is not running; use start")));
                }
                self.stop_targets(request, targets)
            }
            Kind::Restart | Kind::Roll => match targets.iter().find(|n| !self.wanted(**n) && !request.full()) {
                Some(name) => Err(Refusal::new(Exit::Usage, format!("{name} is not running; use start"))),
                None if request.full() && request.kind == Kind::Roll => {
                    let running = targets.into_iter().filter(|n| self.wanted(*n)).collect();
                    self.check_surge(request, &running).map(|()| running)
                }
                None if request.kind == Kind::Restart && !request.full() && targets.iter().all(|n| self.held.contains(n)) => {
                    let names = targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
                    Err(Refusal::new(Exit::Usage, format!("nothing was restarted, {names} is held; `wkctl unhold {names}` first")))
                }
                None => self.check_surge(request, &targets).map(|()| targets),
            },
            Kind::Scale(daemon, slots) => self.check_scale(daemon, slots).map(|()| BTreeSet::new()),
        }
    }

    fn open(&mut self, now: Time, id: u64, request: Request, targets: BTreeSet<InstanceName>) {
        let ran = self.ran_before(&request, &targets);
        let targets = match request.kind {
            Kind::Start => {
                self.want(&request, &targets);
                targets
            }
            Kind::Stop | Kind::Restart if request.full() => {
                self.held.clear();
                targets
            }
            Kind::Scale(daemon, slots) => self.rescale(daemon, slots),
            _ => targets,
        };
        self.open_op(now, id, request, targets, ran);
    }

    /// Turns names into instances. A name can be a daemon, `worker` for all pools, or an instance.
    ///
    /// # Errors
    /// The first unknown name.
    pub fn resolve(&self, names: &[String]) -> Result<BTreeSet<InstanceName>, Refusal> {
        if names.is_empty() {
            return Ok(self.instances.keys().copied().collect());
        }
        let mut found = BTreeSet::<InstanceName>::new();
        for name in names {
            let before = found.len();
            found.extend(self.instances.keys().filter(|i| names::means(name, &i.to_string())));
            if found.len() == before && !found.iter().any(|i| names::means(name, &i.to_string())) {
                return Err(Refusal::new(Exit::Unknown, names::unknown(name, &names::known(self.instances.keys().copied()))));
            }
        }
        Ok(found)
    }

    /// Joins an existing operation that has the same idempotency key, or that is an identical start, stop or scale. A repeated stop can
    /// shorten the deadlines.
    fn join(&mut self, now: Time, request: &Request) -> Option<u64> {
        let same = |other: &Request| {
            let (new, old) = (&request.asked, &other.asked);
            let keyed = !new.idempotency_key.is_empty() && old.idempotency_key == new.idempotency_key;
            let alike = other.kind == request.kind && old.names == new.names && !matches!(request.kind, Kind::Restart | Kind::Roll);
            keyed || alike
        };
        if let Some(waiting) = self.ops.waiting().iter().find(|w| same(&w.request)) {
            return Some(waiting.id);
        }
        let found = self
            .ops
            .running()
            .iter()
            .find(|o| same(&o.request) && !matches!(o.phase, Phase::Failing { .. } | Phase::Rollback))
            .map(|o| (o.id, o.kind()));
        if let Some((id, Kind::Stop)) = found {
            self.hurry(now, id, &request.asked);
        }
        found.map(|(id, _)| id)
    }

    /// Ends all running and waiting operations, because a stop of the whole node replaces them.
    fn clear_the_way(&mut self) {
        for op in self.ops.running().to_vec() {
            if let Phase::Failing { rollback, .. } = op.phase {
                self.report_failures(&op, rollback);
            }
        }
        for op in self.ops.running().to_vec() {
            match op.phase {
                Phase::Rollback => self.close_op(op.id, op.end.exit, op.end.message.clone()),
                _ => self.close_op(op.id, Exit::Cancelled, "cancelled by stop".into()),
            }
        }
        self.withdraw(|_| true);
    }

    /// Removes waiting requests that would start the daemons that this request stops, so that the latest command wins.
    fn outlive_waiting(&mut self, stop: &Request) {
        let Ok(targets) = self.resolve(&stop.asked.names) else { return };
        let locks = stop.locks(&targets);
        self.withdraw(|w| w.request.kind != Kind::Stop && !w.locks.is_disjoint(&locks));
    }

    /// Ends waiting requests because of a stop.
    fn withdraw(&mut self, which: impl Fn(&Waiting) -> bool) {
        for waiting in self.ops.withdraw(which) {
            self.never_begun(waiting.id, Exit::Cancelled, "cancelled by stop".into());
        }
    }

    fn never_begun(&mut self, id: u64, exit: Exit, message: String) {
        let end = End { exit, message, timing: None, stops: Vec::new(), report: None, failed: Vec::new() };
        self.out.push(Action::OpEnd(id, Box::new(end)));
    }

    /// Cancels the operations that this request overrides. Returns a conflicting operation that remains, if there is one.
    fn clear_conflicts(&mut self, now: Time, request: &Request, locks: &BTreeSet<Daemon>) -> Option<(u64, Kind)> {
        for op in self.ops.running().to_vec() {
            if op.locks().is_disjoint(locks) {
                continue;
            }
            match (request.kind, op.kind()) {
                (Kind::Stop, Kind::Start | Kind::Restart | Kind::Roll | Kind::Scale(..)) => {
                    // If the cancel is refused, the operation is already taking the daemons down, so the request waits for it.
                    drop(self.cancel(now, op.id, "stop"));
                }
                (Kind::Scale(new, _), Kind::Scale(old, _)) if new == old => {
                    self.close_op(op.id, Exit::Cancelled, "superseded by a later scale".into());
                }
                _ => {}
            }
        }
        self.ops.in_the_way(request.kind, locks)
    }

    fn wait(&mut self, request: Request, locks: BTreeSet<Daemon>, other: u64, kind: Kind) -> Result<u64, Refusal> {
        let text = format!("operation {other} ({}) is under way", kind.name());
        if request.asked.no_wait {
            return Err(Refusal::new(Exit::Temporary, format!("{text}, try later")));
        }
        if self.ops.waiting().len() >= OPS_WAITING_MAX {
            return Err(Refusal::new(Exit::Temporary, format!("{text} and {OPS_WAITING_MAX} others wait, try later")));
        }
        let id = self.ops.wait(request, locks);
        self.op_text(id, None, format!("waits: {text}"));
        Ok(id)
    }

    /// Starts requests that waited for an operation that has ended. Returns whether any was started.
    pub(super) fn begin_waiting(&mut self, now: Time) -> bool {
        let Some(next) = self.ops.take_free() else { return false };
        match self.validate(&next.request) {
            Ok(targets) => self.open(now, next.id, next.request, targets),
            Err(refusal) => self.never_begun(next.id, refusal.exit, refusal.message),
        }
        true
    }

    /// Cancels an operation and undoes it as far as possible. Returns a text that says what happens now.
    ///
    /// # Errors
    /// The operation does not exist (exit code 4) or cannot be cancelled any more (64).
    pub fn cancel(&mut self, now: Time, id: u64, by: &str) -> Result<String, Refusal> {
        let message = format!("cancelled by {by}");
        if !self.ops.withdraw(|w| w.id == id).is_empty() {
            self.never_begun(id, Exit::Cancelled, message);
            return Ok("it had not begun".into());
        }
        let Some(op) = self.ops.get(id).cloned() else {
            return Err(Refusal::new(Exit::Unknown, format!("operation {id} is not under way")));
        };
        match op.phase {
            Phase::Start { .. } if op.request.asked.no_rollback => {
                self.close_op(id, Exit::Cancelled, message);
                Ok("what was started is left as it is".into())
            }
            Phase::Start { .. } => {
                self.roll_back(&op, Exit::Cancelled, message);
                Ok("what it started goes down again".into())
            }
            Phase::Failing { rollback, .. } => {
                self.report_failures(&op, rollback);
                Ok("it had failed already".into())
            }
            Phase::Roll(_) | Phase::Scale => {
                self.close_op(id, Exit::Cancelled, format!("{message}; what was begun is finished, the rest is left as it is"));
                Ok("what was begun is finished, the rest is left as it is".into())
            }
            Phase::Rollback => Err(Refusal::new(Exit::Usage, format!("operation {id} is being rolled back already"))),
            Phase::Quiesce { .. } | Phase::Drain { .. } => {
                Err(Refusal::new(Exit::Usage, format!("operation {id} is already stopping processes; `wkctl start` brings them back")))
            }
        }
        .inspect(|_| tracing::debug!(?now, id, by, "operation cancelled"))
    }

    /// Instances to start: the named ones, and stopped ones that they require. Instances that are ready stay as they are.
    fn start_targets(&self, named: &BTreeSet<InstanceName>) -> BTreeSet<InstanceName> {
        let needed = |name: &InstanceName| named.iter().any(|n| self.spec.depends(n.daemon, name.daemon));
        let part = |n: &&InstanceName| named.contains(n) || (needed(n) && self.stopped.contains(n));
        let done = |n: &&InstanceName| self.wanted(**n) && self.instances.get(n).is_some_and(Instance::ready);
        self.instances.keys().filter(part).filter(|n| !done(n)).copied().collect()
    }

    fn want(&mut self, request: &Request, targets: &BTreeSet<InstanceName>) {
        // A start of a running instance resets its crash history, because the operator has taken note of the crashes.
        let named = self.resolve(&request.asked.names).unwrap_or_default();
        for instance in self.instances.values_mut().filter(|i| named.contains(&i.name) && i.ready()) {
            instance.clear();
        }
        for name in targets {
            self.stopped.remove(name);
            self.held.remove(name);
            if let Some(instance) = self.instances.get_mut(name) {
                instance.clear();
            }
        }
    }

    fn stop_targets(&self, request: &Request, mut targets: BTreeSet<InstanceName>) -> Result<BTreeSet<InstanceName>, Refusal> {
        if request.full() {
            return Ok(targets);
        }
        if let Some(name) = targets.iter().find(|n| self.held.contains(n)) {
            return Err(Refusal::new(Exit::Usage, format!("{name} is held; `wkctl unhold {name}` first")));
        }
        let whole = |daemon: Daemon| self.instances.keys().filter(|n| n.daemon == daemon && self.wanted(**n)).all(|n| targets.contains(n));
        let gone: Vec<Daemon> = self.spec.daemons.keys().copied().filter(|d| targets.iter().any(|n| n.daemon == *d) && whole(*d)).collect();
        let left: Vec<InstanceName> = self
            .instances
            .keys()
            .filter(|n| self.wanted(**n) && !targets.contains(n) && gone.iter().any(|d| self.spec.depends(n.daemon, *d)))
            .copied()
            .collect();
        if !left.is_empty() && !request.asked.cascade && !request.asked.force_alone {
            let list: Vec<String> = left.iter().map(ToString::to_string).collect();
            let text = format!("{} need it; --cascade stops them first, --force-alone leaves them running", list.join(", "));
            return Err(Refusal::new(Exit::Usage, text));
        }
        if request.asked.cascade {
            targets.extend(left);
        }
        Ok(targets)
    }

    fn check_scale(&self, daemon: Daemon, slots: u16) -> Result<(), Refusal> {
        if !matches!(daemon, Daemon::Worker(_)) {
            return Err(Refusal::new(Exit::Usage, names::no_pool(daemon.name())));
        }
        if !(1..=SLOTS_MAX).contains(&slots) {
            return Err(Refusal::new(Exit::Usage, names::size_out_of_range(daemon)));
        }
        if let Some(name) = self.held.iter().find(|n| n.daemon == daemon && n.slot >= slots) {
            return Err(Refusal::new(Exit::Usage, format!("{name} is held; `wkctl unhold {name}` first")));
        }
        Ok(())
    }

    /// Changes the number of wanted slots. Returns the new instances. They get their part of the pool's work when they are ready ([`super::shares`]).
    pub(super) fn rescale(&mut self, daemon: Daemon, slots: u16) -> BTreeSet<InstanceName> {
        let down = self.instances.keys().filter(|n| n.daemon == daemon).all(|n| self.stopped.contains(n));
        self.slots.insert(daemon, slots);
        let before: BTreeSet<InstanceName> = self.instances.keys().copied().collect();
        self.add_slots();
        let added: BTreeSet<InstanceName> = self.instances.keys().filter(|n| !before.contains(n)).copied().collect();
        if down {
            self.stopped.extend(added.iter().copied());
        }
        added
    }
}
