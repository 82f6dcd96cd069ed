//! Collects what a simulated cluster daemon knows. It sees its own node, and the messages that have reached it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use wk_cluster_control::replicas::report_members;
use wk_cluster_control::{Observation, Peer};
use wk_cluster_peer::{PeerStatus, ProcessDirectory};
use wk_cluster_state::group::channel_group_id;
use wk_proto::peer::v1::{Progress, State};
use wk_types::NodeId;
use wk_types::features::LEVEL_NEWEST;

use super::RAFT_LEASE;
use crate::simulator::{MS, SHARDS, Simulator};

/// Wall clock at the start of a run. Unit: ms since 1970.
const START_UNIX_MS: i64 = 1_800_000_000_000;

/// The newest state of a node. Its description of the processes is expensive, so it is reused until they change.
pub(super) struct OwnState {
    state: Arc<State>,
    /// [`State::epoch`] as the processes have reported it.
    reported_epoch: u64,
    process_changes: watch::Receiver<()>,
}

impl OwnState {
    pub(super) fn new(processes: &ProcessDirectory) -> Self {
        let mut process_changes = processes.subscribe_local();
        process_changes.mark_changed();
        Self { state: Arc::default(), reported_epoch: 0, process_changes }
    }

    /// Takes the state, in which only the processes are current.
    fn take(&mut self, processes: &ProcessDirectory) -> State {
        if self.process_changes.borrow_and_update().has_changed() {
            let state = processes.add_processes_to(State::default());
            self.reported_epoch = state.epoch;
            return state;
        }
        State { epoch: self.reported_epoch, ..std::mem::take(Arc::make_mut(&mut self.state)) }
    }

    fn store(&mut self, state: State) -> Arc<State> {
        *Arc::make_mut(&mut self.state) = state;
        Arc::clone(&self.state)
    }
}

impl Simulator {
    pub(super) fn unix_ms(&self) -> i64 {
        START_UNIX_MS.saturating_add_unsigned(self.now / MS)
    }

    pub(super) fn peer_status(&self, id: NodeId, other: NodeId) -> PeerStatus {
        let status = self.daemon(id).tracker.peer_status(self.instant(), other);
        // It matters only before the first state.
        PeerStatus { is_connected: status.silence.is_none() && self.can_connect(id, other), ..status }
    }

    pub(super) fn local_state(&mut self, id: NodeId) -> Arc<State> {
        let daemon = self.daemon_mut(id);
        let with_processes = daemon.own_state.take(&daemon.processes);
        let node = &self.nodes[&id];
        let daemon = self.daemon(id);
        let reported_groups = (0..SHARDS)
            .map(channel_group_id)
            .filter(|group| node.members.replication().is_some() && node.replicas[group].is_open);
        let state = State {
            incarnation: daemon.incarnation,
            features: LEVEL_NEWEST,
            unix_ms: self.unix_ms(),
            spare_bytes: u64::MAX,
            applied: node
                .replicas
                .values()
                .map(|replica| if replica.is_open { replica.applied as u64 } else { 0 })
                .collect(),
            cannot_store: if node.disk.reports_outage(self.now) {
                "the disk is slow".to_owned()
            } else {
                String::new()
            },
            progress: Some(Progress {
                leader_indexes: node.replicas.values().map(|replica| replica.leader_index(self.now)).collect(),
                refuses_writes: false,
                sync_ms: node.disk.measured_sync_time(self.now) / MS,
            }),
            channel_groups: reported_groups
                .filter_map(|group| Some(report_members(group, node.replicas[&group].committed_members()?)))
                .collect(),
            ..with_processes
        };
        let mut state = daemon.tracker.add_links_to(self.instant(), node.members.clone(), state);
        if !self.scenario.relays_members {
            state.relayed_members.clear();
        }
        state.epoch = state.epoch.min(node.members.table_epoch());
        self.daemon_mut(id).own_state.store(state)
    }

    pub(super) fn observe(&mut self, id: NodeId, with_groups: bool) -> Observation {
        let local_state = self.local_state(id);
        let node = &self.nodes[&id];
        let daemon = self.daemon(id);
        let known_for = Duration::from_micros(self.now - daemon.started_at);
        let peer = |other| (other, Peer { status: self.peer_status(id, other), known_for });
        let groups = node.replicas.values().filter(|replica| with_groups && replica.is_open);
        Observation {
            now: self.instant(),
            local_id: id,
            raft_lease: RAFT_LEASE,
            shard_count: SHARDS,
            feature_level: LEVEL_NEWEST,
            members: daemon.tracker.newest_members(node.members.clone()),
            local_state,
            is_leaving: false,
            has_storage_outage: node.disk.has_outage(self.now),
            peers: self.other_nodes(id).into_iter().map(peer).collect(),
            groups: groups.map(|replica| replica.observe(self.now)).collect(),
            round_trip: daemon.tracker.longest_round_trip(self.instant()),
            health: daemon.health.clone(),
        }
    }
}
