//! Which members are alive, as of one round of checks.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use wk_cluster_peer::limits::PEER_IDLE_TIMEOUT;
use wk_cluster_peer::{PeerLinks, PeerStatus};
use wk_cluster_state::cluster::members::Members;
use wk_types::NodeId;

use super::candidates::is_lost;
use crate::limits::SUSPECT_AFTER;

/// States of the other members.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// Each with the time at which this process first saw the member. Silence is counted from then on, so that a new
    /// member does not count as lost at once.
    peers: HashMap<NodeId, (PeerStatus, Instant)>,
    unknown_peer: PeerStatus,
    raft_lease: Duration,
}

impl Liveness {
    /// Reads the current states.
    pub(crate) fn update(&mut self, members: &Members, links: &PeerLinks) {
        let others = members.list().iter().map(|member| member.id).filter(|id| *id != links.node());
        let first_seen = |id| self.peers.get(&id).map_or_else(Instant::now, |(_, first_seen)| *first_seen);
        self.peers = others.map(|id| (id, (links.peer_status(id), first_seen(id)))).collect();
        self.raft_lease = links.raft_lease();
    }

    /// State of another member. It is empty for this node.
    pub(crate) fn peer(&self, id: NodeId) -> &PeerStatus {
        self.peers.get(&id).map_or(&self.unknown_peer, |(peer, _)| peer)
    }

    /// Time since this process first saw another member.
    pub(crate) fn known_for(&self, id: NodeId) -> Duration {
        self.peers.get(&id).map_or(Duration::ZERO, |(_, first_seen)| first_seen.elapsed())
    }

    /// Whether another member has been silent for too long. False for this node.
    pub(crate) fn is_lost(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|(peer, first_seen)| is_lost(peer, self.raft_lease, first_seen.elapsed()))
    }

    /// Whether a member has recently fallen silent, so that a failover may be due soon.
    pub(crate) fn has_suspects(&self) -> bool {
        let is_suspect = |silence: Duration| (SUSPECT_AFTER..PEER_IDLE_TIMEOUT).contains(&silence);
        self.peers.values().any(|(peer, _)| peer.silence.is_some_and(is_suspect))
    }
}
