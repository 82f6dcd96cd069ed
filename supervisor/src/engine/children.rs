//! Child processes of the node, and the tasks that watch them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::future::Future;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use wk_config::LivenessPolicy;
use wk_proto::lifecycle::v1::ReexecRequest;
use wk_types::{Daemon, InstanceName};

use super::{Msg, ProcessEventSender, daemon_calls, spawn};
use crate::config::Config;
use crate::engine::health::{self, LivenessSchedule};
use crate::limits::KILL_GRACE;
use crate::metrics::Counters;
use crate::os::cgroup::Cgroups;
use crate::os::process::Process;
use crate::os::{orphans, proc};
use crate::process_table::{ProcessEvent, ProcessTable, TerminationStep};
use crate::systemd::notify::{Notifier, PassedFds};
use crate::takeover::adopt::{self, WatchedProcess};
use crate::takeover::stray_processes::{StopSpeed, WaitPolicy, terminate_all};

/// Interval between two checks for processes that a dead process left behind.
const LEFTOVER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A child process, and the tasks that watch it. Both are dropped together.
#[derive(Debug)]
struct Child {
    generation: u64,
    process: Process,
    /// Start time in clock ticks since boot. 0: not read yet.
    start_time: u64,
    channel: Channel,
    tasks: JoinSet<()>,
    /// Time at which the child ended. Only set while the processes that it left behind are being killed.
    exited_at: Option<Instant>,
}

/// All child processes. Each start of an instance is a *generation*. Calls that name an older generation do nothing.
/// systemd keeps a pidfd of each child for the next supervisor.
#[derive(Debug)]
pub(super) struct Children {
    by_name: BTreeMap<InstanceName, Child>,
    engine_tx: mpsc::Sender<Msg>,
    /// Policies of the liveness checks, by daemon.
    liveness: watch::Sender<BTreeMap<Daemon, LivenessPolicy>>,
    /// Start of the first period of the liveness checks.
    clock_origin: Instant,
    quiesce_tasks: JoinSet<()>,
    /// Control groups of the instances, if they can be used.
    cgroups: Option<Cgroups>,
    counters: Arc<Counters>,
}

impl Children {
    pub(super) fn new(
        config: &Config,
        engine_tx: mpsc::Sender<Msg>,
        clock_origin: Instant,
        cgroups: Option<Cgroups>,
        counters: Arc<Counters>,
    ) -> Self {
        let liveness = watch::Sender::new(config.spec.liveness());
        Self {
            by_name: BTreeMap::new(),
            engine_tx,
            liveness,
            clock_origin,
            quiesce_tasks: JoinSet::new(),
            cgroups,
            counters,
        }
    }

    /// Adds a process and starts all tasks that watch it. `was_up`: it has answered health checks before.
    pub(super) fn watch(&mut self, config: &Config, watched: WatchedProcess, was_up: bool, systemd: &mut Notifier) {
        systemd.store_fd(&PassedFds::child_fd_name(watched.marker.name), watched.process.pidfd());
        let WatchedProcess { marker, pid, start_time, process, .. } = watched;
        let name = marker.name;
        let generation = marker.generation;
        let (health_socket, _) = config.socket_paths(name, generation);
        let channel = wk_rpc::dial::dial_lazy_with(health_socket, health::DIAL_OPTIONS);
        let event_tx = ProcessEventSender { tx: self.engine_tx.clone(), name, generation };
        let leaf = self.cgroups.as_ref().map(|c| c.leaf(name)).filter(|leaf| leaf.contains(pid));
        let process = process.with_cgroup(leaf);
        let mut tasks = JoinSet::new();
        tasks.spawn(health::watch_readiness(channel.clone(), marker.identity(), event_tx.clone(), pid, was_up));
        let schedule = LivenessSchedule {
            clock_origin: self.clock_origin.into(),
            daemon: name.daemon,
            policies: self.liveness.subscribe(),
        };
        tasks.spawn(health::run_liveness_checks(channel.clone(), event_tx, pid, schedule, self.counters.clone()));
        tasks.spawn(watch_exit(process.clone(), self.engine_tx.clone(), name, generation));
        self.by_name.insert(name, Child { generation, process, start_time, channel, tasks, exited_at: None });
    }

    /// Adds a process of an earlier supervisor. The table knows how far its start has come.
    pub(super) fn adopt(
        &mut self,
        config: &Config,
        watched: WatchedProcess,
        table: &ProcessTable,
        systemd: &mut Notifier,
    ) {
        let name = watched.marker.name;
        let generation = watched.marker.generation;
        let process = table.instances().find(|i| i.name == name).and_then(|i| i.process.as_ref());
        let (was_up, activated, accepts_clients) = process.map_or((false, false, false), |p| {
            (p.times.first_response.is_some(), p.times.activate.is_some(), p.accepts_clients)
        });
        self.restore_limits(config, name);
        self.watch(config, watched, was_up, systemd);
        // The earlier supervisor may have died before the daemon received this call. A repeated call changes nothing.
        if activated {
            self.activate(name, generation);
        }
        if accepts_clients {
            self.allow_clients(name, generation);
        }
        // Probe now, so that a daemon that hangs is found at once and not at its next liveness check. A daemon that has
        // never answered is covered by its start timeout.
        if was_up {
            self.probe(name, generation);
        }
    }

    /// Applies changed policies of the liveness checks.
    pub(super) fn set_liveness(&self, policies: BTreeMap<Daemon, LivenessPolicy>) {
        self.liveness.send_replace(policies);
    }

    fn get(&mut self, name: InstanceName, generation: u64) -> Option<&mut Child> {
        self.by_name.get_mut(&name).filter(|child| child.generation == generation)
    }

    /// Makes a call to a child. The task ends with the process.
    fn spawn_call<F>(&mut self, name: InstanceName, generation: u64, call: impl FnOnce(&Child, ProcessEventSender) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let event_tx = ProcessEventSender { tx: self.engine_tx.clone(), name, generation };
        if let Some(child) = self.get(name, generation) {
            let future = call(child, event_tx);
            child.tasks.spawn(future);
        }
    }

    pub(super) fn activate(&mut self, name: InstanceName, generation: u64) {
        self.spawn_call(name, generation, |child, event_tx| daemon_calls::activate(child.channel.clone(), event_tx));
    }

    pub(super) fn allow_clients(&mut self, name: InstanceName, generation: u64) {
        self.spawn_call(name, generation, |child, _| daemon_calls::allow_clients(child.channel.clone()));
    }

    pub(super) fn probe(&mut self, name: InstanceName, generation: u64) {
        self.spawn_call(name, generation, |child, event_tx| {
            health::probe(child.channel.clone(), event_tx, child.process.pid())
        });
    }

    /// Runs `program` with `config` inside the process. `Err`: the reason why that cannot begin.
    pub(super) fn reexec(
        &mut self,
        config: &Config,
        name: InstanceName,
        generation: u64,
        program: &Path,
    ) -> Result<(), String> {
        let config_fingerprint = config.fingerprints.get(&name.daemon).copied().unwrap_or(0);
        let request = reexec_request(config, program)?;
        self.spawn_call(name, generation, |child, event_tx| {
            daemon_calls::reexec(child.channel.clone(), child.process.pid(), request, config_fingerprint, event_tx)
        });
        Ok(())
    }

    /// Makes the daemons with TLS read their certificate again. False: there are none.
    pub(super) fn reload_certificates(&mut self, config: &Config) -> bool {
        let tls_daemons: BTreeSet<Daemon> =
            config.public_addrs.iter().filter(|addr| addr.has_tls()).map(|addr| addr.daemon).collect();
        for (_, child) in self.by_name.iter_mut().filter(|(name, _)| tls_daemons.contains(&name.daemon)) {
            child.tasks.spawn(daemon_calls::reload_certificate(child.channel.clone()));
        }
        !tls_daemons.is_empty()
    }

    /// Quiesces all daemons for operation `op`.
    pub(super) fn quiesce(&mut self, op: u64, deadline: Duration) {
        let daemons = self.by_name.iter().map(|(name, child)| (*name, child.channel.clone())).collect();
        let engine_tx = self.engine_tx.clone();
        let send = move |report, done| {
            let engine_tx = engine_tx.clone();
            async move { engine_tx.send(Msg::QuiesceReport(op, report, done)).await.unwrap_or_default() }
        };
        self.quiesce_tasks.spawn(wk_ctl::quiesce::run(daemons, deadline, send));
    }

    pub(super) fn cancel_quiesce(&mut self) {
        self.quiesce_tasks.abort_all();
    }

    /// Sends the signal of this step.
    pub(super) fn signal(&mut self, name: InstanceName, generation: u64, step: TerminationStep) {
        if let Some(Err(err)) = self.get(name, generation).map(|child| child.process.signal(step)) {
            tracing::error!(%name, ?step, %err, "signal not sent");
        }
    }

    /// Sends a signal for an operator. `None`: the instance has no process.
    pub(super) fn send_raw_signal(&self, name: InstanceName, signal: i32) -> Option<io::Result<()>> {
        self.by_name.get(&name).map(|child| child.process.send_raw_signal(signal))
    }

    /// Handles the end of a process, and kills those that it left behind. The instance can only be started again when
    /// all of them are gone. Returns the event for the table, if there is a new one.
    pub(super) fn handle_exit(
        &mut self,
        name: InstanceName,
        generation: u64,
        trial_pid: Option<u32>,
        systemd: &mut Notifier,
    ) -> Option<ProcessEvent> {
        let known_pids = self.known_pids(trial_pid);
        let engine_tx = self.engine_tx.clone();
        let mut entry = match self.by_name.entry(name) {
            Entry::Occupied(entry) if entry.get().generation == generation => entry,
            _ => return None,
        };
        let child = entry.get_mut();
        let leftovers = child.process.kill_leftovers(|| orphans::unknown_children(|pid| known_pids.contains(&pid)));
        let is_first_check = child.exited_at.is_none();
        let exited_at = *child.exited_at.get_or_insert_with(Instant::now);
        if leftovers > 0 && exited_at.elapsed() < KILL_GRACE {
            child.tasks.spawn(async move {
                tokio::time::sleep(LEFTOVER_POLL_INTERVAL).await;
                // The error is ignored: it means that the engine has ended.
                engine_tx.send(Msg::ProcessExited(name, generation)).await.ok();
            });
            return is_first_check.then_some(ProcessEvent::LeftoversKilled);
        }
        if leftovers > 0 {
            tracing::error!(%name, leftovers, "a leftover process cannot be killed");
        }
        let exit = entry.remove().process.reap();
        systemd.remove_fd(&PassedFds::child_fd_name(name));
        Some(ProcessEvent::Exited(exit))
    }

    /// Processes that the engine itself waits for. All its other children are orphans of the daemons. `trial_pid`:
    /// the trial run of a reexec of the supervisor.
    fn known_pids(&self, trial_pid: Option<u32>) -> HashSet<u32> {
        self.by_name.values().map(|child| child.process.pid()).chain(trial_pid).collect()
    }

    pub(super) fn reap_orphans(&self, trial_pid: Option<u32>) {
        let known_pids = self.known_pids(trial_pid);
        orphans::reap(|pid| known_pids.contains(&pid));
    }

    /// Kills orphans of the daemons, so that none of them outlives the supervisor. Does nothing while a daemon runs.
    pub(super) fn terminate_orphans(&self, config: &Config, runtime_dir: &Path, trial_pid: Option<u32>) {
        let known_pids = self.known_pids(trial_pid);
        if self.by_name.is_empty() && orphans::any_alive(|pid| known_pids.contains(&pid)) {
            let hard_timeouts = config.spec.hard_stop_timeouts();
            let wait_policy = WaitPolicy { hard_timeouts, speed: StopSpeed::Normal, on_progress: &|| {} };
            let ended = terminate_all(adopt::find_processes(runtime_dir), &wait_policy);
            tracing::info!(?ended, "orphans ended");
        }
    }

    pub(super) fn pid(&self, name: InstanceName) -> Option<u32> {
        self.by_name.get(&name).map(|child| child.process.pid())
    }

    pub(super) fn pidfds(&self) -> impl Iterator<Item = (InstanceName, BorrowedFd<'_>)> {
        self.by_name.iter().map(|(name, child)| (*name, child.process.pidfd()))
    }

    /// Present generation of an instance. 0: it has no process.
    pub(super) fn generation(&self, name: InstanceName) -> u64 {
        self.by_name.get(&name).map_or(0, |child| child.generation)
    }

    /// Generations whose process was stopped by a signal.
    pub(super) fn stopped_by_signal(&self) -> Vec<(InstanceName, u64)> {
        self.by_name
            .iter()
            .filter(|(_, child)| child.process.was_stopped())
            .map(|(name, child)| (*name, child.generation))
            .collect()
    }

    /// Reads the start times of new processes. This is slow, so do not call it between two spawns. It also works for a
    /// process that has ended, because that process is not reaped yet.
    pub(super) fn read_start_times(&mut self) {
        for child in self.by_name.values_mut().filter(|child| child.start_time == 0) {
            child.start_time = proc::stat(child.process.pid()).map_or(0, |stat| stat.starttime);
        }
    }

    /// Start time of a process, in clock ticks since boot. 0: it is not known.
    pub(super) fn start_time(&self, name: InstanceName) -> u64 {
        self.by_name.get(&name).map_or(0, |child| child.start_time)
    }

    pub(super) fn cgroups(&self) -> Option<&Cgroups> {
        self.cgroups.as_ref()
    }

    /// Sets the limits of an adopted process again, if they were lost with the earlier supervisor.
    fn restore_limits(&self, config: &Config, name: InstanceName) {
        let Some(cgroups) = &self.cgroups else { return };
        let Some(spec) = config.spec.daemons.get(&name.daemon) else { return };
        let leaf = cgroups.leaf(name);
        if leaf.is_populated()
            && let Err(err) = cgroups.restore_limits(&leaf, &spec.policy)
        {
            tracing::warn!(%name, %err, "limits of an adopted process not set");
        }
    }

    /// Kills processes that dead daemons left in their control groups, and returns these daemons. Such a process may
    /// have removed the marker from its environment, and then the control group is the only place to find it.
    pub(super) fn clear_stale_cgroups(&self) -> Vec<InstanceName> {
        let leaves = self.cgroups.iter().flat_map(Cgroups::leaves).filter(|(name, _)| !self.by_name.contains_key(name));
        let emptied = leaves.filter(|(name, leaf)| {
            leaf.kill_and_remove()
                .inspect_err(|err| tracing::error!(%name, %err, "control group of a dead daemon not emptied"))
                .unwrap_or(false)
        });
        emptied.map(|(name, _)| name).collect()
    }
}

fn reexec_request(config: &Config, program: &Path) -> Result<ReexecRequest, String> {
    let program = program.to_str().ok_or("the path of its program is not UTF-8")?.to_owned();
    let reexec_id = spawn::nonce().map_err(|err| err.to_string())?;
    Ok(ReexecRequest { program, config: config.json.clone(), number: reexec_id })
}

/// Reports the end of a process.
async fn watch_exit(process: Process, engine_tx: mpsc::Sender<Msg>, name: InstanceName, generation: u64) {
    match process.wait_for_exit().await {
        // The error is ignored: it means that the engine has ended.
        Ok(()) => drop(engine_tx.send(Msg::ProcessExited(name, generation)).await),
        Err(err) => tracing::error!(%name, %err, "the end of this process cannot be watched"),
    }
}
