//! First start after a restore, which turns the restored data into a new cluster.
//!
//! `wkctl restore` leaves a marker file next to the database. While the marker exists, each start first creates a new
//! identity, removes all other nodes from the database, and begins raft logs that continue where the database ends.
//! Each step can be repeated, and the marker is removed last, so a start may be killed at any time. If the old node
//! comes back, it does not belong to the new cluster; see `split_guard`.
//!
//! The start also copies the channel groups of other nodes' databases into the main one, and lets message ids begin
//! above all that the backup knows. A journal reader or event queue that was less than a minute behind at the time of
//! the backup skips its pending entries, because the old node has delivered them since. Channel workers read the
//! journal after their cursors, but only to create conversations that may be missing.

mod parts;
pub(crate) mod split_guard;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use wk_backup::RestoreMarker;
use wk_cluster_peer::Identity;
use wk_cluster_state::cluster::locks::LockTable;
use wk_cluster_state::cluster::state_machine::{ClusterLayout, FEATURE_LEVEL_MAX};
use wk_cluster_state::group::{NODE_GROUP, channel_group_id};
use wk_cluster_state::messages::cursors::{Cursors, DISPATCH_CONSUMER};
use wk_cluster_state::messages::restore_gap::{Restore, RestoreHistory};
use wk_cluster_state::messages::rows::CursorsRow;
use wk_cluster_state::metadata::spool;
use wk_os::file::{self, MODE_DEFAULT};
use wk_raft::RestoredGroup;
use wk_store::keys::{self, SysKind, sys};
use wk_store::{Batch, Cf, DataDb, Durability, GroupId, LogBackend, LogWrite, Options, RaftDb, StoreError};
use wk_types::{NodeId, features};

use super::engine::OpenError;
use crate::config::Config;
use crate::groups::ids::recovery;
use crate::retention::safeguards::next_message_time;
use crate::salvage;
use crate::time_format::format_time;

/// File in the folder of the raft log. It contains the id of the cluster for which the log was created.
const RAFT_LOG_OWNER_FILE: &str = "restored";
/// A consumer counts as up to date if its next message or event was younger than this at the time of the backup. The
/// old node is then assumed to have delivered the consumer's remaining entries after the backup. Unit: ms.
const CONSUMER_LAG_MAX_MS: i64 = 60_000;

/// The restored data cannot be used. Nothing is lost, and the next start tries again.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The clock is earlier than the backup, so new messages would seem older than the restored ones.
    #[error("the clock says {now}, but the backup that was restored was made at {backup_time}: set the clock")]
    ClockBehind {
        now: String,
        /// Time of the backup.
        backup_time: String,
    },
    /// The log folder contains the log of other data.
    #[error("{} has the raft log of other data, not of those that were restored: move its files away, or set \
        storage.raftDir to an empty folder", dir.display())]
    ForeignRaftLog {
        /// Folder of the log.
        dir: PathBuf,
    },
    /// The database has no layout of a cluster.
    #[error("the restored state in {} lacks the layout of the cluster: restore another backup", dir.display())]
    MissingLayout {
        /// Folder of the database.
        dir: PathBuf,
    },
    /// Reading or writing a small file failed.
    #[error("{operation} {}", path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let path = path.to_owned();
    move |source| RestoreError::Io { operation, path, source }
}

/// Whether the next start is the first one after a restore.
pub fn is_pending(config: &Config) -> bool {
    config.backup_files.data_dir.join(RestoreMarker::PATH).exists()
}

/// Turns the restored data into a new cluster. Does nothing if there is no marker of a restore. The caller holds the
/// lock of the data folder. `now_ms`: ms since 1970. Blocking.
pub fn finish_restore(config: &Config, options: &Options, now_ms: i64) -> Result<(), OpenError> {
    let marker_path = config.backup_files.data_dir.join(RestoreMarker::PATH);
    let Some(marker) = RestoreMarker::read(&config.backup_files.data_dir).map_err(io_error("read", &marker_path))?
    else {
        return Ok(());
    };
    let backup_ms = i64::try_from(marker.created_at_ms).unwrap_or(i64::MAX);
    if now_ms < backup_ms {
        return Err(RestoreError::ClockBehind { now: format_time(now_ms), backup_time: format_time(backup_ms) }.into());
    }
    let identity = Identity::load_or_create(&config.dir, config.node, false)?;
    claim_raft_dir(&config.raft_dir, &identity.cluster_id)?;
    let id_time_max_ms = i64::try_from(marker.id_time_max_ms).unwrap_or(i64::MAX);
    let restore = Restore { backup_ms, restored_at_ms: now_ms, id_boundary_ms: id_time_max_ms, applied_index: 0 };
    let log_writes = adopt_database(config, options, (&marker, restore), &identity)?;
    let raft_db = RaftDb::open(&config.raft_dir, options).map_err(OpenError::Store)?;
    raft_db.write(&log_writes.iter().collect::<Vec<_>>(), Durability::Synced).map_err(OpenError::Read)?;
    recovery::raise_ceiling(&raft_db, marker.id_time_max_ms, 0, now_ms).map_err(OpenError::Read)?;
    drop(raft_db);
    split_guard::mark_unserved(&config.dir)?;
    file::remove(&marker_path).map_err(io_error("remove", &marker_path))?;
    let owner_file = config.raft_dir.join(RAFT_LOG_OWNER_FILE);
    file::remove(&owner_file).map_err(io_error("remove", &owner_file))?;
    tracing::info!(
        backup_time = format_time(backup_ms),
        before = marker.cluster,
        cluster = identity.cluster_id,
        "a backup was restored: it is now a separate cluster"
    );
    Ok(())
}

/// Claims the log folder for the restored data, and refuses it if it has a log of other data. The folder may be on
/// another disk that the restore left as it was.
fn claim_raft_dir(dir: &Path, cluster_id: &str) -> Result<(), RestoreError> {
    let owner_file = dir.join(RAFT_LOG_OWNER_FILE);
    if fs::read_to_string(&owner_file).is_ok_and(|owner| owner == cluster_id) {
        return Ok(());
    }
    if dir.join("CURRENT").exists() || wk_store::holds_data(dir) {
        return Err(RestoreError::ForeignRaftLog { dir: dir.to_owned() });
    }
    fs::create_dir_all(dir)
        .and_then(|()| file::replace(&owner_file, MODE_DEFAULT, cluster_id))
        .map_err(io_error("write", &owner_file))
}

/// Changes the database so that it belongs to this node alone. Returns the first log entries of its groups.
fn adopt_database(
    config: &Config,
    options: &Options,
    (marker, restore): (&RestoreMarker, Restore),
    identity: &Identity,
) -> Result<Vec<LogWrite>, OpenError> {
    let dir = config.state_dir();
    let db = open_restored(&dir, marker, options)?;
    let is_salvaged = marker.salvage || marker.from_data_folder;
    let layout = match ClusterLayout::load(&db).map_err(OpenError::from_read)? {
        Some(layout) => layout,
        None if is_salvaged => ClusterLayout::new(&identity.cluster_id, config.slot_groups),
        None => return Err(RestoreError::MissingLayout { dir }.into()),
    };
    if layout.features > FEATURE_LEVEL_MAX {
        return Err(OpenError::UnsupportedFeatures { found: layout.features, supported: FEATURE_LEVEL_MAX });
    }
    parts::merge(&db, layout.shard_count, (&config.backup_files.data_dir, marker), options)?;
    if marker.salvage {
        salvage::reconcile_restored(&db, layout.shard_count).map_err(OpenError::Read)?;
    }
    let mut batch = Batch::new();
    // No older program has to read these data, so newer features can be enabled at once.
    let features = layout.features.max(features::LEVEL_SINGLE_NODE_AUTO);
    let layout = ClusterLayout { cluster_id: identity.cluster_id.as_str().into(), features, ..layout };
    batch.delete(Cf::Sys, sys(SysKind::Members, NODE_GROUP));
    batch.delete(Cf::Sys, sys(SysKind::Events, NODE_GROUP));
    batch.put(Cf::Sys, sys(SysKind::Identity, NODE_GROUP), layout.encode_row());
    let mut locks = LockTable::load(&db).map_err(OpenError::Read)?;
    locks.reset_after_restore(u64::try_from(restore.restored_at_ms).unwrap_or(0));
    batch.put(Cf::Sys, sys(SysKind::Locks, NODE_GROUP), locks.encode_row());
    let groups = reset_memberships(&db, &mut batch, config.node).map_err(OpenError::Read)?;
    for group in (0..layout.shard_count).map(channel_group_id) {
        let applied_index = groups
            .iter()
            .find(|restored| restored.log_write.group == group)
            .map_or(0, |restored| restored.applied_index);
        if is_salvaged {
            // The applied record may be an older one, or lost.
            batch.delete_range(Cf::Jrnl, keys::jrnl(group, applied_index + 1), keys::jrnl(group, u64::MAX));
        }
        let restore = Restore { applied_index, ..restore };
        record_restore(&db, &mut batch, group, restore, marker).map_err(OpenError::from_read)?;
    }
    if !marker.from_data_folder {
        let since_ms = u64::try_from(restore.backup_ms - CONSUMER_LAG_MAX_MS).unwrap_or(0);
        spool::remove_recent_queues(&db, &mut batch, since_ms).map_err(OpenError::from_read)?;
    }
    db.write(&batch).and_then(|()| db.flush()).map_err(OpenError::Read)?;
    Ok(groups.into_iter().map(|restored| restored.log_write).collect())
}

/// Opens a restored database, after salvaging or checking it.
fn open_restored(dir: &Path, marker: &RestoreMarker, options: &Options) -> Result<DataDb, OpenError> {
    if marker.salvage {
        tracing::warn!(folder = %dir.display(), "the readable rows of the database are copied");
        salvage::salvage_in_place(dir, options)?;
    }
    let truncated = DataDb::open_read_only(dir, options).map_err(OpenError::from_store)?.files().truncated_manifest();
    truncated.map_or(Ok(()), |damage| Err(OpenError::Damaged(damage)))?;
    DataDb::open(dir, options).map_err(OpenError::from_store)
}

/// Makes this node the only member of every raft group.
fn reset_memberships(db: &DataDb, batch: &mut Batch, node: NodeId) -> Result<Vec<RestoredGroup>, StoreError> {
    let mut groups = Vec::new();
    for group in db.applied_groups()? {
        let applied_record = db.get(Cf::Sys, sys(SysKind::Applied, group))?.unwrap_or_default();
        let restored_group = RestoredGroup::from_backup(group, applied_record, node)
            .ok_or(StoreError::Malformed { what: "applied record" })?;
        batch.put(Cf::Sys, sys(SysKind::Applied, group), &restored_group.applied_record);
        groups.push(restored_group);
    }
    Ok(groups)
}

/// Records the restore in a channel group, and moves its consumers past the entries that the old node has delivered.
fn record_restore(
    db: &DataDb,
    batch: &mut Batch,
    group: GroupId,
    restore: Restore,
    marker: &RestoreMarker,
) -> Result<(), StoreError> {
    let mut restores = RestoreHistory::load(db, group)?;
    restores.add(restore);
    batch.put(Cf::Sys, sys(SysKind::Restores, group), restores.encode());
    if let Some(cursors) = restored_cursors(db, group, &restore, marker)? {
        batch.put(Cf::Sys, sys(SysKind::Cursors, group), cursors.encode());
    }
    Ok(())
}

/// Calculates the new cursors of a group's consumers. A consumer that was behind at the time of the backup (see
/// [`CONSUMER_LAG_MAX_MS`]) keeps its cursor. The other cursors move to the end of the journal, because the old node
/// has delivered those entries. The cursors of the channel workers do not move: these workers read the entries again,
/// marked as delivered. In a salvaged data folder no cursor moves, because no node has run since.
fn restored_cursors(
    db: &DataDb,
    group: GroupId,
    restore: &Restore,
    marker: &RestoreMarker,
) -> Result<Option<CursorsRow>, StoreError> {
    let Some(value) = db.get(Cf::Sys, sys(SysKind::Cursors, group))? else { return Ok(None) };
    let mut row = CursorsRow::decode(&value)?;
    let journal_end = Cursors::load(db, group)?.newest_index().min(restore.applied_index);
    // A position can be beyond the end of the log only after a repair.
    row.truncated_upto = row.truncated_upto.min(restore.applied_index);
    for cursor in &mut row.cursors {
        cursor.index = cursor.index.min(restore.applied_index);
        let was_behind = |timestamp_s: i64| timestamp_s * 1000 < restore.backup_ms - CONSUMER_LAG_MAX_MS;
        let keeps_position = marker.from_data_folder
            || &*cursor.consumer == DISPATCH_CONSUMER
            || next_message_time(db, group, cursor.index)?.is_some_and(was_behind);
        if !keeps_position {
            cursor.index = cursor.index.max(journal_end);
        }
    }
    Ok(Some(row))
}
