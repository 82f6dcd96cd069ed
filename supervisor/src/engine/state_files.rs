//! Files from which the next supervisor learns the state of the node.

use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Instant;

use wk_rpc::clock::monotonic_us;

use super::Engine;
use crate::config::Config;
use crate::runtime::Runtime;
use crate::takeover::ledger::{Ledger, NodeRecord, Saved};
use crate::takeover::marker::Marker;
use crate::takeover::overrides::Overrides;
use crate::takeover::predecessor::configured;

#[derive(Debug)]
pub(super) struct StateFiles {
    runtime: Runtime,
    ledger: Ledger,
    /// Pool sizes that commands have set.
    overrides: Overrides,
    /// Zero point of the table's clock. Unit: ns of `CLOCK_MONOTONIC`.
    zero_ns: u64,
    /// Last epoch of the node table on disk.
    epoch: u64,
    /// Last epoch that could not be written.
    refused: u64,
}

impl StateFiles {
    /// `said`: record of the earlier supervisor. `zero`: zero point of the table's clock.
    pub(super) fn new(config: &Config, runtime: Runtime, said: Saved, epoch: u64, zero: Instant) -> Self {
        let age = u64::try_from(zero.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Self {
            ledger: Ledger::new(runtime.ledger(), said),
            runtime,
            overrides: Overrides::open(config),
            zero_ns: (monotonic_us() * 1000).saturating_sub(age),
            epoch,
            refused: 0,
        }
    }

    /// Folder of the sockets.
    pub(super) fn runtime_dir(&self) -> &Path {
        self.runtime.dir()
    }

    pub(super) fn locks(&self) -> [BorrowedFd<'_>; 2] {
        self.runtime.locks()
    }

    /// Record of the children, for a new binary.
    pub(super) fn record_text(&self) -> io::Result<String> {
        self.ledger.text()
    }

    /// Records a process that is about to be started.
    pub(super) fn intend(&mut self, marker: &Marker) {
        if let Err(err) = self.ledger.intend(marker) {
            tracing::error!(%err, "planned process start not recorded");
        }
    }

    /// Makes the next save write the whole record, because the file is gone.
    pub(super) fn begin_record_anew(&mut self) {
        self.ledger.begin_anew();
    }

    pub(super) fn has_epoch(&self, epoch: u64) -> bool {
        self.epoch == epoch
    }

    /// Writes an epoch to disk. Returns the error text at the first failure for this epoch.
    fn save_epoch(&mut self, epoch: u64) -> Option<String> {
        match self.runtime.save_epoch(epoch) {
            Ok(()) => self.epoch = epoch,
            Err(err) if self.refused != epoch => {
                self.refused = epoch;
                let text = crate::failure::chain(&err);
                tracing::error!(epoch, text, "epoch not saved, node table held back");
                return Some(text);
            }
            Err(_) => {}
        }
        None
    }

    /// Removes the record after an orderly end, because there is nothing that another supervisor could adopt.
    pub(super) fn remove_record(&mut self) {
        if let Err(err) = self.ledger.remove().and_then(|()| crate::takeover::last_config::forget(self.runtime.dir())) {
            tracing::warn!(%err, "record of the children not removed");
        }
    }

    pub(super) fn into_runtime(self) -> Runtime {
        self.runtime
    }
}

impl Engine {
    /// Records the children and the desired state.
    pub(super) fn record(&mut self) {
        let node = NodeRecord {
            zero_ns: self.files.zero_ns,
            config_hash: self.config.hash.clone(),
            configured: configured(&self.config),
            desired: self.table.desired(),
            started: self.first.is_none(),
            listeners: self.ports.listeners().records(),
        };
        self.children.read_start_times();
        let instances = self.table.instances().map(|instance| (instance, self.children.start_time(instance.name)));
        if let Err(err) = self.files.ledger.save(node, instances) {
            tracing::error!(%err, "record of the children not saved");
        }
    }

    /// Writes the epoch of the table to disk. `false`: the table must not be published, and the next turn tries again.
    pub(super) fn save_epoch(&mut self) -> bool {
        let epoch = self.table.epoch();
        if !self.files.has_epoch(epoch) {
            self.record();
            if let Some(text) = self.files.save_epoch(epoch) {
                self.console.line(&format!("error: {text}; until this works the daemons get no new node table"));
            }
        }
        self.files.has_epoch(epoch)
    }

    /// Saves the pool sizes that commands have set. If that fails, the next turn tries again.
    pub(super) fn save_overrides(&mut self) {
        if let Err(err) = self.files.overrides.save(&self.table.overridden(), &self.config.slots) {
            tracing::error!(%err, "overrides not saved");
        }
    }

    /// Saves the configuration, so that the next supervisor can use it if the file is invalid by then.
    pub(super) fn save_config(&self) {
        if let Err(err) = crate::takeover::last_config::keep(&self.config) {
            tracing::error!(%err, "configuration not kept for a successor");
        }
    }
}
