//! Chooses the configuration of a supervisor that may find running daemons, and saves it for the next one.
//!
//! After a supervisor was killed, the next one must manage the running daemons, even if the file is invalid by then. It
//! finds the runtime folder in the environment of the daemons, so it does not need the file for that.

use std::io;

use wk_config::Env;
use wk_ctl::installation::env_files_of_this_process;
use wk_ctl::saved_config::{ConfigOrigin, NodeDirs, SavedConfig};

use crate::check;
use crate::config::{Config, ConfigSource, LoadError};

pub fn save(config: &Config) -> io::Result<()> {
    let saved = SavedConfig {
        origin: ConfigOrigin::new(&config.source, &config.env),
        json: config.json.clone(),
        working_dir: config.env.working_dir().map(Into::into),
    };
    saved.write(&config.runtime_dir)
}

/// Loads the configuration. If daemons of the node run, keeps their folders and their other keys that only change at
/// the next start. If the file is refused, keeps their whole configuration. Without running daemons, the caller
/// validates it, when it has the data folder.
///
/// # Errors
/// The configuration is refused, and no such daemons are running.
pub fn load(source: &ConfigSource, env: &Env) -> Result<Config, LoadError> {
    let env_files = env_files_of_this_process(source, env);
    let source = ConfigSource { env_files, ..source.absolute_paths() };
    let loaded = Config::load(&source, env);
    let origin = ConfigOrigin::new(&source, env);
    let dirs = loaded.as_ref().ok().map(|config| NodeDirs { runtime: &config.runtime_dir, data: &config.data_dir });
    let Some((dir, saved)) = SavedConfig::find_running(&origin, dirs) else { return loaded };
    // Relative paths refer to the folder in which the node was started.
    let env = match &saved.working_dir {
        Some(working_dir) if saved.origin.has_same_paths(&origin) => env.clone().with_working_dir(working_dir),
        _ => env.clone(),
    };
    let valid = Config::load(&source, &env)
        .and_then(|config| check::validate(&config, saved.settings().as_ref()).map(|()| config));
    let config = valid.or_else(|error| Config::from_saved(&source, &env, &saved.json, &error))?;
    config.for_running_node(&saved.json, Some(&dir))
}
