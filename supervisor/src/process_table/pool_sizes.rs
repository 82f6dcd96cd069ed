//! Wanted number of slots of each daemon.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use wk_types::Daemon;

use super::DesiredState;

/// Source of the wanted size of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeOrigin {
    Configuration,
    /// An operator has named the size.
    Command,
    /// The supervisor has chosen it within the configured range.
    Load,
}

/// A size that a command has set stays until the size or range of that pool changes in the configuration.
#[derive(Debug)]
pub(super) struct PoolSizes {
    wanted: BTreeMap<Daemon, u16>,
    origins: BTreeMap<Daemon, SizeOrigin>,
    /// Fixed sizes, and the lower ends of ranges.
    configured: BTreeMap<Daemon, u16>,
    /// Upper ends of ranges.
    maxima: BTreeMap<Daemon, u16>,
}

impl PoolSizes {
    pub(super) fn new(configured: BTreeMap<Daemon, u16>, maxima: BTreeMap<Daemon, u16>) -> Self {
        Self { wanted: configured.clone(), origins: BTreeMap::new(), configured, maxima }
    }

    pub(super) fn get(&self, daemon: Daemon) -> u16 {
        self.wanted.get(&daemon).copied().unwrap_or(1)
    }

    pub(super) fn origin(&self, daemon: Daemon) -> SizeOrigin {
        self.origins.get(&daemon).copied().unwrap_or(SizeOrigin::Configuration)
    }

    pub(super) fn set(&mut self, daemon: Daemon, slots: u16, origin: SizeOrigin) {
        self.wanted.insert(daemon, slots);
        self.origins.insert(daemon, origin);
    }

    /// Sizes that the configuration allows.
    fn range(&self, daemon: Daemon) -> RangeInclusive<u16> {
        let min = self.configured.get(&daemon).copied().unwrap_or(1);
        min..=self.maxima.get(&daemon).map_or(min, |max| min.max(*max))
    }

    /// Range within which the pool follows the load. `None`: its size is fixed, or a command has set it.
    pub(super) fn automatic_range(&self, daemon: Daemon) -> Option<RangeInclusive<u16>> {
        let is_automatic = self.maxima.contains_key(&daemon) && self.origin(daemon) != SizeOrigin::Command;
        if is_automatic { Some(self.range(daemon)) } else { None }
    }

    /// The size that is nearest to `slots` among those that the configuration allows.
    fn clamp(&self, daemon: Daemon, slots: u16) -> u16 {
        let range = self.range(daemon);
        slots.clamp(*range.start(), *range.end())
    }

    /// Size to which a scale leads. A return to the configuration keeps the present size if that is allowed.
    pub(super) fn target(&self, daemon: Daemon, slots: u16, origin: SizeOrigin) -> u16 {
        if origin == SizeOrigin::Configuration { self.clamp(daemon, self.get(daemon)) } else { slots }
    }

    /// Sizes that a command has set and that differ from the configuration. Every number differs from a range.
    pub(super) fn overrides(&self) -> BTreeMap<Daemon, u16> {
        let mut overrides = self.wanted.clone();
        overrides.retain(|daemon, slots| {
            self.automatic_range(*daemon).is_none()
                && (self.maxima.contains_key(daemon) || self.configured.get(daemon) != Some(slots))
        });
        overrides
    }

    /// Size to save for the next supervisor. It leaves out the load, because one without ranges would take that size
    /// for an override.
    pub(super) fn size_without_load(&self, daemon: Daemon) -> u16 {
        self.automatic_range(daemon).map_or_else(|| self.get(daemon), |range| *range.start())
    }

    /// Records the sizes of a new configuration. Returns the pools for which it has changed, with their new sizes.
    pub(super) fn reconfigure(
        &mut self,
        configured: BTreeMap<Daemon, u16>,
        maxima: BTreeMap<Daemon, u16>,
    ) -> BTreeMap<Daemon, u16> {
        let old_ranges = Daemon::ALL.map(|daemon| (daemon, self.range(daemon)));
        self.configured = configured;
        self.maxima = maxima;
        let changed = old_ranges.into_iter().filter(|(daemon, old_range)| self.range(*daemon) != *old_range);
        changed.map(|(daemon, _)| (daemon, self.clamp(daemon, self.get(daemon)))).collect()
    }

    /// Applies the sizes of an earlier supervisor, except those that have changed in the configuration since then. A
    /// pool that follows the load keeps its size as far as its range allows. Returns whether any size now differs from
    /// the saved one.
    pub(super) fn restore(&mut self, desired: &DesiredState, configured: &BTreeMap<String, u16>) -> bool {
        let mut changed = false;
        for (name, slots) in &desired.slots {
            let Ok(daemon) = name.parse::<Daemon>() else { continue };
            let saved = *desired.automatic_slots.get(name).unwrap_or(slots);
            if self.automatic_range(daemon).is_some() {
                self.wanted.insert(daemon, self.clamp(daemon, saved));
            } else if configured.get(name) == self.configured.get(&daemon)
                && desired.pool_maxima.get(name) == self.maxima.get(&daemon)
            {
                self.wanted.insert(daemon, *slots);
            }
            changed |= self.wanted.get(&daemon) != Some(&saved);
        }
        changed
    }
}
