//! Starts a daemon's process when the table asks for it. Each start is a *generation*.

use wk_ctl::marker::EnvMarker;
use wk_proto::lifecycle::v1::ReexecRequest;
use wk_types::InstanceName;

use super::Engine;
use crate::engine::spawn::{self, SpawnRequest};
use crate::os::process::Process;
use crate::process_table::cause::FailureCause;
use crate::process_table::{ProcessEvent, ReexecOutcome};
use crate::takeover::adopt::WatchedProcess;

impl Engine {
    /// Spawns a process and reports the result to the table.
    pub(super) fn spawn(&mut self, name: InstanceName, generation: u64) {
        let mut outcome = self.try_spawn(name, generation);
        // Descriptors may have run out, so retry with those kept in reserve. Do it at once, before new connections use
        // up the freed descriptors.
        if outcome.as_ref().is_err_and(|cause| !cause.is_permanent()) && self.spare_fds.release_if_scarce() {
            outcome = self.try_spawn(name, generation);
        }
        let event = outcome.unwrap_or_else(|cause| {
            // This generation wrote nothing to its log, and lines of an earlier one would not explain the failure.
            self.children.set_log_start(name, None);
            ProcessEvent::SpawnFailed(cause)
        });
        self.process_table.apply_event(self.now(), name, generation, event);
    }

    /// Re-executes a running generation. Returns true if the reexec cannot begin. The table has then been given that
    /// result.
    pub(super) fn reexec_daemon(&mut self, name: InstanceName, generation: u64) -> bool {
        let config_fingerprint = self.config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        match self.reexec_request(name) {
            Ok(request) => {
                self.children.reexec(name, generation, request, config_fingerprint);
                false
            }
            Err(reason) => {
                self.process_table.apply_event(
                    self.now(),
                    name,
                    generation,
                    ProcessEvent::ReexecFinished(ReexecOutcome::NeedsRestart(reason)),
                );
                true
            }
        }
    }

    fn reexec_request(&self, name: InstanceName) -> Result<ReexecRequest, String> {
        let spec = self.config.spec.daemons.get(&name.daemon).ok_or("it is not part of this node")?;
        let program = self.config.programs.path(spec.binary);
        let program = program.to_str().ok_or("the path of its program is not UTF-8")?.to_owned();
        let reexec_id = spawn::nonce().map_err(|err| err.to_string())?;
        Ok(ReexecRequest { program, config: self.config.json.clone(), number: reexec_id })
    }

    fn try_spawn(&mut self, name: InstanceName, generation: u64) -> Result<ProcessEvent, FailureCause> {
        let started_at = self.now();
        let marker = EnvMarker {
            name,
            generation,
            incarnation: spawn::nonce().map_err(|e| spawn::transient_error("random number", &e))?,
        };
        self.state_files.record_spawn_intent(&marker);
        let request = SpawnRequest {
            config: &self.config,
            marker: &marker,
            slots: self.process_table.active_slots(name.daemon),
            last_was_killed: self.process_table.was_killed(name),
            listeners: self
                .ports
                .dup_for_daemon(name.daemon)
                .map_err(|e| spawn::transient_error("copy listeners", &e))?,
            cgroups: self.children.cgroups(),
        };
        let spawned = spawn::spawn(request)?;
        let process = Process::new(spawned.pid, spawned.pidfd, &marker.identity());
        let pid = process.pid();
        let incarnation = marker.incarnation;
        self.children.set_log_start(name, spawned.log_start);
        self.watch_child(WatchedProcess { marker, pid, start_time: 0, process, in_registry: true }, false);
        let config_fingerprint = self.config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        Ok(ProcessEvent::Spawned { pid, incarnation, started_at, exec_time: spawned.exec_time, config_fingerprint })
    }
}
