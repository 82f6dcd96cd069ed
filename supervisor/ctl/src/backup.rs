//! `wkctl backup`: writes a backup of the whole node to one file. The cluster daemon sends the data. The command only reports success if
//! the file is complete.

pub(crate) mod ends;
pub(crate) mod folder;
pub(crate) mod part;
pub(crate) mod progress;

use std::fs::{self, DirBuilder, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use serde_json::json;
use tokio::time::timeout;
use tonic::{Code, Status};
use wk_config::{Disk, Env};
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::{BackupKeptRequest, BackupPart, BackupRequest};
use wk_rpc::clock::unix_ms;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, Exit};

use crate::cli::{BackupArgs, Output};
use crate::failure::Failure;
use crate::restore::belongs;
use crate::text::{age, bytes, wall};
use crate::{daemon, json, nodes};
use ends::Ends;
use folder::Backup;
use part::Part;
use progress::Progress;

/// If a backup has not begun after this time, the command says what it waits for.
const SAYS_AFTER: Duration = Duration::from_secs(2);
/// The status warns if the last backup is older than this. Daily backups are assumed. Unit: ms.
const OLD_MS: u64 = 2 * 86_400_000;

/// A new full backup is only recommended if the incremental one is larger than this.
const SMALL_BYTES: u64 = 64 << 20;

/// Target of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
enum To {
    Out,
    File(PathBuf),
    Folder(PathBuf),
}

impl To {
    fn of(typed: &Path) -> Result<Self, Failure> {
        if typed == Path::new("-") {
            return match io::stdout().is_terminal() {
                true => Err(Failure::new(Exit::Usage, "a backup cannot be written to a terminal: wkctl backup - > FILE")),
                false => Ok(Self::Out),
            };
        }
        if typed.as_os_str().as_encoded_bytes().ends_with(b"/") || typed.is_dir() {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(typed);
            return made.map(|()| Self::Folder(typed.to_owned())).map_err(|err| part::wrong(typed, &err));
        }
        // Resolve a symbolic link instead of replacing it, so that it points to the new backup.
        let path = fs::canonicalize(typed).or_else(|_| std::path::absolute(typed))?;
        match fs::metadata(&path) {
            Ok(about) if !about.is_file() => Err(Failure::new(Exit::Usage, format!("{} is no file", path.display()))),
            _ => Ok(Self::File(path)),
        }
    }
}

/// A complete backup.
#[derive(Debug)]
struct Made {
    path: Option<PathBuf>,
    bytes: u64,
    moment_ms: u64,
}

/// Makes a backup.
pub(crate) async fn run(args: &BackupArgs, runtime: Option<&Path>, node: Option<u16>, output: Output, env: &Env) -> Result<Exit, Failure> {
    let to = To::of(&args.to)?;
    let own = match &to {
        To::Folder(folder) => Some(folder),
        _ if args.keep.is_some() => return Err(Failure::new(Exit::Usage, "--keep needs a folder: wkctl backup FOLDER/ --keep N")),
        _ => None,
    };
    let full = args.since.as_deref().map(folder::full).transpose()?;
    let mut cluster =
        AdminClient::new(daemon::dial(Daemon::Cluster, runtime, node, env).await?).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let parts = {
        let mut asked = pin!(cluster.backup(request(args, full.as_ref())));
        match timeout(SAYS_AFTER, asked.as_mut()).await {
            Ok(parts) => parts,
            Err(_) => {
                nodes::unconfirmed(runtime, node, env).await.iter().for_each(|text| warn(text));
                asked.await
            }
        }
    };
    let parts = parts.map_err(|status| failure(&status))?.into_inner();
    let made = receive(parts, &to, full.as_ref(), output).await?;
    let kept = BackupKeptRequest { moment_ms: made.moment_ms, bytes: made.bytes, full: full.is_none() };
    if let Err(status) = cluster.backup_kept(kept).await {
        warn(&format!("the backup is complete, but the node could not record it: {}", status.message()));
    }
    if full.as_ref().is_some_and(|full| made.bytes > full.bytes / 2 && made.bytes > SMALL_BYTES) {
        warn("this increment is more than half the size of the full backup: make a new full backup");
    }
    let gone = match (own, &made.path) {
        (Some(folder), Some(path)) => folder::thin(folder, path, args.keep),
        _ => Ok(Vec::new()),
    };
    tell(&made, full.is_none(), gone.as_deref().unwrap_or_default(), output)?;
    gone.map(|_| Exit::Done)
}

fn request(args: &BackupArgs, full: Option<&Backup>) -> BackupRequest {
    let tables =
        |full: &Backup| full.manifest.files.iter().filter(|file| file.name.ends_with(".sst")).map(|file| file.name.clone()).collect();
    BackupRequest {
        have: full.map(tables).unwrap_or_default(),
        have_cluster: full.map(|full| full.manifest.cluster.clone()).unwrap_or_default(),
        since_ms: full.map_or(0, |full| full.manifest.moment_ms),
        bytes_per_s: args.limit.unwrap_or(0),
        no_plugins: args.no_plugins,
    }
}

/// Target of the received data.
enum Sink {
    Out(File),
    File { part: Part, path: PathBuf, ends: Ends },
}

impl Sink {
    fn open(to: &To, now_ms: u64, all: u64) -> Result<Self, Failure> {
        let path = match to {
            // Write without the line buffer of the standard library.
            To::Out => return Ok(Self::Out(io::stdout().as_fd().try_clone_to_owned().map_err(|err| unread(&err))?.into())),
            To::File(path) => path.clone(),
            To::Folder(folder) => {
                // If something cannot be deleted, this is reported after the backup.
                folder::tidy(folder).ok();
                folder.join(folder::name(now_ms))
            }
        };
        let (ends, part) = (Ends::new()?, Part::create(&path)?);
        // Check the free space only now, because the leftovers of a killed run have just been deleted.
        room(&path, all)?;
        Ok(Self::File { part, path, ends })
    }

    fn take(&mut self, data: &[u8]) -> Result<(), Failure> {
        match self {
            Self::Out(out) => out.write_all(data).map_err(|err| unread(&err)),
            Self::File { part, .. } => part.write(data),
        }
    }

    /// Waits for a signal to end early. When writing to standard output there is nothing to clean up, so Ctrl-C just ends this process.
    /// Cancel-safe.
    async fn ended(&mut self) {
        match self {
            Self::Out(_) => std::future::pending().await,
            Self::File { ends, .. } => ends.next().await,
        }
    }

    fn finish(self, now_ms: u64, bytes: u64, full: Option<&Backup>) -> Result<Made, Failure> {
        match self {
            Self::Out(out) => match out.sync_all() {
                // A pipe cannot be synced.
                Err(err) if err.kind() != io::ErrorKind::InvalidInput => Err(unread(&err)),
                _ => Ok(Made { path: None, bytes, moment_ms: now_ms }),
            },
            Self::File { part, path, .. } => {
                let whole = |file| folder::read_from(Ok(file), &path).ok().flatten().ok_or_else(cut).and_then(|made| completed(made, full));
                let moment_ms = part.finish(whole)?.manifest.moment_ms;
                Ok(Made { path: Some(path), bytes, moment_ms })
            }
        }
    }
}

/// Refuses an incremental backup that does not match its full backup. This happens if the node reused file names for other contents.
fn completed(made: Backup, full: Option<&Backup>) -> Result<Backup, Failure> {
    match full {
        Some(full) if belongs(&full.manifest, &made.manifest).is_err() => {
            let full = full.path.display();
            let text = format!("the data of this node were set back after {full} was made, so it cannot be the base: make a full backup");
            Err(Failure::new(Exit::Usage, text))
        }
        _ => Ok(made),
    }
}

/// Writes the received data. Creates no file before the first piece has arrived. `full`: full backup to which an increment belongs.
async fn receive(
    mut parts: impl Stream<Item = Result<BackupPart, Status>> + Unpin,
    to: &To,
    full: Option<&Backup>,
    output: Output,
) -> Result<Made, Failure> {
    let mut next = parts.try_next().await.map_err(|status| failure(&status))?;
    let (all, now_ms) = (next.as_ref().map_or(0, |part| part.total), u64::try_from(unix_ms()).unwrap_or(0));
    if all == 0 {
        return Err(cut());
    }
    let mut sink = Sink::open(to, now_ms, all)?;
    let (mut progress, mut done) = (Progress::new(output, *to == To::Out, all), 0);
    while let Some(part) = next {
        sink.take(&part.data)?;
        done += u64::try_from(part.data.len()).unwrap_or(0);
        progress.at(done);
        // Both branches are cancel-safe: a stream and signals.
        next = tokio::select! {
            part = parts.try_next() => part.map_err(|status| failure(&status))?,
            () = sink.ended() => return Err(ends::interrupted()),
        };
    }
    if done == all { sink.finish(now_ms, all, full) } else { Err(cut()) }
}

fn cut() -> Failure {
    Failure::new(Exit::Incomplete, "the node sent only a part of the backup: nothing of it is kept")
}

/// Checks that the whole backup fits on the disk while the file that it replaces still exists.
fn room(path: &Path, all: u64) -> Result<(), Failure> {
    let folder = path.parent().unwrap_or(Path::new("/"));
    match Disk::of(folder) {
        Ok(disk) if disk.free < all => {
            let text = format!("the backup has {}, and the disk of {} has room for {}", bytes(all), folder.display(), bytes(disk.free));
            Err(Failure::new(Exit::Incomplete, text))
        }
        _ => Ok(()),
    }
}

/// Error when standard output accepts no more data. A backup without its end is not usable.
fn unread(err: &io::Error) -> Failure {
    Failure::new(Exit::Incomplete, format!("cannot write to standard output ({err}): the written backup is incomplete"))
}

fn failure(status: &Status) -> Failure {
    let message = status.message();
    match status.code() {
        Code::ResourceExhausted => Failure::new(Exit::Temporary, message),
        Code::FailedPrecondition | Code::InvalidArgument => Failure::new(Exit::Usage, message),
        Code::PermissionDenied => Failure::new(Exit::Denied, message),
        Code::Unimplemented => {
            let text = "the cluster daemon that runs is older than this wkctl and makes no backups: `wkctl roll cluster`";
            Failure::new(Exit::Bug, text)
        }
        Code::Unavailable | Code::Cancelled | Code::Unknown => {
            let text = format!("the cluster daemon does not answer ({message}), and nothing is kept: look at `wkctl why cluster`");
            Failure::new(Exit::Unreachable, text)
        }
        _ => Failure::new(Exit::Incomplete, message),
    }
}

/// Prints to standard error, so that programs that read the output are not disturbed.
fn warn(text: &str) {
    // A write error means that standard error is closed.
    writeln!(io::stderr(), "wkctl: {text}").unwrap_or_default();
}

fn tell(made: &Made, full: bool, gone: &[PathBuf], output: Output) -> Result<(), Failure> {
    let path = made.path.as_ref().map_or_else(|| "-".to_owned(), |path| path.display().to_string());
    let (moment, size) = (i64::try_from(made.moment_ms).unwrap_or(i64::MAX), bytes(made.bytes));
    let removed = if gone.is_empty() { String::new() } else { format!("; {} older deleted", gone.len()) };
    let value = json!({ "file": path, "bytes": made.bytes, "moment_ms": made.moment_ms, "full": full, "deleted": gone });
    let text = json::line(output, &value, &format!("{path}: {size}, all data as of {}{removed}", wall(moment)), &path);
    // With `-`, standard output contains the backup.
    if made.path.is_none() {
        writeln!(io::stderr(), "{text}").unwrap_or_default()
    } else {
        writeln!(io::stdout(), "{text}")?
    }
    Ok(())
}

/// Last backup, as shown by `wkctl status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Last {
    /// Time of the last backup. 0: there is none. Unit: ms since 1970.
    pub(crate) moment_ms: u64,
    pub(crate) bytes: u64,
}

impl Last {
    /// Returns the status line, and whether the backup is recent enough.
    pub(crate) fn line(self, now_ms: u64) -> (String, bool) {
        let old = now_ms.saturating_sub(self.moment_ms);
        match self.moment_ms {
            0 => ("no backup: `wkctl backup FILE` makes one".to_owned(), false),
            _ => (format!("last backup {} ago, {}", age(old), bytes(self.bytes)), old < OLD_MS),
        }
    }
}

#[cfg(test)]
mod tests;
