//! `wk.cluster.v1.Admin`.

use std::sync::Arc;
use std::time::Duration;

use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::admin_server::Admin;
use wk_raft::Status;
use wk_store::GroupId;
use wk_types::NodeId;

use super::{Dispatch, log};
use crate::backup::{Backups, Part};
use crate::node::{Shards, Steward};

#[derive(Debug, Clone)]
pub struct AdminService {
    dispatch: Arc<Dispatch>,
    backups: Arc<Backups>,
    steward: Option<Steward>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl AdminService {
    /// Creates the service. Its backups end with `stop`, and `tasks` wait for them. `steward`: `None` for a single node.
    pub fn new(
        dispatch: Arc<Dispatch>,
        backups: Arc<Backups>,
        steward: Option<Steward>,
        (tasks, stop): (TaskTracker, CancellationToken),
    ) -> Self {
        Self { dispatch, backups, steward, tasks, stop }
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(&self, _request: Request<pb::StatusRequest>) -> Result<Response<pb::StatusReply>, tonic::Status> {
        let bytes = u64::try_from(self.dispatch.metrics.store.disk_bytes.get()).unwrap_or(0);
        let (backup_ms, backup_bytes) = self.backups.kept().newest();
        Ok(Response::new(pb::StatusReply { bytes, backup_ms, backup_bytes, ..status(&self.dispatch.shards) }))
    }

    async fn log(&self, request: Request<pb::LogRequest>) -> Result<Response<pb::LogReply>, tonic::Status> {
        let request = request.into_inner();
        let id = u32::try_from(request.group).ok().map(GroupId);
        let group = id.and_then(|id| self.dispatch.shards.groups().get(id)).ok_or_else(|| tonic::Status::not_found("no such group"))?;
        let page = self.dispatch.readers.read(move || log::page(&group, &request)).await;
        page.map(Response::new).map_err(|refusal| tonic::Status::failed_precondition(refusal.detail.into_owned()))
    }

    type BackupStream = ReceiverStream<Part>;

    async fn backup(&self, request: Request<pb::BackupRequest>) -> Result<Response<Self::BackupStream>, tonic::Status> {
        if let Some(steward) = &self.steward {
            steward.settle().await;
        }
        let (parts, ended) = self.backups.begin(&self.dispatch, request.into_inner(), self.stop.clone())?;
        self.tasks.spawn(ended);
        Ok(Response::new(ReceiverStream::new(parts)))
    }

    async fn backup_kept(&self, request: Request<pb::BackupKeptRequest>) -> Result<Response<pb::BackupKeptReply>, tonic::Status> {
        let pb::BackupKeptRequest { moment_ms, bytes, full } = request.into_inner();
        let backups = Arc::clone(&self.backups);
        let kept = self.dispatch.slow_readers.read(move || Ok(backups.kept().put(moment_ms, bytes))).await;
        kept.map_err(|refusal| refusal.to_status())?.map_err(|err| tonic::Status::internal(format!("note the backup: {err}")))?;
        tracing::info!(bytes, full, "a backup was made");
        Ok(Response::new(pb::BackupKeptReply {}))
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
                kind: kind(status.group.0).into(),
                term: status.term,
                leader: status.leader.map_or(0, |node| u64::from(node.0)),
                last_log: status.last_index.unwrap_or(0),
                applied: status.applied.unwrap_or(0),
                open: true,
                copies: copies(&status, shards.groups().node()),
            }
        })
        .collect();
    for channel in shards.channels().iter().filter(|channel| channel.group().is_none()) {
        let id = u64::from(channel.place().group.0);
        groups.push(pb::Group { id, kind: "channel".into(), ..pb::Group::default() });
    }
    groups.sort_by_key(|group| group.id);
    let (node_id, slot_groups) = (u32::from(shards.groups().node().0), u32::from(shards.count()));
    pb::StatusReply { node_id, slot_groups, groups, ..pb::StatusReply::default() }
}

/// State of each replica of a group, as far as node `us` knows it.
fn copies(status: &Status, us: NodeId) -> Vec<pb::Copy> {
    let leads = status.leader == Some(us);
    let copy = |node: NodeId, votes| {
        let follower = status.followers.iter().find(|follower| follower.node == node);
        let (has, silent) = match follower {
            None if leads && node == us => (status.last_index, Some(Duration::ZERO)),
            None => (None, None),
            Some(follower) => (follower.has, follower.silent),
        };
        let silent_ms = silent.map(|silent| u64::try_from(silent.as_millis()).unwrap_or(u64::MAX));
        pb::Copy { node: node.0.into(), votes, has, silent_ms }
    };
    let voters = status.voters.iter().map(|node| copy(*node, true));
    let mut copies: Vec<_> = voters.chain(status.learners.iter().map(|node| copy(*node, false))).collect();
    copies.sort_by_key(|copy| copy.node);
    copies
}

/// Kind of a group by its number.
pub(crate) fn kind(group: u32) -> &'static str {
    match group {
        0 => "node",
        odd if odd % 2 == 1 => "slot",
        _ => "channel",
    }
}
