//! Opens the node, and reports progress if that takes long: after a restore, or while other nodes are missing.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use wk_lifecycle::Context;

use super::restored::{self, RestoreError};
use crate::config::Config;
use crate::engine::OpenError;

/// Time that a start waits while the clock is earlier than the restored backup. NTP may correct the clock once the network is up. The wait also keeps
/// the unit below systemd's limit of 30 starts per minute.
const CLOCK_PATIENCE: Duration = Duration::from_secs(10);
/// Interval at which the clock is checked.
const CLOCK_EVERY: Duration = Duration::from_secs(1);
/// Interval at which systemd is told that the first start after a restore is still running.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Interval at which a start that waits for other nodes checks whether it was asked to stop.
const LEAVE_EVERY: Duration = Duration::from_millis(100);

/// Reason why the start waits for other nodes, if it does.
#[derive(Debug)]
pub(crate) struct Waiting {
    context: Context,
    /// Empty: the start does not wait.
    why: RefCell<String>,
}

impl Waiting {
    pub(crate) fn new(context: &Context) -> Self {
        Self { context: context.clone(), why: RefCell::default() }
    }

    /// Tells operators why the start waits. Empty: it no longer waits.
    pub(crate) fn tell(&self, why: String) {
        if !why.is_empty() && *self.why.borrow() != why {
            tracing::warn!(why, "the start waits for other nodes");
        }
        self.context.waits_for(&why);
        self.why.replace(why);
    }

    /// Completes when the process is asked to stop and the start waits for other nodes.
    async fn left(&self) {
        self.context.shutdown_token().cancelled().await;
        while self.why.borrow().is_empty() {
            sleep(LEAVE_EVERY).await;
        }
    }
}

/// Opens the node. The first start after a restore may take long, so its progress is reported.
pub(crate) async fn open<T, F>(context: &Context, config: &Config, waiting: &Waiting, open: impl Fn() -> F) -> Result<T, OpenError>
where
    F: Future<Output = Result<T, OpenError>>,
{
    let (stop, tell) = (context.shutdown_token(), |why: &str| context.starts_longer(why));
    let (mut opening, mut left) = (pin!(clocked(open, &stop, tell)), pin!(waiting.left()));
    loop {
        // Cancel-safe: the first two futures are kept and polled again, the third only sleeps.
        tokio::select! {
            opened = &mut opening => return opened,
            () = &mut left => return Err(OpenError::Left),
            () = sleep(TELL_EVERY), if restored::is_due(config) => {
                context.starts_longer("takes a restored backup over; a damaged one is repaired, which reads all of it");
            }
        }
    }
}

/// Opens the node, and retries for at most [`CLOCK_PATIENCE`] while the clock is earlier than the restored backup.
async fn clocked<T, F>(open: impl Fn() -> F, stop: &CancellationToken, tell: impl Fn(&str)) -> Result<T, OpenError>
where
    F: Future<Output = Result<T, OpenError>>,
{
    let until = Instant::now() + CLOCK_PATIENCE;
    loop {
        let opened = open().await;
        let Err(error @ OpenError::Restore(RestoreError::Clock { .. })) = opened else { return opened };
        tell(&error.to_string());
        if Instant::now() >= until || stop.run_until_cancelled(sleep(CLOCK_EVERY)).await.is_none() {
            return Err(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_start_waits_for_the_clock_and_says_so() {
        let tries = &Cell::new(0);
        let told = &RefCell::new(Vec::new());
        let stop = &CancellationToken::new();
        let right_after = |count| {
            tries.set(0);
            let open = move || {
                tries.set(tries.get() + 1);
                let behind = || RestoreError::Clock { now: "noon".into(), moment: "one".into() };
                std::future::ready(if tries.get() < count { Err(behind().into()) } else { Ok(tries.get()) })
            };
            clocked(open, stop, move |why: &str| told.borrow_mut().push(why.to_owned()))
        };
        assert_eq!(right_after(4).await.ok(), Some(4));
        assert_eq!(*told.borrow(), ["the clock says noon, but the backup that was restored is of one: set the clock"; 3]);
        let begun = Instant::now();
        assert!(matches!(right_after(u32::MAX).await, Err(OpenError::Restore(RestoreError::Clock { .. }))));
        assert!(begun.elapsed() * 30 > Duration::from_secs(60), "systemd gives up after 30 starts a minute");
        stop.cancel();
        assert!(right_after(u32::MAX).await.is_err() && tries.get() == 1);
    }
}
