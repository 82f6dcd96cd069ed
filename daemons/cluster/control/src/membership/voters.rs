//! Gives the votes of dead nodes to other members. Every member has the node group, so nothing is copied.
//!
//! The number of voters stays the same, and with it the number of disks that have an acknowledged entry. A node that
//! returns votes again only in place of a dead one, or to spread the voters over more zones.

use std::collections::BTreeMap;
use std::time::Instant;

use wk_cluster_state::cluster::members::MemberChange;
use wk_cluster_state::group::NODE_GROUP;
use wk_types::NodeId;
use wk_types::features::LEVEL_CHAT_STATE;

use super::can_lead_now;
use crate::defects::defects;
use crate::limits::VOTER_REPLACEMENT_DELAY;
use crate::node_report::is_lagging;
use crate::observation::Observation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Up,
    /// It is down, but still votes. A node that stays up may need that vote for its majority.
    Impaired,
    /// No node hears it, or it is down and cannot store.
    Dead,
}

/// Chooses the voters of the node group. Its timers run on every node, so a failover does not restart them.
#[derive(Debug, Default)]
pub(super) struct VoterSelector {
    /// Presence of each member, and the time since which it has had it.
    presence: BTreeMap<NodeId, (Presence, Instant)>,
}

impl VoterSelector {
    pub(super) fn next_change(&mut self, seen: &Observation) -> Option<MemberChange> {
        self.update_timers(seen);
        if !seen.is_serving() || !seen.leads_node_group() || seen.feature_level < LEVEL_CHAT_STATE {
            return None;
        }
        let current = seen.members.voters();
        let is_dead = |id: &NodeId| *id != seen.local_id && self.has_stayed(*id, Presence::Dead, seen.now);
        let mut alive: Vec<NodeId> = current.iter().copied().filter(|id| !is_dead(id)).collect();
        alive.sort_by_key(|id| *id != seen.local_id);
        alive.extend(self.candidates(seen).into_iter().filter(|id| !current.contains(id)));
        let mut voters = seen.members.zones().interleave(&alive);
        voters.extend(current.iter().copied().filter(is_dead));
        voters.truncate(current.len());
        voters.sort_unstable();
        if voters == current { None } else { Some(MemberChange::SetVoters(voters)) }
    }

    fn update_timers(&mut self, seen: &Observation) {
        let relayed = seen.with_relayed_states();
        let presence_of = |id| presence(seen, &relayed, id);
        self.presence.retain(|id, (presence, _)| seen.members.get(*id).is_some() && *presence == presence_of(*id));
        for member in seen.members.list().iter().filter(|member| member.is_synced) {
            self.presence.entry(member.id).or_insert((presence_of(member.id), seen.now));
        }
    }

    fn has_stayed(&self, id: NodeId, expected: Presence, now: Instant) -> bool {
        let timer = self.presence.get(&id);
        timer.is_some_and(|(presence, since)| *presence == expected && now - *since >= VOTER_REPLACEMENT_DELAY)
    }

    /// Members that could vote at once, the best first.
    fn candidates(&self, seen: &Observation) -> Vec<NodeId> {
        let defects = defects(seen);
        let mut candidates = Vec::new();
        for &id in self.presence.keys() {
            let can_store = defects.get(&id).is_some_and(|node| !node.cannot_store && !node.has_slow_disk);
            if self.has_stayed(id, Presence::Up, seen.now) && can_store && has_data(seen, id) {
                candidates.push(id);
            }
        }
        candidates.sort_by_key(|id| defects.get(id));
        candidates
    }
}

/// `relayed`: see [`Observation::with_relayed_states`].
fn presence(direct: &Observation, relayed: &Observation, id: NodeId) -> Presence {
    let can_store = relayed.state(id).is_some_and(|state| !state.starting && state.cannot_store.is_empty());
    if !direct.is_lost(id) && !direct.members.is_down(id) {
        Presence::Up
    } else if !relayed.is_lost(id) && can_store {
        Presence::Impaired
    } else {
        Presence::Dead
    }
}

/// Whether a node responds, and all its replicas are intact and in sync.
fn has_data(seen: &Observation, id: NodeId) -> bool {
    let Some(state) = seen.current_state(id) else { return false };
    state.incomplete_groups == 0
        && !is_lagging(&state.applied, &seen.local_state.applied)
        && seen.group(NODE_GROUP).is_some_and(|group| can_lead_now(&group.status, id, seen.local_id))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use wk_cluster_state::cluster::members::Members;
    use wk_raft::Follower;
    use wk_topology::shard_map::MapChange;

    use super::*;

    /// A selector on node 1, which serves.
    struct Cluster {
        seen: Observation,
        selector: VoterSelector,
    }

    impl Cluster {
        /// `zones` has a letter for each node.
        fn new(zones: &str) -> Self {
            let mut seen = Observation::for_test();
            let mut members = Members::distributed_for_test(zones.len().try_into().unwrap(), &[1]);
            for (id, zone) in (1..).map(NodeId).zip(zones.chars()) {
                assert!(members.apply(MemberChange::SetZone(id, zone.to_string().into())));
            }
            for node in members.list().iter().skip(1).map(|member| member.id) {
                seen.peers.insert(node, seen.peers[&NodeId(2)].clone());
                let status = &mut seen.groups[0].status;
                let since_last_ack = Some(Duration::ZERO);
                status.followers.push(Follower { node, matched_index: status.last_index, since_last_ack });
            }
            seen.members = members.into();
            Self { seen, selector: VoterSelector::default() }
        }

        /// Lets exactly these nodes be silent for some seconds. Returns the voters after that.
        fn run(&mut self, silent: &[u16], seconds: u64) -> Vec<u16> {
            for (id, peer) in &mut self.seen.peers {
                peer.known_for = Duration::from_secs(60);
                peer.status.silence = Some(if silent.contains(&id.0) { peer.known_for } else { Duration::ZERO });
            }
            for _ in 0..seconds {
                self.seen.now += Duration::from_secs(1);
                if let Some(change) = self.selector.next_change(&self.seen) {
                    assert!(Arc::make_mut(&mut self.seen.members).apply(change));
                }
            }
            self.seen.members.voters().iter().map(|id| id.0).collect()
        }
    }

    #[test]
    fn vote_moves_after_the_delay_and_stays() {
        let mut cluster = Cluster::new("aaaa");
        assert_eq!(cluster.run(&[2], 19), [1, 2, 3]);
        assert_eq!(cluster.run(&[], 1), [1, 2, 3]);
        assert_eq!(cluster.run(&[2], 19), [1, 2, 3], "the delay has begun again");
        assert_eq!(cluster.run(&[2], 2), [1, 3, 4]);
        assert_eq!(cluster.run(&[], 60), [1, 3, 4]);
    }

    #[test]
    fn dead_node_keeps_its_vote_until_a_member_can_take_it() {
        let mut cluster = Cluster::new("aaaaaaaaa");
        cluster.seen.state_mut(7).cannot_store = "full".into();
        cluster.seen.state_mut(8).incomplete_groups = 1;
        cluster.seen.groups[0].status.followers[7].matched_index = None;
        assert_eq!(cluster.run(&[2, 6], 60), [1, 2, 3, 4, 5]);
        assert_eq!(cluster.run(&[2], 19), [1, 2, 3, 4, 5], "node 6 has only just returned");
        assert_eq!(cluster.run(&[2], 2), [1, 3, 4, 5, 6]);
    }

    #[test]
    fn votes_leave_a_zone_only_while_all_of_it_is_down() {
        let mut cluster = Cluster::new("abcabcabc");
        assert_eq!(cluster.run(&[], 30), [1, 2, 3, 4, 5]);
        assert_eq!(cluster.run(&[3, 6], 30), [1, 2, 4, 5, 9]);
        assert_eq!(cluster.run(&[3, 6, 9], 30), [1, 2, 4, 5, 7]);
        assert_eq!(cluster.run(&[], 30), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn node_that_is_down_keeps_its_vote_while_it_can_use_it() {
        let mut cluster = Cluster::new("aaaa");
        let down = MapChange::Down { node: NodeId(2), successors: vec![NodeId(1)] };
        assert!(Arc::make_mut(&mut cluster.seen.members).change_map_for_test(down));
        assert_eq!(cluster.run(&[], 60), [1, 2, 3]);
        cluster.seen.state_mut(2).cannot_store = "the disk hangs".into();
        assert_eq!(cluster.run(&[], 30), [1, 3, 4]);
    }

    #[test]
    fn drained_node_is_the_last_choice() {
        let mut cluster = Cluster::new("aaaaaaa");
        assert!(Arc::make_mut(&mut cluster.seen.members).apply(MemberChange::Drain { node: NodeId(6), drained: true }));
        assert_eq!(cluster.run(&[2], 30), [1, 3, 4, 5, 7]);
        assert_eq!(cluster.run(&[2, 3], 30), [1, 4, 5, 6, 7]);
    }

    #[test]
    fn votes_stay_while_older_releases_may_be_members() {
        let mut cluster = Cluster::new("aaaa");
        cluster.seen.feature_level = LEVEL_CHAT_STATE - 1;
        assert_eq!(cluster.run(&[2], 60), [1, 2, 3]);
    }
}
