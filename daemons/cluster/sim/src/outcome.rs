//! Result of a run.

use wk_raft::GroupId;
use wk_types::NodeId;

use crate::simulator::Time;

/// What happened in a run. Two runs of a scenario have equal outcomes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first violated guarantee. It ends the run.
    pub violation: Option<Violation>,
    /// Number of times that the availability rule applied to a service while a fault lasted.
    pub rule_checks: u64,
    pub acked_messages: usize,
    /// Number of times that a node was marked as down, or that the serving node changed.
    pub role_changes: u32,
    /// Number of times that a node was marked as down.
    pub evictions: u32,
    /// For each time that a gateway has lost its lease, its node.
    pub gateway_restarts: Vec<NodeId>,
    /// Longest time in which a shard stored nothing or no api served, whether or not the rule applied.
    pub longest_pause: Time,
    /// Faults, elections and changes of the members, with their times.
    pub events: Vec<String>,
    /// Hash of the time and order of all steps.
    pub trace_hash: u64,
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// Two replicas have applied different entries at this index of a group.
    Diverged(GroupId, usize),
    /// A write of an earlier owner comes after a takeover.
    TwoOwners(String),
    /// A read on this node has not seen an acknowledged message.
    StaleRead(NodeId, u64),
    /// An acknowledged message is not in the log, or has reached no receiver.
    Lost(u64),
    /// Messages of one client are in the wrong order.
    Reordered(u64, u64),
    /// Clients of this node have missed a message and do not know it.
    Missed(NodeId),
    /// A client is logged in but cannot send.
    CannotSend(String),
    /// These services make no progress, although they have a healthy, connected majority.
    Unavailable(Vec<Service>),
    /// This shard makes no progress, and the status of this node does not name it.
    HiddenOutage(NodeId, u16),
    /// The status of this node names a shard that works.
    FalseOutage(NodeId, u16),
    /// Roles keep changing, although the faults do not.
    Flapping,
    /// This node has kept workers waiting, and is marked as up again too soon.
    EarlyReturn(NodeId),
    /// This node is marked as down, although all disks are as slow as its own.
    NeedlessEviction(NodeId),
    /// This node is drained, but still has work.
    UnfinishedDrain(NodeId),
    /// The faults have ended, but a node stays down, a move does not end, or a client waits forever.
    Stuck(String),
    /// An assertion has failed.
    Panic,
}

/// Work that the availability rule covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// New clients of a shard get their messages stored.
    Shard(u16),
    /// The acknowledged messages of a shard reach their receivers.
    Delivery(u16),
    /// The users of a shard can log in on every healthy node that is up.
    Login(u16),
    /// The api of the serving node, which answers backends and sends webhooks.
    BackendApi,
}
