use wk_types::NodeId;

use super::*;

const SHARDS: u32 = 4;

fn node(id: u32) -> NodeState {
    NodeState { id, has_all_replicas: true, silent_ms: Some(40), ..NodeState::default() }
}

fn unreachable(id: u32) -> NodeState {
    NodeState { silent_ms: Some(9_000), ..node(id) }
}

fn outage(cause: OutageCause, nodes: &[u16]) -> Outage {
    Outage { cause, nodes: nodes.iter().copied().map(NodeId).collect() }
}

/// Node 1 serves. `outages`: those of the first shards; the others work.
fn assess(nodes: Vec<NodeState>, voter_sets: &[Vec<u32>], outages: &[Outage]) -> NodesReply {
    let problems = nodes.iter().flat_map(|node| node_problems(node, &Findings::default())).collect();
    let voters = voter_sets[0].clone();
    let reply = NodesReply { node: 1, serving_node: 1, shards: SHARDS, nodes, voters, problems, ..Default::default() };
    let outages = (0..SHARDS as usize).map(|shard| outages.get(shard).cloned()).collect();
    assess_availability(reply, voter_sets, &Health { outages, ..Health::default() })
}

/// All shards work, and the first `voter_count` nodes vote.
fn assess_cluster(nodes: Vec<NodeState>, voter_count: u32) -> NodesReply {
    assess(nodes, &[(1..=voter_count).collect()], &[])
}

#[test]
fn summary_states_availability_and_fault_tolerance() {
    let summary = |nodes: Vec<NodeState>, voter_count| assess_cluster(nodes, voter_count).summary;
    assert_eq!(summary(vec![node(1), node(2), node(3)], 3), "All is well. One node may fail.");
    assert_eq!(summary((1..=5).map(node).collect(), 5), "All is well. Two nodes may fail.");
    assert_eq!(
        summary(vec![node(1), node(2), unreachable(3)], 3),
        "Messages are stored. No fault tolerance at the moment."
    );
    assert_eq!(
        summary(vec![node(1), unreachable(2), unreachable(3)], 3),
        "Nothing is stored: nodes 2 and 3 are unreachable."
    );
    assert_eq!(summary(vec![unreachable(1), node(2)], 1), "Nothing is stored: node 1 is unreachable.");
    assert_eq!(summary(vec![node(1), node(2)], 1), "All is well. No fault tolerance: add a third node.");
    assert_eq!(summary(vec![node(1), node(2), node(3)], 1), "Messages are stored. No fault tolerance at the moment.");
    assert_eq!(summary(vec![node(1)], 1), "", "it is alone");
}

#[test]
fn summary_names_each_stopped_shard_with_its_cause() {
    let no_quorum = outage(OutageCause::NoQuorum, &[4, 5]);
    let no_commits = outage(OutageCause::NoCommits, &[2]);
    let nodes = vec![node(1), node(2), node(3), unreachable(4), unreachable(5)];
    let reply = assess(nodes, &[(1..=5).collect()], &[no_quorum.clone(), no_commits, no_quorum]);
    assert_eq!(
        reply.summary,
        "Shards 0 and 2 store nothing: nodes 4 and 5 are unreachable. Shard 1 stores nothing: node 2 is not elected, or \
         commits nothing."
    );
    assert_eq!((reply.no_majority, reply.write_blocker.as_str(), reply.may_fail), (false, "", 0));
}

#[test]
fn reachable_voters_do_not_hide_that_nothing_is_stored() {
    let outages = [1, 2, 3, 1].map(|id| outage(OutageCause::SlowNetwork, &[id]));
    assert_eq!(
        assess((1..=3).map(node).collect(), &[vec![1, 2, 3]], &outages).summary,
        "Nothing is stored: the round trips between node 1 and the other nodes are too long."
    );
    let unchecked = NodesReply { shards: SHARDS, nodes: vec![node(1), node(2)], ..NodesReply::default() };
    assert_eq!(assess_availability(unchecked, &[vec![1]], &Health::default()).stopped_shards(), SHARDS);
}

#[test]
fn node_that_is_cut_off_claims_only_what_it_knows() {
    let nodes = || vec![NodeState { down: true, ..node(1) }, unreachable(2), unreachable(3), node(4)];
    let summary = |outages: &[Outage]| assess(nodes(), &[vec![1, 2, 3]], outages).summary;
    assert_eq!(summary(&[]), "Messages are stored. No fault tolerance at the moment.");
    assert_eq!(
        summary(&[outage(OutageCause::HomeDown, &[2])]),
        "Shard 0 stores nothing: node 2 is unreachable from this node."
    );
    assert_eq!(
        summary(&vec![outage(OutageCause::NoQuorum, &[2, 3]); 4]),
        "Nothing is stored: nodes 2 and 3 are unreachable."
    );
}

#[test]
fn replica_with_lost_entries_does_not_count() {
    let outdated = NodeState { lost_entries: "has an old disk".into(), ..node(2) };
    let reply = assess_cluster(vec![node(1), outdated.clone(), node(3)], 3);
    assert_eq!((reply.may_fail, reply.write_blocker.as_str()), (0, ""));
    let kind = TroubleKind::Lacks.into();
    assert_eq!(reply.problems, [NodeProblem { node: 2, kind, text: "has an old disk".into(), ..Default::default() }]);
    assert_eq!(
        assess_cluster(vec![node(1), outdated, unreachable(3)], 3).write_blocker,
        "nodes 2 and 3 are unreachable or not in sync"
    );
}

#[test]
fn full_disk_of_an_owner_is_quoted() {
    let full_disk = |id| NodeState { cannot_store: "full".into(), ..node(id) };
    let blocker = |owner| {
        let outages = vec![outage(OutageCause::CannotStore, &[owner]); SHARDS as usize];
        assess((1..=3).map(full_disk).collect(), &[vec![1, 2, 3]], &outages).write_blocker
    };
    assert_eq!(blocker(1), "the serving node 1 reports: full");
    assert_eq!(blocker(2), "node 2, which has shards, reports: full");
}

#[test]
fn only_reliable_voters_of_the_worst_group_are_spare() {
    let may_fail =
        |fourth| assess(vec![node(1), node(2), node(3), fourth], &[vec![1, 2, 3], vec![], vec![1, 2, 4]], &[]).may_fail;
    assert_eq!(may_fail(node(4)), 1);
    assert_eq!(may_fail(unreachable(4)), 0);
    assert_eq!(may_fail(NodeState { cannot_store: "full".into(), ..node(4) }), 0);
    assert_eq!(may_fail(NodeState { down: true, ..node(4) }), 0);
    assert_eq!(may_fail(NodeState { slow_disk: true, ..node(4) }), 0);
}

#[test]
fn no_node_may_fail_while_one_is_seconds_behind() {
    let remedy = |third| {
        let reply = NodesReply { nodes: vec![node(1), node(2), third], shards: 1, ..NodesReply::default() };
        let health = Health { outages: vec![None], lagging_nodes: [NodeId(3)].into(), ..Health::default() };
        let reply = assess_availability(reply, &[vec![1, 2, 3]], &health);
        assert_eq!((reply.may_fail, reply.no_majority), (0, false));
        reply.remedy.unwrap().text
    };
    assert_eq!(remedy(node(3)), "Stop no node yet: wait until the replicas on node 3 are in sync.");
    assert!(remedy(NodeState { slow_disk: true, ..node(3) }).contains("solve the problem of node 3"));
}

#[test]
fn lists_all_problems_unless_node_is_unreachable() {
    let failing = NodeState { process_problems: vec!["gateway@0 keeps crashing".into()], no_clients: true, ..node(3) };
    let named = NodeState { problem_processes: vec!["gateway@0".into()], ..failing.clone() };
    assert_eq!(node_problems(&named, &Findings::default())[0].process, "gateway@0");
    let problem_texts = |node: &NodeState, links: &[&str]| -> Vec<String> {
        let links = links.iter().map(|reason| (*reason).into()).collect();
        let findings = Findings { sender: 1, links, others: vec!["its clock is wrong".into()], ..Findings::default() };
        node_problems(node, &findings).into_iter().map(|problem| problem.text).collect()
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
        problem_texts(&NodeState { silent_ms: Some(9_000), ..failing }, &["cannot reach node 1"]),
        ["is unreachable: it cannot reach node 1"]
    );
    let crashed = NodeState { process_problems: vec!["gateway@0 does not run".into()], ..node(2) };
    let both = assess_cluster(vec![node(1), crashed, unreachable(3)], 3);
    assert_eq!(both.problems.iter().map(|problem| problem.node).collect::<Vec<_>>(), [3, 2], "the worst comes first");
}

#[test]
fn zone_may_fail_only_if_every_group_keeps_a_reliable_majority() {
    let blocker = |zones: [&str; 4], away: u32, voters: &[u32]| {
        let node = |(id, zone): (u32, &str)| NodeState {
            id,
            zone: zone.into(),
            silent_ms: (id != away).then_some(0),
            ..NodeState::default()
        };
        let nodes = (1..).zip(zones).map(node).collect();
        let reply = NodesReply { nodes, features: LEVEL_RECOVERY, ..NodesReply::default() };
        zone_blocker(&reply, &[vec![1, 2, 3], voters.to_vec()]).unwrap_or_default()
    };
    assert_eq!(blocker(["a", "b", "c", "a"], 0, &[2, 3, 4]), "");
    assert_eq!(blocker(["a", "b", "c", "a"], 0, &[1, 2, 4]), "Zone a may not fail: shards would lose their majority.");
    assert!(blocker(["a", "b", "c", "a"], 4, &[2, 3, 4]).starts_with("Zones b and c may not fail"));
    assert!(blocker(["a", "b", "b", "a"], 0, &[2, 3, 4]).ends_with("needs three."));
    assert!(blocker(["a", "b", "c", ""], 0, &[2, 3, 4]).ends_with("set cluster.zone on node 4."));
}

fn remedy(nodes: Vec<NodeState>, voter_sets: &[Vec<u32>]) -> String {
    assess(nodes, voter_sets, &[]).remedy.unwrap_or_default().text
}

#[test]
fn remedy_for_dead_voters_depends_on_the_nodes_that_are_left() {
    let rebuilt = [vec![1, 2, 3, 4, 5], vec![1, 2, 3]];
    assert_eq!(remedy(vec![node(1), node(2), node(3), node(4), unreachable(5)], &rebuilt), "");
    assert_eq!(
        remedy(vec![node(1), node(2), node(3), unreachable(4), unreachable(5)], &rebuilt),
        "Stop no node yet: start nodes 4 and 5, or remove them with `wkctl nodes remove 4` and `wkctl nodes remove 5`."
    );
    assert_eq!(
        remedy(vec![node(1), node(2), unreachable(3)], &[vec![1, 2, 3]]),
        "Stop no node yet: start node 3, or remove it with `wkctl nodes remove 3` and add a new node."
    );
    assert_eq!(
        remedy(vec![node(1), unreachable(2), unreachable(3)], &[vec![1, 2, 3]]),
        "Stop no node yet: start nodes 2 and 3, or see \"Lost quorum\" in docs/operate/recovery.md."
    );
}

#[test]
fn remedy_names_what_to_wait_for() {
    let moves = "Stop no node yet: wait until the replicas and votes have moved.";
    let replaced = NodeState { replacement: Some(reasons::replacement_running().into()), ..unreachable(5) };
    let nodes = vec![node(1), node(2), node(3), node(4), replaced];
    assert_eq!(remedy(nodes, &[vec![1, 2, 3, 4, 5], vec![1, 2, 5]]), moves);
    assert_eq!(remedy((1..=4).map(node).collect(), &[vec![1, 2, 3], vec![1, 2, 5]]), moves, "node 5 was removed");

    let sync = "Stop no node yet: wait until the replicas on node 3 are in sync.";
    let joining = NodeState { has_all_replicas: false, ..node(3) };
    assert_eq!(remedy(vec![node(1), node(2), joining], &[vec![1]]), sync);
    let outdated = NodeState { lost_entries: "has an old disk".into(), ..node(3) };
    assert_eq!(remedy(vec![node(1), node(2), outdated], &[vec![1, 2, 3]]), sync);

    let stopped = assess((1..=3).map(node).collect(), &[vec![1, 2, 3]], &[outage(OutageCause::NoCommits, &[2])]);
    assert_eq!(stopped.remedy.unwrap(), "Stop no node yet: wait until all shards store messages again.");
}

#[test]
fn remedy_names_a_faulty_node_or_too_few_nodes() {
    assert_eq!(
        remedy(vec![node(1), node(2), NodeState { slow_disk: true, ..node(3) }], &[vec![1, 2, 3]]),
        "Stop no node yet: solve the problem of node 3, or wait until it has ended."
    );
    assert_eq!(remedy(vec![node(1), node(2)], &[vec![1]]), "Stop no node yet: a failover needs three nodes.");
}

#[test]
fn past_loss_of_messages_does_not_forbid_a_stop() {
    let loss = reasons::messages_lost("noon");
    let coded = wk_proto::reason::v1::NodeReasons { lost_entries: Some(loss.clone()), ..Default::default() };
    let recovered = NodeState { lost_entries: loss.text, reasons: Some(coded.into()), ..node(3) };
    assert_eq!(assess_cluster(vec![node(1), node(2), recovered], 3).summary, "Messages are stored. One node may fail.");
}

#[test]
fn quorum_needs_only_the_voters_whose_stop_would_end_it() {
    let needed = |nodes: Vec<NodeState>, voter_count| -> Vec<u32> {
        let nodes = assess_cluster(nodes, voter_count).nodes;
        nodes.iter().filter(|node| node.needed_for_quorum).map(|node| node.id).collect()
    };
    assert_eq!(needed(vec![node(1), node(2), node(3)], 3), [0; 0]);
    assert_eq!(needed(vec![node(1), node(2), unreachable(3), node(4)], 3), [1, 2]);
    assert_eq!(needed(vec![node(1), node(2), NodeState { slow_disk: true, ..node(3) }], 3), [1, 2]);
    assert_eq!(needed(vec![node(1), unreachable(2), unreachable(3)], 3), [0; 0], "the quorum is lost already");
    assert_eq!(needed(vec![node(1), node(2)], 1), [1]);
}
