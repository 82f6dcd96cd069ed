//! Online backups: a snapshot of the state database and other files of the node, streamed to the caller as one archive.
//!
//! [`Backups`] makes one backup at a time, on a thread of low priority. [`files`] lists the files, [`part_writer`]
//! limits the speed, and [`last_backup`] remembers the last backup. The crate `wk-backup` defines the format.
//! [`crate::node::restore`] handles the first start after a restore.

mod files;
mod last_backup;
mod part_writer;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_backup::{BaseBackup, FORMAT_VERSION, Manifest, Writer, total_size};
use wk_base::clock::unix_ms_u64;
use wk_base::error::error_chain;
use wk_proto::cluster::v1 as pb;
use wk_store::{DataDb, StoreError, can_hard_link};
use wk_telemetry::IntGauge;

pub use files::ExtraFiles;
pub use last_backup::LastBackup;
pub use part_writer::PartResult;

use crate::config::Config;
use crate::ids::IdService;
use crate::read_pool::{Priority, ReadPool};
use crate::rpc::Dispatcher;
use part_writer::{DiskGuard, PartSink, PartWriter};

/// Temporary copy of the state, in the folder of this daemon.
const TEMP_FOLDER: &str = "backup";
/// Maximum number of parts that wait for the caller.
const QUEUED_PARTS_MAX: usize = 8;

/// The backup has failed. The text names the failed step, and its file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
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
    /// The caller is gone, or the node stops.
    #[error("the node is stopping")]
    Cancelled,
}

impl BackupError {
    /// Converts the error, with all its causes, for the operator.
    fn to_status(&self) -> Status {
        let text = error_chain(self);
        match self {
            Self::DiskFull(_) => Status::aborted(text),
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
        _ => BackupError::File { step, path, source },
    }
}

/// Removes the files of an interrupted backup.
pub fn remove_temp_files(folder: &Path) {
    let folder = folder.join(TEMP_FOLDER);
    match fs::remove_dir_all(&folder) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%err, folder = %folder.display(),
                "temporary files of a backup were not removed and use disk space");
        }
        _ => {}
    }
}

#[derive(Debug)]
pub struct Backups {
    folder: PathBuf,
    extra_files: ExtraFiles,
    /// Messages are refused when less disk space is free. Unit: bytes.
    reserve_bytes: u64,
    /// Held while a backup is made.
    semaphore: Arc<Semaphore>,
    last_backup: LastBackup,
}

impl Backups {
    /// Prepares backups of a node with these settings. `time_gauge`: metric with the time of the last backup.
    pub fn new(config: &Config, time_gauge: IntGauge) -> Self {
        Self {
            folder: config.folder.clone(),
            extra_files: config.backup_files.clone(),
            reserve_bytes: config.disk_reserve_bytes,
            semaphore: Arc::new(Semaphore::new(1)),
            last_backup: LastBackup::open(&config.folder, time_gauge),
        }
    }

    /// Newest backup that a caller has confirmed as stored.
    pub fn last_backup(&self) -> &LastBackup {
        &self.last_backup
    }

    /// Begins a backup. It ends with its last part, with an error, or when the caller is gone. The returned oneshot
    /// receiver completes when all temporary files are removed.
    ///
    /// # Errors
    /// Another backup is in progress, or the caller's full backup belongs to another cluster.
    pub fn start(
        &self,
        dispatcher: &Dispatcher,
        request: pb::BackupRequest,
        stop: CancellationToken,
    ) -> Result<(mpsc::Receiver<PartResult>, oneshot::Receiver<()>), Status> {
        let permit = Arc::clone(&self.semaphore)
            .try_acquire_owned()
            .map_err(|_| Status::resource_exhausted("another backup is under way"))?;
        let cluster_id = &*dispatcher.shards.layout().cluster_id;
        if !request.have_cluster.is_empty() && request.have_cluster != cluster_id {
            return Err(Status::failed_precondition(
                "the full backup is of another cluster: make a full backup of this cluster",
            ));
        }
        let manifest = Manifest {
            format: FORMAT_VERSION,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: cluster_id.to_owned(),
            node: dispatcher.shards.groups().node().0,
            features: dispatcher.shards.feature_level(),
            security_settings: self.extra_files.security_settings.clone(),
            ..Manifest::default()
        };
        let disk_guard = DiskGuard { folder: self.folder.clone(), reserve_bytes: self.reserve_bytes };
        let (db, id_service) = (dispatcher.shards.db().clone(), dispatcher.id_service.clone());
        let job = BackupJob {
            folder: self.folder.clone(),
            extra_files: self.extra_files.clone(),
            db,
            id_service,
            manifest,
            request,
            disk_guard,
            _permit: permit,
        };
        let (parts_tx, parts_rx) = mpsc::channel(QUEUED_PARTS_MAX);
        let (done_tx, done_rx) = oneshot::channel::<()>();
        let pool =
            ReadPool::start(1, Priority::Low).map_err(|err| Status::unavailable(format!("start a thread: {err}")))?;
        // The job holds the last handle of its thread, so the thread ends with it.
        let keep_alive = pool.clone();
        let run = move || {
            job.run(&PartSink { tx: parts_tx, stop });
            drop((keep_alive, done_tx));
        };
        pool.submit(run).map_err(|refusal| refusal.to_status())?;
        Ok((parts_rx, done_rx))
    }
}

struct BackupJob {
    folder: PathBuf,
    extra_files: ExtraFiles,
    db: DataDb,
    id_service: IdService,
    /// Manifest, still without times and files.
    manifest: Manifest,
    request: pb::BackupRequest,
    disk_guard: DiskGuard,
    _permit: OwnedSemaphorePermit,
}

impl BackupJob {
    fn run(mut self, sink: &PartSink) {
        let result = self.write_archive(sink);
        remove_temp_files(&self.folder);
        if let Err(error) = result {
            let status = error.to_status();
            tracing::warn!(err = status.message(), "a backup did not complete");
            // The caller may be gone.
            sink.send(Err(status));
        }
    }

    fn write_archive(&mut self, sink: &PartSink) -> Result<(), BackupError> {
        self.disk_guard.check().map_err(file_error("write", &self.folder))?;
        let folder = self.folder.join(TEMP_FOLDER);
        fs::create_dir_all(&folder).map_err(file_error("make", &folder))?;
        if !can_hard_link(self.db.path(), &folder) {
            // RocksDB has to copy the files in this case, and does not check the free space.
            self.disk_guard.check_for_copy(self.db.stats().files_bytes).map_err(file_error("write", &folder))?;
        }
        let checkpoint = folder.join("data");
        let audit_files = files::copy_audit_files(&self.extra_files.data_dir, &folder)?;
        let mut manifest = std::mem::take(&mut self.manifest);
        manifest.created_at_ms = unix_ms_u64();
        self.db.checkpoint(&checkpoint).map_err(BackupError::Checkpoint)?;
        manifest.id_time_max_ms = self.id_service.ceiling_ms();
        let base_names: BTreeSet<&str> = self.request.have.iter().map(String::as_str).collect();
        let (in_base, db_files) = files::list_db_files(&checkpoint)?
            .into_iter()
            .partition::<Vec<_>, _>(|source| base_names.contains(source.entry.name.as_str()));
        // Small files come first, so that a read error is reported early.
        let sources: Vec<_> =
            self.extra_files.list(!self.request.no_plugins)?.into_iter().chain(audit_files).chain(db_files).collect();
        manifest.files = sources.iter().map(|source| source.entry.clone()).collect();
        let base = BaseBackup {
            created_at_ms: self.request.since_ms,
            files: in_base.into_iter().map(|source| source.entry).collect(),
        };
        manifest.base = Some(base).filter(|base| base.created_at_ms > 0);
        let total_bytes = total_size(&manifest).map_err(file_error("list", &self.folder))?;
        let part_writer = PartWriter::new(sink, total_bytes, self.request.bytes_per_s, &self.disk_guard);
        let mut writer = Writer::new(part_writer, manifest).map_err(file_error("list", &self.folder))?;
        for source in &sources {
            writer.write_file(source.open()?).map_err(file_error("read", &source.path))?;
        }
        writer.finish().map_err(file_error("list", &self.folder)).map(drop)
    }
}
