//! Decides which events a node proposes. Does no I/O.
//!
//! Every node collects events, and drops them when the stored history grows. Normally only the leader proposes them.
//! But it may have been down while the quorum was missing, so a node that has seen that outage proposes it too.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use prost::Message as _;
use wk_cluster_state::cluster::event_log::{EVENTS_MAX, EventLog};
use wk_proto::Reason;
use wk_proto::cluster::v1::{
    ClusterCondition, ClusterEvent, ClusterEventKind as Kind, ClusterEventLog, ClusterRoles, NodesReply,
};
use wk_topology::planner::Cause;
use wk_types::NodeId;

use super::conditions::{self, Finding};
use super::roles;

/// A new leader waits for this time, so that an outage is stored before the events that follow it.
const LEADER_DELAY: Duration = Duration::from_millis(2_500);
/// Time for which a follower with a quorum keeps events that the leader does not confirm. It covers an election.
const FOLLOWER_TTL: Duration = Duration::from_secs(30);
/// After a longer pause between two samples, all timers start again.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(5);
/// A larger description is cut to its first [`CUT_DESCRIPTION_CHARS`].
const DESCRIPTION_BYTES_MAX: usize = 2_048;
const CUT_DESCRIPTION_CHARS: usize = 400;

#[derive(Debug)]
pub(super) struct Sample<'a> {
    pub(super) now: Instant,
    pub(super) unix_ms: i64,
    /// This node leads the node group.
    pub(super) is_leader: bool,
    pub(super) status: &'a NodesReply,
    /// Why the planner has taken the work of nodes away.
    pub(super) causes: BTreeMap<u32, Cause>,
    pub(super) roles: ClusterRoles,
    pub(super) repair_requesters: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    WithoutQuorum,
}

#[derive(Debug, Default)]
pub(crate) struct EventRecorder {
    /// Events that are not stored yet, and the state after them.
    pending: ClusterEventLog,
    /// Number that the first of them would get.
    next_seq: u64,
    /// When the first of them was found.
    pending_since: Option<Instant>,
    /// Conditions whose findings differ from `pending`, and since when.
    changing_since: HashMap<ClusterCondition, Instant>,
    /// Role of this node, and since when it has had it.
    role: Option<(Role, Instant)>,
    sampled_at: Option<Instant>,
}

impl EventRecorder {
    /// Returns the update to propose.
    pub(super) fn step(&mut self, log: &EventLog, sample: Sample<'_>) -> Option<ClusterEventLog> {
        let now = sample.now;
        let (role, role_age) = self.update_role(&sample);
        if self.next_seq != log.next_seq() {
            self.follow(log, sample.status.node);
        }
        let pending_age = self.pending_since.map_or(Duration::ZERO, |since| now - since);
        if role == Role::Follower && role_age.min(pending_age) > FOLLOWER_TTL {
            self.reset(log);
        }
        // While a node counts as lost, the others record nothing more about it. So it cannot tell if they had a quorum.
        let own_loss = ClusterCondition { kind: Kind::NodeLost.into(), node: sample.status.node };
        self.collect(sample);
        let has_seen_outage = self.has_pending_outage() && !log.content().conditions.contains(&own_loss);
        let may_propose = match role {
            Role::Leader => has_seen_outage || role_age >= LEADER_DELAY,
            Role::Follower => has_seen_outage,
            Role::WithoutQuorum => false,
        };
        if !may_propose || self.pending.events.is_empty() {
            return None;
        }
        let mut update = self.pending.clone();
        for (event, seq) in update.events.iter_mut().zip(self.next_seq..) {
            event.seq = seq;
        }
        Some(update)
    }

    /// Events that cannot be stored, because this node has no quorum.
    pub(super) fn unreplicated(&self, log: &EventLog) -> &[ClusterEvent] {
        match self.role {
            Some((Role::WithoutQuorum, _)) if self.next_seq == log.next_seq() => &self.pending.events,
            _ => &[],
        }
    }

    /// Returns the role, and the time for which this node has had it.
    fn update_role(&mut self, sample: &Sample<'_>) -> (Role, Duration) {
        if self.sampled_at.replace(sample.now).is_some_and(|previous| sample.now - previous > SAMPLE_GAP_MAX) {
            self.changing_since.clear();
            self.role = None;
        }
        let role = match sample.is_leader {
            _ if sample.status.no_majority => Role::WithoutQuorum,
            true => Role::Leader,
            false => Role::Follower,
        };
        self.role.take_if(|(previous, _)| *previous != role);
        let (_, since) = self.role.get_or_insert((role, sample.now));
        (role, sample.now - *since)
    }

    fn has_pending_outage(&self) -> bool {
        self.pending.events.iter().any(|event| event.kind() == Kind::QuorumLost)
    }

    /// Continues after new events in the log. An outage stays pending, unless they report it, or show that the other
    /// nodes have worked without this one.
    fn follow(&mut self, log: &EventLog, local_id: u32) {
        let stored: Vec<_> = log.content().events.iter().filter(|event| event.seq >= self.next_seq).collect();
        let is_complete = stored.first().is_some_and(|event| event.seq == self.next_seq);
        if !self.has_pending_outage() || !is_complete || stored.iter().any(|event| settles_outage(event, local_id)) {
            return self.reset(log);
        }
        self.pending.events.retain(|own| !stored.iter().any(|event| event.kind == own.kind && event.node == own.node));
        self.next_seq = log.next_seq();
    }

    fn reset(&mut self, log: &EventLog) {
        let ClusterEventLog { roles, conditions, .. } = log.content();
        self.changing_since
            .retain(|changing, _| conditions.contains(changing) == self.pending.conditions.contains(changing));
        self.pending = ClusterEventLog { events: Vec::new(), roles: roles.clone(), conditions: conditions.clone() };
        self.next_seq = log.next_seq();
        self.pending_since = None;
    }

    fn collect(&mut self, sample: Sample<'_>) {
        let Sample { now, unix_ms, status, causes, roles, repair_requesters, .. } = sample;
        let previous_roles = self.pending.roles.take();
        let replica_moves = previous_roles.as_ref().and_then(|previous| roles::replica_moves(previous, &roles));
        let has_asked = |node: u32| repair_requesters.iter().any(|id| u32::from(id.0) == node);
        let members = status.nodes.iter().filter(|node| roles.members.contains(&node.id));
        let of_nodes = members
            .flat_map(|node| conditions::of_node(status, node, causes.get(&node.id).copied(), has_asked(node.id)));
        let mut events = self.apply_findings(of_nodes.chain(conditions::of_cluster(status, replica_moves)), now);
        events.extend(roles::changes(previous_roles.as_ref(), &roles, &causes));
        for (kind, node, description) in events {
            let description = Some(limit_size(description));
            self.pending.events.push(ClusterEvent { seq: 0, at_ms: unix_ms, kind: kind.into(), node, description });
            self.pending_since.get_or_insert(now);
        }
        self.pending.events.drain(..self.pending.events.len().saturating_sub(EVENTS_MAX));
        self.pending.conditions.retain(|condition| condition.node == 0 || roles.members.contains(&condition.node));
        self.pending.roles = Some(roles);
    }

    /// Begins and ends conditions. Returns the kind, the node and the description of each event.
    fn apply_findings(&mut self, findings: impl Iterator<Item = Finding>, now: Instant) -> Vec<(Kind, u32, Reason)> {
        let timers = std::mem::take(&mut self.changing_since);
        let mut events = Vec::new();
        for Finding { condition, description, debounce } in findings {
            if description.is_some() == self.pending.conditions.contains(&condition) {
                continue;
            }
            let since = timers.get(&condition).copied().unwrap_or(now);
            if now - since < debounce {
                self.changing_since.insert(condition, since);
            } else if let Some(description) = description {
                self.pending.conditions.push(condition);
                events.push((condition.kind(), condition.node, description));
            } else {
                self.pending.conditions.retain(|other| *other != condition);
                events.extend(conditions::end_of(condition).map(|(kind, text)| (kind, condition.node, text)));
            }
        }
        events
    }
}

fn settles_outage(event: &ClusterEvent, local_id: u32) -> bool {
    match event.kind() {
        Kind::NodeLost | Kind::NodeReturned => event.node == local_id,
        kind => kind == Kind::QuorumLost,
    }
}

fn limit_size(description: Reason) -> Reason {
    if description.encoded_len() <= DESCRIPTION_BYTES_MAX {
        return description;
    }
    description.text.chars().take(CUT_DESCRIPTION_CHARS).collect::<String>().into()
}
