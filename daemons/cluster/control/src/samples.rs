//! Observations for tests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use wk_cluster_peer::PeerStatus;
use wk_cluster_state::cluster::members::Members;
use wk_proto::node::v1::Table;
use wk_proto::peer::v1::{Progress, State};
use wk_raft::{GroupId, Role, Status};
use wk_types::NodeId;

use crate::observation::{GroupState, Observation, Peer};

const LAST_INDEX: u64 = 10;

impl Observation {
    /// Three healthy nodes, as node 1 sees them. It serves, and node `n` owns shard `n - 1`.
    pub(crate) fn for_test() -> Self {
        let members = Members::distributed_for_test(3, &[1, 2, 3]);
        let groups = (0..7).map(GroupId);
        Self {
            now: Instant::now(),
            local_id: NodeId(1),
            raft_lease: Duration::from_millis(1_250),
            shard_count: 3,
            feature_level: wk_types::features::LEVEL_NEWEST,
            local_state: healthy_state(&members, 1),
            is_leaving: false,
            has_storage_outage: false,
            peers: [2, 3].map(|id| healthy_peer(&members, id)).into(),
            groups: groups.map(|group| local_replica(&members, group)).collect(),
            round_trip: Duration::ZERO,
            health: Arc::default(),
            members: members.into(),
        }
    }

    pub(crate) fn peer_mut(&mut self, id: u16) -> &mut PeerStatus {
        &mut self.peers.get_mut(&NodeId(id)).unwrap().status
    }

    pub(crate) fn state_mut(&mut self, id: u16) -> &mut State {
        Arc::make_mut(if id == 1 { &mut self.local_state } else { self.peer_mut(id).last_state.as_mut().unwrap() })
    }
}

fn healthy_state(members: &Members, id: u16) -> Arc<State> {
    let leader_index = |group| LAST_INDEX * u64::from(members.preferred_leader(group) == Some(NodeId(id)));
    Arc::new(State {
        table: Some(Table::default()),
        applied: vec![LAST_INDEX; 7],
        responsive: [1, 2, 3].into_iter().filter(|other| *other != u32::from(id)).collect(),
        progress: Some(Progress {
            leader_indexes: (0..7).map(GroupId).map(leader_index).collect(),
            ..Progress::default()
        }),
        ..State::default()
    })
}

fn healthy_peer(members: &Members, id: u16) -> (NodeId, Peer) {
    let status = PeerStatus {
        last_state: Some(healthy_state(members, id)),
        silence: Some(Duration::ZERO),
        ..PeerStatus::default()
    };
    (NodeId(id), Peer { status, ..Peer::default() })
}

fn local_replica(members: &Members, group: GroupId) -> GroupState {
    let leader = members.preferred_leader(group);
    let status = Status {
        group,
        role: if leader == Some(NodeId(1)) { Role::Leader } else { Role::Follower },
        term: 1,
        leader,
        last_index: Some(LAST_INDEX),
        applied: Some(LAST_INDEX),
        flushed: None,
        purged: None,
        voters: members.group_voters(group),
        is_joint: false,
        learners: Vec::new(),
        in_flight: 0,
        followers: Vec::new(),
    };
    GroupState { status, is_transferring: false, leader_silence: None }
}
