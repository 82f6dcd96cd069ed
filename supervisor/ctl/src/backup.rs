//! `wkctl backup`: writes a backup of the whole node to one file, or stores it with restic. The cluster daemon sends
//! the data. The command only reports success if the backup is complete.

mod audit;
mod base;
pub(crate) mod dir;
mod download;
pub(crate) mod partial_file;
pub(crate) mod progress;
mod restic;
mod schedule;
pub(crate) mod shutdown_signals;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use serde_json::json;
use tokio::time::{sleep, timeout};
use wk_backup::Manifest;
use wk_os::clock::unix_ms_u64;
use wk_os::disk::DiskSpace;
use wk_os::file::sync_dir;
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::{BackupRequest, BackupStoredRequest, StatusReply, StatusRequest};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, Exit};

use crate::cli::{BackupArgs, OutputFormat};
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::humanize::{format_bytes, format_duration, format_utc};
use crate::restore::unconfirmed_note;
use crate::{daemon_client, json, nodes};
use dir::BackupFile;
use download::{Download, status_failure, truncated_failure};
use partial_file::PartialFile;
use progress::{ProgressPrinter, warn};
use restic::{LockWait, RepositoryCheck};
use shutdown_signals::ShutdownSignals;

/// If a backup has not begun after this time, the command says what it waits for.
const WAIT_WARNING_DELAY: Duration = Duration::from_secs(2);
/// The status warns if the last backup is older than this. Daily backups are assumed. Unit: ms.
const STALE_AFTER_MS: u64 = 2 * 86_400_000;

/// A new full backup is only recommended if the incremental one is larger than this.
const LARGE_INCREMENT_BYTES: u64 = 64 << 20;
/// Interval at which `--daily` reads the clock.
const SCHEDULE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Repositories of restic begin with one of these and a colon.
const RESTIC_SCHEMES: [&str; 8] = ["s3", "sftp", "rest", "b2", "gs", "azure", "swift", "rclone"];

#[derive(Debug, Clone, PartialEq, Eq)]
enum BackupTarget {
    Stdout,
    File(PathBuf),
    Dir(PathBuf),
}

impl BackupTarget {
    fn describe(&self) -> String {
        match self {
            Self::Stdout => "stdout".to_owned(),
            Self::File(path) | Self::Dir(path) => {
                std::path::absolute(path).as_ref().unwrap_or(path).display().to_string()
            }
        }
    }

    fn from_arg(arg: &Path) -> Result<Self, Failure> {
        if arg == Path::new("-") {
            return match io::stdout().is_terminal() {
                true => {
                    Err(Failure::new(Exit::Usage, "a backup cannot be written to a terminal: wkctl backup - > FILE"))
                }
                false => Ok(Self::Stdout),
            };
        }
        if is_url(&arg.to_string_lossy()) {
            let text = "the target is a URL, not a file or folder. `wkctl backup --restic` sends backups to S3 or to \
                another machine: see docs/operate/restic.md. For a local path with this name, begin it with ./";
            return Err(Failure::new(Exit::Usage, text));
        }
        if arg.as_os_str().as_encoded_bytes().ends_with(b"/") || arg.is_dir() {
            let created = dir::create(arg, sync_dir);
            return created.map(|()| Self::Dir(arg.to_owned())).map_err(|err| partial_file::io_failure(arg, &err));
        }
        // Resolve a symbolic link instead of replacing it, so that it points to the new backup.
        let path = fs::canonicalize(arg).or_else(|_| std::path::absolute(arg))?;
        match fs::metadata(&path) {
            Ok(metadata) if !metadata.is_file() => {
                Err(Failure::new(Exit::Usage, format!("{} is no file", path.display())))
            }
            _ => Ok(Self::File(path)),
        }
    }
}

/// Recognises `scheme://host`, `host:/folder`, and the repositories of restic. Other names may have a colon.
fn is_url(target: &str) -> bool {
    target.split_once(':').is_some_and(|(scheme, rest)| {
        !scheme.contains('/') && (rest.starts_with('/') || RESTIC_SCHEMES.contains(&scheme))
    })
}

/// Place of a stored backup.
#[derive(Debug)]
enum Location {
    Stdout,
    File(PathBuf),
    Snapshot(String),
}

#[derive(Debug)]
struct CompletedBackup {
    location: Location,
    bytes: u64,
    manifest: Manifest,
}

impl CompletedBackup {
    fn new(location: Location, download: Download) -> Self {
        Self { location, bytes: download.total_bytes, manifest: download.manifest }
    }
}

/// Makes a backup, or one each day.
pub(crate) async fn run(args: &BackupArgs, node: NodeSelector<'_>, output: OutputFormat) -> Result<Exit, Failure> {
    let command = BackupCommand { args, node, output };
    if let Some(to) = &args.to {
        return command.write_to(&BackupTarget::from_arg(to)?).await;
    }
    let mut signals = ShutdownSignals::new()?;
    let work = Box::pin(async {
        match args.daily {
            Some(time_of_day_ms) => command.upload_daily(time_of_day_ms).await,
            None => command.upload(&mut UploadState::default()).await,
        }
    });
    // Cancelling the work stops restic.
    tokio::select! {
        result = work => result.map(|()| Exit::Success),
        () = signals.recv() => match args.daily {
            Some(_) => Ok(Exit::Success),
            None => Err(Failure::new(Exit::Cancelled, "interrupted: no incomplete snapshot is left")),
        },
    }
}

/// State that `--daily` carries from one attempt to the next.
#[derive(Debug, Default)]
struct UploadState {
    /// Time of the last backup, even if it does not count. `None`: not known yet.
    last_ms: Option<u64>,
    /// Check that came before a failed upload.
    unused_check: Option<RepositoryCheck>,
}

struct BackupCommand<'a> {
    args: &'a BackupArgs,
    node: NodeSelector<'a>,
    output: OutputFormat,
}

impl BackupCommand<'_> {
    async fn write_to(&self, target: &BackupTarget) -> Result<Exit, Failure> {
        if self.args.keep.is_some() && !matches!(target, BackupTarget::Dir(_)) {
            return Err(Failure::new(Exit::Usage, "--keep needs a folder: wkctl backup FOLDER/ --keep N"));
        }
        let base = match &self.args.since {
            Some(path) => Some(base::find_intact(path, self.node_status().await?.node_id)?),
            None => None,
        };
        let mut cluster = self.dial().await?;
        let download = self.start(&mut cluster, target.describe(), base.as_ref()).await?;
        let completed = receive(download, target, self.output).await?;
        if completed.manifest.is_rescue() {
            print_result(&completed, &[], self.output)?;
            return Ok(Exit::Incomplete);
        }
        record_as_last(&mut cluster, &completed).await;
        if base.is_some_and(|base| completed.bytes > base.bytes / 2 && completed.bytes > LARGE_INCREMENT_BYTES) {
            warn("this increment is more than half the size of the full backup: make a new full backup");
        }
        let deleted = match (target, &completed.location) {
            (BackupTarget::Dir(dir), Location::File(path)) => dir::prune(dir, path, self.args.keep),
            _ => Ok(Vec::new()),
        };
        let names: Vec<String> = deleted.iter().flatten().map(|path| path.display().to_string()).collect();
        print_result(&completed, &names, self.output)?;
        deleted.map(|_| Exit::Success)
    }

    /// Stores a backup with restic, and notes its time in `state`. If the repository is intact, older ones are
    /// deleted. The backup counts last of all, because the deletion can find damage too.
    async fn upload(&self, state: &mut UploadState) -> Result<(), Failure> {
        // The list comes first, so that the node exports nothing if the password is wrong or the repository is locked.
        let earlier = restic::list_snapshots().await?;
        // The check can take long, so it is not begun for a node that is down.
        self.node_status().await?;
        let check = RepositoryCheck::begin(&earlier, self.args.check_cycle, state.unused_check.take()).await;
        state.unused_check = Some(check.clone());
        let mut cluster = self.dial().await?;
        let (id, download) = self.upload_when_unlocked(&mut cluster, &check.tag()).await?;
        let completed = CompletedBackup::new(Location::Snapshot(id.clone()), download);
        *state = UploadState { last_ms: Some(completed.manifest.created_at_ms), unused_check: None };
        check.finish(&id).await?;
        let expired = restic::select_expired(earlier, &completed.manifest, self.args.keep.unwrap_or(u32::MAX));
        let result = restic::forget(&expired).await;
        if result.is_err() {
            check.after_failed_rotation(&id, &expired).await?;
        }
        record_as_last(&mut cluster, &completed).await;
        print_result(&completed, if result.is_ok() { &expired } else { &[] }, self.output)?;
        result
    }

    /// Returns the id of the snapshot, and the finished download.
    async fn upload_when_unlocked(
        &self,
        cluster: &mut AdminClient<DaemonChannel>,
        tag: &str,
    ) -> Result<(String, Download), Failure> {
        let mut lock_wait = LockWait::new();
        loop {
            // The address of the repository may contain a password, so the audit log does not get it.
            let mut download = self.start(cluster, "restic".to_owned(), None).await?;
            let failure = match restic::upload(&mut download, tag, self.output).await {
                Ok(id) => return Ok((id, download)),
                Err(failure) => failure,
            };
            // The node must not hold its checkpoint during the wait.
            drop(download);
            restic::wait_for_upload_lock(&mut lock_wait, failure).await?;
        }
    }

    /// No restart, failed check or failed rotation causes another backup, because those would displace earlier days.
    async fn upload_daily(&self, time_of_day_ms: u64) -> ! {
        let mut state = UploadState::default();
        let mut pause = Duration::ZERO;
        loop {
            let result = match state.last_ms {
                None => self.find_last_ms(time_of_day_ms).await.map(|ms| state.last_ms = Some(ms)),
                Some(ms) if schedule::is_due(time_of_day_ms, ms, unix_ms_u64()) => self.upload(&mut state).await,
                Some(_) => {
                    sleep(SCHEDULE_POLL_INTERVAL).await;
                    continue;
                }
            };
            match result {
                Ok(()) => pause = Duration::ZERO,
                Err(failure) => {
                    pause = schedule::retry_pause(pause);
                    warn(&format!("{failure}; continuing in {}", humantime::format_duration(pause)));
                    sleep(pause).await;
                }
            }
        }
    }

    /// Time of the last backup before the start of this process. The node does not know those that failed their check.
    async fn find_last_ms(&self, time_of_day_ms: u64) -> Result<u64, Failure> {
        let status = self.node_status().await?;
        let times_ms = restic::node_times_ms(&restic::list_snapshots().await?, &status);
        let now_ms = unix_ms_u64();
        let today_ms = times_ms.into_iter().find(|ms| !schedule::is_due(time_of_day_ms, *ms, now_ms));
        Ok(today_ms.unwrap_or(status.backup_ms))
    }

    async fn dial(&self) -> Result<AdminClient<DaemonChannel>, Failure> {
        let channel = daemon_client::dial(Daemon::Cluster, self.node).await?;
        Ok(AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    async fn node_status(&self) -> Result<StatusReply, Failure> {
        let reply = self.dial().await?.status(StatusRequest {}).await;
        Ok(reply.map_err(|status| status_failure(&status))?.into_inner())
    }

    /// Requests the backup. `target`: text for the audit log.
    async fn start(
        &self,
        cluster: &mut AdminClient<DaemonChannel>,
        target: String,
        base: Option<&BackupFile>,
    ) -> Result<Download, Failure> {
        let Self { args, node, .. } = *self;
        // Recorded first, because an interrupted backup has exported data too.
        let audit_result = audit::record(cluster, target, node).await;
        let mut call = pin!(cluster.backup(build_request(args, base)));
        let response = match timeout(WAIT_WARNING_DELAY, call.as_mut()).await {
            Ok(response) => response,
            Err(_) => {
                nodes::missing_quorum_warning(node).await.iter().for_each(|text| warn(text));
                call.await
            }
        };
        let (headers, parts, _) = response.map_err(|status| status_failure(&status))?.into_parts();
        if let Err(reason) = audit_result {
            warn(&format!("this backup may be missing in the audit log: {reason}"));
        }
        if let Some(path) = headers.get_bin(wk_backup::MISSING_CONFIG_HEADER).and_then(|path| path.to_bytes().ok()) {
            let path = String::from_utf8_lossy(&path);
            warn(&format!("the backup lacks the configuration file, because {path} is missing"));
        }
        Download::start(parts, base).await
    }
}

async fn record_as_last(cluster: &mut AdminClient<DaemonChannel>, completed: &CompletedBackup) {
    let CompletedBackup { manifest, bytes, .. } = completed;
    let request = BackupStoredRequest { time_ms: manifest.created_at_ms, bytes: *bytes, full: manifest.base.is_none() };
    if let Err(status) = cluster.backup_kept(request).await {
        warn(&format!("the backup is complete, but the node could not record it: {}", status.message()));
    }
}

fn build_request(args: &BackupArgs, base: Option<&BackupFile>) -> BackupRequest {
    BackupRequest {
        base_tables: base.map(sst_names).unwrap_or_default(),
        base_cluster: base.map(|base| base.manifest.cluster.clone()).unwrap_or_default(),
        base_time_ms: base.map_or(0, |base| base.manifest.created_at_ms),
        bytes_per_s: args.limit.unwrap_or(0),
        no_plugins: args.no_plugins,
        rescue: args.rescue,
    }
}

fn sst_names(base: &BackupFile) -> Vec<String> {
    base.manifest.files.iter().filter(|file| file.name.ends_with(".sst")).map(|file| file.name.clone()).collect()
}

/// Target of the received data.
enum Sink {
    Stdout(File),
    File { partial_file: PartialFile, path: PathBuf, signals: ShutdownSignals },
}

impl Sink {
    fn open(target: &BackupTarget, now_ms: u64, total_bytes: u64) -> Result<Self, Failure> {
        let path = match target {
            // Write without the line buffer of the standard library.
            BackupTarget::Stdout => {
                return Ok(Self::Stdout(
                    io::stdout().as_fd().try_clone_to_owned().map_err(|err| stdout_failure(&err))?.into(),
                ));
            }
            BackupTarget::File(path) => path.clone(),
            BackupTarget::Dir(dir) => {
                // If something cannot be deleted, this is reported after the backup.
                dir::remove_partial_files(dir).ok();
                dir.join(dir::file_name(now_ms))
            }
        };
        let signals = ShutdownSignals::new()?;
        let partial_file = PartialFile::create(&path)?;
        // Check the free space only now, because the leftovers of a killed run have just been deleted.
        check_disk_space(&path, total_bytes)?;
        Ok(Self::File { partial_file, path, signals })
    }

    fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        match self {
            Self::Stdout(out) => out.write_all(data).map_err(|err| stdout_failure(&err)),
            Self::File { partial_file, .. } => partial_file.write(data),
        }
    }

    /// Waits for a signal to end early. When writing to standard output there is nothing to clean up, so Ctrl-C just
    /// ends this process. Cancel-safe.
    async fn wait_for_signal(&mut self) {
        match self {
            Self::Stdout(_) => std::future::pending().await,
            Self::File { signals, .. } => signals.recv().await,
        }
    }

    fn finish(self) -> Result<Location, Failure> {
        match self {
            Self::Stdout(out) => match out.sync_all() {
                // A pipe cannot be synced.
                Err(err) if err.kind() != io::ErrorKind::InvalidInput => Err(stdout_failure(&err)),
                _ => Ok(Location::Stdout),
            },
            Self::File { partial_file, path, .. } => {
                let verify = |file| dir::read_backup_from(Ok(file), &path).ok().flatten().ok_or_else(truncated_failure);
                partial_file.finish(verify)?;
                Ok(Location::File(path))
            }
        }
    }
}

/// Writes the received data.
async fn receive(
    mut download: Download,
    target: &BackupTarget,
    output: OutputFormat,
) -> Result<CompletedBackup, Failure> {
    ensure_no_backup_is_replaced(&download.manifest, target)?;
    let mut sink = Sink::open(target, unix_ms_u64(), download.total_bytes)?;
    let mut progress = ProgressPrinter::new(output, *target == BackupTarget::Stdout, download.total_bytes);
    loop {
        // Both branches are cancel-safe: a stream and signals.
        let data = tokio::select! {
            data = download.next() => data?,
            () = sink.wait_for_signal() => return Err(shutdown_signals::interrupted_failure()),
        };
        let Some(data) = data else { return Ok(CompletedBackup::new(sink.finish()?, download)) };
        sink.write(&data)?;
        progress.update(download.done_bytes);
    }
}

/// Refuses to write a damaged or unconfirmed backup over a file, which may be the last good one.
fn ensure_no_backup_is_replaced(manifest: &Manifest, target: &BackupTarget) -> Result<(), Failure> {
    match target {
        BackupTarget::File(path) if manifest.is_rescue() && path.exists() => {
            let text = format!("{} exists, and --rescue never overwrites a backup: name another file", path.display());
            Err(Failure::new(Exit::Usage, text))
        }
        _ => Ok(()),
    }
}

/// Checks that the whole backup fits on the disk while the file that it replaces still exists.
fn check_disk_space(path: &Path, total_bytes: u64) -> Result<(), Failure> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    match DiskSpace::for_dir(dir) {
        Ok(disk_space) if disk_space.free_bytes < total_bytes => {
            let text = format!(
                "the backup needs {}, and the disk of {} has only {} free",
                format_bytes(total_bytes),
                dir.display(),
                format_bytes(disk_space.free_bytes)
            );
            Err(Failure::new(Exit::Incomplete, text))
        }
        _ => Ok(()),
    }
}

/// Error when standard output accepts no more data. A backup without its end is not usable.
fn stdout_failure(err: &io::Error) -> Failure {
    Failure::new(Exit::Incomplete, format!("cannot write to standard output ({err}): the written backup is incomplete"))
}

fn print_result(completed: &CompletedBackup, deleted: &[String], output: OutputFormat) -> Result<(), Failure> {
    let (key, path) = match &completed.location {
        Location::Stdout => ("file", "-".to_owned()),
        Location::File(path) => ("file", path.display().to_string()),
        Location::Snapshot(id) => ("snapshot", id.clone()),
    };
    let is_full = completed.manifest.base.is_none();
    let manifest = &completed.manifest;
    let size = format_bytes(completed.bytes);
    let time = format_utc(i64::try_from(manifest.created_at_ms).unwrap_or(i64::MAX));
    let deleted_text = if deleted.is_empty() { String::new() } else { format!("; {} older deleted", deleted.len()) };
    let value = json!({ key: path, "bytes": completed.bytes, "moment_ms": manifest.created_at_ms, "full": is_full,
        "deleted": deleted, "unconfirmed": manifest.unconfirmed, "damaged": manifest.damaged });
    let text = if manifest.is_rescue() {
        let damaged = (!manifest.damaged.is_empty()).then(|| {
            format!(
                "the backup is marked as damaged, and needs `wkctl restore --salvage`: {}",
                manifest.damaged.join(", ")
            )
        });
        let marks: Vec<String> = damaged.into_iter().chain(unconfirmed_note(manifest)).collect();
        format!("{path}: {size}, as of {time}. It does not count as the last backup\n{}", marks.join("\n"))
    } else {
        format!("{path}: {size}, all data as of {time}{deleted_text}")
    };
    let text = json::render_line(output, &value, &text, &path);
    // With `-`, standard output contains the backup.
    if matches!(completed.location, Location::Stdout) {
        // The error is ignored: it means that standard error is closed.
        writeln!(io::stderr(), "{text}").ok();
    } else {
        writeln!(io::stdout(), "{text}")?;
    }
    Ok(())
}

/// Last backup, as shown by `wkctl status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastBackup {
    /// Time of the last backup. 0: there is none. Unit: ms since 1970.
    pub(crate) created_at_ms: u64,
    pub(crate) bytes: u64,
}

impl LastBackup {
    /// Returns the status line, and whether the backup is recent enough.
    pub(crate) fn status_line(self, now_ms: u64) -> (String, bool) {
        let age_ms = now_ms.saturating_sub(self.created_at_ms);
        match self.created_at_ms {
            0 => ("no backup: `wkctl backup FILE` makes one".to_owned(), false),
            _ => (
                format!("last backup {} ago, {}", format_duration(age_ms), format_bytes(self.bytes)),
                age_ms < STALE_AFTER_MS,
            ),
        }
    }
}

#[cfg(test)]
mod tests;
