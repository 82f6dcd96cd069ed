//! `wk.cluster.v1.Admin`.

use std::sync::Arc;
use std::time::Duration;

use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};
use wk_cluster_state::group::group_kind_name;
use wk_os::clock::millis;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::admin_server::Admin;
use wk_raft::Status;
use wk_store::GroupId;
use wk_types::NodeId;

use super::{raft_log, refusal_status};
use crate::backup::{Backups, PartResult};
use crate::control::Reconciler;
use crate::dispatch::Dispatcher;
use crate::groups::Shards;
use crate::integrity::Scrubber;
use crate::last_backup::wait_until_shared;

#[derive(Debug, Clone)]
pub struct AdminService {
    dispatcher: Arc<Dispatcher>,
    backups: Arc<Backups>,
    scrubber: Arc<Scrubber>,
    /// `None`: this node is alone.
    reconciler: Option<Reconciler>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl AdminService {
    /// Creates the service. Its backups and scrubs end with `stop`, and `tasks` wait for them.
    pub fn new(
        dispatcher: Arc<Dispatcher>,
        backups: Arc<Backups>,
        scrubber: Arc<Scrubber>,
        reconciler: Option<Reconciler>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self { dispatcher, backups, scrubber, reconciler, tasks, stop }
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(&self, _request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusReply>, tonic::Status> {
        let bytes = u64::try_from(self.dispatcher.metrics.store.disk_bytes.get()).unwrap_or(0);
        let (backup_ms, backup_bytes) = self.backups.last_backup().newest();
        let shards = &self.dispatcher.shards;
        let cluster = shards.layout().cluster_id.to_string();
        Ok(Response::new(pb::StatusReply { bytes, backup_ms, backup_bytes, cluster, ..status(shards) }))
    }

    async fn log(&self, request: Request<pb::LogRequest>) -> Result<Response<pb::LogReply>, tonic::Status> {
        let request = request.into_inner();
        let id = u32::try_from(request.group).ok().map(GroupId);
        let group = id
            .and_then(|id| self.dispatcher.shards.groups().get(id))
            .ok_or_else(|| tonic::Status::not_found("no such group"))?;
        let page = self.dispatcher.read_pool.read(move || raft_log::read_page(&group, &request)).await;
        page.map(Response::new).map_err(|refusal| tonic::Status::failed_precondition(refusal.detail.into_owned()))
    }

    type BackupStream = ReceiverStream<PartResult>;

    async fn backup(&self, request: Request<pb::BackupRequest>) -> Result<Response<Self::BackupStream>, tonic::Status> {
        let missing_config = self.backups.missing_config_file().await;
        let started =
            self.backups.start(&self.dispatcher, self.reconciler.as_ref(), request.into_inner(), self.stop.clone());
        let (part_rx, task) = started.await.map_err(|error| {
            let status = error.to_status();
            tracing::warn!(err = status.message(), "a backup did not begin");
            status
        })?;
        self.tasks.spawn(task);
        let mut response = Response::new(ReceiverStream::new(part_rx));
        if let Some(path) = missing_config {
            tracing::warn!(path = %path.display(), "the backup lacks the configuration file, which is missing");
            let path = MetadataValue::from_bytes(path.as_os_str().as_encoded_bytes());
            response.metadata_mut().insert_bin(wk_backup::MISSING_CONFIG_HEADER, path);
        }
        Ok(response)
    }

    async fn backup_kept(
        &self,
        request: Request<pb::BackupStoredRequest>,
    ) -> Result<Response<pb::BackupStoredReply>, tonic::Status> {
        let pb::BackupStoredRequest { time_ms: moment_ms, bytes, full } = request.into_inner();
        let backups = Arc::clone(&self.backups);
        let result =
            self.dispatcher.slow_read_pool.read(move || Ok(backups.last_backup().record(moment_ms, bytes))).await;
        result.map_err(refusal_status)?.map_err(|err| tonic::Status::internal(format!("record the backup: {err}")))?;
        tracing::info!(bytes, full, "a backup was made");
        if let Some(reconciler) = &self.reconciler {
            wait_until_shared(reconciler.links()).await;
        }
        Ok(Response::new(pb::BackupStoredReply {}))
    }

    type VerifyStream = ReceiverStream<Result<pb::VerifyProgress, tonic::Status>>;

    async fn verify(&self, request: Request<pb::VerifyRequest>) -> Result<Response<Self::VerifyStream>, tonic::Status> {
        let (progress_rx, work) =
            Arc::clone(&self.scrubber).verify(request.get_ref().bytes_per_s, self.stop.clone())?;
        self.tasks.spawn(work);
        Ok(Response::new(ReceiverStream::new(progress_rx)))
    }
}

/// State of every group: open groups with term and positions, closed channel groups only with their number.
#[must_use]
pub fn status(shards: &Shards) -> pb::StatusReply {
    let mut groups: Vec<pb::Group> = shards
        .groups()
        .list()
        .iter()
        .map(|group| {
            let status = group.status();
            pb::Group {
                id: u64::from(status.group.0),
                kind: group_kind_name(status.group.0).into(),
                term: status.term,
                leader: status.leader.map_or(0, |node| u64::from(node.0)),
                last_log: status.last_index.unwrap_or(0),
                applied: status.applied.unwrap_or(0),
                open: true,
                replicas: replica_states(&status, shards.groups().node()),
            }
        })
        .collect();
    for channel_group in shards.channel_groups().iter().filter(|channel_group| channel_group.raft_group().is_none()) {
        let id = u64::from(channel_group.placement().group.0);
        groups.push(pb::Group { id, kind: "channel".into(), ..pb::Group::default() });
    }
    groups.sort_by_key(|group| group.id);
    let node_id = u32::from(shards.groups().node().0);
    let slot_groups = u32::from(shards.shard_count());
    pb::StatusReply { node_id, slot_groups, groups, ..pb::StatusReply::default() }
}

/// State of each replica of a group, as far as node `local_id` knows it.
fn replica_states(status: &Status, local_id: NodeId) -> Vec<pb::ReplicaState> {
    let voters = status.voters.iter().map(|node| replica_state(status, local_id, *node, true));
    let learners = status.learners.iter().map(|node| replica_state(status, local_id, *node, false));
    let mut replicas: Vec<_> = voters.chain(learners).collect();
    replicas.sort_by_key(|replica| replica.node);
    replicas
}

fn replica_state(status: &Status, local_id: NodeId, node: NodeId, is_voter: bool) -> pb::ReplicaState {
    let is_leader = status.leader == Some(local_id);
    let follower = status.followers.iter().find(|follower| follower.node == node);
    let (matched_index, silence) = match follower {
        None if is_leader && node == local_id => (status.last_index, Some(Duration::ZERO)),
        None => (None, None),
        Some(follower) => (follower.matched_index, follower.since_last_ack),
    };
    let silent_ms = silence.map(millis);
    pb::ReplicaState { node: node.0.into(), is_voter, matched_index, silent_ms }
}
