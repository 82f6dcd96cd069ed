//! Receives the files of the home node.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use wk_proto::link::v1 as pb;
use wk_proto::link::v1::files_client::FilesClient;
use wk_rpc::backoff::Backoff;
use wk_rpc::dial::{DialOptions, dial_with};
use wk_rpc::{Table, TableWatch};
use wk_telemetry::RateLimited;

use super::{Kept, on_thread};

/// A connection that is silent for this time is replaced.
const SILENT_MAX: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings that files cannot be written.
const TROUBLE_EVERY: Duration = Duration::from_secs(60);

/// Copies the files until it is ended.
#[derive(Debug)]
pub struct Following {
    stop: CancellationToken,
    ended: oneshot::Receiver<()>,
}

impl Following {
    pub(super) fn start(kept: Kept, table: TableWatch) -> io::Result<Self> {
        let (stop, (end, ended), taken) = (CancellationToken::new(), oneshot::channel(), Taken::of(kept));
        let stopped = stop.clone();
        on_thread(async move {
            // Dropped when the thread is done, which [`Following::end`] waits for.
            let _end = end;
            stopped.run_until_cancelled(taken.follow(table)).await;
        })?;
        Ok(Self { stop, ended })
    }

    /// Stops the copy. When this returns, nothing is written any more.
    pub async fn end(self) {
        self.stop.cancel();
        drop(self.ended.await);
    }
}

/// Files that came from other nodes.
pub(super) struct Taken {
    kept: Kept,
    have: HashMap<String, pb::FileState>,
    /// File that is not complete yet.
    next: Option<(String, File)>,
}

impl Taken {
    pub(super) fn of(kept: Kept) -> Self {
        let own = kept.entries("").ok().filter(|_| kept.exactly).map(|(files, _)| files).unwrap_or_default();
        // The default state matches no node, so the home node sends each of these files again or deletes it.
        let have = own.into_keys().map(|name| (name, pb::FileState::default())).collect();
        Self { kept, have, next: None }
    }

    /// Cancel-safe: a part is written completely or not at all.
    async fn follow(mut self, mut table: TableWatch) -> Infallible {
        let mut pause = Backoff::default();
        let trouble = RateLimited::every(TROUBLE_EVERY);
        let daemon = self.kept.daemon;
        // Nodes with a copy see the daemons of the home node in their table.
        let serves = move |table: &Table| {
            let found = table.everywhere(daemon).find(|(place, row)| !place.is_here() && row.dialable());
            found.map(|(_, row)| (row.incarnation, row.link_socket.clone()))
        };
        loop {
            let process = table.wait_for(serves).await;
            let mut elsewhere = table.clone();
            // Cancel-safe: each part of a file is written completely or not at all.
            tokio::select! {
                ended = self.follow_one(&process.1, &mut pause) => if let Err(err) = ended {
                    tracing::debug!(%err, "replication of files from the home node failed: retrying soon");
                    if err.raw_os_error().is_some() && let Some(others) = trouble.pass() {
                        tracing::warn!(
                            %err, folder = %self.kept.folder.display(), others,
                            "cannot write replicated files: operators' changes will be missing after a failover"
                        );
                    }
                },
                () = elsewhere.wait_for(|table| (serves(table).as_ref() != Some(&process)).then_some(())) => {}
            }
            sleep(pause.pause()).await;
        }
    }

    async fn follow_one(&mut self, socket: &Path, pause: &mut Backoff) -> io::Result<()> {
        self.next = None;
        let options = DialOptions { keep_alive: Some((SILENT_MAX, SILENT_MAX)), answer_within: None };
        let channel = dial_with(socket, options).await.map_err(io::Error::other)?;
        let request = pb::FollowFilesRequest { have: self.have.clone() };
        let mut parts = FilesClient::new(channel).follow(request).await.map_err(io::Error::other)?.into_inner();
        while let Some(part) = parts.message().await.map_err(io::Error::other)? {
            self.take(part)?;
            pause.reset();
        }
        Ok(())
    }

    pub(super) fn take(&mut self, part: pb::FilePart) -> io::Result<()> {
        let (path, new) = (self.path(&part.name)?, self.path(&format!("{}.new", part.name))?);
        let Some(state) = part.state else {
            // Files that exist only on this node stay.
            return match self.have.remove(&part.name).map(|_| fs::remove_file(path)) {
                Some(Err(err)) if err.kind() != io::ErrorKind::NotFound => Err(err),
                _ => Ok(()),
            };
        };
        let is_whole = part.at + part.data.len() as u64 == state.bytes;
        if part.at == 0 {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&self.kept.folder))?;
            let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
            self.next = Some((part.name.clone(), file));
        }
        match self.next.take_if(|(name, _)| *name == part.name) {
            Some((name, file)) => {
                file.write_all_at(&part.data, part.at)?;
                if is_whole {
                    file.sync_all()?;
                    fs::rename(new, &path)?;
                    File::open(path.parent().unwrap_or(&self.kept.folder))?.sync_all()?;
                } else {
                    self.next = Some((name, file));
                }
            }
            None => {
                // Append to a file that has grown. Remove it from `have` until the write succeeds, so that the whole file is requested again after an
                // error.
                let had = self.have.remove(&part.name);
                let file = OpenOptions::new().write(true).open(&path)?;
                if file.metadata()?.len() < part.at {
                    return Err(io::Error::other("a file is shorter than it was"));
                }
                file.write_all_at(&part.data, part.at)?;
                if let Some(had) = had.filter(|_| !is_whole) {
                    self.have.insert(part.name.clone(), had);
                }
            }
        }
        if is_whole {
            self.have.insert(part.name, state);
        }
        Ok(())
    }

    /// Returns the path of a file. The name comes from another process, so it must not point outside the folder.
    fn path(&self, name: &str) -> io::Result<PathBuf> {
        let is_inside = !name.is_empty() && Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        if is_inside { Ok(self.kept.folder.join(name)) } else { Err(io::ErrorKind::InvalidInput.into()) }
    }
}
