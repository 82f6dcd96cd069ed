//! Records the newest completed backup in a small file, so that its age is known after a restart.
//!
//! Each node sends its record to the others as part of its state, and stores the newest one that it receives.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use wk_cluster_peer::PeerLinks;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_os::clock::{unix_ms_u64, until_next_tick};
use wk_os::file::{self, MODE_DEFAULT};
use wk_telemetry::{Damaged, IntGauge, OkOrReport as _, read_text_or_report};

/// Name of the file in the folder of this daemon. It contains the time and the size of the backup.
const FILE_NAME: &str = "backed-up";

#[derive(Debug)]
pub struct LastBackup {
    path: PathBuf,
    newest: Mutex<(u64, u64)>,
    /// Held while the file is written. `newest` is not, because a slow disk must not delay the state messages.
    write_lock: Mutex<()>,
    /// Metric with the time of the backup. Unit: s since 1970.
    time_gauge: IntGauge,
}

impl LastBackup {
    /// Reads the file. If this fails, it assumes that there is no backup.
    pub(crate) fn open(dir: &Path, time_gauge: IntGauge) -> Self {
        let path = dir.join(FILE_NAME);
        let parse = |number: &str| number.parse::<u64>().ok_or_report(Damaged::File, path.display());
        let newest = read_text_or_report(&path).and_then(|text| {
            let (created_at_ms, bytes) = text.trim().split_once(' ').unwrap_or_default();
            Some((parse(created_at_ms)?, parse(bytes)?))
        });
        let this =
            Self { path, newest: Mutex::new(newest.unwrap_or_default()), write_lock: Mutex::default(), time_gauge };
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
        let _writing = self.write_lock.lock();
        if !replaces(created_at_ms, self.newest().0, unix_ms_u64()) {
            return Ok(());
        }
        *self.newest.lock() = (created_at_ms, bytes);
        self.update_gauge();
        file::replace(&self.path, MODE_DEFAULT, format!("{created_at_ms} {bytes}\n"))
    }

    /// Records the backups that other nodes report. Never returns. Cancel-safe.
    pub(crate) async fn follow_peers(self: Arc<Self>, links: &PeerLinks) {
        loop {
            let states = links.peers().into_iter().filter_map(|peer| links.peer_status(peer.node).last_state);
            let reported = states.map(|state| (state.backup_ms, state.backup_bytes));
            if let Some((created_at_ms, bytes)) = newer_report(reported, self.newest().0, unix_ms_u64()) {
                let this = Arc::clone(&self);
                if let Ok(Err(err)) = spawn_blocking(move || this.record(created_at_ms, bytes)).await {
                    tracing::warn!(%err, "cannot store the time of the last backup");
                }
            }
            sleep(until_next_tick(PEER_STATE_INTERVAL)).await;
        }
    }

    fn update_gauge(&self) {
        self.time_gauge.set(i64::try_from(self.newest().0 / 1000).unwrap_or(0));
    }
}

/// Waits until the reachable nodes have received the current record, so that it survives the loss of this node.
pub(crate) async fn wait_until_shared(links: &PeerLinks) {
    let recorded_at = Instant::now();
    let acknowledged = async {
        while !links.is_acked_since(recorded_at) {
            sleep(PEER_STATE_INTERVAL / 5).await;
        }
    };
    // A timeout is no failure: every later state message has the record too.
    timeout(UNREACHABLE_AFTER, acknowledged).await.ok();
}

/// Whether a backup replaces the recorded one. A record from the future was made with a wrong clock, so any does.
fn replaces(created_at_ms: u64, recorded_ms: u64, now_ms: u64) -> bool {
    created_at_ms > recorded_ms || recorded_ms > now_ms
}

/// Chooses the report (time, size) that replaces the record. Times in the future are ignored, so that one wrong clock
/// cannot hide missing backups on all nodes.
fn newer_report(reported: impl Iterator<Item = (u64, u64)>, recorded_ms: u64, now_ms: u64) -> Option<(u64, u64)> {
    reported.filter(|(time_ms, _)| (1..=now_ms).contains(time_ms) && replaces(*time_ms, recorded_ms, now_ms)).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_report_of_the_past_replaces_the_record() {
        let choose = |times: &[u64], recorded_ms| newer_report(times.iter().map(|ms| (*ms, 7)), recorded_ms, 100);
        assert_eq!(choose(&[0, 60, 50, 900], 40), Some((60, 7)));
        assert_eq!(choose(&[60, 50, 900], 60), None);
        assert_eq!(choose(&[50], 900), Some((50, 7)), "this clock was ahead");
        assert_eq!(choose(&[0], 900), None, "a node of 0.4 reports no backup");
    }

    #[test]
    fn newest_backup_survives_restart_and_clock_reset() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            LastBackup::open(dir.path(), wk_telemetry::Metrics::new().gauge("wk_test_backup_seconds", "For a test."))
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
        std::fs::write(dir.path().join(FILE_NAME), "x y").unwrap();
        assert_eq!(open().newest(), (0, 0));
    }
}
