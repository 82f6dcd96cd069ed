//! Stores the [`ExpiryClock`], so that the next process notices a clock that was changed meanwhile.

use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;
use wk_cluster_state::messages::rows::ChannelRow;
use wk_os::file::{self, MODE_DEFAULT};
use wk_store::{Cf, DataDb, Direction, StoreError};
use wk_telemetry::{Damaged, OkOrReport as _, read_text_or_report};

use super::clock::{ClockReading, ExpiryClock};

/// Name of the file in the folder of this daemon. It contains JSON.
const FILE_NAME: &str = "expiry-clock";

#[derive(Debug, Clone)]
pub(super) struct ClockFile(PathBuf);

impl ClockFile {
    pub(super) fn new(dir: &Path) -> Self {
        Self(dir.join(FILE_NAME))
    }

    /// Reads the clock. Without a valid file, the time is confirmed up to the newest message that was stored before
    /// this process `started`. Blocking.
    pub(super) fn load(&self, db: &DataDb, started: ClockReading) -> Result<ExpiryClock, StoreError> {
        if let Some(text) = read_text_or_report(&self.0)
            && let Some(clock) = serde_json::from_str(&text).ok_or_report(Damaged::File, self.0.display())
        {
            return Ok(clock);
        }
        let mut newest_ms = None;
        let mut outcome = Ok(());
        db.without_cache_fill().scan(Cf::Chan, &[], &[u8::MAX; 3], Direction::Forward, |_, value| {
            outcome = ChannelRow::decode(value).map(|row| {
                let times_ms = [i64::from(row.first_time_s) * 1000, row.last_time_ms];
                newest_ms = times_ms
                    .into_iter()
                    .filter(|time_ms| (1..started.unix_ms).contains(time_ms))
                    .chain(newest_ms)
                    .max();
            });
            outcome.is_ok()
        })?;
        outcome?;
        Ok(ExpiryClock::new(newest_ms.map_or(started, |unix_ms| ClockReading { unix_ms, ..ClockReading::default() })))
    }

    /// A failure is only logged, because an outdated file can only delay deletions.
    pub(super) async fn save(&self, clock: ExpiryClock) {
        let path = self.0.clone();
        let write = move || file::replace(&path, MODE_DEFAULT, serde_json::to_vec(&clock)?);
        if let Ok(Err(err)) = spawn_blocking(write).await {
            tracing::warn!(%err, path = %self.0.display(), "cannot update the clock for expiring messages");
        }
    }
}
