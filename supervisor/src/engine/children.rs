//! Child processes of the node, and the tasks that watch them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use wk_config::LivenessPolicy;
use wk_proto::lifecycle::v1::ReexecRequest;
use wk_types::{Daemon, InstanceName};

use super::{FactSender, Msg, calls, proc};
use crate::config::Config;
use crate::engine::cgroup::Cgroups;
use crate::engine::process::Process;
use crate::engine::ready::{self, Rounds};
use crate::limits::KILL_GRACE;
use crate::metrics::Counters;
use crate::observe::logs::Position;
use crate::table::{EndStep, Fact};
use crate::takeover::adopt::WatchedProcess;
use crate::takeover::orphans;

/// Pause between two checks for processes that a dead process left behind.
const LOOK: Duration = Duration::from_millis(1);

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
    ended: Option<Instant>,
}

/// All child processes. Each start of an instance is a *generation*. Calls that name an older generation do nothing.
#[derive(Debug)]
pub(super) struct Children {
    all: BTreeMap<InstanceName, Child>,
    /// For each instance, the log position at which the lines of its last process begin. `None`: they are in another log file.
    log_begins: BTreeMap<InstanceName, Option<Position>>,
    engine: mpsc::Sender<Msg>,
    /// Policies of the liveness checks, by daemon.
    liveness: watch::Sender<BTreeMap<Daemon, LivenessPolicy>>,
    /// Start of the first period of the liveness checks.
    zero: Instant,
    quiesce: JoinSet<()>,
    /// Control groups of the instances, if they can be used.
    cgroups: Option<Cgroups>,
    counters: Arc<Counters>,
}

impl Children {
    pub(super) fn new(
        config: &Config,
        engine: mpsc::Sender<Msg>,
        zero: Instant,
        cgroups: Option<Cgroups>,
        counters: Arc<Counters>,
    ) -> Self {
        let liveness = watch::Sender::new(config.spec.liveness());
        Self { all: BTreeMap::new(), log_begins: BTreeMap::new(), engine, liveness, zero, quiesce: JoinSet::new(), cgroups, counters }
    }

    /// Adds a process and starts all tasks that watch it. `up`: it has answered health checks before.
    pub(super) fn watch(&mut self, config: &Config, found: WatchedProcess, up: bool) {
        let WatchedProcess { marker, pid, start_time, process, .. } = found;
        let (name, generation) = (marker.name, marker.generation);
        let (health, _) = config.sockets(name, generation);
        let channel = wk_rpc::dial::dial_lazy_with(health, ready::DIAL);
        let facts = FactSender { tx: self.engine.clone(), name, generation };
        let leaf = self.cgroups.as_ref().map(|c| c.leaf(name)).filter(|leaf| leaf.holds(pid));
        let process = process.within(leaf);
        let mut tasks = JoinSet::new();
        tasks.spawn(ready::watch(channel.clone(), marker.identity(), facts.clone(), pid, up));
        let rounds = Rounds { zero: self.zero.into(), daemon: name.daemon, how: self.liveness.subscribe() };
        tasks.spawn(ready::live(channel.clone(), facts, pid, rounds, self.counters.clone()));
        tasks.spawn(watch_end(process.clone(), self.engine.clone(), name, generation));
        self.all.insert(name, Child { generation, process, start_time, channel, tasks, ended: None });
    }

    /// Applies changed policies of the liveness checks.
    pub(super) fn set_liveness(&self, policies: BTreeMap<Daemon, LivenessPolicy>) {
        self.liveness.send_replace(policies);
    }

    fn get(&mut self, name: InstanceName, generation: u64) -> Option<&mut Child> {
        self.all.get_mut(&name).filter(|child| child.generation == generation)
    }

    /// Makes a call to a child. The task ends with the process.
    fn call<F>(&mut self, name: InstanceName, generation: u64, call: impl FnOnce(&Child, FactSender) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let facts = FactSender { tx: self.engine.clone(), name, generation };
        if let Some(child) = self.get(name, generation) {
            let answered = call(child, facts);
            child.tasks.spawn(answered);
        }
    }

    pub(super) fn activate(&mut self, name: InstanceName, generation: u64) {
        self.call(name, generation, |child, facts| calls::activate(child.channel.clone(), facts));
    }

    pub(super) fn admit(&mut self, name: InstanceName, generation: u64) {
        self.call(name, generation, |child, _| calls::admit(child.channel.clone()));
    }

    pub(super) fn probe(&mut self, name: InstanceName, generation: u64) {
        self.call(name, generation, |child, facts| ready::probe(child.channel.clone(), facts, child.process.number()));
    }

    /// Exchanges the program inside the process. `reads`: fingerprint of the configuration that the new program gets.
    pub(super) fn exchange(&mut self, name: InstanceName, generation: u64, request: ReexecRequest, reads: u64) {
        self.call(name, generation, |child, facts| calls::exchange(child.channel.clone(), request, reads, facts));
    }

    /// Makes all processes of these daemons read their certificate again.
    pub(super) fn reread(&mut self, daemons: &BTreeSet<Daemon>) {
        for (_, child) in self.all.iter_mut().filter(|(name, _)| daemons.contains(&name.daemon)) {
            child.tasks.spawn(calls::reread(child.channel.clone()));
        }
    }

    /// Quiesces all daemons for operation `op`.
    pub(super) fn quiesce(&mut self, op: u64, deadline: Duration) {
        let daemons = self.all.iter().map(|(name, child)| (*name, child.channel.clone())).collect();
        let engine = self.engine.clone();
        let send = move |report, done| {
            let engine = engine.clone();
            async move { engine.send(Msg::Quiesced(op, report, done)).await.unwrap_or_default() }
        };
        self.quiesce.spawn(wk_ctl::quiesce::run(daemons, deadline, send));
    }

    pub(super) fn cancel_quiesce(&mut self) {
        self.quiesce.abort_all();
    }

    /// Sends the signal of this step.
    pub(super) fn signal(&mut self, name: InstanceName, generation: u64, step: EndStep) {
        if let Some(Err(err)) = self.get(name, generation).map(|child| child.process.signal(step)) {
            tracing::error!(%name, ?step, %err, "signal not sent");
        }
    }

    /// Sends a signal for an operator. `None`: the instance has no process.
    pub(super) fn deliver(&self, name: InstanceName, signal: i32) -> Option<io::Result<()>> {
        self.all.get(&name).map(|child| child.process.deliver(signal))
    }

    /// Handles the end of a process, and kills those that it left behind. The instance can only be started again when all of them are gone.
    /// `known` returns whether the engine itself started a process. Returns the fact for the table, if there is a new one.
    pub(super) fn end(&mut self, name: InstanceName, generation: u64, known: impl Fn(u32) -> bool) -> Option<Fact> {
        let engine = self.engine.clone();
        let child = self.get(name, generation)?;
        let left = child.process.clear(|| orphans::strangers(known));
        let first = child.ended.is_none();
        let since = *child.ended.get_or_insert_with(Instant::now);
        if left > 0 && since.elapsed() < KILL_GRACE {
            child.tasks.spawn(async move {
                tokio::time::sleep(LOOK).await;
                engine.send(Msg::Ended(name, generation)).await.unwrap_or_default();
            });
            return first.then_some(Fact::LeftBehind);
        }
        if left > 0 {
            tracing::error!(%name, left, "left behind and not killable");
        }
        self.all.remove(&name).map(|child| Fact::Exited(child.process.exit()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.all.values().map(|child| child.process.number())
    }

    pub(super) fn pid(&self, name: InstanceName) -> Option<u32> {
        self.all.get(&name).map(|child| child.process.number())
    }

    pub(super) fn pidfds(&self) -> impl Iterator<Item = (InstanceName, BorrowedFd<'_>)> {
        self.all.iter().map(|(name, child)| (*name, child.process.pidfd()))
    }

    /// Present generation of an instance. 0: it has no process.
    pub(super) fn generation(&self, name: InstanceName) -> u64 {
        self.all.get(&name).map_or(0, |child| child.generation)
    }

    /// Generations whose process was stopped by a signal.
    pub(super) fn halted(&self) -> Vec<(InstanceName, u64)> {
        self.all.iter().filter(|(_, child)| child.process.halted()).map(|(name, child)| (*name, child.generation)).collect()
    }

    /// Reads the start times of new processes. This is slow, so do not call it between two spawns. It also works for a process that has
    /// ended, because that process is not reaped yet.
    pub(super) fn read_start_times(&mut self) {
        for child in self.all.values_mut().filter(|child| child.start_time == 0) {
            child.start_time = proc::stat(child.process.number()).map_or(0, |stat| stat.starttime);
        }
    }

    /// Start time of a process, in clock ticks since boot. 0: it is not known.
    pub(super) fn start_time(&self, name: InstanceName) -> u64 {
        self.all.get(&name).map_or(0, |child| child.start_time)
    }

    /// Records where the log of a new generation begins. `None`: it has written nothing, or into another log file.
    pub(super) fn log_begins(&mut self, name: InstanceName, at: Option<Position>) {
        self.log_begins.insert(name, at);
    }

    /// Position in the log at which the lines of the last generation begin. If the position is not known, returns the start of the log.
    pub(super) fn log_from(&self, name: InstanceName) -> Option<Position> {
        self.log_begins.get(&name).copied().unwrap_or(Some(Position::default()))
    }

    pub(super) fn cgroups(&self) -> Option<&Cgroups> {
        self.cgroups.as_ref()
    }

    /// Sets the limits of an adopted process again, if they were lost with the earlier supervisor.
    pub(super) fn renew_limits(&self, config: &Config, name: InstanceName) {
        let (Some(cgroups), Some(spec)) = (&self.cgroups, config.spec.daemons.get(&name.daemon)) else { return };
        let leaf = cgroups.leaf(name);
        if let Some(Err(err)) = leaf.populated().then(|| cgroups.renew(&leaf, &spec.policy)) {
            tracing::warn!(%name, %err, "limits of an adopted process not set");
        }
    }

    /// Kills processes that dead daemons left in their control groups, and returns these daemons. Such a process may have removed the marker
    /// from its environment, and then the control group is the only place to find it.
    pub(super) fn empty_cgroups(&self) -> Vec<InstanceName> {
        let leaves = self.cgroups.iter().flat_map(Cgroups::leaves).filter(|(name, _)| !self.all.contains_key(name));
        let emptied = leaves.filter(|(name, leaf)| {
            let emptied = leaf.empty();
            emptied.inspect_err(|err| tracing::error!(%name, %err, "control group of a dead daemon not emptied")).unwrap_or(false)
        });
        emptied.map(|(name, _)| name).collect()
    }
}

/// Reports the end of a process.
async fn watch_end(process: Process, engine: mpsc::Sender<Msg>, name: InstanceName, generation: u64) {
    match process.ended().await {
        Ok(()) => engine.send(Msg::Ended(name, generation)).await.unwrap_or_default(),
        Err(err) => tracing::error!(%name, %err, "the end of this process cannot be watched"),
    }
}
