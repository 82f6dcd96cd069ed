//! Sends the files of the home node: `wk.link.v1.Files` (`proto/wk/link/v1/files.proto`).

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use wk_proto::link::v1 as pb;
use wk_proto::link::v1::files_server;
use wk_rpc::clock::unix_ms;

use super::{Kept, States, on_thread, state};

/// Interval at which the files are checked for changes.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Minimum interval between two copies of the charts.
const CHARTS_EVERY: Duration = Duration::from_secs(300);
/// Maximum size of a part of a file. Unit: bytes.
const PART_BYTES: usize = 256 << 10;
/// A folder can change twice within the resolution of its time stamp. So a listing is reused only if it was made at least this long after the last
/// change. Unit: ms.
const SAME_TIME_MS: i64 = 1_000;

/// Service that sends the files.
#[derive(Debug, Clone)]
pub struct Files(pub(super) Kept);

#[tonic::async_trait]
impl files_server::Files for Files {
    type FollowStream = ReceiverStream<Result<pb::FilePart, Status>>;

    async fn follow(&self, request: Request<pb::FollowFilesRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (out, parts) = mpsc::channel(4);
        let told = Told { kept: self.0.clone(), have: request.into_inner().have, listed: HashMap::new(), charts: None };
        // The thread ends when the caller disconnects.
        on_thread(told.tell(out)).map_err(|err| Status::unavailable(err.to_string()))?;
        Ok(Response::new(ReceiverStream::new(parts)))
    }
}

/// State of one caller.
struct Told {
    kept: Kept,
    /// Files that the caller has.
    have: HashMap<String, pb::FileState>,
    /// Listings of subfolders, with the time of the folder's last change. Unit: ms since 1970.
    listed: HashMap<String, (i64, States)>,
    /// Time at which the charts were last sent.
    charts: Option<Instant>,
}

impl Told {
    async fn tell(mut self, out: mpsc::Sender<Result<pb::FilePart, Status>>) {
        loop {
            if let Err(err) = self.news(&out).await {
                tracing::debug!(%err, "replication of files to another node has ended");
                drop(out.try_send(Err(Status::unavailable(err.to_string()))));
                return;
            }
            // Cancel-safe: both futures only wait.
            tokio::select! {
                () = out.closed() => return,
                () = sleep(LOOK_EVERY) => {}
            }
        }
    }

    async fn news(&mut self, out: &mpsc::Sender<Result<pb::FilePart, Status>>) -> io::Result<()> {
        let now = self.list()?;
        let gone: Vec<String> = self.have.keys().filter(|name| !now.contains_key(*name)).cloned().collect();
        for name in gone {
            self.have.remove(&name);
            send(out, pb::FilePart { name, ..pb::FilePart::default() }).await?;
        }
        let charts = self.charts.is_none_or(|told| told.elapsed() >= CHARTS_EVERY);
        let is_new = |(name, state): &(String, pb::FileState)| self.have.get(name) != Some(state) && (charts || name != self.kept.charts);
        let mut changed: Vec<_> = now.into_iter().filter(is_new).collect();
        // Small files first, so that passwords and permissions do not wait for large files.
        changed.sort_by_key(|(_, state)| state.bytes);
        for (name, _) in changed {
            self.file(name, out).await?;
        }
        Ok(())
    }

    /// Sends the current content of one file.
    async fn file(&mut self, name: String, out: &mpsc::Sender<Result<pb::FilePart, Status>>) -> io::Result<()> {
        let file = match File::open(self.kept.folder.join(&name)) {
            // The next round finds that the file is gone or replaced.
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file?,
        };
        let state = state(self.kept.node, &file.metadata()?);
        let had = self.have.get(&name).filter(|had| (had.node, had.inode) == (state.node, state.inode) && had.bytes < state.bytes);
        let mut at = had.filter(|_| self.kept.growing.contains(&name.as_str())).map_or(0, |had| had.bytes);
        loop {
            let mut data = vec![0; usize::try_from(state.bytes - at).unwrap_or(PART_BYTES).min(PART_BYTES)];
            file.read_exact_at(&mut data, at)?;
            let next = at + data.len() as u64;
            send(out, pb::FilePart { name: name.clone(), state: Some(state), at, data: data.into() }).await?;
            at = next;
            if at == state.bytes {
                break;
            }
        }
        if name == self.kept.charts {
            self.charts = Some(Instant::now());
        }
        self.have.insert(name, state);
        Ok(())
    }

    /// Returns all files. A subfolder is listed again only when a file in it was added, removed or replaced.
    fn list(&mut self) -> io::Result<States> {
        let (mut all, folders) = self.kept.entries("")?;
        for (name, changed_ms) in folders {
            let listed = self.listed.get(&name).filter(|(at_ms, _)| *at_ms == changed_ms);
            let states = match listed {
                Some((_, states)) => states.clone(),
                None => {
                    let (states, now_ms) = (self.kept.entries(&format!("{name}/"))?.0, unix_ms());
                    let is_settled = (changed_ms + SAME_TIME_MS..).contains(&now_ms);
                    self.listed.insert(name, (if is_settled { changed_ms } else { 0 }, states.clone()));
                    states
                }
            };
            all.extend(states);
        }
        Ok(all)
    }
}

async fn send(out: &mpsc::Sender<Result<pb::FilePart, Status>>, part: pb::FilePart) -> io::Result<()> {
    out.send(Ok(part)).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}
