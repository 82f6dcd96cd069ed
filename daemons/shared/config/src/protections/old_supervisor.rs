//! The gate for a daemon whose supervisor has not applied it.
//!
//! UNTIL 0.9: this file. A supervisor of 0.7 knows neither the gate nor the newer conditions between keys.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::file::read_entries;
use super::{ProtectionRecord, ProtectionSettings, key_of, names_where};
use crate::check;
use crate::env::env_var_name;
use crate::problem::ConfigError;
use crate::schema::Config;

/// Part of the file `config` in the runtime folder.
#[derive(Default, Deserialize)]
struct SavedConfig {
    origin: Origin,
}

#[derive(Default, Deserialize)]
struct Origin {
    /// The configuration file, and two folders.
    paths: [Option<PathBuf>; 3],
    /// Names of the variables, each with a hash.
    vars: Vec<(String, u64)>,
}

/// Checks the configuration from a supervisor, if the data have not passed the gate yet. Blocks.
///
/// # Errors
/// A supervisor of this release would refuse the configuration.
pub fn check_upgrade(config: &Config, runtime_dir: &Path) -> Result<(), Box<dyn Error + Send + Sync>> {
    let data_dir = config.data_path();
    // A record that cannot be read was written by a supervisor that knows the gate.
    if !ProtectionRecord::read(&data_dir).is_ok_and(|record| record.awaits_gate) {
        return Ok(());
    }
    let mut problems = Vec::new();
    check::check(config, &Default::default(), &mut problems, &mut Vec::new());
    if !problems.is_empty() {
        return Err(ConfigError { problems }.into());
    }
    // The supervisor passes values without their sources, so look at the sources that it has saved.
    let saved = fs::read(runtime_dir.join("config")).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let SavedConfig { origin: Origin { paths: [path, ..], vars } } = saved.unwrap_or_default();
    let entries = path.and_then(|path| read_entries(&path)).unwrap_or_default();
    let written = names_where(|protection| {
        let key = key_of(protection.name);
        entries.contains_key(&key.to_ascii_lowercase()) || vars.iter().any(|(name, _)| *name == env_var_name(key))
    });
    let active = names_where(|protection| (protection.is_active)(config));
    let record = ProtectionRecord { awaits_gate: true, ..ProtectionRecord::for_config(config) };
    Ok(record.check(&ProtectionSettings { active, written, ..ProtectionSettings::default() }, &data_dir)?)
}
