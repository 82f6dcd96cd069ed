//! Handles the end of processes, and checks that there are enough file descriptors for new ones.

use std::collections::HashSet;

use rustix::process::{Resource, getrlimit};
use wk_types::{Daemon, Exit, InstanceName};

use super::Engine;
use crate::limits::FDS_PER_INSTANCE;
use crate::os::orphans;
use crate::process_table::{ProcessEvent, Refusal};
use crate::systemd::notify::PassedFds;
use crate::takeover::adopt;
use crate::takeover::stray_processes::{StopSpeed, WaitPolicy, terminate_all};

impl Engine {
    /// Reports the exit to the table once the process, and all processes that it started, have ended.
    pub(super) fn on_process_exit(&mut self, name: InstanceName, generation: u64) {
        let known_pids = self.known_pids();
        let Some(event) = self.children.handle_exit(name, generation, |pid| known_pids.contains(&pid)) else { return };
        if matches!(event, ProcessEvent::Exited(_)) {
            self.notifier.remove_fd(&PassedFds::child_fd_name(name));
            self.spare_fds.refill();
        }
        self.process_table.apply_event(self.now(), name, generation, event);
    }

    /// Child processes that the engine itself waits for.
    pub(super) fn known_pids(&self) -> HashSet<u32> {
        self.children.pids().chain(self.reexec_state.trial_pid()).collect()
    }

    /// Kills orphans of the daemons, so that none of them outlives the supervisor.
    pub(super) fn terminate_orphans(&mut self) {
        let known_pids = self.known_pids();
        if self.children.is_empty() && orphans::any_alive(|pid| known_pids.contains(&pid)) {
            let hard_timeouts = self.config.spec.hard_stop_timeouts();
            let wait_policy = WaitPolicy { hard_timeouts, speed: StopSpeed::Normal, on_progress: &|| {} };
            let ended = terminate_all(adopt::find_processes(self.state_files.runtime_dir()), &wait_policy);
            tracing::info!(?ended, "orphans ended");
        }
    }

    /// Refuses a scale for which there are not enough descriptors.
    pub(super) fn check_fd_budget(&self, daemon: Daemon, slots: u16) -> Result<(), Refusal> {
        let added_slots = usize::from(slots.saturating_sub(self.process_table.slots(daemon)));
        let used = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let needed = used + added_slots * FDS_PER_INSTANCE;
        match getrlimit(Resource::Nofile).current {
            Some(limit) if u64::try_from(needed).is_ok_and(|n| n > limit) => {
                let text = format!(
                    "{slots} workers of {daemon} need {needed} descriptors, the supervisor may have {limit} \
                     (LimitNOFILE=, ulimit -n)"
                );
                Err(Refusal::new(Exit::Temporary, text))
            }
            _ => Ok(()),
        }
    }
}
