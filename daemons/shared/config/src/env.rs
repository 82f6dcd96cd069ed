//! Environment of the process, read once.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// Prefix of environment variables for keys.
pub(crate) const ENV_PREFIX: &str = "WK_";
/// Variables that are not configuration keys, without [`ENV_PREFIX`]. A trailing `_` stands for all that begin so.
const NON_CONFIG_VARS: &[&str] = &[
    // For the programs.
    "BIN_DIR",
    "CONFIG",
    "CONTAINER",
    "FAULT",
    "FAULT_",
    "HANDOVER",
    "HANDOVER_FAILED",
    "IMPORT_TOKEN",
    "INSTANCE",
    "LAST_END",
    "LISTEN_FDNAMES",
    "LISTEN_FDS",
    "LOG",
    "LOG_FORMAT",
    "NODE",
    "REEXEC",
    "RUNTIME",
    "SLOT",
    "SLOTS",
    // For tools and tests.
    "ADOPT_ROUNDS",
    "CACHE",
    "CHROMIUM",
    "FAULTS",
    "GATEWAY_ALONE",
    "GATEWAY_EXCHANGES",
    "KEEP",
    "KUBE",
    "KUBE_",
    "MODEL_",
    "PAGES_MANY",
    "PLUGINS_DIR",
    "RAFT_CRASH_DIR",
    "RAFT_TEST_THREADS",
    "ROLLS",
    "ROLL_RATE",
    "SCREENSHOTS",
    "SDK_DIR",
    "SIM_SEEDS",
    "STORM_",
    "TEST_PANIC",
];

/// Environment variables and the working folder. A variable that is not valid UTF-8 is skipped, unless its name begins
/// with `WK_`. In that case its invalid bytes become replacement characters.
#[derive(Debug, Clone, Default)]
pub struct Env {
    vars: BTreeMap<String, String>,
    /// Base of relative folders in the configuration. `None`: unknown, so relative folders stay as they are.
    working_dir: Option<PathBuf>,
}

impl Env {
    /// Reads the environment of this process. No other code reads it.
    #[expect(clippy::disallowed_methods, reason = "the one place that the ban points to")]
    pub fn from_process() -> Self {
        let vars = std::env::vars_os().filter_map(|(name, value)| decode_var(name, value)).collect();
        // A working folder that was deleted has no path.
        Self { vars, working_dir: std::env::current_dir().ok() }
    }

    /// Creates an environment from pairs, without a working folder.
    pub fn from_pairs<K: Into<String>, V: Into<String>>(pairs: impl IntoIterator<Item = (K, V)>) -> Self {
        Self { vars: pairs.into_iter().map(|(k, v)| (k.into(), v.into())).collect(), working_dir: None }
    }

    /// Returns the environment with another working folder, which must be an absolute path.
    #[must_use]
    pub fn with_working_dir(self, working_dir: impl Into<PathBuf>) -> Self {
        Self { working_dir: Some(working_dir.into()), ..self }
    }

    /// Returns the folder in which the process was started.
    pub fn working_dir(&self) -> Option<&Path> {
        self.working_dir.as_deref()
    }

    /// Returns the value of a variable.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.vars.get(name).map(String::as_str)
    }

    /// Returns all variables, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.vars.iter().map(|(k, v)| (k.as_str(), v.as_str()))
    }

    /// True when a variable with this name is meant to set a key. It may be misspelled.
    pub fn is_key_variable(&self, name: &str) -> bool {
        name.starts_with(ENV_PREFIX) && !is_listed(NON_CONFIG_VARS, name) && !self.is_service_var(name)
    }

    /// Returns the variables that are meant to set keys, ordered by name.
    pub fn key_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.iter().filter(|(name, _)| self.is_key_variable(name))
    }

    /// Sets a variable in this copy of the environment.
    pub fn set(&mut self, name: &str, value: &str) {
        self.vars.insert(name.to_owned(), value.to_owned());
    }

    /// Removes a variable from this copy of the environment.
    pub fn remove(&mut self, name: &str) {
        self.vars.remove(name);
    }
}

fn decode_var(name: OsString, value: OsString) -> Option<(String, String)> {
    let name = name.into_string().ok()?;
    match value.into_string() {
        Ok(value) => Some((name, value)),
        // Keep the variable, so that loading reports it. Skipping it would silently change the configuration.
        Err(value) if name.starts_with("WK_") => Some((name, value.to_string_lossy().into_owned())),
        Err(_) => None,
    }
}

/// True when `list` has the variable. Its entries lack [`ENV_PREFIX`], and one that ends with `_` is a prefix.
pub(crate) fn is_listed(list: &[&str], var: &str) -> bool {
    let Some(name) = var.strip_prefix(ENV_PREFIX) else { return false };
    list.iter().any(|listed| *listed == name || (listed.ends_with('_') && name.starts_with(listed)))
}

/// Returns the environment variable of a key, or the prefix of the variables for a section.
pub(crate) fn env_var_name(key: &str) -> String {
    format!("{ENV_PREFIX}{}", key.replace(['.', '-'], "_").to_ascii_uppercase())
}
