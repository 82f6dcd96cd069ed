//! Decides what to do with the daemons, by comparing the desired state with the actual one. This is the core of the supervisor, and it does no I/O.
//!
//! An *instance*, such as `worker.user@1`, is one numbered *slot* of a daemon. Each start of its process is a new *generation*.
//!
//! [`Table::step`] takes one fact or command and returns actions. It uses no clock, process or socket, so a test can simulate time.
//! Commands only change the *desired* state, and each step compares it with the actual one. So crashes, stops, scales and restarts can
//! happen in any order without special rules.
//!
//! INVARIANT: at most one live process per instance. `Activate` is never sent before all required daemons are Ready. A state that is not
//! Ready has a reason. Facts of an older generation change nothing. [`Table::check`] asserts these after each step in debug builds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_ctl::words::state_name;
use wk_proto::lifecycle::v1::ActivateReply;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, InstanceName};

use crate::limits::{ABORT_GRACE, FAST_DEADLINE, KILL_GRACE};
use crate::observe::timing::Timing;
use crate::spec::Spec;
use crate::table::backoff::Time;
use crate::table::cause::{Cause, Exit};
use crate::table::operations::Operations;
use crate::table::restarts::Restarts;
use crate::table::shares::Owners;

pub mod backoff;
pub mod cause;
mod command;
mod converge;
mod describe;
mod escalate;
mod exchange;
mod facts;
mod instance;
mod mark;
mod measure;
mod moves;
mod op;
mod operations;
mod phase;
pub mod plan;
mod progress;
mod request;
mod restarts;
mod restore;
mod roll;
mod rollback;
mod shares;
mod surge;
#[cfg(test)]
mod tests;
mod unready;
mod work;

pub use describe::{InstanceView, Overall};
pub(crate) use instance::name_text;
pub use instance::{EndStep, Ending, Instance, LastEnd, Rest, Run, State, Times, severity};
pub use measure::Measure;
pub use op::Op;
pub use operations::Waiting;
pub use request::{End, Kind, Outcome, Refusal, Request};
pub use restore::{Desired, Leaving};
pub use wk_ctl::quiesce::Report;
pub use work::{Progress, Work};

/// Something that happened to one process (generation) of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// Exec succeeded.
    Spawned {
        pid: u32,
        /// Random identity of the process.
        incarnation: u64,
        /// When the fork began.
        began: Time,
        /// Time from fork to the end of exec.
        exec: Duration,
        /// Fingerprint of the configuration that the daemon reads.
        reads: u64,
    },
    /// No process was started.
    SpawnFailed(Cause),
    /// First answer on the health socket.
    HealthUp,
    /// `wk.ready` changed.
    Serving(bool),
    /// Result of a liveness check.
    Alive(Probe),
    /// Result of a probe, an immediate check of a process that may hang.
    Probed(Probe),
    /// The health connection is lost and did not come back.
    HealthLost,
    /// Another process answers on the health socket.
    Identity(String),
    /// The process was stopped (SIGSTOP).
    Halted,
    /// Answer to `Activate`, which describes how the daemon works.
    Means(ActivateReply),
    /// Result of [`Action::Exchange`].
    Exchanged(Exchanged),
    /// Measured work of the process.
    Work(Work),
    /// The starting daemon waits for something outside this machine, which the text names. Empty: it no longer waits.
    Waits(String),
    /// The process has ended, but processes that it had started were still alive and were killed.
    LeftBehind,
    /// The process ended and was reaped; no process of its group is left.
    Exited(Exit),
}

/// Result of [`Action::Exchange`], with a text for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exchanged {
    /// The new program serves the clients.
    Done {
        /// Text that says how many clients stayed connected.
        text: String,
        /// Fingerprint of the configuration that the daemon reads.
        reads: u64,
    },
    /// An exchange is not possible. A new process is needed, and clients have to connect again.
    Restart(String),
    /// The new program failed, and the old one keeps running.
    Failed(String),
}

/// Result of a liveness check, or of a probe, which is several checks in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// One of the checks was answered, or a debugger holds the process.
    Answered,
    /// No answer: the process is stopped (SIGSTOP), and not by the supervisor.
    Stopped,
    /// No answer, although the process runs.
    Silent,
}

/// Action that the engine has to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start this generation; answer with [`Fact::Spawned`] or [`Fact::SpawnFailed`].
    Spawn(InstanceName, u64),
    /// Call `Activate` until it succeeds or the generation ends.
    Activate(InstanceName, u64),
    /// Call `Admit` until it succeeds or the generation ends.
    Admit(InstanceName, u64),
    /// Exchange the program inside the process, which keeps the clients. Answer with [`Fact::Exchanged`].
    Exchange(InstanceName, u64),
    /// Check at once whether the process is alive. Answer with [`Fact::Probed`].
    Probe(InstanceName, u64),
    /// Measure the work of the process. Answer with [`Fact::Work`].
    Look(InstanceName, u64),
    /// Send the signal of this step.
    Signal(InstanceName, u64, EndStep),
    /// Quiesce the node for operation `op`: accept no new work, and finish the accepted work. The answers arrive through [`Table::quiesced`].
    Quiesce {
        op: u64,
        /// Time left.
        deadline: Duration,
    },
    /// Report one line about a running operation.
    OpText {
        op: u64,
        /// Instance that the line is about.
        instance: Option<InstanceName>,
        text: String,
    },
    /// Report the end of an operation.
    OpEnd(u64, Box<End>),
    /// Write a line to the event log.
    Note {
        /// Instance that the line is about.
        instance: InstanceName,
        /// Whether it is a crash or failure.
        bad: bool,
        text: String,
    },
    /// Count a crash.
    Crashed(InstanceName, Cause),
    /// Report that the instance entered a crash loop with this crash.
    Looping(InstanceName, Cause),
    /// Stop the node, because this instance has been in a crash loop for longer than its policy allows.
    Escalate(InstanceName),
    /// Record a measurement.
    Measured(InstanceName, Measure),
    /// Report that an instance entered another state.
    Moved(Box<pb::Event>),
}

/// Desired and actual state of the node.
#[derive(Debug)]
pub struct Table {
    spec: Spec,
    slots: BTreeMap<Daemon, u16>,
    /// Slots according to the configuration. A command may have changed [`Self::slots`].
    configured: BTreeMap<Daemon, u16>,
    stopped: BTreeSet<InstanceName>,
    held: BTreeSet<InstanceName>,
    instances: BTreeMap<InstanceName, Instance>,
    /// Last generation of each removed slot. A slot that comes back continues this count, so that late facts about its old processes are
    /// not applied to new ones.
    gone: BTreeMap<InstanceName, u64>,
    admitted: bool,
    owners: Owners,
    ops: Operations,
    restarts: Restarts,
    timing: Option<Timing>,
    out: Vec<Action>,
}

impl Table {
    /// Creates the table of a node that is down. `epoch`: first epoch of the node table; `seed`: for the jitter of the backoff.
    pub fn new(spec: Spec, slots: BTreeMap<Daemon, u16>, epoch: u64, seed: u64) -> Self {
        let mut table = Self {
            spec,
            configured: slots.clone(),
            slots,
            stopped: BTreeSet::new(),
            held: BTreeSet::new(),
            instances: BTreeMap::new(),
            gone: BTreeMap::new(),
            admitted: false,
            owners: Owners::new(epoch),
            ops: Operations::new(1),
            restarts: Restarts::new(seed),
            timing: None,
            out: Vec::new(),
        };
        table.share_all();
        table.add_slots();
        table.stopped = table.instances.keys().copied().collect();
        table
    }

    fn add_slots(&mut self) {
        for daemon in self.spec.daemons.keys() {
            for slot in 0..self.slots_needed(*daemon) {
                let name = InstanceName { daemon: *daemon, slot };
                self.instances.entry(name).or_insert_with(|| empty_slot(&mut self.gone, name));
            }
        }
    }

    /// Applies one fact about one generation and returns the actions. Facts about other generations are ignored.
    pub fn step(&mut self, now: Time, name: InstanceName, generation: u64, fact: Fact) -> Vec<Action> {
        self.hear(now, name, generation, fact);
        self.tick(now)
    }

    /// Applies one of several facts that arrived together. The next [`Self::tick`] returns the actions for all of them.
    pub fn hear(&mut self, now: Time, name: InstanceName, generation: u64, fact: Fact) {
        if self.instances.get(&name).is_some_and(|i| i.generation == generation) {
            // First report the state that the previous fact caused, because this fact may change the state again.
            self.observe_one(now, name);
            self.fact(now, name, fact);
        }
    }

    /// Returns the actions that are due at `now`.
    pub fn tick(&mut self, now: Time) -> Vec<Action> {
        // This loop terminates. It only repeats after a pass that created an action, ended an operation or changed its phase, and each of
        // these can only happen a finite number of times.
        loop {
            let before = self.out.len();
            self.looks(now);
            self.hurry_late(now);
            self.deadlines(now);
            self.unready(now);
            self.loops(now);
            for daemon in Daemon::ALL {
                self.converge_all(now, daemon);
            }
            self.admit();
            let changed = self.progress(now) | self.shift(now);
            if self.out.len() == before && !changed {
                break;
            }
        }
        self.observe(now);
        debug_assert_eq!(self.check(now), Ok(()));
        std::mem::take(&mut self.out)
    }

    /// Earliest time at which [`Self::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<Time> {
        let runs = self.instances.values().filter_map(|i| match (&i.run, &i.rest) {
            (Some(run), _) => match &run.ending {
                Some(ending) if ending.step == EndStep::Stuck => None,
                Some(ending) => Some(ending.deadline),
                None if self.held.contains(&i.name) => None,
                None => run.start_deadline(self.start_timeout(i.name.daemon)),
            },
            (None, Rest::Backoff { until, .. }) if self.wanted(i.name) && !self.held.contains(&i.name) => Some(*until),
            _ => None,
        });
        let late = self.ops().iter().flat_map(|op| [self.late_at(op), self.next_late(op)]).flatten();
        let others = late
            .chain(self.ops().iter().filter_map(Op::deadline))
            .chain(self.next_look())
            .chain(self.shift_deadline())
            .chain(self.next_unready())
            .chain(self.next_loop());
        runs.chain(others).min()
    }

    fn names(&self) -> Vec<InstanceName> {
        self.instances.keys().copied().collect()
    }

    fn start_timeout(&self, daemon: Daemon) -> Duration {
        self.spec.daemons.get(&daemon).map_or(Duration::MAX, |d| d.start_timeout)
    }

    /// Whether the instance should run.
    pub fn wanted(&self, name: InstanceName) -> bool {
        self.in_slots(name) && !self.stopped.contains(&name)
    }

    fn in_slots(&self, name: InstanceName) -> bool {
        name.slot < self.room(name.daemon)
    }

    /// Number of slots in which the daemon may have processes.
    fn room(&self, daemon: Daemon) -> u16 {
        if self.spec.daemons.contains_key(&daemon) { self.slots_needed(daemon) } else { 0 }
    }

    /// Wanted instances of one daemon.
    fn wanted_of(&self, daemon: Daemon) -> impl Iterator<Item = &Instance> + Clone {
        let slots = self.room(daemon);
        self.of(daemon).filter(move |i| i.name.slot < slots && !self.stopped.contains(&i.name))
    }

    /// Starts to terminate a process, or escalates to a later step, such as SIGKILL after SIGTERM. It never returns to an earlier step, so
    /// a second call does not restart a drain.
    fn end(&mut self, now: Time, name: InstanceName, cause: Option<Cause>, step: EndStep) {
        // An operator has put the instance on hold, perhaps to debug it. A debugger makes every process look hung.
        if cause.is_some() && self.held.contains(&name) {
            return;
        }
        let deadline = now + self.step_time(name, step);
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let generation = instance.generation;
        let Some(run) = instance.run.as_mut() else { return };
        match &mut run.ending {
            Some(ending) if ending.step >= step => return,
            Some(ending) => {
                ending.step = step;
                ending.deadline = deadline;
                if step == EndStep::Kill {
                    self.out.push(Action::Measured(name, Measure::Escalated));
                }
            }
            none => {
                let text = match &cause {
                    Some(cause) => cause.to_string(),
                    None => "stopping".to_owned(),
                };
                *none = Some(Ending { cause, step, deadline, began: now });
                self.note(name, false, text);
            }
        }
        if step != EndStep::Stuck {
            self.out.push(Action::Signal(name, generation, step));
        }
    }

    fn step_time(&self, name: InstanceName, step: EndStep) -> Duration {
        match step {
            EndStep::Term if self.ops.of(name).any(|o| o.request.asked.fast) => FAST_DEADLINE,
            EndStep::Term => self.spec.daemons.get(&name.daemon).map_or(FAST_DEADLINE, |d| d.term_deadline),
            EndStep::Abort => ABORT_GRACE,
            EndStep::Kill | EndStep::Stuck => KILL_GRACE,
        }
    }

    fn note(&mut self, instance: InstanceName, bad: bool, text: String) {
        let told = self.ops.of(instance).map(Op::id);
        self.out.extend(told.map(|op| Action::OpText { op, instance: Some(instance), text: text.clone() }));
        self.out.push(Action::Note { instance, bad, text });
    }

    fn deadlines(&mut self, now: Time) {
        for name in self.names() {
            let timeout = self.start_timeout(name.daemon);
            let Some(run) = self.instances.get(&name).and_then(|i| i.run.as_ref()) else { continue };
            let (step, due) = match &run.ending {
                Some(ending) => (Some(ending.step), ending.deadline <= now && ending.step < EndStep::Stuck),
                None => (None, run.start_deadline(timeout).is_some_and(|d| d <= now)),
            };
            match step {
                _ if !due => {}
                Some(_) if self.lets_finish(now, name) => {}
                Some(step) => self.end(now, name, None, if step < EndStep::Kill { EndStep::Kill } else { EndStep::Stuck }),
                None if self.lets_start(now, name) => {}
                None => {
                    let dumps = self.spec.daemons.get(&name.daemon).is_some_and(|d| d.policy.abort_on_timeout);
                    self.end(now, name, Some(Cause::StartTimeout), if dumps { EndStep::Abort } else { EndStep::Term });
                }
            }
        }
    }

    /// Checks the invariants, which must hold after each step.
    pub fn check(&self, now: Time) -> Result<(), String> {
        for instance in self.instances.values() {
            let name = instance.name;
            if instance.run.is_some() && !matches!(instance.rest, Rest::Idle) {
                return Err(format!("{name} has a process and waits for another"));
            }
            if let Some(run) = &instance.run {
                if run.times.ready.is_some() && run.times.activate.is_none() {
                    return Err(format!("{name} is ready before it was activated"));
                }
                if run.admitted && !self.admitted {
                    return Err(format!("{name} was admitted before the node"));
                }
            }
            let view = self.view(now, name).ok_or("an instance without a view")?;
            if view.state != State::Ready && view.why.is_empty() {
                return Err(format!("{name} is {} without a reason", state_name(view.state.into())));
            }
        }
        Ok(())
    }
}

/// Creates a slot. If the slot existed before, its generation numbers continue.
fn empty_slot(gone: &mut BTreeMap<InstanceName, u64>, name: InstanceName) -> Instance {
    Instance { generation: gone.remove(&name).unwrap_or_default(), ..Instance::new(name) }
}
