//! Saves the last valid configuration in the runtime folder, so that the next supervisor can use it if the file is
//! invalid by then.
//!
//! After a supervisor was killed, the next one must manage the running daemons, even if the file is invalid by then. It
//! finds the runtime folder in the environment of the daemons, so it does not need the file for that. The folder is a
//! tmpfs, and only this user can read the saved file, which contains secrets.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_base::file::{self, MODE_PRIVATE, ignore_not_found};
use wk_config::Env;
use wk_types::hash::fnv1a64;

use crate::config::{Config, ConfigSource, LoadError};
use crate::config_diff::pinned_values;
use crate::node_dirs::NodeDirs;
use crate::os::marker::MarkerScan;

/// Name of the saved file in the runtime folder.
const FILE_NAME: &str = wk_ctl::installation::SAVED_CONFIG_FILE;
/// Variables that do not influence the configuration of the node.
const IGNORED_ENV_VARS: [&str; 5] = ["WK_BIN_DIR", "WK_FAULT", "WK_LOG", "WK_REEXEC", "WK_INSTANCE"];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastConfig {
    origin: ConfigOrigin,
    json: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    #[serde(rename = "folder")]
    working_dir: Option<PathBuf>,
}

impl LastConfig {
    /// Reads the saved file in a runtime folder, if it belongs to this user.
    fn read(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE_NAME);
        let uid = rustix::process::geteuid().as_raw();
        let is_owned = fs::symlink_metadata(&path).is_ok_and(|m| m.is_file() && m.uid() == uid);
        if is_owned { crate::state_file::read(&path) } else { None }
    }

    /// Returns `env` with the folder in which the node was started. `None` if that is already the folder of `env`.
    fn env_in_saved_folder(&self, env: &Env) -> Option<Env> {
        let folder = self.working_dir.as_ref().filter(|folder| env.working_dir() != Some(folder))?;
        Some(env.clone().with_working_dir(folder))
    }
}

/// Source of a configuration. It distinguishes two nodes on one machine.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigOrigin {
    paths: [Option<PathBuf>; 3],
    vars: Vec<(String, u64)>,
}

impl ConfigOrigin {
    fn new(source: &ConfigSource, env: &Env) -> Self {
        let path = |p: &Option<PathBuf>| p.as_ref().map(|p| std::path::absolute(p).unwrap_or_else(|_| p.clone()));
        let is_relevant = |name: &str| name.starts_with("WK_") && !IGNORED_ENV_VARS.iter().any(|a| name.starts_with(a));
        let mut vars: Vec<_> = env
            .iter()
            .filter(|(name, _)| is_relevant(name))
            .map(|(name, value)| (name.to_owned(), fnv1a64(value.as_bytes())))
            .collect();
        vars.sort();
        Self { paths: [path(&source.file), path(&source.data), path(&source.runtime)], vars }
    }
}

/// Saves the present configuration. The file is not synced, because it means nothing after a reboot.
pub fn save(config: &Config) -> io::Result<()> {
    let saved = LastConfig {
        origin: ConfigOrigin::new(&config.source, &config.env),
        json: config.json.clone(),
        working_dir: config.env.working_dir().map(Into::into),
    };
    file::replace_unsynced(&config.runtime_dir.join(FILE_NAME), MODE_PRIVATE, serde_json::to_vec(&saved)?)
}

/// Removes the saved configuration, when no daemons are left.
pub fn remove(dir: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(dir.join(FILE_NAME)))
}

/// Loads the configuration. If daemons with the same configuration source run without a supervisor, keeps their runtime
/// folder. If the file is refused, keeps their whole configuration.
///
/// # Errors
/// The configuration is refused, and no such daemons are running.
pub fn load(source: &ConfigSource, env: &Env) -> Result<Config, LoadError> {
    let load = |env: &Env| Config::load(source, env).and_then(Config::check_files_limit);
    let (loaded, origin) = (load(env), ConfigOrigin::new(source, env));
    if let Ok(config) = &loaded
        && NodeDirs::has_registry(&config.runtime_dir)
    {
        let saved = LastConfig::read(&config.runtime_dir).filter(|saved| saved.origin == origin);
        return saved.and_then(|saved| saved.env_in_saved_folder(env)).map_or(loaded, |env| load(&env));
    }
    let Some((dir, saved)) = find_orphaned_node(&origin) else { return loaded };
    let saved_env = saved.env_in_saved_folder(env);
    let env = saved_env.as_ref().unwrap_or(env);
    let loaded = if saved_env.is_some() { load(env) } else { loaded };
    match loaded {
        Ok(config) if config.runtime_dir == dir => Ok(config),
        // Keep the runtime folder of the running daemons. With another folder, a second node would start beside them.
        Ok(config) => config.with_pinned_keys(&pinned_values(&saved.json)),
        Err(error) => Config::from_saved(source, env, &saved.json, &error),
    }
}

/// Runtime folder and saved configuration of running daemons that have this source and no supervisor.
fn find_orphaned_node(origin: &ConfigOrigin) -> Option<(PathBuf, LastConfig)> {
    MarkerScan::scan().runtime_dirs().into_iter().find_map(|dir| {
        let saved = LastConfig::read(dir)?;
        (saved.origin == *origin && !NodeDirs::is_locked(dir)).then(|| (dir.to_path_buf(), saved))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_distinguishes_nodes_sharing_a_file() {
        let source = |data: &str| ConfigSource {
            file: Some("/etc/x.yaml".into()),
            data: Some(data.into()),
            ..ConfigSource::default()
        };
        let env = |id: &str| Env::from_pairs([("WK_CLUSTER_NODEID", id), ("WK_LOG", id), ("PATH", id)]);
        assert_ne!(ConfigOrigin::new(&source("/a"), &env("1")), ConfigOrigin::new(&source("/b"), &env("1")));
        assert_ne!(ConfigOrigin::new(&source("/a"), &env("1")), ConfigOrigin::new(&source("/a"), &env("2")));
        let other = Env::from_pairs([("WK_CLUSTER_NODEID", "1"), ("WK_LOG", "debug")]);
        assert_eq!(ConfigOrigin::new(&source("/a"), &env("1")), ConfigOrigin::new(&source("/a"), &other));
    }

    #[test]
    fn saved_config_keeps_the_working_folder() {
        let env = Env::default().with_working_dir("/srv/im");
        let saved = |folder: Option<&str>| LastConfig {
            origin: ConfigOrigin::new(&ConfigSource::default(), &env),
            json: String::new(),
            working_dir: folder.map(Into::into),
        };
        assert_eq!(
            saved(Some("/home/im")).env_in_saved_folder(&env).unwrap().working_dir(),
            Some(Path::new("/home/im"))
        );
        assert!(
            saved(Some("/srv/im")).env_in_saved_folder(&env).is_none()
                && saved(None).env_in_saved_folder(&env).is_none()
        );
        let older: LastConfig =
            serde_json::from_str(r#"{"origin":{"paths":[null,null,null],"vars":[]},"json":""}"#).unwrap();
        assert_eq!(older.working_dir, None, "an earlier release did not write it");
    }
}
