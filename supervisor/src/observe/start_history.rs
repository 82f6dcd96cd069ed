//! Stores the times of the last full starts, from which dry runs estimate the next one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use wk_os::file;

use crate::limits::START_HISTORY_MAX;
use crate::process_table::timing::StartTiming;

/// Recorded starts, and their file.
#[derive(Debug)]
pub struct StartHistory {
    path: PathBuf,
    /// Latest first.
    timings: Arc<Vec<StartTiming>>,
}

impl StartHistory {
    #[must_use]
    pub fn open(path: PathBuf) -> Self {
        Self { timings: load(&path).into(), path }
    }

    /// All starts, latest first.
    #[must_use]
    pub fn timings(&self) -> &Arc<Vec<StartTiming>> {
        &self.timings
    }

    /// Adds a start and forgets the oldest one.
    pub fn add(&mut self, start_timing: StartTiming) {
        let timings: Vec<_> =
            std::iter::once(start_timing).chain(self.timings.iter().cloned()).take(START_HISTORY_MAX).collect();
        if let Err(err) = save(&self.path, &timings) {
            tracing::warn!(%err, "start times not saved");
        }
        self.timings = timings.into();
    }
}

/// Recorded starts, latest first. Empty if the file is missing or has another format.
pub fn load(path: &Path) -> Vec<StartTiming> {
    let mut starts: Vec<StartTiming> = crate::state_file::read(path).unwrap_or_default();
    starts.truncate(START_HISTORY_MAX);
    starts
}

/// Replaces the file. It is synced, because the estimates are needed after a reboot too.
fn save(path: &Path, starts: &[StartTiming]) -> io::Result<()> {
    file::replace(path, 0o644, serde_json::to_vec(starts)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn load_truncates_history_and_ignores_corrupt_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("starts.json");
        assert!(load(&path).is_empty());
        let starts: Vec<StartTiming> =
            (0..9).map(|n| StartTiming { rows: Vec::new(), total: Duration::from_millis(n), overhead: None }).collect();
        save(&path, &starts).unwrap();
        assert_eq!(load(&path), starts[..START_HISTORY_MAX]);
        std::fs::write(&path, "[{").unwrap();
        assert!(load(&path).is_empty());
    }
}
