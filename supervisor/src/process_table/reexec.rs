//! Runs a new program inside a process (*reexec*), for daemons that can hand over their clients. A rolling restart
//! (*roll*) does this instead of starting a new process.

use std::collections::BTreeMap;

use wk_proto::lifecycle::v1::ActivateReply;
use wk_proto::supervisor::v1 as pb;

use super::backoff::Time;
use super::demand::Demand;
use super::outbox::Outbox;
use super::termination::Terminator;
use super::{Action, Instance, LineKind, ReexecOutcome, Request, TerminationStep};

/// Progress of the reexec of a generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReexecStatus {
    /// The reexec was requested, and has no result yet.
    Requested {
        /// Another operation has requested a reexec in the meantime. It needs a second reexec after this one.
        repeat: bool,
    },
    /// The new program has served since this time.
    Done(Time),
    /// The reexec failed for this reason, and the old program keeps running.
    Failed(String),
}

/// Replaces the program of one instance.
pub(super) struct ReexecHandler<'a> {
    pub(super) demand: &'a Demand,
    pub(super) outbox: &'a mut Outbox,
}

impl ReexecHandler<'_> {
    /// Replaces an instance in a roll: re-executes it, or ends its process so that a new one starts.
    pub(super) fn replace(&mut self, now: Time, instance: &mut Instance, params: &pb::OpRequest) {
        // An instance without a process is spawned with the new program anyway.
        let Some(process) = &mut instance.process else { return };
        let is_graceful = !params.now && !params.fast;
        let repeat = matches!(process.reexec, Some(ReexecStatus::Requested { .. }));
        let can_reexec = process.is_ready() && process.accepts_clients && process.capabilities.supports_reexec;
        if is_graceful && (repeat || can_reexec) {
            process.reexec = Some(ReexecStatus::Requested { repeat });
            if !repeat {
                self.outbox.push(Action::Reexec(instance.name, instance.generation));
            }
            return;
        }
        process.reexec = None;
        let step = if params.now { TerminationStep::Kill } else { TerminationStep::Term };
        self.terminator().stop(now, instance, step);
    }

    /// Applies the result of a reexec. A process that is being ended, or whose reexec was given up, ignores it.
    pub(super) fn on_finished(&mut self, now: Time, instance: &mut Instance, outcome: ReexecOutcome) {
        let name = instance.name;
        let Some(process) = instance.process.as_mut().filter(|p| p.termination.is_none()) else { return };
        let Some(ReexecStatus::Requested { repeat }) = process.reexec else { return };
        let next_program = process.next_program.take();
        if let ReexecOutcome::Done { config_fingerprint, .. } = outcome {
            process.config_fingerprint = Some(config_fingerprint);
            instance.program = next_program;
        }
        match outcome {
            _ if repeat => {
                process.reexec = Some(ReexecStatus::Requested { repeat: false });
                self.outbox.push(Action::Reexec(name, instance.generation));
            }
            ReexecOutcome::Done { text, .. } => {
                process.reexec = Some(ReexecStatus::Done(now));
                let text = format!("the new program runs in the same process: {text}");
                self.outbox.log(&self.demand.ops, name, LineKind::Info, text);
            }
            ReexecOutcome::Failed(reason) => process.reexec = Some(ReexecStatus::Failed(reason)),
            ReexecOutcome::NeedsRestart(reason) => {
                process.reexec = None;
                let text = format!("its clients have to connect again: {reason}");
                self.outbox.log(&self.demand.ops, name, LineKind::Info, text);
                self.terminator().stop(now, instance, TerminationStep::Term);
            }
        }
    }

    fn terminator(&mut self) -> Terminator<'_> {
        Terminator { demand: self.demand, outbox: self.outbox }
    }
}

/// Reason why a restart or roll cannot use a reexec for a gateway with these capabilities. `config`: current
/// configuration values by key.
pub(super) fn obstacle(
    request: &Request,
    capabilities: &ActivateReply,
    config: &BTreeMap<String, String>,
) -> Option<&'static str> {
    if request.is_stop_then_start() {
        Some("the gateway stops with others")
    } else if request.params.now || request.params.fast {
        Some("--fast and --now do not wait for a reexec")
    } else if !capabilities.supports_reexec {
        Some("the program of the gateway does not support reexec")
    } else if capabilities.fixed_settings.iter().any(|setting| has_changed(setting, config)) {
        Some("changed addresses and limits need a new process")
    } else {
        None
    }
}

/// Whether the configuration has another value for a setting of the form `key=value`.
fn has_changed(setting: &str, config: &BTreeMap<String, String>) -> bool {
    setting.split_once('=').is_some_and(|(key, value)| config.get(key).is_some_and(|current| current != value))
}
