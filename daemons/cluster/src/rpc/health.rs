//! Pure functions that describe the [`Health`] of the cluster and the problems of its nodes. `wkctl`, `/readyz`, pages,
//! metrics and alerts all show these results.

use std::collections::{BTreeMap, BTreeSet};

use wk_cluster_control::{Health, Outage};
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_proto::cluster::v1::{NodeProblem, NodeState, NodesReply, OutageCause, ShardOutage, TroubleKind};
use wk_types::features::LEVEL_RECOVERY;

fn is_reachable(node: &NodeState) -> bool {
    node.silent_ms.is_some_and(|silence| u128::from(silence) <= UNREACHABLE_AFTER.as_millis())
}

/// Problems of a node that its [`NodeState`] does not show.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// A node that does not deliver to it, if it has `no_clients`.
    pub(super) sender: u32,
    /// Its missing connections.
    pub(super) links: Vec<String>,
    /// Its slow disk and slow links.
    pub(super) delays: Vec<String>,
    pub(super) others: Vec<String>,
}

/// Problems of a node, the worst first.
pub(super) fn node_problems(
    node: &NodeState,
    Findings { sender, links, delays, others }: &Findings,
) -> Vec<NodeProblem> {
    let problem = |kind: TroubleKind, text: String| NodeProblem {
        node: node.id,
        kind: kind.into(),
        text,
        process: String::new(),
    };
    if !is_reachable(node) {
        let reason = links.first().or(delays.first()).map(|reason| format!(": it {reason}")).unwrap_or_default();
        return vec![problem(TroubleKind::Away, format!("is away{reason}"))];
    }
    let mut problems = Vec::new();
    let storage_problem = match node.damaged.is_empty() {
        true => (TroubleKind::CannotStore, &node.cannot_store),
        false => (TroubleKind::Damaged, &format!("reports that {}", node.damaged)),
    };
    for (kind, text) in [(TroubleKind::Lacks, &node.lost_entries), storage_problem] {
        problems.extend((!text.is_empty()).then(|| problem(kind, text.clone())));
    }
    problems.extend(node.process_problems.iter().enumerate().map(|(index, text)| NodeProblem {
        process: node.problem_processes.get(index).cloned().unwrap_or_default(),
        ..problem(TroubleKind::Process, text.clone())
    }));
    if node.down {
        problems.push(problem(TroubleKind::Cut, "is marked as down until all other nodes reach it".to_owned()));
    } else if node.no_clients && node.process_problems.is_empty() {
        problems.push(problem(
            TroubleKind::NoClients,
            format!("takes no clients, because node {sender} does not deliver to them"),
        ));
    }
    for (kind, texts) in [(TroubleKind::Slow, delays), (TroubleKind::Cut, links), (TroubleKind::Waits, others)] {
        problems.extend(texts.iter().map(|text| problem(kind, text.clone())));
    }
    problems
}

/// Adds to a reply which shards store messages, and how many nodes may fail. `voter_sets`: the voters of each group, by
/// its number.
pub(super) fn assess_availability(mut reply: NodesReply, voter_sets: &[Vec<u32>], health: &Health) -> NodesReply {
    if reply.removed || reply.nodes.len() < 2 {
        return reply;
    }
    reply.problems.sort_by_key(|problem| problem.kind);
    reply.outages = group_outages(&reply, health);
    // A new replica does not know its voters yet.
    let node_voters = voter_sets.first().filter(|voters| !voters.is_empty()).unwrap_or(&reply.voters);
    let is_intact = |id: u32| find(&reply, id).is_some_and(|node| is_reachable(node) && node.lost_entries.is_empty());
    let missing: Vec<u32> = node_voters.iter().copied().filter(|id| !is_intact(*id)).collect();
    let no_majority = 2 * missing.len() >= node_voters.len();
    if no_majority {
        reply.write_blocker = describe_cause(&reply, OutageCause::NoQuorum, &missing);
    } else if reply.stopped_shards() >= reply.shards {
        // With one cause for each home, the first one is enough.
        reply.write_blocker = reply.outages.first().map(|outage| outage.text.clone()).unwrap_or_default();
    } else if reply.outages.is_empty() {
        reply.may_fail = spare_voters(&reply, voter_sets);
    }
    reply.no_majority = no_majority;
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
    let faults = [&node.lost_entries, &node.cannot_store, &node.damaged];
    is_reachable(node) && !node.down && !node.slow_disk && faults.iter().all(|text| text.is_empty())
}

/// Explains why not every zone may fail.
fn zone_blocker(reply: &NodesReply, voter_sets: &[Vec<u32>]) -> Option<String> {
    let without_zone: Vec<u32> = reply.nodes.iter().filter(|node| node.zone.is_empty()).map(|node| node.id).collect();
    if !without_zone.is_empty() {
        let nodes = format_list("node", &without_zone);
        return Some(format!("It is not known whether a zone may fail: set cluster.zone on {nodes}."));
    }
    let survives = |voters: &Vec<u32>, zone: &str| {
        let others = voters.iter().filter_map(|id| find(reply, *id)).filter(|node| node.zone != zone);
        others.filter(|node| is_reliable(node)).count() > voters.len() / 2
    };
    let zones: BTreeSet<&str> = reply.nodes.iter().map(|node| node.zone.as_str()).collect();
    let needed: Vec<&str> =
        zones.iter().copied().filter(|zone| !voter_sets.iter().all(|voters| survives(voters, zone))).collect();
    let advice = match zones.len() {
        ..=2 => " To survive the loss of a zone, a cluster needs three.",
        _ if reply.features < LEVEL_RECOVERY => " Zones are used after `wkctl nodes upgrade`.",
        _ => "",
    };
    let zones = format_list("Zone", &needed);
    (!needed.is_empty()).then(|| format!("{zones} may not fail: shards would lose their majority.{advice}"))
}

/// Number of voters that the worst group has beyond its quorum, without those that a quorum cannot rely on.
fn spare_voters(reply: &NodesReply, voter_sets: &[Vec<u32>]) -> u32 {
    let spare_count = |voters: &Vec<u32>| {
        let reliable = voters.iter().filter(|id| find(reply, **id).is_some_and(is_reliable));
        reliable.count().saturating_sub(voters.len() / 2 + 1)
    };
    let fewest = voter_sets.iter().filter(|voters| !voters.is_empty()).map(spare_count).min();
    u32::try_from(fewest.unwrap_or_else(|| spare_count(&reply.voters))).unwrap_or(u32::MAX)
}

fn group_outages(reply: &NodesReply, health: &Health) -> Vec<ShardOutage> {
    // Nothing shows that a shard works before the first check.
    let unchecked = Some(Outage { cause: OutageCause::Unspecified, nodes: Vec::new() });
    let outages = health.outages.iter().chain(std::iter::repeat(&unchecked));
    let mut by_cause = BTreeMap::<&Outage, Vec<u32>>::new();
    for (shard, outage) in (0..reply.shards).zip(outages) {
        outage.iter().for_each(|outage| by_cause.entry(outage).or_default().push(shard));
    }
    let describe = |(Outage { cause, nodes }, shards): (&Outage, Vec<u32>)| {
        let nodes: Vec<u32> = nodes.iter().map(|id| id.0.into()).collect();
        ShardOutage { shards, cause: (*cause).into(), text: describe_cause(reply, *cause, &nodes), nodes }
    };
    by_cause.into_iter().map(describe).collect()
}

fn describe_cause(reply: &NodesReply, cause: OutageCause, nodes: &[u32]) -> String {
    let (names, [is, has]) =
        (format_list("node", nodes), if nodes.len() > 1 { ["are", "have"] } else { ["is", "has"] });
    let mut states = nodes.iter().filter_map(|id| find(reply, *id));
    match cause {
        OutageCause::NoQuorum if states.any(is_reachable) => format!("{names} {is} away or not whole"),
        OutageCause::NoQuorum => format!("{names} {is} away"),
        OutageCause::CannotStore => {
            let (id, reason) = states.next().map_or((0, ""), |node| (node.id, &node.cannot_store));
            match id == reply.serving_node {
                true => format!("node {id}, which serves, says: {reason}"),
                false => format!("node {id}, which has shards, says: {reason}"),
            }
        }
        OutageCause::HomeDown => format!("{names} is down, and no other node has taken over"),
        OutageCause::SlowNetwork => format!("the round trips between {names} and the other nodes are too long"),
        OutageCause::SlowDisk => format!("{names} {has} a slow disk"),
        OutageCause::NoCommits => format!("{names} is not elected, or commits nothing"),
        OutageCause::NoWorkers => format!("the workers of {names} are not ready"),
        OutageCause::Moving => format!("the move from {names} does not finish"),
        OutageCause::Unspecified => "this node has not checked the shards yet".to_owned(),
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
    let prefix = if reply.problems.is_empty() { "All is well" } else { "Messages are stored" };
    let describe = |ShardOutage { shards, text, .. }: &ShardOutage| {
        format!(
            "{} {} nothing: {text}.",
            format_list("Shard", shards),
            if shards.len() > 1 { "store" } else { "stores" }
        )
    };
    match (reply.may_fail, reply.voters.as_slice()) {
        _ if !reply.write_blocker.is_empty() => format!("Nothing is stored: {}.", reply.write_blocker),
        _ if !reply.outages.is_empty() => reply.outages.iter().map(describe).collect::<Vec<_>>().join(" "),
        (0, [only]) => format!("{prefix}, but node {only} may not fail. With three nodes any one may."),
        (0, _) => format!("{prefix}, but no other node may fail now."),
        (1, _) => format!("{prefix}. One node may fail."),
        (2, _) => format!("{prefix}. Two nodes may fail."),
        (count, _) => format!("{prefix}. {count} nodes may fail."),
    }
}

#[cfg(test)]
mod tests;
