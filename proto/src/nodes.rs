//! Conclusions from the status of the cluster that the daemon, `wkctl` and the manager share.

use std::collections::BTreeSet;

use crate::cluster::v1::{ClusterEventKind, NodeState, NodesReply, OutageCause, TroubleKind};
use crate::{Reason, reasons};

/// Time for which the status mentions a lost lease. Unit: ms.
const LEASE_NOTE_TTL_MS: u64 = 3_600_000;

impl ClusterEventKind {
    /// Whether the event begins a problem that needs attention now.
    pub fn is_critical(self) -> bool {
        matches!(
            self,
            Self::NodeLost
                | Self::QuorumLost
                | Self::ShardsStopped
                | Self::ProcessFailed
                | Self::DiskFailed
                | Self::RepairNeeded
        )
    }
}

impl NodeState {
    /// Remarks about the node that are not problems of their own.
    pub fn notes(&self, now_ms: i64, format_ms: impl Fn(u64) -> String) -> Vec<Reason> {
        self.replacement.as_deref().cloned().into_iter().chain(self.lease_note(now_ms, format_ms)).collect()
    }

    /// Whether the node is down, and no shard has a replica of its messages there.
    fn is_replaced(&self) -> bool {
        self.replacement.as_ref().is_some_and(|note| note.code == reasons::REPLACEMENT_DONE)
    }

    /// Says how often and why the node has lost its lease, if the last time was recent.
    fn lease_note(&self, now_ms: i64, format_ms: impl Fn(u64) -> String) -> Option<Reason> {
        let expiries = self.lease_expiries.as_ref()?;
        let cause = expiries.last_cause.clone()?;
        let ago_ms = now_ms.saturating_add(self.clock_ms).abs_diff(expiries.last_at_ms);
        if ago_ms >= LEASE_NOTE_TTL_MS {
            return None;
        }
        Some(match expiries.count {
            1 => reasons::lease_lost_once(format_ms(ago_ms), cause),
            count => reasons::lease_lost_often(count, format_ms(ago_ms), cause),
        })
    }
}

impl NodesReply {
    /// Beginning of the summary of a healthy cluster.
    pub const ALL_IS_WELL: &str = "All is well";
    /// Beginning of the summary of a cluster that works in spite of problems.
    pub const STILL_STORING: &str = "Messages are stored";

    /// Number of shards that store no messages.
    pub fn stopped_shards(&self) -> u32 {
        let named: usize = self.outages.iter().map(|outage| outage.shards.len()).sum();
        if self.write_blocker.is_empty() { self.shards.min(named.try_into().unwrap_or(u32::MAX)) } else { self.shards }
    }

    /// Whether nothing is stored only because the owners of the shards refuse writes. Reads still work then.
    pub fn is_read_only(&self) -> bool {
        !self.write_blocker.is_empty()
            && !self.no_majority
            && self.outages.iter().all(|outage| outage.cause() == OutageCause::CannotStore)
    }

    /// Whether no shard works at all.
    pub fn is_stopped(&self) -> bool {
        !self.write_blocker.is_empty() && !self.is_read_only()
    }

    /// Nodes that are unreachable, marked as down, incomplete or damaged, or that cannot store. Ascending, and without
    /// those that are replaced.
    pub fn nodes_with_unusable_replicas(&self) -> Vec<u32> {
        let kinds = [TroubleKind::Away, TroubleKind::Lacks, TroubleKind::CannotStore, TroubleKind::Damaged];
        let faulty = self.problems.iter().filter(|problem| kinds.contains(&problem.kind())).map(|problem| problem.node);
        let incomplete = self.nodes.iter().filter(|node| node.down || !node.has_all_replicas).map(|node| node.id);
        let has_replicas = |id: &u32| !self.nodes.iter().any(|node| node.id == *id && node.is_replaced());
        faulty.chain(incomplete).filter(has_replicas).collect::<BTreeSet<u32>>().into_iter().collect()
    }

    /// Whether any raft group has too few available voters.
    pub fn lacks_any_quorum(&self) -> bool {
        self.no_majority || self.outages.iter().any(|outage| outage.cause() == OutageCause::NoQuorum)
    }
}
