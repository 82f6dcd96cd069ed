//! The engine passes process events to the [`ProcessTable`], which makes all decisions, and carries out the actions
//! that it returns. The engine owns every child process and runs on the main thread.
//!
//! [`Engine`] is the event loop, and decides the order in which its parts act. Each part owns its state, and gets what
//! it needs from the others as arguments. No part calls the engine. See `docs/internals/supervisor.md` §7.

mod actions;
mod address_wait;
mod children;
mod cluster_watch;
mod command;
pub mod control_sockets;
mod crash_recorder;
pub(crate) mod daemon_calls;
mod first_start;
pub(crate) mod health;
mod inbox;
mod launcher;
#[cfg(test)]
mod liveness_tests;
mod operation_log;
mod ports;
mod programs;
mod publish;
mod reexec;
mod reload;
mod reporter;
mod shutdown;
mod spare_fds;
pub mod spawn;
mod start;
mod start_record;
mod state_files;
pub mod watchdog;

use std::sync::Arc;
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook_tokio::Signals;
use tokio::sync::{mpsc, watch};
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Daemon, Exit, InstanceName};

pub use command::{Explanation, InstanceCommand};

use crate::config::Config;
use crate::console::Console;
use crate::metrics::Counters;
use crate::node_dirs::NodeDirs;
use crate::observe::load_meter::LoadMeter;
use crate::observe::snapshot::Snapshot;
use crate::observe::start_history::StartHistory;
use crate::os::cgroup::Cgroups;
use crate::os::usage::UsageReader;
use crate::process_table::backoff::Time;
use crate::process_table::event_cause::EventCause;
use crate::process_table::{CommandRefusal, InFlightCounts, ProcessEvent, ProcessTable, State};
use crate::systemd::notify::{Notifier, PassedFds};
use crate::takeover::predecessor::{InheritedState, InitialState};
use crate::takeover::reexec::ReexecContext;
use children::Children;
use cluster_watch::ClusterWatch;
use crash_recorder::EndedProcess;
use first_start::FirstStart;
use inbox::{Inbox, Input};
use launcher::Launcher;
use operation_log::OperationLog;
use ports::Ports;
use programs::Programs;
use publish::PublishedState;
use reexec::{Reexec, ReexecCaller};
use reload::ActiveConfig;
use reporter::Reporter;
use shutdown::Shutdown;
use state_files::StateFiles;

/// Update period of status texts that contain a time, while an operation or a change of state is in progress.
const STATUS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Sends events about one process (generation) of a daemon to the engine.
#[derive(Debug, Clone)]
pub(crate) struct ProcessEventSender {
    tx: mpsc::Sender<Msg>,
    name: InstanceName,
    generation: u64,
}

impl ProcessEventSender {
    pub(crate) async fn send(&self, event: ProcessEvent) {
        // The error is ignored: it means that the engine has ended, and then events no longer matter.
        self.tx.send(Msg::ProcessEvent(self.name, self.generation, event)).await.ok();
    }
}

#[derive(Debug)]
enum Msg {
    ProcessEvent(InstanceName, u64, ProcessEvent),
    ProcessExited(InstanceName, u64),
    QuiesceReport(u64, InFlightCounts, bool),
    TrialFinished(Result<(), CommandRefusal>),
    CallerDisconnected(u64),
    ConfigLoaded(Result<Box<Config>, String>),
}

/// Work that the control thread sends to the engine.
pub type Command = Box<dyn FnOnce(&mut Engine) + Send>;

/// Parts from which the engine is built.
#[derive(Debug)]
pub struct EngineParts {
    pub config: Arc<Config>,
    /// Folders and locks of the node.
    pub node_dirs: NodeDirs,
    /// State left by an earlier supervisor. Its epoch is already on disk.
    pub initial_state: InitialState,
    /// Commands of clients.
    pub commands: mpsc::Receiver<Command>,
    /// Events for the control thread.
    pub events: mpsc::Sender<pb::Event>,
    pub counters: Arc<Counters>,
    pub console: Console,
    /// Connection to systemd.
    pub notifier: Notifier,
    /// Descriptors passed by systemd.
    pub passed_fds: PassedFds,
    /// Sockets that are handed over at a reexec of the supervisor.
    pub reexec_context: ReexecContext,
    /// Control groups of the instances, if they can be used.
    pub cgroups: Option<Cgroups>,
}

/// Runs the [`ProcessTable`] and carries out its actions. Each part has private fields, so only its own functions
/// change them.
#[derive(Debug)]
pub struct Engine {
    config: ActiveConfig,
    process_table: ProcessTable,
    /// Zero point of the table's clock.
    clock_origin: Instant,
    children: Children,
    launcher: Launcher,
    load_meter: LoadMeter,
    cluster_watch: ClusterWatch,
    programs: Programs,
    ports: Ports,
    inbox: Inbox,
    operations: OperationLog,
    published: PublishedState,
    state_files: StateFiles,
    reexec: Reexec,
    reporter: Reporter,
    notifier: Notifier,
    first_start: FirstStart,
    shutdown: Shutdown,
}

impl Engine {
    /// Builds an engine for a node that is down, or for the processes that an earlier supervisor left. Returns
    /// it together with the argument for [`Self::run`].
    #[must_use]
    pub fn new(parts: EngineParts) -> (Self, InheritedState) {
        let EngineParts {
            config,
            node_dirs,
            initial_state,
            commands,
            events,
            counters,
            console,
            notifier,
            passed_fds,
            reexec_context,
            cgroups,
        } = parts;
        let InitialState { table, clock_origin, epoch, listeners, saved_registry, inherited, .. } = initial_state;
        let inbox = Inbox::new(commands);
        let engine = Self {
            children: Children::new(&config, inbox.sender(), clock_origin, cgroups, counters.clone()),
            ports: Ports::new(listeners, passed_fds),
            operations: OperationLog::new(StartHistory::open(config.start_history_path())),
            state_files: StateFiles::new(&config, node_dirs, saved_registry, epoch, clock_origin),
            published: PublishedState::new(),
            reexec: Reexec::new(reexec_context),
            launcher: Launcher::new(clock_origin),
            load_meter: LoadMeter::new(UsageReader::new(&config.data_dir)),
            cluster_watch: ClusterWatch::default(),
            programs: Programs::default(),
            first_start: FirstStart::new(&config),
            shutdown: Shutdown::default(),
            reporter: Reporter::new(events, counters, console, clock_origin),
            config: ActiveConfig::new(config),
            process_table: table,
            clock_origin,
            inbox,
            notifier,
        };
        engine.publish_snapshot(engine.now());
        (engine, inherited)
    }

    /// Status and node table, updated on each change.
    #[must_use]
    pub fn subscribe_state(&self) -> (watch::Receiver<Arc<Snapshot>>, watch::Receiver<Arc<node::Table>>) {
        self.published.subscribe()
    }

    /// Starts the node and runs it until it has to end. Returns the exit code and the locks. The caller keeps the locks
    /// until it has removed the sockets.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub async fn run(mut self, inherited: InheritedState) -> std::io::Result<(Exit, NodeDirs)> {
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGCHLD])?;
        crate::early_stop::disarm();
        crate::takeover::reexec::unblock_signals()?;
        self.resume_or_start(inherited);
        loop {
            self.tick();
            if let Some(code) = self.shutdown.exit_code() {
                if code == Exit::Success || self.shutdown.is_escalated() {
                    self.state_files.remove_registry();
                }
                if self.process_table.is_down() {
                    self.state_files.remove_saved_config();
                }
                let runtime_dir = self.state_files.runtime_dir();
                self.children.terminate_orphans(self.config.get(), runtime_dir, self.reexec.trial_pid());
                self.reporter.console().close_detach_pipe(code.code());
                return Ok((code, self.state_files.into_node_dirs()));
            }
            self.wait_for_input(&mut signals).await;
        }
    }

    async fn wait_for_input(&mut self, signals: &mut Signals) {
        let wake_at = self.next_wakeup();
        // Both branches are cancel-safe.
        let input = tokio::select! {
            input = self.inbox.next(signals, wake_at) => input,
            () = self.cluster_watch.wait_failing_over(!self.process_table.is_failing_over()) => return,
        };
        match input {
            Input::Messages(messages) => {
                for msg in messages {
                    self.on_message(msg);
                }
            }
            Input::Command(command) => command(self),
            Input::Signal(signal) => self.on_signal(signal),
            Input::Timeout => {}
        }
    }

    fn now(&self) -> Time {
        self.clock_origin.elapsed()
    }

    /// Runs the table once, carries out its actions, and publishes the result.
    fn tick(&mut self) {
        if self.first_start.retry_at().is_some_and(|at| at <= Instant::now()) {
            self.begin_first_start();
        }
        if self.load_meter.next_due() <= self.now() {
            self.measure_load();
        }
        let has_candidate = self.process_table.has_candidate_program();
        if has_candidate {
            self.programs.refresh(self.config.get(), &mut self.process_table);
        }
        self.process_table.set_failing_over(self.cluster_watch.is_failing_over());
        let actions = self.process_table.tick(self.now());
        self.run_actions(actions);
        self.cluster_watch.update(self.config.get(), self.process_table.has_bucket_move());
        if has_candidate {
            self.programs.close_unneeded(&self.process_table);
        }
        if self.process_table.is_down() {
            self.ports.close(&mut self.notifier);
        }
        self.first_start.record_if_up(self.now(), self.config.get(), &self.process_table, self.reporter.console());
        self.publish();
        self.notifier.update(&self.published.snapshot(), self.process_table.next_deadline().is_some());
        self.save_registry();
    }

    /// Measures the workers that own buckets. One that has none yet would make its pool look uneven.
    fn measure_load(&mut self) {
        let mut workers = Vec::new();
        for view in &self.published.snapshot().instances {
            if matches!(view.name.daemon, Daemon::Worker(_))
                && matches!(view.state, State::Ready | State::Degraded | State::Suspect)
                && view.name.slot < self.process_table.owner_count(view.name.daemon)
            {
                workers.push((view.name, view.pid));
            }
        }
        let now = self.now();
        let sample = self.load_meter.measure(now, &workers);
        if self.cluster_watch.poll() {
            self.process_table.on_cluster_change(now);
        }
        self.process_table.on_load_sample(now, sample);
    }

    /// Saves and publishes the state of the table.
    fn publish(&mut self) {
        let now = self.now();
        self.published.unfreeze_if_due(&self.process_table);
        // Save the assignment of work (buckets) to slots before publishing it, so that the next supervisor knows what
        // was published.
        if self.save_epoch() {
            self.published.update_node_table(now, self.config.get(), &self.process_table);
        }
        // Pool sizes that commands have set must survive this process.
        self.state_files.save_overrides(self.config.get(), &self.process_table);
        self.publish_snapshot(now);
        for op in self.process_table.ops() {
            self.operations.publish_progress(op.id(), || self.process_table.blockers(now, op));
        }
    }

    fn publish_snapshot(&self, now: Time) {
        let config = self.config.get();
        let wait = self.first_start.address_wait();
        let snapshot = publish::build_snapshot(now, config, &self.process_table, &self.operations, &self.ports, wait);
        self.published.set_snapshot(Snapshot { load: self.load_meter.report(), ..snapshot });
    }

    /// Writes the epoch of the table to disk. `false`: the table must not be published, and the next tick tries again.
    fn save_epoch(&mut self) -> bool {
        let epoch = self.process_table.epoch();
        if !self.state_files.is_epoch_saved(epoch) {
            self.save_registry();
            self.state_files.save_epoch(epoch, self.reporter.console());
        }
        self.state_files.is_epoch_saved(epoch)
    }

    fn save_registry(&mut self) {
        let config = self.config.get();
        let first_start_done = self.first_start.is_over();
        self.state_files.save_registry(config, &self.process_table, &self.ports, &mut self.children, first_start_done);
    }

    fn next_wakeup(&self) -> Option<Instant> {
        let is_steady = |s: State| matches!(s, State::Ready | State::Down | State::Failed | State::Exited);
        // If the epoch could not be written to disk, the node table was not published. Try again soon, even if nothing
        // else happens.
        let unpublished = !self.state_files.is_epoch_saved(self.process_table.epoch());
        let is_changing = unpublished
            || self.published.snapshot().instances.iter().any(|i| !is_steady(i.state))
            || !self.process_table.ops().is_empty();
        let refresh = is_changing.then(|| Instant::now() + STATUS_REFRESH_INTERVAL);
        let due = self.process_table.next_deadline().map(|at| self.clock_origin + at);
        let retry_at = self.first_start.retry_at();
        let measure_at = Some(self.clock_origin + self.load_meter.next_due());
        [refresh, due, retry_at, measure_at, self.published.frozen_until(), self.notifier.next_due()]
            .into_iter()
            .flatten()
            .min()
    }

    fn on_message(&mut self, msg: Msg) {
        match msg {
            Msg::ProcessEvent(name, generation, event) => {
                self.process_table.apply_event(self.now(), name, generation, event)
            }
            Msg::TrialFinished(outcome) => self.on_trial_finished(outcome),
            Msg::QuiesceReport(op, report, done) => self.process_table.on_quiesce_report(self.now(), op, report, done),
            Msg::ProcessExited(name, generation) => self.on_process_exit(name, generation),
            Msg::ConfigLoaded(loaded) => self.on_config_loaded(loaded),
            Msg::CallerDisconnected(op) => self.on_caller_disconnect(op),
        }
    }

    /// Reports the exit to the table once the process, and all processes that it started, have ended.
    fn on_process_exit(&mut self, name: InstanceName, generation: u64) {
        let trial_pid = self.reexec.trial_pid();
        let ended = self.children.pid(name).map(|pid| EndedProcess::inspect(self.config.get(), name, pid));
        let Some(event) = self.children.handle_exit(name, generation, trial_pid, &mut self.notifier) else { return };
        let is_reaped = matches!(event, ProcessEvent::Exited(_));
        self.process_table.apply_event(self.now(), name, generation, event);
        if !is_reaped {
            return;
        }
        if let Some(ended) = ended
            && let Some(last_exit) = self.process_table.view(self.now(), name).and_then(|view| view.last_exit)
        {
            ended.record_if_crashed(self.config.get(), &last_exit, self.launcher.log_start(name));
        }
        self.launcher.refill_spare_fds();
    }

    fn on_signal(&mut self, signal: i32) {
        match signal {
            SIGCHLD => self.on_sigchld(),
            SIGUSR2 => self.begin_reexec(ReexecCaller::Signal),
            SIGQUIT => self.dump_state(),
            SIGUSR1 => self.reopen_log(),
            // The terminal is gone, so nobody can stop the node from it any more. Stop the node now.
            SIGHUP if self.reporter.has_lost_terminal() => self.on_stop_signal(),
            SIGHUP => self.reload_by_signal(),
            _ => self.on_stop_signal(),
        }
    }

    /// Reaps orphans, and probes daemons that were stopped by a signal.
    fn on_sigchld(&mut self) {
        self.children.reap_orphans(self.reexec.trial_pid());
        for (name, generation) in self.children.stopped_by_signal() {
            tracing::warn!(%name, "process was stopped by a signal, probing it");
            self.process_table.apply_event(self.now(), name, generation, ProcessEvent::StoppedBySignal);
        }
    }

    /// The first signal stops the node gracefully. The second shortens all deadlines to one second. The third kills the
    /// daemons.
    fn on_stop_signal(&mut self) {
        let signal_count = self.shutdown.record_signal();
        self.end_first_start(Exit::Cancelled);
        self.notifier.notify_stopping();
        if self.process_table.is_down() {
            self.shutdown.finish();
            return;
        }
        let params = pb::OpRequest { fast: signal_count == 2, now: signal_count > 2, ..Default::default() };
        self.reporter.console().print_line(match signal_count {
            1 => "stopping: signal again for deadlines of 1 s",
            2 => "stopping fast: signal again to kill",
            _ => "killing",
        });
        self.stop_node(params);
    }

    /// Writes the state of all instances as one event. The node goes on.
    fn dump_state(&self) {
        let instances: Vec<_> = self.process_table.instances().collect();
        let text = serde_json::to_string(&instances).unwrap_or_else(|e| e.to_string());
        self.reporter.send_supervisor_event(EventCause::Supervisor, text);
    }

    /// Reopens the supervisor's own log. The event file is opened for each write, and moved logs of daemons are
    /// detected separately.
    fn reopen_log(&mut self) {
        match crate::observe::logs::reopen(self.config.get()) {
            Ok(()) => self.reporter.send_supervisor_event(EventCause::Supervisor, "logs reopened".into()),
            Err(err) => tracing::warn!(%err, "log not reopened"),
        }
    }
}
