//! Saves the readable data of a damaged node: for `wkctl salvage`, and at the first start after `wkctl restore
//! --salvage`.
//!
//! `wk-store` copies the readable rows, and [`rows`] makes them consistent again. The result is treated like a restored
//! backup ([`crate::startup::restore`]), so sequences and message ids continue above those that may be lost.

mod rows;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use wk_backup::{LostFile, SalvageReport};
use wk_cluster_peer::Identity;
use wk_cluster_state::cluster::{ClusterLayout, Members};
use wk_cluster_state::group::{all_groups, channel_group_id};
use wk_cluster_state::messages::counts;
use wk_cluster_state::messages::newest_id::scan_newest_id;
use wk_os::clock::unix_ms;
use wk_os::error::error_chain;
use wk_raft::{MachineError, OnGap, ReplicaError};
use wk_store::{Damage, DataDb, Database, OpenError, Options, RaftDb, StoreError, holds_data, salvage};
use wk_types::NodeId;

use crate::groups::ids::recovery;
use crate::groups::offline::offline_machine;

/// Subfolder of the new state with the salvaged log, until its entries are applied.
const LOG_DIR: &str = "log";
/// Extension of the folder of a damaged database while the salvaged one takes its place.
const OLD_EXTENSION: &str = "damaged";

#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("neither {} nor {} has any data of a node", state.display(), log.display())]
    NoData { state: PathBuf, log: PathBuf },
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("make the salvaged rows consistent")]
    Rows(#[from] StoreError),
    #[error("apply the entries of the raft log")]
    Replay(#[from] MachineError),
    #[error("replace the damaged database")]
    Io(#[from] io::Error),
}

/// Folders of a salvage.
#[derive(Debug, Clone, clap::Args)]
pub struct SalvageArgs {
    /// Data folder of the damaged node, which is only read.
    #[arg(long)]
    pub from: PathBuf,
    /// Folder of its raft log.
    #[arg(long)]
    pub raft: PathBuf,
    /// Data folder that gets the new state.
    #[arg(long)]
    pub to: PathBuf,
    /// `cluster.slotGroupCount`, in case the state has lost it.
    #[arg(long)]
    pub shards: u16,
}

/// Runs [`salvage_node`] for `wkctl`, which reads the output.
pub fn run(args: &SalvageArgs) -> ExitCode {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // The error is ignored: with few descriptors, the salvage only takes longer.
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).ok();
    let mut read_bytes = 0;
    let mut on_progress = |bytes| {
        read_bytes += bytes;
        // The error is ignored: the report fails in the same way.
        writeln!(io::stdout(), "{read_bytes}").ok();
    };
    let printed = salvage_node(args, &mut on_progress)
        .and_then(|report| Ok(writeln!(io::stdout(), "{}", serde_json::to_string(&report).map_err(io::Error::from)?)?));
    let Err(error) = printed else { return ExitCode::SUCCESS };
    // The error is ignored: it means that stderr is closed.
    writeln!(io::stderr(), "{}", error_chain(&error)).ok();
    ExitCode::FAILURE
}

/// Creates a new state from the readable rows and log entries of a stopped node. `on_progress` is called with the size
/// of each read. Blocking.
pub fn salvage_node(args: &SalvageArgs, on_progress: &mut dyn FnMut(u64)) -> Result<SalvageReport, SalvageError> {
    let [old_state, new_state] = [&args.from, &args.to].map(|dir| dir.join("cluster/data"));
    let options = Options::default();
    if !holds_data(&old_state) && !holds_data(&args.raft) {
        return Err(SalvageError::NoData { state: old_state, log: args.raft.clone() });
    }
    let new_log = new_state.join(LOG_DIR);
    let mut lost_files = salvage(Database::State, &old_state, &new_state, &options, on_progress)?;
    lost_files.extend(salvage(Database::Log, &args.raft, &new_log, &options, on_progress)?);
    let state = DataDb::open(&new_state, &options)?;
    let log = RaftDb::open(&new_log, &options)?;
    let shard_count = ClusterLayout::load(&state)?.map_or(args.shards, |layout| layout.shard_count);
    let mut report = rows::reconcile(&state, shard_count)?;
    let new_machine = offline_machine(&state, shard_count);
    let identity = Identity::read(&args.from.join("cluster"));
    if lost_files.iter().all(|lost| lost.damage.database != Database::Log) {
        let node = identity.as_ref().map(|identity| identity.node);
        lost_files.extend(find_log_loss(&args.raft, &state, shard_count, node).map(|cause| wk_store::LostFile {
            damage: Damage { database: Database::Log, file: args.raft.clone(), cause },
            family: None,
            blocks: None,
        }));
    }
    for group in all_groups(shard_count) {
        report.lost_entries += wk_raft::replay_log(&log, group, &mut *new_machine(group), OnGap::Skip)?;
    }
    counts::reset(&state)?;
    state.flush()?;
    let members = Members::load(&state)?;
    let is_elsewhere =
        |shard: &u16| identity.as_ref().is_some_and(|id| !members.keeps(id.node, channel_group_id(*shard)));
    let report = SalvageReport {
        files: lost_files.into_iter().map(describe).collect(),
        foreign_shards: (0..shard_count).filter(is_elsewhere).collect(),
        cluster: identity.map(|identity| identity.cluster_id).unwrap_or_default(),
        id_time_max_ms: recovery::safe_start_ms(
            recovery::read_ceiling_ms(&log)?,
            scan_newest_id(&state, wk_types::Bucket::all())?,
            unix_ms(),
        ),
        ..report
    };
    drop(log);
    fs::remove_dir_all(new_log)?;
    Ok(report)
}

/// Describes a loss of log entries that no single file shows: the log cannot be opened, or is older than the
/// state. A start makes the same checks. Call it before the replay, which changes the state.
fn find_log_loss(dir: &Path, state: &DataDb, shard_count: u16, node: Option<NodeId>) -> Option<String> {
    let log = match RaftDb::open_read_only(dir, &Options::default()) {
        Ok(log) => log,
        Err(OpenError::LogLoss { what, .. }) => return Some(what),
        Err(error) => return Some(error_chain(&error)),
    };
    let new_machine = offline_machine(state, shard_count);
    all_groups(shard_count).find_map(|group| {
        let error = wk_raft::check_replica(&log, group, new_machine(group).applied_record().ok()?, node?).err()?;
        match error {
            ReplicaError::LogBehindState { .. } => Some(error.to_string()),
            _ => None,
        }
    })
}

fn describe(lost: wk_store::LostFile) -> LostFile {
    LostFile { contents: lost.contents(), path: lost.damage.file, cause: lost.damage.cause, blocks: lost.blocks }
}

/// Replaces the state in `dir` with its readable rows. It can be repeated after a crash. Blocking.
pub(crate) fn salvage_in_place(dir: &Path, options: &Options) -> Result<(), SalvageError> {
    let new = dir.with_extension("salvaged");
    let old = dir.with_extension(OLD_EXTENSION);
    if old.exists() && dir.exists() {
        fs::remove_dir_all(&old)?;
    } else if old.exists() {
        fs::rename(&old, dir)?;
    }
    for lost in salvage(Database::State, dir, &new, options, &mut |_| {})? {
        let LostFile { path, cause, contents, .. } = describe(lost);
        tracing::warn!(file = %path.display(), cause, contents, "rows of a file are lost");
    }
    fs::create_dir_all(dir)?;
    fs::rename(dir, &old)?;
    fs::rename(&new, dir)?;
    wk_os::file::sync_dir(dir.parent().unwrap_or(dir))?;
    Ok(fs::remove_dir_all(old)?)
}

/// Whether [`salvage_in_place`] was killed while it exchanged the folders.
pub(crate) fn is_interrupted(dir: &Path) -> bool {
    dir.with_extension(OLD_EXTENSION).exists()
}

/// Makes the rows of a restored state consistent, and logs which messages are missing. Blocking.
pub(crate) fn reconcile_restored(state: &DataDb, shard_count: u16) -> Result<(), StoreError> {
    let report = rows::reconcile(state, shard_count)?;
    counts::reset(state)?;
    for channel in &report.channels {
        tracing::warn!(channel = channel.id, kind = channel.kind, sequences = ?channel.missing, "messages are lost");
    }
    tracing::warn!(kept = report.messages, lost = report.lost_messages(), "the messages are salvaged");
    Ok(())
}
