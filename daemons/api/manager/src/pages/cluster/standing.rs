//! State of the replicated logs: whether all copies are complete, and which node leads. Read from the answer of the cluster daemon.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;

/// Maximum number of entries that a complete copy may lack. Under load some entries are always in flight.
const ON_THEIR_WAY: u64 = 1_000;
/// A node that has not answered a leader for this time counts as away. It is asked several times a second. Unit: ms.
const AWAY_MS: u64 = 3_000;

/// State of the cluster, a log or a copy. The cluster has the state of its worst log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Whole,
    /// Copies lack entries, or are still being made.
    Behind,
    /// Copies are on nodes that do not answer.
    Away,
    /// A log has no leader, so it cannot be written.
    Headless,
}

/// A replicated log in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Log {
    pub(super) kind: Kind,
    /// Node that leads. 0: none.
    pub(super) leader: u64,
    pub(super) health: Health,
    /// Nodes with a copy.
    pub(super) nodes: Vec<u32>,
    pub(super) entries: u64,
    /// Number of entries that the slowest copy lacks.
    pub(super) lacks: u64,
}

/// Content of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Cluster,
    People,
    Messages,
}

/// A node with copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) id: u32,
    /// Largest number of entries that this node lacks in any log.
    pub(super) lacks: u64,
}

impl Node {
    pub(super) fn is_here(&self, node: &u16) -> bool {
        self.id == u32::from(*node)
    }
}

/// State of all logs and nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Standing {
    pub(super) health: Health,
    pub(super) nodes: Vec<Node>,
    pub(super) logs: Vec<Log>,
    /// Number of nodes that may still fail before a log cannot be written.
    pub(super) spare: usize,
}

impl Standing {
    pub(super) fn of(reply: &pb::StatusReply) -> Self {
        let mut nodes = BTreeMap::from([(reply.node_id, Node { id: reply.node_id, ..Node::default() })]);
        let (mut logs, mut spare) = (Vec::new(), usize::MAX);
        for group in reply.groups.iter().filter(|group| group.open) {
            let copies = &group.copies;
            let (mut health, mut lacks) = (Health::Whole, 0);
            for copy in copies {
                let (own, state) = (group.last_log.saturating_sub(copy.has.unwrap_or(group.last_log)), state(group, copy));
                let node = nodes.entry(copy.node).or_insert_with(|| Node { id: copy.node, ..Node::default() });
                node.lacks = node.lacks.max(own);
                (health, lacks) = (health.max(state), lacks.max(own));
            }
            let voters = copies.iter().filter(|copy| copy.votes);
            let (all, here) = (voters.clone().count(), voters.filter(|copy| state(group, copy) != Health::Away).count());
            spare = spare.min(here.saturating_sub(all / 2 + 1));
            if group.leader == 0 {
                health = Health::Headless;
            }
            let kind = match &*group.kind {
                "slot" => Kind::People,
                "channel" => Kind::Messages,
                _ => Kind::Cluster,
            };
            let nodes = copies.iter().map(|copy| copy.node).collect();
            logs.push(Log { kind, leader: group.leader, health, nodes, entries: group.last_log, lacks });
        }
        let health = logs.iter().map(|log| log.health).max().unwrap_or(Health::Headless);
        Self { health, nodes: nodes.into_values().collect(), logs, spare: if spare == usize::MAX { 0 } else { spare } }
    }

    pub(super) fn is_alone(&self) -> bool {
        self.nodes.len() == 1
    }

    /// Counts the logs in this state.
    pub(super) fn in_state(&self, health: Health) -> usize {
        self.logs.iter().filter(|log| log.health == health).count()
    }
}

fn state(group: &pb::Group, copy: &pb::Copy) -> Health {
    match (copy.silent_ms, copy.has) {
        (Some(silent), _) if silent >= AWAY_MS => Health::Away,
        (_, Some(has)) if group.last_log.saturating_sub(has) > ON_THEIR_WAY => Health::Behind,
        _ if !copy.votes => Health::Behind,
        _ => Health::Whole,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn copy(node: u32, has: u64, silent_ms: u64) -> pb::Copy {
        pb::Copy { node, votes: true, has: Some(has), silent_ms: Some(silent_ms) }
    }

    fn group(id: u64, leader: u64, copies: Vec<pb::Copy>) -> pb::Group {
        let kind = ["node", "slot", "channel"][usize::try_from(id).unwrap().min(2)].to_owned();
        pb::Group { id, kind, term: 2, leader, last_log: 5_000, applied: 5_000, open: true, copies }
    }

    /// Status of three nodes. The third node has `has` entries in each log, and has not answered for `silent_ms`.
    pub(in super::super) fn three(has: u64, silent_ms: u64) -> pb::StatusReply {
        let copies = || vec![copy(1, 5_000, 0), copy(2, 4_990, 40), copy(3, has, silent_ms)];
        let unused = pb::Group { id: 4, kind: "channel".into(), ..pb::Group::default() };
        let groups = vec![group(0, 1, copies()), group(1, 1, copies()), group(2, 2, copies()), unused];
        pb::StatusReply { node_id: 1, slot_groups: 2, groups, bytes: 9, ..pb::StatusReply::default() }
    }

    #[test]
    fn a_node_alone_is_whole() {
        let reply = pb::StatusReply { node_id: 7, groups: vec![group(0, 7, vec![copy(7, 5_000, 0)])], ..Default::default() };
        let standing = Standing::of(&reply);
        assert!(standing.is_alone() && standing.health == Health::Whole && standing.spare == 0, "{standing:?}");
        assert_eq!(standing.nodes, [Node { id: 7, ..Node::default() }]);
    }

    #[test]
    fn the_worst_copy_decides() {
        let health = |has, silent| Standing::of(&three(has, silent));
        let whole = health(4_800, 100);
        assert_eq!((whole.health, whole.spare, whole.logs.len()), (Health::Whole, 1, 3));
        assert_eq!(whole.logs.iter().map(|log| log.leader).collect::<Vec<_>>(), [1, 1, 2]);
        let behind = health(100, 100);
        assert_eq!((behind.health, behind.nodes[2].lacks, behind.spare), (Health::Behind, 4_900, 1));
        let away = health(100, 90_000);
        assert_eq!((away.health, away.spare, away.in_state(Health::Away)), (Health::Away, 0, 3));
    }

    #[test]
    fn a_log_without_a_leader_is_the_worst() {
        let mut reply = three(5_000, 90_000);
        reply.groups[2].leader = 0;
        let standing = Standing::of(&reply);
        assert_eq!((standing.health, standing.in_state(Health::Headless)), (Health::Headless, 1));
        assert_eq!(Standing::of(&pb::StatusReply::default()).health, Health::Headless, "no log at all is no cluster");
    }

    #[test]
    fn a_copy_that_is_being_made_is_behind() {
        let mut reply = three(5_000, 0);
        reply.groups[1].copies[2].votes = false;
        assert_eq!(Standing::of(&reply).health, Health::Behind);
    }
}
