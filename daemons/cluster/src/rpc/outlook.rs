//! Pure functions that derive the state of the cluster from the reports of its nodes. `wkctl`, pages, metrics and alerts all show these results.

use wk_proto::cluster::v1::{NodeState, NodesReply, Trouble, TroubleKind};

use crate::limits::AWAY_AFTER;

fn is_here(node: &NodeState) -> bool {
    node.silent_ms.is_some_and(|silent| u128::from(silent) <= AWAY_AFTER.as_millis())
}

/// Problems of a node, the worst first. `cuts`: its missing connections; `waits`: other problems.
pub(super) fn troubles(node: &NodeState, home: u32, cuts: &[String], waits: &[String]) -> Vec<Trouble> {
    let trouble = |kind: TroubleKind, text: String| Trouble { node: node.id, kind: kind.into(), text };
    if !is_here(node) {
        let why = cuts.first().map(|why| format!(": it {why}")).unwrap_or_default();
        return vec![trouble(TroubleKind::Away, format!("is away{why}"))];
    }
    let mut found = Vec::new();
    for (kind, text) in [(TroubleKind::Lacks, &node.lacks), (TroubleKind::CannotStore, &node.cannot_store)] {
        found.extend((!text.is_empty()).then(|| trouble(kind, text.clone())));
    }
    found.extend(node.troubles.iter().map(|text| trouble(TroubleKind::Process, text.clone())));
    if node.no_clients && node.troubles.is_empty() {
        found.push(trouble(TroubleKind::NoClients, format!("takes no clients, because node {home} does not deliver to them")));
    }
    found.extend(cuts.iter().map(|text| trouble(TroubleKind::Cut, text.clone())));
    found.extend(waits.iter().map(|text| trouble(TroubleKind::Waits, text.clone())));
    found
}

/// Adds to a reply whether messages can be stored, and how many nodes may fail.
pub(super) fn judged(mut reply: NodesReply) -> NodesReply {
    if reply.left || reply.nodes.len() < 2 {
        return reply;
    }
    reply.troubles.sort_by_key(|trouble| trouble.kind);
    let node = |id: u32| reply.nodes.iter().find(|node| node.id == id);
    let is_whole = |id: u32| node(id).is_some_and(|node| is_here(node) && node.lacks.is_empty());
    let needed = reply.votes.len() / 2 + 1;
    let (whole, missing): (Vec<u32>, Vec<u32>) = reply.votes.iter().partition(|id| is_whole(**id));
    let full = node(reply.home).filter(|home| is_here(home) && !home.cannot_store.is_empty());
    reply.no_majority = whole.len() < needed;
    if reply.no_majority {
        let away = missing.iter().all(|id| node(*id).is_none_or(|node| !is_here(node)));
        let (which, are) = several(&missing);
        reply.nothing_stored = format!("{which} {are} {}", if away { "away" } else { "away or not whole" });
    } else if let Some(home) = full {
        reply.nothing_stored = format!("node {}, which serves, says: {}", home.id, home.cannot_store);
    }
    // A node with a full disk cannot store further messages, so it does not count.
    let sound = whole.iter().filter(|id| node(**id).is_some_and(|node| node.cannot_store.is_empty())).count();
    let may_fail = if reply.nothing_stored.is_empty() { sound.saturating_sub(needed) } else { 0 };
    reply.may_fail = u32::try_from(may_fail).unwrap_or(u32::MAX);
    reply.outlook = sentence(&reply);
    reply
}

/// Names of the nodes, as `node 3` or `nodes 2 and 3`, and the matching verb.
fn several(ids: &[u32]) -> (String, &'static str) {
    let names: Vec<String> = ids.iter().map(u32::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => (format!("nodes {} and {last}", rest.join(", ")), "are"),
        _ => (format!("node {}", names.concat()), "is"),
    }
}

fn sentence(reply: &NodesReply) -> String {
    let well = if reply.troubles.is_empty() { "All is well" } else { "Messages are stored" };
    match (reply.may_fail, reply.votes.as_slice()) {
        _ if !reply.nothing_stored.is_empty() => format!("Nothing is stored: {}.", reply.nothing_stored),
        (0, [only]) => format!("{well}, but node {only} may not fail. With three nodes any one may."),
        (0, _) => format!("{well}, but no other node may fail now."),
        (1, _) => format!("{well}. One node may fail."),
        (2, _) => format!("{well}. Two nodes may fail."),
        (more, _) => format!("{well}. {more} nodes may fail."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32) -> NodeState {
        NodeState { id, whole: true, silent_ms: Some(40), ..NodeState::default() }
    }

    /// Builds the reply for a cluster in which node 1 serves and the first `votes` nodes vote.
    fn of(nodes: Vec<NodeState>, votes: u32) -> NodesReply {
        let troubles = nodes.iter().flat_map(|node| troubles(node, 1, &[], &[])).collect();
        judged(NodesReply { node: 1, home: 1, nodes, votes: (1..=votes).collect(), troubles, ..NodesReply::default() })
    }

    fn away(id: u32) -> NodeState {
        NodeState { silent_ms: Some(9_000), ..node(id) }
    }

    #[test]
    fn an_operator_hears_whether_messages_are_stored_and_how_many_nodes_may_fail() {
        let said = |nodes: Vec<NodeState>, votes| of(nodes, votes).outlook;
        assert_eq!(said(vec![node(1), node(2), node(3)], 3), "All is well. One node may fail.");
        assert_eq!(said((1..=5).map(node).collect(), 5), "All is well. Two nodes may fail.");
        assert_eq!(said(vec![node(1), node(2), away(3)], 3), "Messages are stored, but no other node may fail now.");
        assert_eq!(said(vec![node(1), away(2), away(3)], 3), "Nothing is stored: nodes 2 and 3 are away.");
        assert_eq!(said(vec![away(1), node(2)], 1), "Nothing is stored: node 1 is away.");
        assert_eq!(said(vec![node(1), node(2)], 1), "All is well, but node 1 may not fail. With three nodes any one may.");
        assert_eq!(said(vec![node(1)], 1), "", "it is alone");
    }

    #[test]
    fn a_copy_that_lacks_something_does_not_count() {
        let old = NodeState { lacks: "has an old disk".into(), ..node(2) };
        let one = of(vec![node(1), old.clone(), node(3)], 3);
        assert_eq!((one.may_fail, one.nothing_stored.as_str()), (0, ""));
        assert_eq!(one.troubles, [Trouble { node: 2, kind: TroubleKind::Lacks.into(), text: "has an old disk".into() }]);
        assert_eq!(of(vec![node(1), old, away(3)], 3).nothing_stored, "nodes 2 and 3 are away or not whole");
    }

    #[test]
    fn a_full_disk_stops_the_cluster_only_where_messages_are_stored_first() {
        let full = |id| NodeState { cannot_store: "the disk of /data is full".into(), ..node(id) };
        let copy = of(vec![node(1), full(2), node(3)], 3);
        assert_eq!((copy.may_fail, copy.nothing_stored.as_str(), copy.troubles.len()), (0, "", 1));
        assert_eq!(of(vec![full(1), node(2), node(3)], 3).nothing_stored, "node 1, which serves, says: the disk of /data is full");
    }

    #[test]
    fn all_troubles_of_a_node_are_told_and_one_that_is_away_has_no_others() {
        let ill = NodeState { troubles: vec!["gateway@0 keeps crashing".into()], no_clients: true, ..node(3) };
        let told = |node: &NodeState, cuts: &[&str]| -> Vec<String> {
            let cuts: Vec<String> = cuts.iter().map(|why| (*why).to_owned()).collect();
            troubles(node, 1, &cuts, &["its clock is wrong".to_owned()]).into_iter().map(|trouble| trouble.text).collect()
        };
        assert_eq!(told(&ill, &["does not reach node 1"]), ["gateway@0 keeps crashing", "does not reach node 1", "its clock is wrong"]);
        assert_eq!(told(&NodeState { no_clients: true, ..node(3) }, &[])[0], "takes no clients, because node 1 does not deliver to them");
        assert_eq!(
            told(&NodeState { silent_ms: Some(9_000), ..ill }, &["is not reached at a:1: refused"]),
            ["is away: it is not reached at a:1: refused"]
        );
        let both = of(vec![node(1), NodeState { troubles: vec!["gateway@0 does not run".into()], ..node(2) }, away(3)], 3);
        assert_eq!(both.troubles.iter().map(|trouble| trouble.node).collect::<Vec<_>>(), [3, 2], "the worst comes first");
    }
}
