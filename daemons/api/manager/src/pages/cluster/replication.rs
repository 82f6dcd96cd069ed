//! State of the replicated logs: whether all replicas are complete, and which nodes lead. Read from the answer of the
//! cluster daemon, which knows the lag of replicas only for the logs that it leads.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;

/// Maximum number of entries that a complete replica may lack. Under load some entries are always in flight.
const IN_FLIGHT_ENTRIES_MAX: u64 = 1_000;
/// A node that has not answered a leader for this time counts as unreachable. It is asked several times a second. Unit:
/// ms.
const UNREACHABLE_AFTER_MS: u64 = 3_000;

/// State of the cluster, a log or a replica. The cluster has the state of its worst log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    InSync,
    /// Replicas lack entries.
    Behind,
    /// Replicas are on nodes that do not answer.
    Unreachable,
    /// A log has no leader, so it cannot be written.
    Leaderless,
}

/// A replicated log in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RaftLog {
    pub(super) kind: RaftLogKind,
    /// Node that leads. 0: none.
    pub(super) leader: u64,
    pub(super) health: Health,
    /// Nodes with a replica.
    pub(super) nodes: Vec<u32>,
    pub(super) entries: u64,
    /// Number of entries that the slowest replica lacks.
    pub(super) lag: u64,
}

/// Content of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RaftLogKind {
    Cluster,
    Users,
    Messages,
}

/// A node with replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) id: u32,
    /// Largest number of entries that this node lacks in any log.
    pub(super) lag: u64,
}

/// State of all logs and nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Replication {
    pub(super) health: Health,
    pub(super) nodes: Vec<Node>,
    pub(super) logs: Vec<RaftLog>,
}

impl Replication {
    pub(super) fn from_status(reply: &pb::StatusReply) -> Self {
        let mut nodes = BTreeMap::from([(reply.node_id, Node { id: reply.node_id, ..Node::default() })]);
        let mut logs = Vec::new();
        // A replica of messages that is just arriving or leaving is open, but may know no leader.
        let is_kept = |group: &pb::Group| {
            group.kind != "channel" || group.replicas.iter().any(|replica| replica.node == reply.node_id)
        };
        for group in reply.groups.iter().filter(|group| group.open && is_kept(group)) {
            let replicas = &group.replicas;
            let mut health = Health::InSync;
            let mut lag = 0;
            for replica in replicas {
                let replica_lag = group.last_log.saturating_sub(replica.matched_index.unwrap_or(group.last_log));
                let state = replica_health(group, replica);
                let node = nodes.entry(replica.node).or_insert_with(|| Node { id: replica.node, ..Node::default() });
                node.lag = node.lag.max(replica_lag);
                (health, lag) = (health.max(state), lag.max(replica_lag));
            }
            if group.leader == 0 {
                health = Health::Leaderless;
            }
            let kind = match &*group.kind {
                "slot" => RaftLogKind::Users,
                "channel" => RaftLogKind::Messages,
                _ => RaftLogKind::Cluster,
            };
            let nodes = replicas.iter().map(|replica| replica.node).collect();
            logs.push(RaftLog { kind, leader: group.leader, health, nodes, entries: group.last_log, lag });
        }
        let health = logs.iter().map(|log| log.health).max().unwrap_or(Health::Leaderless);
        Self { health, nodes: nodes.into_values().collect(), logs }
    }

    pub(super) fn is_single_node(&self) -> bool {
        self.nodes.len() == 1
    }

    /// Counts the logs in this state.
    pub(super) fn count_logs(&self, health: Health) -> usize {
        self.logs.iter().filter(|log| log.health == health).count()
    }
}

fn replica_health(group: &pb::Group, replica: &pb::ReplicaState) -> Health {
    match (replica.silent_ms, replica.matched_index) {
        (Some(silent_ms), _) if silent_ms >= UNREACHABLE_AFTER_MS => Health::Unreachable,
        (_, Some(entries)) if group.last_log.saturating_sub(entries) > IN_FLIGHT_ENTRIES_MAX => Health::Behind,
        _ => Health::InSync,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn replica(node: u32, entries: u64, silent_ms: u64) -> pb::ReplicaState {
        pb::ReplicaState { node, is_voter: true, matched_index: Some(entries), silent_ms: Some(silent_ms) }
    }

    fn group(id: u64, leader: u64, replicas: Vec<pb::ReplicaState>) -> pb::Group {
        let kind = ["node", "slot", "channel"][usize::try_from(id).unwrap().min(2)].to_owned();
        pb::Group { id, kind, term: 2, leader, last_log: 5_000, applied: 5_000, open: true, replicas }
    }

    /// Status of three nodes. The third node has `entries` entries in each log, and has not answered for `silent_ms`.
    pub(in super::super) fn three_nodes(entries: u64, silent_ms: u64) -> pb::StatusReply {
        let replicas = || vec![replica(1, 5_000, 0), replica(2, 4_990, 40), replica(3, entries, silent_ms)];
        let unused = pb::Group { id: 4, kind: "channel".into(), ..pb::Group::default() };
        let groups = vec![group(0, 1, replicas()), group(1, 1, replicas()), group(2, 2, replicas()), unused];
        pb::StatusReply { node_id: 1, slot_groups: 2, groups, bytes: 9, ..pb::StatusReply::default() }
    }

    #[test]
    fn single_node_is_in_sync() {
        let reply =
            pb::StatusReply { node_id: 7, groups: vec![group(0, 7, vec![replica(7, 5_000, 0)])], ..Default::default() };
        let replication = Replication::from_status(&reply);
        assert!(replication.is_single_node(), "{replication:?}");
        assert!(replication.health == Health::InSync, "{replication:?}");
        assert_eq!(replication.nodes, [Node { id: 7, ..Node::default() }]);
    }

    #[test]
    fn worst_replica_determines_health() {
        let replication = |entries, silent_ms| Replication::from_status(&three_nodes(entries, silent_ms));
        let in_sync = replication(4_800, 100);
        assert_eq!((in_sync.health, in_sync.logs.len()), (Health::InSync, 3));
        assert_eq!(in_sync.logs.iter().map(|log| log.leader).collect::<Vec<_>>(), [1, 1, 2]);
        let behind = replication(100, 100);
        assert_eq!((behind.health, behind.nodes[2].lag), (Health::Behind, 4_900));
        let unreachable = replication(100, 90_000);
        assert_eq!((unreachable.health, unreachable.count_logs(Health::Unreachable)), (Health::Unreachable, 3));
    }

    #[test]
    fn leaderless_log_is_the_worst_state() {
        let mut reply = three_nodes(5_000, 90_000);
        reply.groups[2].leader = 0;
        let replication = Replication::from_status(&reply);
        assert_eq!((replication.health, replication.count_logs(Health::Leaderless)), (Health::Leaderless, 1));
        assert_eq!(
            Replication::from_status(&pb::StatusReply::default()).health,
            Health::Leaderless,
            "a node without Raft logs counts as leaderless"
        );
    }

    #[test]
    fn channel_groups_of_other_nodes_are_left_out() {
        let mut reply = three_nodes(5_000, 0);
        reply.groups.extend([group(6, 0, Vec::new()), group(8, 0, vec![replica(2, 0, 0)])]);
        let replication = Replication::from_status(&reply);
        assert_eq!((replication.health, replication.logs.len()), (Health::InSync, 3));
    }

    #[test]
    fn non_voting_replica_counts_as_in_sync() {
        let mut reply = three_nodes(5_000, 0);
        reply.groups[1].replicas[2].is_voter = false;
        assert_eq!(Replication::from_status(&reply).health, Health::InSync);
    }
}
