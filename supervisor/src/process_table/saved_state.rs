//! Desired state of the node, in the form in which it is saved for the next supervisor.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::timing::StartTiming;
use super::{OpKind, ProgramHistory, Request};

/// Desired state of the node, without its processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// Wanted slots, by daemon name.
    pub slots: BTreeMap<String, u16>,
    /// Sizes of the pools that follow the load. For these, [`Self::slots`] has the lower end of the range.
    #[serde(default)]
    pub automatic_slots: BTreeMap<String, u16>,
    /// Upper ends of the configured ranges. A size that a command has set ends when its range changes.
    #[serde(default)]
    pub pool_maxima: BTreeMap<String, u16>,
    /// Instances that an operator (or a rollback) stopped.
    pub stopped: Vec<String>,
    /// Instances that an operator has put on hold.
    #[serde(default)]
    #[serde(rename = "held")]
    pub on_hold: Vec<String>,
    #[serde(rename = "admitted")]
    pub accepts_clients: bool,
    /// Epoch of the node table.
    pub epoch: u64,
    /// For each pool, the number of slots that own buckets (partitions of its work).
    #[serde(default)]
    #[serde(rename = "shares")]
    pub owner_counts: BTreeMap<String, u16>,
    /// Whether buckets are being moved. The next supervisor cancels the move and starts it again.
    #[serde(default)]
    #[serde(rename = "shifting")]
    pub is_moving_buckets: bool,
    /// Number of the next operation.
    pub next_op: u64,
    /// Set while the whole node is being stopped or restarted. This has to be finished, because quiesced daemons no
    /// longer serve.
    #[serde(rename = "leaving")]
    pub unfinished_op: Option<UnfinishedOp>,
    /// Last completed start.
    pub timing: Option<StartTiming>,
    /// Last generation of each removed slot.
    #[serde(default)]
    #[serde(rename = "gone")]
    pub removed_generations: BTreeMap<String, u64>,
    /// Last good programs, and fallbacks to them.
    #[serde(default)]
    pub programs: ProgramHistory,
}

/// An operation that the next supervisor must finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum UnfinishedOp {
    /// The node stops.
    Stop,
    /// The node stops and starts again.
    Restart,
}

impl UnfinishedOp {
    /// Operation to finish if one of this kind is taking the node down.
    pub(super) fn for_kind(kind: OpKind) -> Option<Self> {
        match kind {
            OpKind::Stop => Some(Self::Stop),
            OpKind::Restart => Some(Self::Restart),
            OpKind::Start | OpKind::Roll | OpKind::Scale(..) => None,
        }
    }

    /// Request that finishes the operation.
    pub fn request(self) -> Request {
        let kind = match self {
            Self::Stop => OpKind::Stop,
            Self::Restart => OpKind::Restart,
        };
        Request::new(kind, Vec::new())
    }
}
