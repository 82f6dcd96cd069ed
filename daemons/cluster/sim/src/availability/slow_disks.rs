//! The part of the rule about slow disks on all nodes: a drain ends, and no node is evicted for its disk.

use wk_types::NodeId;

use crate::outcome::Violation;
use crate::scenario::Fault;
use crate::simulator::Simulator;

impl Simulator {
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
