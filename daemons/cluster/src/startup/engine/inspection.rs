//! Checks both databases before either is opened for writing, so that a refused start changes no stored data.
//!
//! It reads what the start will read: the rows from which the state machines load, and the logs. Damage elsewhere does
//! not prevent the start.

use std::thread;

use wk_cluster_peer::{Identity, IdentityError};
use wk_cluster_state::cluster::state_machine::FEATURE_LEVEL_MAX;
use wk_cluster_state::cluster::{ClusterLayout, Members};
use wk_os::error::error_chain;
use wk_raft::ReplicaError;
use wk_store::{Cf, DataDb, Direction, GroupId, Options, RaftDb, StoreError};

use super::OpenError;
use crate::config::Config;
use crate::groups::offline::offline_machine;

/// What the start has to do about the raft log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LogStatus {
    Complete,
    /// The operator has accepted a loss.
    LossAccepted,
    /// The operator has accepted the loss of the whole log, and its database cannot be opened.
    Unusable,
    /// Other nodes have the lost part. The value is that for [`Options::accepted_loss`].
    LossReplicated(String),
}

/// Checks the data of a node that has been started before. Blocking.
pub(super) fn inspect(config: &Config, options: &Options) -> Result<(Identity, LogStatus), OpenError> {
    let identity = match Identity::load_or_create(&config.dir, config.node, true) {
        Err(error @ (IdentityError::Damaged { .. } | IdentityError::Missing { .. })) => {
            return Err(explain_lost_identity(config, options, error));
        }
        identity => identity?,
    };
    let (state, log) = in_parallel(
        || DataDb::open_read_only(&config.state_dir(), options),
        || RaftDb::open_read_only(&config.raft_dir, options),
    )?;
    let state = state.map_err(OpenError::from_store)?;
    state.scan(Cf::Sys, &[], &[u8::MAX], Direction::Forward, |_, _| true).map_err(OpenError::from_read)?;
    let members = Members::load(&state).map_err(OpenError::from_read)?;
    check_membership(config, &members, &identity)?;
    if let Some(layout) = ClusterLayout::load(&state).map_err(OpenError::from_read)? {
        check_layout(config, &layout, &identity)?;
    }
    let state_groups = state.applied_groups().map_err(OpenError::from_read)?;
    let log_error = match compare(config, &state, log, state_groups.clone()) {
        Ok(()) => return Ok((identity, LogStatus::Complete)),
        Err(error) => error,
    };
    let has_other_voters =
        members.voters().into_iter().any(|voter| voter != config.node) || (identity.joined && state_groups.is_empty());
    let is_accepted = RaftDb::is_loss_accepted(&config.raft_dir, options);
    let status = match log_error {
        OpenError::Store(wk_store::OpenError::LogLoss { accept_token, .. })
            if is_accepted || accept_token == options.accepted_loss =>
        {
            LogStatus::LossAccepted
        }
        OpenError::Store(wk_store::OpenError::LogLoss { dir, what, accept_token }) if has_other_voters => {
            tracing::error!(folder = %dir.display(), what, "a part of the raft log is lost: this node fetches it \
                from the others, and does not count as a replica until then");
            LogStatus::LossReplicated(accept_token)
        }
        OpenError::Damaged(damage)
            if damage.database == wk_store::Database::Log && options.accepted_loss == wk_store::ACCEPT_ALL_LOSS =>
        {
            LogStatus::Unusable
        }
        error => return Err(error),
    };
    // No log shows whether the state has gone back.
    state.files().truncated_manifest().map_or(Ok((identity, status)), |damage| Err(OpenError::Damaged(damage)))
}

/// Runs two blocking steps at the same time.
pub(super) fn in_parallel<A, B: Send>(
    first: impl FnOnce() -> A,
    second: impl FnOnce() -> B + Send,
) -> Result<(A, B), OpenError> {
    thread::scope(|scope| {
        let second = thread::Builder::new().spawn_scoped(scope, second).map_err(OpenError::SpawnThreads)?;
        let first = first();
        Ok((first, second.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    })
}

/// Checks that each group can load its state, and that its log continues this state.
fn compare(
    config: &Config,
    state: &DataDb,
    log: Result<RaftDb, wk_store::OpenError>,
    mut groups: Vec<GroupId>,
) -> Result<(), OpenError> {
    let new_machine = offline_machine(state, config.slot_groups);
    let mut replicas = Vec::new();
    groups.extend(log.iter().flat_map(|log| log.groups().unwrap_or_default()));
    groups.sort_unstable();
    groups.dedup();
    for group in groups {
        let applied_record = new_machine(group).applied_record().map_err(|error| match error.damage() {
            Some(damage) => OpenError::Damaged(damage.clone()),
            None => OpenError::Raft(wk_raft::OpenError::UnreadableState { group, detail: error_chain(&error) }),
        })?;
        replicas.push((group, applied_record));
    }
    let log = log.map_err(OpenError::from_store)?;
    log.groups().map_err(OpenError::from_read)?;
    let mut loss = None;
    for (group, applied_record) in replicas {
        let Err(error) = wk_raft::check_replica(&log, group, applied_record, config.node) else { continue };
        let cause = format!("it is truncated, or older than the other files: {error}");
        match error {
            ReplicaError::Store(error) => return Err(OpenError::from_read(error)),
            ReplicaError::StateBehindLog { .. } => {
                return Err(OpenError::Damaged(state.files().manifest_damage(cause)));
            }
            ReplicaError::LogGap { .. } => return Err(OpenError::Damaged(log.files().manifest_damage(cause))),
            // The operator may accept this, so the other groups are checked too.
            ReplicaError::LogBehindState { .. } => loss = loss.or(Some(error.to_string())),
        }
    }
    loss.map_or(Ok(()), |what| Err(OpenError::Store(RaftDb::missing_log_error(&config.raft_dir, what))))
}

/// Checks that this node is still a member, and is configured as one.
fn check_membership(config: &Config, members: &Members, identity: &Identity) -> Result<(), OpenError> {
    if members.is_removed(config.node) {
        return Err(OpenError::NodeRemoved { node: config.node });
    }
    if (members.serving_node().is_some() || identity.joined) && !config.peers.is_multi_node() {
        return Err(OpenError::MissingPeerConfig);
    }
    Ok(())
}

/// Checks that this node fits the layout of the cluster.
pub(super) fn check_layout(config: &Config, layout: &ClusterLayout, identity: &Identity) -> Result<(), OpenError> {
    if *layout.cluster_id != *identity.cluster_id {
        return Err(OpenError::ClusterIdMismatch {
            path: Identity::path(&config.dir),
            in_identity: identity.cluster_id.clone(),
            in_database: layout.cluster_id.to_string(),
        });
    }
    if layout.features > FEATURE_LEVEL_MAX {
        return Err(OpenError::UnsupportedFeatures { found: layout.features, supported: FEATURE_LEVEL_MAX });
    }
    if layout.shard_count != config.slot_groups {
        return Err(OpenError::SlotGroupCount {
            configured: config.slot_groups,
            found: layout.shard_count,
            dir: config.dir.clone(),
        });
    }
    Ok(())
}

/// Adds the contents that the identity file needs to its error, if the state shows them.
fn explain_lost_identity(config: &Config, options: &Options, source: IdentityError) -> OpenError {
    match DataDb::open_read_only(&config.state_dir(), options).map(|state| load_layout_and_members(&state)) {
        Ok(Ok((Some(layout), members))) => {
            let joined = members.serving_node().is_some();
            let identity = Identity { cluster_id: layout.cluster_id.into(), node: config.node, incarnation: 1, joined };
            let note = if joined && config.peers.auto_id {
                " (use the id that `wkctl nodes` shows for this node)"
            } else {
                ""
            };
            let text = identity.to_text().replace('\n', "\\n");
            let path = Identity::path(&config.dir);
            OpenError::LostIdentity { problem: source, command: format!("printf '{text}' > {}{note}", path.display()) }
        }
        _ => source.into(),
    }
}

fn load_layout_and_members(state: &DataDb) -> Result<(Option<ClusterLayout>, Members), StoreError> {
    Ok((ClusterLayout::load(state)?, Members::load(state)?))
}
