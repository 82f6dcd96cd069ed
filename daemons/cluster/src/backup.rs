//! Online backups: a snapshot of the state database and other files of the node, streamed to the caller as one archive.
//!
//! [`Backups`] makes one backup at a time, in a [`workspace`]. [`files`] lists the files, [`remote`] adds those of
//! other nodes, [`part_writer`] limits the speed, and [`disk_guard`] the use of the disk. The crate `wk-backup` defines
//! the format. [`crate::startup::restore`] handles the first start after a restore.

mod checkpoint;
mod disk_guard;
mod files;
mod part_writer;
mod remote;
mod workspace;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_backup::{BackupPart, BaseBackup, FORMAT_VERSION, FORMAT_WITH_PARTS, FileEntry, Manifest, Writer, total_size};
use wk_cluster_peer::BackupConn;
use wk_cluster_peer::limits::CLUSTER_NODES_MAX;
use wk_cluster_state::group::channel_group_id;
use wk_os::clock::unix_ms_u64;
use wk_os::error::error_chain;
use wk_proto::cluster::v1 as pb;
use wk_store::{Damage, DataDb, StoreError};
use wk_types::NodeId;

use crate::config::{Config, ExtraFiles};
use crate::control::Reconciler;
use crate::dispatch::Dispatcher;
use crate::integrity::protected_files;
use crate::last_backup::LastBackup;

use disk_guard::{DiskGuard, RefusedWrites};
use files::SourceFile;
pub use part_writer::PartResult;
use part_writer::{PartSink, PartWriter};
use remote::{RemoteCheckpoint, RemoteFiles};
pub use workspace::remove_temp_files;
use workspace::{Checkpoint, Workspace};

/// Maximum number of parts that wait for the caller.
const QUEUED_PARTS_MAX: usize = 8;

/// The backup has failed. The text names the failed step, and its file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("another backup is under way")]
    Busy,
    #[error("the full backup belongs to another cluster: make a full backup of this cluster")]
    ForeignBase,
    #[error("{0}. A backup of it could not be restored. `wkctl backup --rescue` writes one that is marked as damaged")]
    Damaged(Damage),
    #[error(
        "{} is damaged: {cause}. {}. `wkctl backup --rescue` writes a backup that is marked as damaged",
        path.display(), wk_proto::reasons::repair_protected_file()
    )]
    DamagedProtectedFile { path: PathBuf, cause: &'static str },
    #[error(
        "no quorum confirms that this node has the newest data of {} of its shards: see `wkctl nodes`, or use another \
         node. `wkctl backup --rescue` writes a backup that is marked as unconfirmed", .0.len()
    )]
    Unconfirmed(Vec<u16>),
    /// The state could not be copied.
    #[error("copy the state")]
    Checkpoint(#[source] StoreError),
    /// A file could not be read, or the folder for the copy could not be created.
    #[error("{step} {}", path.display())]
    File {
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The disk is too full for a backup.
    #[error("{0}")]
    DiskFull(String),
    #[error("no node with the messages of shard {0} is reachable: bring one back, see `wkctl nodes`")]
    ShardUnavailable(u16),
    #[error("the replicas of shard {0} are moving: try again")]
    ShardMoving(u16),
    #[error("get the messages that node {node} keeps")]
    Remote {
        node: u16,
        #[source]
        source: io::Error,
    },
    /// The caller is gone, or the node stops.
    #[error("the node is stopping")]
    Cancelled,
}

impl BackupError {
    /// The error with all its causes, for the operator.
    fn to_text(&self) -> String {
        error_chain(self)
    }

    pub fn to_status(&self) -> Status {
        let text = self.to_text();
        match self {
            Self::Busy | Self::ShardMoving(_) => Status::resource_exhausted(text),
            Self::ForeignBase => Status::failed_precondition(text),
            Self::DiskFull(_) | Self::ShardUnavailable(_) | Self::Remote { .. } => Status::aborted(text),
            Self::Damaged(_) | Self::DamagedProtectedFile { .. } | Self::Unconfirmed(_) => Status::data_loss(text),
            Self::Cancelled => Status::unavailable(text),
            Self::Checkpoint(_) | Self::File { .. } => Status::internal(text),
        }
    }
}

/// Converts an I/O error of reading or sending a file.
fn file_error(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| match source.kind() {
        // `PartWriter` returns this error when the caller has disconnected or the node stops.
        io::ErrorKind::BrokenPipe => BackupError::Cancelled,
        io::ErrorKind::StorageFull => BackupError::DiskFull(source.to_string()),
        _ => source.downcast().unwrap_or_else(|source| BackupError::File { step, path, source }),
    }
}

#[derive(Debug)]
pub struct Backups {
    dir: PathBuf,
    extra_files: ExtraFiles,
    /// Messages are refused when less disk space is free. Unit: bytes.
    reserve_bytes: u64,
    /// Held while a backup is made.
    semaphore: Arc<Semaphore>,
    last_backup: Arc<LastBackup>,
}

impl Backups {
    /// Prepares backups of a node with these settings.
    pub fn new(config: &Config, last_backup: Arc<LastBackup>) -> Self {
        Self {
            dir: config.dir.clone(),
            extra_files: config.backup_files.clone(),
            reserve_bytes: config.disk_reserve_bytes,
            semaphore: Arc::new(Semaphore::new(1)),
            last_backup,
        }
    }

    /// Newest backup that a caller has confirmed as stored.
    pub fn last_backup(&self) -> &LastBackup {
        &self.last_backup
    }

    /// Path of the configuration file, if the node was started with one and it is gone.
    pub async fn missing_config_file(&self) -> Option<PathBuf> {
        let path = self.extra_files.config_file.clone()?;
        tokio::task::spawn_blocking(move || if path.is_file() { None } else { Some(path) }).await.ok()?
    }

    fn disk_guard(&self, dispatcher: &Dispatcher, rescue: bool) -> DiskGuard {
        let write_gate = dispatcher.appender.write_gate();
        let refused = if write_gate.is_reserve_used_up() {
            RefusedWrites::All
        } else if write_gate.is_disk_full() {
            RefusedWrites::Messages
        } else {
            RefusedWrites::None
        };
        DiskGuard::start(&self.dir, self.reserve_bytes, refused, rescue)
    }

    /// Makes the checkpoints of a backup. Returns the receiver of its bytes, and the future that sends them. That ends
    /// with the last byte, with an error, or when the caller is gone, and removes all temporary files.
    ///
    /// The order matters. Records of erasures are copied first, and the checkpoint of this node, which has the
    /// metadata, comes last. So no user counts as erased whose data are in the backup, and no message lacks its
    /// metadata.
    pub async fn start(
        &self,
        dispatcher: &Dispatcher,
        reconciler: Option<&Reconciler>,
        request: pb::BackupRequest,
        stop: CancellationToken,
    ) -> Result<(mpsc::Receiver<PartResult>, impl Future<Output = ()> + use<>), BackupError> {
        let permit = Arc::clone(&self.semaphore).try_acquire_owned().map_err(|_| BackupError::Busy)?;
        let workspace = Workspace::for_local_backup(self.disk_guard(dispatcher, request.rescue), permit)?;
        let shards = &dispatcher.shards;
        if !request.base_cluster.is_empty() && *request.base_cluster != *shards.layout().cluster_id {
            return Err(BackupError::ForeignBase);
        }
        let data_dir = self.extra_files.data_dir.clone();
        // This waits for repairs.
        protected_files::check(&data_dir).await.map_err(file_error("check", &data_dir))?;
        let (protected_files, mut damaged_protected) =
            workspace.run(move |dir| files::copy_protected_files(&data_dir, &dir, request.rescue)).await?;
        let created_at_ms = unix_ms_u64();
        let (parts, mut checkpoints) = request_checkpoints(dispatcher, reconciler, request.rescue).await?;
        let is_local = |shard: &u16| !parts.iter().any(|part| part.shards.contains(shard));
        let local_shards = (0..shards.shard_count()).filter(is_local).collect();
        let Checkpoint { files: db_files, mut unconfirmed, mut damaged } =
            workspace.checkpoint(dispatcher, local_shards, request.rescue).await?;
        for checkpoint in &mut checkpoints {
            unconfirmed.append(&mut checkpoint.unconfirmed);
            damaged.append(&mut checkpoint.damaged);
        }
        damaged.append(&mut damaged_protected);
        unconfirmed.sort_unstable();
        unconfirmed.dedup();
        // Small files come first, so that they are read right after their sizes, and an error is reported early.
        let extra_files = self.extra_files.clone();
        let with_plugins = !request.no_plugins;
        let mut sources = workspace.run(move |_| extra_files.list(with_plugins)).await?;
        sources.extend(protected_files.into_iter().chain(db_files));

        let base_names: BTreeSet<&str> = request.base_tables.iter().map(String::as_str).collect();
        let mut base = BaseBackup { created_at_ms: request.base_time_ms, files: Vec::new() };
        let mut files = Vec::new();
        let mut is_needed = |entry: &FileEntry| {
            let is_in_base = entry.name.starts_with("cluster/") && base_names.contains(entry.name.as_str());
            if is_in_base {
                base.files.push(entry.clone());
            } else {
                files.push(entry.clone());
            }
            !is_in_base
        };
        sources.retain(|source| is_needed(&source.entry));
        for checkpoint in &mut checkpoints {
            checkpoint.files.retain(|(_, entry)| is_needed(entry));
        }
        let local_id_time_ms = dispatcher.id_service.ceiling_ms().await;
        let id_times = checkpoints.iter().map(|checkpoint| checkpoint.id_time_max_ms);
        let manifest = Manifest {
            format: if parts.is_empty() { FORMAT_VERSION } else { FORMAT_WITH_PARTS },
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: shards.layout().cluster_id.to_string(),
            node: shards.groups().node().0,
            features: shards.feature_level(),
            created_at_ms,
            id_time_max_ms: id_times.fold(local_id_time_ms, u64::max),
            base: Some(base).filter(|base| base.created_at_ms > 0),
            protections: self.extra_files.protections.clone(),
            enforced_expire: shards.enforced_expire(),
            verified: damaged.is_empty(),
            unconfirmed,
            damaged,
            parts,
            files,
        };
        let (parts_tx, parts_rx) = mpsc::channel(QUEUED_PARTS_MAX);
        let (remote_files, pull) = RemoteFiles::new(checkpoints);
        let sink = PartSink { tx: parts_tx, stop };
        let disk_guard = workspace.disk_guard().clone();
        let db = if request.rescue { None } else { Some(shards.db().clone()) };
        let archive = Archive { manifest, sources, db, remote_files, bytes_per_s: request.bytes_per_s, disk_guard };
        let send = async move {
            let job_sink = sink.clone();
            let (result, _) =
                tokio::join!(workspace.run(move |_| archive.write(&job_sink)), sink.stop.run_until_cancelled(pull));
            workspace.close().await;
            if let Err(error) = result {
                tracing::warn!(err = error.to_text(), "a backup did not complete");
                // The caller may be gone.
                sink.stop.run_until_cancelled(sink.tx.send(Err(error.to_status()))).await;
            }
        };
        Ok((parts_rx, send))
    }

    /// Contributes to the backups that other nodes make. Runs until `stop`.
    pub async fn serve_other_nodes(
        self: Arc<Self>,
        conns: mpsc::Receiver<BackupConn>,
        dispatcher: Arc<Dispatcher>,
        stop: CancellationToken,
    ) {
        // The timers of all nodes may start their backups at the same time.
        let conns = ReceiverStream::new(conns).take_until(stop.cancelled());
        conns
            .enumerate()
            .for_each_concurrent(CLUSTER_NODES_MAX, |(number, conn)| {
                self.serve_other_node(number, conn, &dispatcher, &stop)
            })
            .await;
    }

    async fn serve_other_node(
        &self,
        number: usize,
        mut conn: BackupConn,
        dispatcher: &Arc<Dispatcher>,
        stop: &CancellationToken,
    ) {
        let request = match stop.run_until_cancelled(remote::receive_request(&mut conn)).await {
            Some(Ok(request)) => request,
            Some(Err(err)) => return tracing::warn!(%err, "another node has not said what its backup needs"),
            None => return,
        };
        let workspace = Workspace::for_other_node(self.disk_guard(dispatcher, request.rescue), number);
        let serving = remote::serve(&mut conn, request, workspace.as_ref().map_err(BackupError::to_text), dispatcher);
        if let Some(Err(err)) = stop.run_until_cancelled(serving).await {
            tracing::warn!(%err, "the backup of another node did not get the messages of this node");
        }
        if let Ok(workspace) = workspace {
            workspace.close().await;
        }
    }
}

/// Gets checkpoints from other nodes for the shards that this node lacks.
async fn request_checkpoints(
    dispatcher: &Dispatcher,
    reconciler: Option<&Reconciler>,
    rescue: bool,
) -> Result<(Vec<BackupPart>, Vec<RemoteCheckpoint>), BackupError> {
    let Some(reconciler) = reconciler else { return Ok(Default::default()) };
    let shards = &dispatcher.shards;
    let peers = reconciler.links().calls();
    let members = shards.cluster_state().members();
    let view = reconciler.replica_view(&members);
    let mut sources: BTreeMap<u16, Vec<NodeId>> = BTreeMap::new();
    for shard in (0..shards.shard_count()).filter(|shard| !shards.can_read(&members, *shard)) {
        let nodes = view.sources(&members, channel_group_id(shard)).into_iter();
        sources.insert(shard, nodes.filter(|node| *node != shards.groups().node()).collect());
    }
    let mut last_error = None;
    loop {
        let parts = remote::choose_parts(sources.clone()).map_err(|error| last_error.take().unwrap_or(error))?;
        match try_join_all(parts.iter().map(|part| RemoteCheckpoint::request(&peers, part, rescue))).await {
            // The node may be behind, or short of disk space, so the other replicas are tried.
            Err(error @ BackupError::Remote { node, .. }) => {
                sources.values_mut().for_each(|nodes| nodes.retain(|id| id.0 != node));
                last_error = Some(error);
            }
            checkpoints => return Ok((parts, checkpoints?)),
        }
    }
}

/// Everything that is written into the backup file.
struct Archive {
    manifest: Manifest,
    /// The first files of the manifest. The others are in `remote_files`.
    sources: Vec<SourceFile>,
    /// Database whose table files are among `sources`. `None`: they have been checked.
    db: Option<DataDb>,
    remote_files: RemoteFiles,
    bytes_per_s: u64,
    disk_guard: DiskGuard,
}

impl Archive {
    /// Blocking.
    fn write(self, sink: &PartSink) -> Result<(), BackupError> {
        let Self { manifest, sources, db, mut remote_files, bytes_per_s, disk_guard } = self;
        let dir = &disk_guard.dir;
        let entries = manifest.files.clone();
        let total_bytes = total_size(&manifest).map_err(file_error("list", dir))?;
        let part_writer = PartWriter::new(sink, total_bytes, bytes_per_s, &disk_guard);
        let mut writer = Writer::new(part_writer, manifest).map_err(file_error("list", dir))?;
        for source in &sources {
            writer.write_file(source.open()?).map_err(file_error("read", &source.path))?;
            db.iter().try_for_each(|db| source.verify(db))?;
        }
        for FileEntry { name, bytes, .. } in entries.iter().skip(sources.len()) {
            writer.write_file(remote_files.by_ref().take(*bytes)).map_err(file_error("read", Path::new(name)))?;
        }
        writer.finish().map_err(file_error("list", dir)).map(drop)
    }
}
