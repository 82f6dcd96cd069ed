//! Describes the changes of members, votes and shards. Does no I/O.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use wk_cluster_state::cluster::members::Members;
use wk_proto::cluster::v1::{ClusterEventKind as Kind, ClusterRoles};
use wk_proto::{Reason, reasons};
use wk_topology::planner::Cause;
use wk_types::NodeId;

use crate::rpc::health::format_list;

/// `voters`: those of the node group.
pub(super) fn collect(members: &Members, voters: &[NodeId], shard_count: u32) -> ClusterRoles {
    let serving_node = members.serving_node().map_or(0, |id| id.0.into());
    let map = members.shard_map();
    let plan = members.replication().map(|replication| &replication.nodes).filter(|plan| !plan.is_empty());
    let replica_count =
        |id| plan.map_or(shard_count, |plan| plan.iter().map(|nodes| u32::from(nodes.contains(&id))).sum());
    ClusterRoles {
        members: members.list().iter().map(|member| member.id.0.into()).collect(),
        serving_node,
        voters: to_numbers(voters),
        homes: map
            .map_or_else(|| vec![serving_node; shard_count as usize], |map| to_numbers(&map.channel_pool().nodes)),
        replica_counts: members.list().iter().map(|member| replica_count(member.id)).collect(),
    }
}

fn to_numbers(ids: &[NodeId]) -> Vec<u32> {
    ids.iter().map(|id| u32::from(id.0)).collect()
}

/// Returns the kind, the node and the description of each event.
pub(super) fn changes(
    before: Option<&ClusterRoles>,
    after: &ClusterRoles,
    causes: &BTreeMap<u32, Cause>,
) -> Vec<(Kind, u32, Reason)> {
    let Some(before) = before else {
        return vec![(Kind::HistoryStarted, 0, reasons::event_history_started(join(&after.members)))];
    };
    let joined = after.members.iter().filter(|id| !before.members.contains(id));
    let mut events: Vec<_> = joined.map(|id| (Kind::NodeJoined, *id, reasons::event_node_joined(*id))).collect();
    if before.serving_node != after.serving_node {
        let description = reasons::event_failover(before.serving_node, after.serving_node);
        events.push((Kind::Failover, after.serving_node, description));
    }
    events.extend(
        shard_moves(&before.homes, &after.homes, causes).map(|description| (Kind::ShardsMoved, 0, description)),
    );
    let removed = before.members.iter().filter(|id| !after.members.contains(id));
    events.extend(removed.map(|id| (Kind::NodeRemoved, *id, reasons::event_node_removed(*id))));
    if before.voters != after.voters {
        events.push((Kind::VotersChanged, 0, reasons::event_voters_changed(join(&after.voters))));
    }
    events
}

fn shard_moves(before: &[u32], after: &[u32], causes: &BTreeMap<u32, Cause>) -> Option<Reason> {
    let moves = before.iter().zip(after).filter(|(from, to)| from != to);
    let count = moves.clone().count();
    let subject = match count {
        0 => return None,
        1 => "1 shard has".to_owned(),
        _ => format!("{count} shards have"),
    };
    let (sources, targets): (BTreeSet<u32>, BTreeSet<u32>) = moves.unzip();
    let sources = Vec::from_iter(sources);
    let targets = Vec::from_iter(targets);
    let english =
        format!("{subject} moved from {} to {}", format_list("node", &sources), format_list("node", &targets));
    let moves = reasons::event_shards_moved(english, count, join(&sources), join(&targets));
    Some(match causes.iter().find(|(id, _)| sources.contains(id)) {
        Some((id, cause)) => reasons::event_shards_moved_because(moves, *id, cause.describe()),
        None => moves,
    })
}

/// Describes a new plan for the replicas. `None`: each node keeps its number.
pub(super) fn replica_moves(before: &ClusterRoles, after: &ClusterRoles) -> Option<Reason> {
    if let Some(ids) = nodes_with_change(before, after, Ordering::Less) {
        let english = format!("Replicas begin to move away from {}", format_list("node", &ids));
        return Some(reasons::event_replicas_leaving(english, join(&ids)));
    }
    let ids = nodes_with_change(before, after, Ordering::Greater)?;
    let english = format!("Replicas begin to be copied to {}", format_list("node", &ids));
    Some(reasons::event_replicas_arriving(english, join(&ids)))
}

/// The nodes whose number of replicas has changed in this direction, if there are any.
fn nodes_with_change(before: &ClusterRoles, after: &ClusterRoles, change: Ordering) -> Option<Vec<u32>> {
    let mut ids = Vec::new();
    for (id, count) in after.members.iter().zip(&after.replica_counts) {
        if let Some(index) = before.members.iter().position(|member| member == id)
            && let Some(previous) = before.replica_counts.get(index)
            && count.cmp(previous) == change
        {
            ids.push(*id);
        }
    }
    if ids.is_empty() { None } else { Some(ids) }
}

fn join(ids: &[u32]) -> String {
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}
