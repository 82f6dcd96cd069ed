//! Carries out the actions of the controllers. Failures are only logged, because a later round repeats the action.

use std::error::Error;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::timeout;
use wk_cluster_control::limits::FAILOVER_POLL_INTERVAL;
use wk_cluster_control::{Action, MembershipStep};
use wk_cluster_peer::limits::PEER_STATE_INTERVAL;
use wk_cluster_state::cluster::members::MemberChange;
use wk_cluster_state::cluster::shard_map_codec;
use wk_cluster_state::group::NODE_GROUP;
use wk_os::clock::until_next_tick;
use wk_raft::Groups;
use wk_topology::planner::Blame;
use wk_topology::shard_map::MapChange;

use crate::limits::MEMBER_CHANGE_CONCURRENCY;

pub(super) fn next_round_delay(is_urgent: bool) -> Duration {
    if is_urgent { FAILOVER_POLL_INTERVAL } else { until_next_tick(PEER_STATE_INTERVAL) }
}

/// Returns when each action is done, has failed, or has reached its timeout.
pub(super) async fn execute(groups: &Groups, actions: Vec<Action>, proposal_timeout: Duration) {
    stream::iter(actions)
        .for_each_concurrent(MEMBER_CHANGE_CONCURRENCY, |action| execute_one(groups, action, proposal_timeout))
        .await;
}

async fn execute_one(groups: &Groups, action: Action, proposal_timeout: Duration) {
    let result = timeout(action.timeout(proposal_timeout), try_execute(groups, &action)).await;
    if result.is_err()
        && let Action::Propose(MemberChange::ShardMap { blame: Some(Blame { node, cause }), .. }) = &action
    {
        let reason = format!("it {}", cause.describe().text);
        tracing::warn!(%node, reason, "a node has to lose its work, but that is not committed yet");
    }
    tracing::debug!(?action, ?result, "controller action finished");
}

async fn try_execute(groups: &Groups, action: &Action) -> Result<(), Box<dyn Error + Send + Sync>> {
    let group = |id| groups.get(id).ok_or("the group is closed");
    match action {
        Action::Campaign(id) => group(*id)?.campaign().await?,
        Action::TransferLeader(id, node) => group(*id)?.transfer_leader(*node).await?,
        Action::ChangeMembership(id, MembershipStep::AddLearner(node)) => group(*id)?.add_learner(*node).await?,
        Action::ChangeMembership(id, MembershipStep::SetVoters(nodes)) => group(*id)?.change_voters(nodes).await?,
        Action::ChangeMembership(id, MembershipStep::RemoveLearner(node)) => group(*id)?.remove_learner(*node).await?,
        Action::Propose(change) | Action::StepDown(change, _) => {
            if group(NODE_GROUP)?.propose(change.encode()).await?.response != b"1"[..] {
                return Err("the change is outdated".into());
            }
            if let Action::StepDown(_, reason) = action {
                tracing::warn!(reason, "this node gives up the serving role");
            }
            log_applied(change);
        }
    }
    Ok(())
}

fn log_applied(change: &MemberChange) {
    match change {
        MemberChange::SetServing { node, .. } => {
            tracing::warn!(%node, "failover: another node is now the serving node")
        }
        MemberChange::LoseSessions { node, .. } => {
            tracing::warn!(%node, "a node does not respond: the others continue without its clients");
        }
        MemberChange::ShardMap { change, blame: Some(Blame { node, cause }), .. } => {
            let reason = format!("it {}", cause.describe().text);
            if matches!(change, MapChange::Down { .. }) {
                tracing::warn!(%node, reason,
                    "a node is marked as down: the others take over its shards, and its clients reconnect");
            } else {
                tracing::warn!(%node, reason, "a node loses its shards: its clients stay connected");
            }
        }
        MemberChange::ShardMap { change, .. } => {
            tracing::info!(change = shard_map_codec::describe_change(change), "the shard map has changed");
        }
        MemberChange::Distribute { .. } => tracing::info!("from now on the shards are distributed over the nodes"),
        MemberChange::Synced(node) => tracing::info!(%node, "the replicas of a node are in sync"),
        MemberChange::SetVoters(voters) => {
            let voters: Vec<u16> = voters.iter().map(|id| id.0).collect();
            tracing::info!(?voters, "votes move to other nodes");
        }
        // No controller proposes the others.
        _ => {}
    }
}
