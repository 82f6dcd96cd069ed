//! Saved state of a run, for the next process: `<data>/api/import/run`. Only the system user that runs the node can read this file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_business::saved;
use wk_proto::api::v1::ImportState;

use super::changes::Marks;

/// State of a run.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    /// Address of the old server.
    pub(super) address: String,
    /// Token for the old server. It is deleted when the run has ended.
    pub(super) token: String,
    /// Channels stay closed for writing.
    pub(super) hold: bool,
    /// Maximum number of parallel requests.
    pub(super) parallel: usize,
    /// Nodes of the old cluster.
    pub(super) nodes: Vec<u64>,
    /// Number of finished parts.
    pub(super) parts: usize,
    /// Position in the next part: entries created at or after this time are finished. Unit: ns since 1970; 0: the part has not begun.
    pub(super) created_at: i64,
    /// Number of messages that are missing here.
    pub(super) missing: u64,
    /// Positions of the old server's logs when the last complete run began.
    pub(super) marks: Marks,
    /// Positions of the old server's logs when this run began.
    pub(super) next: Marks,
    /// The old server has refused a request. An incremental run would not request that data again, so the next run compares everything.
    pub(super) refused: bool,
    /// A run was completed, so users may have moved to this server.
    pub(super) whole: bool,
    /// Streams that had not ended: channel, type and sequence. They are read again.
    pub(super) open: Vec<(String, u8, u64)>,
    /// Progress for the operator.
    pub(super) state: ImportState,
}

impl Saved {
    /// Keeps only the data of a finished run that the next run needs.
    pub(super) fn ended(self) -> Self {
        Self { marks: self.marks, open: self.open, whole: self.whole, ..Self::default() }
    }
}

/// The folder of the import.
#[derive(Debug, Clone)]
pub(super) struct Folder(PathBuf);

impl Folder {
    /// Folder of the import in the data folder of a node.
    pub(super) fn of(data: &Path) -> Self {
        Self(data.join("api").join("import"))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn make(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)
    }

    /// Reads the last run, if there was one.
    pub(super) fn read(&self) -> Option<Saved> {
        saved::read(&self.0.join("run"))
    }

    /// Replaces the saved run.
    pub(super) fn write(&self, run: &Saved) -> io::Result<()> {
        saved::write(&self.0.join("run"), run)
    }

    /// Locks the folder. `None`: a process that is being replaced still uses it.
    pub(super) fn lock(&self) -> io::Result<Option<File>> {
        let file = OpenOptions::new().create(true).write(true).truncate(false).mode(0o600).open(self.0.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(err)) => Err(err),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_next_process_goes_on_and_strangers_read_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::of(dir.path());
        folder.make().unwrap();
        assert!(folder.read().is_none());
        let state = ImportState { run: 7, ..ImportState::default() };
        folder.write(&Saved { token: "secret".to_owned(), parts: 3, state, ..Saved::default() }).unwrap();
        let saved = folder.read().unwrap();
        assert_eq!((&*saved.token, saved.parts, saved.state.run), ("secret", 3, 7));
        assert_eq!(fs::metadata(folder.path().join("run")).unwrap().permissions().mode() & 0o777, 0o600);
        let held = folder.lock().unwrap();
        assert!(held.is_some() && folder.lock().unwrap().is_none());
        drop(held);
        assert!(folder.lock().unwrap().is_some());
    }
}
