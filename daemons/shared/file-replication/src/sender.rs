//! Sends the files of the serving node: `wk.link.v1.Files` (`proto/wk/link/v1/files.proto`).

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wk_protected_files::{Checksum, Inspection, State};
use wk_proto::link::v1 as pb;
use wk_proto::link::v1::files_server;

use crate::{Listings, ReplicatedFiles, file_state, spawn_on_thread};

/// Interval at which the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between two copies of the charts.
const CHARTS_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum size of a part of a file. Unit: bytes.
const PART_BYTES: usize = 256 << 10;

/// Service that sends the files.
#[derive(Debug, Clone)]
pub struct FilesService(pub(crate) ReplicatedFiles);

#[tonic::async_trait]
impl files_server::Files for FilesService {
    type FollowStream = ReceiverStream<Result<pb::FilePart, Status>>;

    async fn follow(&self, request: Request<pb::FollowFilesRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (out, parts) = mpsc::channel(4);
        let sender = FileSender {
            files: self.0.clone(),
            peer_files: request.into_inner().known_files,
            listings: HashMap::new(),
            charts_sent_at: None,
        };
        // The thread ends when the caller disconnects.
        spawn_on_thread(sender.run(out)).map_err(|err| Status::unavailable(err.to_string()))?;
        Ok(Response::new(ReceiverStream::new(parts)))
    }
}

/// State of one caller.
struct FileSender {
    files: ReplicatedFiles,
    /// Files that the caller has.
    peer_files: HashMap<String, pb::FileState>,
    listings: Listings,
    /// Time at which the charts were last sent.
    charts_sent_at: Option<Instant>,
}

impl FileSender {
    async fn run(mut self, out: mpsc::Sender<Result<pb::FilePart, Status>>) {
        loop {
            if let Err(err) = self.send_changes(&out).await {
                tracing::debug!(%err, "replication of files to another node has ended");
                drop(out.try_send(Err(Status::unavailable(err.to_string()))));
                return;
            }
            // Cancel-safe: both futures only wait.
            tokio::select! {
                () = out.closed() => return,
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn send_changes(&mut self, out: &mpsc::Sender<Result<pb::FilePart, Status>>) -> io::Result<()> {
        let current = self.files.list(&mut self.listings)?;
        let deleted: Vec<String> =
            self.peer_files.keys().filter(|name| !current.contains_key(*name)).cloned().collect();
        for name in deleted {
            if !self.may_send(&name, None)? {
                continue;
            }
            self.peer_files.remove(&name);
            send(out, pb::FilePart { name, ..pb::FilePart::default() }).await?;
        }
        let charts_due = self.charts_sent_at.is_none_or(|sent_at| sent_at.elapsed() >= CHARTS_INTERVAL);
        let mut changed = Vec::new();
        for (name, state) in current {
            if self.peer_files.get(&name) != Some(&state) && (charts_due || name != self.files.charts_file) {
                changed.push((name, state));
            }
        }
        // Small files first, so that passwords and permissions do not wait for large files.
        changed.sort_by_key(|(_, state)| state.bytes);
        for (name, _) in changed {
            self.send_file(name, out).await?;
        }
        Ok(())
    }

    /// False if a protected file is damaged, or was replaced since `state` was read: `state` may then belong to a
    /// damaged version. The other node keeps its copy.
    fn may_send(&self, name: &str, state: Option<pb::FileState>) -> io::Result<bool> {
        if !self.files.protected.protects(name) {
            return Ok(true);
        }
        let path = self.files.dir.join(name);
        let Inspection { content, checksum, state: verdict } = wk_protected_files::inspect(&path)?;
        // The checksum of an audit log may not cover its last lines, so it can still match after a truncation. The size
        // alone proves nothing, because a deliberate replacement may reuse the inode.
        let has_shrunk = self.peer_files.get(name).zip(state).is_some_and(|(previous, state)| {
            (previous.node, previous.inode) == (state.node, state.inode) && state.bytes < previous.bytes
        });
        let is_damaged = match verdict {
            State::Damaged(_) => true,
            State::Verified => has_shrunk && checksum != content.as_deref().map(Checksum::for_content),
            State::Unverified => false,
        };
        let inode = path.metadata().ok().map(|metadata| file_state(self.files.node, &metadata).inode);
        Ok(!is_damaged && inode == state.map(|state| state.inode))
    }

    /// Sends the current content of one file.
    async fn send_file(&mut self, name: String, out: &mpsc::Sender<Result<pb::FilePart, Status>>) -> io::Result<()> {
        let file = match File::open(self.files.dir.join(&name)) {
            // The next round finds that the file is gone or replaced.
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let state = file_state(self.files.node, &file.metadata()?);
        let previous = self.peer_files.get(&name).filter(|previous| {
            (previous.node, previous.inode) == (state.node, state.inode) && previous.bytes < state.bytes
        });
        let mut offset = match previous {
            Some(previous) if self.files.append_only.contains(&name.as_str()) => previous.bytes,
            _ => 0,
        };
        if offset == 0 && !self.may_send(&name, Some(state))? {
            return Ok(());
        }
        loop {
            let mut data = vec![0; usize::try_from(state.bytes - offset).unwrap_or(PART_BYTES).min(PART_BYTES)];
            file.read_exact_at(&mut data, offset)?;
            let next_offset = offset + data.len() as u64;
            send(out, pb::FilePart { name: name.clone(), state: Some(state), offset, data: data.into() }).await?;
            offset = next_offset;
            if offset == state.bytes {
                break;
            }
        }
        if name == self.files.charts_file {
            self.charts_sent_at = Some(Instant::now());
        }
        self.peer_files.insert(name, state);
        Ok(())
    }
}

async fn send(out: &mpsc::Sender<Result<pb::FilePart, Status>>, part: pb::FilePart) -> io::Result<()> {
    out.send(Ok(part)).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}
