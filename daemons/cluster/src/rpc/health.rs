//! Pure functions that describe the [`Health`] of the cluster and the problems of its nodes. `wkctl`, `/readyz`, pages,
//! metrics and alerts all show these results.

use std::collections::{BTreeMap, BTreeSet};

use wk_cluster_control::{Health, Outage};
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_proto::cluster::v1::{NodeProblem, NodeState, NodesReply, OutageCause, ShardOutage, TroubleKind};
use wk_proto::{Reason, reasons};
use wk_topology::planner::Cause;
use wk_types::NodeId;
use wk_types::features::LEVEL_RECOVERY;

mod tolerance;

pub(super) fn is_reachable(node: &NodeState) -> bool {
    node.silent_ms.is_some_and(|silence| u128::from(silence) <= UNREACHABLE_AFTER.as_millis())
}

/// Problems of a node that its [`NodeState`] does not show.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// A node that does not deliver to it, if it has `no_clients`.
    pub(super) sender: u32,
    /// Its missing connections.
    pub(super) links: Vec<Reason>,
    /// Its CPU shortage, slow disk and slow links.
    pub(super) delays: Vec<Reason>,
    pub(super) others: Vec<Reason>,
    /// Why the planner has taken its work away.
    pub(super) cause: Option<Cause>,
}

/// Problems of a node, the worst first.
pub(super) fn node_problems(
    node: &NodeState,
    Findings { sender, links, delays, others, cause }: &Findings,
) -> Vec<NodeProblem> {
    let problem = |kind: TroubleKind, reason: Reason| NodeProblem {
        node: node.id,
        kind: kind.into(),
        reason: reason.to_field(),
        text: reason.text,
        process: String::new(),
    };
    if !is_reachable(node) {
        let reason = match links.first().or(delays.first()).cloned() {
            Some(cause) if cause.code == reasons::CONNECT_FAILED => cause,
            Some(cause) => reasons::unreachable_because(cause),
            None => reasons::unreachable(),
        };
        return vec![problem(TroubleKind::Away, reason)];
    }
    let mut problems = Vec::new();
    let coded = node.reasons.clone().unwrap_or_default();
    let storage_problem = match node.damaged.is_empty() {
        true => (TroubleKind::CannotStore, cannot_store_reason(node)),
        false => (TroubleKind::Damaged, reasons::reports(Reason::or_text(coded.damaged.as_ref(), &node.damaged))),
    };
    let lost_entries = Reason::or_text(coded.lost_entries.as_ref(), &node.lost_entries);
    for (kind, reason) in [(TroubleKind::Lacks, lost_entries), storage_problem] {
        if !reason.is_empty() {
            problems.push(problem(kind, reason));
        }
    }
    problems.extend(node.process_problems.iter().enumerate().map(|(index, text)| NodeProblem {
        process: node.problem_processes.get(index).cloned().unwrap_or_default(),
        ..problem(TroubleKind::Process, Reason::or_text(coded.process_problems.get(index), text))
    }));
    if node.down && delays.iter().any(|delay| delay.code == reasons::CPU_SHORTAGE) {
        problems.push(problem(TroubleKind::Slow, reasons::marked_down_for_cpu()));
    } else if let Some(cause) = cause.filter(|cause| node.down && cause.is_slowness()) {
        problems.push(problem(TroubleKind::Cut, reasons::marked_down_for_slowness(cause.describe())));
    } else if node.down {
        problems.push(problem(TroubleKind::Cut, reasons::marked_down()));
    } else if node.no_clients && node.process_problems.is_empty() {
        problems.push(problem(TroubleKind::NoClients, reasons::no_clients(*sender)));
    }
    for (kind, texts) in [(TroubleKind::Slow, delays), (TroubleKind::Cut, links), (TroubleKind::Waits, others)] {
        problems.extend(texts.iter().map(|text| problem(kind, text.clone())));
    }
    problems
}

/// Combines the addresses at which each node finds another cluster into one problem, that of the first such node.
pub(super) fn split_problem(reports: &BTreeMap<NodeId, Vec<String>>) -> Option<NodeProblem> {
    let (node, _) = reports.iter().find(|(_, addresses)| !addresses.is_empty())?;
    let addresses: BTreeSet<&str> = reports.values().flatten().map(String::as_str).collect();
    let reason = reasons::foreign_cluster(Vec::from_iter(addresses).join(", "));
    Some(NodeProblem {
        node: node.0.into(),
        kind: TroubleKind::Split.into(),
        reason: reason.to_field(),
        text: reason.text,
        process: String::new(),
    })
}

fn cannot_store_reason(node: &NodeState) -> Reason {
    Reason::or_text(node.reasons.as_ref().and_then(|coded| coded.cannot_store.as_ref()), &node.cannot_store)
}

/// Adds to a reply which shards store messages, and how many nodes may fail. `voter_sets`: the voters of each group, by
/// its number.
pub(super) fn assess_availability(mut reply: NodesReply, voter_sets: &[Vec<u32>], health: &Health) -> NodesReply {
    if reply.removed || reply.nodes.len() < 2 {
        return reply;
    }
    reply.problems.sort_by_key(|problem| (problem.kind() != TroubleKind::Split, problem.kind));
    reply.outages = group_outages(&reply, health);
    for node in &mut reply.nodes {
        node.lagging = health.lagging_nodes.iter().any(|id| u32::from(id.0) == node.id);
    }
    // A new replica does not know its voters yet.
    let node_voters = voter_sets.first().filter(|voters| !voters.is_empty()).unwrap_or(&reply.voters);
    let is_intact = |id: u32| find(&reply, id).is_some_and(|node| is_reachable(node) && !lacks_entries(node));
    let missing: Vec<u32> = node_voters.iter().copied().filter(|id| !is_intact(*id)).collect();
    // A node that is down may see from relayed states that the others work without it.
    let others_work = find(&reply, reply.node).is_some_and(|node| node.down) && reply.stopped_shards() < reply.shards;
    let no_majority = 2 * missing.len() >= node_voters.len() && !others_work;
    if no_majority {
        let reason = describe_cause(&reply, OutageCause::NoQuorum, &missing);
        (reply.write_blocker_reason, reply.write_blocker) = (reason.to_field(), reason.text);
    } else if reply.stopped_shards() >= reply.shards {
        // With one cause for each owner, the first one is enough.
        let outage = reply.outages.first().cloned().unwrap_or_default();
        (reply.write_blocker_reason, reply.write_blocker) = (outage.reason, outage.text);
    }
    reply.no_majority = no_majority;
    tolerance::assess(&mut reply, voter_sets);
    reply.summary = summary_text(&reply);
    if reply.nodes.iter().any(|node| !node.zone.is_empty()) {
        let blocker = zone_blocker(&reply, voter_sets);
        reply.zone_may_fail = Some(blocker.is_none());
        reply.zone_summary = blocker.unwrap_or_else(|| "A whole zone may fail.".to_owned());
    }
    reply
}

fn find(reply: &NodesReply, id: u32) -> Option<&NodeState> {
    reply.nodes.iter().find(|node| node.id == id)
}

/// Whether a quorum can rely on a node.
fn is_reliable(node: &NodeState) -> bool {
    is_healthy(node) && !node.lagging && !lacks_entries(node)
}

/// Whether a node has no fault that keeps it from catching up.
fn is_healthy(node: &NodeState) -> bool {
    let can_store = node.cannot_store.is_empty() && node.damaged.is_empty() && !node.slow_disk;
    is_reachable(node) && !node.down && can_store
}

/// Whether a node has yet to fetch lost entries. A past loss of messages is reported for days, but leaves no gap.
fn lacks_entries(node: &NodeState) -> bool {
    let reason = node.reasons.as_ref().and_then(|coded| coded.lost_entries.as_ref());
    !node.lost_entries.is_empty() && reason.is_none_or(|reason| reason.code != reasons::MESSAGES_LOST)
}

/// Explains why not every zone may fail.
fn zone_blocker(reply: &NodesReply, voter_sets: &[Vec<u32>]) -> Option<String> {
    let without_zone: Vec<u32> = reply.nodes.iter().filter(|node| node.zone.is_empty()).map(|node| node.id).collect();
    if !without_zone.is_empty() {
        let nodes = format_list("node", &without_zone);
        return Some(format!("It is not known whether a zone may fail: set cluster.zone on {nodes}."));
    }
    let zones: BTreeSet<&str> = reply.nodes.iter().map(|node| node.zone.as_str()).collect();
    let needed: Vec<&str> = zones
        .iter()
        .copied()
        .filter(|zone| !voter_sets.iter().all(|voters| survives_zone_loss(reply, voters, zone)))
        .collect();
    if needed.is_empty() {
        return None;
    }
    let advice = match zones.len() {
        ..=2 => " To survive the loss of a zone, a cluster needs three.",
        _ if reply.features < LEVEL_RECOVERY => " Zones are used after `wkctl nodes upgrade`.",
        _ => "",
    };
    let zones = format_list("Zone", &needed);
    Some(format!("{zones} may not fail: shards would lose their majority.{advice}"))
}

fn survives_zone_loss(reply: &NodesReply, voters: &[u32], zone: &str) -> bool {
    let others = voters.iter().filter_map(|id| find(reply, *id)).filter(|node| node.zone != zone);
    others.filter(|node| is_reliable(node)).count() > voters.len() / 2
}

fn group_outages(reply: &NodesReply, health: &Health) -> Vec<ShardOutage> {
    // Nothing shows that a shard works before the first check.
    let unchecked = Some(Outage { cause: OutageCause::Unspecified, nodes: Vec::new() });
    let outages = health.outages.iter().chain(std::iter::repeat(&unchecked));
    let mut by_cause = BTreeMap::<&Outage, Vec<u32>>::new();
    for (shard, outage) in (0..reply.shards).zip(outages) {
        if let Some(outage) = outage {
            by_cause.entry(outage).or_default().push(shard);
        }
    }
    by_cause.into_iter().map(|(outage, shards)| shard_outage(reply, outage, shards)).collect()
}

fn shard_outage(reply: &NodesReply, Outage { cause, nodes }: &Outage, shards: Vec<u32>) -> ShardOutage {
    let nodes: Vec<u32> = nodes.iter().map(|id| id.0.into()).collect();
    let reason = describe_cause(reply, *cause, &nodes);
    ShardOutage { shards, cause: (*cause).into(), reason: reason.to_field(), text: reason.text, nodes }
}

fn describe_cause(reply: &NodesReply, cause: OutageCause, nodes: &[u32]) -> Reason {
    let names = format_list("node", nodes);
    let [is, has] = if nodes.len() > 1 { ["are", "have"] } else { ["is", "has"] };
    let mut states = nodes.iter().filter_map(|id| find(reply, *id));
    let ids = nodes.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    match cause {
        OutageCause::NoQuorum if states.any(is_reachable) => {
            reasons::outage_no_quorum(format!("{names} {is} unreachable or not in sync"), ids)
        }
        OutageCause::NoQuorum => reasons::outage_no_quorum(format!("{names} {is} unreachable"), ids),
        OutageCause::CannotStore => {
            let (id, reason) = states.next().map(|node| (node.id, cannot_store_reason(node))).unwrap_or_default();
            if id == reply.serving_node {
                reasons::serving_node_says(id, reason)
            } else {
                reasons::home_says(id, reason)
            }
        }
        OutageCause::HomeDown if states.all(|node| !node.down) => {
            reasons::outage_home_unreachable(format!("{names} is unreachable from this node"), ids)
        }
        OutageCause::HomeDown => {
            reasons::outage_home_down(format!("{names} is down, and no other node has taken over"), ids)
        }
        OutageCause::SlowNetwork => reasons::outage_slow_network(
            format!("the round trips between {names} and the other nodes are too long"),
            ids,
        ),
        OutageCause::SlowDisk => reasons::outage_slow_disk(format!("{names} {has} a slow disk"), ids),
        OutageCause::CpuShortage => reasons::outage_cpu_shortage(format!("{names} {is} short of CPU"), ids),
        OutageCause::NoCommits => {
            reasons::outage_no_commits(format!("{names} is not elected, or commits nothing"), ids)
        }
        OutageCause::NoWorkers => reasons::outage_no_workers(format!("the workers of {names} are not ready"), ids),
        OutageCause::Moving => reasons::outage_moving(format!("the move from {names} does not finish"), ids),
        OutageCause::NoConnection => {
            reasons::outage_no_connection(format!("the processes of {names} cannot connect to each other"), ids)
        }
        OutageCause::Unspecified => reasons::shards_unchecked(),
    }
}

/// Such as `node 3`, or `nodes 2 and 3`.
pub(super) fn format_list(noun: &str, items: &[impl ToString]) -> String {
    let names: Vec<String> = items.iter().map(ToString::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{noun}s {} and {last}", rest.join(", ")),
        _ => format!("{noun} {}", names.concat()),
    }
}

fn summary_text(reply: &NodesReply) -> String {
    let prefix = if reply.problems.is_empty() { NodesReply::ALL_IS_WELL } else { NodesReply::STILL_STORING };
    match reply.may_fail {
        _ if !reply.write_blocker.is_empty() => format!("Nothing is stored: {}.", reply.write_blocker),
        _ if !reply.outages.is_empty() => reply.outages.iter().map(outage_text).collect::<Vec<_>>().join(" "),
        0 if reply.nodes.len() < 3 => format!("{prefix}. No fault tolerance: add a third node."),
        0 => format!("{}. No fault tolerance at the moment.", NodesReply::STILL_STORING),
        1 => format!("{prefix}. One node may fail."),
        2 => format!("{prefix}. Two nodes may fail."),
        count => format!("{prefix}. {count} nodes may fail."),
    }
}

fn outage_text(ShardOutage { shards, text, .. }: &ShardOutage) -> String {
    let verb = if shards.len() > 1 { "store" } else { "stores" };
    format!("{} {verb} nothing: {text}.", format_list("Shard", shards))
}

#[cfg(test)]
mod tests;
