//! Commands from the control thread: operations, commands for single instances, reload and reexec. Signals use some of
//! them too.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use wk_config::BackoffPolicy;
use wk_ctl::log_files::LogPosition;
use wk_os::error::error_chain;
use wk_proto::reasons;
use wk_proto::supervisor::v1 as pb;
use wk_telemetry::report_broken_invariant;
use wk_types::{Exit, InstanceName};

use super::control_sockets::SocketKind;
use super::launcher::check_fd_budget;
use super::reexec::{HandoverParts, ReexecCaller};
use super::{Engine, Msg, reload};
use crate::check;
use crate::config::Config;
use crate::config_diff::parse_values;
use crate::listeners::BindError;
use crate::observe::events::new_event;
use crate::os::blocking::run_blocking;
use crate::os::program_file;
use crate::process_table::cause::SentSignal;
use crate::process_table::event_cause::EventCause;
use crate::process_table::plan::StartEstimates;
use crate::process_table::{CommandRefusal, InstanceView, OpKind, Request};
use crate::roles::Actor;

/// SIGKILL, which no process survives.
const SIGKILL: i32 = 9;

/// Command for single instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstanceCommand {
    /// Put the instance on hold: do not restart it, and do not kill it if it hangs.
    Hold,
    /// End the hold.
    Unhold,
    /// Reset its crash history.
    Reset,
    /// Send a signal. After SIGKILL, the instance is restarted after this time. `None`: after the same delay as for a
    /// crash.
    Signal(i32, Option<Duration>),
}

impl InstanceCommand {
    fn event_details(self) -> pb::EventDetails {
        let (command, signal) = match self {
            Self::Hold => (pb::CommandKind::Hold, 0),
            Self::Unhold => (pb::CommandKind::Unhold, 0),
            Self::Reset => (pb::CommandKind::Reset, 0),
            Self::Signal(signal, _) => (pb::CommandKind::Signal, signal),
        };
        pb::EventDetails { command: command.into(), signal, ..Default::default() }
    }
}

/// Explanation of an instance's state.
#[derive(Debug, Clone)]
pub struct Explanation {
    /// Chain of causes: the instance, the one that it waits for, and so on to the root cause.
    pub chain: Vec<InstanceView>,
    /// Time since the last generation ended.
    pub last_exit_age: Option<Duration>,
    /// Log position at which the lines of the instance's last process begin. `None`: they are in another log file.
    pub log_start: Option<LogPosition>,
    /// Present settings for its restart delays.
    pub backoff: BackoffPolicy,
}

impl Engine {
    /// Starts or joins an operation. Returns its events until its end, or a refusal.
    pub(crate) fn begin_and_subscribe(
        &mut self,
        request: Request,
        actor: &Actor,
    ) -> Result<mpsc::Receiver<pb::OpEvent>, CommandRefusal> {
        let cancel_on_disconnect = request.params.cancel_on_disconnect;
        self.begin_op_as(request, Some(actor)).and_then(|id| self.subscribe_op(id, cancel_on_disconnect))
    }

    /// Steps that an operation would take.
    pub(crate) fn plan(&self, request: &Request) -> Result<pb::PlanReply, CommandRefusal> {
        let plan = self.process_table.plan(request, &StartEstimates::from_history(self.operations.start_timings()))?;
        let disconnects =
            self.process_table.disconnect_reason(request, &parse_values(&self.config.get().json)).unwrap_or_default();
        Ok(pb::PlanReply { disconnects: Some(disconnects.to_owned()), ..plan })
    }

    /// Whether a waiting, running or finished operation has this idempotency key.
    pub(crate) fn knows_key(&self, key: &str) -> bool {
        self.operations.has_idempotency_key(key)
    }

    /// Cancels an operation. Returns a text that says what happens now.
    pub(crate) fn cancel(&mut self, op: u64, actor: &Actor) -> Result<String, CommandRefusal> {
        let result = self.process_table.cancel(self.now(), op, &actor.to_string());
        if let Ok(text) = &result {
            self.reporter.report_cancel(Some(actor), format!("operation {op} cancelled: {text}"), text);
        }
        result.map(|reason| reason.text)
    }

    /// Handles a report that a connection between daemons makes no progress: probes the process at its other end.
    pub(crate) fn on_stall_report(&mut self, name: InstanceName, incarnation: u64) {
        self.reporter.counters().stalls.inc();
        self.process_table.on_stall_report(name, incarnation);
    }

    /// Records that a process has applied the node table of this epoch.
    pub(crate) fn on_epoch_ack(&mut self, name: InstanceName, incarnation: u64, epoch: u64) {
        self.process_table.ack_epoch(name, incarnation, epoch);
    }

    /// Past and future events of an operation.
    pub(crate) fn subscribe_op(
        &mut self,
        op: u64,
        cancel_on_disconnect: bool,
    ) -> Result<mpsc::Receiver<pb::OpEvent>, CommandRefusal> {
        let (tx, rx) = self
            .operations
            .subscribe(op)
            .ok_or_else(|| CommandRefusal::new(Exit::NotFound, format!("operation {op} is not known (any more)")))?;
        if cancel_on_disconnect {
            self.inbox.spawn(async move {
                tx.closed().await;
                Msg::CallerDisconnected(op)
            });
        }
        Ok(rx)
    }

    /// Cancels an operation whose caller has disconnected (`--cancel-on-disconnect`).
    pub(super) fn on_caller_disconnect(&mut self, op: u64) {
        if let Ok(text) = self.process_table.cancel(self.now(), op, "the end of its caller") {
            self.reporter.report_cancel(
                None,
                format!("operation {op} cancelled, its caller has disconnected: {text}"),
                &text,
            );
        }
    }

    /// Stops the whole node on the supervisor's own behalf.
    pub(super) fn stop_node(&mut self, params: pb::OpRequest) {
        if let Err(refusal) = self.begin_op(Request::with_params(OpKind::Stop, params)) {
            tracing::error!(%refusal, "stop refused");
        }
    }

    pub(super) fn begin_op(&mut self, request: Request) -> Result<u64, CommandRefusal> {
        self.begin_op_as(request, None)
    }

    fn begin_op_as(&mut self, request: Request, actor: Option<&Actor>) -> Result<u64, CommandRefusal> {
        // A retry of a finished operation gets the same result, and the work is not repeated.
        if let Some(id) = self.operations.find_by_idempotency_key(&request.params.idempotency_key) {
            return Ok(id);
        }
        if self.shutdown.has_started() && request.kind != OpKind::Stop {
            return Err(CommandRefusal::new(Exit::Temporary, "the supervisor is ending"));
        }
        let stops_node = request.kind == OpKind::Stop && request.is_whole_node();
        if let Some(wait) = self.first_start.address_wait()
            && !stops_node
        {
            return Err(CommandRefusal::new(Exit::Temporary, format!("the start {wait}; `wkctl stop` cancels it")));
        }
        if let OpKind::Scale(daemon, slots) = request.kind {
            check_fd_budget(daemon, self.process_table.slots(daemon), slots)?;
        }
        for (daemon, slots) in self.process_table.required_surge_slots(&request) {
            check_fd_budget(daemon, self.process_table.slots(daemon), slots)?;
        }
        if request.kind == OpKind::Start {
            let opened = self.ports.open(&self.config.get().public_addrs, &mut self.notifier);
            opened.map_err(|e| {
                CommandRefusal::new(Exit::RolledBack, format!("start failed: {e}; nothing was started"))
            })?;
        }
        let id = self.process_table.begin_op(self.now(), request.clone())?;
        // A first start that waits for an address or for its next attempt has no operation that the stop would cancel.
        if stops_node && self.first_start.retry_at().is_some() {
            self.end_first_start(Exit::Cancelled);
        }
        if request.kind == OpKind::Stop && request.params.supervisor_too {
            self.shutdown.begin();
        }
        self.operations.record_begin(id, &request, actor, &self.reporter);
        Ok(id)
    }

    /// Holds, resets or signals instances. Returns a sentence that says what was done.
    pub(crate) fn run_instance_command(
        &mut self,
        command: InstanceCommand,
        names: &[String],
        actor: &Actor,
    ) -> Result<String, CommandRefusal> {
        let (affected, verb) = match command {
            InstanceCommand::Hold => (self.process_table.hold(names)?, "held"),
            InstanceCommand::Unhold => (self.process_table.unhold(names)?, "no longer held"),
            InstanceCommand::Reset => (self.process_table.reset(names)?, "reset"),
            InstanceCommand::Signal(signal, restart_delay) => {
                (self.send_signal(names, SentSignal { signal, sender: actor.to_string() }, restart_delay)?, "signalled")
            }
        };
        for name in &affected {
            let text = match command {
                InstanceCommand::Signal(signal, _) => format!("signal {signal} sent"),
                _ => verb.to_owned(),
            };
            let event = new_event(Some(actor.as_ref()), "command", EventCause::Command, text, command.event_details());
            self.reporter.send_instance_event(*name, self.children.generation(*name), event);
        }
        // Publish first, so that a caller that asks for the status after the response sees the change.
        self.publish();
        let list: Vec<String> = affected.iter().map(ToString::to_string).collect();
        Ok(if list.is_empty() {
            format!("nothing needed to be {verb}")
        } else {
            format!("{verb}: {}", list.join(", "))
        })
    }

    fn send_signal(
        &mut self,
        names: &[String],
        sent_signal: SentSignal,
        restart_delay: Option<Duration>,
    ) -> Result<Vec<InstanceName>, CommandRefusal> {
        let found = self.process_table.resolve_names(names)?;
        let restart_delay = if sent_signal.signal == SIGKILL { restart_delay } else { None };
        if restart_delay.is_some() {
            self.process_table.check_restartable(&found)?;
        }
        let mut signalled = Vec::new();
        for name in found {
            let Some(delivered) = self.children.send_raw_signal(name, sent_signal.signal) else { continue };
            delivered.map_err(|e| CommandRefusal::new(Exit::Bug, format!("{name}: {e}")))?;
            self.process_table.record_signal(name, sent_signal.clone());
            if let Some(restart_delay) = restart_delay {
                self.process_table.record_kill(name, restart_delay);
            }
            signalled.push(name);
        }
        if signalled.is_empty() {
            Err(CommandRefusal::new(Exit::NotRunning, "none of them has a process"))
        } else {
            Ok(signalled)
        }
    }

    /// Explains the state of an instance. `None`: it does not exist.
    pub(crate) fn explain(&self, name: InstanceName) -> Option<Explanation> {
        let now = self.now();
        let mut chain = self.process_table.cause_chain(now, name);
        if let Some(wait) = self.first_start.address_wait() {
            wait.apply_to(&mut chain);
        }
        let last_exit_age = chain.first()?.last_exit.as_ref().map(|last_exit| now.saturating_sub(last_exit.at));
        let backoff = self.config.get().spec.policy(name.daemon).backoff;
        Some(Explanation { chain, last_exit_age, log_start: self.launcher.log_start(name), backoff })
    }

    /// The present configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.get().clone()
    }

    /// The instances that need a restart to get the present configuration, each with its settings if they are known.
    pub(crate) fn stale_settings(&self) -> Vec<(InstanceName, Option<Arc<wk_config::Config>>)> {
        reload::stale_settings(self.config.get(), &self.process_table)
    }

    /// Configuration to which `reload --apply` would lead, and the daemons whose installed programs it would start.
    /// `None`: it would be refused, or start no installed program.
    pub(crate) fn preview_reload(&self, loaded: Config) -> Option<(Config, Vec<String>)> {
        let (config, report) = self.config.prepare_reload(loaded, &self.process_table).ok()?;
        let mut names = Vec::new();
        for &InstanceName { daemon, .. } in report.stale() {
            let installed = program_file::id_at(&config.program_path(daemon));
            if !(config.spec.may_fall_back(daemon) && self.process_table.keeps_fallback(daemon, installed)) {
                names.push(daemon.name().to_owned());
            }
        }
        if names.is_empty() { None } else { Some((config, names)) }
    }

    /// Reads the configuration again on a separate thread. The result comes as a message.
    pub(super) fn reload_by_signal(&mut self) {
        self.notifier.notify_reloading();
        let config = self.config.get().clone();
        self.inbox.spawn(async move {
            Msg::ConfigLoaded(
                run_blocking(move || check::reload(&config).map(Box::new)).await.map_err(|e| error_chain(&e)),
            )
        });
    }

    /// Applies the configuration that [`Self::reload_by_signal`] has read.
    pub(super) fn on_config_loaded(&mut self, loaded: Result<Box<Config>, String>) {
        match self.reload(loaded.map(|config| *config), false, false, None) {
            Ok(reply) => {
                self.reporter.console().print_line(&format!("reload: {}", reply.message));
                for warning in &reply.warnings {
                    self.reporter.console().print_line(&format!("warning: {warning}"));
                }
            }
            Err(refusal) => self
                .reporter
                .console()
                .print_line(&format!("reload refused, the old configuration stays in use: {}", refusal.message)),
        }
        // systemd waits for the end of the reload, whatever the result is.
        self.notifier.notify_reloaded();
    }

    /// Compares the configurations and applies the new one. If it is refused, the old one stays in use and the status
    /// says why. `loaded`: the new configuration, or the reason why it could not be loaded.
    pub(crate) fn reload(
        &mut self,
        loaded: Result<Config, String>,
        apply: bool,
        dry_run: bool,
        actor: Option<&Actor>,
    ) -> Result<pb::ReloadReply, CommandRefusal> {
        if !dry_run && actor.is_some() {
            self.notifier.notify_reloading();
        }
        let mut result = loaded
            .map_err(|reason| CommandRefusal::new(Exit::BadConfig, reason))
            .and_then(|new| self.apply_config(new, apply, dry_run, actor));
        if let Some(refusal) = result.as_mut().err().filter(|refusal| refusal.exit == Exit::BadConfig) {
            if !dry_run {
                self.config.record_refusal(&refusal.message);
                self.reporter.report_reload(actor, reasons::config_refused(&refusal.message));
            }
            // After a signal, the line on the console says this already.
            if actor.is_some() {
                refusal.message += "; the old configuration stays in use";
            }
        }
        if actor.is_some() {
            self.notifier.notify_reloaded();
            // Publish first, so that a caller that asks for the status after the response sees the change.
            self.publish();
        }
        result
    }

    fn apply_config(
        &mut self,
        new: Config,
        apply: bool,
        dry_run: bool,
        actor: Option<&Actor>,
    ) -> Result<pb::ReloadReply, CommandRefusal> {
        let (new, mut report) = self.config.prepare_reload(new, &self.process_table)?;
        let to_refusal = |err: BindError| CommandRefusal::new(Exit::BadConfig, err.to_string());
        self.ports.probe_changes(self.config.get(), &new).map_err(to_refusal)?;
        if dry_run {
            return Ok(report.into_dry_run_reply());
        }
        let result = self.ports.reconfigure(&self.config.get().public_addrs, &new.public_addrs, &mut self.notifier);
        result.map_err(to_refusal)?;
        self.process_table.reconfigure(new.spec.clone(), new.slots.clone());
        self.children.set_liveness(new.spec.liveness());
        self.config.replace(new, &mut report);
        let has_reloaded_certificates = self.children.reload_certificates(self.config.get());
        self.reporter.report_reload(actor, report.record_applied(has_reloaded_certificates));
        if apply {
            let restarted = self.process_table.restart_starting(self.now(), report.stale());
            report.record_restarted(&restarted);
            if let Some(request) = report.roll_request() {
                report.record_roll(self.begin_op(request)?);
            }
        }
        Ok(report.into_reply())
    }

    /// Starts the reexec of the supervisor for an operator.
    pub(crate) fn reexec_as(&mut self, actor: &Actor, refusal_tx: oneshot::Sender<CommandRefusal>) {
        self.reporter.report_reexec(actor);
        self.begin_reexec(ReexecCaller::Operator(refusal_tx));
    }

    /// Starts the reexec of the supervisor. The trial runs in parallel.
    pub(super) fn begin_reexec(&mut self, caller: ReexecCaller) {
        let is_busy = self.process_table.is_busy() || !self.first_start.is_over();
        if let Err(refusal) = self.reexec.check_can_begin(is_busy) {
            return caller.refuse(refusal);
        }
        match self.reexec.spawn_trial(self.handover_parts()) {
            Ok(trial) => self.reexec.watch_trial(trial, caller, &mut self.inbox),
            Err(refusal) => caller.refuse(refusal),
        }
    }

    /// Handles the result of the trial: executes the new binary, or reports the refusal.
    pub(super) fn on_trial_finished(&mut self, outcome: Result<(), CommandRefusal>) {
        let Some(caller) = self.reexec.end_trial() else {
            return report_broken_invariant("a trial is recorded until its result arrives");
        };
        let refusal = match outcome {
            Err(refusal) => refusal,
            Ok(()) if self.process_table.is_busy() => {
                CommandRefusal::new(Exit::Temporary, "an operation has begun meanwhile, try later")
            }
            Ok(()) => {
                self.reporter.console().print_line("starting the reexec of the supervisor");
                self.save_registry();
                self.reporter.console().flush();
                self.notifier.flush();
                self.reexec.exec(self.handover_parts())
            }
        };
        self.reporter.console().print_error(&refusal.message);
        caller.refuse(refusal);
    }

    fn handover_parts(&self) -> HandoverParts<'_> {
        let Self { config, state_files, ports, children, programs, .. } = self;
        HandoverParts { config: config.get(), state_files, ports, children, programs }
    }

    /// Handles a cleaned runtime folder: writes the state file again, and keeps the new socket for the next supervisor.
    pub(crate) fn on_socket_recreated(&mut self, kind: SocketKind, socket: OwnedFd) {
        self.reporter.console().print_line(
            "warning: the runtime folder was cleaned; the socket and the process registry were created again",
        );
        self.reexec.replace_socket(kind, socket);
        self.state_files.force_registry_rewrite();
        self.save_registry();
        self.config.save();
    }

    /// Tells systemd that the supervisor is alive.
    pub(crate) fn ping_watchdog(&self) {
        self.notifier.ping();
    }
}
