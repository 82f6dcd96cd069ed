//! The thread and the temporary folder of a backup.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use tokio::sync::OwnedSemaphorePermit;
use wk_cluster_state::group::shard_of_group;
use wk_store::can_hard_link;

use super::checkpoint::{self, LogTail};
use super::disk_guard::DiskGuard;
use super::files::{self, SourceFile};
use super::{BackupError, file_error};
use crate::dispatch::Dispatcher;
use crate::limits::CATCH_UP_TIMEOUT;
use crate::read_pool::{Priority, ReadPool};
use crate::routing::{ReadSet, groups_of};

/// Temporary copy of the state, in the folder of this daemon.
const TEMP_DIR: &str = "backup";
/// Like [`TEMP_DIR`], with one subfolder for each backup of another node.
const OTHER_NODES_DIR: &str = "backup-parts";

/// Removes the files of interrupted backups.
pub fn remove_temp_files(dir: &Path) {
    [TEMP_DIR, OTHER_NODES_DIR].into_iter().for_each(|name| remove_dir(&dir.join(name)));
}

fn remove_dir(dir: &Path) {
    match fs::remove_dir_all(dir) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%err, folder = %dir.display(),
                "temporary files of a backup were not removed and use disk space");
        }
        _ => {}
    }
}

/// Copy of the database.
#[derive(Debug)]
pub(super) struct Checkpoint {
    pub(super) files: Vec<SourceFile>,
    /// Shards whose newest data may be missing.
    pub(super) unconfirmed: Vec<u16>,
    /// Names of the damaged files in the backup.
    pub(super) damaged: Vec<String>,
}

/// When it is dropped, its thread finishes the current job, removes the files, and then releases the permit.
#[derive(Debug)]
pub(super) struct Workspace {
    pool: ReadPool,
    disk_guard: DiskGuard,
    dir: PathBuf,
    permit: Option<OwnedSemaphorePermit>,
    is_removed: bool,
}

impl Workspace {
    /// `permit` keeps other local backups out of the folder.
    pub(super) fn for_local_backup(disk_guard: DiskGuard, permit: OwnedSemaphorePermit) -> Result<Self, BackupError> {
        Self::open(disk_guard.dir.join(TEMP_DIR), disk_guard, Some(permit))
    }

    /// `number` must be unique in this process.
    pub(super) fn for_other_node(disk_guard: DiskGuard, number: usize) -> Result<Self, BackupError> {
        Self::open(disk_guard.dir.join(OTHER_NODES_DIR).join(number.to_string()), disk_guard, None)
    }

    fn open(dir: PathBuf, disk_guard: DiskGuard, permit: Option<OwnedSemaphorePermit>) -> Result<Self, BackupError> {
        let pool = ReadPool::start(1, Priority::Low).map_err(file_error("start a thread for", &dir))?;
        Ok(Self { pool, disk_guard, dir, permit, is_removed: false })
    }

    pub(super) fn disk_guard(&self) -> &DiskGuard {
        &self.disk_guard
    }

    /// Runs a blocking job at low priority. It gets the temporary folder.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(PathBuf) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let dir = self.dir.clone();
        let run = move || fs::create_dir_all(&dir).map_err(file_error("make", &dir)).and_then(|()| job(dir));
        self.pool.read(move || Ok(run())).await.unwrap_or(Err(BackupError::Cancelled))
    }

    /// Copies the database when it has all acknowledged metadata, and all acknowledged messages of these shards. The
    /// caller has to check the table files with [`SourceFile::verify`], except for a `rescue`: then all problems are
    /// found now, and are part of the result.
    pub(super) async fn checkpoint(
        &self,
        dispatcher: &Dispatcher,
        shards: Vec<u16>,
        rescue: bool,
    ) -> Result<Checkpoint, BackupError> {
        let _pin = dispatcher.shards.pin_replicas();
        let members = dispatcher.shards.cluster_state().members();
        if let Some(shard) = shards.iter().find(|shard| !dispatcher.shards.can_read(&members, **shard)) {
            return Err(BackupError::ShardMoving(*shard));
        }
        let read_set = ReadSet::with_all_metadata(dispatcher.shards.shard_count(), shards);
        let unconfirmed = find_unconfirmed(dispatcher, &read_set).await;
        if !rescue && !unconfirmed.is_empty() {
            let damage = dispatcher.damage.list().into_iter().next();
            return Err(damage.map_or(BackupError::Unconfirmed(unconfirmed), BackupError::Damaged));
        }
        let is_unconfirmed = |group: &_| shard_of_group(*group).is_some_and(|shard| unconfirmed.contains(&shard));
        let log_tail = rescue.then(|| LogTail {
            log: dispatcher.shards.groups().log_backend(),
            groups: groups_of(&read_set).filter(is_unconfirmed).collect(),
            shard_count: dispatcher.shards.shard_count(),
        });
        let db = dispatcher.shards.db().clone();
        let disk_guard = self.disk_guard.clone();
        self.run(move |dir| {
            if !can_hard_link(db.path(), &dir) {
                // RocksDB has to copy the files in this case, and does not check the free space.
                disk_guard.check_for_copy(db.stats().files_bytes).map_err(file_error("write", &disk_guard.dir))?;
            }
            let copy = dir.join("data");
            let damaged = match &log_tail {
                Some(log_tail) => checkpoint::create_for_rescue(&db, &copy, log_tail)?,
                None => checkpoint::create(&db, &copy).map(|()| Vec::new())?,
            };
            Ok(Checkpoint { files: files::list_db_files(&copy)?, unconfirmed, damaged })
        })
        .await
    }

    /// Removes the files, and returns when they are gone.
    pub(super) async fn close(mut self) {
        let dir = self.dir.clone();
        let removal = self.pool.read(move || {
            remove_dir(&dir);
            Ok(())
        });
        self.is_removed = removal.await.is_ok();
    }
}

/// Shards of which this node may lack acknowledged data.
async fn find_unconfirmed(dispatcher: &Dispatcher, read_set: &ReadSet) -> Vec<u16> {
    let groups = groups_of(read_set).filter_map(|id| dispatcher.shards.shard_group(id));
    let outdated = groups.filter(|group| dispatcher.damage.is_outdated(group));
    let mut shards: BTreeSet<u16> = outdated.filter_map(|group| shard_of_group(group.id())).collect();
    if let Some(barrier) = dispatcher.barrier_if_needed() {
        shards.extend(barrier.wait(barrier.unleased_groups(read_set), CATCH_UP_TIMEOUT).await);
    }
    shards.into_iter().collect()
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if self.is_removed {
            return;
        }
        // The job holds a handle of its thread, so that this call does not wait for the thread to end.
        let dir = self.dir.clone();
        let permit = self.permit.take();
        let keep_alive = self.pool.clone();
        let remove = move || {
            remove_dir(&dir);
            drop((permit, keep_alive));
        };
        // The error is ignored: the queue of one job is never full, and the next start removes the files too.
        drop(self.pool.submit(remove));
    }
}
