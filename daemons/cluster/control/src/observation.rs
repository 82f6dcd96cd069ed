//! Input of the controllers.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use wk_cluster_peer::PeerStatus;
use wk_cluster_peer::cpu_delay::{CpuSupply, allowance, shortage_delay};
use wk_cluster_peer::limits::{PEER_IDLE_TIMEOUT, SUSPECT_AFTER, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::Members;
use wk_cluster_state::group::{NODE_GROUP, all_groups};
use wk_proto::peer::v1::{State, TunnelFault};
use wk_raft::{GroupId, Role, Status};
use wk_types::NodeId;

use crate::clocks::ClockOffsets;
use crate::health::Health;
use crate::latency::{high_latency, is_disk_outlier, is_link_outlier, majority_write_time, slow_sync_time};
use crate::liveness::{is_lost, is_restart_overdue};
use crate::replicas::ReplicaView;

static UNKNOWN_PEER: LazyLock<PeerStatus> = LazyLock::new(PeerStatus::default);

/// Everything that one node knows about the cluster at one moment.
#[derive(Debug, Clone)]
pub struct Observation {
    pub now: Instant,
    pub local_id: NodeId,
    /// `raft.electionMax`. Followers vote for no other node for this time after each contact with their leader.
    pub raft_lease: Duration,
    pub shard_count: u16,
    pub feature_level: u32,
    /// See [`wk_cluster_peer::PeerTracker::newest_members`].
    pub members: Arc<Members>,
    /// State that this node sends to the others.
    pub local_state: Arc<State>,
    /// This node is about to stop.
    pub is_leaving: bool,
    /// This node cannot store now. `local_state` keeps reporting that for a while after the fault has ended.
    pub has_storage_outage: bool,
    /// The other members, and removed nodes that may still connect.
    pub peers: BTreeMap<NodeId, Peer>,
    /// Local replicas, by ascending id.
    pub groups: Vec<GroupState>,
    /// See [`wk_cluster_peer::PeerTracker::longest_round_trip`].
    pub round_trip: Duration,
    /// Last result of the [`crate::HealthMonitor`].
    pub health: Arc<Health>,
}

/// Another node.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    pub status: PeerStatus,
    /// Time since this process first saw the node. Silence is counted from then on, so that a new member does not count
    /// as lost at once.
    pub known_for: Duration,
}

/// A local replica of a raft group.
#[derive(Debug, Clone)]
pub struct GroupState {
    pub status: Status,
    /// This node has begun to transfer the leadership, and accepts no more proposals.
    pub is_transferring: bool,
    /// Time since the replica last heard from its leader. `None`: it waits for a disk, or was not asked
    /// ([`crate::FailoverController::groups_to_probe`]).
    pub leader_silence: Option<Duration>,
}

impl Observation {
    /// Status of another node. It is empty for this node.
    pub(crate) fn peer(&self, id: NodeId) -> &PeerStatus {
        self.peers.get(&id).map_or(&UNKNOWN_PEER, |peer| &peer.status)
    }

    /// Last state of any node. `None`: it has not sent one.
    pub(crate) fn state(&self, id: NodeId) -> Option<&Arc<State>> {
        if id == self.local_id { Some(&self.local_state) } else { self.peer(id).last_state.as_ref() }
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&GroupState> {
        self.groups.get(self.groups.binary_search_by_key(&id, GroupState::id).ok()?)
    }

    pub(crate) fn leads_node_group(&self) -> bool {
        self.group(NODE_GROUP).is_some_and(GroupState::is_leader)
    }

    /// Whether this node leads a group that the serving node should lead.
    pub(crate) fn leads_for_serving_node(&self, group: &GroupState) -> bool {
        group.is_leader() && self.members.follows_serving_node(group.id())
    }

    pub fn is_serving(&self) -> bool {
        self.members.serving_node() == Some(self.local_id)
    }

    pub(crate) fn is_reachable(&self, id: NodeId) -> bool {
        id == self.local_id || self.peer(id).silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER)
    }

    /// Whether another node has been silent for too long. False for this node.
    pub fn is_lost(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| is_lost(&peer.status, self.raft_lease, peer.known_for))
    }

    pub(crate) fn is_restart_overdue(&self, id: NodeId) -> bool {
        is_restart_overdue(self.peer(id), self.raft_lease)
    }

    /// Last state of a node that is reachable.
    pub(crate) fn current_state(&self, id: NodeId) -> Option<&State> {
        if self.is_reachable(id) { self.state(id).map(Arc::as_ref) } else { None }
    }

    /// State of a node as another one has just relayed it.
    fn relayed_state(&self, id: NodeId) -> Option<&State> {
        let relays =
            self.peers.values().filter(|peer| peer.status.since_message.is_some_and(|age| age <= SUSPECT_AFTER));
        relays
            .filter_map(|peer| peer.status.last_state.as_ref())
            .find_map(|state| state.relayed_states.get(&id.0.into()))
    }

    /// This observation, in which the nodes whose states are relayed count as reachable.
    pub(crate) fn with_relayed_states(&self) -> Cow<'_, Self> {
        let mut seen = Cow::Borrowed(self);
        for id in self.peers.keys().copied().filter(|id| self.is_lost(*id) || !self.is_reachable(*id)) {
            if let Some(state) = self.relayed_state(id).filter(|state| !state.starting) {
                seen.to_mut().peers.entry(id).or_default().status = PeerStatus {
                    last_state: Some(state.clone().into()),
                    silence: Some(Duration::ZERO),
                    ..PeerStatus::default()
                };
            }
        }
        seen
    }

    /// Faulty tunnels from a reachable node, each with the node to which it leads.
    pub(crate) fn tunnel_faults(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &TunnelFault)> {
        let faults = self.current_state(id).into_iter().flat_map(|state| &state.tunnel_faults);
        faults.filter_map(|fault| Some((NodeId::try_from(fault.node).ok()?, fault)))
    }

    pub(crate) fn reports_tunnel_fault(&self, id: NodeId, other: NodeId) -> bool {
        self.tunnel_faults(id).any(|(target, _)| target == other)
    }

    pub(crate) fn cpu_supply(&self, id: NodeId) -> CpuSupply {
        self.state(id).map_or(CpuSupply::Enough, |state| CpuSupply::of(state))
    }

    /// Time that the CPU shortage of a node can add to a request.
    pub(crate) fn cpu_allowance(&self, id: NodeId) -> Duration {
        self.state(id).and_then(|state| shortage_delay(state)).map(allowance).unwrap_or_default()
    }

    /// Whether the disk of a node is much slower than most others. That does not count while a group that it leads
    /// needs its vote: the vote might be too late for any successor, so it is better if it keeps leading.
    pub(crate) fn has_slow_disk(&self, id: NodeId) -> bool {
        let all = self.members.list().iter().filter_map(|member| self.current_state(member.id));
        let mut led_groups = self.group_ids().filter(|group| self.members.preferred_leader(*group) == Some(id));
        self.state(id).is_some_and(|state| is_disk_outlier(state, all))
            && self.has_majority_with_cpu()
            && led_groups.all(|group| self.can_elect_without(id, group))
    }

    /// A CPU shortage makes the disks seem slow, each at other moments.
    fn has_majority_with_cpu(&self) -> bool {
        let members = self.members.list();
        members.iter().filter(|member| self.cpu_supply(member.id) == CpuSupply::Enough).count() > members.len() / 2
    }

    fn can_elect_without(&self, id: NodeId, group: GroupId) -> bool {
        let voters = self.members.group_voters(group);
        voters.iter().filter(|voter| **voter != id && self.is_reachable(**voter)).count() > voters.len() / 2
    }

    /// Time in which a majority completes a synced write. A timeout grows by this for each write that it waits for.
    pub fn write_time(&self) -> Duration {
        let voters = self.members.voters();
        majority_write_time(voters.iter().filter_map(|id| self.current_state(*id)), voters.len())
    }

    /// Time that a round of a controller waits for its proposal. Without a majority there is no response.
    pub fn proposal_timeout(&self) -> Duration {
        self.raft_lease + self.write_time()
    }

    pub(crate) fn has_slow_syncs(&self, id: NodeId) -> bool {
        self.state(id).is_some_and(|state| slow_sync_time(state).is_some())
    }

    pub(crate) fn reports_high_latency(&self, id: NodeId, other: NodeId) -> bool {
        self.state(id).is_some_and(|state| high_latency(state, other).is_some())
    }

    /// Whether the last state of a node says that its link to another one is much slower than those of a majority.
    fn reports_slow_link(&self, id: NodeId, other: NodeId) -> bool {
        let state = self.state(id).filter(|state| high_latency(state, other).is_some());
        state.is_some_and(|state| is_link_outlier((state, other), &self.members.voters(), |id| self.current_state(id)))
    }

    /// Whether the last state of a node says that its link to another one is silent or slow.
    pub(crate) fn reports_link_fault(&self, id: NodeId, other: NodeId) -> bool {
        self.state(id).is_some_and(|state| state.silent.contains(&other.0.into())) || self.reports_slow_link(id, other)
    }

    /// Whether the last state of a node says that it has no working links to a majority of these voters.
    pub(crate) fn lacks_majority(&self, id: NodeId, voters: &[NodeId]) -> bool {
        voters.iter().filter(|voter| !self.reports_link_fault(id, **voter)).count() <= voters.len() / 2
    }

    /// Nodes that have just responded to a node, on a link that is not slow. Empty also if it is of an older release.
    pub(crate) fn responsive_peers(&self, id: NodeId) -> Vec<NodeId> {
        let reported = self.state(id).into_iter().flat_map(|state| &state.responsive);
        let others = reported.filter_map(|other| NodeId::try_from(*other).ok());
        others.filter(|other| !self.reports_slow_link(id, *other)).collect()
    }

    /// Voters of each group. They are empty if they are not known.
    pub(crate) fn group_voters(&self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let replicas = self.replica_view();
        let mut voters = BTreeMap::new();
        for id in self.group_ids() {
            voters.insert(id, replicas.voters_of(id, || Some(self.group(id)?.status.voters.clone())));
        }
        voters
    }

    fn group_ids(&self) -> impl Iterator<Item = GroupId> {
        all_groups(self.shard_count)
    }

    /// Whether a node has recently fallen silent, so that a failover may be due soon.
    pub(crate) fn has_suspects(&self) -> bool {
        let is_suspect = |silence: Duration| (SUSPECT_AFTER..PEER_IDLE_TIMEOUT).contains(&silence);
        self.peers.values().any(|peer| peer.status.silence.is_some_and(is_suspect))
    }

    pub fn replica_view(&self) -> ReplicaView {
        ReplicaView::new(&self.members, |id| Some((self.state(id)?.clone(), self.is_reachable(id))))
    }

    pub fn clock_offsets(&self) -> ClockOffsets {
        ClockOffsets::new(self.local_id, self.peers.iter().map(|(id, peer)| (*id, peer.status.clone())))
    }
}

impl GroupState {
    pub fn id(&self) -> GroupId {
        self.status.group
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.status.role == Role::Leader
    }
}
