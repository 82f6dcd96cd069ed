//! State of one instance (a numbered slot of a daemon) and of its process. Each start of the process is a new *generation*.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use wk_proto::lifecycle::v1::ActivateReply;
pub use wk_proto::node::v1::State;
use wk_types::InstanceName;

use super::exchange::Exchange;
use super::work::Progress;
use crate::spec::Spec;
use crate::table::backoff::{Backoff, Time};
use crate::table::cause::{Cause, Exit, Sent};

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
pub enum EndStep {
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
pub struct Ending {
    /// Reason for ending it. `None`: planned (stop, restart, scale), not a crash.
    pub cause: Option<Cause>,
    /// Last step taken.
    pub step: EndStep,
    /// When the next step is taken.
    pub deadline: Time,
    pub began: Time,
}

/// Times of the phases of a generation, by the supervisor's clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    /// When the fork began.
    pub spawn: Time,
    /// Time from fork to the end of exec.
    pub exec: Duration,
    /// When the first health check was answered.
    pub up: Option<Time>,
    /// When the requirements were ready and `Activate` was sent.
    pub activate: Option<Time>,
    /// When it first reported SERVING.
    pub ready: Option<Time>,
    /// Whether an earlier process of the same start had crashed.
    #[serde(default)]
    pub retry: bool,
}

/// The live process of a slot.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Process id, which stays valid until the process is reaped.
    pub pid: u32,
    /// Random identity of the process.
    pub incarnation: u64,
    /// Whether it reports SERVING on `wk.ready`.
    pub serving: bool,
    /// Whether `Admit` was sent to this generation.
    pub admitted: bool,
    /// Number of liveness checks missed in a row.
    pub misses: u8,
    /// Whether a probe is under way.
    pub probing: bool,
    /// Whether it was stopped from outside (SIGSTOP) when it did not answer.
    #[serde(default)]
    pub stopped: bool,
    /// Set while the supervisor ends the process.
    pub ending: Option<Ending>,
    /// Last signal that was sent on request.
    #[serde(default)]
    pub sent: Option<Sent>,
    pub times: Times,
    /// Whether an earlier supervisor started the process.
    pub adopted: bool,
    /// Time of the adoption, until the first health answer after it.
    pub unconfirmed: Option<Time>,
    /// Whether processes that it had started were still alive after its end.
    pub left_behind: bool,
    /// CPU and I/O progress, measured while a start or stop deadline applies.
    pub progress: Progress,
    /// Whether the kernel sends it SIGTERM when the supervisor that started it dies.
    #[serde(default)]
    pub bound: bool,
    /// Fingerprint of the configuration that it has read. `None`: not known.
    #[serde(default)]
    pub reads: Option<u64>,
    /// Time at which it began to report that it cannot take work. Only set if its policy restarts it for that (`unreadyRestart`).
    #[serde(default)]
    pub unready: Option<Time>,
    /// Time at which it stopped being ready, if it had been ready before.
    #[serde(default)]
    pub lost: Option<Time>,
    /// External condition that the starting daemon waits for, as text. Empty: none. The start has no deadline during this wait.
    #[serde(default)]
    pub waits: String,
    /// Time at which this wait was last reported or ended. The start timeout counts from this time.
    #[serde(default)]
    pub waited: Option<Time>,
    /// The daemon's reply to `Activate`. Not saved, because the next supervisor asks again.
    #[serde(skip)]
    pub means: ActivateReply,
    /// Exchange of the program inside this process.
    #[serde(skip)]
    pub exchange: Option<Exchange>,
    /// Highest epoch of the node table that it has acknowledged. Not saved, because the daemon reports it again to the next supervisor.
    #[serde(skip)]
    pub acked: u64,
}

impl Run {
    /// A process that has just been started.
    #[must_use]
    pub fn new(pid: u32, incarnation: u64, spawn: Time, exec: Duration) -> Self {
        let times = Times { spawn, exec, ..Times::default() };
        Self { pid, incarnation, times, progress: Progress::new(spawn), ..Self::default() }
    }

    /// Prepares a process that is taken over at `now`. State that only the process itself knows is reset, and queried again.
    pub(super) fn adopt(&mut self, now: Time) {
        self.serving = false;
        self.misses = 0;
        self.probing = false;
        self.unconfirmed = Some(now);
        if !std::mem::take(&mut self.waits).is_empty() {
            self.waited = Some(now);
        }
    }

    /// Whether it is activated, serving, and not being ended.
    pub fn ready(&self) -> bool {
        self.serving && self.times.activate.is_some() && self.ending.is_none()
    }

    /// Deadline of the start, without the extension that [`Self::start_deadline`] adds.
    pub(super) fn first_start_deadline(&self, timeout: Duration) -> Option<Time> {
        if let Some(adopted) = self.unconfirmed {
            return Some(adopted + timeout);
        }
        match (self.times.up, self.times.activate, self.times.ready) {
            (None, _, _) => Some(self.times.spawn + timeout),
            (Some(up), Some(activate), None) if self.waits.is_empty() => {
                Some(up.max(activate).max(self.waited.unwrap_or_default()) + timeout)
            }
            _ => None,
        }
    }
}

/// State of a slot without a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rest {
    /// Idle. It is spawned when it is wanted.
    Idle,
    /// `Action::Spawn` was issued and has not been answered yet.
    Spawning,
    /// It waits to be restarted.
    Backoff {
        /// Time of the restart.
        until: Time,
        /// Cause of the crash.
        cause: Cause,
    },
    /// It failed, and is not restarted.
    Failed(Cause),
    /// It ended with exit code 0, and its policy does not restart it.
    Exited,
}

/// End of a generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastEnd {
    pub generation: u64,
    pub exit: Exit,
    pub at: Time,
    /// How long it had lived.
    pub up: Duration,
    /// Whether the supervisor had ended it.
    #[serde(default)]
    pub planned: bool,
    /// Whether the process ended through no fault of its own, for example by SIGKILL from outside.
    #[serde(default)]
    pub killed: bool,
    /// Signal that was sent on request and led to this end.
    #[serde(default)]
    pub sent: Option<Sent>,
}

impl LastEnd {
    /// Describes how the process ended, and who sent the signal if the supervisor did not decide to send it.
    pub fn text(&self) -> String {
        match (&self.sent, self.exit) {
            (Some(sent), Exit::Signal { signal, core }) if signal == sent.signal => {
                format!("{sent}{}", if core { ", core dumped" } else { "" })
            }
            (Some(sent), exit) => format!("{exit} after {sent}"),
            (None, exit) if self.planned => exit.to_string(),
            (None, exit) => Cause::Exit(exit).to_string(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    #[serde(with = "name_text")]
    pub name: InstanceName,
    /// Number of the last spawn, from 1. 0: there was none.
    pub generation: u64,
    /// The live process.
    pub run: Option<Run>,
    /// State while there is no process.
    pub rest: Rest,
    /// Crash history.
    pub backoff: Backoff,
    /// Generation that an operator has killed, and the pause before its restart.
    #[serde(default)]
    pub killed: Option<(u64, Duration)>,
    /// Crashes before Ready during the present start operation.
    pub start_crashes: u32,
    /// Crashes since the supervisor started, or since `wkctl reset`.
    pub restarts: u32,
    /// Time of the last crash.
    pub last_restart: Option<Time>,
    /// How the last generation ended.
    pub last_end: Option<LastEnd>,
    /// State that was last reported. Not saved.
    #[serde(skip, default = "down")]
    pub seen: State,
    /// Random identity of the last process. The node table shows it while no process runs.
    pub last_incarnation: u64,
}

fn down() -> State {
    State::Down
}

impl Instance {
    pub fn new(name: InstanceName) -> Self {
        Self {
            name,
            generation: 0,
            run: None,
            rest: Rest::Idle,
            backoff: Backoff::default(),
            killed: None,
            start_crashes: 0,
            restarts: 0,
            last_restart: None,
            last_end: None,
            seen: State::Down,
            last_incarnation: 0,
        }
    }

    pub fn ready(&self) -> bool {
        self.run.as_ref().is_some_and(Run::ready)
    }

    /// When its crash loop ends, if it stays ready.
    pub(super) fn crash_loop_end(&self, spec: &Spec) -> Option<Time> {
        self.backoff.crash_loop_end(self.run.as_ref().and_then(|r| r.times.ready), &spec.policy(self.name.daemon).backoff)
    }

    /// Whether a process exists or is being started.
    pub fn live(&self) -> bool {
        self.run.is_some() || matches!(self.rest, Rest::Spawning)
    }

    /// The cause of the last crash, with the sender of a signal if it is known.
    pub fn cause_text(&self, cause: &Cause) -> String {
        match &self.last_end {
            Some(end) if *cause == Cause::Exit(end.exit) => end.text(),
            _ => cause.to_string(),
        }
    }

    /// The cause, and how the process ended if the supervisor had to end it.
    pub fn ended_for(&self, cause: &Cause) -> String {
        let ours = matches!(cause, Cause::Hang(_) | Cause::StartTimeout | Cause::Unready | Cause::Identity(_));
        match self.last_end.as_ref().filter(|_| ours) {
            Some(end) => format!("{cause}, ended by {}", end.text()),
            None => self.cause_text(cause),
        }
    }

    /// Resets crashes and pauses, because an operator asked for it.
    pub fn clear(&mut self) {
        self.backoff.clear();
        self.start_crashes = 0;
        if matches!(self.rest, Rest::Backoff { .. } | Rest::Failed(_) | Rest::Exited) {
            self.rest = Rest::Idle;
        }
    }
}

pub(crate) mod name_text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};
    use wk_types::InstanceName;

    pub(crate) fn serialize<S: Serializer>(name: &InstanceName, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(name)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<InstanceName, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
