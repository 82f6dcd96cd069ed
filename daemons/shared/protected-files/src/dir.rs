//! The folders with protected files.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::checksum;
use crate::protected_file::{State, inspect};

/// Folder of a daemon, in the data folder.
#[derive(Debug, Clone, Copy)]
pub struct ProtectedDir {
    /// Name of the folder.
    pub name: &'static str,
    /// Whether the file with this relative path is protected.
    selects: fn(&str) -> bool,
    /// Prefixes of the paths in which such files are.
    subdirs: &'static [&'static str],
}

/// Operators, secrets, the audit log and erasures.
pub const API: ProtectedDir = ProtectedDir {
    name: "api",
    selects: |name| {
        matches!(name, "operators" | "password" | "jwt.secret" | "ledger" | "ledger.1")
            || (name.starts_with("erased/") && name.ends_with(".json"))
    },
    subdirs: &["", "erased/"],
};

/// Records of plugins, with their settings.
pub const PLUGIN_HOST: ProtectedDir = ProtectedDir {
    name: "plugin-host",
    selects: |name| !name.contains('/') && (name.ends_with(".json") || name.ends_with(".leaving")),
    subdirs: &[""],
};

/// All folders with protected files.
pub const DIRS: [ProtectedDir; 2] = [API, PLUGIN_HOST];

/// A protected file that is missing, or was not written like this.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedFile {
    /// Path of the file.
    pub path: PathBuf,
    /// Text for the operator.
    pub cause: &'static str,
}

impl ProtectedDir {
    /// Whether the file with this relative path is protected.
    pub fn protects(self, name: &str) -> bool {
        Path::new(name).components().all(is_visible) && (self.selects)(name)
    }

    /// Relative paths of the protected files in `dir`, including those of which only the checksum is left.
    ///
    /// # Errors
    /// A folder exists, and cannot be read.
    pub fn list(self, dir: &Path) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for subdir in self.subdirs {
            let entries = match fs::read_dir(dir.join(subdir)) {
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let Ok(name) = entry?.file_name().into_string() else { continue };
                names.insert(format!("{subdir}{}", checksum::covered_name(&name).unwrap_or(&name)));
            }
        }
        names.retain(|name| self.protects(name));
        Ok(names)
    }

    /// Reads all protected files in `dir`, and returns the damaged ones.
    ///
    /// # Errors
    /// A file cannot be read, for another reason than damage.
    pub fn find_damage(self, dir: &Path) -> io::Result<Vec<DamagedFile>> {
        let mut damaged = Vec::new();
        for name in self.list(dir)? {
            let path = dir.join(name);
            if let State::Damaged(cause) = inspect(&path)?.state {
                damaged.push(DamagedFile { path, cause });
            }
        }
        Ok(damaged)
    }
}

fn is_visible(part: Component<'_>) -> bool {
    matches!(part, Component::Normal(part) if !part.as_encoded_bytes().starts_with(b"."))
}

/// Pause after a check of all files that took this long. So the checks take at most 0.5 % of the time, unless there
/// are very many files.
pub fn check_interval(check_time: Duration) -> Duration {
    check_time.saturating_mul(200).clamp(Duration::from_secs(2), Duration::from_secs(600))
}
