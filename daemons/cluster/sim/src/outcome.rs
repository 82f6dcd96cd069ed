//! Result of a run.

use wk_raft::GroupId;
use wk_types::NodeId;

use crate::simulator::Time;

/// What happened in a run. Two runs of a scenario have equal outcomes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first violated guarantee. It ends the run.
    pub violation: Option<Violation>,
    /// The first breach of the availability rule that is not a known gap, or else the first one that is.
    pub stall: Option<Stall>,
    /// Number of times that the availability rule applied to a service while a fault lasted.
    pub rule_checks: u64,
    pub acked_messages: usize,
    /// Number of times that a node was marked as down, or that the serving node changed.
    pub role_changes: u32,
    /// Longest time in which any service made no progress, whether or not the rule applied.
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
    /// Roles keep changing, although the faults do not.
    Flapping,
    /// The faults have ended, but a node stays down, a move does not end, or a client waits forever.
    Stuck(String),
    /// An assertion has failed.
    Panic,
}

/// Work that the availability rule covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// Logins and messages of a shard.
    Shard(u16),
    /// The api of the serving node, which answers backends and sends webhooks.
    BackendApi,
}

/// Services that made no progress, although they had a healthy, connected majority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stall {
    pub services: Vec<Service>,
    /// `None`: the stall fails the run.
    pub known_gap: Option<KnownGap>,
}

/// A case in which the cluster is known to break the availability rule, because no node measures the progress of a
/// shard. Such runs are counted. They must still be safe, and converge afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KnownGap {
    /// A sync or a round trip takes more than 150 ms.
    SlowDiskOrLink,
    /// Several links are broken, so that a shard needs a voter that the serving node does not reach, and no node that
    /// could serve reaches more nodes. That voter does not learn that it is marked as down, so it stays fenced.
    VoterOutOfReach,
}

impl Outcome {
    /// Why the run has failed. `None`: it has passed, or has only shown a known gap.
    pub fn failure(&self) -> Option<String> {
        let stall = self.stall.as_ref().filter(|stall| stall.known_gap.is_none());
        let violation = self.violation.as_ref().map(|violation| format!("{violation:?}"));
        violation.or_else(|| stall.map(|stall| format!("no progress in {:?}", stall.services)))
    }
}
