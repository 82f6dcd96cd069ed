//! `wk.cluster.v1.Locks`. Every call is a command of the node group, even a list, so that no reply is stale.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status};
use wk_cluster_state::cluster::ClusterState;
use wk_cluster_state::cluster::locks::{LOCKS_MAX, SERVING_LOCK, encode_command};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::lock_command::Action;
use wk_proto::cluster::v1::locks_server::{Locks, LocksServer};
use wk_raft::ProposeError;
use wk_types::features::LEVEL_DISTRIBUTED;

use crate::control::local_node::LocalNode;
use crate::control::{Reconciler, lock_expiry};
use crate::metrics::LockMetrics;

/// Timeout of a call, retries included. It is long enough for an election.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct LocksService {
    local: LocalNode,
    /// `None`: this node is alone.
    reconciler: Option<Reconciler>,
    metrics: LockMetrics,
}

impl LocksService {
    /// Creates the service, and starts the expiry of locks, which runs in `tasks` until `stop`.
    #[must_use]
    pub fn start(
        local: LocalNode,
        reconciler: Option<Reconciler>,
        metrics: LockMetrics,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> Self {
        tasks.spawn(lock_expiry::run(local.node_group.clone(), local.cluster_state.clone(), stop.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(report_usage(local.cluster_state.clone(), metrics.clone())));
        Self { local, reconciler, metrics }
    }

    pub fn into_server(self) -> LocksServer<Self> {
        LocksServer::new(self)
    }

    /// Proposes a command until a leader answers. All commands are idempotent, so unknown outcomes are retried too.
    async fn execute<Reply: Message + Default>(&self, action: Action) -> Result<Reply, Status> {
        if self.local.cluster_state.feature_level() < LEVEL_DISTRIBUTED {
            return Err(Status::failed_precondition(
                "locks are not enabled yet: upgrade all nodes, then run `wkctl nodes upgrade`. A single node enables \
                 them by itself soon after its upgrade",
            ));
        }
        let command = encode_command(action);
        let attempts = async {
            loop {
                match self.try_propose(command.clone()).await {
                    Some(response) => return response,
                    None => sleep(RETRY_DELAY).await,
                }
            }
        };
        let response = timeout(CALL_DEADLINE, attempts)
            .await
            .map_err(|_| Status::unavailable("no leader of the node group has answered in time"))?;
        Reply::decode(response).map_err(|err| Status::internal(err.to_string()))
    }

    /// Proposes a command here, or through the leader. `None`: it has failed, or its outcome is unknown.
    async fn try_propose(&self, command: Bytes) -> Option<Bytes> {
        let group = &self.local.node_group;
        let leader = match group.propose(command.clone()).await {
            Ok(applied) => return Some(applied.response),
            Err(ProposeError::NotLeader { leader_hint }) => leader_hint?,
            Err(_) => return None,
        };
        let links = self.reconciler.as_ref()?.links();
        // A frozen leader never answers, so wait only until it is replaced.
        let leader_changed = async {
            while group.leader() == Some(leader) {
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            response = links.forward_proposal(leader, command) => response,
            () = leader_changed => None,
        }
    }
}

/// Keeps the metric current, and warns when the table is nearly full. The next warning needs a half-empty table first.
async fn report_usage(cluster_state: ClusterState, metrics: LockMetrics) {
    let mut table = cluster_state.subscribe_locks();
    let mut has_warned = false;
    loop {
        let held = table.borrow_and_update().locks().len();
        metrics.held.set(i64::try_from(held).unwrap_or(i64::MAX));
        has_warned &= held > LOCKS_MAX / 2;
        if held >= pb::LockTable::LOCKS_WARNING && !has_warned {
            tracing::warn!(held, limit = LOCKS_MAX, "most locks are in use: `wkctl locks` lists their holders");
            has_warned = true;
        }
        if table.changed().await.is_err() {
            return;
        }
    }
}

#[tonic::async_trait]
impl Locks for LocksService {
    async fn acquire(
        &self,
        request: Request<pb::AcquireLockRequest>,
    ) -> Result<Response<pb::AcquireLockReply>, Status> {
        let request = request.into_inner();
        request.validate().map_err(Status::invalid_argument)?;
        let reply: pb::AcquireLockReply = self.execute(Action::Acquire(request)).await?;
        if reply.lock.is_none() {
            self.metrics.refused.inc();
            let text = format!("{LOCKS_MAX} locks are held, which is the limit: release one, or wait until it expires");
            return Err(Status::failed_precondition(text));
        }
        Ok(Response::new(reply))
    }

    async fn release(
        &self,
        request: Request<pb::ReleaseLockRequest>,
    ) -> Result<Response<pb::ReleaseLockReply>, Status> {
        let request = request.into_inner();
        request.validate().map_err(Status::invalid_argument)?;
        self.execute(Action::Release(request)).await.map(Response::new)
    }

    async fn list(&self, request: Request<pb::ListLocksRequest>) -> Result<Response<pb::ListLocksReply>, Status> {
        let mut reply: pb::ListLocksReply = self.execute(Action::List(request.into_inner())).await?;
        // A single node has no list of members, so the table does not know its id.
        if let Some(lock) = reply.locks.iter_mut().find(|lock| lock.name == SERVING_LOCK && lock.holder.is_empty()) {
            lock.holder = self.local.node.0.to_string();
        }
        Ok(Response::new(reply))
    }
}
