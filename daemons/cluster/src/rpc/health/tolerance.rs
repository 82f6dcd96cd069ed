//! Decides how many nodes may fail, and what to do while none may.

use std::collections::BTreeSet;

use wk_proto::cluster::v1::{NodeState, NodesReply};
use wk_proto::{Reason, reasons};

use super::{find, format_list, is_healthy, is_reachable, is_reliable, lacks_entries};

/// Fewest nodes with which one may fail.
const FAILOVER_NODES_MIN: usize = 3;

/// Sets `may_fail`, `remedy` and `needed_for_quorum`. The outages must be set. `voter_sets` begins with the node group.
pub(super) fn assess(reply: &mut NodesReply, voter_sets: &[Vec<u32>]) {
    // A new replica does not know its voters yet.
    let mut groups: Vec<Vec<u32>> = voter_sets.iter().filter(|voters| !voters.is_empty()).cloned().collect();
    if groups.is_empty() {
        groups.push(reply.voters.clone());
    }
    if reply.write_blocker.is_empty() && reply.outages.is_empty() {
        let fewest = groups.iter().map(|voters| spare_count(reply, voters)).min().unwrap_or(0);
        reply.may_fail = u32::try_from(fewest).unwrap_or(u32::MAX);
    }
    if reply.may_fail > 0 {
        return;
    }
    reply.remedy = Some(reasons::stop_no_node(remedy(reply, &groups)));
    let needed: BTreeSet<u32> = groups.iter().flat_map(|voters| needed_voters(reply, voters)).collect();
    for node in &mut reply.nodes {
        node.needed_for_quorum = needed.contains(&node.id);
    }
}

fn members<'a>(reply: &'a NodesReply, ids: &'a [u32]) -> impl Iterator<Item = &'a NodeState> {
    ids.iter().filter_map(|id| find(reply, *id))
}

/// Number of reliable voters beyond a majority.
fn spare_count(reply: &NodesReply, voters: &[u32]) -> usize {
    members(reply, voters).filter(|node| is_reliable(node)).count().saturating_sub(voters.len() / 2 + 1)
}

/// Voters without which a group has no reliable majority. Empty if its quorum is lost already.
fn needed_voters(reply: &NodesReply, voters: &[u32]) -> Vec<u32> {
    let reachable: Vec<&NodeState> = members(reply, voters).filter(|node| is_reachable(node)).collect();
    if reachable.len() <= voters.len() / 2 {
        return Vec::new();
    }
    let mut needed = Vec::new();
    for node in &reachable {
        let others = reachable.iter().filter(|other| other.id != node.id && is_reliable(other));
        if others.count() <= voters.len() / 2 {
            needed.push(node.id);
        }
    }
    needed
}

fn remedy(reply: &NodesReply, groups: &[Vec<u32>]) -> Reason {
    let mut unreachable = Vec::new();
    let mut faulty = Vec::new();
    let mut syncing = Vec::new();
    for node in missing_nodes(reply, groups) {
        if !is_reachable(node) {
            unreachable.push(node.id);
        } else if is_healthy(node) || lacks_entries(node) {
            syncing.push(node.id);
        } else {
            faulty.push(node.id);
        }
    }
    let mut steps = Vec::new();
    if !unreachable.is_empty() {
        steps.push(remedy_for_unreachable(reply, groups, &unreachable));
    }
    if !faulty.is_empty() {
        let text = format!("solve the problem of {}, or wait until it has ended", format_list("node", &faulty));
        steps.push(reasons::remedy_repair(text, join(&faulty)));
    }
    if !syncing.is_empty() {
        let text = format!("wait until the replicas on {} are in sync", format_list("node", &syncing));
        steps.push(reasons::remedy_wait_for_sync(text, join(&syncing)));
    }
    if reply.nodes.len() < FAILOVER_NODES_MIN {
        steps.push(reasons::remedy_add_node());
    }
    match steps.into_iter().reduce(reasons::both) {
        Some(steps) => steps,
        None if reply.outages.is_empty() => reasons::remedy_wait_for_moves(),
        None => reasons::remedy_wait_for_shards(),
    }
}

/// Nodes that the groups without a spare voter lack: their unreliable voters, or else the nodes that are still joining.
fn missing_nodes<'a>(reply: &'a NodesReply, groups: &[Vec<u32>]) -> Vec<&'a NodeState> {
    let voters: BTreeSet<&u32> = groups.iter().filter(|voters| spare_count(reply, voters) == 0).flatten().collect();
    let unreliable: Vec<&NodeState> =
        reply.nodes.iter().filter(|node| voters.contains(&node.id) && !is_reliable(node)).collect();
    if unreliable.is_empty() && !voters.is_empty() {
        return reply.nodes.iter().filter(|node| !node.has_all_replicas).collect();
    }
    unreliable
}

fn remedy_for_unreachable(reply: &NodesReply, groups: &[Vec<u32>], ids: &[u32]) -> Reason {
    let nodes = format_list("node", ids);
    let them = if ids.len() > 1 { "them" } else { "it" };
    if reply.lacks_any_quorum() {
        let text = format!("start {nodes}, or see \"Lost quorum\" in docs/operate/recovery.md");
        return reasons::remedy_start(text, join(ids));
    }
    // A replacement moves only the replicas of shards. The node may keep its vote in the node group.
    let has_spare_vote = groups.first().is_some_and(|voters| spare_count(reply, voters) > 0);
    if has_spare_vote && members(reply, ids).all(is_being_replaced) {
        return reasons::remedy_wait_for_moves();
    }
    let commands: Vec<String> = ids.iter().map(|id| format!("`wkctl nodes remove {id}`")).collect();
    let text = format!("start {nodes}, or remove {them} with {}", commands.join(" and "));
    if reply.nodes.len() >= FAILOVER_NODES_MIN + ids.len() {
        reasons::remedy_start_or_remove(text, join(ids))
    } else {
        reasons::remedy_start_or_replace(format!("{text} and add a new node"), join(ids))
    }
}

fn is_being_replaced(node: &NodeState) -> bool {
    node.replacement.as_ref().is_some_and(|note| note.code == reasons::REPLACEMENT_RUNNING)
}

fn join(ids: &[u32]) -> String {
    ids.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
}
