//! Databases of other nodes in a backup, for the shards whose messages this node does not keep. Both sides are here.
//!
//! Each of these nodes makes a checkpoint, and keeps it until its connection ends. The node that makes the backup pulls
//! the files chunk by chunk, so its rate limit applies to them too.
//!
//! The order is fixed: the records of erasures, the checkpoints of the other nodes, and then that of this node. Each
//! checkpoint follows a read barrier. So the metadata is never older than the messages.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use wk_backup::{BackupPart, FileEntry};
use wk_cluster_peer::limits::SNAPSHOT_STALL_TIMEOUT;
use wk_cluster_peer::{BackupConn, PeerCalls};
use wk_proto::peer::v1::{CheckpointReply, CheckpointRequest, ChunkReply, ChunkRequest};
use wk_store::{DataDb, ZeroFillReader};
use wk_types::NodeId;

use super::files::{DB_PREFIX, SourceFile};
use super::workspace::{Checkpoint, Workspace};
use super::{BackupError, file_error};
use crate::dispatch::Dispatcher;
use crate::limits::{CATCH_UP_TIMEOUT, STATS_INTERVAL};

/// Unit: bytes.
const CHUNK_BYTES: u64 = 1 << 20;
/// For a rescue, the other node reads all its files before it answers. If it dies, the connection ends earlier.
const RESCUE_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Chooses few nodes that together have these shards. `sources`: the nodes that have each shard.
///
/// # Errors
/// A shard has no source.
pub(super) fn choose_parts(mut sources: BTreeMap<u16, Vec<NodeId>>) -> Result<Vec<BackupPart>, BackupError> {
    let mut parts = Vec::new();
    while let Some((shard, candidates)) = sources.first_key_value() {
        let shard_count = |node: &&NodeId| sources.values().filter(|nodes| nodes.contains(node)).count();
        // The choice is deterministic, so that an incremental backup finds the files of the full one.
        let best = candidates.iter().min_by_key(|node| (Reverse(shard_count(node)), **node));
        let node = *best.ok_or(BackupError::ShardUnavailable(*shard))?;
        let shards = sources.iter().filter(|(_, nodes)| nodes.contains(&node)).map(|(shard, _)| *shard).collect();
        sources.retain(|_, nodes| !nodes.contains(&node));
        parts.push(BackupPart { node: node.0, shards });
    }
    Ok(parts)
}

/// Checkpoint on another node.
#[derive(Debug)]
pub(super) struct RemoteCheckpoint {
    node: u16,
    conn: BackupConn,
    /// Its files with their names in the backup, and their numbers for the other node.
    pub(super) files: Vec<(u32, FileEntry)>,
    pub(super) id_time_max_ms: u64,
    /// As in [`Checkpoint`].
    pub(super) unconfirmed: Vec<u16>,
    pub(super) damaged: Vec<String>,
}

impl RemoteCheckpoint {
    /// Asks a node for a checkpoint that has all acknowledged messages of the part's shards.
    pub(super) async fn request(peers: &PeerCalls, part: &BackupPart, rescue: bool) -> Result<Self, BackupError> {
        let exchange = async {
            let mut conn = peers.connect_for_backup(NodeId(part.node)).await?;
            conn.send(&CheckpointRequest { shards: part.shards.iter().copied().map(u32::from).collect(), rescue })
                .await?;
            let limit = if rescue { RESCUE_CHECKPOINT_TIMEOUT } else { CATCH_UP_TIMEOUT + SNAPSHOT_STALL_TIMEOUT };
            let reply: CheckpointReply = timeout(limit, conn.receive()).await??;
            if reply.refusal.is_empty() { Ok((conn, reply)) } else { Err(io::Error::other(reply.refusal)) }
        };
        let (conn, reply) = exchange.await.map_err(|source| BackupError::Remote { node: part.node, source })?;
        let rename = |name: String| name.replacen(DB_PREFIX, &part.dir(), 1);
        let entries = reply.names.into_iter().zip(reply.sizes).map(|(name, bytes)| FileEntry::new(rename(name), bytes));
        Ok(Self {
            node: part.node,
            conn,
            files: (0..).zip(entries).collect(),
            id_time_max_ms: reply.id_time_max_ms,
            unconfirmed: to_shards(&reply.unconfirmed),
            damaged: reply.damaged.into_iter().map(rename).collect(),
        })
    }

    async fn pull(&mut self, chunk_tx: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
        for (file, entry) in &self.files {
            let mut offset = 0;
            while offset < entry.bytes {
                self.conn.send(&ChunkRequest { file: *file, offset }).await?;
                let ChunkReply { refusal, data } = timeout(SNAPSHOT_STALL_TIMEOUT, self.conn.receive()).await??;
                if data.len() as u64 != CHUNK_BYTES.min(entry.bytes - offset) {
                    return Err(io::Error::other(format!("{} is incomplete: {refusal}", entry.name)));
                }
                offset += data.len() as u64;
                chunk_tx.send(Ok(data.into())).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
            }
        }
        Ok(())
    }
}

/// The files of remote checkpoints, one after the other. Reads block.
pub(super) struct RemoteFiles {
    chunk_rx: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl RemoteFiles {
    /// Returns the reader, and the future that feeds it. The future ends when the reader is dropped, or earlier.
    pub(super) fn new(checkpoints: Vec<RemoteCheckpoint>) -> (Self, impl Future<Output = ()>) {
        let (chunk_tx, chunk_rx) = mpsc::channel(2);
        let pull = async move {
            for mut checkpoint in checkpoints {
                if let Err(source) = checkpoint.pull(&chunk_tx).await {
                    let error = io::Error::other(BackupError::Remote { node: checkpoint.node, source });
                    // The error is ignored: it means that the backup has ended.
                    return drop(chunk_tx.send(Err(error)).await);
                }
            }
        };
        (Self { chunk_rx, chunk: Bytes::new() }, pull)
    }
}

impl Read for RemoteFiles {
    /// Never returns 0 for an early end, because the writer of the backup would fill the rest of the file with zeros.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk = self.chunk_rx.blocking_recv().ok_or(io::ErrorKind::BrokenPipe)??;
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

/// Reads the first request of another node.
pub(super) async fn receive_request(conn: &mut BackupConn) -> io::Result<CheckpointRequest> {
    timeout(SNAPSHOT_STALL_TIMEOUT, conn.receive()).await?
}

/// Makes a checkpoint for another node, and sends its files until that node closes the connection.
/// `workspace` may be the reason why there is none.
pub(super) async fn serve(
    conn: &mut BackupConn,
    CheckpointRequest { shards, rescue }: CheckpointRequest,
    workspace: Result<&Workspace, String>,
    dispatcher: &Dispatcher,
) -> io::Result<()> {
    let prepare = async {
        let workspace = workspace?;
        let checkpoint = workspace.checkpoint(dispatcher, to_shards(&shards), rescue).await;
        checkpoint.map(|checkpoint| (workspace, checkpoint)).map_err(|error| error.to_text())
    };
    let (workspace, Checkpoint { files, unconfirmed, damaged }) = match prepare.await {
        Ok(prepared) => prepared,
        Err(refusal) => return conn.send(&CheckpointReply { refusal, ..Default::default() }).await,
    };
    let (names, sizes) = files.iter().map(|file| (file.entry.name.clone(), file.entry.bytes)).unzip();
    let id_time_max_ms = dispatcher.id_service.ceiling_ms().await;
    let unconfirmed = unconfirmed.into_iter().map(u32::from).collect();
    conn.send(&CheckpointReply { refusal: String::new(), names, sizes, id_time_max_ms, unconfirmed, damaged }).await?;
    let files = Arc::new(files);
    let send_chunks = async {
        // The other node closes the connection when it has all files that it needs.
        while let Ok(request) = conn.receive::<ChunkRequest>().await {
            let files = Arc::clone(&files);
            let db = if rescue { None } else { Some(dispatcher.shards.db().clone()) };
            let reply = match workspace.run(move |_| read_chunk(&files, request, db.as_ref())).await {
                Ok(data) => ChunkReply { data, refusal: String::new() },
                Err(error) => ChunkReply { data: Vec::new(), refusal: error.to_text() },
            };
            conn.send(&reply).await?;
        }
        Ok(())
    };
    // The checkpoint keeps deleted files on disk, also while the other node reads from a third one.
    let watch_disk = async {
        loop {
            workspace.disk_guard().check()?;
            sleep(STATS_INTERVAL).await;
        }
    };
    tokio::select! {
        result = send_chunks => result,
        result = watch_disk => result,
    }
}

fn to_shards(numbers: &[u32]) -> Vec<u16> {
    numbers.iter().filter_map(|shard| u16::try_from(*shard).ok()).collect()
}

/// With `db`, the last chunk of a damaged table file is an error.
fn read_chunk(
    files: &[SourceFile],
    ChunkRequest { file, offset }: ChunkRequest,
    db: Option<&DataDb>,
) -> Result<Vec<u8>, BackupError> {
    let Some(source @ SourceFile { entry, path }) = usize::try_from(file).ok().and_then(|index| files.get(index))
    else {
        return Ok(Vec::new());
    };
    let mut data = vec![0; usize::try_from(entry.bytes.saturating_sub(offset).min(CHUNK_BYTES)).unwrap_or(0)];
    let read = match source.tolerates_bad_sectors() {
        true => ZeroFillReader::open(path, offset).and_then(|mut file| file.read_exact(&mut data)),
        false => File::open(path).and_then(|file| file.read_exact_at(&mut data, offset)),
    };
    read.map_err(file_error("read", path))?;
    let is_last_chunk = offset.saturating_add(CHUNK_BYTES) >= entry.bytes;
    if is_last_chunk && let Some(db) = db {
        source.verify(db)?;
    }
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_nodes_are_chosen_and_a_missing_shard_is_an_error() {
        let choose = |sources: [&[u16]; 3]| {
            choose_parts(
                (0..).zip(sources).map(|(shard, ids)| (shard, ids.iter().copied().map(NodeId).collect())).collect(),
            )
        };
        let part = |node, shards: &[u16]| BackupPart { node, shards: shards.to_vec() };
        assert_eq!(choose([&[2, 3], &[4, 5], &[3, 4]]).unwrap(), [part(3, &[0, 2]), part(4, &[1])]);
        assert!(matches!(choose([&[2], &[], &[2]]), Err(BackupError::ShardUnavailable(1))));
    }

    #[test]
    fn early_end_of_a_remote_file_is_an_error() {
        let (chunk_tx, chunk_rx) = mpsc::channel(1);
        chunk_tx.try_send(Ok(Bytes::from_static(b"abc"))).unwrap();
        drop(chunk_tx);
        let mut data = Vec::new();
        assert!(RemoteFiles { chunk_rx, chunk: Bytes::new() }.take(5).read_to_end(&mut data).is_err());
        assert_eq!(data, b"abc");
    }
}
