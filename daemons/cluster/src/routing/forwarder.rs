//! Takes a write to the leader of its group, which may be this node.

use std::time::Instant;

use tokio::time::{sleep, timeout};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::{Group, NetworkError};
use wk_store::GroupId;
use wk_telemetry::IntCounter;
use wk_types::NodeId;

use super::usable_leader;
use crate::error::Refusal;
use crate::limits::{BARRIER_TIMEOUT, FORWARD_RETRY_TIMEOUT, LEADER_POLL_INTERVAL, SUSPECT_AFTER};
use crate::node::Shards;
use crate::peer::PeerCalls;
use crate::response::into_outcome;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct Forwarder {
    shards: Shards,
    /// `None`: this node is alone.
    peers: Option<PeerCalls>,
    forwarded_counter: IntCounter,
}

impl Forwarder {
    pub fn new(shards: Shards, peers: Option<PeerCalls>, forwarded_counter: IntCounter) -> Self {
        Self { shards, peers, forwarded_counter }
    }

    /// Carries out `op` on the leader of a group. If that is this node, `run_locally` is called instead. While the
    /// group has no leader, the write is retried for [`FORWARD_RETRY_TIMEOUT`].
    ///
    /// # Errors
    /// [`Refusal`]. A write with an unknown outcome is not retried.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the write may still be applied.
    pub async fn run_on_leader<F: Future<Output = Result<ReplyResult, Refusal>>>(
        &self,
        group: GroupId,
        op: &Op,
        run_locally: impl Fn() -> F,
    ) -> Result<ReplyResult, Refusal> {
        let Some(peers) = &self.peers else { return run_locally().await };
        let deadline = Instant::now() + FORWARD_RETRY_TIMEOUT;
        loop {
            let leader = self.leader_of(group);
            let outcome = match leader {
                _ if self.shards.shard_group(group).is_some_and(Group::is_leader) => run_locally().await,
                // A write to a node that has died would have an unknown outcome.
                Some(node) if peers.silence(node).is_some_and(|silence| silence < SUSPECT_AFTER) => {
                    self.forward(peers, node, op).await
                }
                _ => Err(Refusal::no_leader()),
            };
            let has_no_leader = |refusal: &Refusal| matches!(refusal.code, Code::NotLeader | Code::NoLeader);
            if !outcome.as_ref().is_err_and(has_no_leader) || Instant::now() >= deadline {
                return outcome;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        usable_leader(self.shards.shard_group(group)?, &self.shards.cluster_state().members())
    }

    async fn forward(&self, peers: &PeerCalls, node: NodeId, op: &Op) -> Result<ReplyResult, Refusal> {
        self.forwarded_counter.inc();
        let (request, mut members_rx) =
            (pb::Request { id: 0, op: Some(op.clone()) }, self.shards.cluster_state().subscribe());
        let marked_down = async { drop(members_rx.wait_for(|members| members.is_down(node)).await) };
        // Cancel-safe: a late response is ignored.
        let response = tokio::select! {
            response = timeout(BARRIER_TIMEOUT, peers.forward(node, &request)) => response.ok(),
            () = marked_down => None,
        };
        match response {
            Some(Ok(reply)) => into_outcome(reply),
            Some(Err(NetworkError::Unreachable | NetworkError::Refused)) => Err(Refusal::no_leader()),
            Some(Err(NetworkError::Lost)) | None => Err(Refusal::unknown_outcome("the leader has not responded")),
        }
    }
}
