//! Saved state of a run, for the next process: `<data>/api/import/run`. Only the system user that runs the node can
//! read this file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use wk_business::infra::state_file;
use wk_proto::api::v1::ImportState;

use super::metadata_log::LogPositions;

/// State of a run.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Checkpoint {
    /// Address of the old server.
    pub(super) address: String,
    /// Token for the old server. It is deleted when the run has ended.
    pub(super) token: String,
    /// Channels stay closed for writing.
    pub(super) hold: bool,
    /// Maximum number of parallel requests.
    #[serde(rename = "parallel")]
    pub(super) concurrency: usize,
    /// Nodes of the old cluster.
    pub(super) nodes: Vec<u64>,
    /// Number of finished steps.
    #[serde(rename = "parts")]
    pub(super) steps_done: usize,
    /// Position in the next step: entries created at or after this time are finished. Unit: ns since 1970; 0: the step
    /// has not begun.
    #[serde(rename = "created_at")]
    pub(super) cursor_created_at: i64,
    /// Number of messages that are missing here.
    #[serde(rename = "missing")]
    pub(super) missing_messages: u64,
    /// Positions of the old server's logs when the last complete run began.
    #[serde(rename = "marks")]
    pub(super) synced_positions: LogPositions,
    /// Positions of the old server's logs when this run began.
    #[serde(rename = "next")]
    pub(super) start_positions: LogPositions,
    /// The old server has refused a request. An incremental run would not request that data again, so the next run
    /// compares everything.
    #[serde(rename = "refused")]
    pub(super) had_refusal: bool,
    /// A run was completed, so users may have moved to this server.
    #[serde(rename = "whole")]
    pub(super) has_completed_run: bool,
    /// Streams that had not ended: channel, type and sequence. They are read again.
    #[serde(rename = "open")]
    pub(super) open_streams: Vec<(String, u8, u64)>,
    /// Progress for the operator.
    pub(super) state: ImportState,
}

impl Checkpoint {
    /// Keeps only the data of a finished run that the next run needs.
    pub(super) fn into_next_run(self) -> Self {
        Self {
            synced_positions: self.synced_positions,
            open_streams: self.open_streams,
            has_completed_run: self.has_completed_run,
            ..Self::default()
        }
    }
}

/// The folder of the import.
#[derive(Debug, Clone)]
pub(super) struct ImportDir(PathBuf);

impl ImportDir {
    /// Folder of the import in the data folder of a node.
    pub(super) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("api").join("import"))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)
    }

    /// Reads the last run, if there was one.
    pub(super) fn read(&self) -> Option<Checkpoint> {
        state_file::read(&self.0.join("run"))
    }

    /// Replaces the saved run.
    pub(super) fn write(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        state_file::write(&self.0.join("run"), checkpoint)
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
    fn checkpoint_round_trips_and_is_private_and_lockable() {
        let temp = tempfile::tempdir().unwrap();
        let dir = ImportDir::new(temp.path());
        dir.create().unwrap();
        assert!(dir.read().is_none());
        let state = ImportState { run: 7, ..ImportState::default() };
        dir.write(&Checkpoint { token: "secret".to_owned(), steps_done: 3, state, ..Checkpoint::default() }).unwrap();
        let checkpoint = dir.read().unwrap();
        assert_eq!((&*checkpoint.token, checkpoint.steps_done, checkpoint.state.run), ("secret", 3, 7));
        assert_eq!(fs::metadata(dir.path().join("run")).unwrap().permissions().mode() & 0o777, 0o600);
        let lock = dir.lock().unwrap();
        assert!(lock.is_some());
        assert!(dir.lock().unwrap().is_none());
        drop(lock);
        assert!(dir.lock().unwrap().is_some());
    }
}
