//! Saves the last valid configuration in the runtime folder, so that the next supervisor can use it if the file is invalid by then.
//!
//! After a supervisor was killed, the next one must manage the running daemons, even if the file is invalid by then. It finds the runtime
//! folder in the environment of the daemons, so it does not need the file for that. The folder is a tmpfs, and only this user can read the
//! saved file, which contains secrets.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_config::Env;

use crate::config::{Config, LoadError, Source};
use crate::files::{removed, replace};
use crate::hash::fnv1a;
use crate::reload::own;
use crate::runtime::Runtime;
use crate::takeover::marker::Census;

/// Name of the saved file in the runtime folder.
const FILE: &str = wk_ctl::installed::SAVED_CONFIG;
/// Variables that do not influence the configuration of the node.
const ASIDE: [&str; 5] = ["WK_BIN_DIR", "WK_FAULT", "WK_LOG", "WK_REEXEC", "WK_INSTANCE"];

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastConfig {
    origin: Origin,
    json: String,
    /// Folder to which relative paths in the configuration refer.
    #[serde(default)]
    folder: Option<PathBuf>,
}

impl LastConfig {
    /// Reads the saved file in a runtime folder, if it belongs to this user.
    fn read(dir: &Path) -> Option<Self> {
        let path = dir.join(FILE);
        let uid = rustix::process::geteuid().as_raw();
        let ours = fs::symlink_metadata(&path).is_ok_and(|m| m.is_file() && m.uid() == uid);
        serde_json::from_str(&fs::read_to_string(path).ok().filter(|_| ours)?).ok()
    }

    /// Returns `env` with the folder in which the node was started. `None` if that is already the folder of `env`.
    fn elsewhere(&self, env: &Env) -> Option<Env> {
        let folder = self.folder.as_ref().filter(|folder| env.folder() != Some(folder))?;
        Some(env.clone().in_folder(folder))
    }
}

/// Source of a configuration. It distinguishes two nodes on one machine.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    paths: [Option<PathBuf>; 3],
    vars: Vec<(String, u64)>,
}

impl Origin {
    fn of(source: &Source, env: &Env) -> Self {
        let path = |p: &Option<PathBuf>| p.as_ref().map(|p| std::path::absolute(p).unwrap_or_else(|_| p.clone()));
        let counts = |name: &str| name.starts_with("WK_") && !ASIDE.iter().any(|a| name.starts_with(a));
        let mut vars: Vec<_> =
            env.iter().filter(|(name, _)| counts(name)).map(|(name, value)| (name.to_owned(), fnv1a(value.as_bytes()))).collect();
        vars.sort();
        Self { paths: [path(&source.file), path(&source.data), path(&source.runtime)], vars }
    }
}

/// Saves the present configuration.
pub fn keep(config: &Config) -> io::Result<()> {
    let kept = LastConfig {
        origin: Origin::of(&config.source, &config.env),
        json: config.json.clone(),
        folder: config.env.folder().map(Into::into),
    };
    replace(&config.runtime_dir.join(FILE), 0o600, &serde_json::to_vec(&kept)?)
}

/// Removes the saved configuration, when no daemons are left.
pub fn forget(dir: &Path) -> io::Result<()> {
    removed(fs::remove_file(dir.join(FILE)))
}

/// Loads the configuration. If daemons with the same configuration source run without a supervisor, keeps their runtime folder. If the file
/// is refused, keeps their whole configuration.
///
/// # Errors
/// The configuration is refused, and no such daemons are running.
pub fn load(source: &Source, env: &Env) -> Result<Config, LoadError> {
    let load = |env: &Env| Config::load(source, env).and_then(Config::with_files);
    let (read, origin) = (load(env), Origin::of(source, env));
    if let Ok(config) = &read
        && Runtime::has_ledger(&config.runtime_dir)
    {
        let kept = LastConfig::read(&config.runtime_dir).filter(|kept| kept.origin == origin);
        return kept.and_then(|kept| kept.elsewhere(env)).map_or(read, |env| load(&env));
    }
    let Some((dir, kept)) = orphaned(&origin) else { return read };
    let elsewhere = kept.elsewhere(env);
    let env = elsewhere.as_ref().unwrap_or(env);
    let read = if elsewhere.is_some() { load(env) } else { read };
    match read {
        Ok(config) if config.runtime_dir == dir => Ok(config),
        // Keep the runtime folder of the running daemons. With another folder, a second node would start beside them.
        Ok(config) => config.holding(&own(&kept.json)),
        Err(refused) => Config::held(source, env, &kept.json, &refused),
    }
}

/// Runtime folder and saved configuration of running daemons that have this source and no supervisor.
fn orphaned(origin: &Origin) -> Option<(PathBuf, LastConfig)> {
    Census::take().homes().into_iter().find_map(|dir| {
        let kept = LastConfig::read(dir)?;
        (kept.origin == *origin && !Runtime::is_held(dir)).then(|| (dir.to_path_buf(), kept))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_of_one_file_are_told_apart() {
        let source = |data: &str| Source { file: Some("/etc/x.yaml".into()), data: Some(data.into()), ..Source::default() };
        let env = |id: &str| Env::from_pairs([("WK_CLUSTER_NODEID", id), ("WK_LOG", id), ("PATH", id)]);
        assert_ne!(Origin::of(&source("/a"), &env("1")), Origin::of(&source("/b"), &env("1")));
        assert_ne!(Origin::of(&source("/a"), &env("1")), Origin::of(&source("/a"), &env("2")));
        let other = Env::from_pairs([("WK_CLUSTER_NODEID", "1"), ("WK_LOG", "debug")]);
        assert_eq!(Origin::of(&source("/a"), &env("1")), Origin::of(&source("/a"), &other));
    }

    #[test]
    fn the_record_names_the_folder_in_which_the_node_was_started() {
        let env = Env::default().in_folder("/srv/im");
        let kept = |folder: Option<&str>| LastConfig {
            origin: Origin::of(&Source::default(), &env),
            json: String::new(),
            folder: folder.map(Into::into),
        };
        assert_eq!(kept(Some("/home/im")).elsewhere(&env).unwrap().folder(), Some(Path::new("/home/im")));
        assert!(kept(Some("/srv/im")).elsewhere(&env).is_none() && kept(None).elsewhere(&env).is_none());
        let older: LastConfig = serde_json::from_str(r#"{"origin":{"paths":[null,null,null],"vars":[]},"json":""}"#).unwrap();
        assert_eq!(older.folder, None, "an earlier release did not write it");
    }
}
