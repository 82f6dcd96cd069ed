//! Records and serves the history of the cluster.
//!
//! Events are the differences between the status and the state that the stored history ends with. So no controller has
//! to report what it does, and a new leader records what its predecessor has missed.

mod conditions;
mod recorder;
mod roles;

use std::time::Instant;

use tokio::time::timeout;
use wk_cluster_control::limits::MEMBER_CHANGE_TIMEOUT;
use wk_cluster_state::cluster::event_log::encode_command;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::{Reason, reasons};
use wk_types::features::LEVEL_CHAT_STATE;

use super::NodesService;
use crate::control::Reconciler;
pub(super) use recorder::EventRecorder;
use recorder::Sample;

impl NodesService {
    /// Takes the current status. Call it about once a second.
    pub(crate) fn record_events(&self, status: &pb::NodesReply) {
        if status.removed || self.why_no_events().is_some() {
            return;
        }
        let state = &self.local.cluster_state;
        let members = state.members();
        let sample = Sample {
            now: Instant::now(),
            unix_ms: unix_ms(),
            is_leader: self.local.node_group.is_leader(),
            status,
            causes: members.causes().iter().map(|(id, cause)| (id.0.into(), *cause)).collect(),
            roles: roles::collect(&members, &self.local.node_group.voters(), status.shards),
            repair_requesters: self.reconciler.iter().flat_map(Reconciler::repair_requesters).collect(),
        };
        if let Some(update) = self.event_recorder.lock().step(&state.event_log(), sample) {
            self.event_proposals.send_replace(update);
        }
    }

    /// Never returns. A proposal that fails is repeated after the next status.
    pub(super) async fn propose_events(self) {
        let mut proposals = self.event_proposals.subscribe();
        while proposals.changed().await.is_ok() {
            let command = encode_command(&proposals.borrow_and_update());
            let result = timeout(MEMBER_CHANGE_TIMEOUT, self.propose(command)).await;
            tracing::debug!(?result, "proposed cluster events");
        }
    }

    /// `limit`: 0 for all.
    pub(super) fn newest_events(&self, limit: u32) -> pb::ClusterEventsReply {
        let log = self.local.cluster_state.event_log();
        let mut events = [&log.content().events, self.event_recorder.lock().unreplicated(&log)].concat();
        if limit > 0 {
            events.drain(..events.len().saturating_sub(limit as usize));
        }
        pb::ClusterEventsReply { events, disabled: self.why_no_events() }
    }

    fn why_no_events(&self) -> Option<Reason> {
        if self.local.cluster_state.members().list().is_empty() {
            return Some(reasons::events_single_node());
        }
        if self.local.cluster_state.feature_level() < LEVEL_CHAT_STATE {
            return Some(reasons::events_need_upgrade());
        }
        None
    }
}

#[cfg(test)]
mod tests;
