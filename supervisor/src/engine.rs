//! The engine passes process events to the [`ProcessTable`], which makes all decisions, and carries out the actions
//! that it returns. The engine owns every child process and runs on the main thread.

mod actions;
mod address_wait;
mod adoption;
mod children;
mod command;
pub mod control_sockets;
mod crash_loop;
pub(crate) mod daemon_calls;
mod first_start;
pub(crate) mod health;
#[cfg(test)]
mod liveness_tests;
mod operation_log;
mod ports;
mod process_exit;
mod publish;
mod reexec;
mod reload;
pub(crate) mod sandbox;
mod shutdown;
mod signal;
mod spare_fds;
pub mod spawn;
mod start_process;
mod start_record;
mod state_files;
pub(crate) mod store_links;
mod tasks;
pub mod watchdog;

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook_tokio::Signals;
use tokio::sync::{mpsc, watch};
use wk_proto::node::v1 as node;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

pub use command::{Explanation, InstanceCommand};

use crate::config::Config;
use crate::console::Console;
use crate::limits::ENGINE_MESSAGES_MAX;
use crate::metrics::Counters;
use crate::node_dirs::NodeDirs;
use crate::observe::snapshot::Snapshot;
use crate::observe::start_history::StartHistory;
use crate::os::cgroup::Cgroups;
use crate::process_table::backoff::Time;
use crate::process_table::{InFlightCounts, ProcessEvent, ProcessTable, Refusal, State};
use crate::systemd::notify::{Notifier, PassedFds};
use crate::takeover::predecessor::{InheritedState, InitialState};
use crate::takeover::reexec::ReexecContext;
use children::Children;
use first_start::FirstStart;
use operation_log::OperationLog;
use ports::Ports;
use publish::PublishedState;
use reexec::ReexecState;
use shutdown::Shutdown;
use spare_fds::SpareFds;
use start_record::StartAttempt;
use state_files::StateFiles;
use tasks::Tasks;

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
    TrialFinished(Result<(), Refusal>),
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
    config: Arc<Config>,
    process_table: ProcessTable,
    /// Zero point of the table's clock.
    clock_origin: Instant,
    children: Children,
    ports: Ports,
    messages: mpsc::Receiver<Msg>,
    commands: mpsc::Receiver<Command>,
    tasks: Tasks,
    operations: OperationLog,
    /// Times of the last full starts.
    start_history: StartHistory,
    published: PublishedState,
    state_files: StateFiles,
    events: mpsc::Sender<pb::Event>,
    inherited: InheritedState,
    reexec_state: ReexecState,
    spare_fds: SpareFds,
    counters: Arc<Counters>,
    console: Console,
    notifier: Notifier,
    /// First start of the node. `None`: it is over.
    first_start: Option<FirstStart>,
    /// `None`: the start is recorded, or needs no record.
    start_attempt: Option<StartAttempt>,
    shutdown: Shutdown,
}

impl Engine {
    /// Builds an engine for a node that is down, or for the processes that an earlier supervisor left.
    #[must_use]
    pub fn new(parts: EngineParts) -> Self {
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
        let (messages_tx, messages) = mpsc::channel(ENGINE_MESSAGES_MAX);
        let engine = Self {
            children: Children::new(&config, messages_tx.clone(), clock_origin, cgroups, counters.clone()),
            tasks: Tasks::new(messages_tx),
            ports: Ports::new(listeners, passed_fds),
            start_history: StartHistory::open(config.start_history_path()),
            state_files: StateFiles::new(&config, node_dirs, saved_registry, epoch, clock_origin),
            operations: OperationLog::default(),
            published: PublishedState::new(),
            reexec_state: ReexecState::new(reexec_context),
            spare_fds: SpareFds::new(),
            first_start: None,
            start_attempt: StartAttempt::begin(&config),
            shutdown: Shutdown::default(),
            config,
            process_table: table,
            clock_origin,
            messages,
            commands,
            events,
            inherited,
            counters,
            console,
            notifier,
        };
        engine.published.set_snapshot(engine.build_snapshot(engine.now()));
        engine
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
    pub async fn run(mut self) -> std::io::Result<(Exit, NodeDirs)> {
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGCHLD])?;
        crate::early_stop::disarm();
        crate::takeover::reexec::unblock_signals()?;
        self.first_start = Some(FirstStart::new(self.config.settings.supervisor.start_retries));
        self.resume_or_start();
        loop {
            self.tick();
            if let Some(code) = self.shutdown.exit_code() {
                if code == Exit::Success || self.shutdown.is_escalated() {
                    self.state_files.remove_registry();
                }
                if self.process_table.is_down() {
                    self.state_files.remove_saved_config();
                }
                self.terminate_orphans();
                self.console.close_detach_pipe(code.code());
                return Ok((code, self.state_files.into_node_dirs()));
            }
            self.wait_for_input(&mut signals).await;
        }
    }

    async fn wait_for_input(&mut self, signals: &mut Signals) {
        let wake_at = self.next_wakeup();
        // All branches are cancel-safe: channel receives, a signal stream, a timer.
        tokio::select! {
            Some(msg) = self.messages.recv() => self.on_messages(msg),
            Some(command) = self.commands.recv() => command(self),
            Some(signal) = signals.next() => self.on_signal(signal),
            () = sleep_until(wake_at) => {}
        }
    }

    fn now(&self) -> Time {
        self.clock_origin.elapsed()
    }

    /// Addresses to show to users. Empty while nothing listens.
    fn addresses(&self) -> Vec<String> {
        let mut addresses = self.ports.listeners().addresses();
        // The api daemon opens the port of the demo itself.
        let demo = &self.config.settings.demo;
        if demo.on && demo.addr.0.port() != 0 && !addresses.is_empty() {
            addresses.push(format!("demo http://{}/chatdemo", demo.addr.0));
        }
        addresses
    }

    /// Runs the table once, carries out its actions, and publishes the result.
    fn tick(&mut self) {
        if self.first_start.as_ref().and_then(FirstStart::retry_at).is_some_and(|at| at <= Instant::now()) {
            self.begin_first_start();
        }
        let actions = self.process_table.tick(self.now());
        self.run_actions(actions);
        if self.process_table.is_down() {
            self.ports.close(&mut self.notifier);
        }
        self.record_start_if_up();
        self.publish();
        self.notifier.update(&self.published.snapshot(), self.process_table.next_deadline().is_some());
        self.save_registry();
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
        let retry_at = self.first_start.as_ref().and_then(FirstStart::retry_at);
        [refresh, due, retry_at, self.published.frozen_until(), self.notifier.next_due()].into_iter().flatten().min()
    }

    /// Handles all messages that have arrived.
    fn on_messages(&mut self, first: Msg) {
        let more: Vec<Msg> = std::iter::from_fn(|| self.messages.try_recv().ok()).take(ENGINE_MESSAGES_MAX).collect();
        // Handle the end of a process last, because its other messages are older.
        let (exits, others): (Vec<Msg>, Vec<Msg>) =
            std::iter::once(first).chain(more).partition(|msg| matches!(msg, Msg::ProcessExited(..)));
        for msg in others.into_iter().chain(exits) {
            self.on_message(msg);
        }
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
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => pending().await,
    }
}
