//! Limits the size of logs while daemons write to them. A log over the limit is renamed to `<name>.log.1`, and its
//! writer gets a new file ([`super::recreate`]). Until the writer has switched, it writes to the old file, so no line
//! is lost.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{MissedTickBehavior, interval};
use wk_types::InstanceName;

use super::recreate::{DirWatcher, LogWriter, is_log_moved, recreate_log};
use crate::limits::LOG_CHECK_INTERVAL;
use crate::metrics::Counters;
use crate::os::blocking::run_blocking;

/// Longest wait for a writer to switch to its new file. A process that hangs switches later.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the logs of a folder below `bytes_max` bytes, and restores logs that were moved away. Never returns.
pub async fn maintain(dir: PathBuf, bytes_max: u64, counters: Arc<Counters>, writers: impl Fn() -> Vec<LogWriter>) {
    let mut ticker = interval(LOG_CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut rotate_warned = BTreeSet::new();
    let mut recreate_warned = BTreeSet::new();
    let watcher = DirWatcher::watch(&dir);
    loop {
        // Both branches are cancel-safe.
        let is_size_check_due = tokio::select! {
            _ = ticker.tick() => true,
            () = watcher.changed() => false,
        };
        for writer in writers().into_iter().filter(is_log_moved) {
            let owned = writer.clone();
            if let Err(err) = run_blocking(move || recreate_log(&owned)).await
                && recreate_warned.insert((writer.path.clone(), writer.pid))
            {
                tracing::warn!(%err, path = %writer.path.display(),
                    "log was moved away, its new lines are lost until the next start of its daemon");
            }
        }
        watcher.rewatch();
        for path in if is_size_check_due { oversized_logs(&dir, bytes_max) } else { Vec::new() } {
            let owned = path.clone();
            let writer = writers().into_iter().find(|writer| writer.path == path);
            match run_blocking(move || rotate(&owned, bytes_max, writer.as_ref())).await {
                Ok(()) => {
                    counters.log_rotations.inc();
                    rotate_warned.remove(&path);
                }
                // Warn only once, because the warning itself is written to a log.
                Err(err) if rotate_warned.insert(path.clone()) => {
                    tracing::warn!(%err, path = %path.display(), "log not rotated")
                }
                Err(_) => {}
            }
        }
    }
}

/// Logs of the daemons and the supervisor that are over the limit.
fn oversized_logs(dir: &Path, bytes_max: u64) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|e| e.path());
    paths
        .filter(|path| is_node_log(path))
        .filter(|path| fs::metadata(path).is_ok_and(|m| m.is_file() && m.len() > bytes_max))
        .collect()
}

fn is_node_log(path: &Path) -> bool {
    let name = path.file_name().and_then(|n| n.to_str()?.strip_suffix(".log"));
    name.is_some_and(|name| name == "supervisor" || name.parse::<InstanceName>().is_ok())
}

/// Moves the last `bytes_max` bytes of a log to `<name>.log.1` and replaces an older one. `writer`: the process that
/// writes to the log, if any.
fn rotate(path: &Path, bytes_max: u64, writer: Option<&LogWriter>) -> io::Result<()> {
    let old = with_suffix(path, ".1");
    let moved = with_suffix(path, ".1.new");
    fs::rename(path, &moved)?;
    if let Some(writer) = writer {
        recreate_log(writer)?;
        let deadline = Instant::now() + SWITCH_TIMEOUT;
        while is_log_moved(writer) && Instant::now() < deadline {
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }
    // If there is no disk space for a copy, the old log keeps its full size.
    if fs::metadata(&moved)?.len() > bytes_max && copy_tail(&moved, &old, bytes_max).is_ok() {
        fs::remove_file(&moved)
    } else {
        fs::rename(&moved, &old)
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    text.into()
}

/// Copies the last `bytes_max` bytes of a log.
fn copy_tail(from: &Path, to: &Path, bytes_max: u64) -> io::Result<()> {
    let mut log = File::open(from)?;
    let meta = log.metadata()?;
    log.seek(SeekFrom::Start(meta.len().saturating_sub(bytes_max)))?;
    let mut copy = File::create(to)?;
    copy.set_permissions(meta.permissions())?;
    io::copy(&mut log, &mut copy).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_only_oversized_logs_and_caps_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path_for = |name: &str| dir.path().join(name);
        for (name, bytes) in [
            ("api@0.log", 99_999),
            ("gateway@0.log", 10),
            ("supervisor.log", 60_000),
            ("events.jsonl", 99_999),
            ("api@0.log.1", 99_999),
        ] {
            fs::write(path_for(name), "a".repeat(bytes) + "\n").unwrap();
        }
        let mut found = oversized_logs(dir.path(), 50_000);
        found.sort();
        assert_eq!(found, [path_for("api@0.log"), path_for("supervisor.log")]);
        rotate(&found[0], 50_000, None).unwrap();
        assert_eq!(fs::read_to_string(path_for("api@0.log.1")).unwrap(), "a".repeat(49_999) + "\n", "its end");
        rotate(&found[1], 70_000, None).unwrap();
        assert_eq!(fs::metadata(path_for("supervisor.log.1")).unwrap().len(), 60_001);
        assert!(oversized_logs(dir.path(), 50_000).is_empty());
        assert!(!path_for("api@0.log.1.new").exists());
    }
}
