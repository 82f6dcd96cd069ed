//! Finds stores of the cluster daemon that are not where the configuration says, so that a node never starts without
//! its messages.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use wk_config::Env;
use wk_os::file::ignore_not_found;

use crate::config::Config;

/// Folder against which daemons of the first release resolved relative paths.
///
/// COMPAT: the supervisor of that release resolved a relative `rootDir`, `dataDir` or `storage.raftDir` against the
/// folder in which it was started. A node that ran as root and without Landlock worked anyway, and stored its messages
/// below this folder.
pub(crate) const LEGACY_WORKING_DIR: &str = "/";

/// Creates symbolic links from the configured paths to the actual stores. Must be called before a cluster daemon
/// starts. It is cheap.
///
/// # Errors
/// The raft log of the node is in another folder, and no link can be created.
pub(crate) fn link_stores(config: &Config, legacy_dir: &Path) -> io::Result<()> {
    link_legacy_stores(config, legacy_dir)?;
    link_raft_log(config)
}

fn link_legacy_stores(config: &Config, legacy_dir: &Path) -> io::Result<()> {
    let configured = store_paths(config);
    if configured.iter().all(|path| path.exists()) {
        return Ok(());
    }
    // Load the configuration again without a working folder, so that relative paths stay as the operator wrote them. An
    // invalid configuration is reported elsewhere.
    let Ok(unresolved) = Config::load(&config.source, &Env::from_pairs(config.env.iter())) else { return Ok(()) };
    for (configured, unresolved) in configured.iter().zip(store_paths(&unresolved)) {
        if !unresolved.is_relative() || configured.exists() {
            continue;
        }
        let actual: PathBuf = legacy_dir.join(unresolved).components().collect();
        if has_store(&actual) && actual != *configured {
            create_link(configured, &actual)?;
        }
    }
    Ok(())
}

fn store_paths(config: &Config) -> [PathBuf; 2] {
    [config.data_dir.join("cluster"), config.raft_dir.clone()]
}

/// Ensures that `<dataDir>/raft` is the raft log or a link to it. With the link, a store still finds its log after
/// `storage.raftDir` was changed.
fn link_raft_log(config: &Config) -> io::Result<()> {
    let default_dir = config.data_dir.join("raft");
    let configured = &config.raft_dir;
    if let Some(link) = stale_raft_link(config) {
        fs::remove_file(link)?;
    }
    if default_dir == *configured {
        return Ok(());
    }
    let creation_error = |err: io::Error| {
        io::Error::new(err.kind(), format!("storage.raftDir {} cannot be created: {err}", configured.display()))
    };
    if let Some(actual) = raft_log_elsewhere(config)? {
        return create_link(configured, &actual).map_err(creation_error);
    }
    // If `default_dir` is a folder and not a link, it has an older log that is no longer read. Leave it as it is.
    if fs::read_link(&default_dir)
        .map_or_else(|err| err.kind() == io::ErrorKind::NotFound, |target| target != *configured)
    {
        fs::create_dir_all(configured).map_err(creation_error)?;
        fs::create_dir_all(&config.data_dir)?;
        ignore_not_found(fs::remove_file(&default_dir))?;
        symlink(configured, &default_dir)?;
    }
    Ok(())
}

/// Link to a wrong folder that a failed first start has left, and that the next start removes. Once a node has run, its
/// link is never stale, because it may lead to a disk that is not mounted.
pub(crate) fn stale_raft_link(config: &Config) -> Option<PathBuf> {
    let link = config.data_dir.join("raft");
    let cluster_dir = config.data_dir.join("cluster");
    let has_never_run = !cluster_dir.join("identity").exists() || cluster_dir.join("creating").exists();
    if has_never_run && link.is_symlink() && !has_store(&link) { Some(link) } else { None }
}

/// Folder of the raft log, if the node has one that is not in `storage.raftDir`. Changes nothing.
///
/// # Errors
/// `storage.raftDir` exists, so it cannot become a link to that folder.
pub(crate) fn raft_log_elsewhere(config: &Config) -> io::Result<Option<PathBuf>> {
    let default_dir = config.data_dir.join("raft");
    let configured = &config.raft_dir;
    if has_store(configured) || !has_store(&default_dir) {
        return Ok(None);
    }
    let actual = fs::canonicalize(&default_dir)?;
    if configured.exists() {
        let configured = configured.display();
        let actual = actual.display();
        return Err(io::Error::other(format!(
            "storage.raftDir {configured} has no log, because the log of this node is in {actual}: stop the node and \
             move its files, or set {actual}"
        )));
    }
    Ok(Some(actual))
}

/// Whether the folder holds a store. `identity` is in the folder `cluster`, and `CURRENT` in a database.
fn has_store(path: &Path) -> bool {
    ["identity", "CURRENT"].iter().any(|file| path.join(file).exists())
}

fn create_link(configured: &Path, actual: &Path) -> io::Result<()> {
    if let Some(parent) = configured.parent() {
        fs::create_dir_all(parent)?;
    }
    symlink(actual, configured)?;
    tracing::warn!(now = %configured.display(), old = %actual.display(),
        "created a link to the store in its old folder");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigSource;

    fn config(dir: &Path, text: &str) -> Config {
        let file = dir.join("w.yaml");
        fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", "/nowhere")]).with_working_dir(dir.join("start"));
        Config::load(&ConfigSource { file: Some(file), runtime: Some(dir.join("r")), ..ConfigSource::default() }, &env)
            .unwrap()
    }

    fn create_store(path: &Path, file: &str) {
        fs::create_dir_all(path).unwrap();
        fs::write(path.join(file), path.to_str().unwrap()).unwrap();
    }

    #[test]
    fn links_stores_in_legacy_working_dir() {
        let dir = tempfile::tempdir().unwrap();
        let legacy_dir = dir.path().join("then");
        create_store(&legacy_dir.join("data/data/cluster"), "identity");
        create_store(&legacy_dir.join("raft"), "CURRENT");
        let relative_config = config(dir.path(), "rootDir: ./data\nstorage: {raftDir: raft}\n");
        for _ in ["made", "there"] {
            link_stores(&relative_config, &legacy_dir).unwrap();
            for (configured, actual) in
                [("start/data/data/cluster/identity", "data/data/cluster"), ("start/raft/CURRENT", "raft")]
            {
                assert_eq!(
                    Path::new(&fs::read_to_string(dir.path().join(configured)).unwrap()),
                    legacy_dir.join(actual)
                );
            }
        }
    }

    #[test]
    fn does_not_link_empty_or_absolute_paths() {
        let dir = tempfile::tempdir().unwrap();
        let legacy_dir = dir.path().join("then");
        let linked = dir.path().join("start/data/data/cluster");
        fs::create_dir_all(legacy_dir.join("data/data/cluster")).unwrap();
        let relative_config = config(dir.path(), "rootDir: ./data\n");
        link_stores(&relative_config, &legacy_dir).unwrap();
        assert!(!linked.exists(), "no store");
        create_store(&legacy_dir.join("data/data/cluster"), "identity");
        let absolute_config = config(dir.path(), &format!("rootDir: {}\n", dir.path().join("start/data").display()));
        link_stores(&absolute_config, &legacy_dir).unwrap();
        assert!(!linked.exists(), "absolute paths were never resolved differently");
    }

    #[test]
    fn raft_log_is_found_after_raft_dir_changes() {
        let dir = tempfile::tempdir().unwrap();
        let config_with = |raft: &str| config(dir.path(), &format!("dataDir: d\n{raft}"));
        let read_current = |config: &Config| fs::read_to_string(config.raft_dir.join("CURRENT")).unwrap();
        let custom = config_with("storage: {raftDir: own}");
        link_stores(&custom, dir.path()).unwrap();
        create_store(&custom.raft_dir, "CURRENT");
        let first = read_current(&custom);
        // The setting is removed, changed, and set to the first value again.
        for text in ["", "storage: {raftDir: other}", "storage: {raftDir: own}", ""] {
            let config = config_with(text);
            link_stores(&config, dir.path()).unwrap();
            assert_eq!(read_current(&config), first, "{text}");
        }
        fs::create_dir_all(dir.path().join("start/made")).unwrap();
        let error = link_stores(&config_with("storage: {raftDir: made}"), dir.path()).unwrap_err().to_string();
        assert!(error.contains("start/made has no log"), "{error}");
        assert!(error.contains("start/own"), "{error}");
    }

    #[test]
    fn error_names_unusable_raft_dir_of_a_node_that_has_a_log() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), "dataDir: d\nstorage: {raftDir: /dev/null/raft}");
        create_store(&config.data_dir.join("raft"), "CURRENT");
        let error = link_stores(&config, dir.path()).unwrap_err().to_string();
        assert!(error.starts_with("storage.raftDir /dev/null/raft cannot be created"), "{error}");
    }
}
