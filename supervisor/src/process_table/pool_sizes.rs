//! Wanted number of slots of each daemon.

use std::collections::BTreeMap;

use wk_types::Daemon;

/// A size that a command has set stays until the size of that pool changes in the configuration.
#[derive(Debug)]
pub(super) struct PoolSizes {
    wanted: BTreeMap<Daemon, u16>,
    configured: BTreeMap<Daemon, u16>,
}

impl PoolSizes {
    pub(super) fn new(configured: BTreeMap<Daemon, u16>) -> Self {
        Self { wanted: configured.clone(), configured }
    }

    pub(super) fn get(&self, daemon: Daemon) -> u16 {
        self.wanted.get(&daemon).copied().unwrap_or(1)
    }

    pub(super) fn set(&mut self, daemon: Daemon, slots: u16) {
        self.wanted.insert(daemon, slots);
    }

    /// Sizes that a command has set and that differ from the configuration.
    pub(super) fn overrides(&self) -> BTreeMap<Daemon, u16> {
        let mut overrides = self.wanted.clone();
        overrides.retain(|daemon, slots| self.configured.get(daemon) != Some(slots));
        overrides
    }

    /// Records the sizes of a new configuration. Returns the pools that have to be resized, with their new sizes.
    pub(super) fn reconfigure(&mut self, configured: BTreeMap<Daemon, u16>) -> BTreeMap<Daemon, u16> {
        let mut resized = configured.clone();
        resized.retain(|daemon, slots| self.configured.get(daemon) != Some(slots) && self.get(*daemon) != *slots);
        self.configured = configured;
        resized
    }

    /// Applies the sizes of an earlier supervisor, except those that have changed in the configuration since then.
    /// Returns whether any size now differs from the saved one.
    pub(super) fn restore(&mut self, wanted: &BTreeMap<String, u16>, configured: &BTreeMap<String, u16>) -> bool {
        let mut changed = false;
        for (name, slots) in wanted {
            let Ok(daemon) = name.parse::<Daemon>() else { continue };
            if configured.get(name) == self.configured.get(&daemon) {
                self.wanted.insert(daemon, *slots);
            }
            changed |= self.wanted.get(&daemon) != Some(slots);
        }
        changed
    }
}
