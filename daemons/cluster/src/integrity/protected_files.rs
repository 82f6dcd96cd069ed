//! Finds the damage that the api and the plugin host have not repaired in their files (`wk-protected-files`).

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wk_protected_files::{DIRS, DamagedFile, State};

/// Time that the owner of a file gets for its repair.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Result of [`check`].
#[derive(Debug)]
pub(crate) struct CheckResult {
    pub(crate) damaged: Vec<DamagedFile>,
    /// Time that reading all files took.
    pub(crate) read_time: Duration,
}

/// Reads all protected files, and returns those that stay damaged for [`REPAIR_TIMEOUT`].
pub(crate) async fn check(data_dir: &Path) -> io::Result<CheckResult> {
    let started = Instant::now();
    let mut damaged = Vec::new();
    for dir in DIRS {
        let path = data_dir.join(dir.name);
        damaged.extend(spawn_blocking(move || dir.find_damage(&path)).await??);
    }
    let read_time = started.elapsed();
    while !damaged.is_empty() && started.elapsed() < read_time + REPAIR_TIMEOUT {
        sleep(REPAIR_POLL_INTERVAL).await;
        damaged = spawn_blocking(move || damaged.into_iter().filter(|file| !is_repaired(file)).collect()).await?;
    }
    Ok(CheckResult { damaged, read_time })
}

fn is_repaired(file: &DamagedFile) -> bool {
    wk_protected_files::inspect(&file.path).is_ok_and(|file| !matches!(file.state, State::Damaged(_)))
}
