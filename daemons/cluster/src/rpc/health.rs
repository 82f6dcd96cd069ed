//! Pure functions that derive the state of the cluster from the reports of its nodes. `wkctl`, pages, metrics and
//! alerts all show these results.

use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_proto::cluster::v1::{NodeProblem, NodeState, NodesReply, TroubleKind};

fn is_reachable(node: &NodeState) -> bool {
    node.silent_ms.is_some_and(|silence| u128::from(silence) <= UNREACHABLE_AFTER.as_millis())
}

/// Problems of a node, the worst first. `link_problems`: its missing connections; `other_problems`: other problems;
/// `sender`: a node that does not deliver to it, if it has `no_clients`.
pub(super) fn node_problems(
    node: &NodeState,
    sender: u32,
    link_problems: &[String],
    other_problems: &[String],
) -> Vec<NodeProblem> {
    let problem = |kind: TroubleKind, text: String| NodeProblem {
        node: node.id,
        kind: kind.into(),
        text,
        process: String::new(),
    };
    if !is_reachable(node) {
        let reason = link_problems.first().map(|reason| format!(": it {reason}")).unwrap_or_default();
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
    problems.extend(link_problems.iter().map(|text| problem(TroubleKind::Cut, text.clone())));
    problems.extend(other_problems.iter().map(|text| problem(TroubleKind::Waits, text.clone())));
    problems
}

/// Adds to a reply whether messages can be stored, and how many nodes may fail. `voter_sets`: the voters of each
/// group, of which the worst counts.
pub(super) fn assess_availability(mut reply: NodesReply, voter_sets: &[Vec<u32>]) -> NodesReply {
    if reply.removed || reply.nodes.len() < 2 {
        return reply;
    }
    reply.problems.sort_by_key(|problem| problem.kind);
    let node = |id: u32| reply.nodes.iter().find(|node| node.id == id);
    let is_intact = |id: u32| node(id).is_some_and(|node| is_reachable(node) && node.lost_entries.is_empty());
    // A node with a full disk cannot store further messages, so it does not count.
    let is_writable =
        |id: u32| is_intact(id) && node(id).is_some_and(|node| node.cannot_store.is_empty() && node.damaged.is_empty());
    let quorum_of = |voters: &[u32]| voters.len() / 2 + 1;
    let margin = |voters: &[u32]| {
        let count = |counts: &dyn Fn(u32) -> bool| voters.iter().filter(|id| counts(**id)).count();
        (count(&is_intact) >= quorum_of(voters), count(&is_writable).saturating_sub(quorum_of(voters)))
    };
    // A new replica does not know its voters yet.
    let known_sets = voter_sets.iter().map(Vec::as_slice).filter(|voters| !voters.is_empty());
    let voters = known_sets.min_by_key(|voters| margin(voters)).unwrap_or(&reply.voters);
    let (has_majority, spare_voters) = margin(voters);
    let missing: Vec<u32> = voters.iter().copied().filter(|id| !is_intact(*id)).collect();
    let has_work = |node: &&NodeState| node.home_shards > 0 || (node.id == reply.serving_node && !reply.distributed);
    // A damaged node gives its shards away, but stores while it has them.
    let is_unwritable =
        |node: &&NodeState| is_reachable(node) && !node.cannot_store.is_empty() && node.damaged.is_empty();
    let unwritable_home = reply.nodes.iter().filter(has_work).find(is_unwritable);
    reply.no_majority = !has_majority;
    if reply.no_majority {
        let all_unreachable = missing.iter().all(|id| node(*id).is_none_or(|node| !is_reachable(node)));
        let (names, verb) = format_node_list(&missing);
        reply.write_blocker = format!("{names} {verb} {}", if all_unreachable { "away" } else { "away or not whole" });
    } else if let Some(home) = unwritable_home {
        reply.write_blocker = match home.id == reply.serving_node {
            true => format!("node {}, which serves, says: {}", home.id, home.cannot_store),
            false => format!("node {}, which has shards, says: {}", home.id, home.cannot_store),
        };
    }
    let failures_tolerated = if reply.write_blocker.is_empty() { spare_voters } else { 0 };
    reply.may_fail = u32::try_from(failures_tolerated).unwrap_or(u32::MAX);
    reply.summary = summary_text(&reply);
    reply
}

/// Names of the nodes, as `node 3` or `nodes 2 and 3`, and the matching verb.
fn format_node_list(ids: &[u32]) -> (String, &'static str) {
    let names: Vec<String> = ids.iter().map(u32::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => (format!("nodes {} and {last}", rest.join(", ")), "are"),
        _ => (format!("node {}", names.concat()), "is"),
    }
}

fn summary_text(reply: &NodesReply) -> String {
    let prefix = if reply.problems.is_empty() { "All is well" } else { "Messages are stored" };
    match (reply.may_fail, reply.voters.as_slice()) {
        _ if !reply.write_blocker.is_empty() => format!("Nothing is stored: {}.", reply.write_blocker),
        (0, [only]) => format!("{prefix}, but node {only} may not fail. With three nodes any one may."),
        (0, _) => format!("{prefix}, but no other node may fail now."),
        (1, _) => format!("{prefix}. One node may fail."),
        (2, _) => format!("{prefix}. Two nodes may fail."),
        (count, _) => format!("{prefix}. {count} nodes may fail."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32) -> NodeState {
        NodeState { id, has_all_replicas: true, silent_ms: Some(40), ..NodeState::default() }
    }

    /// Builds the reply for a cluster in which node 1 serves and the first `voter_count` nodes vote.
    fn assess_cluster(nodes: Vec<NodeState>, voter_count: u32) -> NodesReply {
        let problems = nodes.iter().flat_map(|node| node_problems(node, 1, &[], &[])).collect();
        let votes: Vec<u32> = (1..=voter_count).collect();
        let reply =
            NodesReply { node: 1, serving_node: 1, nodes, voters: votes.clone(), problems, ..NodesReply::default() };
        assess_availability(reply, &[votes])
    }

    fn unreachable(id: u32) -> NodeState {
        NodeState { silent_ms: Some(9_000), ..node(id) }
    }

    #[test]
    fn summary_states_availability_and_fault_tolerance() {
        let summary = |nodes: Vec<NodeState>, voter_count| assess_cluster(nodes, voter_count).summary;
        assert_eq!(summary(vec![node(1), node(2), node(3)], 3), "All is well. One node may fail.");
        assert_eq!(summary((1..=5).map(node).collect(), 5), "All is well. Two nodes may fail.");
        assert_eq!(
            summary(vec![node(1), node(2), unreachable(3)], 3),
            "Messages are stored, but no other node may fail now."
        );
        assert_eq!(
            summary(vec![node(1), unreachable(2), unreachable(3)], 3),
            "Nothing is stored: nodes 2 and 3 are away."
        );
        assert_eq!(summary(vec![unreachable(1), node(2)], 1), "Nothing is stored: node 1 is away.");
        assert_eq!(
            summary(vec![node(1), node(2)], 1),
            "All is well, but node 1 may not fail. With three nodes any one may."
        );
        assert_eq!(summary(vec![node(1)], 1), "", "it is alone");
    }

    #[test]
    fn replica_with_lost_entries_does_not_count() {
        let outdated = NodeState { lost_entries: "has an old disk".into(), ..node(2) };
        let reply = assess_cluster(vec![node(1), outdated.clone(), node(3)], 3);
        assert_eq!((reply.may_fail, reply.write_blocker.as_str()), (0, ""));
        assert_eq!(
            reply.problems,
            [NodeProblem {
                node: 2,
                kind: TroubleKind::Lacks.into(),
                text: "has an old disk".into(),
                ..NodeProblem::default()
            }]
        );
        assert_eq!(
            assess_cluster(vec![node(1), outdated, unreachable(3)], 3).write_blocker,
            "nodes 2 and 3 are away or not whole"
        );
    }

    #[test]
    fn full_disk_blocks_writes_only_on_serving_node() {
        let full_disk = |id| NodeState { cannot_store: "the disk of /data is full".into(), ..node(id) };
        let full_follower = assess_cluster(vec![node(1), full_disk(2), node(3)], 3);
        assert_eq!(
            (full_follower.may_fail, full_follower.write_blocker.as_str(), full_follower.problems.len()),
            (0, "", 1)
        );
        assert_eq!(
            assess_cluster(vec![full_disk(1), node(2), node(3)], 3).write_blocker,
            "node 1, which serves, says: the disk of /data is full"
        );
    }

    #[test]
    fn lists_all_problems_unless_node_is_unreachable() {
        let failing =
            NodeState { process_problems: vec!["gateway@0 keeps crashing".into()], no_clients: true, ..node(3) };
        let named = NodeState { problem_processes: vec!["gateway@0".into()], ..failing.clone() };
        assert_eq!(node_problems(&named, 1, &[], &[])[0].process, "gateway@0");
        let problem_texts = |node: &NodeState, link_problems: &[&str]| -> Vec<String> {
            let link_problems: Vec<String> = link_problems.iter().map(|reason| (*reason).to_owned()).collect();
            node_problems(node, 1, &link_problems, &["its clock is wrong".to_owned()])
                .into_iter()
                .map(|problem| problem.text)
                .collect()
        };
        assert_eq!(
            problem_texts(&failing, &["cannot reach node 1"]),
            ["gateway@0 keeps crashing", "cannot reach node 1", "its clock is wrong"]
        );
        assert_eq!(
            problem_texts(&NodeState { no_clients: true, ..node(3) }, &[])[0],
            "takes no clients, because node 1 does not deliver to them"
        );
        assert_eq!(
            problem_texts(&NodeState { silent_ms: Some(9_000), ..failing }, &["is unreachable at a:1: refused"]),
            ["is away: it is unreachable at a:1: refused"]
        );
        let both = assess_cluster(
            vec![
                node(1),
                NodeState { process_problems: vec!["gateway@0 does not run".into()], ..node(2) },
                unreachable(3),
            ],
            3,
        );
        assert_eq!(
            both.problems.iter().map(|problem| problem.node).collect::<Vec<_>>(),
            [3, 2],
            "the worst comes first"
        );
    }

    #[test]
    fn worst_shard_and_every_home_count() {
        let assess = |nodes| {
            let reply = NodesReply { node: 1, serving_node: 1, nodes, distributed: true, ..NodesReply::default() };
            assess_availability(reply, &[vec![1, 2, 3], vec![], vec![1, 2, 4]])
        };
        assert_eq!(assess((1..=4).map(node).collect()).may_fail, 1);
        assert_eq!(assess(vec![node(1), node(2), node(3), unreachable(4)]).may_fail, 0);
        assert_eq!(
            assess(vec![node(1), unreachable(2), node(3), unreachable(4)]).write_blocker,
            "nodes 2 and 4 are away"
        );
        let full_home = NodeState { home_shards: 1, cannot_store: "full".into(), ..node(4) };
        assert_eq!(
            assess(vec![node(1), node(2), node(3), full_home]).write_blocker,
            "node 4, which has shards, says: full"
        );
    }
}
