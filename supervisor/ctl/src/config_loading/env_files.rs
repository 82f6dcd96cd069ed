//! Files of variables of a systemd unit (`EnvironmentFile=`). systemd reads them only at the start, and as root.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};
use wk_config::Env;

use super::env_syntax;

/// The files, each with the content that was last applied to the environment. Later files override earlier ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvFiles(Vec<EnvFile>);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct EnvFile {
    path: PathBuf,
    /// `None`: unknown, or there was no file.
    version: Option<FileVersion>,
    variables: BTreeMap<String, String>,
    /// Words of `UnsetEnvironment=`.
    #[serde(default)]
    unset: Vec<String>,
}

/// Shows that a file has changed, without the permission to read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

/// A part of a file that is not in effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnvFileProblem {
    /// The variables of the file stay as they were.
    Unreadable { path: PathBuf, error: String, may_have_changed: bool },
    /// systemd ignores a line that is meant to set a key.
    InvalidName { path: PathBuf, name: String },
}

impl EnvFiles {
    /// Files of which nothing is known to be in the environment. `unset`: the words of `UnsetEnvironment=`.
    pub(crate) fn unapplied(paths: Vec<PathBuf>, unset: &[String]) -> Self {
        let file = |path| EnvFile { path, version: None, variables: BTreeMap::new(), unset: unset.to_vec() };
        Self(paths.into_iter().map(file).collect())
    }

    /// Notes that systemd has just put the files into the environment of this process.
    pub(crate) fn into_applied(mut self) -> Self {
        for file in &mut self.0 {
            file.version = FileVersion::of(&file.path);
            // A file that only root can read is no problem for a start.
            file.read();
        }
        self
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|file| file.path.as_path())
    }

    /// Reads the files again, and applies to `env` what has changed in them.
    pub fn apply_changes(&mut self, env: &mut Env) -> Vec<EnvFileProblem> {
        let before = self.variables();
        let problems = self.0.iter_mut().flat_map(EnvFile::read).collect();
        let now = self.variables();
        for name in before.keys().filter(|name| !now.contains_key(*name)) {
            env.remove(name);
        }
        for (name, value) in now.iter().filter(|(name, value)| before.get(*name) != Some(value)) {
            env.set(name, value);
        }
        problems
    }

    /// The file that sets this variable.
    pub fn file_of(&self, name: &str) -> Option<&Path> {
        self.0.iter().rev().find(|file| file.variables.contains_key(name)).map(|file| file.path.as_path())
    }

    fn variables(&self) -> BTreeMap<String, String> {
        self.0.iter().flat_map(|file| file.variables.clone()).collect()
    }
}

impl EnvFile {
    fn read(&mut self) -> Vec<EnvFileProblem> {
        let version = FileVersion::of(&self.path);
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(err) if err.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(err) => {
                let may_have_changed = version.is_none() || version != self.version;
                let path = self.path.clone();
                return vec![EnvFileProblem::Unreadable { path, error: err.to_string(), may_have_changed }];
            }
        };
        self.version = version;
        self.variables.clear();
        let mut problems = Vec::new();
        for (name, value) in env_syntax::parse(&String::from_utf8_lossy(&bytes)) {
            if is_unset(&self.unset, &name, &value) {
                continue;
            }
            if env_syntax::is_valid_name(&name) {
                self.variables.insert(name, value);
            } else if let Some((before, rest)) = name.replace('\0', "").split_once("WK_") {
                // In a line such as `WK_MANAGERTOKEN: abc=`, the value is a part of the name.
                let word = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default();
                let name = format!("{before}WK_{word}");
                problems.push(EnvFileProblem::InvalidName { path: self.path.clone(), name });
            }
        }
        problems
    }
}

/// Hides the values, which may be secrets.
impl fmt::Debug for EnvFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnvFile").field("path", &self.path).finish_non_exhaustive()
    }
}

impl FileVersion {
    fn of(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok()?;
        Some(Self { inode: metadata.ino(), bytes: metadata.len(), modified: (metadata.mtime(), metadata.mtime_nsec()) })
    }
}

impl EnvFileProblem {
    /// Whether the operator may have made a setting that the loaded configuration lacks.
    pub fn may_hide_a_setting(&self) -> bool {
        !matches!(self, Self::Unreadable { may_have_changed: false, .. })
    }
}

impl fmt::Display for EnvFileProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable { path, error, .. } => write!(f, "{} cannot be read: {error}", path.display()),
            Self::InvalidName { path, name } => write!(
                f,
                "{name:?} in {} is ignored: write NAME=value, without `export`, in UTF-8 without a byte order mark",
                path.display()
            ),
        }
    }
}

/// Whether these words of `UnsetEnvironment=` remove a variable. Each is a name, or a whole assignment.
pub(crate) fn is_unset(words: &[String], name: &str, value: &str) -> bool {
    words.iter().any(|word| word == name || word.split_once('=') == Some((name, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_since_the_start_are_applied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("variables");
        fs::write(&path, "WK_A=same\nWK_B=old\nWK_C=removed\n").unwrap();
        let mut env = Env::from_pairs([("WK_A", "wrapper"), ("WK_B", "old"), ("WK_C", "removed"), ("WK_UNIT", "1")]);
        let mut files = EnvFiles::unapplied(vec![path.clone()], &[]).into_applied();
        fs::write(&path, "WK_A=same\nWK_B=new\nWK_D=added\nexport WK_E=1\n").unwrap();
        let problems = files.apply_changes(&mut env);
        let expected = [("WK_A", "wrapper"), ("WK_B", "new"), ("WK_D", "added"), ("WK_UNIT", "1")];
        assert_eq!(env.iter().collect::<Vec<_>>(), expected);
        assert_eq!(problems, [EnvFileProblem::InvalidName { path: path.clone(), name: "export WK_E".into() }]);
        assert_eq!(files.file_of("WK_D"), Some(path.as_path()));
    }

    #[test]
    fn unreadable_file_keeps_its_variables_and_a_missing_one_has_none() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("variables");
        fs::write(&path, "WK_A=1\n").unwrap();
        let mut env = Env::from_pairs([("WK_A", "1")]);
        let mut files = EnvFiles::unapplied(vec![path.clone()], &[]).into_applied();
        // Not even root can read a folder.
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(files.apply_changes(&mut env)[0].may_hide_a_setting());
        assert_eq!(env.get("WK_A"), Some("1"));
        let unchanged = EnvFiles::unapplied(vec![path.clone()], &[]).into_applied().apply_changes(&mut env);
        assert!(!unchanged[0].may_hide_a_setting());
        fs::remove_dir(&path).unwrap();
        assert_eq!(files.apply_changes(&mut env), []);
        assert_eq!(env.get("WK_A"), None);
    }
}
