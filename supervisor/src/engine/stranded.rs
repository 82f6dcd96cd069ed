//! Finds stores of the cluster daemon that are not where the configuration says, so that a node never starts without its messages.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use wk_config::Env;

use crate::config::{Config, LoadError};
use crate::files::removed;

/// Folder against which daemons of the first release resolved relative paths.
///
/// COMPAT: the supervisor of that release resolved a relative `rootDir`, `dataDir` or `storage.raftDir` against the folder in which it was
/// started. A node that ran as root and without Landlock worked anyway, and stored its messages below this folder.
pub(crate) const THEN: &str = "/";

/// Creates symbolic links from the configured paths to the actual stores. Must be called before a cluster daemon starts. It is cheap.
///
/// # Errors
/// The raft log of the node is in another folder, and no link can be created.
pub(crate) fn link(config: &Config, then: &Path) -> io::Result<()> {
    relative(config, then)?;
    log(config)
}

fn relative(config: &Config, then: &Path) -> io::Result<()> {
    let stores = |config: &Config| [config.data_dir.join("cluster"), config.raft_dir.clone()];
    let now = stores(config);
    if now.iter().all(|path| path.exists()) {
        return Ok(());
    }
    // Load the configuration again without a working folder, so that relative paths stay as the operator wrote them. An invalid
    // configuration is reported elsewhere.
    let typed = Config::load(&config.source, &Env::from_pairs(config.env.iter()));
    let typed = typed.map_or_else(|_: LoadError| Vec::new(), |typed| stores(&typed).to_vec());
    let old = now.iter().zip(typed).filter(|(now, typed)| typed.is_relative() && !now.exists());
    let mut old = old.map(|(now, typed)| (now, then.join(typed).components().collect::<PathBuf>()));
    old.try_for_each(|(now, old)| if holds_store(&old) && old != *now { make(now, &old) } else { Ok(()) })
}

/// Ensures that `<dataDir>/raft` is the raft log or a link to it. With the link, a store still finds its log after `storage.raftDir` was changed.
fn log(config: &Config) -> io::Result<()> {
    let (home, now) = (config.data_dir.join("raft"), &config.raft_dir);
    if home == *now {
        return Ok(());
    }
    if holds_store(now) || !holds_store(&home) {
        // If `home` is a folder and not a link, it has an older log that is no longer read. Leave it as it is.
        if fs::read_link(&home).map_or_else(|err| err.kind() == io::ErrorKind::NotFound, |to| to != *now) {
            fs::create_dir_all(&config.data_dir)?;
            removed(fs::remove_file(&home))?;
            symlink(now, &home)?;
        }
        return Ok(());
    }
    let old = fs::canonicalize(&home)?;
    if now.exists() {
        let (now, old) = (now.display(), old.display());
        return Err(io::Error::other(format!(
            "storage.raftDir {now} has no log, the one of this node lies in {old}: stop the node and move its files, or set {old}"
        )));
    }
    make(now, &old)
}

/// Whether the folder holds a store. `identity` is in the folder `cluster`, and `CURRENT` in a database.
fn holds_store(path: &Path) -> bool {
    ["identity", "CURRENT"].iter().any(|file| path.join(file).exists())
}

fn make(now: &Path, old: &Path) -> io::Result<()> {
    now.parent().map_or(Ok(()), fs::create_dir_all)?;
    symlink(old, now)?;
    tracing::warn!(now = %now.display(), old = %old.display(), "created a link to the store in its old folder");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Source;

    fn config(dir: &Path, text: &str) -> Config {
        let file = dir.join("w.yaml");
        fs::write(&file, text).unwrap();
        let env = Env::from_pairs([("WK_BIN_DIR", "/nowhere")]).in_folder(dir.join("start"));
        Config::load(&Source { file: Some(file), runtime: Some(dir.join("r")), ..Source::default() }, &env).unwrap()
    }

    fn store(path: &Path, file: &str) {
        fs::create_dir_all(path).unwrap();
        fs::write(path.join(file), path.to_str().unwrap()).unwrap();
    }

    #[test]
    fn a_store_of_relative_folders_is_found_where_its_daemons_ran() {
        let dir = tempfile::tempdir().unwrap();
        let then = dir.path().join("then");
        store(&then.join("data/data/cluster"), "identity");
        store(&then.join("raft"), "CURRENT");
        let relative = config(dir.path(), "rootDir: ./data\nstorage: {raftDir: raft}\n");
        for _ in ["made", "there"] {
            link(&relative, &then).unwrap();
            for (now, old) in [("start/data/data/cluster/identity", "data/data/cluster"), ("start/raft/CURRENT", "raft")] {
                assert_eq!(Path::new(&fs::read_to_string(dir.path().join(now)).unwrap()), then.join(old));
            }
        }
    }

    #[test]
    fn nothing_of_others_is_linked() {
        let dir = tempfile::tempdir().unwrap();
        let (then, linked) = (dir.path().join("then"), dir.path().join("start/data/data/cluster"));
        fs::create_dir_all(then.join("data/data/cluster")).unwrap();
        let relative = config(dir.path(), "rootDir: ./data\n");
        link(&relative, &then).unwrap();
        assert!(!linked.exists(), "no store");
        store(&then.join("data/data/cluster"), "identity");
        let whole = config(dir.path(), &format!("rootDir: {}\n", dir.path().join("start/data").display()));
        link(&whole, &then).unwrap();
        assert!(!linked.exists(), "absolute paths were never resolved differently");
    }

    #[test]
    fn a_changed_folder_of_the_log_does_not_part_a_store_from_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let with = |raft: &str| config(dir.path(), &format!("dataDir: d\n{raft}"));
        let log = |config: &Config| fs::read_to_string(config.raft_dir.join("CURRENT")).unwrap();
        let own = with("storage: {raftDir: own}");
        link(&own, dir.path()).unwrap();
        store(&own.raft_dir, "CURRENT");
        let first = log(&own);
        // The setting is removed, changed, and set to the first value again.
        for text in ["", "storage: {raftDir: other}", "storage: {raftDir: own}", ""] {
            let config = with(text);
            link(&config, dir.path()).unwrap();
            assert_eq!(log(&config), first, "{text}");
        }
        fs::create_dir_all(dir.path().join("start/made")).unwrap();
        let refused = link(&with("storage: {raftDir: made}"), dir.path()).unwrap_err().to_string();
        assert!(refused.contains("start/made has no log") && refused.contains("start/own"), "{refused}");
    }
}
