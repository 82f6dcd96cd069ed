//! Online backups: a snapshot of the state database and other files of the node, streamed to the caller as one archive.
//!
//! [`Backups`] makes one backup at a time, on a thread of low priority. [`files`] lists the files, [`parts`] limits the speed, and [`kept`] remembers
//! the last backup. The crate `wk-backup` defines the format. [`crate::node::restored`] handles the first start after a restore.

mod files;
mod kept;
mod parts;

use std::collections::BTreeSet;
use std::error::Error as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use wk_backup::{FORMAT, Manifest, Since, Writer, whole_size};
use wk_proto::cluster::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_store::{DataDb, StoreError, can_link};
use wk_telemetry::IntGauge;

pub use files::Beside;
pub use kept::Kept;
pub use parts::Part;

use crate::config::Config;
use crate::ids::IdService;
use crate::readers::{Priority, Readers};
use crate::rpc::Dispatch;
use parts::{Out, PartWriter, Room};

/// Temporary copy of the state, in the folder of this daemon.
const FOLDER: &str = "backup";
/// Maximum number of parts that wait for the caller.
const PARTS_MAX: usize = 8;

/// The backup has failed. The text names the failed step, and its file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The state could not be copied.
    #[error("copy the state")]
    State(#[source] StoreError),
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
    Short(String),
    /// The caller is gone, or the node stops.
    #[error("the node is stopping")]
    Ended,
}

impl BackupError {
    /// Converts the error, with all its causes, for the operator.
    fn status(&self) -> Status {
        let (mut text, mut cause) = (self.to_string(), self.source());
        while let Some(error) = cause {
            text = format!("{text}: {error}");
            cause = error.source();
        }
        match self {
            Self::Short(_) => Status::aborted(text),
            Self::Ended => Status::unavailable(text),
            Self::State(_) | Self::File { .. } => Status::internal(text),
        }
    }
}

/// Converts an I/O error of reading or sending a file.
fn file_at(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| match source.kind() {
        // `PartWriter` returns this error when the caller has disconnected or the node stops.
        io::ErrorKind::BrokenPipe => BackupError::Ended,
        io::ErrorKind::StorageFull => BackupError::Short(source.to_string()),
        _ => BackupError::File { step, path, source },
    }
}

/// Removes the files of an interrupted backup.
pub fn forget(folder: &Path) {
    let folder = folder.join(FOLDER);
    match fs::remove_dir_all(&folder) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%err, folder = %folder.display(), "temporary files of a backup were not removed and use disk space");
        }
        _ => {}
    }
}

#[derive(Debug)]
pub struct Backups {
    folder: PathBuf,
    beside: Beside,
    /// Messages are refused when less disk space is free. Unit: bytes.
    reserve_bytes: u64,
    /// Held while a backup is made.
    turn: Arc<Semaphore>,
    kept: Kept,
}

impl Backups {
    /// Prepares backups of a node with these settings. `time`: metric with the time of the last backup.
    pub fn new(config: &Config, time: IntGauge) -> Self {
        Self {
            folder: config.folder.clone(),
            beside: config.beside.clone(),
            reserve_bytes: config.disk_reserve_bytes,
            turn: Arc::new(Semaphore::new(1)),
            kept: Kept::open(&config.folder, time),
        }
    }

    /// Newest backup that a caller has confirmed as stored.
    pub fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Begins a backup. It ends with its last part, with an error, or when the caller is gone. The returned oneshot receiver completes when all
    /// temporary files are removed.
    ///
    /// # Errors
    /// Another backup is in progress, or the caller's full backup belongs to another cluster.
    pub fn begin(
        &self,
        dispatch: &Dispatch,
        request: pb::BackupRequest,
        stop: CancellationToken,
    ) -> Result<(mpsc::Receiver<Part>, oneshot::Receiver<()>), Status> {
        let turn = Arc::clone(&self.turn).try_acquire_owned().map_err(|_| Status::resource_exhausted("another backup is under way"))?;
        let cluster = &*dispatch.shards.layout().cluster;
        if !request.have_cluster.is_empty() && request.have_cluster != cluster {
            return Err(Status::failed_precondition("the full backup is of another cluster: make a full backup of this cluster"));
        }
        let manifest = Manifest {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: cluster.to_owned(),
            node: dispatch.shards.groups().node().0,
            features: dispatch.shards.features(),
            protections: self.beside.protections.clone(),
            ..Manifest::default()
        };
        let room = Room { folder: self.folder.clone(), reserve_bytes: self.reserve_bytes };
        let (db, ids) = (dispatch.shards.db().clone(), dispatch.ids.clone());
        let job = Job { folder: self.folder.clone(), beside: self.beside.clone(), db, ids, manifest, request, room, _turn: turn };
        let (to, parts) = mpsc::channel(PARTS_MAX);
        let (done, ended) = oneshot::channel::<()>();
        let thread = Readers::start(1, Priority::Low).map_err(|err| Status::unavailable(format!("start a thread: {err}")))?;
        // The job holds the last handle of its thread, so the thread ends with it.
        let own = thread.clone();
        let run = move || {
            job.run(&Out { to, stop });
            drop((own, done));
        };
        thread.submit(run).map_err(|refusal| refusal.to_status())?;
        Ok((parts, ended))
    }
}

struct Job {
    folder: PathBuf,
    beside: Beside,
    db: DataDb,
    ids: IdService,
    /// Manifest, still without times and files.
    manifest: Manifest,
    request: pb::BackupRequest,
    room: Room,
    _turn: OwnedSemaphorePermit,
}

impl Job {
    fn run(mut self, out: &Out) {
        let made = self.make(out);
        forget(&self.folder);
        if let Err(error) = made {
            let status = error.status();
            tracing::warn!(err = status.message(), "a backup did not complete");
            // The caller may be gone.
            out.send(Err(status));
        }
    }

    fn make(&mut self, out: &Out) -> Result<(), BackupError> {
        self.room.check().map_err(file_at("write", &self.folder))?;
        let folder = self.folder.join(FOLDER);
        fs::create_dir_all(&folder).map_err(file_at("make", &folder))?;
        if !can_link(self.db.path(), &folder) {
            // RocksDB has to copy the files in this case, and does not check the free space.
            self.room.check_copy(self.db.stats().files_bytes).map_err(file_at("write", &folder))?;
        }
        let copy = folder.join("data");
        let records = files::records(&self.beside.data, &folder)?;
        let mut manifest = std::mem::take(&mut self.manifest);
        manifest.moment_ms = u64::try_from(unix_ms()).unwrap_or(0);
        self.db.checkpoint(&copy).map_err(BackupError::State)?;
        manifest.ids_ms = self.ids.ceiling_ms();
        let have: BTreeSet<&str> = self.request.have.iter().map(String::as_str).collect();
        let (known, tables) = files::of_state(&copy)?.into_iter().partition::<Vec<_>, _>(|source| have.contains(source.file.name.as_str()));
        // Small files come first, so that a read error is reported early.
        let sources: Vec<_> = self.beside.files(!self.request.no_plugins)?.into_iter().chain(records).chain(tables).collect();
        manifest.files = sources.iter().map(|source| source.file.clone()).collect();
        let since = Since { moment_ms: self.request.since_ms, files: known.into_iter().map(|source| source.file).collect() };
        manifest.since = Some(since).filter(|since| since.moment_ms > 0);
        let total = whole_size(&manifest).map_err(file_at("list", &self.folder))?;
        let parts = PartWriter::new(out, total, self.request.bytes_per_s, &self.room);
        let mut writer = Writer::new(parts, manifest).map_err(file_at("list", &self.folder))?;
        for source in &sources {
            writer.file(source.open()?).map_err(file_at("read", &source.path))?;
        }
        writer.finish().map_err(file_at("list", &self.folder)).map(drop)
    }
}
