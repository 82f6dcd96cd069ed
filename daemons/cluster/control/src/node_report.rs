//! Converts the states of the members into reports for the planner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use wk_cluster_peer::fence::has_restarted;
use wk_cluster_state::cluster::members::{Member, Members, voter_count};
use wk_proto::peer::v1::State;
use wk_topology::planner::{Fitness, NodeReport};
use wk_types::NodeId;

use crate::daemons::{has_working_workers, is_booting, runs_workers};
use crate::defects::Defects;
use crate::limits::{CLOCK_SKEW_TIMEOUT, FOLLOWER_LAG_ENTRIES_MAX, NO_WORKERS_TIMEOUT, WORKERS_START_TIMEOUT};

/// Whether any replica of a node is far behind `reference`. Both have the applied index of each group, or
/// 0 if the node has no replica of it.
pub fn is_lagging(applied: &[u64], reference: &[u64]) -> bool {
    applied.iter().zip(reference).any(|(index, reference)| *index > 0 && index + FOLLOWER_LAG_ENTRIES_MAX < *reference)
}

/// A member as this node sees it. [`NodeReport`] explains the fields of the same names.
#[derive(Debug, Default)]
pub(crate) struct MemberState {
    /// Its last state. It is empty if the member has not sent one.
    pub(crate) state: Arc<State>,
    pub(crate) is_lost: bool,
    pub(crate) is_relayed: bool,
    pub(crate) can_serve: bool,
    pub(crate) defects: Defects,
    /// Nodes to which its link is silent or slow.
    pub(crate) faulty_links: Vec<NodeId>,
    pub(crate) suspect_links: Vec<NodeId>,
    pub(crate) faulty_tunnels: Vec<NodeId>,
    pub(crate) lacks_cpu: bool,
    pub(crate) replica_capacity: usize,
    pub(crate) is_lagging: bool,
    pub(crate) has_other_settings: bool,
}

/// Remembers since when a member has had a fault, because short faults must not move shards.
#[derive(Debug, Default)]
pub(crate) struct NodeReporter {
    /// Time from which each member counts as having no workers, unless they become ready.
    workers_due_at: BTreeMap<NodeId, Instant>,
    wrong_clock_since: BTreeMap<NodeId, Instant>,
}

impl NodeReporter {
    pub(crate) fn report(
        &mut self,
        now: Instant,
        members: &Members,
        member: &Member,
        seen: &MemberState,
    ) -> NodeReport {
        let MemberState { state, defects, .. } = seen;
        let backlogged_links = state.slow.iter().filter_map(|id| NodeId::try_from(*id).ok());
        NodeReport {
            id: member.id,
            incarnation: state.incarnation,
            cause: members.causes().get(&member.id).copied(),
            is_lost: seen.is_lost,
            is_relayed: seen.is_relayed,
            is_voter: members.voters().contains(&member.id),
            can_serve: seen.can_serve,
            lacks_majority: defects.lacks_majority,
            is_stalled: defects.is_stalled,
            lacks_cpu: seen.lacks_cpu,
            cannot_host: !runs_workers(state) || defects.cannot_store,
            has_restarted: has_restarted(member, state),
            // A node that is still joining has no processes that use the map.
            has_applied_map: state.epoch >= members.table_epoch()
                || (!member.is_synced && (state.starting || state.table.is_none())),
            is_scaling: state.table.iter().flat_map(|table| &table.pools).any(|pool| !pool.next.is_empty()),
            has_other_settings: seen.has_other_settings,
            refuses_replicas: !state.snapshot_refusal.is_empty(),
            replica_capacity: seen.replica_capacity,
            zone: members.zones().get(member.id).into(),
            fitness: self.fitness(now, members, member, seen),
            faulty_links: seen.faulty_links.iter().copied().chain(backlogged_links).collect(),
            suspect_links: seen.suspect_links.clone(),
            faulty_tunnels: seen.faulty_tunnels.clone(),
        }
    }

    fn fitness(&mut self, now: Instant, members: &Members, member: &Member, seen: &MemberState) -> Fitness {
        let MemberState { state, defects, .. } = seen;
        let has_shards = members.has_shards(member.id);
        let has_workers = has_working_workers(state);
        let workers_due_at = self.workers_due_at.entry(member.id).or_insert(now + WORKERS_START_TIMEOUT);
        if !is_booting(state) {
            *workers_due_at = (now + NO_WORKERS_TIMEOUT).min(*workers_due_at);
        }
        // The table of a restarting cluster daemon is not current.
        if has_workers || (state.back_within_ms > 0 && *workers_due_at > now) {
            *workers_due_at = now + NO_WORKERS_TIMEOUT;
        }
        if !defects.has_wrong_clock {
            self.wrong_clock_since.remove(&member.id);
        }
        let has_wrong_clock = defects.has_wrong_clock
            && *self.wrong_clock_since.entry(member.id).or_insert(now) + CLOCK_SKEW_TIMEOUT < now;
        let is_stopping = state.table.as_ref().is_some_and(|table| table.quiescing);
        // With two members only the serving node votes, so that the other one may fail.
        let synced_count = members.list().iter().filter(|member| member.is_synced).count();
        let may_vote = voter_count(synced_count) > 1 || members.serving_node() == Some(member.id);
        let is_in_sync = member.is_synced && (has_shards || (state.incomplete_groups == 0 && !seen.is_lagging));
        if is_stopping || !may_vote || !is_in_sync {
            Fitness::Unavailable
        } else if !has_workers && (!has_shards || *workers_due_at <= now) {
            Fitness::NoWorkers
        } else if defects.cannot_store {
            Fitness::CannotStore
        } else if defects.has_slow_disk {
            Fitness::SlowDisk
        } else if defects.is_drained {
            Fitness::Drained
        } else if has_wrong_clock {
            Fitness::WrongClock
        } else {
            Fitness::Fit
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wk_proto::node::v1::{Instance, State as InstanceState, Table};
    use wk_types::{Daemon, Pool};

    use super::*;

    fn with_workers(state: InstanceState) -> MemberState {
        let row = |pool| Instance {
            name: format!("{}@0", Daemon::Worker(pool)),
            state: state.into(),
            link_socket: "socket".into(),
            ..Instance::default()
        };
        let table = Table { instances: Pool::ALL.map(row).into(), ..Table::default() };
        MemberState { state: State { table: Some(table), ..State::default() }.into(), ..MemberState::default() }
    }

    #[test]
    fn short_faults_do_not_cost_a_node_its_shards() {
        let members = Members::distributed_for_test(3, &[1, 2]);
        let start = Instant::now();
        let mut reporter = NodeReporter::default();
        let mut fitness = |id, at_s, seen: &MemberState| {
            reporter.report(start + Duration::from_secs(at_s), &members, members.get(NodeId(id)).unwrap(), seen).fitness
        };
        let ready = with_workers(InstanceState::Ready);
        let starting = with_workers(InstanceState::Starting);
        assert_eq!([0, 29].map(|at_s| fitness(2, at_s, &starting)), [Fitness::Fit; 2], "its first start may take long");
        assert_eq!(fitness(3, 0, &starting), Fitness::NoWorkers, "a node without shards must really be ready");
        assert_eq!(fitness(2, 40, &ready), Fitness::Fit);
        assert_eq!([42, 43].map(|at_s| fitness(2, at_s, &starting)), [Fitness::Fit, Fitness::NoWorkers]);
        let defects = Defects { has_wrong_clock: true, ..Defects::default() };
        let wrong_clock = MemberState { defects, ..with_workers(InstanceState::Ready) };
        assert_eq!([50, 56].map(|at_s| fitness(2, at_s, &wrong_clock)), [Fitness::Fit, Fitness::WrongClock]);
        let lagging = MemberState { is_lagging: true, ..ready };
        assert_eq!([2, 3].map(|id| fitness(id, 60, &lagging)), [Fitness::Fit, Fitness::Unavailable]);
    }

    #[test]
    fn second_of_two_nodes_gets_no_shards() {
        let members = Members::distributed_for_test(2, &[1]);
        let seen = with_workers(InstanceState::Ready);
        let fitness = |member| NodeReporter::default().report(Instant::now(), &members, member, &seen).fitness;
        assert!(members.list().iter().map(fitness).eq([Fitness::Fit, Fitness::Unavailable]));
    }
}
