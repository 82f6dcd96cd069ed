//! Removes nodes that are lost for good, and restarts the shards that have lost their quorum with them
//! (`replication.md` §18). No progress is stored: a repeated call continues where the last one has ended.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use wk_cluster_control::limits::NO_QUORUM_GRACE_LEASES;
use wk_cluster_control::recovery::{Survivor, choose_survivors, quorum_silence};
use wk_cluster_peer::limits::CPU_ALLOWANCE_MAX;
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_cluster_state::cluster::state_machine::ClusterLayout;
use wk_os::clock::{millis_i64, unix_ms};
use wk_proto::cluster::v1 as pb;
use wk_proto::peer::v1::{RecoveryReply, RecoveryRequest, State};
use wk_types::NodeId;
use wk_types::features::LEVEL_RECOVERY;

use super::preconditions::quorum_blocker;
use super::{NodesService, find_member};
use crate::control::Reconciler;
use crate::rpc::health::format_list;

/// Time limit for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// One call of the command.
struct ForcedRemoval<'a> {
    service: &'a NodesService,
    reconciler: &'a Reconciler,
    lost: Vec<NodeId>,
    /// Members that stay, and are reachable.
    remaining: Vec<NodeId>,
}

impl NodesService {
    pub(super) async fn remove_by_force(
        &self,
        request: pb::ForceRemoveRequest,
    ) -> Result<pb::ForceRemoveReply, Status> {
        let members = self.local.cluster_state.members();
        let mut lost = Vec::new();
        for &id in &request.nodes {
            lost.push(match NodeId::try_from(id) {
                Ok(removed) if members.is_removed(removed) => removed,
                _ => find_member(&members, id)?.id,
            });
        }
        let reconciler = match &self.reconciler {
            Some(reconciler) if !lost.is_empty() => reconciler,
            _ => return Err(Status::invalid_argument("name the nodes that are lost")),
        };
        let others = members.list().iter().map(|member| member.id).filter(|id| !lost.contains(id));
        let (remaining, unreachable): (Vec<_>, Vec<_>) = others.partition(|id| self.is_reachable(*id));
        let removal = ForcedRemoval { service: self, reconciler, lost, remaining };
        removal.check_members()?;
        let mut survivors = removal.inspect().await?.0;
        if !unreachable.is_empty() {
            survivors.clear();
        }
        let reply = pb::ForceRemoveReply {
            shards: removal.describe(&survivors),
            unreachable: unreachable.iter().map(|id| id.0.into()).collect(),
        };
        if request.confirmed {
            removal.carry_out(!survivors.is_empty()).await?;
        }
        Ok(reply)
    }
}

impl ForcedRemoval<'_> {
    fn members(&self) -> Arc<Members> {
        self.service.local.cluster_state.members()
    }

    fn check_members(&self) -> Result<(), Status> {
        let local = &self.service.local;
        if let Some(id) = self.lost.iter().find(|id| self.service.is_reachable(**id)) {
            return Err(not_lost(local.node, *id));
        }
        if let Some(reason) = quorum_blocker(&[local.node_group.voters()], |id| self.service.is_reachable(id)) {
            return Err(Status::failed_precondition(reason));
        }
        for id in &self.remaining {
            let level = self.service.peer_status(*id).last_state.map_or(0, |state| state.features);
            if level < LEVEL_RECOVERY {
                return Err(Status::failed_precondition(format!("node {id} runs an older version: upgrade it first")));
            }
        }
        Ok(())
    }

    async fn ask(&self, node: NodeId, restart_groups: Vec<u32>) -> Result<(NodeId, RecoveryReply), Status> {
        let request = RecoveryRequest { lost_nodes: self.lost.iter().map(|id| id.0.into()).collect(), restart_groups };
        let reply = async {
            match node == self.service.local.node {
                true => self.reconciler.serve_recovery(request).await,
                false => self.reconciler.links().recover(node, &request).await,
            }
        };
        match timeout(STEP_TIMEOUT, reply).await {
            Ok(Some(reply)) => Ok((node, reply)),
            _ => Err(Status::unavailable(format!("node {node} has failed, or does not answer: see its log"))),
        }
    }

    /// Asks all remaining members. Returns the replicas to restart, and whether the lost nodes can no longer connect.
    async fn inspect(&self) -> Result<(Vec<Survivor>, bool), Status> {
        let replies = try_join_all(self.remaining.iter().map(|node| self.ask(*node, Vec::new()))).await?;
        for (node, reply) in &replies {
            if let Some(reached) = self.lost.iter().find(|id| reply.reached_nodes.contains(&id.0.into())) {
                return Err(not_lost(*node, *reached));
            }
        }
        let survivors = choose_survivors(&replies, self.service.local.shards.shard_count()).map_err(|shards| {
            let shards = format_list("shard", &shards);
            Status::failed_precondition(format!(
                "no reachable node has an intact replica of {shards}: bring a node back, or restore a backup"
            ))
        })?;
        Ok((survivors, replies.iter().all(|(_, reply)| reply.is_fenced)))
    }

    fn describe(&self, survivors: &[Survivor]) -> Vec<pb::RestartedShard> {
        let states: Vec<_> = self.lost.iter().filter_map(|id| self.service.peer_status(*id).last_state).collect();
        let voters = self.service.group_voters();
        let mut shards = Vec::new();
        for groups in survivors.chunk_by(|a, b| a.shard == b.shard) {
            let Some(first) = groups.first() else { continue };
            let last_contact_ms = groups.iter().map(|survivor| self.last_contact_ms(survivor, &voters)).min();
            shards.push(pb::RestartedShard {
                shard: first.shard.into(),
                node: first.node.0.into(),
                newest_message_ms: first.replica.newest_message_ms,
                missing_entries: groups.iter().map(|survivor| missing_entries(survivor, &states)).sum(),
                last_contact_ms: last_contact_ms.flatten().unwrap_or(0),
            });
        }
        shards
    }

    /// When this node last had contact with a quorum of the survivor's group.
    fn last_contact_ms(&self, Survivor { replica, .. }: &Survivor, voters: &[Vec<NodeId>]) -> Option<i64> {
        let voters = voters.get(usize::try_from(replica.group).ok()?)?;
        let silence = quorum_silence(voters.iter().map(|id| self.service.peer_status(*id).silence))?;
        Some(unix_ms() - millis_i64(silence))
    }

    async fn carry_out(&self, restarts_groups: bool) -> Result<(), Status> {
        if restarts_groups {
            let serving_term = self.members().serving_term();
            retry(|| self.replace_serving_node(serving_term)).await?;
            retry(|| self.service.propose(ClusterLayout::raise_features_command(LEVEL_RECOVERY))).await?;
        }
        for id in &self.lost {
            retry(|| self.leave(*id)).await?;
        }
        if !restarts_groups {
            return Ok(());
        }
        retry(|| self.check_fenced()).await?;
        // If the lost nodes are only cut off, their leaders and daemons work until their leases have ended.
        sleep(self.reconciler.links().raft_lease() * (NO_QUORUM_GRACE_LEASES + 1) + CPU_ALLOWANCE_MAX).await;
        retry(|| self.restart_groups()).await
    }

    async fn check_fenced(&self) -> Result<(), Status> {
        let (_, is_fenced) = self.inspect().await?;
        if !is_fenced {
            return Err(Status::unavailable("a member has not applied the removal"));
        }
        Ok(())
    }

    /// The readers of the journal run on the serving node. They may have read entries that are about to be lost, and
    /// would skip the new entries with the same indexes. On another node they start from their stored cursors.
    async fn replace_serving_node(&self, serving_term: u64) -> Result<(), Status> {
        let members = self.members();
        if members.serving_term() > serving_term {
            return Ok(());
        }
        let voters = members.voters();
        let serving_node = members.serving_node();
        let can_serve = |member: &&Member| {
            Some(member.id) != serving_node && voters.contains(&member.id) && self.remaining.contains(&member.id)
        };
        let candidates = members.list().iter().filter(can_serve);
        if let Some(next) = candidates.min_by_key(|member| (members.is_down(member.id), member.drained)) {
            let change = MemberChange::SetServing { node: next.id, serving_term: serving_term + 1, graceful: true };
            self.service.propose(change.encode()).await?;
        }
        Err(Status::unavailable("no other node has become the serving node"))
    }

    async fn leave(&self, id: NodeId) -> Result<(), Status> {
        if self.members().is_removed(id) {
            return Ok(());
        }
        if self.service.propose(MemberChange::Leave(id).encode()).await? {
            tracing::warn!(node = %id, "a lost node was removed by force");
        }
        Err(Status::unavailable(format!("the work of node {id} has not failed over")))
    }

    /// Succeeds when every group has a quorum, and no shard is known to be stopped.
    async fn restart_groups(&self) -> Result<(), Status> {
        let survivors = self.inspect().await?.0;
        if survivors.is_empty() && self.service.local.shards.conditions().stopped_flags().is_empty() {
            return Ok(());
        }
        for node in &self.remaining {
            let chosen = survivors.iter().filter(|survivor| survivor.node == *node);
            self.ask(*node, chosen.map(|survivor| survivor.replica.group).collect()).await?;
        }
        Err(Status::unavailable("some shards have not restarted"))
    }
}

/// How many more entries than the survivor one of the lost nodes had applied.
fn missing_entries(Survivor { replica, .. }: &Survivor, lost_states: &[Arc<State>]) -> u64 {
    let applied = lost_states.iter().filter_map(|state| state.applied.get(usize::try_from(replica.group).ok()?));
    applied.max().map_or(0, |applied| applied.saturating_sub(replica.index))
}

fn not_lost(witness: NodeId, id: NodeId) -> Status {
    Status::failed_precondition(format!(
        "node {id} is not lost: node {witness} reaches it. Remove it without --force, or stop it first"
    ))
}

/// Repeats a step while it answers UNAVAILABLE.
async fn retry<T, F: Future<Output = Result<T, Status>>>(step: impl Fn() -> F) -> Result<T, Status> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match step().await {
            Err(status) if status.code() == Code::Unavailable && Instant::now() < deadline => {}
            Err(status) if status.code() == Code::Unavailable => {
                return Err(Status::unavailable(format!("{}. Repeat the command to continue", status.message())));
            }
            result => return result,
        }
        sleep(PEER_STATE_INTERVAL).await;
    }
}
