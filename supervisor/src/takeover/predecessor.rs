//! State with which a supervisor starts: an empty node, or the node of an earlier supervisor that was killed.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use wk_os::clock::monotonic_us;
use wk_topology::tunnel_socket;
use wk_types::{Daemon, InstanceName};

use crate::config::Config;
use crate::listeners::Listeners;
use crate::node_dirs::{NodeDirs, NodeDirsError};
use crate::process_table::cause::ProcessExit;
use crate::process_table::{ProcessTable, UnfinishedOp};
use crate::systemd::notify::{self, PassedFds};
use crate::takeover::adopt::{self, ProcessScan, WatchedProcess};
use crate::takeover::overrides::Overrides;
use crate::takeover::process_registry::{ProcessRegistry, RegistryState};
use crate::takeover::stray_processes::{StopSpeed, WaitPolicy};

/// Initial state of the engine.
#[derive(Debug)]
pub struct InitialState {
    /// Desired and actual state.
    pub table: ProcessTable,
    /// Zero point of the table's clock.
    pub clock_origin: Instant,
    /// Last epoch on disk.
    pub epoch: u64,
    /// Public listeners that are already open.
    pub listeners: Listeners,
    /// Processes that were ended because they do not belong to the node, as text.
    pub terminated: Vec<String>,
    /// Process registry of the earlier supervisor.
    pub saved_registry: RegistryState,
    pub inherited: InheritedState,
}

/// Processes and work that an earlier supervisor has left.
#[derive(Debug, Default)]
pub struct InheritedState {
    /// Adopted processes.
    pub children: Vec<WatchedProcess>,
    /// Recorded processes that have ended.
    pub dead: Vec<(InstanceName, ProcessExit)>,
    /// Operation that must be finished.
    pub unfinished_op: Option<UnfinishedOp>,
    /// Whether the first start is over.
    pub first_start_done: bool,
    /// Files of programs that stayed open through a reexec.
    pub programs: Vec<OwnedFd>,
}

fn new_table(config: &Config, epoch: u64) -> ProcessTable {
    let seed = u64::from(std::process::id()) << 32 | u64::from(config.node_id());
    let mut table = ProcessTable::new(config.spec.clone(), config.slots.clone(), epoch, seed);
    table.preset_slots(&Overrides::open(config).effective(&config.slots, &config.spec.pool_maxima));
    table
}

/// Configured pool sizes, by daemon name.
pub fn configured_slots(config: &Config) -> BTreeMap<String, u16> {
    config.slots.iter().map(|(d, n)| (d.name().to_owned(), *n)).collect()
}

/// Looks for the node of an earlier supervisor and takes it over. The caller holds the locks, so no other supervisor is
/// alive. `passed_fds`: descriptors that systemd kept. `is_reexec`: this process has only re-executed itself, so its
/// children are unchanged.
///
/// # Errors
/// The epoch cannot be read, or old sockets cannot be removed.
pub fn recover_state(
    config: &Config,
    node_dirs: &NodeDirs,
    passed_fds: &mut PassedFds,
    is_reexec: bool,
) -> Result<InitialState, NodeDirsError> {
    let saved = ProcessRegistry::read(&node_dirs.registry_path());
    let wait_policy = WaitPolicy {
        hard_timeouts: config.spec.hard_stop_timeouts(),
        speed: StopSpeed::Normal,
        on_progress: &|| notify::extend_timeout(&config.env),
    };
    let scan = adopt::scan_processes(
        node_dirs.runtime_dir(),
        saved.as_ref(),
        &config.spec,
        &config.programs,
        &passed_fds.take_child_pidfds(),
        &wait_policy,
    );
    let adopted_sockets: Vec<_> = scan.alive.iter().flat_map(|process| sockets_of(config, process)).collect();
    let has_cluster_daemon = scan.alive.iter().any(|process| process.marker.name.daemon == Daemon::Cluster);
    NodeDirs::remove_stale_sockets(node_dirs.runtime_dir(), |path| {
        adopted_sockets.iter().any(|socket| socket == path) || has_cluster_daemon && tunnel_socket::matches(path)
    })?;
    match saved {
        Some(saved) => resume(config, node_dirs, passed_fds, saved, scan, is_reexec),
        None => start_fresh(config, node_dirs, scan),
    }
}

/// Paths of all sockets of a process.
fn sockets_of(config: &Config, process: &WatchedProcess) -> Vec<PathBuf> {
    let name = process.marker.name;
    let generation = process.marker.generation;
    let links = config
        .spec
        .daemons_in_process(name.daemon)
        .map(|daemon| config.socket_paths(InstanceName { daemon, ..name }, generation).1);
    links.chain([config.socket_paths(name, generation).0, config.log_socket_path(name, generation)]).collect()
}

/// Handles a start without a usable registry. Running processes of this node are found by their marker and adopted. The
/// other instances are started.
fn start_fresh(config: &Config, node_dirs: &NodeDirs, scan: ProcessScan) -> Result<InitialState, NodeDirsError> {
    let epoch = node_dirs.next_epoch()?;
    let mut table = new_table(config, epoch);
    for watched in &scan.alive {
        table.adopt_unrecorded(
            Duration::ZERO,
            watched.marker.name,
            watched.marker.generation,
            watched.pid,
            watched.marker.incarnation,
        );
    }
    let ProcessScan { alive: children, terminated, .. } = scan;
    let inherited = InheritedState { children, ..InheritedState::default() };
    Ok(InitialState {
        table,
        clock_origin: Instant::now(),
        epoch,
        listeners: Listeners::default(),
        terminated,
        saved_registry: RegistryState::default(),
        inherited,
    })
}

fn resume(
    config: &Config,
    node_dirs: &NodeDirs,
    passed_fds: &mut PassedFds,
    saved: RegistryState,
    scan: ProcessScan,
    is_reexec: bool,
) -> Result<InitialState, NodeDirsError> {
    let age = Duration::from_nanos((monotonic_us() * 1000).saturating_sub(saved.node.clock_origin_ns));
    if scan.alive.is_empty() && !is_reexec {
        return restart_from_registry(config, node_dirs, saved, scan);
    }
    let Some(clock_origin) = Instant::now().checked_sub(age) else {
        return restart_from_registry(config, node_dirs, saved, scan);
    };
    let epoch = node_dirs.epoch()?;
    let mut table = new_table(config, epoch);
    let unfinished_op = saved.node.desired.unfinished_op;
    let saved_copy = saved.clone();
    table.restore(saved.node.desired, &saved.node.configured_slots);
    for (name, (instance, _)) in saved.instances {
        let live = scan.alive.iter().any(|w| w.in_registry && w.marker.name == name);
        table.adopt(age, instance, live, is_reexec);
    }
    for watched in scan.alive.iter().filter(|w| !w.in_registry) {
        table.adopt_unrecorded(
            age,
            watched.marker.name,
            watched.marker.generation,
            watched.pid,
            watched.marker.incarnation,
        );
    }
    restore_generations(&mut table, &saved_copy, &scan.alive);
    let processes_for = |daemon| scan.alive.iter().filter(move |w| w.marker.name.daemon == daemon);
    let listeners = Listeners::recover(
        &config.public_addrs,
        &saved.node.listeners,
        passed_fds,
        |daemon, inode| adopt::copy_socket(processes_for(daemon), inode),
        |daemon| processes_for(daemon).next().is_some(),
    );
    let ProcessScan { alive: children, dead, terminated } = scan;
    let first_start_done = saved.node.first_start_done;
    let inherited = InheritedState { children, dead, unfinished_op, first_start_done, programs: Vec::new() };
    Ok(InitialState { table, clock_origin, epoch, listeners, terminated, saved_registry: saved_copy, inherited })
}

/// Handles a start with a registry but no live process. Starts the instances that should run according to the registry.
fn restart_from_registry(
    config: &Config,
    node_dirs: &NodeDirs,
    saved: RegistryState,
    scan: ProcessScan,
) -> Result<InitialState, NodeDirsError> {
    let mut initial =
        start_fresh(config, node_dirs, ProcessScan { terminated: scan.terminated, ..ProcessScan::default() })?;
    let mut desired = saved.node.desired.clone();
    desired.accepts_clients = false;
    let mut table = new_table(config, initial.epoch);
    table.restore(desired, &saved.node.configured_slots);
    restore_generations(&mut table, &saved, &[]);
    restore_generations(&mut initial.table, &saved, &[]);
    // If all instances were stopped, start all of them, because an operator who starts the supervisor wants the node to
    // run.
    if !table.wants_nothing() {
        initial.table = table;
    }
    initial.saved_registry = saved;
    Ok(initial)
}

/// Restores the start counters (generation numbers) of instances without a live process, so that no number is used
/// twice. This includes removed slots, which may be added again later.
fn restore_generations(table: &mut ProcessTable, saved: &RegistryState, alive: &[WatchedProcess]) {
    let recorded = saved.instances.iter().map(|(name, (instance, _))| (*name, instance.generation));
    let intended = saved.intents.iter().filter_map(|i| Some((i.name.parse().ok()?, i.generation)));
    let removed = saved
        .node
        .desired
        .removed_generations
        .iter()
        .filter_map(|(name, generation)| Some((name.parse().ok()?, *generation)));
    for (name, generation) in
        recorded.chain(intended).chain(removed).filter(|(name, _)| alive.iter().all(|w| w.marker.name != *name))
    {
        table.reserve_generation(name, generation);
    }
}
