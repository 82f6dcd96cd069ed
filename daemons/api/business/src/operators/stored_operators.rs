//! Operators that were created in the manager's pages. They are stored in `<data>/api/operators`. The file is read for
//! every check, so that a change applies at once in every process.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wk_topology::password::hash_password;

use super::Rights;
use crate::infra::state_file;

/// Maximum number of operators, because one page shows all of them.
const OPERATORS_MAX: usize = 200;

/// An operator as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredOperator {
    pub name: String,
    /// Argon2id hash with its own salt. So it differs from the hash of an earlier operator with the same name.
    pub hash: String,
    /// Rights as in `auth.users`.
    rights: String,
    /// Name of the operator that has created this one.
    #[serde(rename = "by")]
    pub created_by: String,
}

impl StoredOperator {
    pub fn rights(&self) -> Rights {
        Rights::parse(&self.rights)
    }

    /// Returns the data to which this operator's sessions are bound. When it changes, the sessions end.
    pub(super) fn fingerprint_input(&self) -> String {
        format!("{}\n{}", self.hash, self.rights)
    }
}

/// Content of the file.
#[derive(Debug, Serialize, Deserialize)]
struct OperatorsFile {
    version: u32,
    operators: Vec<StoredOperator>,
}

const VERSION: u32 = 1;

/// Reason why operators were not changed.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// The name exists already.
    #[error("the name is taken")]
    NameTaken,
    /// There is no operator with this name, or it comes from the configuration.
    #[error("there is no such operator, or it is defined in the configuration")]
    NotFound,
    /// The limit is reached ([`OPERATORS_MAX`]).
    #[error("there are {OPERATORS_MAX} operators already")]
    TooMany,
    /// No remaining operator could manage the others.
    #[error("at least one operator must keep the right to manage operators")]
    LastManager,
    /// The file cannot be read or written.
    #[error("the list of operators cannot be changed")]
    Io(#[from] io::Error),
}

/// Access to the file of operators.
#[derive(Debug)]
pub struct OperatorStore {
    path: PathBuf,
    /// Held while the file is changed.
    write_lock: Mutex<()>,
}

impl OperatorStore {
    /// Opens the file of a data folder.
    pub(super) fn open(data_dir: &Path) -> Self {
        Self { path: data_dir.join("api").join("operators"), write_lock: Mutex::default() }
    }

    /// Returns all operators, sorted by name. Empty if the file cannot be read.
    pub fn all(&self) -> Vec<StoredOperator> {
        self.read().unwrap_or_else(|err| {
            tracing::warn!(%err, file = %self.path.display(),
                "cannot read the operators that were created in the pages");
            Vec::new()
        })
    }

    fn read(&self) -> io::Result<Vec<StoredOperator>> {
        let Some(text) = wk_protected_files::read(&self.path)? else { return Ok(Vec::new()) };
        let file: OperatorsFile = state_file::parse(&text)?;
        if file.version == VERSION {
            Ok(file.operators)
        } else {
            Err(io::Error::other("the file was written by a later release"))
        }
    }

    /// Changes the list. After an error the list stays as it was.
    pub(super) fn modify<T>(
        &self,
        change: impl FnOnce(&mut Vec<StoredOperator>) -> Result<T, OperatorError>,
    ) -> Result<T, OperatorError> {
        let _guard = self.write_lock.lock();
        let mut operators = self.read()?;
        let output = change(&mut operators)?;
        operators.sort_by(|a, b| a.name.cmp(&b.name));
        let text = serde_json::to_string(&OperatorsFile { version: VERSION, operators }).map_err(io::Error::from)?;
        wk_protected_files::replace(&self.path, text + "\n")?;
        Ok(output)
    }
}

pub(super) fn add(
    operators: &mut Vec<StoredOperator>,
    name: &str,
    password: &str,
    rights: &Rights,
    created_by: &str,
) -> Result<(), OperatorError> {
    if operators.iter().any(|operator| operator.name == name) {
        return Err(OperatorError::NameTaken);
    }
    if operators.len() >= OPERATORS_MAX {
        return Err(OperatorError::TooMany);
    }
    operators.push(StoredOperator {
        name: name.to_owned(),
        hash: hash_password(password)?,
        rights: rights.to_string(),
        created_by: created_by.to_owned(),
    });
    Ok(())
}

/// Changes the password or the rights of an operator, or both.
pub(super) fn update(
    operators: &mut [StoredOperator],
    name: &str,
    password: Option<&str>,
    rights: Option<&Rights>,
) -> Result<(), OperatorError> {
    let operator = operators.iter_mut().find(|operator| operator.name == name).ok_or(OperatorError::NotFound)?;
    if let Some(password) = password {
        operator.hash = hash_password(password)?;
    }
    if let Some(rights) = rights {
        operator.rights = rights.to_string();
    }
    Ok(())
}

pub(super) fn remove(operators: &mut Vec<StoredOperator>, name: &str) -> Result<(), OperatorError> {
    let before = operators.len();
    operators.retain(|operator| operator.name != name);
    if operators.len() < before { Ok(()) } else { Err(OperatorError::NotFound) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_is_never_overwritten() {
        let data_dir = tempfile::tempdir().unwrap();
        let store = OperatorStore::open(data_dir.path());
        store.modify(|all| add(all, "ben", "a password", &Rights::all(), "ann")).unwrap();
        assert!(matches!(
            store.modify(|all| add(all, "ben", "x", &Rights::all(), "ann")),
            Err(OperatorError::NameTaken)
        ));
        assert!(matches!(store.modify(|all| remove(all, "zoe")), Err(OperatorError::NotFound)));
        let all = OperatorStore::open(data_dir.path()).all();
        assert_eq!((all.len(), all[0].name.as_str(), all[0].created_by.as_str()), (1, "ben", "ann"));
        for unreadable in ["{", r#"{"version":2,"operators":[]}"#] {
            std::fs::write(data_dir.path().join("api/operators"), unreadable).unwrap();
            assert!(store.all().is_empty());
            assert!(matches!(store.modify(|all| remove(all, "ben")), Err(OperatorError::Io(_))));
            assert_eq!(std::fs::read_to_string(data_dir.path().join("api/operators")).unwrap(), unreadable);
        }
    }

    /// The sample was written by version 1. Never change it.
    #[test]
    fn reads_file_format_version_1() {
        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("api")).unwrap();
        std::fs::write(data_dir.path().join("api/operators"), include_str!("../../testdata/operators/v1.json"))
            .unwrap();
        let all = OperatorStore::open(data_dir.path()).all();
        assert!(wk_topology::password::verify(&all[0].hash, "password"));
        assert_eq!(all[0].rights().to_string(), "*:r,people:rw,texts:none");
    }
}
