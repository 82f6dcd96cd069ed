//! Receives the files of the serving node.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs::{DirBuilder, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use wk_os::backoff::Backoff;
use wk_os::file::{self, AtomicFile, MODE_PRIVATE};
use wk_proto::link::v1 as pb;
use wk_proto::link::v1::files_client::FilesClient;
use wk_rpc::dial::{DialOptions, dial_with};
use wk_rpc::limits::RECONNECT_BACKOFF;
use wk_rpc::{NodeTableWatch, Table};
use wk_telemetry::LogRateLimiter;
use wk_types::{Daemon, Incarnation};

use crate::{ReplicatedFiles, spawn_on_thread};

/// A connection that is silent for this time is replaced.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings that files cannot be written.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Replicates the files until it is stopped.
#[derive(Debug)]
pub struct FileFollower {
    cancel: CancellationToken,
    done_rx: oneshot::Receiver<()>,
}

impl FileFollower {
    pub(crate) fn start(files: ReplicatedFiles, table: NodeTableWatch) -> io::Result<Self> {
        let cancel = CancellationToken::new();
        let (done_tx, done_rx) = oneshot::channel();
        let receiver = FileReceiver::new(files);
        let thread_cancel = cancel.clone();
        spawn_on_thread(async move {
            // Dropped when the thread is done, which [`FileFollower::stop`] waits for.
            let _done_tx = done_tx;
            thread_cancel.run_until_cancelled(receiver.follow(table)).await;
        })?;
        Ok(Self { cancel, done_rx })
    }

    /// Stops the replication. When this returns, nothing is written any more.
    pub async fn stop(self) {
        self.cancel.cancel();
        drop(self.done_rx.await);
    }
}

/// Files that came from other nodes.
pub(crate) struct FileReceiver {
    files: ReplicatedFiles,
    received: HashMap<String, pb::FileState>,
    /// File that is not complete yet.
    partial: Option<(String, AtomicFile)>,
}

impl FileReceiver {
    pub(crate) fn new(files: ReplicatedFiles) -> Self {
        let local_files = match files.list_dir("") {
            Ok((states, _)) if files.delete_extraneous => states,
            _ => BTreeMap::new(),
        };
        // The default state matches no node, so the serving node sends each of these files again or deletes it.
        let received = local_files.into_keys().map(|name| (name, pb::FileState::default())).collect();
        Self { files, received, partial: None }
    }

    /// Cancel-safe: a part is written completely or not at all.
    async fn follow(mut self, mut table: NodeTableWatch) -> Infallible {
        let mut backoff = RECONNECT_BACKOFF;
        let warn_limit = LogRateLimiter::every(WARN_INTERVAL);
        let daemon = self.files.daemon;
        loop {
            let source = table.wait_for(|table| find_source(table, daemon)).await;
            let mut table_watch = table.clone();
            // Cancel-safe: each part of a file is written completely or not at all.
            tokio::select! {
                result = self.follow_source(&source.1, &mut backoff) => if let Err(err) = result {
                    tracing::debug!(%err, "replication of files from the serving node failed: retrying soon");
                    if err.raw_os_error().is_some() && let Some(suppressed) = warn_limit.check() {
                        tracing::warn!(
                            %err, folder = %self.files.dir.display(), suppressed,
                            "cannot write replicated files: operators' changes will be missing after a failover"
                        );
                    }
                },
                () = source_changed(&mut table_watch, daemon, &source) => {}
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn follow_source(&mut self, socket: &Path, backoff: &mut Backoff) -> io::Result<()> {
        self.partial = None;
        let options =
            DialOptions { keep_alive: Some((KEEP_ALIVE_TIMEOUT, KEEP_ALIVE_TIMEOUT)), response_timeout: None };
        let channel = dial_with(socket, options).await.map_err(io::Error::other)?;
        let request = pb::FollowFilesRequest { known_files: self.received.clone() };
        let mut parts = FilesClient::new(channel).follow(request).await.map_err(io::Error::other)?.into_inner();
        let mut next_scrub = Instant::now() + wk_protected_files::check_interval(Duration::ZERO);
        loop {
            // Cancel-safe: the stream keeps an incomplete message.
            if let Ok(part) = timeout_at(next_scrub, parts.message()).await {
                let Some(part) = part.map_err(io::Error::other)? else { return Ok(()) };
                self.apply(part)?;
                backoff.reset();
                continue;
            }
            let started = Instant::now();
            // A new connection would interrupt a large file, which may be the repair.
            if self.partial.is_none() && self.forget_damaged()? {
                return Ok(());
            }
            next_scrub = started + wk_protected_files::check_interval(started.elapsed());
        }
    }

    /// Makes the next connection fetch the damaged and lost files again. Returns whether there are any.
    fn forget_damaged(&mut self) -> io::Result<bool> {
        let mut names = self.files.scrub()?;
        for name in self.received.keys() {
            if self.files.protected.protects(name) && !self.files.dir.join(name).exists() {
                names.push(name.clone());
            }
        }
        let has_damage = !names.is_empty();
        self.received.extend(names.into_iter().map(|name| (name, pb::FileState::default())));
        Ok(has_damage)
    }

    /// Replaces a file, or removes it if there is no `replacement`. Updates its checksum if it has one.
    fn change_file(&self, name: &str, replacement: Option<AtomicFile>) -> io::Result<()> {
        let path = self.path(name)?;
        if !self.files.protected.protects(name) {
            return commit_or_remove(&path, replacement);
        }
        // Read it before the rename, so that the checksum cannot cover a later change of the file.
        let content = replacement.as_ref().map(AtomicFile::read).transpose()?;
        let lock = wk_protected_files::Lock::acquire(&path)?;
        lock.remove_checksum()?;
        commit_or_remove(&path, replacement)?;
        match content {
            Some(content) => lock.accept(&content),
            None => Ok(()),
        }
    }

    pub(crate) fn apply(&mut self, part: pb::FilePart) -> io::Result<()> {
        let path = self.path(&part.name)?;
        let Some(state) = part.state else {
            // Files that exist only on this node stay.
            return match self.received.remove(&part.name) {
                Some(_) => self.change_file(&part.name, None),
                None => Ok(()),
            };
        };
        let is_complete = part.offset + part.data.len() as u64 == state.bytes;
        if part.offset == 0 {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&self.files.dir))?;
            // Discard an incomplete file first, because it may have the same temporary name.
            self.partial = None;
            self.partial = Some((part.name.clone(), AtomicFile::create(&path, MODE_PRIVATE)?));
        }
        match self.partial.take_if(|(name, _)| *name == part.name) {
            Some((name, file)) => {
                file.as_file().write_all_at(&part.data, part.offset)?;
                if is_complete {
                    self.change_file(&name, Some(file))?;
                } else {
                    self.partial = Some((name, file));
                }
            }
            None => {
                // Append to a file that has grown. Remove it from `received` until the write succeeds, so that the
                // whole file is requested again after an error.
                let previous = self.received.remove(&part.name);
                let file = OpenOptions::new().write(true).open(&path)?;
                if file.metadata()?.len() < part.offset {
                    return Err(io::Error::other("a file is shorter than it was"));
                }
                file.write_all_at(&part.data, part.offset)?;
                if !is_complete && let Some(previous) = previous {
                    self.received.insert(part.name.clone(), previous);
                }
            }
        }
        if is_complete {
            self.received.insert(part.name, state);
        }
        Ok(())
    }

    /// Returns the path of a file. The name comes from another process, so it must not point outside the folder.
    fn path(&self, name: &str) -> io::Result<PathBuf> {
        let is_inside =
            !name.is_empty() && Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        if is_inside { Ok(self.files.dir.join(name)) } else { Err(io::ErrorKind::InvalidInput.into()) }
    }
}

fn commit_or_remove(path: &Path, replacement: Option<AtomicFile>) -> io::Result<()> {
    match replacement {
        Some(new) => new.commit(),
        None => file::remove(path),
    }
}

async fn source_changed(table: &mut NodeTableWatch, daemon: Daemon, source: &(Incarnation, PathBuf)) {
    table.wait_for(|table| if find_source(table, daemon).as_ref() == Some(source) { None } else { Some(()) }).await;
}

/// Returns the process on the serving node that sends the files. `None` if this node serves, or if that process cannot
/// be dialed.
fn find_source(table: &Table, daemon: Daemon) -> Option<(Incarnation, PathBuf)> {
    let row = table.serving_row(daemon)?;
    if table.serving_addr().is_local() || !row.is_dialable() {
        return None;
    }
    Some((row.incarnation, row.link_socket.clone()))
}
