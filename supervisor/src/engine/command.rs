//! Commands from the control thread.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use wk_config::BackoffPolicy;
use wk_ctl::log_files::LogPosition;
use wk_proto::Reason;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::{Engine, Msg};
use crate::config_diff::parse_values;
use crate::observe::events::new_event;
use crate::process_table::cause::SentSignal;
use crate::process_table::event_cause::EventCause;
use crate::process_table::plan::StartEstimates;
use crate::process_table::{InstanceView, OpKind, Refusal, Request};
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
    ) -> Result<mpsc::Receiver<pb::OpEvent>, Refusal> {
        let cancel_on_disconnect = request.params.cancel_on_disconnect;
        self.begin_op_as(request, Some(actor)).and_then(|id| self.subscribe_op(id, cancel_on_disconnect))
    }

    /// Steps that an operation would take.
    pub(crate) fn plan(&self, request: &Request) -> Result<pb::PlanReply, Refusal> {
        let plan = self.process_table.plan(request, &StartEstimates::from_history(self.start_history.timings()))?;
        let disconnects =
            self.process_table.disconnect_reason(request, &parse_values(&self.config.json)).unwrap_or_default();
        Ok(pb::PlanReply { disconnects: Some(disconnects.to_owned()), ..plan })
    }

    /// Cancels an operation. Returns a text that says what happens now.
    pub(crate) fn cancel(&mut self, op: u64, actor: &Actor) -> Result<String, Refusal> {
        let result = self.process_table.cancel(self.now(), op, &actor.to_string());
        if let Ok(text) = &result {
            self.record_cancel(Some(actor), format!("operation {op} cancelled: {text}"), text);
        }
        result.map(|reason| reason.text)
    }

    /// Handles a report that a connection between daemons makes no progress: probes the process at its other end.
    pub(crate) fn on_stall_report(&mut self, name: InstanceName, incarnation: u64) {
        self.counters.stalls.inc();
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
    ) -> Result<mpsc::Receiver<pb::OpEvent>, Refusal> {
        let (tx, rx) = self
            .operations
            .subscribe(op)
            .ok_or_else(|| Refusal::new(Exit::NotFound, format!("operation {op} is not known (any more)")))?;
        if cancel_on_disconnect {
            self.tasks.spawn(async move {
                tx.closed().await;
                Msg::CallerDisconnected(op)
            });
        }
        Ok(rx)
    }

    /// Cancels an operation whose caller has disconnected (`--cancel-on-disconnect`).
    pub(super) fn on_caller_disconnect(&mut self, op: u64) {
        if let Ok(text) = self.process_table.cancel(self.now(), op, "the end of its caller") {
            self.record_cancel(None, format!("operation {op} cancelled, its caller has disconnected: {text}"), &text);
        }
    }

    fn record_cancel(&self, actor: Option<&Actor>, text: String, result: &Reason) {
        let details = pb::EventDetails {
            command: pb::CommandKind::Cancel.into(),
            result: result.to_string(),
            reason: result.to_field(),
            ..Default::default()
        };
        self.send_event(new_event(actor.map(Arc::as_ref), "command", EventCause::Command, text, details));
    }

    pub(super) fn begin_op(&mut self, request: Request) -> Result<u64, Refusal> {
        self.begin_op_as(request, None)
    }

    fn begin_op_as(&mut self, mut request: Request, actor: Option<&Actor>) -> Result<u64, Refusal> {
        // The new gateway may listen on more addresses than the old one.
        request.params.user_workers_first = request.kind == OpKind::Roll && self.awaits_token_check(&self.config);
        // A retry of a finished operation gets the same result, and the work is not repeated.
        if let Some(id) = self.operations.find_by_idempotency_key(&request.params.idempotency_key) {
            return Ok(id);
        }
        if self.shutdown.has_started() && request.kind != OpKind::Stop {
            return Err(Refusal::new(Exit::Temporary, "the supervisor is ending"));
        }
        let stops_node = request.kind == OpKind::Stop && request.is_whole_node();
        if let Some(wait) = self.address_wait()
            && !stops_node
        {
            return Err(Refusal::new(Exit::Temporary, format!("the start {wait}; `wkctl stop` cancels it")));
        }
        if let OpKind::Scale(daemon, slots) = request.kind {
            self.check_fd_budget(daemon, slots)?;
        }
        for (daemon, slots) in self.process_table.required_surge_slots(&request) {
            self.check_fd_budget(daemon, slots)?;
        }
        if request.kind == OpKind::Start {
            let opened = self.ports.open(&self.config.public_addrs, &mut self.notifier);
            opened.map_err(|e| Refusal::new(Exit::RolledBack, format!("start failed: {e}; nothing was started")))?;
        }
        let id = self.process_table.begin_op(self.now(), request.clone())?;
        if stops_node {
            self.cancel_waiting_first_start();
        }
        if request.kind == OpKind::Stop && request.params.supervisor_too {
            self.shutdown.begin();
        }
        if self.operations.request(id).is_none() {
            self.operations.insert(id, &request, actor);
            let names = super::operation_log::target_names(&request);
            let targets = if names.is_empty() { "everything".to_owned() } else { names.join(", ") };
            let cause = EventCause::for_op(request.kind);
            let text = format!("operation {id}: {} {targets}", request.kind.name());
            let details = pb::EventDetails { op: id, names, ..Default::default() };
            self.send_event(new_event(actor.map(Arc::as_ref), "operation", cause, text, details));
        }
        Ok(id)
    }

    /// Holds, resets or signals instances. Returns a sentence that says what was done.
    pub(crate) fn run_instance_command(
        &mut self,
        command: InstanceCommand,
        names: &[String],
        actor: &Actor,
    ) -> Result<String, Refusal> {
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
            self.send_event_for(Some(*name), event);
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
    ) -> Result<Vec<InstanceName>, Refusal> {
        let found = self.process_table.resolve_names(names)?;
        let restart_delay = if sent_signal.signal == SIGKILL { restart_delay } else { None };
        if restart_delay.is_some() {
            self.process_table.check_restartable(&found)?;
        }
        let mut signalled = Vec::new();
        for name in found {
            let Some(delivered) = self.children.send_raw_signal(name, sent_signal.signal) else { continue };
            delivered.map_err(|e| Refusal::new(Exit::Bug, format!("{name}: {e}")))?;
            self.process_table.record_signal(name, sent_signal.clone());
            if let Some(restart_delay) = restart_delay {
                self.process_table.record_kill(name, restart_delay);
            }
            signalled.push(name);
        }
        if signalled.is_empty() {
            Err(Refusal::new(Exit::NotRunning, "none of them has a process"))
        } else {
            Ok(signalled)
        }
    }

    /// Explains the state of an instance. `None`: it does not exist.
    pub(crate) fn explain(&self, name: InstanceName) -> Option<Explanation> {
        let now = self.now();
        let mut chain = self.process_table.cause_chain(now, name);
        if let Some(wait) = self.address_wait() {
            wait.apply_to(&mut chain);
        }
        let last_exit_age = chain.first()?.last_exit.as_ref().map(|last_exit| now.saturating_sub(last_exit.at));
        let backoff = self.config.spec.policy(name.daemon).backoff;
        Some(Explanation { chain, last_exit_age, log_start: self.children.log_start(name), backoff })
    }
}
