//! The configuration that a supervisor has saved in its runtime folder. It says with which settings the daemons run,
//! also when that supervisor is gone. Only the user of the node can read the file, which contains secrets.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_config::{Config, Env};
use wk_os::file::{self, MODE_PRIVATE, ignore_not_found};
use wk_types::hash::fnv1a64;

use crate::config_loading::ConfigSource;
use crate::discovery::lock_holder;
use crate::marker::MarkerScan;

const FILE_NAME: &str = "config";
/// Variables that do not influence the configuration of the node.
const IGNORED_ENV_VARS: [&str; 5] = ["WK_BIN_DIR", "WK_FAULT", "WK_LOG", "WK_REEXEC", "WK_INSTANCE"];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedConfig {
    pub origin: ConfigOrigin,
    /// Output of [`Config::to_json`].
    pub json: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    #[serde(rename = "folder")]
    pub working_dir: Option<PathBuf>,
}

/// Source of a configuration. It distinguishes two nodes on one machine.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigOrigin {
    paths: [Option<PathBuf>; 3],
    vars: Vec<(String, u64)>,
}

/// Folders that a configuration names.
#[derive(Debug, Clone, Copy)]
pub struct NodeDirs<'a> {
    pub runtime: &'a Path,
    pub data: &'a Path,
}

impl SavedConfig {
    /// `None`: the runtime folder has none that this user can read.
    pub fn read(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE_NAME);
        if !path.symlink_metadata().ok()?.is_file() {
            return None;
        }
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Finds running daemons of this user with which a node of this origin and these folders would collide. Returns
    /// their runtime folder and configuration. `dirs` is `None` if the configuration is invalid.
    pub fn find_running(origin: &ConfigOrigin, dirs: Option<NodeDirs<'_>>) -> Option<(PathBuf, Self)> {
        let uid = rustix::process::geteuid().as_raw();
        let scan = MarkerScan::scan();
        let mut found = None;
        for dir in scan.runtime_dirs() {
            let is_own = dir.join(FILE_NAME).symlink_metadata().is_ok_and(|metadata| metadata.uid() == uid);
            if !is_own || !scan.for_node(dir).iter().any(|process| process.is_session_leader) {
                continue;
            }
            let Some(saved) = Self::read(dir) else { continue };
            if dirs.is_some_and(|dirs| dirs.runtime == dir) {
                return Some((dir.to_owned(), saved));
            }
            let has_same_data = dirs.is_some_and(|dirs| saved.has_data_dir(dirs.data));
            if has_same_data || saved.origin == *origin && lock_holder(dir).is_none() {
                found = Some((dir.to_owned(), saved));
            }
        }
        found
    }

    /// The values. Those that this release refuses are replaced by their defaults.
    pub fn settings(&self) -> Option<Config> {
        Config::from_json_lenient(&self.json).ok().map(|(config, _)| config)
    }

    pub(crate) fn has_data_dir(&self, data_dir: &Path) -> bool {
        self.settings().is_some_and(|settings| settings.data_path() == data_dir)
    }

    /// # Errors
    /// The file cannot be written. It is not synced, because it means nothing after a reboot.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        file::replace_unsynced(&dir.join(FILE_NAME), MODE_PRIVATE, serde_json::to_vec(self)?)
    }

    /// Removes the file, when no daemons are left.
    ///
    /// # Errors
    /// It exists, and cannot be removed.
    pub fn remove(dir: &Path) -> io::Result<()> {
        ignore_not_found(fs::remove_file(dir.join(FILE_NAME)))
    }
}

impl ConfigOrigin {
    pub fn new(source: &ConfigSource, env: &Env) -> Self {
        let ConfigSource { file, data, runtime, .. } = source.absolute_paths();
        let relevant = env.iter().filter(|(name, _)| is_relevant_variable(name));
        let vars = relevant.map(|(name, value)| (name.to_owned(), fnv1a64(value.as_bytes()))).collect();
        Self { paths: [file, data, runtime], vars }
    }

    /// Whether both have the same `--config`, `--data` and `--runtime`.
    pub fn has_same_paths(&self, other: &Self) -> bool {
        self.paths == other.paths
    }

    pub(crate) fn has_file(&self) -> bool {
        let [file, _, _] = &self.paths;
        file.is_some()
    }

    pub(crate) fn has_variable(&self, name: &str, value: &str) -> bool {
        self.vars.contains(&(name.to_owned(), fnv1a64(value.as_bytes())))
    }
}

fn is_relevant_variable(name: &str) -> bool {
    name.starts_with("WK_") && !IGNORED_ENV_VARS.iter().any(|a| name.starts_with(a))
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
    fn reads_a_file_without_the_working_folder() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE_NAME), r#"{"origin":{"paths":[null,null,null],"vars":[]},"json":""}"#).unwrap();
        assert_eq!(SavedConfig::read(dir.path()).unwrap().working_dir, None);
    }
}
