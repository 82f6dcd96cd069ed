//! State with which a supervisor starts: an empty node, or the node of an earlier supervisor that was killed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_rpc::clock::monotonic_us;
use wk_types::InstanceName;

use crate::config::Config;
use crate::engine::listeners::Listeners;
use crate::runtime::{Runtime, RuntimeError};
use crate::systemd::notify::{self, Passed};
use crate::table::cause::Exit;
use crate::table::{Leaving, Table};
use crate::takeover::adopt::{self, Survey, WatchedProcess};
use crate::takeover::ledger::{Ledger, Saved};
use crate::takeover::overrides::Overrides;
use crate::takeover::stray_processes::Patience;

/// Initial state of the engine.
#[derive(Debug)]
pub struct Predecessor {
    /// Desired and actual state.
    pub table: Table,
    /// Zero point of the table's clock.
    pub zero: Instant,
    /// Last epoch on disk.
    pub epoch: u64,
    /// Public listeners that are already open.
    pub listeners: Listeners,
    /// Processes that were ended because they do not belong to the node, as text.
    pub ended: Vec<String>,
    /// Record of the earlier supervisor.
    pub said: Saved,
    pub remains: Remains,
}

/// Processes and work that an earlier supervisor has left.
#[derive(Debug, Default)]
pub struct Remains {
    /// Adopted processes.
    pub children: Vec<WatchedProcess>,
    /// Recorded processes that have ended.
    pub dead: Vec<(InstanceName, Exit)>,
    /// Operation that must be finished.
    pub leaving: Option<Leaving>,
    /// Whether the first start is over.
    pub started: bool,
}

fn new_table(config: &Config, epoch: u64) -> Table {
    let seed = u64::from(std::process::id()) << 32 | u64::from(config.node_id);
    let mut table = Table::new(config.spec.clone(), config.slots.clone(), epoch, seed);
    table.preset(&Overrides::open(config).over(&config.slots));
    table
}

/// Configured pool sizes, by daemon name.
pub fn configured(config: &Config) -> BTreeMap<String, u16> {
    config.slots.iter().map(|(d, n)| (d.name().to_owned(), *n)).collect()
}

/// Looks for the node of an earlier supervisor and takes it over. The caller holds the locks, so no other supervisor is alive. `passed`:
/// descriptors that systemd kept. `exchanged`: this process has only exchanged its program, so its children are unchanged.
///
/// # Errors
/// The epoch cannot be read, or old sockets cannot be removed.
pub fn find(config: &Config, runtime: &Runtime, passed: &mut Passed, exchanged: bool) -> Result<Predecessor, RuntimeError> {
    let saved = Ledger::read(&runtime.ledger());
    let patience = Patience { hard: config.spec.hard_stops(), working: &|| notify::more_time(&config.env) };
    let survey = adopt::survey(runtime.dir(), saved.as_ref(), &config.spec, &config.programs, &passed.children(), &patience);
    let sockets = |f: &WatchedProcess| {
        let (name, generation) = (f.marker.name, f.marker.generation);
        let links = config.spec.housed(name.daemon).map(move |daemon| config.sockets(InstanceName { daemon, ..name }, generation).1);
        links.chain([config.sockets(name, generation).0, config.log_socket(name, generation)]).collect::<Vec<_>>()
    };
    runtime.clean(&survey.alive.iter().flat_map(sockets).collect::<Vec<_>>())?;
    match saved {
        Some(saved) => resume(config, runtime, passed, saved, survey, exchanged),
        None => begin(config, runtime, survey),
    }
}

/// Handles a start without a usable record. Running processes of this node are found by their marker and adopted. The other instances are started.
fn begin(config: &Config, runtime: &Runtime, survey: Survey) -> Result<Predecessor, RuntimeError> {
    let epoch = runtime.next_epoch()?;
    let mut table = new_table(config, epoch);
    for found in &survey.alive {
        table.adopt_unrecorded(Duration::ZERO, found.marker.name, found.marker.generation, found.pid, found.marker.incarnation);
    }
    let Survey { alive: children, ended, .. } = survey;
    let remains = Remains { children, ..Remains::default() };
    Ok(Predecessor { table, zero: Instant::now(), epoch, listeners: Listeners::default(), ended, said: Saved::default(), remains })
}

fn resume(
    config: &Config,
    runtime: &Runtime,
    passed: &mut Passed,
    saved: Saved,
    survey: Survey,
    exchanged: bool,
) -> Result<Predecessor, RuntimeError> {
    let age = Duration::from_nanos((monotonic_us() * 1000).saturating_sub(saved.node.zero_ns));
    let (Some(zero), false) = (Instant::now().checked_sub(age), survey.alive.is_empty() && !exchanged) else {
        return restart(config, runtime, saved, survey);
    };
    let epoch = runtime.epoch()?;
    let mut table = new_table(config, epoch);
    let (leaving, said) = (saved.node.desired.leaving, saved.clone());
    table.inherit(saved.node.desired, &saved.node.configured);
    for (name, (instance, _)) in saved.instances {
        let live = survey.alive.iter().any(|f| f.recorded && f.marker.name == name);
        table.adopt(age, instance, live, exchanged);
    }
    for found in survey.alive.iter().filter(|f| !f.recorded) {
        table.adopt_unrecorded(age, found.marker.name, found.marker.generation, found.pid, found.marker.incarnation);
    }
    count_on(&mut table, &said, &survey.alive);
    let of = |daemon| survey.alive.iter().filter(move |f| f.marker.name.daemon == daemon);
    let listeners = Listeners::regain(
        &config.public,
        &saved.node.listeners,
        passed,
        |daemon, inode| adopt::socket_of(of(daemon), inode),
        |daemon| of(daemon).next().is_some(),
    );
    let Survey { alive: children, dead, ended } = survey;
    let remains = Remains { children, dead, leaving, started: saved.node.started };
    Ok(Predecessor { table, zero, epoch, listeners, ended, said, remains })
}

/// Handles a start with a record but no live process. Starts the instances that should run according to the record.
fn restart(config: &Config, runtime: &Runtime, saved: Saved, survey: Survey) -> Result<Predecessor, RuntimeError> {
    let mut predecessor = begin(config, runtime, Survey { ended: survey.ended, ..Survey::default() })?;
    let mut desired = saved.node.desired.clone();
    desired.admitted = false;
    let mut table = new_table(config, predecessor.epoch);
    table.inherit(desired, &saved.node.configured);
    count_on(&mut table, &saved, &[]);
    count_on(&mut predecessor.table, &saved, &[]);
    // If all instances were stopped, start all of them, because an operator who starts the supervisor wants the node to run.
    if !table.wants_nothing() {
        predecessor.table = table;
    }
    predecessor.said = saved;
    Ok(predecessor)
}

/// Restores the start counters (generation numbers) of instances without a live process, so that no number is used twice. This includes
/// removed slots, which may be added again later.
fn count_on(table: &mut Table, said: &Saved, alive: &[WatchedProcess]) {
    let recorded = said.instances.iter().map(|(name, (instance, _))| (*name, instance.generation));
    let intended = said.intents.iter().filter_map(|i| Some((i.name.parse().ok()?, i.generation)));
    let gone = said.node.desired.gone.iter().filter_map(|(name, generation)| Some((name.parse().ok()?, *generation)));
    for (name, generation) in recorded.chain(intended).chain(gone).filter(|(name, _)| alive.iter().all(|f| f.marker.name != *name)) {
        table.begun(name, generation);
    }
}
