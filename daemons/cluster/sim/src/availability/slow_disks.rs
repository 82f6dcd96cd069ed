//! The part of the rule about slow disks on all nodes: a drain ends, and no node is evicted for its disk.
//!
//! A planned move of a shard ends with an election, which takes longer than the deadline of a SEND. So the shard gets
//! the usual time for a recovery after the move.

use wk_types::NodeId;

use super::RECOVERY_TIMEOUT;
use crate::outcome::{Service, Violation};
use crate::scenario::Fault;
use crate::simulator::Simulator;

impl Simulator {
    /// Call it at intervals.
    pub(super) fn record_planned_moves(&mut self) {
        if !self.availability.has_slow_disks {
            return;
        }
        let map = self.committed.map();
        for pool in &map.pools {
            for (shard, (owner, next)) in (0..).zip(pool.nodes.iter().zip(&pool.next_nodes)) {
                if owner != next && !map.is_down(*owner) {
                    self.availability.later_deadlines.insert(Service::Shard(shard), self.now + RECOVERY_TIMEOUT);
                }
            }
        }
    }

    pub(super) fn check_drains(&mut self) {
        let is_other_fault = |fault: Fault| !matches!(fault, Fault::SlowDisks(_) | Fault::Drain(_));
        if !self.availability.has_slow_disks || self.scenario.all_faults().any(is_other_fault) {
            return;
        }
        let members = &self.committed.members;
        let has_work = |id| members.has_shards(id) || members.serving_node() == Some(id);
        if let Some(member) = members.list().iter().find(|member| member.drained && has_work(member.id)) {
            self.record_violation(Violation::UnfinishedDrain(member.id));
        }
    }

    pub(super) fn check_eviction_with_slow_disks(&mut self, id: NodeId) {
        let is_reason = |fault: Fault| fault.is_link_fault() || fault.unhealthy_node() == Some(id);
        if self.availability.has_slow_disks && !self.scenario.all_faults().any(is_reason) {
            self.record_violation(Violation::NeedlessEviction(id));
        }
    }
}
