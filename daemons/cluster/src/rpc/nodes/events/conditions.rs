//! Finds the *conditions* in a status: states such as a lost node, which one event begins and another one ends. Does no
//! I/O.

use std::time::Duration;

use wk_proto::cluster::v1::{ClusterCondition, ClusterEventKind as Kind, NodeState, NodesReply, TroubleKind};
use wk_proto::{Reason, reasons};
use wk_topology::planner::Cause;

use crate::rpc::health::is_reachable;

/// Time for which most changes must last, so that the restart of a daemon is no event.
const DEBOUNCE: Duration = Duration::from_millis(2_500);
/// Time for which a quorum must be missing. If the other nodes have one, they have recorded the loss of this node by
/// then.
const QUORUM_DEBOUNCE: Duration = Duration::from_millis(5_500);

/// Evidence that a condition holds, or that it does not. Without a finding, a condition stays as it is.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) condition: ClusterCondition,
    /// Description of the first event. `None`: the condition does not hold.
    pub(super) description: Option<Reason>,
    /// Time for which the finding must last before it is an event.
    pub(super) debounce: Duration,
}

impl Finding {
    fn new(kind: Kind, node: u32, description: Option<Reason>, debounce: Duration) -> Self {
        Self { condition: ClusterCondition { kind: kind.into(), node }, description, debounce }
    }
}

/// `has_asked_for_repair`: a node that cannot open its database reports no state, so only its request shows the damage.
pub(super) fn of_node(
    status: &NodesReply,
    node: &NodeState,
    cause: Option<Cause>,
    has_asked_for_repair: bool,
) -> Vec<Finding> {
    let id = node.id;
    let drain = node.drained.then(|| reasons::event_node_drained(id));
    let mut findings = vec![Finding::new(Kind::NodeDrained, id, drain, Duration::ZERO)];
    if is_reachable(node) {
        for (kind, trouble) in
            [(Kind::ProcessFailed, TroubleKind::Process), (Kind::DiskFailed, TroubleKind::CannotStore)]
        {
            let description =
                find_problem(status, id, &[trouble]).map(|problem| reasons::event_node_problem(id, problem));
            findings.push(Finding::new(kind, id, description, DEBOUNCE));
        }
    }
    let mut damage = find_problem(status, id, &[TroubleKind::Damaged, TroubleKind::Lacks]);
    if damage.is_none() && has_asked_for_repair {
        damage = Some(reasons::event_database_damaged());
    }
    if let Some(cause) = damage {
        findings.push(Finding::new(
            Kind::RepairNeeded,
            id,
            Some(reasons::event_repair_needed(id, cause)),
            Duration::ZERO,
        ));
    } else if is_reachable(node) && node.has_all_replicas && node.groups_missing == 0 {
        findings.push(Finding::new(Kind::RepairNeeded, id, None, DEBOUNCE));
    }
    let loss = if node.down
        && let Some(cause) = cause
    {
        Some(reasons::event_node_lost_because(id, cause.describe()))
    } else if node.down || !is_reachable(node) {
        Some(match find_problem(status, id, &[TroubleKind::Away, TroubleKind::Cut, TroubleKind::Slow]) {
            Some(cause) if cause.code == reasons::CONNECT_FAILED => {
                reasons::event_node_lost_because(id, reasons::unreachable())
            }
            Some(cause) => reasons::event_node_lost_because(id, cause),
            None => reasons::event_node_lost(id),
        })
    } else {
        None
    };
    findings.push(Finding::new(Kind::NodeLost, id, loss, if node.down { Duration::ZERO } else { DEBOUNCE }));
    findings
}

/// The first problem of one of these kinds that the node has, apart from being marked as down.
fn find_problem(status: &NodesReply, id: u32, kinds: &[TroubleKind]) -> Option<Reason> {
    let problems = status.problems.iter().filter(|problem| problem.node == id && kinds.contains(&problem.kind()));
    let mut causes = problems.map(|problem| Reason::or_text(problem.reason.as_ref(), &problem.text));
    causes.find(|cause| *cause != reasons::marked_down())
}

/// `replica_moves`: description of a plan that is new in this status.
pub(super) fn of_cluster(status: &NodesReply, replica_moves: Option<Reason>) -> Vec<Finding> {
    if status.no_majority {
        let cause = Reason::or_text(status.write_blocker_reason.as_ref(), &status.write_blocker);
        let description = reasons::event_quorum_lost(status.node, cause);
        return vec![Finding::new(Kind::QuorumLost, 0, Some(description), QUORUM_DEBOUNCE)];
    }
    let outage = status.outages.first().map(|outage| {
        let cause = Reason::or_text(outage.reason.as_ref(), &outage.text);
        reasons::event_shards_stopped(status.stopped_shards(), status.shards, cause)
    });
    let mut findings =
        vec![Finding::new(Kind::QuorumLost, 0, None, DEBOUNCE), Finding::new(Kind::ShardsStopped, 0, outage, DEBOUNCE)];
    if replica_moves.is_some() {
        findings.push(Finding::new(Kind::ReplicasMoving, 0, replica_moves, Duration::ZERO));
    } else if status.shards_moving == 0 {
        findings.push(Finding::new(Kind::ReplicasMoving, 0, None, DEBOUNCE));
    }
    findings
}

/// The event that ends a condition.
pub(super) fn end_of(condition: ClusterCondition) -> Option<(Kind, Reason)> {
    let node = condition.node;
    Some(match condition.kind() {
        Kind::NodeDrained => (Kind::NodeResumed, reasons::event_node_resumed(node)),
        Kind::ProcessFailed => (Kind::ProcessRecovered, reasons::event_process_recovered(node)),
        Kind::DiskFailed => (Kind::DiskRecovered, reasons::event_disk_recovered(node)),
        Kind::RepairNeeded => (Kind::RepairFinished, reasons::event_repair_finished(node)),
        Kind::NodeLost => (Kind::NodeReturned, reasons::event_node_returned(node)),
        Kind::QuorumLost => (Kind::QuorumRestored, reasons::event_quorum_restored()),
        Kind::ShardsStopped => (Kind::ShardsRecovered, reasons::event_shards_recovered()),
        Kind::ReplicasMoving => (Kind::ReplicasMoved, reasons::event_replicas_moved()),
        _ => return None,
    })
}
