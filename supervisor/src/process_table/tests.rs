//! Tests of the table with simulated processes that obey, crash, hang, or ignore signals.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU16;
use std::time::Duration;

use proptest::prelude::*;
use wk_proto::supervisor::v1::OpRequest as Flags;
use wk_types::{Daemon, InstanceName, Pool};

use super::*;
use crate::process_table::cause::{FailureCause, ProcessExit};
use crate::spec::NodeSpec;

mod autoscale;
mod fallback;
mod faults;
mod node_table;
mod operations;
mod policies;
mod reexec;
mod restart;
mod tuning;

const CHANNEL: Daemon = Daemon::Worker(Pool::Channel);
/// Program with which the node starts.
const FIRST_PROGRAM: ProgramId = ProgramId { device: 1, inode: 1, size_bytes: 1, modified: (0, 0) };

/// Simulated node. It tracks the live process (generation) of each instance, and the commands that it received.
struct Simulation {
    table: ProcessTable,
    now: Time,
    live: BTreeMap<InstanceName, u64>,
    /// Last started generation of each instance, even if its slot was removed.
    last_generations: BTreeMap<InstanceName, u64>,
    results: Vec<OpResult>,
    accepting_clients: Vec<InstanceName>,
    activated: Vec<InstanceName>,
    stopped: Vec<InstanceName>,
    /// Daemons whose exec fails.
    missing_binaries: Vec<Daemon>,
    /// Instances that do not react to SIGTERM.
    ignore_sigterm: Vec<InstanceName>,
    /// Instances that are activated but never report that they are ready.
    never_ready: Vec<InstanceName>,
    /// Actions that are not carried out yet, in order, as in the engine.
    pending_actions: VecDeque<Action>,
    is_running_actions: bool,
    /// Instances that make progress.
    making_progress: Vec<InstanceName>,
    /// Instances that wait for a disk.
    in_io_wait: Vec<InstanceName>,
    /// Signals that were sent.
    signals: Vec<(InstanceName, TerminationStep)>,
    /// Instances that survive SIGKILL.
    unkillable: Vec<InstanceName>,
    activity_units: u64,
    /// Instances that do not acknowledge any epoch of the node table.
    never_ack: Vec<InstanceName>,
    /// Instances that entered a crash loop, and the one whose loop ends the node.
    crash_looping: Vec<InstanceName>,
    escalated: Vec<InstanceName>,
    /// Result of the reexec.
    reexec_outcome: Option<ReexecOutcome>,
    /// Events about changes of state.
    transitions: Vec<pb::Event>,
    /// Programs that were installed after the start.
    installed: BTreeMap<Daemon, ProgramId>,
    /// Programs that end with this code before they are ready.
    exiting_programs: BTreeMap<ProgramId, i32>,
    /// Programs that never answer.
    hanging_programs: Vec<ProgramId>,
    /// Each program that was executed.
    executed: Vec<(InstanceName, ProgramId)>,
    /// Reported fallbacks.
    fallbacks: Vec<(InstanceName, String)>,
    automatic_scales: Vec<OpKind>,
}

mod bucket_moves;
mod surge;

fn slot0(daemon: Daemon) -> InstanceName {
    InstanceName { daemon, slot: 0 }
}

impl Simulation {
    fn new() -> Self {
        Self::with_spec(NodeSpec::standard(Duration::from_secs(60)))
    }

    fn with_spec(spec: NodeSpec) -> Self {
        Self {
            table: ProcessTable::new(spec, BTreeMap::new(), 1, 7),
            now: Duration::from_secs(1),
            live: BTreeMap::new(),
            last_generations: BTreeMap::new(),
            results: Vec::new(),
            accepting_clients: Vec::new(),
            activated: Vec::new(),
            stopped: Vec::new(),
            missing_binaries: Vec::new(),
            ignore_sigterm: Vec::new(),
            never_ready: Vec::new(),
            pending_actions: VecDeque::new(),
            is_running_actions: false,
            making_progress: Vec::new(),
            signals: Vec::new(),
            in_io_wait: Vec::new(),
            unkillable: Vec::new(),
            activity_units: 0,
            never_ack: Vec::new(),
            crash_looping: Vec::new(),
            escalated: Vec::new(),
            reexec_outcome: None,
            transitions: Vec::new(),
            installed: BTreeMap::new(),
            exiting_programs: BTreeMap::new(),
            hanging_programs: Vec::new(),
            executed: Vec::new(),
            fallbacks: Vec::new(),
            automatic_scales: Vec::new(),
        }
    }

    fn begin(&mut self, kind: OpKind, names: &[&str], flags: Flags) -> Result<u64, CommandRefusal> {
        let names = names.iter().map(|n| (*n).to_owned()).collect();
        let id = self.table.begin_op(self.now, Request::with_params(kind, Flags { names, ..flags }));
        self.tick();
        id
    }

    fn start(&mut self) {
        self.begin(OpKind::Start, &[], Flags::default()).unwrap();
    }

    fn tick(&mut self) {
        let actions = self.table.tick(self.now);
        self.run_actions(actions);
    }

    fn send_event(&mut self, name: InstanceName, event: ProcessEvent) {
        let Some(generation) = self.live.get(&name).copied() else { return };
        if matches!(event, ProcessEvent::Exited(_)) {
            self.live.remove(&name);
            self.stopped.push(name);
        }
        let actions = self.table.step(self.now, name, generation, event);
        self.run_actions(actions);
    }

    fn exit_process(&mut self, daemon: Daemon, exit: ProcessExit) {
        self.send_event(slot0(daemon), ProcessEvent::Exited(exit));
    }

    /// Lets `ms` pass, and runs the table at each deadline.
    fn advance_ms(&mut self, ms: u64) {
        let until = self.now + Duration::from_millis(ms);
        while let Some(next) = self.table.next_deadline().filter(|d| *d <= until) {
            self.now = self.now.max(next);
            self.tick();
            let next_deadline = self.table.next_deadline();
            assert!(
                next_deadline.is_none_or(|d| d > self.now),
                "nothing was done at {:?}: the supervisor would spin on {next_deadline:?}",
                self.now
            );
        }
        self.now = until;
        self.tick();
    }

    fn run_actions(&mut self, actions: Vec<Action>) {
        self.pending_actions.extend(actions);
        if std::mem::replace(&mut self.is_running_actions, true) {
            return;
        }
        while let Some(action) = self.pending_actions.pop_front() {
            self.run_action(action);
        }
        self.is_running_actions = false;
        self.ack_epochs();
    }

    /// Makes all daemons that can do so acknowledge the epoch.
    fn ack_epochs(&mut self) {
        let epoch = self.table.epoch();
        let unacked = |i: &&Instance| {
            i.process.as_ref().is_some_and(|p| p.acked_epoch < epoch) && !self.never_ack.contains(&i.name)
        };
        let unacked: Vec<(InstanceName, u64)> =
            self.table.instances().filter(unacked).map(|i| (i.name, i.generation)).collect();
        if unacked.is_empty() {
            return;
        }
        for (name, incarnation) in unacked {
            self.table.ack_epoch(name, incarnation, epoch);
        }
        let actions = self.table.tick(self.now);
        self.run_actions(actions);
    }

    fn run_action(&mut self, action: Action) {
        match action {
            Action::Spawn(name, generation) => {
                assert!(!self.live.contains_key(&name), "two live processes of {name}");
                assert!(
                    self.last_generations.insert(name, generation) < Some(generation),
                    "generation {generation} of {name} was already used"
                );
                let program = self.choose_program(name);
                if self.missing_binaries.contains(&name.daemon) {
                    let cause = FailureCause::Spawn { text: "cannot execute /x: No such file".into(), permanent: true };
                    let actions = self.table.step(self.now, name, generation, ProcessEvent::SpawnFailed(cause));
                    self.run_actions(actions);
                    return;
                }
                self.live.insert(name, generation);
                let event = ProcessEvent::Spawned {
                    pid: 1,
                    incarnation: generation,
                    started_at: self.now,
                    exec_time: Duration::ZERO,
                    config_fingerprint: 1,
                };
                self.send_event(name, event);
                if let Some(code) = self.exiting_programs.get(&program).copied() {
                    self.send_event(name, ProcessEvent::Exited(ProcessExit::Code(code)));
                } else if !self.hanging_programs.contains(&program) {
                    self.send_event(name, ProcessEvent::HealthUp);
                }
            }
            Action::Activate(name, _) => {
                for requirement in self.table.spec().requires(name.daemon).collect::<Vec<_>>() {
                    // The instance reports that it is ready. A later action in the same step may already be ending it.
                    let is_ready = |i: &Instance| {
                        i.is_ready() || i.process.as_ref().is_some_and(|p| p.serving && p.termination.is_some())
                    };
                    assert!(
                        self.table.instances().filter(|i| i.name.daemon == requirement).any(is_ready),
                        "{name} activated before {requirement} was ready"
                    );
                }
                self.activated.push(name);
                let hangs = self.program(name).is_some_and(|program| self.hanging_programs.contains(&program));
                if !hangs && !self.never_ready.contains(&name) {
                    self.send_event(name, ProcessEvent::Serving(true));
                }
            }
            Action::AllowClients(name, _) => {
                // A start that fails in between is rolled back completely.
                assert!(self.table.accepts_clients() || self.table.ops().iter().any(Op::is_taking_node_down));
                self.accepting_clients.push(name);
            }
            Action::Signal(name, generation, step) => {
                assert_eq!(
                    self.live.get(&name),
                    Some(&generation),
                    "a signal was sent to a process that does not exist"
                );
                self.signals.push((name, step));
                match step {
                    TerminationStep::Term if self.ignore_sigterm.contains(&name) => {}
                    TerminationStep::Term => self.send_event(name, ProcessEvent::Exited(ProcessExit::Code(0))),
                    TerminationStep::Abort => {}
                    TerminationStep::Kill if self.unkillable.contains(&name) => {}
                    TerminationStep::Kill => {
                        self.send_event(name, ProcessEvent::Exited(ProcessExit::Signal { signal: 9, core: false }))
                    }
                    TerminationStep::Stuck => panic!("there is no signal beyond SIGKILL"),
                }
            }
            Action::SampleActivity(name, _) => {
                self.activity_units += if self.making_progress.contains(&name) { 100 } else { 0 };
                self.send_event(
                    name,
                    ProcessEvent::ActivitySampled(ActivitySample {
                        units: self.activity_units,
                        in_io_wait: self.in_io_wait.contains(&name),
                    }),
                );
            }
            Action::Quiesce { op, .. } => {
                self.table.on_quiesce_report(self.now, op, InFlightCounts::default(), true);
                self.tick();
            }
            Action::OpEnd(_, end) => self.results.push(*end),
            Action::ReportCrashLoop(name, _) => self.crash_looping.push(name),
            Action::Escalate(name) => self.escalated.push(name),
            Action::ReportFallback(name, reason) => self.fallbacks.push((name, reason.text)),
            Action::Reexec(name, _) => {
                self.choose_program(name);
                if let Some(outcome) = self.reexec_outcome.clone() {
                    self.send_event(name, ProcessEvent::ReexecFinished(outcome));
                }
            }
            Action::ReportTransition(event) => self.transitions.push(*event),
            Action::Autoscale(request) => {
                self.automatic_scales.push(request.kind);
                self.table.begin_op(self.now, *request).unwrap();
                self.tick();
            }
            Action::Probe(..)
            | Action::OpText { .. }
            | Action::OpVerified { .. }
            | Action::LogInstance { .. }
            | Action::RecordCrash(..)
            | Action::RecordMetric(..) => {}
        }
    }

    fn choose_program(&mut self, name: InstanceName) -> ProgramId {
        let installed = self.installed.get(&name.daemon).copied().unwrap_or(FIRST_PROGRAM);
        let program = self.table.choose_program(name, installed);
        self.executed.push((name, program));
        program
    }

    fn program(&self, name: InstanceName) -> Option<ProgramId> {
        self.table.instances().find(|instance| instance.name == name)?.program
    }

    fn state(&self, name: InstanceName) -> State {
        self.table.view(self.now, name).unwrap().state
    }

    fn last_result(&self) -> &OpResult {
        self.results.last().expect("an operation ended")
    }
}

#[test]
fn starts_in_order_allows_clients_last_and_records_timing() {
    let mut sim = Simulation::new();
    sim.start();
    let order: Vec<Daemon> = sim.activated.iter().map(|n| n.daemon).collect();
    assert_eq!(order.first(), Some(&Daemon::Cluster));
    assert_eq!(order.last(), Some(&Daemon::PluginHost));
    assert_eq!(sim.last_result().code(), 0);
    assert_eq!(sim.last_result().timing.as_ref().unwrap().rows.len(), 7);
    assert_eq!(sim.accepting_clients, [slot0(Daemon::Gateway), slot0(Daemon::Api)]);
    assert_eq!(sim.table.node_state(), NodeState::Ready);
}

#[test]
fn rollback_stops_everything_in_reverse_order() {
    let mut sim = Simulation::new();
    sim.missing_binaries.push(Daemon::Worker(Pool::Push));
    sim.start();
    assert_eq!(sim.last_result().code(), 6);
    assert!(
        sim.last_result().message.contains("worker.push@0 failed: cannot execute"),
        "{}",
        sim.last_result().message
    );
    assert_eq!(sim.stopped.last(), Some(&slot0(Daemon::Cluster)));
    assert!(sim.live.is_empty());
    assert!(sim.accepting_clients.is_empty());
}

#[test]
fn failed_start_names_every_failed_daemon() {
    let flags = [
        Flags::default(),
        Flags { no_rollback: true, ..Default::default() },
        Flags { keep_going: true, ..Default::default() },
    ];
    for (flags, code) in flags.into_iter().zip([6, 5, 5]) {
        let mut sim = Simulation::new();
        sim.missing_binaries.extend([Daemon::Gateway, Daemon::Worker(Pool::Push), Daemon::PluginHost]);
        sim.begin(OpKind::Start, &[], flags).unwrap();
        sim.advance_ms(3000);
        let mut named: Vec<&str> =
            sim.last_result().message.split("; ").filter_map(|part| Some(part.split_once(" failed: ")?.0)).collect();
        named.sort_unstable();
        assert_eq!((sim.last_result().code(), named), (code, vec!["gateway@0", "plugin-host@0", "worker.push@0"]));
    }
}

#[test]
fn failed_start_waits_briefly_for_starting_daemons() {
    let user = Daemon::Worker(Pool::User);
    let failing = || {
        let mut sim = Simulation::new();
        sim.never_ready.extend([slot0(user), slot0(CHANNEL)]);
        sim.start();
        sim.exit_process(user, ProcessExit::Code(78));
        sim.advance_ms(500);
        assert!(sim.results.is_empty());
        assert!(sim.signals.is_empty());
        sim
    };
    let first = "worker.user@0 failed: exit 78 (configuration refused)";
    let mut sim = failing();
    sim.exit_process(CHANNEL, ProcessExit::Code(3));
    assert_eq!(sim.last_result().message, format!("{first}; worker.channel@0 failed: exit 3"));
    assert!(sim.table.is_down());
    assert!(sim.accepting_clients.is_empty());

    let mut sim = failing();
    sim.advance_ms(2500);
    assert_eq!((sim.last_result().message.as_str(), sim.table.is_down()), (first, true));

    let mut sim = failing();
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    assert_eq!((sim.results[0].message.as_str(), sim.table.is_down()), (first, true));
}

#[test]
fn clean_stop_reports_no_degraded_daemon() {
    let cascade = Flags { cascade: true, ..Default::default() };
    for (kind, names, flags) in [
        (OpKind::Stop, &[][..], Flags::default()),
        (OpKind::Restart, &[], Flags::default()),
        (OpKind::Stop, &["api"], cascade),
    ] {
        let mut sim = Simulation::new();
        sim.start();
        sim.ignore_sigterm.push(slot0(Daemon::PluginHost));
        sim.begin(kind, names, flags).unwrap();
        assert_eq!(sim.state(slot0(Daemon::Api)), State::Ready, "it serves until its dependents have stopped");
        sim.send_event(slot0(CHANNEL), ProcessEvent::Serving(false));
        assert_eq!(sim.state(slot0(CHANNEL)), State::Draining);
        sim.exit_process(Daemon::PluginHost, ProcessExit::Code(0));
        assert_eq!(sim.last_result().code(), 0);
        assert_eq!(sim.transitions.iter().find(|event| event.to == "degraded"), None, "{kind:?} {names:?}");
    }
}

#[test]
fn no_rollback_and_keep_going_leave_daemons_running() {
    for (flags, live) in
        [(Flags { no_rollback: true, ..Default::default() }, 6), (Flags { keep_going: true, ..Default::default() }, 6)]
    {
        let mut sim = Simulation::new();
        sim.missing_binaries.push(Daemon::Worker(Pool::Push));
        sim.begin(OpKind::Start, &[], flags).unwrap();
        sim.advance_ms(3000);
        assert_eq!(sim.last_result().code(), 5);
        assert_eq!(sim.live.len(), live);
        assert_eq!(sim.state(slot0(Daemon::PluginHost)), State::Blocked);
    }
}

#[test]
fn crash_restarts_only_that_daemon_and_allows_clients() {
    let mut sim = Simulation::new();
    sim.start();
    sim.advance_ms(1000);
    sim.exit_process(Daemon::Gateway, ProcessExit::Signal { signal: 9, core: false });
    sim.advance_ms(300);
    assert_eq!(sim.live.get(&slot0(Daemon::Gateway)), Some(&2));
    assert_eq!(sim.accepting_clients.iter().filter(|n| n.daemon == Daemon::Gateway).count(), 2);
    assert_eq!(sim.live.get(&slot0(Daemon::Api)), Some(&1));
}

#[test]
fn permanent_exit_needs_manual_start() {
    let mut sim = Simulation::new();
    sim.start();
    sim.exit_process(Daemon::Api, ProcessExit::Code(78));
    sim.advance_ms(100_000);
    assert_eq!(sim.state(slot0(Daemon::Api)), State::Failed);
    sim.begin(OpKind::Start, &["api"], Flags::default()).unwrap();
    assert_eq!(sim.state(slot0(Daemon::Api)), State::Ready);
}

#[test]
fn three_consecutive_misses_count_as_hang() {
    let mut sim = Simulation::new();
    sim.start();
    let user = slot0(Daemon::Worker(Pool::User));
    for outcome in [
        ProbeResult::NoResponse,
        ProbeResult::NoResponse,
        ProbeResult::Responded,
        ProbeResult::NoResponse,
        ProbeResult::NoResponse,
    ] {
        sim.send_event(user, ProcessEvent::LivenessChecked(outcome));
    }
    assert_eq!(sim.state(user), State::Suspect);
    sim.send_event(user, ProcessEvent::LivenessChecked(ProbeResult::NoResponse));
    assert_eq!(sim.state(user), State::Stopping, "SIGABRT was sent, a core may be written");
    sim.advance_ms(5_100);
    sim.advance_ms(500);
    assert_eq!(sim.live.get(&user), Some(&2), "killed after the grace, restarted");
}

#[test]
fn stop_runs_in_reverse_and_counts_no_crash() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    let order: Vec<Daemon> = sim.stopped.iter().map(|n| n.daemon).collect();
    assert_eq!(order.first(), Some(&Daemon::PluginHost));
    assert_eq!(order.get(4..), Some([Daemon::Api, Daemon::Gateway, Daemon::Cluster].as_slice()));
    assert!(sim.last_result().stops.iter().all(|s| s.outcome == "clean"));
    assert!(sim.table.is_down());
    assert!(sim.table.views(sim.now).iter().all(|v| v.restarts == 0));
    sim.start();
    assert_eq!(sim.table.node_state(), NodeState::Ready);
}

#[test]
fn ignored_sigterm_ends_in_kill_and_fast_stop_kills_sooner() {
    for (flags, deadline_ms) in [(None, 10_000), (Some(Flags { fast: true, ..Default::default() }), 1_000)] {
        let mut sim = Simulation::new();
        sim.ignore_sigterm.push(slot0(Daemon::Api));
        sim.start();
        sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
        if let Some(flags) = flags {
            sim.begin(OpKind::Stop, &[], flags).unwrap();
        }
        sim.advance_ms(deadline_ms - 1);
        assert!(sim.live.contains_key(&slot0(Daemon::Cluster)), "the order is kept while one drains");
        sim.advance_ms(2);
        assert!(sim.live.is_empty());
        let row = sim.last_result().stops.iter().find(|s| s.name == "api@0").unwrap();
        assert_eq!(row.outcome, "forced");
    }
}

#[test]
fn scale_bumps_epoch_and_drains_highest_slots() {
    let mut sim = Simulation::new();
    sim.start();
    sim.begin(OpKind::Scale(CHANNEL, 3), &[], Flags::default()).unwrap();
    assert_eq!((sim.table.epoch(), sim.live.len()), (4, 9), "three steps of a move");
    sim.begin(OpKind::Scale(CHANNEL, 1), &[], Flags::default()).unwrap();
    assert_eq!((sim.table.epoch(), sim.live.len()), (7, 7));
    assert!(sim.live.contains_key(&slot0(CHANNEL)));
    assert_eq!(sim.begin(OpKind::Scale(CHANNEL, 0), &[], Flags::default()).unwrap_err().code(), 64);
    assert_eq!(sim.begin(OpKind::Scale(Daemon::Api, 2), &[], Flags::default()).unwrap_err().code(), 64);
}

#[test]
fn conflicting_commands_are_refused_or_cancelled() {
    let mut sim = Simulation::new();
    sim.never_ready.push(slot0(Daemon::Cluster));
    sim.start();
    let no_wait = Flags { no_wait: true, ..Default::default() };
    assert_eq!(sim.begin(OpKind::Restart, &["api"], no_wait).unwrap_err().code(), 75);
    assert_eq!(sim.begin(OpKind::Stop, &["nobody"], Flags::default()).unwrap_err().code(), 4);
    sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
    assert_eq!(sim.results.first().unwrap().code(), 7, "the start was cancelled");
    assert_eq!(sim.last_result().code(), 0);
    assert!(sim.table.is_down());
}

#[derive(Debug, Clone)]
enum Step {
    Exit(usize, i32),
    Serving(usize, bool),
    MissCheck(usize),
    Probe(usize, bool),
    LoseHealth(usize),
    Advance(u64),
    Start(Option<usize>),
    Stop(Option<usize>, bool),
    Restart(Option<usize>),
    Roll(Option<usize>, u32, u32, u32),
    ForceStop(usize),
    Cancel(u64),
    Hold(usize),
    Unhold(usize),
    Reset(usize),
    Scale(u16),
    /// Load of the channel pool in fully busy workers, and its duration in seconds.
    Load(u8, u32),
    ResetScale,
    IgnoreSigterm(usize),
    NeverReady(usize),
    RemoveBinary(usize),
    ClearFaults,
}

fn step() -> impl Strategy<Value = Step> {
    let target = 0..9usize;
    prop_oneof![
        4 => (target.clone(), prop::sample::select(vec![0, 1, 75, 78])).prop_map(|(index, c)| Step::Exit(index, c)),
        2 => (target.clone(), any::<bool>()).prop_map(|(index, s)| Step::Serving(index, s)),
        2 => target.clone().prop_map(Step::MissCheck),
        1 => (target.clone(), any::<bool>()).prop_map(|(index, a)| Step::Probe(index, a)),
        1 => target.clone().prop_map(Step::LoseHealth),
        4 => (0..40_000u64).prop_map(Step::Advance),
        2 => prop::option::of(target.clone()).prop_map(Step::Start),
        2 => (prop::option::of(target.clone()), any::<bool>()).prop_map(|(index, f)| Step::Stop(index, f)),
        2 => prop::option::of(target.clone()).prop_map(Step::Restart),
        2 => (prop::option::of(target.clone()), 0..3u32, 0..3u32, 0..3u32)
            .prop_map(|(index, u, c, s)| Step::Roll(index, u, c, s)),
        1 => target.clone().prop_map(Step::ForceStop),
        1 => (0..6u64).prop_map(Step::Cancel),
        1 => target.clone().prop_map(Step::Hold),
        1 => target.clone().prop_map(Step::Unhold),
        1 => target.clone().prop_map(Step::Reset),
        2 => (1..4u16).prop_map(Step::Scale),
        4 => (0..4u8, prop::sample::select(vec![5, 5, 5, 185])).prop_map(|(load, seconds)| Step::Load(load, seconds)),
        1 => Just(Step::ResetScale),
        1 => target.clone().prop_map(Step::IgnoreSigterm),
        1 => target.clone().prop_map(Step::NeverReady),
        1 => target.prop_map(Step::RemoveBinary),
        2 => Just(Step::ClearFaults),
    ]
}

impl Simulation {
    fn pick(&self, index: usize) -> InstanceName {
        let names: Vec<InstanceName> = self.table.instances().map(|i| i.name).collect();
        names[index % names.len()]
    }

    fn apply_step(&mut self, step: Step) {
        let name = |sim: &Self, target: Option<usize>| target.map(|index| sim.pick(index).to_string());
        let op = |sim: &mut Self, kind, target: Option<String>, flags| {
            let names: Vec<&str> = target.as_deref().into_iter().collect();
            // The command may be refused. The invariants must hold either way.
            drop(sim.begin(kind, &names, flags));
        };
        match step {
            Step::Exit(index, code) => self.send_event(self.pick(index), ProcessEvent::Exited(ProcessExit::Code(code))),
            Step::Serving(index, serving) => self.send_event(self.pick(index), ProcessEvent::Serving(serving)),
            Step::MissCheck(index) => {
                self.send_event(self.pick(index), ProcessEvent::LivenessChecked(ProbeResult::NoResponse))
            }
            Step::Probe(index, alive) => self.send_event(
                self.pick(index),
                ProcessEvent::Probed(if alive { ProbeResult::Responded } else { ProbeResult::NoResponse }),
            ),
            Step::LoseHealth(index) => self.send_event(self.pick(index), ProcessEvent::HealthLost),
            Step::Advance(ms) => self.advance_ms(ms),
            Step::Start(index) => op(self, OpKind::Start, name(self, index), Flags::default()),
            Step::Stop(index, fast) => {
                op(self, OpKind::Stop, name(self, index), Flags { fast, cascade: true, ..Default::default() })
            }
            Step::Restart(index) => op(self, OpKind::Restart, name(self, index), Flags::default()),
            Step::Roll(index, max_unavailable, canary, surge) => {
                op(
                    self,
                    OpKind::Roll,
                    name(self, index),
                    Flags { max_unavailable, canary, surge, ..Default::default() },
                );
            }
            Step::ForceStop(index) => {
                op(self, OpKind::Stop, name(self, Some(index)), Flags { force_alone: true, ..Default::default() })
            }
            Step::Cancel(offset) => {
                let latest = self
                    .table
                    .ops()
                    .iter()
                    .map(Op::id)
                    .chain(self.table.queued_requests().map(|queued| queued.id))
                    .max()
                    .unwrap_or(0);
                drop(self.table.cancel(self.now, latest.saturating_sub(offset), "a test"));
                self.tick();
            }
            Step::Hold(index) => drop(self.table.hold(&[self.pick(index).to_string()])),
            Step::Unhold(index) => drop(self.table.unhold(&[self.pick(index).to_string()])),
            Step::Reset(index) => {
                drop(self.table.reset(&[self.pick(index).to_string()]));
                self.tick();
            }
            Step::Scale(slots) => drop(self.begin(OpKind::Scale(CHANNEL, slots), &[], Flags::default())),
            Step::Load(load, seconds) => self.run_load(load.into(), seconds),
            Step::ResetScale => drop(self.reset_scale()),
            Step::IgnoreSigterm(index) => self.ignore_sigterm.push(self.pick(index)),
            Step::NeverReady(index) => self.never_ready.push(self.pick(index)),
            Step::RemoveBinary(index) => self.missing_binaries.push(self.pick(index).daemon),
            Step::ClearFaults => {
                (self.ignore_sigterm, self.never_ready, self.missing_binaries) = (Vec::new(), Vec::new(), Vec::new())
            }
        }
    }
}

/// Number of operations that have not ended. Every operation must end exactly once.
fn pending_op_count(sim: &Simulation) -> usize {
    sim.table.ops().len() + sim.table.queued_requests().count()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    /// With any sequence of events, the invariants of `ProcessTable::check_invariants` and the assertions of the
    /// simulation hold. A full stop always ends. A start after it always reaches Ready, once the simulated processes
    /// obey again.
    #[test]
    fn invariants_hold_and_node_can_always_restart(steps in prop::collection::vec(step(), 1..60),
        start_parallelism in 0u16..4, spec in tuning::any_spec()) {
        let spec = NodeSpec { pool_maxima: BTreeMap::from([(CHANNEL, 3)]), ..spec };
        let mut sim = Simulation::with_spec(NodeSpec { start_parallelism: NonZeroU16::new(start_parallelism), ..spec });
        sim.start();
        for step in steps {
            sim.apply_step(step);
            prop_assert_eq!(sim.table.check_invariants(sim.now), Ok(()));
        }
        sim.apply_step(Step::ClearFaults);
        sim.begin(OpKind::Stop, &[], Flags::default()).unwrap();
        sim.advance_ms(200_000);
        prop_assert!(sim.table.is_down());
        prop_assert!(sim.live.is_empty());
        sim.start();
        sim.advance_ms(10_000);
        prop_assert_eq!(sim.table.node_state(), NodeState::Ready);
        prop_assert_eq!(pending_op_count(&sim), 0);
    }
}
