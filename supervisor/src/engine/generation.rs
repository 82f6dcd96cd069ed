//! Starts a daemon's process when the table asks for it. Each start is a *generation*.

use std::io;

use wk_proto::lifecycle::v1::ReexecRequest;
use wk_types::InstanceName;

use super::Engine;
use crate::engine::process::Process;
use crate::engine::spawn::{self, Order};
use crate::table::cause::Cause;
use crate::table::{Exchanged, Fact};
use crate::takeover::adopt::WatchedProcess;
use crate::takeover::marker::Marker;

impl Engine {
    /// Spawns a process and reports the result to the table.
    pub(super) fn spawn(&mut self, name: InstanceName, generation: u64) {
        let mut outcome = self.try_spawn(name, generation);
        // Descriptors may have run out, so retry with those kept in reserve. Do it at once, before new connections use up the freed descriptors.
        if outcome.as_ref().is_err_and(|cause| !cause.permanent()) && self.spare.release() {
            outcome = self.try_spawn(name, generation);
        }
        let fact = outcome.unwrap_or_else(|cause| {
            // This generation wrote nothing to its log, and lines of an earlier one would not explain the failure.
            self.children.log_begins(name, None);
            Fact::SpawnFailed(cause)
        });
        self.table.hear(self.now(), name, generation, fact);
    }

    /// Exchanges the program of a running generation. Returns true if the exchange cannot begin. The table has then been given that result.
    pub(super) fn exchange(&mut self, name: InstanceName, generation: u64) -> bool {
        let reads = self.config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        match self.exchange_order(name) {
            Ok(request) => {
                self.children.exchange(name, generation, request, reads);
                false
            }
            Err(why) => {
                self.table.hear(self.now(), name, generation, Fact::Exchanged(Exchanged::Restart(why)));
                true
            }
        }
    }

    fn exchange_order(&self, name: InstanceName) -> Result<ReexecRequest, String> {
        let spec = self.config.spec.daemons.get(&name.daemon).ok_or("it is not part of this node")?;
        let program = self.config.programs.path(spec.binary);
        let program = program.to_str().ok_or("the path of its program is not UTF-8")?.to_owned();
        let number = spawn::nonce().map_err(|err| err.to_string())?;
        Ok(ReexecRequest { program, config: self.config.json.clone(), number })
    }

    fn try_spawn(&mut self, name: InstanceName, generation: u64) -> Result<Fact, Cause> {
        let passing = |step| move |e: io::Error| spawn::passing(step, &e);
        let began = self.now();
        let marker = Marker { name, generation, incarnation: spawn::nonce().map_err(passing("random number"))? };
        self.files.intend(&marker);
        let order = Order {
            config: &self.config,
            marker: &marker,
            slots: self.table.in_use(name.daemon),
            killed: self.table.was_killed(name),
            public: self.ports.copies(name.daemon).map_err(passing("copy listeners"))?,
            cgroups: self.children.cgroups(),
        };
        let spawned = spawn::spawn(order)?;
        let process = Process::new(spawned.pid, spawned.pidfd, &marker.identity());
        let (pid, incarnation) = (process.number(), marker.incarnation);
        self.children.log_begins(name, spawned.log_begin);
        self.watch_child(WatchedProcess { marker, pid, start_time: 0, process, recorded: true }, false);
        let reads = self.config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        Ok(Fact::Spawned { pid, incarnation, began, exec: spawned.exec, reads })
    }
}
