//! Records the newest completed backup in a small file, so that its age is known after a restart.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use wk_base::clock::unix_ms_u64;
use wk_base::file::{self, MODE_DEFAULT};
use wk_telemetry::{Damaged, IntGauge, OkOrReport as _, read_text_or_report};

/// Name of the file in the folder of this daemon. It contains the time and the size of the backup.
const FILE_NAME: &str = "backed-up";

#[derive(Debug)]
pub struct LastBackup {
    path: PathBuf,
    newest: Mutex<(u64, u64)>,
    /// Metric with the time of the backup. Unit: s since 1970.
    time_gauge: IntGauge,
}

impl LastBackup {
    /// Reads the file. If this fails, it assumes that there is no backup.
    pub(super) fn open(folder: &Path, time_gauge: IntGauge) -> Self {
        let path = folder.join(FILE_NAME);
        let parse = |number: &str| number.parse::<u64>().ok_or_report(Damaged::File, path.display());
        let newest = read_text_or_report(&path).and_then(|text| {
            let (created_at_ms, bytes) = text.trim().split_once(' ').unwrap_or_default();
            Some((parse(created_at_ms)?, parse(bytes)?))
        });
        let this = Self { path, newest: Mutex::new(newest.unwrap_or_default()), time_gauge };
        this.update_gauge();
        this
    }

    /// Time and size of the newest backup. Zeros: there is none. Unit: ms since 1970, bytes.
    #[must_use]
    pub fn newest(&self) -> (u64, u64) {
        *self.newest.lock()
    }

    /// Records a backup that its caller has stored, unless a newer one is known. Blocks until the record is on disk.
    ///
    /// # Errors
    /// The record could not be written, and is lost when the process ends.
    pub fn record(&self, created_at_ms: u64, bytes: u64) -> io::Result<()> {
        let mut newest = self.newest.lock();
        // If the recorded time is in the future, the clock was wrong. Then any new backup replaces the record.
        let now_ms = unix_ms_u64();
        if created_at_ms < newest.0 && newest.0 <= now_ms {
            return Ok(());
        }
        *newest = (created_at_ms, bytes);
        let written = file::replace(&self.path, MODE_DEFAULT, format!("{created_at_ms} {bytes}\n"));
        drop(newest);
        self.update_gauge();
        written
    }

    fn update_gauge(&self) {
        self.time_gauge.set(i64::try_from(self.newest().0 / 1000).unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_backup_survives_restart_and_clock_reset() {
        let folder = tempfile::tempdir().unwrap();
        let open = || {
            LastBackup::open(folder.path(), wk_telemetry::Metrics::new().gauge("wk_test_backup_seconds", "For a test."))
        };
        let last_backup = open();
        assert_eq!((last_backup.newest(), last_backup.time_gauge.get()), ((0, 0), 0));
        for (created_at_ms, bytes) in [(5_000, 7), (4_000, 9)] {
            last_backup.record(created_at_ms, bytes).unwrap();
        }
        for last_backup in [last_backup, open()] {
            assert_eq!((last_backup.newest(), last_backup.time_gauge.get()), ((5_000, 7), 5));
        }
        // The clock was ahead, and is right again.
        for (created_at_ms, bytes) in [(1 << 50, 8), (6_000, 9)] {
            open().record(created_at_ms, bytes).unwrap();
            assert_eq!(open().newest(), (created_at_ms, bytes));
        }
        std::fs::write(folder.path().join(FILE_NAME), "x y").unwrap();
        assert_eq!(open().newest(), (0, 0));
    }
}
