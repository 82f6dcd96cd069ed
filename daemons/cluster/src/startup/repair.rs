//! Replaces a damaged database of a cluster member with an empty one, which the leaders then fill.
//!
//! A table file has rows of many groups, so the whole database is replaced. The steps are:
//! 1. Hand over the shards, and get the [permission](crate::control::repair_permission) of the leader.
//! 2. At the next start, record in the raft log which entries this node had, and keep its votes.
//! 3. Move the files into a subfolder, and create the new database.
//! 4. Delete the subfolder when all groups have caught up, or when the disk needs the space.
//!
//! Each step can be repeated, so the process may be killed at any time.
//!
//! After step 2 the node is treated like one with an outdated disk. Of a damaged log it keeps the readable votes, and
//! it votes for nobody until a leader has reported what is committed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use wk_cluster_peer::limits::RECONCILE_INTERVAL;
use wk_cluster_peer::{Identity, PeerLinks, join};
use wk_cluster_state::group::{NODE_GROUP, all_groups};
use wk_os::disk::DiskSpace;
use wk_proto::peer::v1::{JoinReply, JoinRequest};
use wk_raft::Group;
use wk_store::{DataDb, Database, GroupId, Options, RaftDb, holds_data, move_database, remove_database, salvage};

use super::engine::OpenError;
use crate::config::Config;
use crate::control::Reconciler;
use crate::control::catch_up::CatchUp;
use crate::integrity::DamageRecord;
use crate::limits::REPAIR_HANDOVER_TIMEOUT;

/// Subfolder of a database with the files that it had before the repair.
const OLD_FILES_DIR: &str = "damaged";
/// Name of that subfolder until it has all files.
const INCOMPLETE_DIR: &str = "damaged.part";

const DATABASES: [Database; 2] = [Database::State, Database::Log];

/// Waits until this node is damaged and may discard its replicas. The process must then end.
pub(crate) async fn wait_for_permission(reconciler: &Reconciler, identity: &Identity) -> io::Result<()> {
    let local = reconciler.local();
    let links = reconciler.links();
    let record = &local.damage;
    let mut damaged_since = None;
    loop {
        let members = local.cluster_state.members();
        if members.list().len() < 2 {
            record.set_alone();
        } else if !record.has_damage() {
            record.set_repair_blocker(String::new());
        } else {
            let groups = local.shards.groups().list();
            let has_work = members.has_shards(local.node) || groups.iter().any(Group::is_leader);
            let is_overdue = damaged_since.get_or_insert_with(Instant::now).elapsed() > REPAIR_HANDOVER_TIMEOUT;
            // A stalled group cannot be handed over in order.
            if !has_work || is_overdue || groups.iter().any(|group| group.stall().is_some()) {
                let permission = match local.node_group.is_leader() {
                    true => reconciler.permit_repair(local.node),
                    false => ask(links, links.known_addresses(), identity).await,
                };
                match permission {
                    Ok(()) => break,
                    Err(blocker) => record.set_repair_blocker(blocker),
                }
            }
        }
        sleep(RECONCILE_INTERVAL).await;
    }
    let record = std::sync::Arc::clone(record);
    spawn_blocking(move || begin(&record)).await?
}

/// Asks the leader of the node group, through the nodes at `addresses`, whether this node may discard its replicas.
///
/// # Errors
/// Why it must keep them, for the operator.
pub(crate) async fn ask(links: &PeerLinks, addresses: Vec<String>, identity: &Identity) -> Result<(), String> {
    let request = || JoinRequest {
        former_id: identity.node.0.into(),
        former_cluster: identity.cluster_id.clone(),
        repair: true,
        ..JoinRequest::default()
    };
    for address in addresses {
        match join::ask_leader(links, &address, request).await.unwrap_or_default() {
            JoinReply { may_discard: true, .. } => return Ok(()),
            JoinReply { repair_blocker, .. } if !repair_blocker.is_empty() => return Err(repair_blocker),
            JoinReply { removed: true, .. } => return Err("it was removed from the cluster".to_owned()),
            _ => {}
        }
    }
    Err("it reaches no leader. The other nodes must run, and have a quorum without it".to_owned())
}

/// Records the permission, so that the next start discards the damaged databases. Blocking.
pub(crate) fn begin(record: &DamageRecord) -> io::Result<()> {
    remove_old_files(record)?;
    record.allow_discard()
}

/// Discards the damaged databases, if the leader has allowed that. The caller holds the lock. Blocking.
pub(crate) fn discard(config: &Config, options: &Options, record: &DamageRecord) -> Result<(), OpenError> {
    if !record.may_discard() {
        return Ok(());
    }
    let is_damaged = |database| record.list().iter().any(|damage| damage.database == database);
    let [state_dir, log_dir] = DATABASES.map(|database| record.dir(database));
    if is_damaged(Database::Log) {
        let old_files = set_aside(log_dir).map_err(OpenError::Repair)?;
        salvage(Database::Log, &old_files, log_dir, options, &mut |_| {}).map_err(OpenError::Store)?;
        let log = RaftDb::open(log_dir, options).map_err(OpenError::Store)?;
        let groups: Vec<GroupId> = all_groups(config.slot_groups).collect();
        wk_raft::record_log_loss(&log, &groups).map_err(OpenError::Read)?;
        crate::groups::ids::recovery::raise_ceiling(&log, 0, 0, wk_os::clock::unix_ms()).map_err(OpenError::Read)?;
        record.clear(Database::Log).map_err(OpenError::Repair)?;
    }
    if is_damaged(Database::State) {
        if let Err(error) = RaftDb::open_read_only(log_dir, options) {
            let cause = wk_os::error::error_chain(&error);
            if !matches!(error, wk_store::OpenError::Damaged(_) | wk_store::OpenError::LogLoss { .. }) {
                return Err(OpenError::Store(error));
            }
            record.add(&wk_store::Damage { database: Database::Log, file: log_dir.into(), cause });
            return discard(config, options, record);
        }
        let log = RaftDb::open(log_dir, options).map_err(OpenError::Store)?;
        let mut groups = log.groups().map_err(OpenError::Read)?;
        groups.push(NODE_GROUP);
        wk_raft::record_state_loss(&log, &groups).map_err(OpenError::Read)?;
        set_aside(state_dir).and_then(|_| remove_database(state_dir)).map_err(OpenError::Repair)?;
        DataDb::open(state_dir, options).map_err(OpenError::Store)?;
        record.clear(Database::State).map_err(OpenError::Repair)?;
    }
    tracing::warn!("the damaged data are discarded: this node fetches them from the others");
    Ok(())
}

/// Moves the files of a database into a subfolder, unless an earlier start has done that. Returns the subfolder.
fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let incomplete = dir.join(INCOMPLETE_DIR);
    let old_files = dir.join(OLD_FILES_DIR);
    if !old_files.exists() {
        move_database(dir, &incomplete)?;
        fs::rename(incomplete, &old_files)?;
        wk_os::file::sync_dir(dir)?;
    }
    Ok(old_files)
}

fn remove_old_files(record: &DamageRecord) -> io::Result<()> {
    let dirs = DATABASES.map(|database| record.dir(database).join(OLD_FILES_DIR));
    dirs.iter().filter(|dir| dir.exists()).try_for_each(fs::remove_dir_all)
}

/// Deletes the files from before a repair when this node has caught up. Until then they help if the other nodes turn
/// out to be damaged too. They are deleted at once if the disk has no space for both copies.
pub(crate) async fn remove_old_files_when_repaired(reconciler: Reconciler, disk_reserve_bytes: u64) {
    let record = std::sync::Arc::clone(&reconciler.local().damage);
    let old_files = DATABASES.map(|database| record.dir(database).join(OLD_FILES_DIR));
    if !old_files.iter().any(|dir| dir.exists()) {
        return;
    }
    if old_files.iter().all(|dir| has_space_for_copy(dir, disk_reserve_bytes)) {
        let mut catch_up = CatchUp::default();
        while !catch_up.poll(&reconciler) {
            sleep(RECONCILE_INTERVAL).await;
        }
        tracing::info!("the repair is complete: this node is in sync again");
    }
    if let Err(err) = spawn_blocking(move || remove_old_files(&record)).await.unwrap_or(Ok(())) {
        tracing::warn!(%err, "the files from before the repair were not removed, and use disk space");
    }
}

fn has_space_for_copy(dir: &Path, disk_reserve_bytes: u64) -> bool {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    let needed = bytes.saturating_add(disk_reserve_bytes.saturating_mul(2));
    !holds_data(dir) || DiskSpace::for_dir(dir).is_ok_and(|disk| disk.free_bytes > needed)
}
