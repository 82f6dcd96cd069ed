//! Waits for the locks of a repository, and removes those of killed processes.

use std::time::{Duration, Instant};

use chrono::DateTime;
use serde_json::Value;
use tokio::time::sleep;
use wk_os::clock::unix_ms_u64;
use wk_types::Exit;

use super::process;
use crate::backup::progress::warn;
use crate::failure::Failure;

/// A lock of this age is stale, because restic renews its locks every five minutes. Source: restic. Unit: ms.
const STALE_AFTER_MS: u64 = 30 * 60_000;
/// Longest wait for a lock. That of a killed process becomes stale within it.
const WAIT_MAX: Duration = Duration::from_secs(3_600);
/// The pause between two attempts doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(120);
/// Timeout of a command that reads or removes locks.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

/// Wait of one step for the lock.
#[derive(Debug)]
pub(crate) struct LockWait {
    deadline: Instant,
    pause: Duration,
}

impl LockWait {
    pub(crate) fn new() -> Self {
        Self { deadline: Instant::now() + WAIT_MAX, pause: PAUSE_MIN }
    }

    /// Like [`process::run`], but repeats the command while the repository is locked.
    pub(super) async fn run(&mut self, args: &[&str], limit: Duration) -> Result<String, Failure> {
        loop {
            match process::run(args, limit).await {
                Ok(output) => return Ok(output),
                Err(failure) => self.pause_after(failure).await?,
            }
        }
    }

    /// Pauses before the next attempt. Returns the failure if its cause is no lock, or if the time is up.
    pub(super) async fn pause_after(&mut self, failure: Failure) -> Result<(), Failure> {
        if failure.code != Exit::Temporary.code() || Instant::now() >= self.deadline {
            return Err(failure);
        }
        if has_only_stale_locks().await? {
            warn("removing the stale locks of the repository");
            process::run(&["unlock"], COMMAND_TIMEOUT).await?;
        } else {
            warn("waiting for the lock; a lock left by a killed restic is removed after 30 minutes");
        }
        sleep(self.pause).await;
        self.pause = PAUSE_MAX.min(self.pause * 2);
        Ok(())
    }
}

/// Runs a command with a wait of its own.
pub(super) async fn run_when_unlocked(args: &[&str], limit: Duration) -> Result<String, Failure> {
    LockWait::new().run(args, limit).await
}

/// `restic unlock` also removes a new lock with this host name if it cannot signal the process. But that may belong to
/// another user, or to a pod of the same name, and a prune would then delete its data. So only the age counts here.
async fn has_only_stale_locks() -> Result<bool, Failure> {
    let ids = process::run(&["list", "locks", "--no-lock"], COMMAND_TIMEOUT).await?;
    for id in ids.lines() {
        // The command fails if the lock was renewed meanwhile.
        let lock = process::run(&["cat", "lock", id, "--no-lock"], COMMAND_TIMEOUT).await.unwrap_or_default();
        if lock_time_ms(&lock).is_none_or(|time_ms| unix_ms_u64().saturating_sub(time_ms) <= STALE_AFTER_MS) {
            return Ok(false);
        }
    }
    Ok(!ids.is_empty())
}

fn lock_time_ms(lock: &str) -> Option<u64> {
    let lock: Value = serde_json::from_str(lock).ok()?;
    DateTime::parse_from_rfc3339(lock.get("time")?.as_str()?).ok()?.timestamp_millis().try_into().ok()
}
