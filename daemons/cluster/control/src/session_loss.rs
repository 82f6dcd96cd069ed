//! Declares the clients of a silent node lost, so that the cluster no longer waits for them. The node learns of it when
//! it is back.
//!
//! COMPAT: only a cluster that never ran `wkctl nodes upgrade` needs this, and old logs contain
//! `MemberChange::LoseSessions`. With a shard map, such a node is marked as down.

use std::collections::BTreeMap;
use std::time::Instant;

use wk_cluster_peer::PeerStatus;
use wk_cluster_state::cluster::members::{Member, MemberChange};
use wk_types::NodeId;

use crate::limits::PROCESS_STALL_THRESHOLD;
use crate::observation::Observation;

/// Declares the clients of a node lost once for each time that it falls silent.
#[derive(Debug, Default)]
pub(crate) struct SessionLosses {
    /// For each lost node: when the change is due, and the value of `session_losses` that it sets.
    due: BTreeMap<NodeId, (Instant, u32)>,
    previous_round: Option<Instant>,
}

impl SessionLosses {
    pub(crate) fn next_change(&mut self, seen: &Observation) -> Option<MemberChange> {
        let previous_round = self.previous_round.replace(seen.now);
        let has_stalled = previous_round.is_some_and(|previous| seen.now - previous > PROCESS_STALL_THRESHOLD);
        let due_at = if has_stalled { seen.now + PROCESS_STALL_THRESHOLD } else { seen.now };
        let is_responsible = seen.is_serving() && seen.members.shard_map().is_none();
        self.due.retain(|id, _| is_responsible && seen.is_lost(*id));
        let mut lost = seen.members.list().iter().filter(|member| is_responsible && seen.is_lost(member.id));
        // The counter is raised even if the clients already seem to be declared lost. The node's last state may not
        // have arrived, so the node may have new clients.
        lost.find_map(|member| {
            let (due_at, session_losses) = *self.due.entry(member.id).or_insert((due_at, member.session_losses + 1));
            let is_due = due_at <= seen.now && member.session_losses < session_losses;
            is_due.then_some(MemberChange::LoseSessions { node: member.id, session_losses })
        })
    }
}

/// The change that declares the clients of a node lost. `None`: this was done before, and the node has no new clients
/// yet.
pub fn session_loss_change(Member { id, session_losses, .. }: &Member, peer: &PeerStatus) -> Option<MemberChange> {
    let has_new_sessions =
        peer.last_state.as_ref().is_none_or(|state| state.session_losses == u64::from(*session_losses));
    has_new_sessions.then(|| MemberChange::LoseSessions { node: *id, session_losses: session_losses + 1 })
}
