//! Restores logs that were removed or moved away, by hand or by logrotate, so that new lines are soon in the usual
//! place again.
//!
//! A daemon keeps its log open, so it goes on writing to the old file. Its sandbox does not let it open another one
//! (`sandbox.rs`). Therefore the supervisor opens the new file and sends its descriptor to the daemon's `log`
//! socket. The daemon then uses it as its standard output and error. Moved logs are detected with inotify or, if that
//! is not available, by the regular check of log sizes.

use std::fs::{self, DirBuilder, File};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};

use crate::config::Config;
use crate::observe::snapshot::Snapshot;
use crate::os::sys;

/// Wait this long after a change, because usually all logs are moved together, and logrotate creates the new files
/// itself.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);

/// A log and the process that writes to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogWriter {
    /// Path of the log.
    pub path: PathBuf,
    pub pid: u32,
    /// Socket through which the process receives another file. `None`: the writer is the supervisor itself.
    pub socket: Option<PathBuf>,
}

/// All processes with a log of their own, including the supervisor.
pub fn writers(config: &Config, snapshot: &Snapshot) -> Vec<LogWriter> {
    let supervisor = LogWriter { path: config.supervisor_log_path(), pid: std::process::id(), socket: None };
    let running = snapshot.instances.iter().filter(|view| view.pid != 0);
    let daemons = running.map(|view| LogWriter {
        path: config.log_path(view.name),
        pid: view.pid,
        socket: Some(config.log_socket_path(view.name, view.generation)),
    });
    std::iter::once(supervisor).chain(daemons).collect()
}

/// Reports when a file was removed from a folder or moved away.
#[derive(Debug)]
pub(super) struct DirWatcher {
    path: PathBuf,
    inotify_fd: Option<OwnedFd>,
}

impl DirWatcher {
    /// Watches a folder. If the kernel does not support this, changes are never reported.
    pub(super) fn watch(path: &Path) -> Self {
        let inotify_fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        let inotify_fd = inotify_fd
            .inspect_err(|err| tracing::info!(%err, "inotify is not available: moved logs are noticed later"))
            .ok();
        let watcher = Self { path: path.to_path_buf(), inotify_fd };
        watcher.rewatch();
        watcher
    }

    /// Watches the folder again, because it may have been replaced by another of the same name.
    pub(super) fn rewatch(&self) {
        let flags = WatchFlags::DELETE
            | WatchFlags::MOVED_FROM
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        if let Some(inotify_fd) = &self.inotify_fd
            && let Err(err) = inotify::add_watch(inotify_fd, &self.path, flags)
        {
            tracing::debug!(%err, "log folder is not watched");
        }
    }

    /// Waits for a change in the folder. Cancel-safe: events that were not read are reported again.
    pub(super) async fn changed(&self) {
        let notified = async {
            let inotify_fd = self.inotify_fd.as_ref()?;
            drop(sys::register_readable(inotify_fd.as_fd()).ok()?.readable().await.ok()?);
            tokio::time::sleep(DEBOUNCE_DELAY).await;
            let mut buffer = [0; 4096];
            while rustix::io::read(inotify_fd, &mut buffer).is_ok_and(|bytes| bytes > 0) {}
            Some(())
        };
        if notified.await.is_none() {
            std::future::pending().await
        }
    }
}

/// Whether a writer writes to another file than the one at the path of its log. False for a process that has just
/// ended.
pub(super) fn is_log_moved(writer: &LogWriter) -> bool {
    // This path leads to the open file, even if it has been deleted.
    let Ok(open_file) = fs::metadata(format!("/proc/{}/fd/2", writer.pid)) else { return false };
    let is_same_file = |at_path: fs::Metadata| (at_path.dev(), at_path.ino()) == (open_file.dev(), open_file.ino());
    open_file.is_file() && !fs::metadata(&writer.path).is_ok_and(is_same_file)
}

/// Creates the log at its usual path and gives it to the writer.
pub(super) fn recreate_log(writer: &LogWriter) -> io::Result<()> {
    if let Some(dir) = writer.path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let log = File::options().create(true).append(true).open(&writer.path)?;
    match &writer.socket {
        Some(socket) => send_log_fd(&log, socket),
        None => {
            rustix::stdio::dup2_stderr(&log)?;
            tracing::info!("the log continues here: its file was removed or moved away");
            Ok(())
        }
    }
}

/// Sends the log to a daemon. Never waits: if the daemon does not read, the next check tries again.
fn send_log_fd(log: &File, socket: &Path) -> io::Result<()> {
    let sender = rustix::net::socket_with(
        AddressFamily::UNIX,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let fds = [log.as_fd()];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    rustix::net::sendmsg_addr(
        &sender,
        &SocketAddrUnix::new(socket)?,
        &[IoSlice::new(b"log")],
        &mut control,
        SendFlags::NOSIGNAL,
    )?;
    Ok(())
}
