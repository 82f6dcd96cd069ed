//! Runs the replicas of the raft groups: carries their messages, and applies their entries.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use wk_cluster_state::cluster::members::{MemberChange, Members};
use wk_cluster_state::group::{NODE_GROUP, all_groups};
use wk_raft::GroupId;
use wk_topology::shard_map::{MapChange, ShardMap};
use wk_types::{NodeId, Pool};

use crate::outcome::Violation;
use crate::raft::{Entry, Io, Membership, Message, Payload, Replica};
use crate::rng::Rng;
use crate::scenario::{Fault, Protection, Scenario};
use crate::simulator::{SHARDS, Simulator};

/// Everything that any node has applied. Only the checks and the load read it.
pub(crate) struct Committed {
    pub(crate) members: Members,
    memberships: BTreeMap<GroupId, Rc<Membership>>,
    entries: BTreeMap<(GroupId, usize), Entry>,
}

pub(crate) fn group_ids() -> impl Iterator<Item = GroupId> {
    all_groups(SHARDS)
}

impl Committed {
    /// The owners are spread evenly. The other replicas are random, so the planner may still move some.
    pub(crate) fn initial(scenario: &Scenario, rng: &mut Rng) -> Self {
        let ids = scenario.node_ids();
        let owners: Vec<u16> = (0..SHARDS).map(|shard| shard % scenario.nodes + 1).collect();
        let mut members = Members::distributed_for_test(scenario.nodes, &owners);
        let random_replicas = |owner: &u16| {
            let mut nodes = ids.clone();
            nodes.sort_by_cached_key(|id| (id.0 != *owner, rng.next_u64()));
            nodes.truncate(scenario.replication_factor.into());
            nodes.sort_unstable();
            nodes
        };
        if scenario.replication_factor > 0 {
            members.apply(MemberChange::SetReplicationFactor(scenario.replication_factor));
            members.change_map_for_test(MapChange::Replicas(owners.iter().map(random_replicas).collect()));
        }
        let membership = |group| Membership {
            voter_sets: vec![members.group_voters(group)],
            nodes: ids.iter().copied().filter(|id| members.keeps(*id, group)).collect(),
        };
        let memberships = group_ids().map(|group| (group, membership(group).into())).collect();
        Self { members, memberships, entries: BTreeMap::new() }
    }

    pub(crate) fn map(&self) -> &ShardMap {
        self.members.shard_map().expect("a run begins with a shard map")
    }

    pub(crate) fn membership(&self, group: GroupId) -> &Rc<Membership> {
        &self.memberships[&group]
    }
}

impl Simulator {
    /// Calls a replica. `None`: the node does not keep the group, or its cluster daemon does not run.
    pub(crate) fn with_replica<T>(
        &mut self,
        id: NodeId,
        group: GroupId,
        call: impl FnOnce(&mut Replica, &mut Io<'_>) -> T,
    ) -> Option<T> {
        self.with_replicas(id, |replicas, io| {
            Some(call(replicas.get_mut(&group).filter(|replica| replica.is_open)?, io))
        })?
    }

    /// Calls any replicas of a node, and sends their messages in batches.
    pub(crate) fn with_replicas<T>(
        &mut self,
        id: NodeId,
        call: impl FnOnce(&mut BTreeMap<GroupId, Replica>, &mut Io<'_>) -> T,
    ) -> Option<T> {
        let now = self.now;
        let node = self.node_mut(id);
        node.daemon.as_ref()?;
        let mut io = Io { now, disk: &mut node.disk, outbox: BTreeMap::new() };
        let result = call(&mut node.replicas, &mut io);
        for ((leaves_at, to), batch) in io.outbox {
            let receive = move |sim: &mut Self| sim.receive_batch(to, id, batch);
            if to == id {
                self.schedule_in_daemon(id, leaves_at - now, receive);
            } else if leaves_at == now {
                self.send(id, to, Box::new(receive));
            } else {
                self.schedule_in_daemon(id, leaves_at - now, move |sim| sim.send(id, to, Box::new(receive)));
            }
        }
        Some(result)
    }

    fn receive_batch(&mut self, id: NodeId, from: NodeId, mut batch: Vec<(GroupId, Message)>) {
        if self.fences(id, from) && self.scenario.disabled != Some(Protection::LogFence) {
            batch.retain(|(group, message)| {
                *group == NODE_GROUP || !matches!(message, Message::Append(_) | Message::VoteRequest(_))
            });
        }
        let mut committed = Vec::new();
        let is_stuck = self.has_fault(Fault::StuckApply(id));
        self.with_replicas(id, |replicas, io| {
            for (group, message) in batch {
                let Some(replica) = replicas.get_mut(&group).filter(|replica| replica.is_open) else { continue };
                replica.receive(io, from, message);
                if is_stuck && group != NODE_GROUP {
                    continue;
                }
                committed
                    .extend(std::iter::from_fn(|| replica.apply_next()).map(|(index, entry)| (group, index, entry)));
            }
        });
        committed.into_iter().for_each(|(group, index, entry)| self.apply(id, group, index, &entry));
    }

    fn apply(&mut self, id: NodeId, group: GroupId, index: usize, entry: &Entry) {
        match self.committed.entries.get(&(group, index)) {
            Some(first) if first == entry => {}
            Some(_) => self.record_violation(Violation::Diverged(group, index)),
            None => self.record_commit(group, index, entry),
        }
        match &entry.payload {
            Payload::Change(change) => {
                let is_applied = Arc::make_mut(&mut self.node_mut(id).members).apply(MemberChange::clone(change));
                if is_applied {
                    self.on_members_changed(id, change);
                }
            }
            Payload::Write(write) if write.pid.node == id => self.on_write_applied(index, write),
            _ => {}
        }
    }

    /// Records an entry when the first node applies it.
    fn record_commit(&mut self, group: GroupId, index: usize, entry: &Entry) {
        self.committed.entries.insert((group, index), entry.clone());
        match &entry.payload {
            Payload::Elected(leader) => {
                self.log_event(format!("group {}: node {leader} leads in term {}", group.0, entry.term))
            }
            Payload::Membership(membership) => {
                self.log_event(format!("group {}: {membership:?}", group.0));
                self.record_group_change(group);
                self.committed.memberships.insert(group, membership.clone());
            }
            Payload::Change(change) => self.record_member_change(change),
            Payload::Write(write) => {
                if let Err(violation) = self.log.record(index, write) {
                    self.record_violation(violation);
                }
            }
        }
    }

    fn record_member_change(&mut self, change: &MemberChange) {
        let previously_down = self.committed.map().down.clone();
        if !self.committed.members.apply(change.clone()) {
            return;
        }
        self.log_event(format!("{change:?}"));
        if matches!(change, MemberChange::SetVoters(_)) {
            self.record_vote_move();
        }
        let map_change = if let MemberChange::ShardMap { change, .. } = change { Some(change) } else { None };
        let is_eviction = matches!(map_change, Some(MapChange::Down { .. }));
        self.outcome.evictions += u32::from(is_eviction);
        self.outcome.role_changes += u32::from(is_eviction || matches!(change, MemberChange::SetServing { .. }));
        match map_change {
            Some(MapChange::Down { node, .. }) if !previously_down.contains(node) => self.record_eviction(*node),
            Some(MapChange::Up(node)) => self.record_return(*node),
            _ => {}
        }
        if let Some(change) = map_change {
            self.enter_phase_of(change);
        }
        if matches!(map_change, Some(MapChange::Down { .. } | MapChange::Up(_) | MapChange::Hold(Pool::User))) {
            self.client_burst();
        }
    }
}
