//! First start after a restore, which turns the restored data into a new cluster.
//!
//! `wkctl restore` leaves a marker file, the *note*, next to the database. While the note exists, each start first creates a new identity, removes
//! all other nodes from the database, and begins raft logs that continue where the database ends. Each step can be repeated, and the note is removed
//! last, so a start may be killed at any time. If the old node comes back, it does not belong to the new cluster.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use wk_backup::Note;
use wk_raft::Restored;
use wk_store::keys::{self, SysKind, sys};
use wk_store::{Batch, Cf, DataDb, Durability, GroupId, LogBackend, LogWrite, Options, RaftDb, StoreError};
use wk_types::{NodeId, features};

use super::machine::{FEATURE_VERSION, Layout};
use super::{Identity, NODE_GROUP, channel_group};
use crate::channel::cursors::{Cursors, DISPATCH};
use crate::channel::gap::{Restore, Restores};
use crate::channel::rows::{CursorsRow, decode_number, encode_number};
use crate::config::Config;
use crate::engine::OpenError;
use crate::files::{remove, replace};
use crate::ids::lost;
use crate::retention::guard::next_stored;
use crate::shard::spool;

/// File in the folder of the raft log. It contains the id of the cluster for which the log was created.
const MARK: &str = "restored";
/// A consumer counts as up to date if its next message or event was younger than this at the time of the backup. The old node is then assumed to have
/// delivered the consumer's remaining entries after the backup. Unit: ms.
const BEHIND_MS: i64 = 60_000;
/// Number of channel numbers that are skipped after a repair, because the repair may have lost the newest value of the allocator.
const NUMBERS_LOST: u64 = 1 << 40;

/// The year 10000. Later times are shown as plain numbers, because they cannot be formatted. Unit: ms since 1970.
const CALENDAR_MS: u64 = 253_402_300_800_000;

/// The restored data cannot be used. Nothing is lost, and the next start tries again.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The clock is earlier than the backup, so new messages would seem older than the restored ones.
    #[error("the clock says {now}, but the backup that was restored is of {moment}: set the clock")]
    Clock {
        now: String,
        /// Time of the backup.
        moment: String,
    },
    /// The data were protected by settings that this node lacks. Without them anybody could get in.
    #[error(
        "the restored data were protected by settings that this node lacks: {}. Set them as in wukongim.restored.yaml, which `wkctl restore` has written, \
         or start the node with that file. To do without them, restore with --other-settings", missing.join(", ")
    )]
    Settings {
        /// The missing settings, in the form of the configuration file.
        missing: Vec<String>,
    },
    /// The log folder contains the log of other data.
    #[error("{} has the raft log of other data, not of those that were restored: move its files away, or set storage.raftDir to an empty folder", folder.display())]
    Log {
        /// Folder of the log.
        folder: PathBuf,
    },
    /// The database has no layout of a cluster.
    #[error("the restored state in {} lacks the layout of the cluster: restore another backup", folder.display())]
    State {
        /// Folder of the database.
        folder: PathBuf,
    },
    /// Reading or writing a small file failed.
    #[error("{step} {}", path.display())]
    File {
        step: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

fn file_at(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let path = path.to_owned();
    move |source| RestoreError::File { step, path, source }
}

/// Whether the next start is the first one after a restore.
pub fn is_due(config: &Config) -> bool {
    config.beside.data.join(Note::PLACE).exists()
}

/// Turns the restored data into a new cluster. Does nothing if there is no note of a restore. The caller holds the lock of the data folder. `now_ms`:
/// ms since 1970. Blocking.
pub fn first_start(config: &Config, options: &Options, now_ms: i64) -> Result<(), OpenError> {
    let place = config.beside.data.join(Note::PLACE);
    let Some(note) = Note::read(&config.beside.data).map_err(file_at("read", &place))? else { return Ok(()) };
    let moment_ms = i64::try_from(note.moment_ms).unwrap_or(i64::MAX);
    if now_ms < moment_ms {
        return Err(RestoreError::Clock { now: time(now_ms), moment: time(moment_ms) }.into());
    }
    let missing = note.missing(&config.beside.protections);
    if !missing.is_empty() {
        return Err(RestoreError::Settings { missing }.into());
    }
    let identity = Identity::load_or_create(&config.folder, config.node, false)?;
    claim_log(&config.raft_folder, &identity.cluster)?;
    let ids_ms = i64::try_from(note.ids_ms).unwrap_or(i64::MAX);
    let restore = Restore { moment_ms, start_ms: now_ms, ids_ms, applied: 0 };
    let logs = take_over(config, options, (&note, restore), &identity)?;
    let log = RaftDb::open(&config.raft_folder, options).map_err(OpenError::Store)?;
    log.write(&logs.iter().collect::<Vec<_>>(), Durability::Synced).map_err(OpenError::Read)?;
    lost::begin_anew(&log, note.ids_ms, 0, now_ms).map_err(OpenError::Read)?;
    drop(log);
    remove(&place).map_err(file_at("remove", &place))?;
    let mark = config.raft_folder.join(MARK);
    remove(&mark).map_err(file_at("remove", &mark))?;
    tracing::info!(
        moment = time(moment_ms),
        before = note.cluster,
        cluster = identity.cluster,
        "a backup was restored: it is a cluster of its own now"
    );
    Ok(())
}

/// Formats a time for operators.
pub(super) fn time(ms: i64) -> String {
    let known = u64::try_from(ms).ok().filter(|ms| *ms < CALENDAR_MS).map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
    known.map_or_else(|| ms.to_string(), |time| humantime::format_rfc3339_seconds(time).to_string())
}

/// Claims the log folder for the restored data, and refuses it if it has a log of other data. The folder may be on another disk that the restore left
/// as it was.
fn claim_log(folder: &Path, cluster: &str) -> Result<(), RestoreError> {
    let mark = folder.join(MARK);
    if fs::read_to_string(&mark).is_ok_and(|owner| owner == cluster) {
        return Ok(());
    }
    if folder.join("CURRENT").exists() {
        return Err(RestoreError::Log { folder: folder.to_owned() });
    }
    fs::create_dir_all(folder).and_then(|()| replace(&mark, cluster)).map_err(file_at("write", &mark))
}

/// Changes the database so that it belongs to this node alone. Returns the first log entries of its groups.
fn take_over(config: &Config, options: &Options, of: (&Note, Restore), identity: &Identity) -> Result<Vec<LogWrite>, OpenError> {
    let ((note, restore), folder) = (of, config.folder.join("data"));
    if note.salvage {
        tracing::warn!(folder = %folder.display(), "the database is repaired, which reads all of it");
        DataDb::repair(&folder, options).map_err(OpenError::Store)?;
    }
    let db = DataDb::open(&folder, options).map_err(OpenError::Store)?;
    let layout = Layout::stored(&db).map_err(OpenError::Read)?.ok_or(RestoreError::State { folder })?;
    if layout.features > FEATURE_VERSION {
        return Err(OpenError::Features { found: layout.features, known: FEATURE_VERSION });
    }
    let mut batch = Batch::new();
    // No older program has to read these data, so newer features can be enabled at once.
    let features = layout.features.max(features::ALONE);
    let layout = Layout { cluster: identity.cluster.as_str().into(), features, ..layout };
    batch.delete(Cf::Sys, sys(SysKind::Members, NODE_GROUP));
    batch.put(Cf::Sys, sys(SysKind::Identity, NODE_GROUP), layout.row());
    let groups = members(&db, &mut batch, config.node).map_err(OpenError::Read)?;
    for group in (0..layout.shards).map(channel_group) {
        let applied = groups.iter().find(|restored| restored.log.group == group).map_or(0, |restored| restored.applied);
        if note.salvage {
            mend(&db, &mut batch, group, applied).map_err(OpenError::Read)?;
        }
        tell(&db, &mut batch, group, Restore { applied, ..restore }).map_err(OpenError::Read)?;
    }
    let since_ms = u64::try_from(restore.moment_ms - BEHIND_MS).unwrap_or(0);
    let written = spool::remove_young(&db, &mut batch, since_ms).and_then(|()| db.write(&batch)).and_then(|()| db.flush());
    written.map_err(OpenError::Read)?;
    Ok(groups.into_iter().map(|restored| restored.log).collect())
}

/// Makes this node the only member of every raft group.
fn members(db: &DataDb, batch: &mut Batch, node: NodeId) -> Result<Vec<Restored>, StoreError> {
    let mut groups = Vec::new();
    for group in db.applied_groups()? {
        let record = db.get(Cf::Sys, sys(SysKind::Applied, group))?.unwrap_or_default();
        let restored = Restored::of(group, record, node).ok_or(StoreError::Shape { what: "applied record" })?;
        batch.put(Cf::Sys, sys(SysKind::Applied, group), &restored.record);
        groups.push(restored);
    }
    Ok(groups)
}

/// Records the restore in a channel group, and moves its consumers past the entries that the old node has delivered.
fn tell(db: &DataDb, batch: &mut Batch, group: GroupId, restore: Restore) -> Result<(), StoreError> {
    let mut restores = Restores::read(db, group)?;
    restores.add(restore);
    batch.put(Cf::Sys, sys(SysKind::Restored, group), restores.encode());
    if let Some(cursors) = cursors(db, group, &restore)? {
        batch.put(Cf::Sys, sys(SysKind::Cursors, group), cursors.encode());
    }
    Ok(())
}

/// Makes the rows of a channel group consistent after a repair, which may bring back older versions of some rows.
fn mend(db: &DataDb, batch: &mut Batch, group: GroupId, applied: u64) -> Result<(), StoreError> {
    let allocator = sys(SysKind::Allocator, group);
    let next = db.get(Cf::Sys, allocator)?.map_or(Ok(1), |value| decode_number(&value))?;
    batch.put(Cf::Sys, allocator, encode_number(next + NUMBERS_LOST));
    batch.delete(Cf::Sys, sys(SysKind::Newest, group));
    batch.delete_range(Cf::Jrnl, keys::jrnl(group, applied + 1), keys::jrnl(group, u64::MAX));
    Ok(())
}

/// Calculates the new cursors of a group's consumers. A consumer that was behind at the time of the backup (see [`BEHIND_MS`]) keeps its cursor. The
/// other cursors move to the end of the journal, because the old node has delivered those entries. The cursors of the channel workers do not move:
/// these workers read the entries again, marked as delivered.
fn cursors(db: &DataDb, group: GroupId, restore: &Restore) -> Result<Option<CursorsRow>, StoreError> {
    let Some(value) = db.get(Cf::Sys, sys(SysKind::Cursors, group))? else { return Ok(None) };
    let (mut row, end) = (CursorsRow::decode(&value)?, Cursors::read(db, group)?.newest().min(restore.applied));
    // A position can be beyond the end of the log only after a repair.
    row.cut = row.cut.min(restore.applied);
    for cursor in &mut row.cursors {
        cursor.index = cursor.index.min(restore.applied);
        let was_behind = |second: i64| second * 1000 < restore.moment_ms - BEHIND_MS;
        let waits = &*cursor.consumer == DISPATCH || next_stored(db, group, cursor.index)?.is_some_and(was_behind);
        if !waits {
            cursor.index = cursor.index.max(end);
        }
    }
    Ok(Some(row))
}
