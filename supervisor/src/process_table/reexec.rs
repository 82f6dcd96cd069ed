//! Runs a new program inside a process (*reexec*), for daemons that can hand over their clients. A rolling restart
//! (*roll*) does this instead of starting a new process.

use std::collections::BTreeMap;

use wk_types::{Daemon, InstanceName};

use super::op::Op;
use super::phase::Replacement;
use super::{Action, Instance, OpKind, ProcessTable, ReexecOutcome, Request, TerminationStep};
use crate::process_table::backoff::Time;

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

impl ProcessTable {
    /// Replaces an instance in a roll: re-executes it, or starts a new process.
    pub(super) fn replace_instance(&mut self, now: Time, op: &Op, name: InstanceName) {
        let is_graceful = !op.request.params.now && !op.request.params.fast;
        if let Some((generation, process)) =
            self.instances.get_mut(&name).and_then(|i| Some((i.generation, i.process.as_mut()?)))
        {
            let repeat = matches!(process.reexec, Some(ReexecStatus::Requested { .. }));
            if is_graceful
                && (repeat || process.is_ready() && process.accepts_clients && process.capabilities.supports_reexec)
            {
                process.reexec = Some(ReexecStatus::Requested { repeat });
                if !repeat {
                    self.actions.push(Action::Reexec(name, generation));
                }
                return;
            }
            process.reexec = None;
        }
        self.terminate(
            now,
            name,
            None,
            if op.request.params.now { TerminationStep::Kill } else { TerminationStep::Term },
        );
    }

    /// Reason why clients will have to connect again. `None`: they stay connected, unless the new program cannot take
    /// them over. `config`: current configuration values by key.
    pub(crate) fn disconnect_reason(
        &self,
        request: &Request,
        config: &BTreeMap<String, String>,
    ) -> Option<&'static str> {
        if !matches!(request.kind, OpKind::Restart | OpKind::Roll) {
            return None;
        }
        let targets = self.validate(request).ok()?;
        let gateway = targets.iter().find(|name| name.daemon == Daemon::Gateway)?;
        let capabilities = &self.instances.get(gateway)?.process.as_ref()?.capabilities;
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

    pub(super) fn on_reexec_finished(&mut self, now: Time, name: InstanceName, outcome: ReexecOutcome) {
        let Some((generation, process)) =
            self.instances.get_mut(&name).and_then(|i| Some((i.generation, i.process.as_mut()?)))
        else {
            return;
        };
        if process.termination.is_some() {
            return;
        }
        let Some(ReexecStatus::Requested { repeat }) = process.reexec else { return };
        match outcome {
            outcome if repeat => {
                process.reexec = Some(ReexecStatus::Requested { repeat: false });
                process.config_fingerprint = if let ReexecOutcome::Done { config_fingerprint, .. } = outcome {
                    Some(config_fingerprint)
                } else {
                    process.config_fingerprint
                };
                self.actions.push(Action::Reexec(name, generation));
            }
            ReexecOutcome::Done { text, config_fingerprint } => {
                (process.reexec, process.config_fingerprint) =
                    (Some(ReexecStatus::Done(now)), Some(config_fingerprint));
                self.log_instance(name, false, format!("the new program runs in the same process: {text}"));
            }
            ReexecOutcome::Failed(reason) => process.reexec = Some(ReexecStatus::Failed(reason)),
            ReexecOutcome::NeedsRestart(reason) => {
                process.reexec = None;
                self.log_instance(name, false, format!("its clients have to connect again: {reason}"));
                self.terminate(now, name, None, TerminationStep::Term);
            }
        }
    }
}

/// Whether the configuration has another value for a setting of the form `key=value`.
fn has_changed(setting: &str, config: &BTreeMap<String, String>) -> bool {
    setting.split_once('=').is_some_and(|(key, value)| config.get(key).is_some_and(|current| current != value))
}

impl Instance {
    /// Lowers `old_generation` by one after a reexec, so that the new program counts as the next generation. The
    /// generation number of the instance stays the same.
    pub(super) fn adjust_for_reexec(&self, replacement: Replacement) -> Replacement {
        let reexec = self.process.as_ref().and_then(|process| process.reexec.as_ref());
        let done = matches!(reexec, Some(ReexecStatus::Done(_))) && self.generation == replacement.old_generation;
        Replacement { old_generation: replacement.old_generation - u64::from(done), ..replacement }
    }

    /// Time at which the current program became ready.
    pub(super) fn ready_since(&self) -> Option<Time> {
        let process = self.process.as_ref().filter(|process| process.is_ready())?;
        match process.reexec {
            Some(ReexecStatus::Done(at)) => process.times.ready.map(|ready| ready.max(at)),
            _ => process.times.ready,
        }
    }

    /// Reason why the reexec failed.
    pub(super) fn reexec_failure(&self) -> Option<&str> {
        match &self.process.as_ref()?.reexec {
            Some(ReexecStatus::Failed(reason)) => Some(reason),
            _ => None,
        }
    }
}
