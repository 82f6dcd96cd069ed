//! Files from which the next supervisor learns the state of the node.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use wk_ctl::marker::EnvMarker;
use wk_ctl::saved_config::SavedConfig;
use wk_os::clock::monotonic_us;
use wk_os::error::error_chain;
use wk_telemetry::LogRateLimiter;

use super::children::Children;
use super::ports::Ports;
use crate::config::Config;
use crate::console::Console;
use crate::node_dirs::NodeDirs;
use crate::process_table::ProcessTable;
use crate::takeover::overrides::Overrides;
use crate::takeover::predecessor::configured_slots;
use crate::takeover::process_registry::{NodeRecord, ProcessRegistry, RegistryState};

// A failed save is retried in each step of the engine, so at least once a second.
static REGISTRY_FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));
static OVERRIDES_FAILURE_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

#[derive(Debug)]
pub(super) struct StateFiles {
    node_dirs: NodeDirs,
    registry: ProcessRegistry,
    /// Pool sizes that commands have set.
    overrides: Overrides,
    /// Zero point of the table's clock. Unit: ns of `CLOCK_MONOTONIC`.
    clock_origin_ns: u64,
    /// Last epoch of the node table on disk.
    epoch: u64,
    /// Last epoch that could not be written.
    failed_epoch: u64,
}

impl StateFiles {
    /// `saved_registry`: registry of the earlier supervisor. `clock_origin`: zero point of the table's clock.
    pub(super) fn new(
        config: &Config,
        node_dirs: NodeDirs,
        saved_registry: RegistryState,
        epoch: u64,
        clock_origin: Instant,
    ) -> Self {
        let age = u64::try_from(clock_origin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Self {
            registry: ProcessRegistry::new(node_dirs.registry_path(), saved_registry),
            node_dirs,
            overrides: Overrides::open(config),
            clock_origin_ns: (monotonic_us() * 1000).saturating_sub(age),
            epoch,
            failed_epoch: 0,
        }
    }

    /// Folder of the sockets.
    pub(super) fn runtime_dir(&self) -> &Path {
        self.node_dirs.runtime_dir()
    }

    pub(super) fn locks(&self) -> [BorrowedFd<'_>; 2] {
        self.node_dirs.locks()
    }

    /// Process registry, for a new binary.
    pub(super) fn registry_text(&self) -> io::Result<String> {
        self.registry.text()
    }

    /// Records a process that is about to be started.
    pub(super) fn record_spawn_intent(&mut self, marker: &EnvMarker) {
        if let Err(err) = self.registry.record_spawn_intent(marker) {
            tracing::error!(%err, "planned process start not recorded");
        }
    }

    /// Records the children and the desired state.
    pub(super) fn save_registry(
        &mut self,
        config: &Config,
        table: &ProcessTable,
        ports: &Ports,
        children: &mut Children,
        first_start_done: bool,
    ) {
        let node = NodeRecord {
            clock_origin_ns: self.clock_origin_ns,
            config_hash: config.hash.clone(),
            configured_slots: configured_slots(config),
            desired: table.desired_state(),
            first_start_done,
            listeners: ports.listeners().records(),
        };
        children.read_start_times();
        let instances = table.instances().map(|instance| (instance, children.start_time(instance.name)));
        if let Err(err) = self.registry.save(node, instances)
            && let Some(suppressed) = REGISTRY_FAILURE_LOG.check()
        {
            tracing::error!(%err, suppressed, "process registry not saved");
        }
    }

    /// Makes the next save write the whole registry, because the file is gone.
    pub(super) fn force_registry_rewrite(&mut self) {
        self.registry.force_rewrite();
    }

    pub(super) fn is_epoch_saved(&self, epoch: u64) -> bool {
        self.epoch == epoch
    }

    /// Writes an epoch to disk. Reports only the first failure for this epoch.
    pub(super) fn save_epoch(&mut self, epoch: u64, console: &mut Console) {
        match self.node_dirs.save_epoch(epoch) {
            Ok(()) => self.epoch = epoch,
            Err(err) if self.failed_epoch != epoch => {
                self.failed_epoch = epoch;
                let text = error_chain(&err);
                tracing::error!(epoch, text, "cannot save the epoch: the node table is not published");
                console.print_line(&format!("error: {text}; until this works the daemons get no new node table"));
            }
            Err(_) => {}
        }
    }

    /// Saves the pool sizes that commands have set. If that fails, the next call tries again.
    pub(super) fn save_overrides(&mut self, config: &Config, table: &ProcessTable) {
        if let Err(err) = self.overrides.save(&table.slot_overrides(), &config.slots, &config.spec.pool_maxima)
            && let Some(suppressed) = OVERRIDES_FAILURE_LOG.check()
        {
            tracing::error!(%err, suppressed, "overrides not saved");
        }
    }

    /// Removes the registry after an orderly end, because there is nothing that another supervisor could adopt.
    pub(super) fn remove_registry(&mut self) {
        if let Err(err) = self.registry.remove() {
            tracing::warn!(%err, "process registry not removed");
        }
    }

    /// Removes the saved configuration, which has secrets, when no daemon is left.
    pub(super) fn remove_saved_config(&self) {
        if let Err(err) = SavedConfig::remove(self.node_dirs.runtime_dir()) {
            tracing::warn!(%err, "saved configuration not removed");
        }
    }

    pub(super) fn into_node_dirs(self) -> NodeDirs {
        self.node_dirs
    }
}
