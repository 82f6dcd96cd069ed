//! Watches the plugin folder. The kernel reports changes, but not for all file systems, so the folder is also read at intervals.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::{read, retry_on_intr};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use wk_rpc::clock::unix_ms;
use wk_telemetry::RateLimited;

use super::folder::{Change, Folder, scan};
use crate::limits::{LOOK_AT_LEAST, LOOK_WHILE_WRITTEN, LOOK_WITHOUT_WORD};

/// Small stack, because the thread only calls the kernel.
const THREAD_STACK_BYTES: usize = 64 << 10;

static UNREADABLE: RateLimited = RateLimited::every(Duration::from_secs(60));

/// Calls `tell` for each existing program in `folder`. If `further` is true, it then keeps watching, and calls `tell` for every change.
pub(crate) async fn follow(folder: &Path, further: bool, tell: impl Fn(Change)) {
    let word =
        word_of(folder).inspect_err(|err| tracing::warn!(folder = %folder.display(), %err, "inotify failed: polling the folder")).ok();
    let mut known = Folder::default();
    loop {
        let path = folder.to_owned();
        // Read the folder on another thread, so that a slow disk does not delay heartbeats.
        let found = tokio::task::spawn_blocking(move || scan(&path)).await.map_err(io::Error::other);
        let moves = match found.and_then(|found| found) {
            Ok(found) => {
                let (changes, moves) = known.look(found, Instant::now(), unix_ms());
                changes.into_iter().for_each(&tell);
                moves
            }
            Err(err) => {
                if UNREADABLE.pass().is_some() {
                    tracing::error!(folder = %folder.display(), %err, "the folder of plugins cannot be read");
                }
                false
            }
        };
        if moves {
            // Poll instead of waiting for events, because a file that is being written causes events all the time.
            sleep(LOOK_WHILE_WRITTEN).await;
        } else if !further {
            return;
        } else if let Some(word) = &word {
            timeout(LOOK_AT_LEAST, word.notified()).await.ok();
        } else {
            sleep(LOOK_WITHOUT_WORD).await;
        }
    }
}

/// Starts a thread that watches a folder with inotify. The returned [`Notify`] is signalled after each change.
fn word_of(folder: &Path) -> io::Result<Arc<Notify>> {
    let events = inotify::init(CreateFlags::CLOEXEC)?;
    let changes = WatchFlags::CREATE | WatchFlags::MODIFY | WatchFlags::ATTRIB | WatchFlags::MOVE | WatchFlags::DELETE;
    inotify::add_watch(&events, folder, changes)?;
    let word = Arc::new(Notify::new());
    let told = Arc::clone(&word);
    let mut bytes = [0; 4096];
    let listen = move || {
        while retry_on_intr(|| read(&events, &mut bytes)).is_ok() {
            told.notify_one();
        }
    };
    thread::Builder::new().name("wk-folder".into()).stack_size(THREAD_STACK_BYTES).spawn(listen)?;
    Ok(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without inotify events, a new program would start only at the next periodic scan, some seconds later.
    #[tokio::test]
    async fn the_kernel_tells_of_what_comes_and_goes() {
        let dir = tempfile::tempdir().unwrap();
        let word = word_of(dir.path()).unwrap();
        let file = dir.path().join("a.wkp");
        std::fs::write(&file, "x").unwrap();
        timeout(Duration::from_secs(30), word.notified()).await.expect("word of a new file");
        std::fs::remove_file(&file).unwrap();
        timeout(Duration::from_secs(30), word.notified()).await.expect("word of a removal");
    }
}
