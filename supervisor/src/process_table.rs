//! Decides what to do with the daemons, by comparing the desired state with the actual one. This is the core of the
//! supervisor, and it does no I/O.
//!
//! An *instance*, such as `worker.user@1`, is one numbered *slot* of a daemon. Each start of its process is a new
//! *generation*.
//!
//! [`ProcessTable::step`] takes one process event or command and returns actions. It uses no clock, process or socket,
//! so a test can simulate time. Commands only change the *desired* state, and each step compares it with the actual
//! one. So crashes, stops, scales and restarts can happen in any order without special rules.
//!
//! INVARIANT: at most one live process per instance. `Activate` is never sent before all required daemons are Ready. A
//! state that is not Ready has a reason. Events of an older generation change nothing.
//! [`ProcessTable::check_invariants`] asserts these after each step in debug builds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use wk_ctl::event_format::state_name;
use wk_proto::lifecycle::v1::ActivateReply;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, InstanceName};

use crate::limits::{ABORT_GRACE, FAST_STOP_DEADLINE, KILL_GRACE};
use crate::process_table::backoff::Time;
use crate::process_table::bucket_ownership::BucketOwners;
use crate::process_table::cause::{FailureCause, ProcessExit};
use crate::process_table::op_queue::OpQueue;
use crate::process_table::restart_limiter::RestartLimiter;
use crate::process_table::timing::StartTiming;
use crate::spec::NodeSpec;

mod activity;
pub mod backoff;
mod bucket_ownership;
pub mod cause;
mod command;
mod crash_loop;
mod deadline_extension;
pub mod event_cause;
mod instance;
mod instance_commands;
mod measurement;
mod op;
mod op_queue;
mod phase;
pub mod plan;
mod process_events;
mod reconcile;
mod reexec;
mod request;
mod restart_limiter;
mod restore;
mod roll;
mod rollback;
mod surge;
#[cfg(test)]
mod tests;
pub mod timing;
mod transitions;
mod unready_restart;
mod views;

pub use activity::{ActivitySample, ProgressTracker};
pub(crate) use instance::instance_name_serde;
pub use instance::{
    InactiveState, Instance, LastExit, LiveProcess, StartTimes, State, Termination, TerminationStep, severity,
};
pub use measurement::Measurement;
pub use op::Op;
pub use op_queue::QueuedRequest;
pub use request::{OpKind, OpResult, Refusal, Request, StopOutcome};
pub use restore::{DesiredState, UnfinishedOp};
pub use views::{InstanceView, NodeState};
pub use wk_ctl::quiesce::InFlightCounts;

/// Something that happened to one process (generation) of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// Exec succeeded.
    Spawned {
        pid: u32,
        /// Random identity of the process.
        incarnation: u64,
        /// When the fork began.
        started_at: Time,
        /// Time from fork to the end of exec.
        exec_time: Duration,
        /// Fingerprint of the configuration that the daemon reads.
        config_fingerprint: u64,
    },
    /// No process was started.
    SpawnFailed(FailureCause),
    /// First response on the health socket.
    HealthUp,
    /// `wk.ready` changed.
    Serving(bool),
    /// Result of a liveness check.
    LivenessChecked(ProbeResult),
    /// Result of a probe, an immediate check of a process that may hang.
    Probed(ProbeResult),
    /// The health connection is lost and did not come back.
    HealthLost,
    /// Another process answers on the health socket.
    IdentityMismatch(String),
    /// The process was stopped (SIGSTOP).
    StoppedBySignal,
    /// Response to `Activate`, which describes how the daemon works.
    Activated(ActivateReply),
    /// A reexec has begun. With many clients, the process may not answer for the time `pause`.
    ReexecStarted { pause: Duration },
    /// Result of [`Action::Reexec`].
    ReexecFinished(ReexecOutcome),
    /// Sampled activity of the process.
    ActivitySampled(ActivitySample),
    /// The starting daemon waits for something outside this machine, which the text names. Empty: it no longer waits.
    WaitReason(String),
    /// The process has ended, but processes that it had started were still alive and were killed.
    LeftoversKilled,
    /// The process ended and was reaped; no process of its group is left.
    Exited(ProcessExit),
}

/// Result of [`Action::Reexec`], with a text for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReexecOutcome {
    /// The new program serves the clients.
    Done {
        /// Text that says how many clients stayed connected.
        text: String,
        /// Fingerprint of the configuration that the daemon reads.
        config_fingerprint: u64,
    },
    /// A reexec is not possible. A new process is needed, and clients have to connect again.
    NeedsRestart(String),
    /// The new program failed, and the old one keeps running.
    Failed(String),
}

/// What a line about an instance reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineKind {
    /// Its process has become ready.
    Ready,
    /// A crash or another failure.
    Failure,
    Info,
}

/// Result of a liveness check, or of a probe, which is several checks in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// One of the checks was answered, or a debugger holds the process.
    Responded,
    /// No response: the process is stopped (SIGSTOP), and not by the supervisor.
    Stopped,
    /// No response, although the process runs.
    NoResponse,
}

/// Action that the engine has to carry out.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Start this generation; respond with [`ProcessEvent::Spawned`] or [`ProcessEvent::SpawnFailed`].
    Spawn(InstanceName, u64),
    /// Call `Activate` until it succeeds or the generation ends.
    Activate(InstanceName, u64),
    /// Call `Lifecycle.Admit` until it succeeds or the generation ends.
    AllowClients(InstanceName, u64),
    /// Run a new program inside the process, which keeps the clients. Respond with [`ProcessEvent::ReexecFinished`].
    Reexec(InstanceName, u64),
    /// Check at once whether the process is alive. Respond with [`ProcessEvent::Probed`].
    Probe(InstanceName, u64),
    /// Sample the activity of the process. Respond with [`ProcessEvent::ActivitySampled`].
    SampleActivity(InstanceName, u64),
    /// Send the signal of this step.
    Signal(InstanceName, u64, TerminationStep),
    /// Quiesce the node for operation `op`: accept no new work, and finish the accepted work. The responses arrive
    /// through [`ProcessTable::on_quiesce_report`].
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
    /// Like `OpText`, for the line which says that the new process of an instance has been ready for long enough.
    OpVerified { op: u64, instance: InstanceName, text: String },
    /// Report the end of an operation.
    OpEnd(u64, Box<OpResult>),
    /// Write a line to the event log.
    LogInstance {
        /// Instance that the line is about.
        instance: InstanceName,
        kind: LineKind,
        text: String,
    },
    /// Count a crash.
    RecordCrash(InstanceName, FailureCause),
    /// Report that the instance entered a crash loop with this crash.
    ReportCrashLoop(InstanceName, FailureCause),
    /// Stop the node, because this instance has been in a crash loop for longer than its policy allows.
    Escalate(InstanceName),
    /// Record a measurement.
    RecordMetric(InstanceName, Measurement),
    /// Report that an instance entered another state.
    ReportTransition(Box<pb::Event>),
}

/// Desired and actual state of the node.
#[derive(Debug)]
pub struct ProcessTable {
    spec: NodeSpec,
    slots: BTreeMap<Daemon, u16>,
    /// Slots according to the configuration. A command may have changed [`Self::slots`].
    configured_slots: BTreeMap<Daemon, u16>,
    stopped: BTreeSet<InstanceName>,
    on_hold: BTreeSet<InstanceName>,
    instances: BTreeMap<InstanceName, Instance>,
    /// Last generation of each removed slot. A slot that comes back continues this count, so that late events of its
    /// old processes are not applied to new ones.
    removed_generations: BTreeMap<InstanceName, u64>,
    accepts_clients: bool,
    bucket_owners: BucketOwners,
    ops: OpQueue,
    restart_limiter: RestartLimiter,
    timing: Option<StartTiming>,
    actions: Vec<Action>,
}

impl ProcessTable {
    /// Creates the table of a node that is down. `epoch`: first epoch of the node table; `seed`: for the jitter of the
    /// backoff.
    pub fn new(spec: NodeSpec, slots: BTreeMap<Daemon, u16>, epoch: u64, seed: u64) -> Self {
        let mut table = Self {
            spec,
            configured_slots: slots.clone(),
            slots,
            stopped: BTreeSet::new(),
            on_hold: BTreeSet::new(),
            instances: BTreeMap::new(),
            removed_generations: BTreeMap::new(),
            accepts_clients: false,
            bucket_owners: BucketOwners::new(epoch),
            ops: OpQueue::new(1),
            restart_limiter: RestartLimiter::new(seed),
            timing: None,
            actions: Vec::new(),
        };
        table.reset_owners();
        table.add_slots();
        table.stopped = table.instances.keys().copied().collect();
        table
    }

    fn add_slots(&mut self) {
        for daemon in self.spec.daemons.keys() {
            for slot in 0..self.slots_needed(*daemon) {
                let name = InstanceName { daemon: *daemon, slot };
                self.instances.entry(name).or_insert_with(|| empty_slot(&mut self.removed_generations, name));
            }
        }
    }

    /// Applies one event of one generation and returns the actions. Events of other generations are ignored.
    pub fn step(&mut self, now: Time, name: InstanceName, generation: u64, event: ProcessEvent) -> Vec<Action> {
        self.apply_event(now, name, generation, event);
        self.tick(now)
    }

    /// Applies one of several events that arrived together. The next [`Self::tick`] returns the actions for all of
    /// them.
    pub fn apply_event(&mut self, now: Time, name: InstanceName, generation: u64, event: ProcessEvent) {
        if self.instances.get(&name).is_some_and(|i| i.generation == generation) {
            // First report the state that the previous event caused, because this event may change the state again.
            self.report_transition(now, name);
            self.handle_event(now, name, event);
        }
    }

    /// Returns the actions that are due at `now`.
    pub fn tick(&mut self, now: Time) -> Vec<Action> {
        // This loop terminates. It only repeats after a pass that created an action, ended an operation or changed its
        // phase, and each of these can only happen a finite number of times.
        loop {
            let before = self.actions.len();
            self.request_samples(now);
            self.shorten_overdue_stops(now);
            self.enforce_deadlines(now);
            self.restart_unready(now);
            self.check_crash_loops(now);
            for daemon in Daemon::ALL {
                self.reconcile_daemon(now, daemon);
            }
            self.allow_clients();
            let changed = self.advance_ops(now) | self.advance_bucket_move(now);
            if self.actions.len() == before && !changed {
                break;
            }
        }
        self.report_transitions(now);
        debug_assert_eq!(self.check_invariants(now), Ok(()));
        std::mem::take(&mut self.actions)
    }

    /// Earliest time at which [`Self::tick`] has something to do.
    pub fn next_deadline(&self) -> Option<Time> {
        let instance_deadlines = self.instances.values().filter_map(|i| match (&i.process, &i.inactive_state) {
            (Some(process), _) => match &process.termination {
                Some(termination) if termination.step == TerminationStep::Stuck => None,
                Some(termination) => Some(termination.deadline),
                None if self.on_hold.contains(&i.name) => None,
                None => process.start_deadline(self.start_timeout(i.name.daemon)),
            },
            (None, InactiveState::Backoff { until, .. })
                if self.is_wanted(i.name) && !self.on_hold.contains(&i.name) =>
            {
                Some(*until)
            }
            _ => None,
        });
        let overdue = self.ops().iter().flat_map(|op| [self.stop_overdue_at(op), self.next_overdue_at(op)]).flatten();
        let others = overdue
            .chain(self.ops().iter().filter_map(Op::deadline))
            .chain(self.next_sample_at())
            .chain(self.bucket_move_deadline())
            .chain(self.next_unready_deadline())
            .chain(self.next_crash_loop_check());
        instance_deadlines.chain(others).min()
    }

    fn names(&self) -> Vec<InstanceName> {
        self.instances.keys().copied().collect()
    }

    fn start_timeout(&self, daemon: Daemon) -> Duration {
        self.spec.daemons.get(&daemon).map_or(Duration::MAX, |d| d.start_timeout)
    }

    /// Whether the instance should run.
    pub fn is_wanted(&self, name: InstanceName) -> bool {
        self.has_slot(name) && !self.stopped.contains(&name)
    }

    fn has_slot(&self, name: InstanceName) -> bool {
        name.slot < self.slot_limit(name.daemon)
    }

    /// Number of slots in which the daemon may have processes.
    fn slot_limit(&self, daemon: Daemon) -> u16 {
        if self.spec.daemons.contains_key(&daemon) { self.slots_needed(daemon) } else { 0 }
    }

    /// Wanted instances of one daemon.
    fn wanted_instances(&self, daemon: Daemon) -> impl Iterator<Item = &Instance> + Clone {
        let slots = self.slot_limit(daemon);
        self.instances_for(daemon).filter(move |i| i.name.slot < slots && !self.stopped.contains(&i.name))
    }

    /// Starts to terminate a process, or escalates to a later step, such as SIGKILL after SIGTERM. It never returns to
    /// an earlier step, so a second call does not restart a drain.
    fn terminate(&mut self, now: Time, name: InstanceName, cause: Option<FailureCause>, step: TerminationStep) {
        // An operator has put the instance on hold, perhaps to debug it. A debugger makes every process look hung.
        if cause.is_some() && self.on_hold.contains(&name) {
            return;
        }
        let deadline = now + self.step_timeout(name, step);
        let Some(instance) = self.instances.get_mut(&name) else { return };
        let generation = instance.generation;
        let Some(process) = instance.process.as_mut() else { return };
        match &mut process.termination {
            Some(termination) if termination.step >= step => return,
            Some(termination) => {
                termination.step = step;
                termination.deadline = deadline;
                if step == TerminationStep::Kill {
                    self.actions.push(Action::RecordMetric(name, Measurement::KillEscalated));
                }
            }
            none => {
                let text = match &cause {
                    Some(cause) => cause.to_string(),
                    None => "stopping".to_owned(),
                };
                *none = Some(Termination { cause, step, deadline, started_at: now });
                self.log_instance(name, false, text);
            }
        }
        if step != TerminationStep::Stuck {
            self.actions.push(Action::Signal(name, generation, step));
        }
    }

    fn step_timeout(&self, name: InstanceName, step: TerminationStep) -> Duration {
        match step {
            TerminationStep::Term if self.ops.for_instance(name).any(|o| o.request.params.fast) => FAST_STOP_DEADLINE,
            TerminationStep::Term => {
                self.spec.daemons.get(&name.daemon).map_or(FAST_STOP_DEADLINE, |d| d.term_deadline)
            }
            TerminationStep::Abort => ABORT_GRACE,
            TerminationStep::Kill | TerminationStep::Stuck => KILL_GRACE,
        }
    }

    fn log_instance(&mut self, instance: InstanceName, is_failure: bool, text: String) {
        self.log_line(instance, if is_failure { LineKind::Failure } else { LineKind::Info }, text);
    }

    fn log_line(&mut self, instance: InstanceName, kind: LineKind, text: String) {
        let op_ids = self.ops.for_instance(instance).map(Op::id);
        self.actions.extend(op_ids.map(|op| Action::OpText { op, instance: Some(instance), text: text.clone() }));
        self.actions.push(Action::LogInstance { instance, kind, text });
    }

    fn enforce_deadlines(&mut self, now: Time) {
        for name in self.names() {
            let timeout = self.start_timeout(name.daemon);
            let Some(process) = self.instances.get(&name).and_then(|i| i.process.as_ref()) else { continue };
            let (step, due) = match &process.termination {
                Some(termination) => {
                    (Some(termination.step), termination.deadline <= now && termination.step < TerminationStep::Stuck)
                }
                None => (None, process.start_deadline(timeout).is_some_and(|d| d <= now)),
            };
            match step {
                _ if !due => {}
                Some(_) if self.try_extend_stop(now, name) => {}
                Some(step) => self.terminate(
                    now,
                    name,
                    None,
                    if step < TerminationStep::Kill { TerminationStep::Kill } else { TerminationStep::Stuck },
                ),
                None if self.try_extend_start(now, name) => {}
                None => {
                    let should_dump_core =
                        self.spec.daemons.get(&name.daemon).is_some_and(|d| d.policy.abort_on_timeout);
                    self.terminate(
                        now,
                        name,
                        Some(FailureCause::StartTimeout),
                        if should_dump_core { TerminationStep::Abort } else { TerminationStep::Term },
                    );
                }
            }
        }
    }

    /// Checks the invariants, which must hold after each step.
    pub fn check_invariants(&self, now: Time) -> Result<(), String> {
        for instance in self.instances.values() {
            let name = instance.name;
            if instance.process.is_some() && !matches!(instance.inactive_state, InactiveState::Idle) {
                return Err(format!("{name} has a process and waits for another"));
            }
            if let Some(process) = &instance.process {
                if process.times.ready.is_some() && process.times.activate.is_none() {
                    return Err(format!("{name} is ready before it was activated"));
                }
                if process.accepts_clients && !self.accepts_clients {
                    return Err(format!("{name} was admitted before the node"));
                }
            }
            let view = self.view(now, name).ok_or("an instance without a view")?;
            if view.state != State::Ready && view.reason.is_empty() {
                return Err(format!("{name} is {} without a reason", state_name(view.state.into())));
            }
        }
        Ok(())
    }
}

/// Creates a slot. If the slot existed before, its generation numbers continue.
fn empty_slot(removed_generations: &mut BTreeMap<InstanceName, u64>, name: InstanceName) -> Instance {
    Instance { generation: removed_generations.remove(&name).unwrap_or_default(), ..Instance::new(name) }
}
