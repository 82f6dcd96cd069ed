//! Handles the end of processes, and checks that there are enough file descriptors for new ones.

use std::collections::HashSet;

use rustix::process::{Resource, getrlimit};
use wk_types::{Daemon, Exit, InstanceName};

use super::Engine;
use crate::limits::FDS_PER_INSTANCE;
use crate::systemd::notify::Passed;
use crate::table::{Fact, Refusal};
use crate::takeover::adopt;
use crate::takeover::orphans;
use crate::takeover::stray_processes::Patience;

impl Engine {
    /// Reports the exit to the table once the process, and all processes that it started, have ended.
    pub(super) fn on_end(&mut self, name: InstanceName, generation: u64) {
        let known = self.known();
        let Some(fact) = self.children.end(name, generation, |pid| known.contains(&pid)) else { return };
        if matches!(fact, Fact::Exited(_)) {
            self.notifier.forget(&Passed::child_name(name));
            self.spare.refill();
        }
        self.table.hear(self.now(), name, generation, fact);
    }

    /// Child processes that the engine itself waits for.
    pub(super) fn known(&self) -> HashSet<u32> {
        self.children.pids().chain(self.exchange.process()).collect()
    }

    /// Kills orphans of the daemons, so that none of them outlives the supervisor.
    pub(super) fn end_orphans(&mut self) {
        let known = self.known();
        if self.children.is_empty() && orphans::any(|pid| known.contains(&pid)) {
            let ended = adopt::end_stray(self.files.runtime_dir(), &Patience { hard: self.config.spec.hard_stops(), working: &|| {} });
            tracing::info!(?ended, "orphans ended");
        }
    }

    /// Refuses a scale for which there are not enough descriptors.
    pub(super) fn afford(&self, daemon: Daemon, slots: u16) -> Result<(), Refusal> {
        let more = usize::from(slots.saturating_sub(self.table.slots(daemon)));
        let used = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let needed = used + more * FDS_PER_INSTANCE;
        match getrlimit(Resource::Nofile).current {
            Some(limit) if u64::try_from(needed).is_ok_and(|n| n > limit) => {
                let text = format!(
                    "{slots} workers of {daemon} need {needed} descriptors, the supervisor may have {limit} (LimitNOFILE=, ulimit -n)"
                );
                Err(Refusal::new(Exit::Temporary, text))
            }
            _ => Ok(()),
        }
    }
}
