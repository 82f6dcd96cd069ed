//! Describes the table for callers: states with their reasons, node table, snapshot.

use std::time::Duration;

use wk_ctl::event_format::{ON_HOLD_REASON, state_name};
use wk_proto::lifecycle::v1::ActivateReply;
use wk_proto::node::v1 as node;
use wk_proto::{Reason, reasons};
use wk_topology::table::TableHeader;
use wk_types::InstanceName;

use super::backoff::Time;
use super::demand::Demand;
use super::event_cause::EventCause;
use super::instances::Instances;
use super::{Fallback, InactiveState, Instance, LastExit, LiveProcess, OpKind, State, TerminationStep, severity};

/// Maximum number of missing requirements that a message names.
const MISSING_SHOWN_MAX: usize = 3;

/// An instance as shown to callers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceView {
    pub name: InstanceName,
    pub state: State,
    /// Process id. 0: no process.
    pub pid: u32,
    pub generation: u64,
    /// Random identity of the current or last process.
    pub incarnation: u64,
    /// Time since the spawn.
    pub uptime: Duration,
    /// Number of crashes.
    pub restarts: u32,
    /// Time since the last crash.
    pub last_restart: Option<Duration>,
    /// Number of restarts because the node has lost its lease, or has a new role.
    pub lease_restarts: u32,
    /// Time since the last of them.
    pub last_lease_restart: Option<Duration>,
    /// Reason for the state. Empty only when Ready.
    pub reason: Reason,
    /// The failure for which it is down or is being ended.
    pub failure: Option<EventCause>,
    /// Whether it is degraded only because a required daemon is not ready.
    pub lacks_requirement: bool,
    /// While it waits or is blocked: a required instance that is not ready, preferably one that has failed.
    pub waits_for: Option<InstanceName>,
    /// Whether it is in a crash loop.
    pub crash_loop: bool,
    /// Whether the instance should run.
    pub wanted: bool,
    /// Whether its pool has shrunk, so that it ends and does not return.
    pub is_removed: bool,
    /// Whether an earlier supervisor started the process.
    pub adopted: bool,
    /// Whether an operator has put it on hold (`wkctl hold`).
    pub on_hold: bool,
    /// How the last generation ended.
    pub last_exit: Option<LastExit>,
    /// Number of crashes that determines the delays.
    pub weighted_crashes: u32,
    /// Time until the next start attempt.
    pub next_attempt: Option<Duration>,
    /// Whether its start waits for something outside this machine. [`Self::reason`] names it.
    pub waits_externally: bool,
    /// How the daemon works, as it reported at its activation.
    pub capabilities: ActivateReply,
    /// Set while it has its previous program instead of the installed one. [`Self::reason`] says so too.
    pub fallback: Option<Fallback>,
}

/// State of the whole node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum NodeState {
    /// Nothing runs, and nothing is wanted.
    Down,
    /// The node is starting and does not accept clients yet.
    Starting,
    /// All wanted instances are Ready, and they include all daemons that clients need.
    Ready,
    /// A wanted instance is not Ready, or a daemon that clients need is not wanted.
    Degraded,
    /// Going down.
    Stopping,
}

/// Derives states and their reasons. Changes nothing.
#[derive(Clone, Copy)]
pub(super) struct Viewer<'a> {
    pub(super) demand: &'a Demand,
    pub(super) instances: &'a Instances,
    pub(super) accepts_clients: bool,
}

impl NodeState {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Viewer<'_> {
    /// Whether nothing is wanted and nothing runs.
    pub(super) fn is_everything_stopped(&self) -> bool {
        self.instances.iter().all(|i| !i.is_live() && !self.demand.is_wanted(i.name))
    }

    /// State of the whole node.
    pub(super) fn node_state(&self) -> NodeState {
        let is_stopping = self.demand.ops.is_taking_node_down();
        let starting = self.demand.ops.running().iter().any(|op| op.kind() == OpKind::Start);
        if is_stopping {
            NodeState::Stopping
        } else if self.is_everything_stopped() {
            NodeState::Down
        } else if starting && !self.accepts_clients {
            NodeState::Starting
        } else if self.accepts_clients
            && self.demand.all_required_ready(self.instances)
            && self
                .instances
                .iter()
                .all(|i| i.is_ready() || !self.demand.is_wanted(i.name) || self.demand.is_spare(i.name))
        {
            NodeState::Ready
        } else {
            NodeState::Degraded
        }
    }

    pub(super) fn view(&self, now: Time, instance: &Instance) -> InstanceView {
        let name = instance.name;
        let (state, reason) = self.describe(now, instance);
        let process = instance.process.as_ref();
        InstanceView {
            name,
            state,
            pid: process.map_or(0, |p| p.pid),
            generation: instance.generation,
            incarnation: process.map_or(instance.last_incarnation, |p| p.incarnation),
            uptime: process.map_or(Duration::ZERO, |p| now.saturating_sub(p.times.spawn)),
            lease_restarts: instance.lease_restarts,
            last_lease_restart: instance.last_lease_restart.map(|at| now.saturating_sub(at)),
            restarts: instance.restarts,
            last_restart: instance.last_restart.map(|at| now.saturating_sub(at)),
            reason,
            failure: instance.failure().map(EventCause::for_crash),
            lacks_requirement: state == State::Degraded && process.is_some_and(|p| p.serving),
            waits_for: match state {
                State::Waiting | State::Blocked => self
                    .unready_requirements(name)
                    .min_by_key(|i| !matches!(i.inactive_state, InactiveState::Failed(_)))
                    .map(|i| i.name),
                _ => None,
            },
            crash_loop: instance.backoff.crash_loop_since().is_some() && self.demand.is_wanted(name),
            wanted: self.demand.is_wanted(name),
            is_removed: !self.demand.has_slot(name),
            adopted: process.is_some_and(|p| p.adopted),
            on_hold: self.demand.marks.is_on_hold(name),
            last_exit: instance.last_exit.clone(),
            weighted_crashes: instance.backoff.weighted_crashes(),
            next_attempt: match &instance.inactive_state {
                InactiveState::Backoff { until, .. } if !self.demand.marks.is_on_hold(name) => {
                    Some(until.saturating_sub(now))
                }
                _ => None,
            },
            waits_externally: state == State::Starting && process.is_some_and(|p| !p.wait_reason.is_empty()),
            capabilities: process.map(|p| p.capabilities.clone()).unwrap_or_default(),
            fallback: None,
        }
    }

    /// State of an instance, without its reason. Cheap.
    pub(super) fn state(&self, instance: &Instance) -> State {
        match self.process_state(instance) {
            // A daemon that is being stopped is not expected to take work.
            State::Degraded if !self.demand.is_wanted(instance.name) || self.demand.ops.is_quiescing() => {
                State::Draining
            }
            state => state,
        }
    }

    /// State of an instance, regardless of a stop that has not signalled it yet.
    fn process_state(&self, instance: &Instance) -> State {
        let Some(process) = &instance.process else {
            return match &instance.inactive_state {
                InactiveState::Spawning => State::Spawning,
                _ if !self.demand.is_wanted(instance.name) => State::Down,
                _ if self.demand.marks.is_on_hold(instance.name) => State::Down,
                InactiveState::Idle => State::Spawning,
                InactiveState::Backoff { .. } => State::Backoff,
                InactiveState::Failed(_) => State::Failed,
                InactiveState::Exited => State::Exited,
            };
        };
        if let Some(termination) = &process.termination {
            return match termination.step {
                TerminationStep::Term => State::Draining,
                TerminationStep::Abort | TerminationStep::Kill => State::Stopping,
                TerminationStep::Stuck => State::Stuck,
            };
        }
        if process.times.activate.is_none() {
            let failed =
                self.unready_requirements(instance.name).any(|i| matches!(i.inactive_state, InactiveState::Failed(_)));
            return if failed { State::Blocked } else { State::Waiting };
        }
        if process.unconfirmed_since.is_some() {
            return State::Starting;
        }
        match (process.times.ready.is_some(), process.serving) {
            (_, true) if process.missed_checks > 0 => State::Suspect,
            (_, true) if self.lacks_requirement(instance.name, process) => State::Degraded,
            (_, true) => State::Ready,
            (true, false) => State::Degraded,
            (false, false) => State::Starting,
        }
    }

    /// Whether a running daemon lacks a requirement. It keeps running and is shown as degraded (`faults.md`, rows
    /// 75 and 76).
    fn lacks_requirement(&self, name: InstanceName, process: &LiveProcess) -> bool {
        if !self.demand.is_wanted(name) {
            // A stop makes the requirements unwanted too, but they keep serving until this daemon has ended.
            return self
                .demand
                .spec
                .requires(name.daemon)
                .any(|daemon| !self.instances.for_daemon(daemon).any(Instance::is_ready));
        }
        process.times.ready.is_some()
            && !self.demand.requirements_ready(self.instances, name.daemon, self.accepts_clients)
    }

    /// Requirements that are not ready.
    fn unready_requirements(&self, name: InstanceName) -> impl Iterator<Item = &Instance> {
        self.demand
            .spec
            .requires(name.daemon)
            .flat_map(|daemon| self.instances.for_daemon(daemon))
            .filter(|i| !i.is_ready())
    }

    /// State of an instance, and the reason for it.
    pub(super) fn describe(&self, now: Time, instance: &Instance) -> (State, Reason) {
        let state = self.state(instance);
        let mut reason = match &instance.process {
            Some(process) => self.running_reason(now, instance.name, process, state),
            None => self.inactive_reason(now, instance),
        };
        if self.demand.marks.is_on_hold(instance.name) {
            reason = if reason.is_empty() { ON_HOLD_REASON.into() } else { reasons::both(ON_HOLD_REASON, reason) };
        }
        (state, reason)
    }

    fn inactive_reason(&self, now: Time, instance: &Instance) -> Reason {
        let on_hold = self.demand.marks.is_on_hold(instance.name);
        match &instance.inactive_state {
            InactiveState::Spawning => "fork and exec under way".into(),
            _ if !self.demand.is_wanted(instance.name) => {
                instance.last_exit.as_ref().map(LastExit::reason).map_or_else(reasons::stopped, reasons::stopped_after)
            }
            InactiveState::Idle if on_hold => {
                instance.last_exit.as_ref().map_or_else(|| "not started".into(), LastExit::reason)
            }
            InactiveState::Idle => "about to be started".into(),
            InactiveState::Backoff { cause, .. } if on_hold => {
                reasons::both(instance.cause_reason(cause), "`wkctl unhold` starts it")
            }
            InactiveState::Backoff { cause, .. } if self.demand.is_given_up(instance) => {
                instance.termination_reason(cause)
            }
            InactiveState::Backoff { until, cause } => {
                let wait = until.saturating_sub(now).as_secs_f64();
                let reason = reasons::next_try(instance.termination_reason(cause), format!("{wait:.1}"));
                if instance.backoff.crash_loop_since().is_some() { reasons::crash_loop(reason) } else { reason }
            }
            InactiveState::Exited => "exit 0; its restart policy does not restart it, `wkctl start` starts it".into(),
            InactiveState::Failed(cause) => reasons::not_restarted(instance.termination_reason(cause)),
        }
    }

    fn running_reason(&self, now: Time, name: InstanceName, process: &LiveProcess, state: State) -> Reason {
        if let Some(termination) = &process.termination {
            let since = now.saturating_sub(termination.started_at).as_secs_f64();
            let remaining = termination.deadline.saturating_sub(now).as_secs_f64();
            let reason = termination.cause.as_ref().map_or_else(|| "stopping".to_owned(), ToString::to_string);
            return match termination.step {
                TerminationStep::Term if process.progress.is_active(now) => {
                    format!("{reason}; SIGTERM {since:.1} s ago, still working")
                }
                TerminationStep::Term => format!("{reason}; SIGTERM {since:.1} s ago, killed in {remaining:.1} s"),
                TerminationStep::Abort | TerminationStep::Kill => format!("{reason}; being killed for {since:.1} s"),
                TerminationStep::Stuck => format!("{reason}; not gone {since:.1} s after the first signal"),
            }
            .into();
        }
        if process.times.activate.is_some()
            && let Some(since) = process.unconfirmed_since
        {
            return format!("adopted {:.1} s ago, no health answer yet", now.saturating_sub(since).as_secs_f64())
                .into();
        }
        match state {
            State::Suspect => {
                let misses_max = self.demand.spec.policy(name.daemon).liveness.failures.0;
                reasons::checks_missed(process.missed_checks.to_string(), misses_max.to_string())
            }
            State::Ready => Reason::default(),
            State::Draining => "stopping; no signal was sent yet".into(),
            State::Degraded => self.degraded_reason(name, process.serving),
            State::Starting if !process.wait_reason.is_empty() => process.wait_reason.as_str().into(),
            State::Starting if process.progress.is_active(now) => format!(
                "not ready {:.1} s after its start, still working",
                now.saturating_sub(process.times.spawn).as_secs_f64()
            )
            .into(),
            State::Starting if process.times.first_response.is_none() => reasons::no_health_answer(),
            State::Starting => {
                let since = now.saturating_sub(process.times.activate.unwrap_or(now)).as_secs_f64();
                format!("activated {since:.1} s ago, not ready yet").into()
            }
            _ => self.waiting_reason(name),
        }
    }

    /// Reason for a degraded state, with the required daemons that are missing. `serving`: the daemon still works
    /// without them.
    fn degraded_reason(&self, name: InstanceName, serving: bool) -> Reason {
        let unready = self.unready_requirements(name).filter(|i| self.demand.has_slot(i.name)).take(MISSING_SHOWN_MAX);
        let list: Vec<String> =
            unready.map(|i| format!("{} is {}", i.name, state_name(self.state(i).into()))).collect();
        let reason = if serving { reasons::dependency_not_ready() } else { reasons::cannot_take_work() };
        if list.is_empty() { reason } else { reasons::with_detail(reason, list.join(", ")) }
    }

    fn waiting_reason(&self, name: InstanceName) -> Reason {
        let mut list = Vec::new();
        let mut more = 0;
        for instance in self.unready_requirements(name) {
            match &instance.inactive_state {
                InactiveState::Failed(cause) => {
                    return reasons::dependency_failed(instance.name.to_string(), instance.cause_reason(cause));
                }
                _ if list.len() < MISSING_SHOWN_MAX => list.push(instance.name.to_string()),
                _ => more += 1,
            }
        }
        match more {
            _ if list.is_empty() => reasons::waits_for_turn(),
            0 => reasons::waits_for(list.join(", ")),
            _ => reasons::waits_for_many(list.join(", "), more),
        }
    }

    /// Chain of causes: this instance, the one that it waits for, and so on to the root cause.
    pub(super) fn cause_chain(&self, now: Time, name: InstanceName) -> Vec<InstanceView> {
        let mut chain: Vec<InstanceView> = self.instances.get(name).map(|i| self.view(now, i)).into_iter().collect();
        while let Some(last) =
            chain.last().filter(|v| matches!(v.state, State::Waiting | State::Blocked | State::Degraded))
        {
            // Prefer a required daemon that has failed to one that is only waiting.
            let worst =
                self.unready_requirements(last.name).map(|i| self.view(now, i)).max_by_key(|v| severity(v.state));
            match worst.filter(|v| chain.iter().all(|c| c.name != v.name)) {
                Some(view) => chain.push(view),
                None => break,
            }
        }
        chain
    }

    /// Node table for [`node::node_table_server::NodeTable`]. `socket_paths` returns the socket paths of a generation.
    pub(super) fn node_table(
        &self,
        node_id: u32,
        socket_paths: impl Fn(InstanceName, u64) -> (String, String),
    ) -> node::Table {
        let socket_paths = &socket_paths;
        let is_published = |i: &&Instance| i.generation > 0 && (i.process.is_some() || self.demand.is_wanted(i.name));
        let rows = self.instances.iter().filter(is_published).flat_map(|i| {
            // Publish an instance as Ready if it is degraded only because a required daemon is missing. That daemon has
            // its own row.
            let state = match self.process_state(i) {
                State::Degraded if i.is_ready() => State::Ready,
                state => state,
            };
            let (pid, incarnation) = i.process.as_ref().map_or((0, i.last_incarnation), |p| (p.pid, p.incarnation));
            let (link_socket, health_socket) = socket_paths(i.name, i.generation);
            self.demand.spec.daemons_in_process(i.name.daemon).map(move |daemon| {
                let name = InstanceName { daemon, ..i.name };
                node::Instance {
                    name: name.to_string(),
                    generation: i.generation,
                    incarnation,
                    state: state.into(),
                    link_socket: if name == i.name { link_socket.clone() } else { socket_paths(name, i.generation).0 },
                    health_socket: health_socket.clone(),
                    pid,
                    crash_loop: i.backoff.crash_loop_since().is_some(),
                }
            })
        });
        let pools = self.demand.spec.daemons.keys().flat_map(|host| {
            self.demand.spec.daemons_in_process(*host).map(|daemon| {
                let (next_slots, migrating) = self.demand.owners.move_target(daemon);
                wk_topology::table::PoolAssignment {
                    daemon,
                    slots: (0..self.demand.owners.owner_count(daemon)).collect(),
                    next_slots: (0..next_slots).collect(),
                    draining: migrating,
                }
            })
        });
        let table_header = TableHeader {
            epoch: self.demand.owners.epoch(),
            node_id,
            accepts_clients: self.accepts_clients,
            quiescing: self.demand.ops.is_quiescing(),
        };
        let moving_host = self.demand.owners.current_move().map(|(pool, _)| self.demand.spec.host_for(pool));
        let automatic_move = moving_host.is_some_and(|host| self.demand.is_sized_by_load(host));
        node::Table { automatic_move, ..wk_topology::table::build(table_header, rows, pools) }
    }

    /// Checks that each state other than Ready has a reason.
    pub(super) fn check_invariants(&self, now: Time) -> Result<(), String> {
        for instance in self.instances.iter() {
            let (state, reason) = self.describe(now, instance);
            if state != State::Ready && reason.is_empty() {
                return Err(format!("{} is {} without a reason", instance.name, state_name(state.into())));
            }
        }
        Ok(())
    }
}
