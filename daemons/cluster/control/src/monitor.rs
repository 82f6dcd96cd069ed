//! Derives the [`Health`] of the cluster from the progress that its nodes report.
//!
//! A group *commits* while its leader has a valid lease, and applies entries if any are waiting. A shard works while
//! both of its groups commit, its owner leads the channel group, and the workers of its owners are ready and connected
//! to the other nodes that are up.
//!
//! A node *stalls* while it keeps a healthy majority waiting, for its commits or its responses. These times add up,
//! whatever causes them. A restart does not count as a stall.

mod commit_progress;
mod fault_time;
mod past_indexes;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use wk_cluster_peer::cpu_delay::CpuSupply;
use wk_cluster_state::group::{NODE_GROUP, channel_group_id, slot_group_id};
use wk_proto::cluster::v1::OutageCause;
use wk_raft::GroupId;
use wk_types::{NodeId, Pool};

use crate::daemons::has_working_workers;
use crate::health::{Health, Outage};
use crate::latency::{is_suspect_link, slow_sync_time};
use crate::limits::{
    ELECTION_WRITES, LATE_RESPONSE_TTL, NO_QUORUM_TIMEOUT, NODE_GROUP_TIMEOUT, OUTAGE_AFTER, PROCESS_STALL_THRESHOLD,
    SLOW_DISK_TIMEOUT, SLOW_SYNC_THRESHOLD, STALL_TIMEOUT,
};
use crate::observation::Observation;

use commit_progress::CommitProgress;
use fault_time::{FaultTime, NodeFaults, Recovery};
use past_indexes::PastIndexes;

/// Runs on every node, so that a new leader of the node group need not start its timers again.
#[derive(Debug, Default)]
pub struct HealthMonitor {
    previous_round: Option<Instant>,
    progress: BTreeMap<GroupId, CommitProgress>,
    /// For each shard: how long it has not worked, and the last reason.
    pauses: BTreeMap<u16, (FaultTime, Option<Outage>)>,
    /// For each shard: how long it has had no quorum.
    quorum_losses: BTreeMap<u16, Duration>,
    serving_term: u64,
    /// How long the node group has not committed in this `serving_term`.
    node_group_pause: FaultTime,
    /// The part of that time in which leases were ending.
    node_group_outage: FaultTime,
    /// How long each node has kept a healthy majority waiting.
    stalls: NodeFaults,
    /// Nodes that have just responded late, and when.
    late_at: BTreeMap<NodeId, Instant>,
    slow_disks: NodeFaults,
    past_indexes: PastIndexes,
}

/// An observation, with the conclusions that one round draws from it.
struct Round<'a> {
    seen: &'a Observation,
    voters: BTreeMap<GroupId, Vec<NodeId>>,
    nodes_with_workers: Vec<NodeId>,
    link_outages: BTreeMap<NodeId, Outage>,
    /// Groups that do not commit, each with the node that should lead it.
    stopped_groups: BTreeMap<GroupId, NodeId>,
}

impl HealthMonitor {
    /// [`Observation::health`] is not used.
    pub fn step(&mut self, seen: &Observation) -> Health {
        // No message passes a node that is down, so its own links say nothing about the shards.
        let seen = &*if seen.members.is_down(seen.local_id) { seen.with_relayed_states() } else { Cow::Borrowed(seen) };
        // A stall of this process makes all other nodes seem silent, so it counts for little.
        let since_previous = self.previous_round.replace(seen.now).map_or(Duration::ZERO, |at| seen.now - at);
        let elapsed = since_previous.min(PROCESS_STALL_THRESHOLD);
        let voters = seen.group_voters();
        let mut stopped_groups = BTreeMap::new();
        for (&group, voters) in &voters {
            if let Some(leader) = seen.members.preferred_leader(group)
                && !self.commits(seen, group, voters, leader)
            {
                stopped_groups.insert(group, leader);
            }
        }
        let has_workers = |id: &NodeId| seen.state(*id).is_some_and(|state| has_working_workers(state));
        let nodes_with_workers = seen.peers.keys().copied().chain([seen.local_id]).filter(has_workers).collect();
        let round = Round { seen, voters, nodes_with_workers, link_outages: link_outages(seen), stopped_groups };

        let blamed = round.blamed_leaders();
        self.late_at.retain(|_, at| seen.now - *at < LATE_RESPONSE_TTL);
        for member in seen.members.list().iter().filter(|member| round.responds_late(member.id)) {
            self.late_at.insert(member.id, seen.now);
        }
        let stalls = |id| blamed.contains(&id) || self.late_at.contains_key(&id);
        let stall_timeout = STALL_TIMEOUT + seen.write_time() * ELECTION_WRITES;
        let stalled_nodes = self.stalls.advance(seen, elapsed, stall_timeout, Recovery::Slow, stalls);
        let slow_disk_nodes =
            self.slow_disks.advance(seen, elapsed, SLOW_DISK_TIMEOUT, Recovery::Fast, |id| seen.has_slow_disk(id));
        if std::mem::replace(&mut self.serving_term, seen.members.serving_term()) != self.serving_term {
            (self.node_group_pause, self.node_group_outage) = Default::default();
        }
        let is_node_group_stopped =
            self.node_group_pause.advance(round.stopped_groups.contains_key(&NODE_GROUP), elapsed, OUTAGE_AFTER);
        let stopped_serving_term = is_node_group_stopped.then_some(self.serving_term);
        let common = round.node_group_outage();
        let has_lasted = self.node_group_outage.advance(common.is_some(), elapsed, NODE_GROUP_TIMEOUT);
        let common = if has_lasted { common } else { None };
        let outages: Vec<_> = (0..seen.shard_count).map(|shard| round.outage(shard).or(common.clone())).collect();
        let stopped_shards = self.stopped_shards(&round, &outages, elapsed);
        let outages = (0..).zip(outages).map(|(shard, outage)| self.debounce(shard, outage, elapsed));
        let outages = outages.collect();
        let lagging_nodes = self.past_indexes.lagging_nodes(seen);
        Health { outages, stopped_shards, stopped_serving_term, stalled_nodes, slow_disk_nodes, lagging_nodes }
    }

    /// Without a quorum in the node group, this node may be the one that is cut off, and all shards wait together.
    fn stopped_shards(&mut self, round: &Round<'_>, outages: &[Option<Outage>], elapsed: Duration) -> BTreeSet<u16> {
        let has_majority = round.missing_quorum(NODE_GROUP).is_none();
        let previous_losses = std::mem::take(&mut self.quorum_losses);
        for (shard, outage) in (0..).zip(outages) {
            if has_majority && outage.as_ref().is_some_and(|outage| outage.cause == OutageCause::NoQuorum) {
                let duration = previous_losses.get(&shard).map_or(Duration::ZERO, |duration| *duration + elapsed);
                self.quorum_losses.insert(shard, duration);
            }
        }
        let overdue = self.quorum_losses.iter().filter(|(_, duration)| **duration >= NO_QUORUM_TIMEOUT);
        overdue.map(|(shard, _)| *shard).collect()
    }

    /// Whether a group commits under its `preferred` leader. Any leader will do for a slot group, because its reads and
    /// writes are forwarded.
    fn commits(&mut self, seen: &Observation, group: GroupId, voters: &[NodeId], preferred: NodeId) -> bool {
        let is_slot_group = group.0 % 2 == 1;
        let mut indexes = reported_leader_indexes(seen, preferred, group);
        if indexes.is_none() && is_slot_group {
            indexes = seen.members.list().iter().find_map(|member| reported_leader_indexes(seen, member.id, group));
        }
        let progress = self.progress.entry(group).or_insert(CommitProgress::new(seen.now));
        let Some((applied, last)) = indexes else { return false };
        let late_after = OUTAGE_AFTER.min(SLOW_SYNC_THRESHOLD + seen.write_time());
        let is_in_time = progress.update(seen.now, applied, last, late_after);
        // The planner waits for the node group, so no commit would ever show its recovery.
        if group == NODE_GROUP {
            return is_in_time;
        }
        // After a late commit, an idle group has not recovered while its next commit would wait for a slow follower.
        let Some(late_at) = progress.late_at() else { return is_in_time };
        let mut sync_times = voters.iter().filter_map(|id| slow_sync_time(seen.current_state(*id)?));
        let may_repeat = seen.now - late_at < STALL_TIMEOUT || sync_times.any(|time| time > late_after);
        let is_fast = |id| is_fast_follower(seen, id) && has_fast_link(seen, preferred, id);
        is_in_time && (!may_repeat || has_quorum(voters, preferred, is_fast))
    }

    /// Hides short pauses, such as those of elections and moves. Three causes have had their own timeouts.
    fn debounce(&mut self, shard: u16, outage: Option<Outage>, elapsed: Duration) -> Option<Outage> {
        // A shard counts as stopped until it is first seen to work.
        let (pause, last_outage) = self.pauses.entry(shard).or_insert((FaultTime(OUTAGE_AFTER), None));
        let certain_causes = [OutageCause::NoQuorum, OutageCause::CannotStore, OutageCause::NoConnection];
        let is_certain = outage.as_ref().is_some_and(|outage| certain_causes.contains(&outage.cause));
        let has_lasted = pause.advance(outage.is_some(), elapsed, OUTAGE_AFTER);
        *last_outage = outage.or(last_outage.take());
        if has_lasted || is_certain { last_outage.clone() } else { None }
    }
}

/// Whether a leader has a quorum with those of its followers that are fast.
fn has_quorum(voters: &[NodeId], leader: NodeId, is_fast: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|id| **id == leader || is_fast(**id)).count() > voters.len() / 2
}

fn has_fast_link(seen: &Observation, id: NodeId, other: NodeId) -> bool {
    !seen.reports_link_fault(id, other) && !seen.reports_high_latency(id, other)
}

fn is_fast_follower(seen: &Observation, id: NodeId) -> bool {
    seen.current_state(id).is_some_and(|state| slow_sync_time(state).is_none() && state.cannot_store.is_empty())
        && seen.cpu_supply(id) != CpuSupply::OwnShortage
}

/// Links that do not open between nodes that are up, by both ends: one cannot send, and the other waits for it.
fn link_outages(seen: &Observation) -> BTreeMap<NodeId, Outage> {
    let mut outages = BTreeMap::new();
    for sender in seen.members.list().iter().map(|member| member.id) {
        for (receiver, fault) in seen.tunnel_faults(sender) {
            if fault.stops_messages && !seen.members.is_down(sender) && !seen.members.is_down(receiver) {
                let nodes = vec![sender.min(receiver), sender.max(receiver)];
                let outage = Outage { cause: OutageCause::NoConnection, nodes };
                outages.extend([(sender, outage.clone()), (receiver, outage)]);
            }
        }
    }
    outages
}

/// The applied and the last index of a group, if a node is up and reachable, and leads it with a valid lease.
fn reported_leader_indexes(seen: &Observation, id: NodeId, group: GroupId) -> Option<(u64, u64)> {
    if !seen.is_reachable(id) || seen.members.is_down(id) {
        return None;
    }
    let state = seen.state(id)?;
    let position = usize::try_from(group.0).ok()?;
    let applied = state.applied.get(position).copied().unwrap_or(0);
    let last = *state.progress.as_ref()?.leader_indexes.get(position)?;
    if last > 0 { Some((applied, last)) } else { None }
}

impl Round<'_> {
    fn voters(&self, group: GroupId) -> &[NodeId] {
        self.voters.get(&group).map_or(&[], Vec::as_slice)
    }

    /// The first reason why a shard stores nothing at this moment.
    fn outage(&self, shard: u16) -> Option<Outage> {
        let seen = self.seen;
        let groups = [channel_group_id(shard), slot_group_id(shard)];
        let leader = seen.members.preferred_leader(channel_group_id(shard))?;
        let owners = self.owners(shard);
        let stopped_group = groups.into_iter().find(|group| self.stopped_groups.contains_key(group));
        if stopped_group.is_some()
            && let Some(outage) = groups.into_iter().find_map(|group| self.missing_quorum(group))
        {
            return Some(outage);
        }
        if let Some((owner, _)) = owners.iter().find(|(id, _)| !seen.is_reachable(*id) || seen.members.is_down(*id)) {
            return Some(Outage::at(OutageCause::HomeDown, *owner));
        }
        if self.refuses_writes(leader) {
            return Some(Outage::at(OutageCause::CannotStore, leader));
        }
        if let Some(group) = stopped_group {
            return Some(self.explain_stopped_group(group, leader));
        }
        if let Some((owner, _)) = owners.iter().find(|(id, _)| !self.nodes_with_workers.contains(id)) {
            return Some(Outage::at(OutageCause::NoWorkers, *owner));
        }
        if let Some(outage) = owners.iter().find_map(|(owner, _)| self.link_outages.get(owner)) {
            return Some(outage.clone());
        }
        let (owner, _) = owners.iter().find(|(_, is_moving)| *is_moving)?;
        Some(Outage::at(OutageCause::Moving, *owner))
    }

    /// Why the node group commits nothing, unless the serving node keeps its lease or has announced a restart.
    fn node_group_outage(&self) -> Option<Outage> {
        let serving_node = *self.stopped_groups.get(&NODE_GROUP)?;
        let is_restarting = self.seen.state(serving_node).is_some_and(|state| state.back_within_ms > 0);
        if is_restarting {
            return None;
        }
        if let Some(outage) = self.missing_quorum(NODE_GROUP) {
            return Some(outage);
        }
        // Without a lease its workers stand by.
        let keeps_lease = self.seen.current_state(serving_node).is_some_and(|state| !state.starting)
            && self.seen.peer(serving_node).restart.is_none()
            && self.nodes_with_workers.contains(&serving_node)
            && !self.seen.lacks_majority(serving_node, self.voters(NODE_GROUP));
        if keeps_lease { None } else { Some(self.explain_stopped_group(NODE_GROUP, serving_node)) }
    }

    /// The owner of a shard in each pool, and whether new messages wait for a move in that pool.
    fn owners(&self, shard: u16) -> Vec<(NodeId, bool)> {
        let members = &self.seen.members;
        let Some(map) = members.shard_map() else { return Vec::from_iter(members.serving_node().zip(Some(false))) };
        let owners = map.pools().filter_map(|(pool, owners)| {
            let owner = owners.nodes.get(usize::from(shard))?;
            let is_moving = owners.next_nodes.get(usize::from(shard)).is_some_and(|next| next != owner);
            Some((*owner, is_moving && pool != Pool::Push))
        });
        owners.collect()
    }

    fn refuses_writes(&self, id: NodeId) -> bool {
        self.seen.state(id).is_some_and(|state| {
            state.progress.as_ref().is_some_and(|progress| progress.refuses_writes) && !state.cannot_store.is_empty()
        })
    }

    fn missing_quorum(&self, group: GroupId) -> Option<Outage> {
        let seen = self.seen;
        let voters = self.voters(group);
        let is_intact = |id| seen.is_reachable(id) && seen.state(id).is_some_and(|state| state.incomplete_groups == 0);
        let nodes: Vec<NodeId> = voters.iter().copied().filter(|id| !is_intact(*id)).collect();
        if nodes.is_empty() || 2 * nodes.len() < voters.len() {
            return None;
        }
        Some(Outage { cause: OutageCause::NoQuorum, nodes })
    }

    fn explain_stopped_group(&self, group: GroupId, leader: NodeId) -> Outage {
        let voters = self.voters(group).iter().copied();
        let slow_disks: Vec<NodeId> = voters.clone().filter(|id| self.seen.has_slow_syncs(*id)).collect();
        let starved: Vec<NodeId> = voters.clone().filter(|id| self.lacks_cpu(*id)).collect();
        // A CPU shortage also makes links and disks seem slow.
        if starved.contains(&leader) || starved.len() > self.voters(group).len() / 2 {
            Outage { cause: OutageCause::CpuShortage, nodes: starved }
        } else if voters.clone().any(|id| self.seen.reports_high_latency(leader, id)) {
            Outage::at(OutageCause::SlowNetwork, leader)
        } else if slow_disks.is_empty() {
            Outage::at(OutageCause::NoCommits, leader)
        } else {
            Outage { cause: OutageCause::SlowDisk, nodes: slow_disks }
        }
    }

    fn lacks_cpu(&self, id: NodeId) -> bool {
        self.seen.cpu_supply(id) != CpuSupply::Enough
    }

    /// Nodes that should lead a stopped group whose other voters form a healthy, connected majority. A voter that has
    /// stopped groups itself is not healthy, so a fault that all nodes share is blamed on none. A leader that still
    /// replicates, but applies nothing, counts towards that majority.
    fn blamed_leaders(&self) -> BTreeSet<NodeId> {
        let seen = self.seen;
        // A group without a quorum says nothing about the node that should lead it.
        let candidates: Vec<(&GroupId, &NodeId)> =
            self.stopped_groups.iter().filter(|(group, _)| self.missing_quorum(**group).is_none()).collect();
        // Neither does one that needs a slow follower.
        let unexplained = candidates
            .iter()
            .copied()
            .filter(|(group, leader)| has_quorum(self.voters(**group), **leader, |id| is_fast_follower(seen, id)));
        let suspects: BTreeSet<NodeId> = unexplained.map(|(_, leader)| *leader).collect();
        let mut blamed = BTreeSet::new();
        for (&group, &leader) in candidates {
            let replicates = self.is_behind_a_follower(group, leader);
            let works = |id| !suspects.contains(&id) || (id == leader && replicates);
            if self.is_running(leader)
                && suspects.contains(&leader)
                && (group == NODE_GROUP || !seen.members.is_down(leader))
                && self.has_healthy_majority(self.voters(group), |id, other| {
                    works(id) && works(other) && has_fast_link(seen, id, other)
                })
            {
                blamed.insert(leader);
            }
        }
        blamed
    }

    /// Whether a follower has applied more entries of a group than its leader.
    fn is_behind_a_follower(&self, group: GroupId, leader: NodeId) -> bool {
        let Some((applied, _)) = reported_leader_indexes(self.seen, leader, group) else { return false };
        let mut followers = self.voters(group).iter().filter_map(|id| self.seen.current_state(*id));
        followers.any(|state| state.applied.get(group.0 as usize).is_some_and(|index| *index > applied))
    }

    /// Whether a healthy majority, whose nodes answer each other in time, waits for the responses of a node that is up.
    /// Logins and forwarded writes then wait too.
    fn responds_late(&self, id: NodeId) -> bool {
        let seen = self.seen;
        let waits =
            |voter| voter != id && seen.state(voter).is_some_and(|state| !state.responsive.contains(&id.0.into()));
        let is_fast = |voter, other| {
            voter == other || seen.state(voter).is_some_and(|state| !is_suspect_link(state, other, seen.raft_lease))
        };
        let voters = self.voters(NODE_GROUP);
        voters.iter().any(|voter| waits(*voter))
            && self.is_running(id)
            && !seen.members.is_down(id)
            && self.has_healthy_majority(voters, |voter, other| waits(voter) && waits(other) && is_fast(voter, other))
    }

    fn is_running(&self, id: NodeId) -> bool {
        self.seen.is_reachable(id)
            && self.seen.state(id).is_some_and(|state| !state.starting && state.back_within_ms == 0)
    }

    /// Whether a node that is up `works_with` a majority of `voters`, all of them healthy.
    fn has_healthy_majority(&self, voters: &[NodeId], works_with: impl Fn(NodeId, NodeId) -> bool) -> bool {
        let seen = self.seen;
        let mut healthy = voters.to_vec();
        healthy.retain(|&id| self.is_running(id) && !seen.has_slow_syncs(id) && !self.lacks_cpu(id));
        let link_count = |id| healthy.iter().filter(|other| works_with(id, **other)).count();
        healthy.iter().any(|id| !seen.members.is_down(*id) && link_count(*id) > voters.len() / 2)
    }
}

#[cfg(test)]
mod tests;
