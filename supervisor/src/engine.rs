//! The engine passes facts to the [`Table`], which makes all decisions, and carries out the actions that it returns. The engine owns every
//! child process and runs on the main thread.

mod act;
pub(crate) mod blocking;
pub(crate) mod calls;
pub mod cgroup;
mod children;
mod command;
mod end;
mod escalate;
mod first;
mod generation;
mod inherit;
#[cfg(test)]
mod late;
mod leaving;
pub mod listeners;
mod operation_log;
pub mod own_sockets;
mod ports;
pub(crate) mod proc;
pub mod process;
mod publish;
pub(crate) mod ready;
mod reload;
mod replace;
pub(crate) mod sandbox;
mod signal;
mod snapshot;
mod spare;
pub mod spawn;
mod state_files;
pub(crate) mod stranded;
pub(crate) mod sys;
mod tasks;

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

pub use command::{Mark, Why};
pub use snapshot::Snapshot;

use crate::config::Config;
use crate::console::Console;
use crate::engine::cgroup::Cgroups;
use crate::limits::FACTS_MAX;
use crate::metrics::Counters;
use crate::observe::starts::Starts;
use crate::runtime::Runtime;
use crate::systemd::notify::{Notifier, Passed};
use crate::table::backoff::Time;
use crate::table::{Fact, Refusal, Report, State, Table};
use crate::takeover::predecessor::{Predecessor, Remains};
use crate::takeover::reexec::Sockets;
use children::Children;
use first::FirstStart;
use leaving::Leaving;
use operation_log::OperationLog;
use ports::Ports;
use publish::Published;
use replace::Exchange;
use spare::SpareFds;
use state_files::StateFiles;
use tasks::Tasks;

/// Update period of status texts that contain a time, while an operation or a change of state is in progress.
const REFRESH: Duration = Duration::from_secs(1);

/// Sends facts about one process (generation) of a daemon to the engine.
#[derive(Debug, Clone)]
pub(crate) struct FactSender {
    tx: mpsc::Sender<Msg>,
    name: InstanceName,
    generation: u64,
}

impl FactSender {
    pub(crate) async fn send(&self, fact: Fact) {
        // An error means that the engine has ended, and then facts no longer matter.
        self.tx.send(Msg::Fact(self.name, self.generation, fact)).await.unwrap_or_default();
    }
}

#[derive(Debug)]
enum Msg {
    Fact(InstanceName, u64, Fact),
    Ended(InstanceName, u64),
    Quiesced(u64, Report, bool),
    Tried(Result<(), Refusal>),
    CallerLeft(u64),
    Loaded(Result<Box<Config>, String>),
}

/// Work that the control thread sends to the engine.
pub type Command = Box<dyn FnOnce(&mut Engine) + Send>;

/// Parts from which the engine is built.
#[derive(Debug)]
pub struct EngineParts {
    pub config: Arc<Config>,
    /// Folders and locks of the node.
    pub runtime: Runtime,
    /// State left by an earlier supervisor. Its epoch is already on disk.
    pub predecessor: Predecessor,
    /// Commands of clients.
    pub commands: mpsc::Receiver<Command>,
    /// Events for the control thread.
    pub events: mpsc::Sender<pb::Event>,
    pub counters: Arc<Counters>,
    pub console: Console,
    /// Connection to systemd.
    pub notifier: Notifier,
    /// Descriptors passed by systemd.
    pub passed: Passed,
    /// Sockets that are handed over when the supervisor's binary is exchanged.
    pub sockets: Sockets,
    /// Control groups of the instances, if they can be used.
    pub cgroups: Option<Cgroups>,
}

/// Runs the [`Table`] and carries out its actions. Each part has private fields, so only its own functions change them.
#[derive(Debug)]
pub struct Engine {
    config: Arc<Config>,
    table: Table,
    /// Zero point of the table's clock.
    zero: Instant,
    children: Children,
    ports: Ports,
    messages: mpsc::Receiver<Msg>,
    commands: mpsc::Receiver<Command>,
    tasks: Tasks,
    operations: OperationLog,
    /// Times of the last full starts.
    starts: Starts,
    published: Published,
    files: StateFiles,
    events: mpsc::Sender<pb::Event>,
    remains: Remains,
    exchange: Exchange,
    spare: SpareFds,
    counters: Arc<Counters>,
    console: Console,
    notifier: Notifier,
    /// First start of the node. `None`: it is over.
    first: Option<FirstStart>,
    leaving: Leaving,
}

impl Engine {
    /// Builds an engine for a node that is down, or for the processes that an earlier supervisor left.
    #[must_use]
    pub fn new(parts: EngineParts) -> Self {
        let EngineParts { config, runtime, predecessor, commands, events, counters, console, notifier, passed, sockets, cgroups } = parts;
        let Predecessor { table, zero, epoch, listeners, said, remains, .. } = predecessor;
        let (messages_in, messages) = mpsc::channel(FACTS_MAX);
        let engine = Self {
            children: Children::new(&config, messages_in.clone(), zero, cgroups, counters.clone()),
            tasks: Tasks::new(messages_in),
            ports: Ports::new(listeners, passed),
            starts: Starts::open(config.starts_path()),
            files: StateFiles::new(&config, runtime, said, epoch, zero),
            operations: OperationLog::default(),
            published: Published::new(),
            exchange: Exchange::new(sockets),
            spare: SpareFds::new(),
            first: None,
            leaving: Leaving::default(),
            config,
            table,
            zero,
            messages,
            commands,
            events,
            remains,
            counters,
            console,
            notifier,
        };
        engine.published.set_snapshot(engine.picture(engine.now()));
        engine
    }

    /// Status and node table, updated on each change.
    #[must_use]
    pub fn published(&self) -> (watch::Receiver<Arc<Snapshot>>, watch::Receiver<Arc<node::Table>>) {
        self.published.subscribe()
    }

    /// Starts the node and runs it until it has to end. Returns the exit code and the locks. The caller keeps the locks until it has
    /// removed the sockets.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub async fn run(mut self) -> std::io::Result<(Exit, Runtime)> {
        let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGCHLD])?;
        crate::early_stop::disarm();
        crate::takeover::reexec::unblock_signals()?;
        self.first = Some(FirstStart::new(self.config.settings.supervisor.start_retries));
        self.inherit();
        loop {
            self.turn();
            if let Some(code) = self.leaving.code() {
                if code == Exit::Done || self.leaving.is_escalated() {
                    self.files.remove_record();
                }
                self.end_orphans();
                self.console.detached(code.code());
                return Ok((code, self.files.into_runtime()));
            }
            self.next(&mut signals).await;
        }
    }

    async fn next(&mut self, signals: &mut Signals) {
        let wake = self.wake();
        // All branches are cancel-safe: channel receives, a signal stream, a timer.
        tokio::select! {
            Some(msg) = self.messages.recv() => self.on_messages(msg),
            Some(command) = self.commands.recv() => command(self),
            Some(signal) = signals.next() => self.on_signal(signal),
            () = sleep_until(wake) => {}
        }
    }

    fn now(&self) -> Time {
        self.zero.elapsed()
    }

    /// Addresses to show to people. Empty while nothing listens.
    fn addresses(&self) -> Vec<String> {
        let mut all = self.ports.listeners().addresses();
        // The api daemon opens the port of the demo itself.
        let demo = &self.config.settings.demo;
        if demo.on && demo.addr.0.port() != 0 && !all.is_empty() {
            all.push(format!("demo http://{}/chatdemo", demo.addr.0));
        }
        all
    }

    /// Runs the table once, carries out its actions, and publishes the result.
    fn turn(&mut self) {
        if self.first.as_ref().and_then(FirstStart::again_at).is_some_and(|at| at <= Instant::now()) {
            self.first_start();
        }
        let actions = self.table.tick(self.now());
        self.perform(actions);
        if self.table.is_down() {
            self.ports.close(&mut self.notifier);
        }
        self.publish();
        self.notifier.turn(&self.published.snapshot(), self.table.next_deadline().is_some());
        self.record();
    }

    fn wake(&self) -> Option<Instant> {
        let steady = |s: State| matches!(s, State::Ready | State::Down | State::Failed | State::Exited);
        // If the epoch could not be written to disk, the node table was not published. Try again soon, even if nothing else happens.
        let unpublished = !self.files.has_epoch(self.table.epoch());
        let moving = unpublished || self.published.snapshot().instances.iter().any(|i| !steady(i.state)) || !self.table.ops().is_empty();
        let refresh = moving.then(|| Instant::now() + REFRESH);
        let due = self.table.next_deadline().map(|at| self.zero + at);
        let again = self.first.as_ref().and_then(FirstStart::again_at);
        [refresh, due, again, self.published.hold_until(), self.notifier.next()].into_iter().flatten().min()
    }

    /// Handles all messages that have arrived.
    fn on_messages(&mut self, first: Msg) {
        let more: Vec<Msg> = std::iter::from_fn(|| self.messages.try_recv().ok()).take(FACTS_MAX).collect();
        // Handle the end of a process last, because its other messages are older.
        let (ends, others): (Vec<Msg>, Vec<Msg>) = std::iter::once(first).chain(more).partition(|msg| matches!(msg, Msg::Ended(..)));
        others.into_iter().chain(ends).for_each(|msg| self.on_message(msg));
    }

    fn on_message(&mut self, msg: Msg) {
        match msg {
            Msg::Fact(name, generation, fact) => self.table.hear(self.now(), name, generation, fact),
            Msg::Tried(outcome) => self.tried(outcome),
            Msg::Quiesced(op, report, done) => self.table.quiesced(self.now(), op, report, done),
            Msg::Ended(name, generation) => self.on_end(name, generation),
            Msg::Loaded(loaded) => self.loaded(loaded),
            Msg::CallerLeft(op) => self.caller_left(op),
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => pending().await,
    }
}
