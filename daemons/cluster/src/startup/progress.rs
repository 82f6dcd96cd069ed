//! Opens the node, and reports progress if that takes long: after a restore, or while other nodes are missing.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wk_lifecycle::Context;

use super::engine::OpenError;
use super::restore::{self, RestoreError};
use crate::config::Config;

/// Time that a start waits while the clock is earlier than the restored backup. NTP may correct the clock once the
/// network is up. The wait also keeps the unit below systemd's limit of 30 starts per minute.
const CLOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the clock is checked.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which systemd is told that the first start after a restore is still running.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which a start that waits for other nodes checks whether it was asked to stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Reason why the start waits for other nodes or for its disk, if it does.
#[derive(Debug)]
pub(crate) struct WaitStatus {
    context: Context,
    /// Empty: the start does not wait.
    reason: RefCell<String>,
}

impl WaitStatus {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), reason: RefCell::default() }
    }

    /// Tells operators why the start waits. Empty: it no longer waits.
    pub(crate) fn set_reason(&self, reason: String) {
        debug_assert!(reason.is_empty() || reason.starts_with("waits"), "it must continue a sentence: {reason}");
        if !reason.is_empty() && *self.reason.borrow() != reason {
            tracing::warn!(reason, "startup is waiting");
        }
        self.context.set_waiting_for(&reason);
        self.reason.replace(reason);
    }

    /// Completes when the process is asked to stop and the start waits for other nodes.
    async fn wait_cancelled(&self) {
        self.context.shutdown_token().cancelled().await;
        while self.reason.borrow().is_empty() {
            sleep(STOP_POLL_INTERVAL).await;
        }
    }
}

/// Opens the node. The first start after a restore may take long, so its progress is reported.
pub(crate) async fn open<T, F>(
    context: &Context,
    config: &Config,
    wait_status: &WaitStatus,
    try_open: impl Fn() -> F,
) -> Result<T, OpenError>
where
    F: Future<Output = Result<T, OpenError>>,
{
    let stop = context.shutdown_token();
    let mut opening = pin!(open_with_clock_retry(try_open, &stop, |reason| context.extend_start_timeout(reason)));
    let mut cancelled = pin!(wait_status.wait_cancelled());
    loop {
        // Cancel-safe: the first two futures are kept and polled again, the third only sleeps.
        tokio::select! {
            result = &mut opening => return result,
            () = &mut cancelled => return Err(OpenError::Cancelled),
            () = sleep(PROGRESS_INTERVAL), if restore::is_pending(config) => {
                context.extend_start_timeout("opens a restored backup; a damaged one is repaired, which reads all of \
                    it");
            }
        }
    }
}

/// Opens the node, and retries for at most [`CLOCK_WAIT_TIMEOUT`] while the clock is earlier than the restored backup.
async fn open_with_clock_retry<T, F>(
    try_open: impl Fn() -> F,
    stop: &CancellationToken,
    report: impl Fn(&str),
) -> Result<T, OpenError>
where
    F: Future<Output = Result<T, OpenError>>,
{
    let deadline = Instant::now() + CLOCK_WAIT_TIMEOUT;
    loop {
        let result = try_open().await;
        let Err(error @ OpenError::Restore(RestoreError::ClockBehind { .. })) = result else { return result };
        report(&error.to_string());
        if Instant::now() >= deadline || stop.run_until_cancelled(sleep(CLOCK_POLL_INTERVAL)).await.is_none() {
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn startup_waits_for_the_clock_and_reports_it() {
        let attempts = &Cell::new(0);
        let reports = &RefCell::new(Vec::new());
        let stop = &CancellationToken::new();
        let succeed_on_attempt = |count| {
            attempts.set(0);
            let open = move || {
                attempts.set(attempts.get() + 1);
                let clock_error = || RestoreError::ClockBehind { now: "noon".into(), backup_time: "one".into() };
                std::future::ready(if attempts.get() < count { Err(clock_error().into()) } else { Ok(attempts.get()) })
            };
            open_with_clock_retry(open, stop, move |reason: &str| reports.borrow_mut().push(reason.to_owned()))
        };
        assert_eq!(succeed_on_attempt(4).await.ok(), Some(4));
        assert_eq!(
            *reports.borrow(),
            ["the clock says noon, but the backup that was restored was made at one: set the clock"; 3]
        );
        let started = Instant::now();
        assert!(matches!(
            succeed_on_attempt(u32::MAX).await,
            Err(OpenError::Restore(RestoreError::ClockBehind { .. }))
        ));
        assert!(started.elapsed() * 30 > Duration::from_secs(60), "systemd gives up after 30 starts a minute");
        stop.cancel();
        assert!(succeed_on_attempt(u32::MAX).await.is_err());
        assert_eq!(attempts.get(), 1);
    }
}
