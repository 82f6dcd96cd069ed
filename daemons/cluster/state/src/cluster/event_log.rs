//! History of the cluster in the node group. It needs feature level 10.
//!
//! A command is applied only if its first event has the next sequence number. So a repeated proposal, or one from a
//! node with an outdated replica, changes nothing.

use bytes::Bytes;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{SysKind, sys};
use wk_store::{Cf, DataDb, StoreError};

use crate::group::NODE_GROUP;

/// Version of commands with events.
pub(super) const VERSION: u8 = 5;
/// Maximum number of events. The oldest are dropped.
pub const EVENTS_MAX: usize = 500;

/// The newest events, and the state of the cluster that they have led to.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EventLog(pb::ClusterEventLog);

impl EventLog {
    pub(super) fn load(db: &DataDb) -> Result<Self, StoreError> {
        let row = db.get(Cf::Sys, sys(SysKind::Events, NODE_GROUP))?.unwrap_or_default();
        pb::ClusterEventLog::decode(row).map(Self).map_err(|_| StoreError::Malformed { what: "events of the cluster" })
    }

    pub(super) fn encode_row(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }

    pub fn content(&self) -> &pb::ClusterEventLog {
        &self.0
    }

    pub fn next_seq(&self) -> u64 {
        self.0.events.last().map_or(1, |event| event.seq + 1)
    }

    /// Returns false if the events do not continue the log; then nothing changes.
    pub fn append(&mut self, update: pb::ClusterEventLog) -> bool {
        if update.events.first().is_none_or(|event| event.seq != self.next_seq()) {
            return false;
        }
        let mut events = std::mem::take(&mut self.0.events);
        events.extend(update.events);
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        self.0 = pb::ClusterEventLog { events, ..update };
        true
    }
}

/// Encodes a command of the node group.
pub fn encode_command(update: &pb::ClusterEventLog) -> Bytes {
    [vec![VERSION], update.encode_to_vec()].concat().into()
}

/// `None`: the command comes from a newer program.
pub(super) fn decode_command(command: &[u8]) -> Option<pb::ClusterEventLog> {
    pb::ClusterEventLog::decode(command.get(1..)?).ok()
}
