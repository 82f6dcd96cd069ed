//! Operators that were created in the manager's pages. They are stored in `<data>/api/operators`. The file is read for every check, so that a change
//! applies at once in every process.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use wk_node::password::{hashed, replace};

use super::Rights;

/// Maximum number of operators, because one page shows all of them.
const OPERATORS_MAX: usize = 200;

/// An operator as stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Made {
    pub name: String,
    /// Argon2id hash with its own salt. So it differs from the hash of an earlier operator with the same name.
    pub hash: String,
    /// Rights as in `auth.users`.
    rights: String,
    /// Name of the operator that has created this one.
    pub by: String,
}

impl Made {
    pub fn rights(&self) -> Rights {
        Rights::parse(&self.rights)
    }

    /// Returns the data to which this operator's sessions are bound. When it changes, the sessions end.
    pub(super) fn mark(&self) -> String {
        format!("{}\n{}", self.hash, self.rights)
    }
}

/// Content of the file.
#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    version: u32,
    operators: Vec<Made>,
}

const VERSION: u32 = 1;

/// Reason why operators were not changed.
#[derive(Debug, thiserror::Error)]
pub enum MadeError {
    /// The name exists already.
    #[error("the name is taken")]
    Taken,
    /// There is no operator with this name, or it comes from the configuration.
    #[error("no operator of this name was made here")]
    Missing,
    /// The limit is reached ([`OPERATORS_MAX`]).
    #[error("there are {OPERATORS_MAX} operators already")]
    Many,
    /// No remaining operator could manage the others.
    #[error("nobody else may manage operators")]
    Last,
    /// The file cannot be read or written.
    #[error("the list of operators cannot be changed")]
    File(#[from] io::Error),
}

/// Access to the file of operators.
#[derive(Debug)]
pub struct Operators {
    path: PathBuf,
    /// Held while the file is changed.
    turn: Mutex<()>,
}

impl Operators {
    /// Opens the file of a data folder.
    pub(super) fn of(data: &Path) -> Self {
        Self { path: data.join("api").join("operators"), turn: Mutex::default() }
    }

    /// Returns all operators, sorted by name. Empty if the file cannot be read.
    pub fn all(&self) -> Vec<Made> {
        self.read().unwrap_or_else(|err| {
            tracing::warn!(%err, file = %self.path.display(), "cannot read the operators that were created in the pages");
            Vec::new()
        })
    }

    fn read(&self) -> io::Result<Vec<Made>> {
        let text = match std::fs::read(&self.path) {
            Ok(text) => text,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(err) => return Err(err),
        };
        let stored: Stored = serde_json::from_slice(&text)?;
        if stored.version == VERSION { Ok(stored.operators) } else { Err(io::Error::other("the file is of a later release")) }
    }

    /// Changes the list. After an error the list stays as it was.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Vec<Made>) -> Result<T, MadeError>) -> Result<T, MadeError> {
        let _turn = self.turn.lock();
        let mut operators = self.read()?;
        let done = change(&mut operators)?;
        operators.sort_by(|a, b| a.name.cmp(&b.name));
        let text = serde_json::to_string(&Stored { version: VERSION, operators }).map_err(io::Error::from)?;
        replace(&self.path, &text)?;
        Ok(done)
    }
}

pub(super) fn add(operators: &mut Vec<Made>, name: &str, password: &str, rights: &Rights, by: &str) -> Result<(), MadeError> {
    if operators.iter().any(|made| made.name == name) {
        return Err(MadeError::Taken);
    }
    if operators.len() >= OPERATORS_MAX {
        return Err(MadeError::Many);
    }
    operators.push(Made { name: name.to_owned(), hash: hashed(password)?, rights: rights.to_string(), by: by.to_owned() });
    Ok(())
}

/// Changes the password or the rights of an operator, or both.
pub(super) fn alter(operators: &mut [Made], name: &str, password: Option<&str>, rights: Option<&Rights>) -> Result<(), MadeError> {
    let made = operators.iter_mut().find(|made| made.name == name).ok_or(MadeError::Missing)?;
    if let Some(password) = password {
        made.hash = hashed(password)?;
    }
    if let Some(rights) = rights {
        made.rights = rights.to_string();
    }
    Ok(())
}

pub(super) fn remove(operators: &mut Vec<Made>, name: &str) -> Result<(), MadeError> {
    let before = operators.len();
    operators.retain(|made| made.name != name);
    if operators.len() < before { Ok(()) } else { Err(MadeError::Missing) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_cannot_be_read_is_never_replaced() {
        let data = tempfile::tempdir().unwrap();
        let operators = Operators::of(data.path());
        operators.change(|all| add(all, "ben", "a password", &Rights::all(), "ann")).unwrap();
        assert!(matches!(operators.change(|all| add(all, "ben", "x", &Rights::all(), "ann")), Err(MadeError::Taken)));
        assert!(matches!(operators.change(|all| remove(all, "zoe")), Err(MadeError::Missing)));
        let all = Operators::of(data.path()).all();
        assert_eq!((all.len(), all[0].name.as_str(), all[0].by.as_str()), (1, "ben", "ann"));
        for odd in ["{", r#"{"version":2,"operators":[]}"#] {
            std::fs::write(data.path().join("api/operators"), odd).unwrap();
            assert!(operators.all().is_empty() && matches!(operators.change(|all| remove(all, "ben")), Err(MadeError::File(_))));
            assert_eq!(std::fs::read_to_string(data.path().join("api/operators")).unwrap(), odd);
        }
    }

    /// The sample was written by version 1. Never change it.
    #[test]
    fn a_list_of_version_1_is_read() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir(data.path().join("api")).unwrap();
        std::fs::write(data.path().join("api/operators"), include_str!("../../testdata/operators/v1.json")).unwrap();
        let all = Operators::of(data.path()).all();
        assert!(wk_node::password::fits(&all[0].hash, "password") && all[0].rights().to_string() == "*:r,people:rw,texts:none");
    }
}
