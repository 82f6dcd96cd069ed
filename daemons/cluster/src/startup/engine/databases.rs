//! Opens both databases for writing, after [`super::inspection`] has checked them, or creates those of a new node.

use std::path::Path;
use std::sync::Arc;

use wk_cluster_peer::{DataLock, Identity};
use wk_cluster_state::group::NODE_GROUP;
use wk_cluster_state::messages::newest_id::scan_newest_id;
use wk_os::clock::unix_ms;
use wk_store::{DataDb, GroupId, Options, RaftDb, holds_data, move_database, remove_database};
use wk_types::Bucket;

use super::inspection::{LogStatus, in_parallel, inspect};
use super::{OpenError, log_loss};
use crate::backup;
use crate::config::Config;
use crate::groups::ids::recovery;
use crate::integrity::DamageRecord;
use crate::startup::{repair, restore};

/// Subfolder of the log with the files of a damaged log whose loss the operator has accepted.
const LOST_LOG_DIR: &str = "lost";

/// Result of the first steps of a start.
pub(super) struct OpenedStorage {
    pub(super) lock: DataLock,
    pub(super) identity: Identity,
    pub(super) db: DataDb,
    pub(super) raft_db: RaftDb,
    pub(super) damage: Arc<DamageRecord>,
    /// Groups that have been written to.
    pub(super) groups: Vec<GroupId>,
    pub(super) loss_accepted: bool,
    /// A part of the log is lost here, and other nodes still have it.
    pub(super) log_lost: bool,
}

/// Takes the lock, and opens both databases. `cluster_id`: id of the cluster that this node has just joined. Blocking.
pub(super) fn open(config: &Config, cluster_id: Option<&str>) -> Result<OpenedStorage, OpenError> {
    let lock = DataLock::acquire(&config.dir)?;
    let options = Options::new(config.cache_bytes).with_write_buffers(config.write_buffer_bytes);
    let mut options = options.with_faults(crate::fault::fault_injector(config.write_delay.clone()));
    options.accepted_loss.clone_from(&config.accepted_loss);
    options.disk_reserve_bytes = config.disk_reserve_bytes;
    options.log_buffer_bytes = config.log_buffer_bytes.unwrap_or(options.log_buffer_bytes);
    if !options.accepted_loss.is_empty() {
        tracing::warn!(value = options.accepted_loss, "storage.acceptLogLoss is set: remove it after this start");
    }
    backup::remove_temp_files(&config.dir);
    for dir in [&config.state_dir(), &config.raft_dir] {
        wk_store::remove_unreadable_identity(dir).map_err(OpenError::Repair)?;
    }
    restore::finish_restore(config, &options, unix_ms())?;
    let damage = Arc::new(DamageRecord::load(config));
    repair::discard(config, &options, &damage)?;
    let (mut identity, log_status) = match prepare_new_node(config, &options, cluster_id)? {
        Some(identity) => (identity, LogStatus::Complete),
        None => inspect(config, &options)?,
    };
    if matches!(log_status, LogStatus::LossAccepted | LogStatus::Unusable) {
        log_loss::begin(config)?;
    }
    if let LogStatus::LossReplicated(accept_token) = &log_status {
        options.accepted_loss.clone_from(accept_token);
    } else if log_status == LogStatus::Unusable {
        move_database(&config.raft_dir, &config.raft_dir.join(LOST_LOG_DIR)).map_err(OpenError::Repair)?;
    }
    damage.recheck().map_err(OpenError::Repair)?;
    options.known_damage = damage.list();
    options.on_damage = {
        let damage = Arc::clone(&damage);
        Arc::new(move |found| damage.add(found))
    };
    let open_log = || RaftDb::open(&config.raft_dir, &options).map_err(OpenError::from_store);
    let open_state = || DataDb::open(&config.state_dir(), &options).map_err(OpenError::from_store);
    let (raft_db, db) = match log_status {
        LogStatus::Complete => in_parallel(open_state, open_log).and_then(|(db, raft_db)| Ok((raft_db?, db?)))?,
        // The log may have a further loss that is not accepted.
        _ => (open_log()?, open_state()?),
    };
    Identity::finish_creation(&config.dir)?;
    if !identity.joined && wk_raft::needs_reset(&raft_db, NODE_GROUP).map_err(OpenError::Read)? {
        // This node has discarded its replica of the node group, including the list of members. Without this step the
        // node would believe that it is alone.
        identity = Identity::create_joined(&config.dir, config.node, &identity.cluster_id)?;
    }
    let mut groups = raft_db.groups().map_err(OpenError::Read)?;
    let log_lost = matches!(log_status, LogStatus::LossReplicated(_));
    let loss_accepted = !log_lost && RaftDb::is_loss_accepted(&config.raft_dir, &options);
    if loss_accepted || log_lost {
        // The groups are taken from the state, because a lost log does not list them.
        groups.extend(db.applied_groups().map_err(OpenError::Read)?);
        groups.sort_unstable();
        groups.dedup();
        // The lost log also recorded which message ids were in use.
        let newest_id = scan_newest_id(&db, Bucket::all()).map_err(OpenError::from_read)?;
        recovery::raise_ceiling(&raft_db, 0, newest_id, unix_ms()).map_err(OpenError::Read)?;
    }
    log_loss::finish(config, &db, &raft_db)?;
    Ok(OpenedStorage { lock, identity, db, raft_db, damage, groups, loss_accepted, log_lost })
}

/// If no start has ever opened both databases, removes what a failed one has left, and returns the identity.
fn prepare_new_node(
    config: &Config,
    options: &Options,
    cluster_id: Option<&str>,
) -> Result<Option<Identity>, OpenError> {
    let dirs = [config.state_dir(), config.raft_dir.clone()];
    if Identity::is_created(&config.dir) || holds_data(&dirs[1]) || has_state(&dirs[0], options) {
        return Ok(None);
    }
    Identity::begin_creation(&config.dir)?;
    let identity = match cluster_id {
        Some(cluster_id) => Identity::create_joined(&config.dir, config.node, cluster_id)?,
        None => Identity::load_or_create(&config.dir, config.node, false)?,
    };
    dirs.iter().try_for_each(|dir| remove_database(dir)).map_err(OpenError::Repair)?;
    Ok(Some(identity))
}

fn has_state(dir: &Path, options: &Options) -> bool {
    if !holds_data(dir) {
        return false;
    }
    let Ok(state) = DataDb::open_read_only(dir, options) else { return true };
    // A new state has one row with its format.
    !state.applied_groups().is_ok_and(|groups| groups.is_empty())
}
