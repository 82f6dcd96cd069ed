//! The parts of this node that the controllers use, and the state that it reports to the other nodes.

use std::sync::Arc;

use tokio::sync::watch;
use wk_cluster_control::replicas::report_members;
use wk_cluster_state::cluster::state_machine::ClusterState;
use wk_cluster_state::group::channel_group_id;
use wk_cluster_state::messages::rows::len_u32;
use wk_os::clock::{millis, unix_ms};
use wk_proto::peer::v1 as pb;
use wk_proto::reason::v1::NodeReasons;
use wk_raft::Group;
use wk_types::{NodeId, features};

use super::group_sampler::GroupSampler;
use super::lost_entries;
use super::replica_sample::{ReplicaSample, indexes_by_group};
use crate::groups::append::WriteGate;
use crate::groups::shards::Shards;
use crate::integrity::DamageRecord;
use crate::last_backup::LastBackup;

/// The groups of this node, and the state that all nodes share.
#[derive(Debug, Clone)]
pub struct LocalNode {
    pub node: NodeId,
    pub shards: Shards,
    pub node_group: Group,
    /// Layout and members of the cluster.
    pub cluster_state: ClusterState,
    /// Whether this node can write to its disk.
    pub write_gate: Arc<WriteGate>,
    pub damage: Arc<DamageRecord>,
    pub last_backup: Arc<LastBackup>,
    pub replica_sampler: Arc<GroupSampler<ReplicaSample>>,
    /// Daemons of this node that run their previous program.
    pub fallbacks: watch::Sender<Vec<String>>,
}

impl LocalNode {
    pub(super) fn replicas(&self) -> Vec<ReplicaSample> {
        self.replica_sampler.sample(self.shards.groups())
    }

    /// State of this node, as the others receive it.
    #[must_use]
    pub fn local_state(&self) -> pb::State {
        let replicas = self.replicas();
        let applied = indexes_by_group(&replicas, |replica| replica.applied);
        let version = env!("CARGO_PKG_VERSION").into();
        let state_bytes = self.shards.db().stored_and_staged_bytes();
        let snapshot_refusal = self.shards.db().snapshot_refusal().unwrap_or_default();
        let storage_problem = self.write_gate.outage_reason().unwrap_or_default();
        let unix_ms = unix_ms();
        let (incomplete_groups, loss_text) = lost_entries::report(&replicas, unix_ms);
        let damaged = self.damage.describe().unwrap_or_default();
        // Any group may have rows in a damaged file.
        let incomplete_groups = if damaged.is_empty() { incomplete_groups } else { len_u32(replicas.len()) };
        let (backup_ms, backup_bytes) = self.last_backup.newest();
        let reasons = NodeReasons {
            cannot_store: storage_problem.to_field(),
            lost_entries: loss_text.to_field(),
            damaged: damaged.to_field(),
            process_problems: Vec::new(),
        };
        let mut state = pb::State {
            reasons: if reasons == NodeReasons::default() { None } else { Some(reasons.into()) },
            backup_ms,
            backup_bytes,
            damaged: damaged.text,
            features: features::LEVEL_NEWEST,
            fallbacks: self.fallbacks.borrow().clone(),
            version,
            unix_ms,
            applied,
            state_bytes,
            spare_bytes: self.write_gate.spare_bytes(),
            snapshot_refusal,
            cannot_store: storage_problem.text,
            incomplete_groups,
            lost_entries: loss_text.text,
            lost_ms: replicas.iter().filter_map(|replica| replica.diverged_at_ms).max().unwrap_or(0),
            progress: Some(pb::Progress {
                leader_indexes: indexes_by_group(&replicas, |replica| replica.leader_index),
                refuses_writes: self.write_gate.check().is_err(),
                sync_ms: millis(self.write_gate.sync_time()),
            }),
            ..pb::State::default()
        };
        if self.cluster_state.members().replication().is_some() {
            let channel_groups =
                (0..self.shards.shard_count()).filter_map(|shard| self.shards.shard_group(channel_group_id(shard)));
            state.channel_groups = channel_groups
                .filter_map(|group| Some(report_members(group.id(), group.committed_members()?)))
                .collect();
            state.message_changes = self.shards.last_change().local_count();
            state.content_epoch = self.shards.content_epoch();
        }
        state
    }
}
