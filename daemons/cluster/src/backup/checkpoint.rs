//! Copies the state database for a backup, and checks the copy. Blocking.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use wk_os::error::error_chain;
use wk_raft::OnGap;
use wk_store::{Damage, DataDb, Database, GroupId, LogBackend, OpenError, Options};

use super::files::{self, DB_PREFIX};
use super::{BackupError, file_error};
use crate::groups::offline::offline_machine;

/// The entries that this node has not applied, in groups without a quorum. A lost leader may have acknowledged them
/// before it told this node that they were committed.
pub(super) struct LogTail {
    pub(super) log: Arc<dyn LogBackend>,
    pub(super) groups: Vec<GroupId>,
    pub(super) shard_count: u16,
}

/// Creates a copy in the folder `copy`, and checks that it opens. The caller checks its table files.
pub(super) fn create(db: &DataDb, copy: &Path) -> Result<(), BackupError> {
    if let Err(error) = db.checkpoint(copy) {
        return Err(find_uncopyable_file(db).map_or(BackupError::Checkpoint(error), BackupError::Damaged));
    }
    // The manifest is a copy of a file that the running database never reads.
    let damage = match DataDb::open_read_only(copy, &Options::default()) {
        Ok(copy) => copy.files().truncated_manifest(),
        Err(OpenError::Damaged(damage)) => Some(damage),
        Err(error) => return Err(file_error("open", copy)(io::Error::other(error))),
    };
    damage.map_or(Ok(()), |damage| Err(files::record_damage(db, &damage.file, damage.cause)))
}

/// Creates a copy with everything that this node can read. Returns the names of its damaged files in the backup.
pub(super) fn create_for_rescue(db: &DataDb, copy: &Path, log_tail: &LogTail) -> Result<Vec<String>, BackupError> {
    let created = create(db, copy);
    match &created {
        Ok(()) if !log_tail.groups.is_empty() => apply_log_tail(copy, log_tail)?,
        Err(BackupError::Damaged(damage)) if !copy.exists() => {
            db.link_tables(copy).map_err(BackupError::Checkpoint)?;
            // A restore salvages the database only if a damaged file is in the backup.
            let placeholder = copy.join(damage.file.file_name().unwrap_or_default());
            File::options().create(true).append(true).open(&placeholder).map_err(file_error("write", &placeholder))?;
        }
        _ => {}
    }
    let mut damaged = BTreeSet::new();
    for result in std::iter::once(created).chain(files::list_db_files(copy)?.iter().map(|file| file.verify(db))) {
        match result {
            Err(BackupError::Damaged(damage)) => {
                damaged.insert(format!("{DB_PREFIX}/{}", damage.file.file_name().unwrap_or_default().display()));
            }
            result => result?,
        }
    }
    Ok(damaged.into_iter().collect())
}

/// Looks for the cause of a failed checkpoint: a missing table file, or damage of a file that is copied, not linked.
fn find_uncopyable_file(db: &DataDb) -> Option<Damage> {
    let mut suspects = db.files().list().ok()?.into_iter().filter(|(file, _)| !is_linked(file));
    suspects.find_map(|(file, _)| db.files().verify(&file, &mut |_| Ok(())).ok()?)
}

fn is_linked(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "sst") && file.exists()
}

fn apply_log_tail(copy: &Path, log_tail: &LogTail) -> Result<(), BackupError> {
    let mut options = Options::default();
    // This turns compactions off. They would need disk space, and fail at a damaged block.
    options.known_damage.push(Damage { database: Database::State, file: copy.into(), cause: String::new() });
    let state = DataDb::open(copy, &options).map_err(io::Error::other).map_err(file_error("open", copy))?;
    let new_machine = offline_machine(&state, log_tail.shard_count);
    for group in log_tail.groups.iter().copied() {
        match wk_raft::replay_log(&*log_tail.log, group, &mut *new_machine(group), OnGap::Stop) {
            Ok(_) => {}
            // The shard is marked as unconfirmed anyway.
            Err(err) if err.damage().is_some() => {
                tracing::warn!(
                    group = group.0,
                    err = error_chain(&err),
                    "the backup lacks the newest entries of a log"
                );
            }
            Err(err) => return Err(file_error("apply the raft log to", copy)(io::Error::other(err))),
        }
    }
    state.flush().map_err(BackupError::Checkpoint)
}
