//! Stores the start records of a user. They are in the home folder, because they must survive a reboot.

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use wk_config::Env;
use wk_os::file::{AtomicFile, MODE_PRIVATE, ignore_not_found};

use super::StartRecord;
use crate::limits::RECORDED_STARTS_MAX;

/// Starts that have succeeded.
const STARTS_FILE: &str = "last-start.json";
/// The last start that is still in progress, or has failed. It is never repeated, but leads to its node and its logs.
const ATTEMPT_FILE: &str = "last-attempt.json";

#[derive(Debug, Clone)]
pub struct RecordDir(PathBuf);

#[derive(Serialize, Deserialize)]
struct StartsFile {
    #[serde(flatten)]
    last: StartRecord,
    /// Last starts of nodes with other data, the latest first.
    #[serde(default)]
    earlier: Vec<StartRecord>,
}

impl RecordDir {
    /// `None`: this user has no home folder. Source: XDG Base Directory Specification.
    pub fn of_user(env: &Env) -> Option<Self> {
        let dir = |name| env.get(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let state_dir = dir("XDG_STATE_HOME").or_else(|| Some(dir("HOME")?.join(".local/state")))?;
        Some(Self(state_dir.join("wukongim")))
    }

    pub fn starts_path(&self) -> PathBuf {
        self.0.join(STARTS_FILE)
    }

    /// The last successful start of each node, the latest first.
    pub(crate) fn starts(&self) -> io::Result<Vec<StartRecord>> {
        let Some(StartsFile { last, mut earlier }) = read(&self.starts_path())? else { return Ok(Vec::new()) };
        earlier.insert(0, last);
        Ok(earlier)
    }

    /// Whether the node of this record was last started with the same options.
    pub fn has_same_options(&self, record: &StartRecord) -> bool {
        let starts = self.starts().unwrap_or_default();
        starts.iter().any(|start| start.data_dir == record.data_dir && start.paths == record.paths)
    }

    pub(crate) fn attempt(&self) -> Option<StartRecord> {
        read(&self.0.join(ATTEMPT_FILE)).ok().flatten()
    }

    /// # Errors
    /// The file cannot be written.
    pub fn record_attempt(&self, record: &StartRecord) -> io::Result<()> {
        if self.starts().is_ok_and(|starts| starts.contains(record)) {
            return Ok(());
        }
        write(&self.0.join(ATTEMPT_FILE), record)
    }

    /// Makes this the last start.
    ///
    /// # Errors
    /// The file cannot be written. The old one is then emptied, so that `wkctl start` does not start an earlier node.
    pub fn record_success(&self, record: &StartRecord) -> io::Result<()> {
        let path = self.starts_path();
        ensure_trusted(&path)?;
        // A damaged file is replaced.
        let mut earlier = self.starts().unwrap_or_default();
        if earlier.first() != Some(record) {
            earlier.retain(|start| start.data_dir != record.data_dir && start.data_dir.exists());
            earlier.truncate(RECORDED_STARTS_MAX - 1);
            // The caller reports the first error.
            write(&path, &StartsFile { last: record.clone(), earlier })
                .inspect_err(|_| drop(fs::File::create(&path)))?;
        }
        if self.attempt().as_ref() == Some(record) {
            ignore_not_found(fs::remove_file(self.0.join(ATTEMPT_FILE)))?;
        }
        Ok(())
    }
}

/// `None`: there is no such file.
fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let json = match fs::read(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    ensure_trusted(path)?;
    Ok(Some(serde_json::from_slice(&json)?))
}

fn write(path: &Path, content: &impl Serialize) -> io::Result<()> {
    ensure_trusted(path)?;
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    // Several supervisors may start at the same time.
    let file = AtomicFile::with_temp_path(path, path.with_extension(std::process::id().to_string()), MODE_PRIVATE)?;
    file.as_file().write_all(&serde_json::to_vec_pretty(content)?)?;
    file.commit()
}

/// Refuses for root a file that another user can change or replace, as in the home folder that `sudo -E` keeps. That
/// user could choose the configuration, and so the plugins, that root runs.
fn ensure_trusted(path: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    // In a user namespace, the folders of the real root have another owner.
    let system_owner = fs::metadata("/")?.uid();
    let resolved = path.ancestors().find_map(|ancestor| fs::canonicalize(ancestor).ok()).unwrap_or_default();
    for part in path.ancestors().chain(resolved.ancestors()) {
        let Ok(metadata) = part.symlink_metadata() else { continue };
        let write_bits = if metadata.gid() == 0 { 0o002 } else { 0o022 };
        let is_sticky = metadata.is_dir() && metadata.mode() & 0o1000 != 0;
        let is_shared = metadata.mode() & write_bits != 0 && !is_sticky && !metadata.is_symlink();
        if is_shared || ![0, system_owner].contains(&metadata.uid()) {
            let text = format!("root does not use it, because another user can write {}", part.display());
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::record;
    use super::*;

    #[test]
    fn reads_the_first_format() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(STARTS_FILE), include_str!("../../testdata/last-start/v1.json")).unwrap();
        let [record] = RecordDir(dir.path().into()).starts().unwrap().try_into().unwrap();
        assert_eq!(record.paths.to_args(), ["--config", "/srv/im/wukongim.yaml"]);
        assert_eq!(record.stored_variables().collect::<Vec<_>>(), [("WK_MODE", "release")]);
    }

    #[test]
    fn keeps_one_start_for_each_data_folder_and_no_attempt_among_them() {
        let temp = tempfile::tempdir().unwrap();
        let dir = RecordDir(temp.path().join("state"));
        let real = record(&format!("dataDir: {}", temp.path().display()), &[("WK_MANAGERTOKEN", "secret")]);
        let trial = record("dataDir: /", &[]);
        dir.record_success(&real).unwrap();
        dir.record_attempt(&trial).unwrap();
        assert_eq!(dir.starts().unwrap(), std::slice::from_ref(&real));
        dir.record_success(&trial).unwrap();
        assert_eq!(dir.attempt(), None);
        dir.record_success(&real).unwrap();
        assert_eq!(dir.starts().unwrap(), [real.clone(), trial]);
        // 0.6 reads the file as one record.
        assert_eq!(read(&dir.starts_path()).unwrap(), Some(real));
    }
}
