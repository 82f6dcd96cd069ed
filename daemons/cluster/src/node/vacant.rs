//! Refuses to create a new node in an empty folder when another folder has data that the operator may have meant. Otherwise a wrong key in the
//! configuration would hide these data.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use wk_backup::{ASIDE, Note};

use super::Identity;
use crate::backup::Beside;
use crate::config::Config;

/// Reason why no new node is created in the empty folder.
#[derive(Debug, thiserror::Error)]
pub enum VacantError {
    /// Another folder has data. `rootDir: DIR` stores them in `DIR/data`, but `--data DIR` stores them in `DIR`.
    #[error(
        "the data folder {} is empty, but {} has the data of a node: start it with `dataDir: {}`, or move these data away to begin a new one",
        empty.display(), found.display(), found.display()
    )]
    Elsewhere {
        /// Folder in which the new node would be created.
        empty: PathBuf,
        /// Folder with the data.
        found: PathBuf,
    },
    /// A restore was interrupted before it moved the data to their place.
    #[error("a restore into {} was interrupted: call `wkctl restore` again, or remove {ASIDE} there to begin a new node", folder.display())]
    Interrupted {
        /// The data folder.
        folder: PathBuf,
    },
}

/// Whether there was never a node in this folder.
pub(crate) fn is_fresh(config: &Config) -> bool {
    !has_data(&config.beside.data) && !Identity::exists(&config.folder) && !config.folder.join("data").exists()
}

/// Refuses a new node if a folder has data that a slightly different configuration would use.
pub(crate) fn look(beside: &Beside) -> Result<(), VacantError> {
    let Beside { data, root, .. } = beside;
    if data.join(ASIDE).exists() {
        return Err(VacantError::Interrupted { folder: data.clone() });
    }
    // If `rootDir` is not set, only the subfolder `data` of the data folder is checked.
    let of_root = Some(root).filter(|root| !root.as_os_str().is_empty()).map(|root| [root.clone(), root.join("data")]);
    let mut places = std::iter::once(data.join("data")).chain(of_root.into_iter().flatten());
    match places.find(|place| place != data && has_data(place) && !is_served(place)) {
        Some(found) => Err(VacantError::Elsewhere { empty: data.clone(), found }),
        None => Ok(()),
    }
}

/// Whether a folder has a database, or restored data that were not started yet.
fn has_data(folder: &Path) -> bool {
    folder.join("cluster/data/CURRENT").exists() || folder.join(Note::PLACE).exists()
}

/// Whether another node is running on this folder.
fn is_served(folder: &Path) -> bool {
    File::open(folder.join("cluster/lock")).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn node_in(folder: &Path) {
        fs::create_dir_all(folder.join("cluster/data")).unwrap();
        fs::write(folder.join("cluster/data/CURRENT"), "").unwrap();
    }

    fn beside(text: &str) -> Beside {
        let inputs = wk_config::Inputs { file: Some(("w.yaml", text)), ..wk_config::Inputs::default() };
        Beside::of(&wk_config::load(&inputs).unwrap().config)
    }

    #[test]
    fn data_are_found_whichever_key_named_their_folder_before() {
        let dir = tempfile::tempdir().unwrap();
        let [one, two, new] = ["one", "two", "new"].map(|name| dir.path().join(name));
        node_in(&one);
        node_in(&two.join("data"));
        let one = one.display();
        let two = two.display();
        let new = new.display();
        // `--data DIR` sets both keys, as in the second case.
        for (text, found) in [
            (format!("rootDir: {one}"), Some(one.to_string())),
            (format!("rootDir: {two}\ndataDir: {two}"), Some(format!("{two}/data"))),
            (format!("rootDir: {two}\ndataDir: {new}"), Some(format!("{two}/data"))),
            (format!("rootDir: {new}"), None),
            (format!("rootDir: {two}"), None),
        ] {
            let refused = look(&beside(&text)).err().map(|err| err.to_string());
            match found {
                Some(found) => assert!(refused.unwrap_or_default().contains(&format!("`dataDir: {found}`")), "{text}"),
                None => assert_eq!(refused, None, "{text}"),
            }
        }
    }

    #[test]
    fn the_data_of_a_node_that_runs_are_its_own() {
        let dir = tempfile::tempdir().unwrap();
        node_in(dir.path());
        let lock = File::create(dir.path().join("cluster/lock")).unwrap();
        let beside = beside(&format!("rootDir: {}", dir.path().display()));
        assert!(look(&beside).is_err());
        lock.lock().unwrap();
        assert!(look(&beside).is_ok());
    }

    #[test]
    fn an_interrupted_restore_is_no_empty_node() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data").join(ASIDE)).unwrap();
        let refused = look(&beside(&format!("rootDir: {}", dir.path().display()))).unwrap_err().to_string();
        assert!(refused.contains("wkctl restore"), "{refused}");
    }
}
