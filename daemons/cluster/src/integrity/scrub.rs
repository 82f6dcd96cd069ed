//! Reads all files of both databases at a limited rate: regularly in the background, and for `wkctl verify`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_os::clock::{millis, unix_ms_u64};
use wk_os::file::{self, MODE_DEFAULT};
use wk_proto::cluster::v1::{DamagedFile, VerifyProgress, VerifyResult};
use wk_store::{DataDb, RaftDb};
use wk_telemetry::{Damaged, IntGauge, OkOrReport as _, read_text_or_report};

use super::{DamageRecord, protected_files};
use crate::config::{Config, ScrubSettings};
use crate::limits::{SCRUB_RETRY_DELAY, SCRUB_SAVE_INTERVAL, VERIFY_BYTES_PER_S, VERIFY_PROGRESS_INTERVAL};
use crate::read_pool::{Priority, ReadPool};

/// Name of the file with the [`Schedule`], in the folder of this daemon.
const FILE_NAME: &str = "scrubbed";

/// Progress of the scrubs, which survives a restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Schedule {
    /// End of the last complete scrub. 0: there was none. Unit: ms since 1970.
    completed_ms: u64,
    /// Number of the last table file of the state that an unfinished scrub has read. 0: none is unfinished.
    last_table: u64,
}

impl Schedule {
    fn parse(text: &str) -> Result<Self, std::num::ParseIntError> {
        let (completed_ms, last_table) = text.trim().split_once(' ').unwrap_or_default();
        Ok(Self { completed_ms: completed_ms.parse()?, last_table: last_table.parse()? })
    }

    /// Whether a scrub should run. If the last one is in the future, the clock was wrong.
    fn is_due(self, now_ms: u64, interval: Duration) -> bool {
        self.last_table > 0 || now_ms.abs_diff(self.completed_ms) >= millis(interval)
    }
}

/// Bytes that were read, and bytes in all. Returning false cancels the scrub.
type OnProgress<'a> = &'a mut dyn FnMut(u64, u64) -> bool;

#[derive(Debug)]
pub struct Scrubber {
    state: DataDb,
    log: RaftDb,
    damage: Arc<DamageRecord>,
    data_dir: PathBuf,
    schedule_file: PathBuf,
    /// Metric with [`Schedule::completed_ms`]. Unit: s since 1970.
    time_gauge: IntGauge,
    /// Held during `wkctl verify`.
    verifying: Arc<Semaphore>,
}

impl Scrubber {
    pub(crate) fn new(
        config: &Config,
        (state, log): (DataDb, RaftDb),
        damage: Arc<DamageRecord>,
        time_gauge: IntGauge,
    ) -> Self {
        let schedule_file = config.dir.join(FILE_NAME);
        let verifying = Arc::new(Semaphore::new(1));
        let data_dir = config.backup_files.data_dir.clone();
        let this = Self { state, log, damage, data_dir, schedule_file, time_gauge, verifying };
        this.update_gauge(this.schedule());
        this
    }

    /// Scrubs at the configured interval. Runs until `stop`.
    pub(crate) async fn run(self: Arc<Self>, settings: ScrubSettings, stop: CancellationToken) {
        // A node that has just started has other work.
        let delay = settings.interval.min(SCRUB_RETRY_DELAY);
        while !delay.is_zero() && stop.run_until_cancelled(sleep(delay)).await.is_some() {
            if !self.schedule().is_due(unix_ms_u64(), settings.interval) {
                continue;
            }
            let this = Arc::clone(&self);
            let stop_scrub = stop.clone();
            let scrub =
                move || this.scrub(this.schedule(), settings.bytes_per_s, &mut |_, _| !stop_scrub.is_cancelled());
            match on_own_thread(scrub).await {
                Err(err) if !stop.is_cancelled() => tracing::error!(%err, "the scrub has failed, and will be repeated"),
                _ => {}
            }
        }
    }

    /// Starts a complete scrub for a caller. Returns its progress, and the future that does the work. That ends early
    /// when the caller is gone. `bytes_per_s`: 0 means the default rate.
    pub(crate) fn verify(
        self: Arc<Self>,
        bytes_per_s: u64,
        stop: CancellationToken,
    ) -> Result<(mpsc::Receiver<Result<VerifyProgress, Status>>, impl Future<Output = ()>), Status> {
        let permit = Arc::clone(&self.verifying).try_acquire_owned();
        let permit = permit.map_err(|_| Status::resource_exhausted("another `wkctl verify` is running"))?;
        let bytes_per_s = if bytes_per_s == 0 { VERIFY_BYTES_PER_S } else { bytes_per_s };
        let (progress_tx, progress_rx) = mpsc::channel(1);
        let result_tx = progress_tx.clone();
        let stop_scrub = stop.clone();
        let this = Arc::clone(&self);
        let scrub = move || {
            let mut reported_at = None::<Instant>;
            let mut total = 0;
            let files = self.scrub(Schedule { last_table: 0, ..self.schedule() }, bytes_per_s, &mut |done, all| {
                total = all;
                if reported_at.is_none_or(|at| at.elapsed() >= VERIFY_PROGRESS_INTERVAL) {
                    reported_at = Some(Instant::now());
                    // The error is ignored: a slow caller misses this update.
                    drop(progress_tx.try_send(Ok(VerifyProgress { done_bytes: done, total_bytes: all, result: None })));
                }
                !progress_tx.is_closed() && !stop_scrub.is_cancelled()
            })?;
            Ok(VerifyProgress { done_bytes: total, total_bytes: total, result: Some(self.result(files)) })
        };
        let work = async move {
            let check_all = async {
                this.check_protected_files().await?;
                on_own_thread(scrub).await
            };
            let result = check_all.await.map_err(|err| Status::aborted(err.to_string()));
            drop(permit);
            stop.run_until_cancelled(result_tx.send(result)).await;
        };
        Ok((progress_rx, work))
    }

    fn result(&self, files: u64) -> VerifyResult {
        let (damaged, remedy) = self.damage.report();
        VerifyResult {
            files,
            remedy: if damaged.is_empty() { String::new() } else { remedy.text },
            damaged: damaged
                .into_iter()
                .map(|(path, cause)| DamagedFile { path: path.display().to_string(), cause })
                .collect(),
        }
    }

    /// Keeps the list of damaged protected files up to date. Never returns.
    pub(crate) async fn watch_protected_files(self: Arc<Self>) {
        loop {
            let checked = self.check_protected_files().await;
            let checked = checked.inspect_err(|err| tracing::warn!(%err, "files of other daemons cannot be checked"));
            sleep(checked.map_or(SCRUB_RETRY_DELAY, wk_protected_files::check_interval)).await;
        }
    }

    /// Returns the time that reading the files took.
    async fn check_protected_files(&self) -> io::Result<Duration> {
        let result = protected_files::check(&self.data_dir).await?;
        self.damage.set_protected_files(result.damaged);
        Ok(result.read_time)
    }

    /// Reads the files that `schedule` has not covered, and returns their number. The databases record the damage.
    /// Blocking.
    fn scrub(&self, mut schedule: Schedule, bytes_per_s: u64, on_progress: OnProgress<'_>) -> io::Result<u64> {
        let mut files = Vec::new();
        for (database, is_state) in [(self.state.files(), true), (self.log.files(), false)] {
            for (path, bytes) in database.list()? {
                let number = if is_state { table_number(&path) } else { None };
                files.push((database, (number, path, bytes)));
            }
        }
        files.retain(|(_, (number, ..))| number.is_none_or(|number| number > schedule.last_table));
        files.sort_by_key(|(_, (number, ..))| number.unwrap_or(u64::MAX));
        let total_bytes = files.iter().map(|(_, (.., bytes))| bytes).sum();
        let mut limiter = RateLimiter::new(bytes_per_s);
        let mut saved_at = Instant::now();
        let mut done_bytes = 0;
        for (database, (number, path, file_bytes)) in &files {
            let mut read_bytes = 0;
            let mut throttle = |bytes| {
                read_bytes += bytes;
                limiter.wait(bytes, || on_progress(done_bytes + read_bytes.min(*file_bytes), total_bytes))
            };
            let checked = database.verify(path, &mut throttle);
            checked.map_err(|err| io::Error::new(err.kind(), format!("check {}: {err}", path.display())))?;
            done_bytes += file_bytes;
            if let Some(number) = *number
                && saved_at.elapsed() >= SCRUB_SAVE_INTERVAL
            {
                (schedule.last_table, saved_at) = (number, Instant::now());
                self.save(schedule);
            }
        }
        self.save(Schedule { completed_ms: unix_ms_u64(), last_table: 0 });
        let damaged = self.damage.list().len();
        tracing::info!(files = files.len(), bytes = total_bytes, damaged, "a scrub is complete");
        Ok(files.len() as u64)
    }

    fn schedule(&self) -> Schedule {
        let Some(text) = read_text_or_report(&self.schedule_file) else { return Schedule::default() };
        Schedule::parse(&text).ok_or_report(Damaged::File, self.schedule_file.display()).unwrap_or_default()
    }

    fn save(&self, schedule: Schedule) {
        self.update_gauge(schedule);
        let text = format!("{} {}\n", schedule.completed_ms, schedule.last_table);
        if let Err(err) = file::replace(&self.schedule_file, MODE_DEFAULT, text) {
            tracing::warn!(%err, "the progress of the scrub is not saved");
        }
    }

    fn update_gauge(&self, schedule: Schedule) {
        self.time_gauge.set(i64::try_from(schedule.completed_ms / 1000).unwrap_or(0));
    }
}

fn table_number(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_suffix(".sst")?.parse().ok()
}

/// Runs blocking work at low priority.
async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    ReadPool::start(1, Priority::Low)?.read(move || Ok(work())).await.map_err(io::Error::other)?
}

/// Spaces reads evenly. Time that was lost is not made up for, because a burst would delay the syncs of the log.
struct RateLimiter {
    bytes_per_s: u64,
    previous_read: Instant,
}

impl RateLimiter {
    fn new(bytes_per_s: u64) -> Self {
        Self { bytes_per_s: bytes_per_s.max(1), previous_read: Instant::now() }
    }

    /// Waits until the next read after one of `bytes` is due. Fails when `may_continue` returns false.
    fn wait(&mut self, bytes: u64, mut may_continue: impl FnMut() -> bool) -> io::Result<()> {
        let due = self.previous_read + Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_s);
        while may_continue() {
            let Some(remaining) = due.checked_duration_since(Instant::now()) else {
                self.previous_read = Instant::now();
                return Ok(());
            };
            std::thread::park_timeout(remaining.min(VERIFY_PROGRESS_INTERVAL));
        }
        Err(io::Error::other("the node is stopping"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_due_after_the_interval_or_an_interruption() {
        let is_due = |text, now_ms| Schedule::parse(text).unwrap().is_due(now_ms, Duration::from_secs(7));
        assert_eq!([56_999, 57_000].map(|now_ms| is_due("50000 0\n", now_ms)), [false, true]);
        assert!(is_due("50000 12\n", 50_001), "it continues after table 12");
        assert!(is_due("90000 0\n", 50_000), "the clock was ahead");
        assert!(Schedule::default().is_due(unix_ms_u64(), Duration::from_secs(7)));
    }
}
