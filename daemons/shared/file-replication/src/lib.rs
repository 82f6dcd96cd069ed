//! Replicates the files that a daemon needs when another node becomes the serving node.
//!
//! The serving node sends them ([`sender`]), and every other node keeps a replica ([`receiver`]). A change is copied
//! within a second, so the last ones may be lost. Files whose changes are acknowledged to somebody are also stored in
//! the raft log ([`file_log`]), from which the next serving node corrects its replicas. These *protected* files have
//! checksums (`wk-protected-files`). A damaged one is neither sent nor stored, but repaired ([`reconcile`]).

#![warn(missing_docs, clippy::missing_errors_doc)]

mod chunks;
mod file_log;
mod logged_files;
mod receiver;
mod reconcile;
mod repairs;
mod sender;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::thread;

use tokio::runtime::Builder;
use wk_os::clock::unix_ms;
use wk_proto::link::v1::FileState;
use wk_proto::link::v1::files_server::FilesServer;
use wk_rpc::NodeTableWatch;
use wk_types::Daemon;

pub use file_log::{CommitError, FileLog, NOT_REPLICATED};
pub use receiver::FileFollower;
pub use sender::FilesService;

type FileStates = BTreeMap<String, FileState>;
/// Listings of subfolders, with the time of the folder's last change. Unit: ms since 1970.
type Listings = HashMap<String, (i64, FileStates)>;

/// A folder can change twice within the resolution of its time stamp. So a listing is reused only if it was made at
/// least this long after the last change. Unit: ms.
const MTIME_RESOLUTION_MS: i64 = 1_000;

/// Files of one daemon. Files whose names end with `lock` or `.new`, or begin with a dot, are not copied.
#[derive(Debug, Clone)]
pub struct ReplicatedFiles {
    /// Daemon that owns the files.
    pub daemon: Daemon,
    /// Folder of the files. Files in its subfolders belong to them, too.
    pub dir: PathBuf,
    /// Id of this node.
    pub node: u16,
    /// Names of append-only files. Only the appended part is copied, unless the file was replaced.
    pub append_only: &'static [&'static str],
    /// The files that have checksums, and are also stored in the raft log.
    pub protected: wk_protected_files::ProtectedDir,
    /// Name of the file with chart data, which changes all the time.
    /// It is copied only every few minutes, so recent data is lost if the serving node dies.
    pub charts_file: &'static str,
    /// True: local files that the serving node does not have are deleted. False: only files that were copied from
    /// another node are ever deleted.
    pub delete_extraneous: bool,
}

impl ReplicatedFiles {
    /// Returns the service of the link socket that sends the files to other nodes.
    pub fn into_service(self) -> FilesServer<FilesService> {
        FilesServer::new(FilesService(self))
    }

    /// Keeps the folder equal to that of the serving node.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn follow(self, table: NodeTableWatch) -> io::Result<FileFollower> {
        FileFollower::start(self, table)
    }

    /// Reads all protected files, and returns the names of the damaged ones.
    fn scrub(&self) -> io::Result<Vec<String>> {
        let mut damaged = Vec::new();
        for name in self.protected.list(&self.dir)? {
            if let wk_protected_files::State::Damaged(_) = wk_protected_files::extend_checksum(&self.dir.join(&name))? {
                damaged.push(name);
            }
        }
        Ok(damaged)
    }

    /// Returns all files. A subfolder is listed again only when a file in it was added, removed or replaced.
    fn list(&self, listings: &mut Listings) -> io::Result<FileStates> {
        let (mut all, dirs) = self.list_dir("")?;
        for (name, changed_ms) in dirs {
            let cached = listings.get(&name).filter(|(at_ms, _)| *at_ms == changed_ms);
            let file_states = match cached {
                Some((_, file_states)) => file_states.clone(),
                None => {
                    let file_states = self.list_dir(&format!("{name}/"))?.0;
                    let now_ms = unix_ms();
                    let is_stable = (changed_ms + MTIME_RESOLUTION_MS..).contains(&now_ms);
                    listings.insert(name, (if is_stable { changed_ms } else { 0 }, file_states.clone()));
                    file_states
                }
            };
            all.extend(file_states);
        }
        Ok(all)
    }

    /// Returns the files of one folder, and its subfolders with the time of their last change.
    fn list_dir(&self, subdir: &str) -> io::Result<(FileStates, Vec<(String, i64)>)> {
        let mut files = FileStates::new();
        let mut dirs = Vec::new();
        for entry in fs::read_dir(self.dir.join(subdir))? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            let metadata = match entry.metadata() {
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            if metadata.is_dir() {
                dirs.push((name, file_state(self.node, &metadata).changed_ns / 1_000_000));
            } else if !name.ends_with("lock") && !name.ends_with(".new") && !name.starts_with('.') {
                files.insert(format!("{subdir}{name}"), file_state(self.node, &metadata));
            }
        }
        Ok((files, dirs))
    }
}

fn file_state(node: u16, metadata: &Metadata) -> FileState {
    let changed_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
    FileState { node: node.into(), inode: metadata.ino(), changed_ns, bytes: metadata.len() }
}

/// Runs file operations on a separate thread, so that they block no request.
fn spawn_on_thread(work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    // Create the runtime on the new thread. Otherwise a failed spawn would drop it here, which panics in async code.
    let run = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(work),
        Err(err) => tracing::warn!(%err, "files are not replicated: cannot create a runtime"),
    };
    thread::Builder::new().name("files".into()).spawn(run).map(drop)
}

#[cfg(test)]
mod tests;
