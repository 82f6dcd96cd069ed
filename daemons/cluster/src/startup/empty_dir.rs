//! Refuses to create a new node in an empty folder when another folder has data that the operator may have meant.
//! Otherwise a wrong key in the configuration would hide these data.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use wk_backup::{RESTORE_TEMP_DIR, RestoreMarker};
use wk_cluster_peer::Identity;

use crate::config::{Config, ExtraFiles};

/// Reason why no new node is created in the empty folder.
#[derive(Debug, thiserror::Error)]
pub enum EmptyDirError {
    /// Another folder has data. `rootDir: DIR` stores them in `DIR/data`, but `--data DIR` stores them in `DIR`.
    #[error(
        "the data folder {} is empty, but {} has the data of a node: start it with `dataDir: {}`, or move these data \
         away to begin a new one",
        empty.display(), found.display(), found.display()
    )]
    DataElsewhere {
        /// Folder in which the new node would be created.
        empty: PathBuf,
        /// Folder with the data.
        found: PathBuf,
    },
    /// A restore was interrupted before it moved the data to their place.
    #[error("a restore into {} was interrupted: call `wkctl restore` again, or remove {RESTORE_TEMP_DIR} there to \
        begin a new node", dir.display())]
    RestoreInterrupted {
        /// The data folder.
        dir: PathBuf,
    },
}

/// Whether there was never a node in this folder.
pub(crate) fn is_fresh(config: &Config) -> bool {
    !has_data(&config.backup_files.data_dir) && !Identity::exists(&config.dir) && !config.dir.join("data").exists()
}

/// Refuses a new node if a folder has data that a slightly different configuration would use.
pub(crate) fn check_no_other_data(paths: &ExtraFiles) -> Result<(), EmptyDirError> {
    let ExtraFiles { data_dir, root_dir, .. } = paths;
    if data_dir.join(RESTORE_TEMP_DIR).exists() {
        return Err(EmptyDirError::RestoreInterrupted { dir: data_dir.clone() });
    }
    // If `rootDir` is not set, only the subfolder `data_dir` of the data folder is checked.
    let root_candidates = Some(root_dir)
        .filter(|root_dir| !root_dir.as_os_str().is_empty())
        .map(|root_dir| [root_dir.clone(), root_dir.join("data")]);
    let mut candidates = std::iter::once(data_dir.join("data")).chain(root_candidates.into_iter().flatten());
    match candidates.find(|dir| dir != data_dir && has_data(dir) && !is_in_use(dir)) {
        Some(found) => Err(EmptyDirError::DataElsewhere { empty: data_dir.clone(), found }),
        None => Ok(()),
    }
}

/// Whether a folder has a database, or restored data that were not started yet.
fn has_data(dir: &Path) -> bool {
    dir.join("cluster/data/CURRENT").exists() || dir.join(RestoreMarker::PATH).exists()
}

/// Whether another node is running on this folder.
fn is_in_use(dir: &Path) -> bool {
    File::open(dir.join("cluster/lock")).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn create_node_data(dir: &Path) {
        fs::create_dir_all(dir.join("cluster/data")).unwrap();
        fs::write(dir.join("cluster/data/CURRENT"), "").unwrap();
    }

    fn paths_for(yaml: &str) -> ExtraFiles {
        let inputs = wk_config::Inputs { file: Some(("w.yaml", yaml)), ..wk_config::Inputs::default() };
        ExtraFiles::from_config(&wk_config::load(&inputs).unwrap().config)
    }

    #[test]
    fn finds_data_under_either_root_dir_or_data_dir() {
        let dir = tempfile::tempdir().unwrap();
        let [one, two, new] = ["one", "two", "new"].map(|name| dir.path().join(name));
        create_node_data(&one);
        create_node_data(&two.join("data"));
        let one = one.display();
        let two = two.display();
        let new = new.display();
        // `--data DIR` sets both keys, as in the second case.
        for (yaml, found) in [
            (format!("rootDir: {one}"), Some(one.to_string())),
            (format!("rootDir: {two}\ndataDir: {two}"), Some(format!("{two}/data"))),
            (format!("rootDir: {two}\ndataDir: {new}"), Some(format!("{two}/data"))),
            (format!("rootDir: {new}"), None),
            (format!("rootDir: {two}"), None),
        ] {
            let refusal = check_no_other_data(&paths_for(&yaml)).err().map(|err| err.to_string());
            match found {
                Some(found) => assert!(refusal.unwrap_or_default().contains(&format!("`dataDir: {found}`")), "{yaml}"),
                None => assert_eq!(refusal, None, "{yaml}"),
            }
        }
    }

    #[test]
    fn ignores_data_of_a_running_node() {
        let dir = tempfile::tempdir().unwrap();
        create_node_data(dir.path());
        let lock = File::create(dir.path().join("cluster/lock")).unwrap();
        let paths = paths_for(&format!("rootDir: {}", dir.path().display()));
        assert!(check_no_other_data(&paths).is_err());
        lock.lock().unwrap();
        assert!(check_no_other_data(&paths).is_ok());
    }

    #[test]
    fn interrupted_restore_blocks_a_new_node() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data").join(RESTORE_TEMP_DIR)).unwrap();
        let refusal =
            check_no_other_data(&paths_for(&format!("rootDir: {}", dir.path().display()))).unwrap_err().to_string();
        assert!(refusal.contains("wkctl restore"), "{refusal}");
    }
}
