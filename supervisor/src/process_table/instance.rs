//! State of one instance (a numbered slot of a daemon) and of its process. Each start of the process is a new
//! *generation*.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_proto::lifecycle::v1::ActivateReply;
pub use wk_proto::node::v1::State;
use wk_proto::{Reason, reasons};
use wk_types::InstanceName;

use super::activity::ProgressTracker;
use super::program_history::ProgramId;
use super::reexec::ReexecStatus;
use crate::limits::START_ATTEMPTS;
use crate::process_table::backoff::{Backoff, Time};
use crate::process_table::cause::{FailureCause, ProcessExit, SentSignal};
use crate::spec::NodeSpec;

/// Rank of a state. The higher it is, the more likely an instance in this state is the root cause of a problem.
pub fn severity(state: State) -> u8 {
    match state {
        State::Ready => 0,
        State::Waiting => 1,
        State::Spawning | State::Starting | State::Suspect | State::Degraded => 2,
        State::Blocked => 4,
        State::Backoff => 5,
        State::Stuck => 6,
        State::Failed => 7,
        _ => 3,
    }
}

/// Steps by which the supervisor ends a generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TerminationStep {
    /// SIGTERM, to drain.
    Term,
    /// SIGABRT, to get a core dump.
    Abort,
    /// SIGKILL to the process group.
    Kill,
    /// The process still exists after SIGKILL.
    Stuck,
}

/// A generation that the supervisor is ending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    /// Reason for ending it. `None`: planned (stop, restart, scale), not a crash.
    pub cause: Option<FailureCause>,
    /// Last step taken.
    pub step: TerminationStep,
    /// When the next step is taken.
    pub deadline: Time,
    #[serde(rename = "began")]
    pub started_at: Time,
}

/// Times of the phases of a generation, by the supervisor's clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartTimes {
    /// When the fork began.
    pub spawn: Time,
    /// Time from fork to the end of exec.
    pub exec: Duration,
    /// When the first health check was answered.
    #[serde(rename = "up")]
    pub first_response: Option<Time>,
    /// When the requirements were ready and `Activate` was sent.
    pub activate: Option<Time>,
    /// When it first reported SERVING.
    pub ready: Option<Time>,
    /// Whether an earlier process of the same start had crashed.
    #[serde(default)]
    #[serde(rename = "retry")]
    pub is_retry: bool,
}

/// The live process of a slot.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveProcess {
    /// Process id, which stays valid until the process is reaped.
    pub pid: u32,
    /// Random identity of the process.
    pub incarnation: u64,
    /// Whether it reports SERVING on `wk.ready`.
    pub serving: bool,
    /// Whether `Admit` was sent to this generation.
    #[serde(rename = "admitted")]
    pub accepts_clients: bool,
    /// Number of liveness checks missed in a row.
    #[serde(rename = "misses")]
    pub missed_checks: u8,
    /// Whether a probe is under way.
    pub probing: bool,
    /// Until this time, silence is no sign of a hang, because the process hands over its clients.
    #[serde(skip)]
    pub paused_until: Option<Time>,
    /// Whether it was stopped from outside (SIGSTOP) when it did not answer.
    #[serde(default)]
    #[serde(rename = "stopped")]
    pub stopped_by_signal: bool,
    /// Set while the supervisor ends the process.
    #[serde(rename = "ending")]
    pub termination: Option<Termination>,
    /// Last signal that was sent on request.
    #[serde(default)]
    #[serde(rename = "sent")]
    pub sent_signal: Option<SentSignal>,
    pub times: StartTimes,
    /// Whether an earlier supervisor started the process.
    pub adopted: bool,
    /// Time of the adoption, until the first health response after it.
    #[serde(rename = "unconfirmed")]
    pub unconfirmed_since: Option<Time>,
    /// Whether processes that it had started were still alive after its end.
    #[serde(rename = "left_behind")]
    pub had_leftovers: bool,
    /// CPU and I/O progress, measured while a start or stop deadline applies.
    pub progress: ProgressTracker,
    /// Whether the kernel sends it SIGTERM when the supervisor that started it dies.
    #[serde(default)]
    #[serde(rename = "bound")]
    pub dies_with_parent: bool,
    /// Fingerprint of the configuration that it has read. `None`: not known.
    #[serde(default)]
    #[serde(rename = "reads")]
    pub config_fingerprint: Option<u64>,
    /// Time at which it began to report that it cannot take work. Only set if its policy restarts it for that
    /// (`unreadyRestart`).
    #[serde(default)]
    #[serde(rename = "unready")]
    pub unready_since: Option<Time>,
    /// Time at which it stopped being ready, if it had been ready before.
    #[serde(default)]
    #[serde(rename = "lost")]
    pub not_serving_since: Option<Time>,
    /// External condition that the starting daemon waits for, as text. Empty: none. The start has no deadline during
    /// this wait.
    #[serde(default)]
    #[serde(rename = "waits")]
    pub wait_reason: String,
    /// Time at which this wait was last reported or ended. The start timeout counts from this time.
    #[serde(default)]
    #[serde(rename = "waited")]
    pub wait_updated_at: Option<Time>,
    /// The daemon's reply to `Activate`. Not saved, because the next supervisor asks again.
    #[serde(skip)]
    pub capabilities: ActivateReply,
    /// Reexec inside this process.
    #[serde(skip)]
    pub reexec: Option<ReexecStatus>,
    /// Program that this reexec executes, until its result is known.
    #[serde(skip)]
    pub next_program: Option<ProgramId>,
    /// Highest epoch of the node table that it has acknowledged. Not saved, because the daemon reports it again to the
    /// next supervisor.
    #[serde(skip)]
    pub acked_epoch: u64,
}

impl LiveProcess {
    /// A process that has just been started.
    #[must_use]
    pub fn new(pid: u32, incarnation: u64, spawn: Time, exec: Duration) -> Self {
        let times = StartTimes { spawn, exec, ..StartTimes::default() };
        Self { pid, incarnation, times, progress: ProgressTracker::new(spawn), ..Self::default() }
    }

    /// Prepares a process that is taken over at `now`. State that only the process itself knows is reset, and queried
    /// again.
    pub(super) fn adopt(&mut self, now: Time) {
        self.serving = false;
        self.missed_checks = 0;
        self.probing = false;
        self.unconfirmed_since = Some(now);
        if !std::mem::take(&mut self.wait_reason).is_empty() {
            self.wait_updated_at = Some(now);
        }
    }

    /// Whether it is activated, serving, and not being ended.
    pub fn is_ready(&self) -> bool {
        self.serving && self.times.activate.is_some() && self.termination.is_none()
    }

    /// Whether it has never been ready, and is not being ended.
    pub(super) fn is_starting(&self) -> bool {
        self.termination.is_none() && self.times.ready.is_none()
    }

    /// Whether it is starting, and waits neither for another daemon nor for another machine.
    pub(super) fn is_starting_unblocked(&self) -> bool {
        self.is_starting()
            && self.wait_reason.is_empty()
            && (self.times.first_response.is_none() || self.times.activate.is_some())
    }

    /// Whether it was ready once, and reports that it cannot take work.
    pub(super) fn reports_unready(&self) -> bool {
        self.times.ready.is_some() && !self.serving && self.termination.is_none() && self.unconfirmed_since.is_none()
    }

    /// Whether it has not been activated yet, and is not being ended.
    pub(super) fn awaits_activation(&self) -> bool {
        self.termination.is_none() && self.times.activate.is_none()
    }

    /// Time at which the start times out. `None`: the daemon waits for required daemons or another machine, or was
    /// already ready.
    pub fn start_deadline(&self, timeout: Duration) -> Option<Time> {
        let base = self.base_start_deadline(timeout)?;
        Some(self.progress.extended_deadline.map_or(base, |extended_deadline| base.max(extended_deadline)))
    }

    /// Deadline of the start, without the extension that [`Self::start_deadline`] adds.
    pub(super) fn base_start_deadline(&self, timeout: Duration) -> Option<Time> {
        if let Some(adopted_at) = self.unconfirmed_since {
            return Some(adopted_at + timeout);
        }
        match (self.times.first_response, self.times.activate, self.times.ready) {
            (None, _, _) => Some(self.times.spawn + timeout),
            (Some(first_response), Some(activate), None) if self.wait_reason.is_empty() => {
                Some(first_response.max(activate).max(self.wait_updated_at.unwrap_or_default()) + timeout)
            }
            _ => None,
        }
    }
}

/// State of a slot without a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InactiveState {
    /// Idle. It is spawned when it is wanted.
    Idle,
    /// `Action::Spawn` was issued and has not been answered yet.
    Spawning,
    /// It waits to be restarted.
    Backoff {
        /// Time of the restart.
        until: Time,
        /// Cause of the crash.
        cause: FailureCause,
    },
    /// It failed, and is not restarted.
    Failed(FailureCause),
    /// It ended with exit code 0, and its policy does not restart it.
    Exited,
}

/// End of a generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastExit {
    pub generation: u64,
    pub exit: ProcessExit,
    pub at: Time,
    /// How long it had lived.
    #[serde(rename = "up")]
    pub uptime: Duration,
    /// Whether the supervisor had ended it.
    #[serde(default)]
    pub planned: bool,
    /// Whether the process ended through no fault of its own, for example by SIGKILL from outside.
    #[serde(default)]
    pub killed: bool,
    /// Signal that was sent on request and led to this end.
    #[serde(default)]
    #[serde(rename = "sent")]
    pub sent_signal: Option<SentSignal>,
}

impl LastExit {
    /// Whether an operator or another program has ended the process with a signal.
    pub fn is_from_outside(&self) -> bool {
        self.sent_signal.is_some() || !self.planned && matches!(self.exit, ProcessExit::Signal { signal: 9 | 15, .. })
    }

    /// Describes how the process ended, and who sent the signal if the supervisor did not decide to send it.
    pub fn text(&self) -> String {
        self.reason().text
    }

    pub fn reason(&self) -> Reason {
        match (&self.sent_signal, self.exit) {
            (Some(sent_signal), ProcessExit::Signal { signal, core }) if signal == sent_signal.signal => {
                if core {
                    reasons::core_dumped(sent_signal.reason())
                } else {
                    sent_signal.reason()
                }
            }
            (Some(sent_signal), exit) => reasons::exit_after_signal(exit.reason(), sent_signal.reason()),
            (None, exit) if self.planned => exit.reason(),
            (None, exit) => FailureCause::Exit(exit).reason(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    #[serde(with = "instance_name_serde")]
    pub name: InstanceName,
    /// Number of the last spawn, from 1. 0: there was none.
    pub generation: u64,
    /// The live process.
    #[serde(rename = "run")]
    pub process: Option<LiveProcess>,
    /// State while there is no process.
    #[serde(rename = "rest")]
    pub inactive_state: InactiveState,
    /// Crash history.
    pub backoff: Backoff,
    /// Generation that an operator has killed, and the delay before its restart.
    #[serde(default)]
    #[serde(rename = "killed")]
    pub operator_kill: Option<(u64, Duration)>,
    /// Crashes before Ready during the present start operation.
    pub start_crashes: u32,
    /// Crashes since the supervisor started, or since `wkctl reset`.
    pub restarts: u32,
    /// Time of the last crash.
    pub last_restart: Option<Time>,
    /// Restarts in the same period because the node has lost its lease, or has a new role.
    #[serde(default)]
    pub lease_restarts: u32,
    /// Time of the last of them.
    #[serde(default)]
    pub last_lease_restart: Option<Time>,
    /// How the last generation ended.
    #[serde(rename = "last_end")]
    pub last_exit: Option<LastExit>,
    /// State that was last reported. Not saved.
    #[serde(skip, default = "default_state")]
    pub reported_state: State,
    /// Random identity of the last process. The node table shows it while no process runs.
    pub last_incarnation: u64,
    /// Program of the process, or of the last attempt to start one. `None`: not known.
    #[serde(default)]
    pub program: Option<ProgramId>,
}

fn default_state() -> State {
    State::Down
}

impl Instance {
    pub fn new(name: InstanceName) -> Self {
        Self {
            name,
            generation: 0,
            process: None,
            inactive_state: InactiveState::Idle,
            backoff: Backoff::default(),
            operator_kill: None,
            start_crashes: 0,
            restarts: 0,
            last_restart: None,
            lease_restarts: 0,
            last_lease_restart: None,
            last_exit: None,
            reported_state: State::Down,
            last_incarnation: 0,
            program: None,
        }
    }

    pub fn is_ready(&self) -> bool {
        self.process.as_ref().is_some_and(LiveProcess::is_ready)
    }

    /// Gives the instance its process. It then no longer waits for one.
    pub(super) fn set_process(&mut self, process: LiveProcess) {
        self.inactive_state = InactiveState::Idle;
        self.last_incarnation = process.incarnation;
        self.process = Some(process);
    }

    /// Time at which the current program became ready.
    pub(super) fn ready_since(&self) -> Option<Time> {
        let process = self.process.as_ref().filter(|process| process.is_ready())?;
        match process.reexec {
            Some(ReexecStatus::Done(at)) => process.times.ready.map(|ready| ready.max(at)),
            _ => process.times.ready,
        }
    }

    /// Whether the last reexec of the process has succeeded.
    pub(super) fn has_reexecuted(&self) -> bool {
        self.process.as_ref().is_some_and(|process| matches!(process.reexec, Some(ReexecStatus::Done(_))))
    }

    /// Reason why the reexec failed.
    pub(super) fn reexec_failure(&self) -> Option<&str> {
        match &self.process.as_ref()?.reexec {
            Some(ReexecStatus::Failed(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Set while the supervisor ends the process.
    pub(super) fn termination(&self) -> Option<&Termination> {
        self.process.as_ref()?.termination.as_ref()
    }

    /// Whether the process has survived SIGKILL.
    pub(super) fn is_stuck(&self) -> bool {
        self.termination().is_some_and(|termination| termination.step == TerminationStep::Stuck)
    }

    /// When its crash loop ends, if it stays ready.
    pub(super) fn crash_loop_end(&self, spec: &NodeSpec) -> Option<Time> {
        self.backoff
            .crash_loop_end(self.process.as_ref().and_then(|p| p.times.ready), &spec.policy(self.name.daemon).backoff)
    }

    /// Whether a process exists or is being started.
    pub fn is_live(&self) -> bool {
        self.process.is_some() || matches!(self.inactive_state, InactiveState::Spawning)
    }

    /// Whether a process is being spawned, or has not become ready yet.
    pub(super) fn is_starting(&self) -> bool {
        match &self.process {
            Some(process) => process.is_starting(),
            None => matches!(self.inactive_state, InactiveState::Spawning),
        }
    }

    /// Cause of the crash after which the instance waits for a restart.
    pub(super) fn backoff_cause(&self) -> Option<String> {
        match &self.inactive_state {
            InactiveState::Backoff { cause, .. } => Some(self.cause_text(cause)),
            _ => None,
        }
    }

    /// The failure for which the instance has no process, or for which its process is being ended.
    pub fn failure(&self) -> Option<&FailureCause> {
        match (&self.process, &self.inactive_state) {
            (Some(process), _) => process.termination.as_ref()?.cause.as_ref(),
            (None, InactiveState::Backoff { cause, .. } | InactiveState::Failed(cause)) => Some(cause),
            (None, _) => None,
        }
    }

    /// Reason why the instance will not become ready without help, as text.
    pub(super) fn failure_reason(&self) -> Option<String> {
        match &self.inactive_state {
            InactiveState::Failed(cause) => Some(self.cause_text(cause)),
            InactiveState::Backoff { cause, .. } if self.start_crashes >= START_ATTEMPTS => {
                Some(format!("{} ({START_ATTEMPTS} attempts)", self.cause_text(cause)))
            }
            _ => {
                let process = self.process.as_ref().filter(|p| p.times.ready.is_none())?;
                process.termination.as_ref()?.cause.as_ref().map(ToString::to_string)
            }
        }
    }

    /// The cause of the last crash, with the sender of a signal if it is known.
    pub fn cause_text(&self, cause: &FailureCause) -> String {
        self.cause_reason(cause).text
    }

    pub fn cause_reason(&self, cause: &FailureCause) -> Reason {
        match &self.last_exit {
            Some(last_exit) if *cause == FailureCause::Exit(last_exit.exit) => last_exit.reason(),
            _ => cause.reason(),
        }
    }

    /// The cause, and how the process ended if the supervisor had to end it.
    pub fn termination_reason(&self, cause: &FailureCause) -> Reason {
        let by_supervisor = matches!(
            cause,
            FailureCause::Hang(_) | FailureCause::StartTimeout | FailureCause::Unready | FailureCause::Identity(_)
        );
        match &self.last_exit {
            Some(last_exit) if by_supervisor => reasons::ended_by(cause.reason(), last_exit.reason()),
            _ => self.cause_reason(cause),
        }
    }

    /// Resets the backoff and the counters of restarts. Returns whether there was anything to reset.
    pub(super) fn reset_crash_history(&mut self) -> bool {
        let had_crashes = self.restarts > 0
            || self.lease_restarts > 0
            || !matches!(self.inactive_state, InactiveState::Idle | InactiveState::Spawning);
        self.reset_backoff();
        self.restarts = 0;
        self.last_restart = None;
        self.lease_restarts = 0;
        self.last_lease_restart = None;
        had_crashes
    }

    /// Resets crashes and delays, because an operator asked for it.
    pub fn reset_backoff(&mut self) {
        self.backoff.clear();
        self.start_crashes = 0;
        if matches!(
            self.inactive_state,
            InactiveState::Backoff { .. } | InactiveState::Failed(_) | InactiveState::Exited
        ) {
            self.inactive_state = InactiveState::Idle;
        }
    }
}

pub(crate) mod instance_name_serde {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};
    use wk_types::InstanceName;

    pub(crate) fn serialize<S: Serializer>(name: &InstanceName, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(name)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<InstanceName, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
