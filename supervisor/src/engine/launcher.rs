//! Starts the processes of the daemons, and knows where their logs begin. Each start is a *generation*.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::BorrowedFd;
use std::time::Instant;

use rustix::process::{Resource, getrlimit};
use wk_ctl::log_files::{self, LogPosition};
use wk_ctl::marker::EnvMarker;
use wk_types::{Daemon, Exit, InstanceName};

use super::ports::Ports;
use super::spare_fds::SpareFds;
use super::spawn::{self, SpawnRequest};
use super::state_files::StateFiles;
use crate::config::Config;
use crate::limits::FDS_PER_INSTANCE;
use crate::os::cgroup::Cgroups;
use crate::os::process::Process;
use crate::process_table::cause::FailureCause;
use crate::process_table::{CommandRefusal, ProcessEvent};
use crate::takeover::adopt::WatchedProcess;

/// Generation to start.
#[derive(Debug)]
pub(super) struct Launch<'a> {
    pub(super) name: InstanceName,
    pub(super) generation: u64,
    /// Program of a fallback. `None`: the installed one runs.
    pub(super) previous_program: Option<BorrowedFd<'a>>,
    /// Number of slots in its pool.
    pub(super) slots: u16,
    /// Whether the last generation was killed from outside.
    pub(super) last_was_killed: bool,
    /// Where to create its control group.
    pub(super) cgroups: Option<&'a Cgroups>,
}

#[derive(Debug)]
pub(super) struct Launcher {
    spare_fds: SpareFds,
    /// For each instance, the log position at which the lines of its last process begin. `None`: it has written
    /// nothing, or into another log file.
    log_starts: BTreeMap<InstanceName, Option<LogPosition>>,
    /// For each instance that has fallen back, the last lines of the process before that.
    rejected_tails: BTreeMap<InstanceName, Vec<String>>,
    /// Zero point of the table's clock.
    clock_origin: Instant,
}

impl Launcher {
    pub(super) fn new(clock_origin: Instant) -> Self {
        Self { spare_fds: SpareFds::new(), log_starts: BTreeMap::new(), rejected_tails: BTreeMap::new(), clock_origin }
    }

    /// Starts a process. Returns it together with the event for the table.
    pub(super) fn launch(
        &mut self,
        launch: &Launch<'_>,
        config: &Config,
        state_files: &mut StateFiles,
        ports: &mut Ports,
    ) -> Result<(WatchedProcess, ProcessEvent), FailureCause> {
        let name = launch.name;
        if launch.previous_program.is_none() {
            self.rejected_tails.remove(&name);
        } else if !self.rejected_tails.contains_key(&name) {
            self.rejected_tails.insert(name, self.log_tail(config, name));
        }
        let mut outcome = self.try_launch(launch, config, state_files, ports);
        // Descriptors may have run out, so retry with those kept in reserve. Do it at once, before new connections use
        // up the freed descriptors.
        if outcome.as_ref().is_err_and(|cause| !cause.is_permanent()) && self.spare_fds.release_if_scarce() {
            outcome = self.try_launch(launch, config, state_files, ports);
        }
        if outcome.is_err() {
            // This generation wrote nothing to its log, and lines of an earlier one would not explain the failure.
            self.log_starts.insert(launch.name, None);
        }
        outcome
    }

    fn try_launch(
        &mut self,
        launch: &Launch<'_>,
        config: &Config,
        state_files: &mut StateFiles,
        ports: &mut Ports,
    ) -> Result<(WatchedProcess, ProcessEvent), FailureCause> {
        let Launch { name, generation, previous_program, slots, last_was_killed, cgroups } = *launch;
        let started_at = self.clock_origin.elapsed();
        let incarnation = spawn::nonce().map_err(|e| spawn::transient_error("random number", &e))?;
        let marker = EnvMarker { name, generation, incarnation };
        state_files.record_spawn_intent(&marker);
        let listeners = ports.dup_for_daemon(name.daemon).map_err(|e| spawn::transient_error("copy listeners", &e))?;
        let spawned = spawn::spawn(SpawnRequest {
            config,
            marker: &marker,
            previous_program,
            slots,
            last_was_killed,
            listeners,
            cgroups,
        })?;
        let process = Process::new(spawned.pid, spawned.pidfd, &marker.identity());
        let pid = process.pid();
        self.log_starts.insert(name, spawned.log_start);
        let config_fingerprint = config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        let exec_time = spawned.exec_time;
        let event = ProcessEvent::Spawned { pid, incarnation, started_at, exec_time, config_fingerprint };
        Ok((WatchedProcess { marker, pid, start_time: 0, process, in_registry: true }, event))
    }

    /// Restores the reserve of descriptors. Call it when the end of a process has freed some.
    pub(super) fn refill_spare_fds(&mut self) {
        self.spare_fds.refill();
    }

    /// Position in the log at which the lines of the last generation begin. If the position is not known, returns the
    /// start of the log.
    pub(super) fn log_start(&self, name: InstanceName) -> Option<LogPosition> {
        self.log_starts.get(&name).copied().unwrap_or(Some(LogPosition::default()))
    }

    /// Last log lines of one failed instance of each daemon. If there are several daemons, each line begins with its
    /// instance.
    pub(super) fn log_tails(&self, config: &Config, failed: &[InstanceName]) -> Vec<String> {
        let mut daemons = BTreeSet::new();
        let mut lines = Vec::new();
        for name in failed.iter().filter(|name| daemons.insert(name.daemon)) {
            let prefix = if failed.len() > 1 { format!("{name}: ") } else { String::new() };
            for line in self.rejected_tails.get(name).cloned().unwrap_or_else(|| self.log_tail(config, *name)) {
                lines.push(format!("{prefix}{line}"));
            }
        }
        lines
    }

    fn log_tail(&self, config: &Config, name: InstanceName) -> Vec<String> {
        log_files::tail(&config.log_path(name), self.log_start(name))
    }
}

/// Refuses to grow a pool from `current_slots` to `slots` if there are not enough descriptors.
pub(super) fn check_fd_budget(daemon: Daemon, current_slots: u16, slots: u16) -> Result<(), CommandRefusal> {
    let added_slots = usize::from(slots.saturating_sub(current_slots));
    let used = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let needed = used + added_slots * FDS_PER_INSTANCE;
    match getrlimit(Resource::Nofile).current {
        Some(limit) if u64::try_from(needed).is_ok_and(|n| n > limit) => {
            let text = format!(
                "{slots} workers of {daemon} need {needed} descriptors, the supervisor may have {limit} \
                     (LimitNOFILE=, ulimit -n)"
            );
            Err(CommandRefusal::new(Exit::Temporary, text))
        }
        _ => Ok(()),
    }
}
