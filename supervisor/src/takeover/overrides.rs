//! Stores pool sizes that a command has set. Such an override survives a restart of the supervisor. It ends when it
//! equals the configured size, or when the configuration names another size or range.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use wk_os::file::{self, MODE_DEFAULT};
use wk_telemetry::{Damaged, read_text_or_report};
use wk_types::{Daemon, Pool};

use crate::config::Config;
use crate::limits::SLOTS_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    slots: u16,
    /// Configured size at the time of the command. If it has changed since then, the configuration wins.
    configured: u16,
    /// Upper end of the configured range at that time. `None`: the size was fixed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max: Option<u16>,
}

/// The file and its present content.
#[derive(Debug)]
pub struct Overrides {
    path: PathBuf,
    entries: BTreeMap<String, Entry>,
    /// Pools with the default range. That changes with the machine and the release, which must not end an override.
    default_pools: Vec<Daemon>,
}

impl Overrides {
    /// Reads the file. Invalid entries are ignored, so the configured size is used.
    pub fn open(config: &Config) -> Self {
        let has_default = |pool: &Pool| {
            ["", ".min", ".max"].iter().all(|end| config.source_of(&format!("workers.{}{end}", pool.name())).is_empty())
        };
        let default_pools = Pool::ALL.into_iter().filter(has_default).map(Daemon::Worker).collect();
        Self { default_pools, ..Self::read(config.data_dir.join("supervisor").join("overrides.json")) }
    }

    fn read(path: PathBuf) -> Self {
        let text = read_text_or_report(&path).unwrap_or_default();
        let parsed: Result<BTreeMap<String, Entry>, _> = serde_json::from_str(&text);
        if let Err(err) = &parsed
            && !text.is_empty()
        {
            if !err.is_data() {
                Damaged::File.increment();
            }
            tracing::warn!(%err, path = %path.display(), "invalid overrides, using the configuration");
        }
        Self { path, entries: parsed.unwrap_or_default(), default_pools: Vec::new() }
    }

    /// Pool sizes that replace the configured ones.
    pub fn effective(
        &self,
        configured: &BTreeMap<Daemon, u16>,
        maxima: &BTreeMap<Daemon, u16>,
    ) -> BTreeMap<Daemon, u16> {
        let mut sizes = BTreeMap::new();
        for (name, entry) in &self.entries {
            let Ok(daemon) = name.parse::<Daemon>() else { continue };
            let is_unchanged =
                configured.get(&daemon) == Some(&entry.configured) && maxima.get(&daemon) == entry.max.as_ref();
            let is_in_range = matches!(daemon, Daemon::Worker(_)) && (1..=SLOTS_MAX).contains(&entry.slots);
            if (is_unchanged || self.default_pools.contains(&daemon)) && is_in_range {
                sizes.insert(daemon, entry.slots);
            }
        }
        sizes
    }

    /// Writes the file if anything has changed. Removes it if no size is overridden. Both survive a power failure.
    pub fn save(
        &mut self,
        slots: &BTreeMap<Daemon, u16>,
        configured: &BTreeMap<Daemon, u16>,
        maxima: &BTreeMap<Daemon, u16>,
    ) -> io::Result<()> {
        let mut current = BTreeMap::new();
        for (daemon, slots) in slots {
            let configured = configured.get(daemon).copied().unwrap_or(1);
            current.insert(
                daemon.name().to_owned(),
                Entry { slots: *slots, configured, max: maxima.get(daemon).copied() },
            );
        }
        if current == self.entries {
            return Ok(());
        }
        if current.is_empty() {
            file::remove(&self.path)?;
        } else {
            file::replace(&self.path, MODE_DEFAULT, serde_json::to_vec(&current)?)?;
        }
        self.entries = current;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wk_types::Pool;

    #[test]
    fn override_persists_until_configured_size_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("overrides.json");
        let channel = Daemon::Worker(Pool::Channel);
        let slots = BTreeMap::from([(channel, 4)]);
        let configured = BTreeMap::from([(channel, 1)]);
        let open = || Overrides::read(path.clone());
        let maxima = BTreeMap::from([(channel, 8)]);
        assert!(open().effective(&configured, &maxima).is_empty());
        open().save(&slots, &configured, &maxima).unwrap();
        assert_eq!(open().effective(&configured, &maxima), slots);
        assert!(open().effective(&configured, &BTreeMap::new()).is_empty(), "the changed range wins");
        assert!(
            open().effective(&BTreeMap::from([(channel, 2)]), &maxima).is_empty(),
            "the changed configuration wins"
        );
        for text in ["{", r#"{"api":{"slots":3,"configured":1},"worker.channel":{"slots":9999,"configured":1}}"#] {
            std::fs::write(&path, text).unwrap();
            assert!(open().effective(&configured, &BTreeMap::new()).is_empty(), "{text}");
        }
        open().save(&BTreeMap::new(), &configured, &maxima).unwrap();
        assert!(!path.exists());
    }
}
