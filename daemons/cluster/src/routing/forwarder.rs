//! Takes a write to the leader of its group, which may be this node, and a read to a node that has its messages.

use std::time::Instant;

use tokio::time::{sleep, timeout_at};
use wk_cluster_peer::PeerCalls;
use wk_cluster_peer::limits::SUSPECT_AFTER;
use wk_cluster_state::error::RequestRefusal;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_proto::peer::v1::RemoteRead;
use wk_raft::NetworkError;
use wk_store::GroupId;
use wk_telemetry::IntCounter;
use wk_types::NodeId;

use super::usable_leader;
use crate::groups::Shards;
use crate::limits::{BARRIER_TIMEOUT, FORWARD_RETRY_TIMEOUT, LEADER_POLL_INTERVAL};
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
    /// group has no leader, the write is retried for [`FORWARD_RETRY_TIMEOUT`], unless its shard has no quorum.
    ///
    /// # Errors
    /// [`RequestRefusal`]. A write with an unknown outcome is not retried.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the write may still be applied.
    pub async fn run_on_leader<F: Future<Output = Result<ReplyResult, RequestRefusal>>>(
        &self,
        group: GroupId,
        op: &Op,
        run_locally: impl Fn() -> F,
    ) -> Result<ReplyResult, RequestRefusal> {
        let Some(peers) = &self.peers else { return run_locally().await };
        let deadline = Instant::now() + FORWARD_RETRY_TIMEOUT;
        while !self.shards.is_stopped(group) {
            let leader = self.leader_of(group);
            let outcome = match leader {
                _ if self.shards.shard_group(group).is_some_and(|group| group.is_leader()) => run_locally().await,
                // A write to a node that has died would have an unknown outcome.
                Some(node) if is_alive(peers, node) => self.forward(peers, node, op).await,
                _ => Err(RequestRefusal::no_leader()),
            };
            if !outcome.as_ref().is_err_and(RequestRefusal::is_no_leader) || Instant::now() >= deadline {
                return outcome;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
        Err(RequestRefusal::no_leader())
    }

    /// Leader of a group. Without a replica this node cannot know it, and assumes that it is the preferred one.
    fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let members = self.shards.cluster_state().members();
        match self.shards.shard_group(group) {
            Some(replica) if members.keeps(self.shards.groups().node(), group) && replica.leader().is_some() => {
                usable_leader(&replica, &members)
            }
            _ => members.replication().and(members.preferred_leader(group)).filter(|owner| !members.is_down(*owner)),
        }
    }

    /// Carries out a read on another node. Lists and searches cover only `shards`.
    ///
    /// # Errors
    /// [`RequestRefusal`]. NO_LEADER if the node has not responded by `deadline`, or is not available.
    pub async fn read_on(
        &self,
        node: NodeId,
        op: &Op,
        shards: &[u16],
        deadline: Instant,
    ) -> Result<ReplyResult, RequestRefusal> {
        let peers = self.peers.as_ref().filter(|peers| is_alive(peers, node)).ok_or_else(RequestRefusal::no_leader)?;
        let request = Some(pb::Request { id: 0, op: Some(op.clone()) });
        let read = RemoteRead { request, shards: shards.iter().copied().map(u32::from).collect() };
        match self.call(node, deadline, peers.read(node, &read)).await {
            Some(Ok(reply)) => into_outcome(reply),
            _ => Err(RequestRefusal::no_leader()),
        }
    }

    /// Waits for the response of a node. `None`: the deadline has passed, or the node was marked as down.
    async fn call<T>(&self, node: NodeId, deadline: Instant, response: impl Future<Output = T>) -> Option<T> {
        self.forwarded_counter.inc();
        let mut members_rx = self.shards.cluster_state().subscribe();
        let marked_down = async { drop(members_rx.wait_for(|members| members.is_down(node)).await) };
        // Cancel-safe: a late response is ignored.
        tokio::select! {
            response = timeout_at(deadline.into(), response) => response.ok(),
            () = marked_down => None,
        }
    }

    async fn forward(&self, peers: &PeerCalls, node: NodeId, op: &Op) -> Result<ReplyResult, RequestRefusal> {
        let request = pb::Request { id: 0, op: Some(op.clone()) };
        match self.call(node, Instant::now() + BARRIER_TIMEOUT, peers.forward(node, &request)).await {
            Some(Ok(reply)) => into_outcome(reply),
            Some(Err(NetworkError::Unreachable | NetworkError::Refused)) => Err(RequestRefusal::no_leader()),
            Some(Err(NetworkError::Lost)) | None => {
                Err(RequestRefusal::unknown_outcome("the leader has not responded"))
            }
        }
    }
}

fn is_alive(peers: &PeerCalls, node: NodeId) -> bool {
    peers.silence(node).is_some_and(|silence| silence < SUSPECT_AFTER)
}
