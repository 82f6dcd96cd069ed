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

/// Like [`process::run`], but repeats the command while the repository is locked.
pub(super) async fn run_when_unlocked(args: &[&str], limit: Duration) -> Result<String, Failure> {
    let deadline = Instant::now() + WAIT_MAX;
    let mut pause = PAUSE_MIN;
    loop {
        match process::run(args, limit).await {
            Err(failure) if failure.code == Exit::Temporary.code() && Instant::now() < deadline => {}
            result => return result,
        }
        if has_only_stale_locks().await? {
            warn("removing the stale locks of the repository");
            process::run(&["unlock"], COMMAND_TIMEOUT).await?;
        } else {
            warn("waiting for the lock; a lock left by a killed restic is removed after 30 minutes");
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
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
