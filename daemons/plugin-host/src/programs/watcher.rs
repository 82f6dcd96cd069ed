//! Watches the plugin folder. The kernel reports changes, but not for all file systems, so the folder is also read at
//! intervals.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::{read, retry_on_intr};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use wk_os::clock::unix_ms;
use wk_telemetry::LogRateLimiter;

use super::scanner::{ChangeDetector, FileChange, scan};
use crate::limits::{SCAN_INTERVAL_MAX, SCAN_INTERVAL_NO_INOTIFY, SCAN_INTERVAL_WRITING};

/// Small stack, because the thread only calls the kernel.
const THREAD_STACK_BYTES: usize = 64 << 10;

static SCAN_ERROR_LOG: LogRateLimiter = LogRateLimiter::every(Duration::from_secs(60));

/// Calls `on_change` for each existing program in `dir`. If `keep_watching` is true, it then keeps watching, and
/// calls `on_change` for every change.
pub(crate) async fn watch_dir(dir: &Path, keep_watching: bool, on_change: impl Fn(FileChange)) {
    let notify = spawn_inotify(dir)
        .inspect_err(|err| tracing::warn!(folder = %dir.display(), %err, "inotify failed: polling the folder"))
        .ok();
    let mut detector = ChangeDetector::default();
    loop {
        let path = dir.to_owned();
        // Read the folder on another thread, so that a slow disk does not delay heartbeats.
        let found = tokio::task::spawn_blocking(move || scan(&path)).await.map_err(io::Error::other);
        let is_being_written = match found.and_then(|found| found) {
            Ok(found) => {
                let (changes, is_being_written) = detector.diff(found, Instant::now(), unix_ms());
                changes.into_iter().for_each(&on_change);
                is_being_written
            }
            Err(err) => {
                if SCAN_ERROR_LOG.check().is_some() {
                    tracing::error!(folder = %dir.display(), %err, "the folder of plugins cannot be read");
                }
                false
            }
        };
        if is_being_written {
            // Poll instead of waiting for events, because a file that is being written causes events all the time.
            sleep(SCAN_INTERVAL_WRITING).await;
        } else if !keep_watching {
            return;
        } else if let Some(notify) = &notify {
            timeout(SCAN_INTERVAL_MAX, notify.notified()).await.ok();
        } else {
            sleep(SCAN_INTERVAL_NO_INOTIFY).await;
        }
    }
}

/// Starts a thread that watches a folder with inotify. The returned [`Notify`] is signalled after each change.
fn spawn_inotify(dir: &Path) -> io::Result<Arc<Notify>> {
    let inotify_fd = inotify::init(CreateFlags::CLOEXEC)?;
    let flags = WatchFlags::CREATE | WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::MOVE | WatchFlags::DELETE;
    inotify::add_watch(&inotify_fd, dir, flags)?;
    let notify = Arc::new(Notify::new());
    let notifier = Arc::clone(&notify);
    let mut buf = [0; 4096];
    let read_events = move || {
        while retry_on_intr(|| read(&inotify_fd, &mut buf)).is_ok() {
            notifier.notify_one();
        }
    };
    thread::Builder::new().name("wk-folder".into()).stack_size(THREAD_STACK_BYTES).spawn(read_events)?;
    Ok(notify)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without inotify events, a new program would start only at the next periodic scan, some seconds later.
    #[tokio::test]
    async fn inotify_reports_created_and_removed_files() {
        let dir = tempfile::tempdir().unwrap();
        let notify = spawn_inotify(dir.path()).unwrap();
        let file = dir.path().join("a.wkp");
        std::fs::write(&file, "x").unwrap();
        timeout(Duration::from_secs(30), notify.notified()).await.expect("a notification for the new file");
        std::fs::remove_file(&file).unwrap();
        timeout(Duration::from_secs(30), notify.notified()).await.expect("a notification for the removed file");
    }
}
