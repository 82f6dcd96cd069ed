//! *Protections*: settings that restrict access to the data. The data folder records them, so that a missing or
//! misspelt file, key or variable cannot drop one (`docs/operate/production.md`).
//!
//! Data of release 0.7 and older have no record. They pass the *gate* once: each key whose default has changed since
//! must be written, so that the new default locks nobody out unnoticed.
//!
//! This file decides, and does no I/O.

mod file;
mod old_supervisor;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use crate::env::env_var_name;
use crate::load::LoadedConfig;
use crate::schema::Config;

pub use file::file_enforces_expire;
pub use old_supervisor::check_upgrade;

const TOKENS: &str = "tokenAuthOn: true";
const VISITOR_TOKENS: &str = "customerService.visitorsOn: false";

const PROTECTIONS: [Protection; 8] = [
    Protection { name: TOKENS, is_active: |config| config.token_auth_on, off: None },
    Protection { name: VISITOR_TOKENS, is_active: |config| !config.customer_service.visitors_on, off: None },
    Protection { name: "disableEncryption: false", is_active: |config| !config.disable_encryption, off: None },
    Protection { name: "managerToken", is_active: |config| !config.manager_token.is_empty(), off: Some("\"\"") },
    Protection { name: "httpsOnly: true", is_active: |config| config.https_only, off: Some("false") },
    Protection { name: "clients.deny", is_active: |config| !config.clients.deny.is_empty(), off: Some("\"\"") },
    Protection {
        name: "hooks.beforeSend.url",
        is_active: |config| !config.hooks.before_send.url.is_empty(),
        off: Some("\"\""),
    },
    Protection {
        name: "whitelistOffOfPerson: false",
        is_active: |config| !config.whitelist_off_of_person,
        off: Some("true"),
    },
];

const GATE: [ChangedDefault; 2] = [
    ChangedDefault {
        protection: TOKENS,
        old_value: "false",
        effect: "a client needs a token to log in",
        applies: |_| true,
    },
    ChangedDefault {
        protection: VISITOR_TOKENS,
        old_value: "true",
        effect: "a visitor needs a token too",
        applies: |settings| settings.active.contains(TOKENS),
    },
];

struct Protection {
    /// Name in records and backups: the key, with its value unless that is the user's own. It never changes.
    name: &'static str,
    is_active: fn(&Config) -> bool,
    /// Value that drops the protection on purpose. `None`: it is the default, so only a written value can drop it.
    off: Option<&'static str>,
}

/// A protection that is now the default, and can lock out users of older data.
#[derive(Debug)]
struct ChangedDefault {
    protection: &'static str,
    old_value: &'static str,
    /// Effect of the new default.
    effect: &'static str,
    applies: fn(&ProtectionSettings) -> bool,
}

/// The part of a configuration that a [`ProtectionRecord`] checks. Each set has names of protections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProtectionSettings {
    active: BTreeSet<&'static str>,
    /// The key has a value, from any source.
    written: BTreeSet<&'static str>,
    /// The file gives the key an empty value. An empty variable does not count, because scripts produce it by mistake.
    emptied: BTreeSet<&'static str>,
}

/// The protections that some data have.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ProtectionRecord {
    /// Names of the protections. Unknown ones are ignored.
    #[prost(string, repeated, tag = "1")]
    pub protections: Vec<String>,
    /// The data are of release 0.7 or older, and have not passed the gate.
    #[prost(bool, tag = "2")]
    pub awaits_gate: bool,
    /// The node ran release 0.7 with `retention.enforceExpire`. Only then do the messages expire that were stored below
    /// feature level 12.
    #[prost(bool, tag = "3")]
    pub enforced_expire: bool,
}

/// The data must not be served with this configuration.
#[derive(Debug, thiserror::Error)]
pub enum ProtectionError {
    /// Keys are missing.
    #[error(transparent)]
    Missing(MissingKeys),
    /// The record cannot be read.
    #[error(
        "{} cannot be read: {cause}. It lists the settings that protect the data. If it is damaged, make sure that \
         the configuration has all of them, and remove it", path.display()
    )]
    Unreadable {
        /// File of the record.
        path: PathBuf,
        /// Reason.
        cause: io::Error,
    },
}

/// Keys that a configuration must have for some data. The text has the lines to write.
#[derive(Debug)]
pub struct MissingKeys {
    data_dir: PathBuf,
    /// Name of each protection that would be dropped, and the value that does so on purpose.
    dropped: Vec<(&'static str, &'static str)>,
    undecided: Vec<&'static ChangedDefault>,
}

impl Config {
    /// Returns the names of the active protections.
    pub fn protections(&self) -> Vec<String> {
        names_where(|protection| (protection.is_active)(self)).into_iter().map(str::to_owned).collect()
    }
}

impl LoadedConfig {
    /// Returns the part that a [`ProtectionRecord`] checks.
    pub fn protection_settings(&self) -> ProtectionSettings {
        let lower_key = |protection: &Protection| key_of(protection.name).to_ascii_lowercase();
        ProtectionSettings {
            active: names_where(|protection| (protection.is_active)(&self.config)),
            written: names_where(|protection| self.sources.contains_key(&lower_key(protection))),
            emptied: names_where(|protection| self.empty_keys.contains(&lower_key(protection))),
        }
    }
}

impl ProtectionSettings {
    /// Adds the keys that a source of higher priority has written.
    #[must_use]
    pub fn overridden_by(mut self, other: &Self) -> Self {
        self.active.retain(|name| !other.written.contains(name));
        self.active.extend(other.active.intersection(&other.written));
        self.written.extend(&other.written);
        self
    }
}

impl ProtectionRecord {
    /// Returns the record of data that are served with this configuration.
    pub fn for_config(config: &Config) -> Self {
        Self { protections: config.protections(), ..Self::default() }
    }

    /// Returns the record of a backup that this release has made, such as `0.7.0`.
    pub fn for_backup(release: &str, protections: Vec<String>) -> Self {
        let minor = release.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
        Self { protections, awaits_gate: minor.is_some_and(|minor| minor <= 7), ..Self::default() }
    }

    /// Checks that the data in `data_dir`, which have this record, may be served with these settings.
    ///
    /// # Errors
    /// [`ProtectionError::Missing`] with all keys that must be written first.
    pub fn check(&self, settings: &ProtectionSettings, data_dir: &Path) -> Result<(), ProtectionError> {
        let ProtectionSettings { active, written, emptied } = settings;
        let is_recorded = |name: &str| self.protections.iter().any(|recorded| recorded == name);
        let mut dropped = Vec::new();
        for Protection { name, off, .. } in PROTECTIONS {
            let is_missing = !active.contains(name) && !written.contains(name) && !emptied.contains(name);
            if is_missing && is_recorded(name) {
                dropped.extend(off.map(|value| (name, value)));
            }
        }
        let mut undecided = Vec::new();
        for row in &GATE {
            // For data that had the protection, the new default changes nothing.
            let is_decided = written.contains(row.protection) || is_recorded(row.protection);
            if self.awaits_gate && !is_decided && (row.applies)(settings) {
                undecided.push(row);
            }
        }
        if dropped.is_empty() && undecided.is_empty() {
            return Ok(());
        }
        Err(ProtectionError::Missing(MissingKeys { data_dir: data_dir.to_owned(), dropped, undecided }))
    }
}

impl MissingKeys {
    fn write_dropped(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.dropped.iter().map(|(name, _)| *name).collect();
        write!(
            f,
            "the data in {} are protected by settings that this configuration lacks: {}. Look for a missing file \
             (--config), key or variable. To drop them on purpose, write these lines into the file:",
            self.data_dir.display(),
            names.join(", ")
        )?;
        self.dropped.iter().try_for_each(|(name, value)| write!(f, "\n{}: {value}", key_of(name)))?;
        f.write_str("\nAn empty variable is not enough")
    }

    fn write_undecided(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effects: Vec<&str> = self.undecided.iter().map(|row| row.effect).collect();
        let variable = |row: &&ChangedDefault| env_var_name(key_of(row.protection));
        let variables: Vec<String> = self.undecided.iter().map(variable).collect();
        write!(
            f,
            "the data in {} are from release 0.7 or older, which recorded no protections. Defaults have changed since: \
             {}. To keep the old behaviour, write these lines into the node's configuration file:",
            self.data_dir.display(),
            effects.join(", and ")
        )?;
        self.undecided.iter().try_for_each(|row| write!(f, "\n{}: {}", key_of(row.protection), row.old_value))?;
        write!(f, "\nThe opposite values accept the new defaults. Without a file, set {}", variables.join(" and "))
    }
}

impl fmt::Display for MissingKeys {
    /// A sentence follows the lines to write, so that a caller can append to the text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.dropped.is_empty() {
            self.write_dropped(f)?;
        }
        if !self.undecided.is_empty() {
            f.write_str(if self.dropped.is_empty() { "" } else { ".\nAlso, " })?;
            self.write_undecided(f)?;
        }
        Ok(())
    }
}

impl std::error::Error for MissingKeys {}

fn names_where(is_selected: impl Fn(&Protection) -> bool) -> BTreeSet<&'static str> {
    PROTECTIONS.iter().filter(|protection| is_selected(protection)).map(|protection| protection.name).collect()
}

fn key_of(name: &str) -> &str {
    name.split_once(':').map_or(name, |(key, _)| key)
}

#[cfg(test)]
mod tests;
