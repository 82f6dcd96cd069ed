//! Makes the channels of a single node skip sequences after `storage.acceptLogLoss`, because clients may have the lost
//! messages. A marker file carries this task across a crash, after which the log would look complete.

use wk_cluster_state::cluster::Members;
use wk_cluster_state::group::{all_groups, channel_group_id};
use wk_cluster_state::messages::newest_id::scan_newest_id;
use wk_cluster_state::messages::restore_gap::{Restore, RestoreHistory};
use wk_os::clock::{millis, unix_ms};
use wk_os::file::{self, MODE_DEFAULT};
use wk_raft::OnGap;
use wk_store::keys::{SysKind, sys};
use wk_store::{Batch, Cf, DataDb, RaftDb, StoreError};
use wk_types::Bucket;

use super::OpenError;
use crate::config::Config;
use crate::groups::ids::recovery;
use crate::groups::offline::offline_machine;
use crate::salvage::SalvageError;

/// Name of the marker in the folder of this daemon.
const MARKER_FILE: &str = "log-lost";

/// Call it before a part of the log is discarded. Blocking.
pub(super) fn begin(config: &Config) -> Result<(), OpenError> {
    file::replace(&config.dir.join(MARKER_FILE), MODE_DEFAULT, "").map_err(OpenError::Repair)
}

/// Records the loss in all shards, if there is a marker. Call it before the groups open. Blocking.
pub(super) fn finish(config: &Config, state: &DataDb, log: &RaftDb) -> Result<(), OpenError> {
    let marker = config.dir.join(MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }
    // Replicas may change only through their logs. A cluster records a loss itself when it finds one.
    if Members::load(state).map_err(OpenError::from_read)?.list().len() < 2 {
        // The remaining entries come first, because their messages must keep their sequences.
        let new_machine = offline_machine(state, config.slot_groups);
        for group in all_groups(config.slot_groups) {
            wk_raft::replay_log(log, group, &mut *new_machine(group), OnGap::Stop).map_err(SalvageError::from)?;
        }
        record_gaps(config, state, log).map_err(OpenError::from_read)?;
        tracing::warn!("each channel skips the sequences that the lost messages may have had");
    }
    file::remove(&marker).map_err(OpenError::Repair)
}

fn record_gaps(config: &Config, state: &DataDb, log: &RaftDb) -> Result<(), StoreError> {
    let now_ms = unix_ms();
    recovery::raise_ceiling(log, 0, scan_newest_id(state, Bucket::all())?, now_ms)?;
    let id_boundary_ms = recovery::read_ceiling_ms(log)?.cast_signed();
    // Only the messages since the last flush can be lost.
    let backup_ms = now_ms - millis(config.flush_interval).cast_signed();
    let mut batch = Batch::new();
    for group in (0..config.slot_groups).map(channel_group_id) {
        let mut history = RestoreHistory::load(state, group)?;
        history.add(Restore {
            backup_ms,
            restored_at_ms: now_ms,
            id_boundary_ms,
            applied_index: history.applied_index(),
        });
        batch.put(Cf::Sys, sys(SysKind::Restores, group), history.encode());
    }
    state.write(&batch)?;
    state.flush()
}
